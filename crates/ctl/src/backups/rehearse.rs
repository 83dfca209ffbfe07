//! `backup rehearse`.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use backup::log::Target;
use base::ByteSize;
use recovery::rehearsal::{LocalStage, Rehearsal};

use super::{SelectionArgs, bytes, log, progress_bars, source, warn};
use crate::Args;
use crate::backup_key::KeyArgs;
use crate::output::{Output, precise_time};

/// Restore a point into a throwaway node on this machine, and compare it with the cluster's snapshot at that time.
///
/// It restores one piece at a time, and changes nothing in the cluster. Exit code 1 if everything was restored, but the cluster no
/// longer has all of that snapshot. See docs/operate/rehearse.md.
#[derive(Debug, clap::Args)]
pub struct RehearseArgs {
    /// A schedule, a backup, or a directory of backups.
    #[arg(value_name = "SCHEDULE|URL")]
    from: String,
    /// The time to restore, as for `restore` [default: `latest`, or the snapshot of a backup].
    #[arg(long, value_name = "TIME", value_parser = log::parse_time)]
    to_time: Option<Target>,
    #[command(flatten)]
    keys: SelectionArgs,
    #[command(flatten)]
    key: KeyArgs,
    /// The directory for the node's files, which are encrypted [default: TMPDIR, or /var/tmp].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The space that the node may take there, such as 100GiB [default: half the free space, up to 10GiB].
    #[arg(long, value_name = "SIZE", value_parser = str::parse::<ByteSize>)]
    disk: Option<ByteSize>,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &RehearseArgs) -> Result<bool> {
    let (from, _) = source::resolve(global, &args.from, &args.key).await?;
    let rehearsal = Rehearsal {
        cluster: &crate::connect_for_job(global).await?,
        stage: &LocalStage::new(args.dir.clone(), args.disk)?,
        from: &from,
        target: args.to_time,
        selection: &args.keys.parse(global, out)?,
        sample: None,
        report: &progress_bars(),
    };
    let done = rehearsal.run().await?;
    ensure!(
        done.pairs > 0,
        "{from} has none of the selected keys at that time; check --keyspace and the key range"
    );
    if let Some(reason) = &done.uncompared {
        warn(&format!("some keys were restored but not compared, because {reason}"));
    }
    let seconds = |span: std::time::Duration| span.as_millis() as f64 / 1000.0;
    out.card(vec![
        ("location", from.to_string().into()),
        ("time", precise_time(done.time).into()),
        ("snapshot_ts", done.ts.0.into()),
        ("pieces", done.pieces.into()),
        ("bytes", bytes(out, done.bytes)),
        ("restored_pairs", done.pairs.into()),
        ("compared_pairs", done.compared_pairs.into()),
        ("restore_seconds", seconds(done.restore_time).into()),
        ("estimated_seconds", seconds(done.estimate).into()),
    ])?;
    Ok(done.uncompared.is_none())
}
