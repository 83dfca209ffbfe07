//! `backup prune`.

use std::io::Write;

use anyhow::{Result, ensure};
use backup::prune::{self, Verdict};
use base::{Span, WallTime};
use serde_json::Value;

use crate::backup_key::KeyArgs;
use crate::output::{Output, time};

/// Delete the old backups in a directory; exit code 1 if it has no backups. Needs no cluster.
///
/// The newest restorable backup of each cluster and key range is always kept, and so are the bases of all kept backups.
/// Increments in other directories are not seen. With a log, every time within --keep stays restorable.
#[derive(Debug, clap::Args)]
pub struct PruneArgs {
    /// The directory or prefix that contains the backups.
    url: String,
    #[command(flatten)]
    key: KeyArgs,
    /// Keep the backups that are younger than this, such as 14d.
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<Span>)]
    keep: Span,
    /// Only print what would be deleted.
    #[arg(long)]
    dry_run: bool,
    /// Confirm the deletion.
    #[arg(long)]
    yes: bool,
}

pub async fn run(out: &mut Output<impl Write>, args: &PruneArgs) -> Result<bool> {
    let (location, _) = args.key.location_to_read(&args.url)?;
    let plan = prune::plan(&location, args.keep.0, WallTime::now()).await?;
    let decisions = &plan.decisions;
    if decisions.is_empty() && plan.log.is_none() {
        eprintln!("no backups in {location}");
        return Ok(false);
    }
    let rows = decisions.iter().map(|decision| {
        let (action, reason) = match decision.verdict {
            Verdict::Delete => ("delete", "old"),
            Verdict::KeepRecent => ("keep", "recent"),
            Verdict::KeepLatest => ("keep", "latest"),
            Verdict::KeepBase => ("keep", "base"),
            Verdict::KeepWindow => ("keep", "window"),
            Verdict::KeepUnreadable => ("keep", "unreadable"),
            Verdict::KeepTikv => ("keep", "tikv-format"),
        };
        vec![
            ("location", decision.entry.location.to_string().into()),
            ("time", decision.snapshot_ts.map(time).into()),
            ("action", action.into()),
            ("reason", reason.into()),
        ]
    });
    let old_log = plan.log.as_ref().filter(|log| log.files() > 0);
    let rows = rows.chain(old_log.map(|log| {
        vec![
            ("location", log.location.to_string().into()),
            ("time", Value::Null),
            ("action", "trim".into()),
            ("reason", "old".into()),
        ]
    }));
    let count = decisions
        .iter()
        .filter(|decision| decision.verdict == Verdict::Delete)
        .count();
    // Deleting comes first, because a closed pipe ends the command without an error.
    if args.yes && !args.dry_run {
        prune::apply(&plan).await?;
    }
    out.table(rows.collect())?;
    out.flush()?;
    let of_log = old_log.map_or(String::new(), |log| format!(" and {} files of their log", log.files()));
    ensure!(
        (count == 0 && old_log.is_none()) || args.yes || args.dry_run,
        "nothing was deleted: pass --yes to delete {count} of these backups{of_log}"
    );
    Ok(true)
}
