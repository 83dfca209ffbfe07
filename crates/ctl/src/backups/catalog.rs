//! `backup list` and `backup verify`.

use std::io::Write;

use anyhow::Result;
use backup::catalog::{self, Catalog, Entry, Summary, Verified};
use backup::{Error, Location, ReadOptions};
use serde_json::Value;

use super::{fields, log, progress_bars};
use crate::output::{Field, Output};

pub async fn list(out: &mut Output<impl Write>, (location, options): &(Location, ReadOptions)) -> Result<bool> {
    let mut catalogs = Catalog::discover(location, options).await?;
    if catalogs.iter().all(Catalog::is_empty) {
        eprintln!("no backups in {location}");
        return Ok(false);
    }
    for catalog in &mut catalogs {
        catalog.check_files_exist(&progress_bars()).await;
    }
    let rows = Vec::from_iter(
        catalogs
            .iter()
            .flat_map(|catalog| &catalog.backups)
            .map(|entry| row(out, entry)),
    );
    let has_backups = !rows.is_empty();
    out.table(rows)?;
    for catalog in &mut catalogs {
        if let Some(windows) = catalog.windows().await? {
            log::print_windows(out, &windows)?;
        }
        if let Some(error) = catalog.check_latest().await? {
            eprintln!("warning: a restore from {} would fail: {error}", catalog.location());
        }
    }
    Ok(has_backups)
}

pub async fn verify(out: &mut Output<impl Write>, (location, options): &(Location, ReadOptions)) -> Result<bool> {
    let results = catalog::verify_all(location, options, &progress_bars()).await?;
    for (index, (location, verified)) in results.iter().enumerate() {
        verified.errors().iter().for_each(|error| eprintln!("{error}"));
        let mut fields = match verified {
            Verified::Backup(summary, _) => fields(out, summary),
            Verified::Log(summary) => log::describe_verified(out, location, summary),
            Verified::Unreadable(_) | Verified::Unrestorable(_) => vec![("location", location.to_string().into())],
            Verified::Unfinished => {
                eprintln!("warning: {location} has not finished, and was not verified");
                continue;
            }
        };
        if index > 0 && !out.is_json() {
            out.row(Vec::new())?;
        }
        fields.push(("valid", verified.errors().is_empty().into()));
        out.card(fields)?;
    }
    Ok(results.iter().all(|(_, verified)| verified.errors().is_empty()))
}

/// Also prints why the backup cannot be restored.
fn row(out: &Output<impl Write>, entry: &Entry) -> Vec<Field> {
    let Entry { location, summary, .. } = entry;
    let state = match (summary, &entry.broken) {
        (Ok(_), None) if entry.is_foreign => "foreign",
        (Ok(_), None) => "complete",
        (Ok(_), Some(error)) => {
            eprintln!("{location} cannot be restored: {error}");
            "broken"
        }
        (Err(Error::Incomplete { .. }), _) => "incomplete",
        (Err(error), _) => {
            eprintln!("{error}");
            "unreadable"
        }
    };
    let mut row = fields(out, summary.as_ref().unwrap_or(&Summary::default()));
    if summary.is_err() {
        row.iter_mut().for_each(|(_, value)| *value = Value::Null);
    }
    row.splice(..1, [("location", location.to_string().into()), ("state", state.into())]);
    row
}
