//! `backup list` and `backup verify`.

use std::io::Write;

use anyhow::Result;
use backup::catalog::{self, Catalog, Entry, Summary, Verified};
use backup::{Error, Location, ReadOptions};
use client::Keyspace;
use recovery::schedules::Link;
use serde_json::Value;

use super::{fields, log, progress_bars, schedule, warn};
use crate::Args;
use crate::output::{Field, Output};

/// Shows what the agents have reported to PD, so it needs neither the storage nor the key.
pub async fn list_schedules(global: &Args, out: &mut Output<impl Write>) -> Result<bool> {
    let keyspace = match &global.keyspace {
        Some(_) => crate::keyspace_id(global, &crate::connect_for_job(global).await?).await?,
        None => None,
    };
    let (backups, _) = Link::connect(&crate::site(global)).await?.list().await?;
    schedule::show::windows(out, &backups, keyspace)
}

pub async fn list(
    out: &mut Output<impl Write>,
    (location, options): &(Location, ReadOptions),
    keyspace: Option<&Keyspace>,
) -> Result<bool> {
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
            .filter(|entry| keyspace.is_none_or(|keyspace| may_have(entry, keyspace)))
            .map(|entry| row(out, entry)),
    );
    let has_backups = !rows.is_empty();
    out.table(rows)?;
    let (periods, warnings) = catalog::periods(&catalogs, keyspace).await?;
    warnings.iter().for_each(|warning| warn(warning));
    log::print_periods(out, &periods)?;
    let has_points = has_backups || periods.iter().any(|period| period.cause.is_none());
    if !has_points && keyspace.is_some() {
        eprintln!("no backup in {location} has this keyspace");
    }
    for catalog in &mut catalogs {
        if let Some(error) = catalog.check_latest().await? {
            eprintln!("warning: a restore from {} would fail: {error}", catalog.location());
        }
    }
    Ok(has_points)
}

pub async fn verify(out: &mut Output<impl Write>, (location, options): &(Location, ReadOptions)) -> Result<bool> {
    let results = catalog::verify_all(location, options, &progress_bars()).await?;
    for (index, (location, verified)) in results.iter().enumerate() {
        verified.errors().iter().for_each(|error| eprintln!("{error}"));
        let mut fields = match verified {
            Verified::Backup(summary, _) => fields(out, summary),
            Verified::Log(summary) => log::describe_verified(out, location, summary),
            Verified::Unreadable(_) | Verified::Unrestorable(_) => vec![("location", location.to_string().into())],
            Verified::Archived => {
                eprintln!("warning: {location} is in an archive tier, and was not verified");
                continue;
            }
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

/// A backup that cannot be restored is always listed.
fn may_have(entry: &Entry, keyspace: &Keyspace) -> bool {
    let is_asked = |(id, name): (u32, String)| match keyspace {
        Keyspace::Id(asked) => *asked == id,
        Keyspace::Name(asked) => *asked == name,
    };
    entry.restorable_header().is_none_or(|header| header.keyspaces.is_empty()) || entry.keyspaces().into_iter().any(is_asked)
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
        (Err(Error::Archived { .. }), _) => "archived",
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
