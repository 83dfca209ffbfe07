//! `backup follow`, and the part of `backup list` and `backup verify` that concerns its log.

use std::io::Write;
use std::time::Duration;

use anyhow::{Result, ensure};
use backup::Location;
use backup::catalog::Period;
use backup::log::{LogSummary, Target};
use base::{TimeSpan, Ts};
use recovery::follower::Stop;
use recovery::{Feeds, FollowOptions, Follower, Kind};

use super::{SelectionArgs, bytes, parse_rate, progress_bars};
use crate::backup_key::KeyArgs;
use crate::output::{Field, Output};
use crate::point_in_time::{self, PointInTime};
use crate::signals::stop_at_signal;
use crate::{Args, endpoints, options};

const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The follower renews its GC barrier several times within this.
const KEEP_HISTORY_MIN: Duration = Duration::from_secs(60);

/// Write every change to a log next to the backups, so that `restore --to-time` can restore any moment.
///
/// The command takes a full backup whenever the log has none to start from. It runs until SIGINT or SIGTERM, and exits 0 if
/// everything up to that signal can be restored. Run it again to resume. See docs/operate/point-in-time-recovery.md.
#[derive(Debug, clap::Args)]
pub struct FollowArgs {
    /// The directory of the backups: a shared directory, or s3://, gs:// or azure://BUCKET/PATH.
    #[arg(long, value_name = "URL")]
    pub(super) to: String,
    #[command(flatten)]
    pub(super) keys: SelectionArgs,
    #[command(flatten)]
    key: KeyArgs,
    /// Write plain text although the cluster encrypts its data.
    #[arg(long)]
    allow_unencrypted: bool,
    /// Follow only the raw data [default: raw and transactional data].
    #[arg(long, conflicts_with = "txn")]
    raw: bool,
    /// Follow only the transactional data. Raw writes then need no journal.
    #[arg(long)]
    txn: bool,
    /// How often to write the changes. If the cluster is lost, about this much is lost with it.
    #[arg(long, value_name = "SPAN", default_value = "10s", value_parser = str::parse::<TimeSpan>)]
    interval: TimeSpan,
    /// Hold back GC for this long after the command has stopped, so that it can resume.
    #[arg(long, value_name = "SPAN", default_value = "24h", value_parser = str::parse::<TimeSpan>)]
    keep_history: TimeSpan,
    /// Bytes per second and store for full backups; 0 is unlimited [default: each store's backup.rate-limit].
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate_limit: Option<u64>,
}

pub async fn follow(global: &Args, out: &mut Output<impl Write>, args: &FollowArgs) -> Result<bool> {
    let (interval, keep_history) = (args.interval.0, args.keep_history.0);
    ensure!(interval >= INTERVAL_MIN, "--interval must be at least {INTERVAL_MIN:?}");
    ensure!(
        keep_history >= KEEP_HISTORY_MIN,
        "--keep-history must be at least {KEEP_HISTORY_MIN:?}"
    );
    let follow = FollowOptions {
        to: args.key.location_to_write(&args.to)?,
        selection: args.keys.parse(global, out)?,
        kind: args.raw.then_some(Kind::Raw).or(args.txn.then_some(Kind::Txn)),
        interval,
        keep_history,
        rate_limit: args.rate_limit,
        handover: None,
        allow_unencrypted: args.allow_unencrypted,
    };
    let cluster = crate::connect_for_job(global).await?;
    let follower = Follower {
        cluster: &cluster,
        feeds: &Feeds::connect(&cluster, &endpoints(global), options(global)).await?,
        options: &follow,
        stop: &Stop::default(),
        notify: &|notice| eprintln!("{notice}"),
        report: &progress_bars(),
    };
    let stopped = stop_at_signal(follower.stop, async { Ok(follower.run().await?) }).await?;
    let ts = Some(stopped.recoverable_ts).filter(|ts| *ts > Ts(0));
    out.card(vec![
        ("location", follow.to.to_string().into()),
        ("recoverable_time", stopped.recoverable_time.into()),
        ("recoverable_ts", ts.map(|ts| ts.0).into()),
        ("caught_up", stopped.is_caught_up.into()),
    ])?;
    Ok(stopped.is_caught_up)
}

/// Parses the value of `restore --to-time`.
pub fn parse_time(text: &str) -> Result<Target, String> {
    if text == "latest" {
        return Ok(Target::Latest);
    }
    Ok(match point_in_time::parse(text)? {
        PointInTime::Time(time) => Target::Time(time),
        PointInTime::Ts(ts) => Target::Ts(ts),
    })
}

/// Prints a second table after the backups.
pub fn print_periods(out: &mut Output<impl Write>, periods: &[Period]) -> Result<()> {
    let row = |period: &Period| {
        let [from, to] = period.clock_times.clone();
        vec![
            ("location", period.location.clone().into()),
            ("state", if period.cause.is_some() { "gap" } else { "window" }.into()),
            ("from", from.into()),
            ("to", to.into()),
            ("from_ts", period.times.from.0.into()),
            ("to_ts", period.times.to.0.into()),
            ("data", period.data.clone().into()),
            ("range", period.keys.to_string().into()),
            ("keyspace", period.keyspace.clone().into()),
            ("cause", period.cause.clone().into()),
        ]
    };
    if periods.is_empty() {
        return Ok(());
    }
    if !out.is_json() {
        out.row(Vec::new())?;
    }
    Ok(out.table(periods.iter().map(row).collect())?)
}

/// Also prints the gaps for all keys.
pub fn describe_verified(out: &Output<impl Write>, location: &Location, summary: &LogSummary) -> Vec<Field> {
    for hole in &summary.holes {
        let (data, times, cause) = (hole.data, hole.times.display(&summary.clock), hole.cause());
        eprintln!("the log has a gap in its {data} data from {times}, because of {cause}");
    }
    vec![
        ("location", location.to_string().into()),
        ("id", Some(summary.id.as_str()).filter(|id| !id.is_empty()).into()),
        ("segments", summary.segments.into()),
        ("files", summary.totals.files.into()),
        ("pairs", summary.totals.pairs.into()),
        ("bytes", bytes(out, summary.totals.bytes)),
        ("stored_bytes", bytes(out, summary.totals.stored_bytes)),
        ("gaps", summary.holes.len().into()),
    ]
}
