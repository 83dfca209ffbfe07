//! `flashback`: returns transactional keys to their state at an earlier time.

use std::io::Write;

use anyhow::{Result, ensure};
use base::{MonoTime, Ts, WallTime};
use recovery::{Cluster, Selection};

use super::backups::{SelectionArgs, progress_bars};
use super::output::{Output, clock_time};
use super::point_in_time::PointInTime;
use super::{Args, point_in_time};

const EXAMPLES: &str = "\
Examples:
  ferrite ctl flashback --prefix orders/ --to-time '2026-12-28 14:03:07Z' --dry-run
  ferrite ctl flashback --prefix orders/ --to-time '2026-12-28 14:03:07Z' --yes
  ferrite ctl flashback --prefix orders/ --cancel --yes

For TiDB's data, use its FLASHBACK CLUSTER statement instead.";

/// Return transactional keys to their state at an earlier time, by writing their old values again.
///
/// The keys are unavailable meanwhile, and stay so if the command is interrupted. Repeat it to resume. Raw keys do not change.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct FlashbackArgs {
    /// A time with a zone, such as '2026-12-28 14:03:07Z', or a timestamp. GC must not have passed it.
    #[arg(long, value_name = "TIME", value_parser = point_in_time::parse, required_unless_present = "cancel")]
    to_time: Option<PointInTime>,
    #[command(flatten)]
    keys: SelectionArgs,
    /// Run all checks and compare the keys with their state at that time, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Abandon an interrupted flashback that has not changed a key yet, and make its keys available again.
    #[arg(long, conflicts_with_all = ["to_time", "dry_run"])]
    cancel: bool,
    /// Confirm the flashback or its cancellation.
    #[arg(long)]
    yes: bool,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &FlashbackArgs) -> Result<bool> {
    let selection = args.keys.parse(global, out)?;
    let cluster = crate::connect_for_job(global).await?;
    let Some(point) = args.to_time else {
        ensure!(
            args.yes,
            "cancelling a flashback that TiDB still runs would leave its tables half reverted: pass --yes to confirm"
        );
        let regions = recovery::cancel_flashback(&cluster, &selection, &progress_bars()).await?;
        out.card(vec![("reopened_regions", regions.into())])?;
        return Ok(true);
    };
    let clock = cluster.pd().clock_map().await?;
    let (to_time, to_ts) = (point.time(&clock), point.ts(&clock));
    if args.yes && !args.dry_run {
        execute(&cluster, out, &selection, to_time, to_ts).await?;
    } else {
        print_plan(&cluster, out, &selection, to_time, to_ts).await?;
        ensure!(
            args.dry_run,
            "nothing was changed: pass --yes to undo all writes to these keys since that time"
        );
    }
    Ok(true)
}

async fn print_plan(
    cluster: &Cluster,
    out: &mut Output<impl Write>,
    selection: &Selection,
    to_time: WallTime,
    to_ts: Ts,
) -> Result<()> {
    let plan = recovery::plan_flashback(cluster, selection, to_ts, &progress_bars()).await?;
    out.card(vec![
        ("keys", plan.target.to_string().into()),
        ("to_time", clock_time(to_time).into()),
        ("to_ts", to_ts.0.into()),
        ("regions", plan.regions.into()),
        ("pairs_then", plan.pairs_then.into()),
        ("pairs_now", plan.pairs_now.into()),
        ("changed", plan.has_changed.into()),
        ("resumes", plan.resumes.into()),
    ])?;
    Ok(out.flush()?)
}

async fn execute(
    cluster: &Cluster,
    out: &mut Output<impl Write>,
    selection: &Selection,
    to_time: WallTime,
    to_ts: Ts,
) -> Result<()> {
    let started = MonoTime::now();
    let warn = |error: &backup::Error| eprintln!("warning: the keys stay closed while the flashback retries: {error}");
    let outcome = recovery::flashback(cluster, selection, to_ts, &progress_bars(), &warn).await?;
    out.card(vec![
        ("keys", outcome.target.to_string().into()),
        ("to_time", clock_time(to_time).into()),
        ("to_ts", to_ts.0.into()),
        ("undo_ts", outcome.undo_ts.0.into()),
        ("commit_ts", outcome.commit_ts.0.into()),
        ("verified_pairs", outcome.verified_pairs.into()),
        ("resumed", outcome.resumed.into()),
        ("seconds", (MonoTime::now().since(started).as_millis() as f64 / 1000.0).into()),
    ])?;
    Ok(())
}
