//! `backup prune`.

use std::io::Write;
use std::time::Duration;

use anyhow::{Result, ensure};
use backup::ReadOptions;
use backup::catalog::Catalog;
use backup::prune::{self, Decision, LogDecision, Verdict};
use base::{TimeSpan, WallTime};
use serde_json::Value;

use crate::backup_key::KeyArgs;
use crate::output::{Field, Output, clock_time};

/// Delete the old backups in a directory; exit code 1 if it has no backups. Needs no cluster.
///
/// A backup is deleted only if a newer one of the same cluster and key range has been verified, and no kept backup is based on
/// it. With a log, every time within --keep stays restorable.
#[derive(Debug, clap::Args)]
pub struct PruneArgs {
    /// The directory or prefix that contains the backups.
    url: String,
    #[command(flatten)]
    key: KeyArgs,
    /// Keep the backups that are younger than this, such as 14d.
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
    keep: TimeSpan,
    /// Only print what would be deleted, and verify nothing.
    #[arg(long)]
    dry_run: bool,
    /// Confirm the deletion.
    #[arg(long)]
    yes: bool,
}

pub async fn run(out: &mut Output<impl Write>, args: &PruneArgs) -> Result<bool> {
    let (location, _) = args.key.location_to_read(&args.url)?;
    // Deleting comes first, because a closed pipe ends the command without an error.
    let plan = if args.yes && !args.dry_run {
        prune::run(&location, args.keep.0, WallTime::now(), &super::progress_bars(), async |_| {
            anyhow::Ok(())
        })
        .await?
    } else {
        prune::plan(&location, args.keep.0, WallTime::now()).await?
    };
    if plan.is_disputed {
        let location = location.to_string();
        super::warn(&backup::Error::Disputed { location }.to_string());
    }
    let decisions = &plan.decisions;
    if decisions.is_empty() && plan.log.is_none() {
        eprintln!("no backups in {location}");
        for below in &Catalog::discover(&location, &ReadOptions::default()).await?[1..] {
            eprintln!("{} has backups; name that directory to prune them", below.location());
        }
        return Ok(false);
    }
    for Decision { entry, verdict, .. } in decisions {
        if let Some(error) = entry.broken.as_ref().filter(|_| *verdict != Verdict::Delete) {
            eprintln!("warning: {} is kept, but cannot be restored: {error}", entry.location);
        }
    }
    let mut times = decisions.iter().rev().filter_map(|decision| decision.entry.snapshot_time());
    if let (Some(newest), Some(previous)) = (times.next(), times.next()) {
        let minutes = newest.0.saturating_sub(previous.0) / 60_000;
        super::retention::maybe_warn(args.keep.0, Duration::from_secs(60 * minutes));
    }
    let old_log = plan.log.as_ref().filter(|log| log.files() > 0);
    let rows = decisions.iter().map(backup_row).chain(plan.log.as_ref().and_then(log_row));
    let count = plan.deleted().count();
    out.table(rows.collect())?;
    out.flush()?;
    let of_log = old_log.map_or(String::new(), |log| format!(" and {} files of their log", log.files()));
    ensure!(
        (count == 0 && old_log.is_none()) || args.yes || args.dry_run,
        "nothing was deleted: pass --yes to delete {count} of these backups{of_log}"
    );
    Ok(true)
}

fn backup_row(decision: &Decision) -> Vec<Field> {
    let (action, reason) = match decision.verdict {
        Verdict::Delete => ("delete", "old"),
        Verdict::KeepRecent => ("keep", "recent"),
        Verdict::KeepLatest => ("keep", "latest"),
        Verdict::KeepBase => ("keep", "base"),
        Verdict::KeepWindow => ("keep", "window"),
        Verdict::KeepRestore => ("keep", "restore"),
        Verdict::KeepBroken => ("keep", "broken"),
        Verdict::KeepLink => ("keep", "link"),
        Verdict::KeepForeign => ("keep", "foreign"),
        Verdict::KeepArchived => ("keep", "archived"),
        Verdict::KeepUnreadable => ("keep", "unreadable"),
        Verdict::KeepTikv => ("keep", "tikv-format"),
    };
    vec![
        ("location", decision.entry.location.to_string().into()),
        ("time", decision.entry.snapshot_time().map(clock_time).into()),
        ("action", action.into()),
        ("reason", reason.into()),
    ]
}

/// Returns `None` if the kept backups need the whole log.
fn log_row(log: &LogDecision) -> Option<Vec<Field>> {
    let (action, reason) = match log.files() {
        0 if log.is_link => ("keep", "link"),
        0 => return None,
        _ => ("trim", "old"),
    };
    Some(vec![
        ("location", log.location.to_string().into()),
        ("time", Value::Null),
        ("action", action.into()),
        ("reason", reason.into()),
    ])
}
