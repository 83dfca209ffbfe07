//! `job`: the backups, restores and migrations that run, were interrupted, have failed, are overdue, or last succeeded.

use std::io::Write;

use anyhow::{Result, bail, ensure};
use backup::Coverage;
use base::{ClockMap, WallTime};
use pd::backups::{Problem, problems};
use pd::jobs::{Job, Kind, Work};
use proto::ferrite_agent::{Backups, Schedule};
use proto::ferrite_backup::Family;
use recovery::schedules::Link;
use recovery::{Cluster, LostJobs, Selection, forget, give_up_flashback, lease};

use super::backups::SelectionArgs;
use super::output::{Field, Output, clock_time};
use super::{Args, keyspace_id};

/// List the running, unfinished, failed and overdue backups, restores and migrations, and the latest success of each kind.
#[derive(Debug, clap::Args)]
pub struct JobArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List jobs (the default).
    List,
    /// Stop reporting an unfinished or failed job, or a promotion; exit code 1 if none has this id. Its keys stay as they are.
    ///
    /// The keys of a restore, a flashback or a standby then accept reads and writes again.
    Remove {
        /// The id that `ferrite ctl job` shows.
        #[arg(required_unless_present = "lost", conflicts_with_all = ["lost", "start", "end", "prefix"])]
        id: Option<String>,
        /// Remove the unfinished restores and the standbys that have no id, because PD has lost their records.
        #[arg(long)]
        lost: bool,
        #[command(flatten)]
        keys: SelectionArgs,
        /// Confirm that the job is given up, and that its keys may stay partly written.
        #[arg(long)]
        yes: bool,
    },
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &JobArgs) -> Result<bool> {
    let cluster = crate::connect_for_job(global).await?;
    let (backups, now_ms) = Link::connect(&crate::site(global)).await?.list().await?;
    match &args.action {
        None | Some(Action::List) => list(&cluster, out, &backups, now_ms).await,
        Some(Action::Remove { id: Some(id), .. }) if backups.schedules.iter().any(|schedule| schedule.name == *id) => {
            bail!("{id} is a schedule, which reports its problem until it is fixed; see `ferrite ctl backup schedule --help`")
        }
        Some(Action::Remove { id: Some(id), yes, .. }) => {
            forget_one(&cluster, id, keyspace_id(global, &cluster).await?, *yes).await
        }
        Some(Action::Remove { keys, yes, .. }) => {
            let selection = keys.parse(global, out)?;
            forget_lost(&cluster, out, &selection, *yes).await
        }
    }
}

async fn list(cluster: &Cluster, out: &mut Output<impl Write>, backups: &Backups, now_ms: u64) -> Result<bool> {
    let (jobs, clock) = (lease::list(cluster).await?, cluster.clock_map().await?);
    let states = [
        ("running", jobs.running),
        ("unfinished", jobs.unfinished),
        ("failed", jobs.failed),
        ("succeeded", jobs.succeeded),
    ];
    let mut rows = Vec::new();
    for (state, jobs) in &states {
        rows.extend(jobs.iter().map(|job| fields(cluster, &clock, job.kind().name(), state, job)));
    }
    for schedule in &backups.schedules {
        let problems = problems(schedule, &backups.agents, now_ms);
        rows.extend(
            problems
                .iter()
                .filter_map(|problem| problem_fields(cluster, schedule, problem)),
        );
    }
    out.table(rows)?;
    Ok(true)
}

/// Shows a failed or overdue task as a job whose ID is the name of its schedule.
fn problem_fields(cluster: &Cluster, schedule: &Schedule, problem: &Problem) -> Option<Vec<Field>> {
    let (spec, run) = (schedule.spec(), problem.run.cloned().unwrap_or_default());
    let subject = schedule.location().unwrap_or_else(|| spec.place.clone());
    let spans = [true, false].map(|is_txn| Selection::client_span(spec.keyspace_id, &Default::default(), is_txn));
    let job = Job {
        id: schedule.name.clone(),
        started_ms: run.started_ms,
        ended_ms: run.ended_ms,
        error: problem.text.clone(),
        ..Job::new(Work::backup(), subject, spans.into())
    };
    // A run has times on the clock already.
    Some(fields(
        cluster,
        &ClockMap::default(),
        problem.task?.name(),
        problem.kind.name(),
        &job,
    ))
}

async fn forget_lost(cluster: &Cluster, out: &mut Output<impl Write>, selection: &Selection, yes: bool) -> Result<bool> {
    let lost = LostJobs::find(cluster, selection).await?;
    let row = |(kind, keys, is_txn): (Kind, Coverage, bool)| -> Vec<Field> {
        let data = if is_txn { "txn" } else { "raw" };
        vec![
            ("kind", kind.name().into()),
            ("keys", keys.to_string().into()),
            ("data", data.into()),
        ]
    };
    let rows = Vec::from_iter(lost.describe(cluster).into_iter().map(row));
    if rows.is_empty() {
        eprintln!("these keys have no restore or standby without a record");
        return Ok(false);
    }
    // This comes first, because a closed pipe ends the command without an error.
    if yes {
        lost.forget(cluster).await?;
    }
    out.table(rows)?;
    out.flush()?;
    ensure!(yes, "these keys may be written only in part: pass --yes to remove their jobs");
    Ok(true)
}

async fn forget_one(cluster: &Cluster, id: &str, keyspace: Option<u32>, yes: bool) -> Result<bool> {
    let jobs = lease::list(cluster).await?;
    let promotions = jobs.succeeded.iter().filter(|job| job.kind() == Kind::Promotion);
    let mut candidates = jobs
        .unfinished
        .iter()
        .chain(&jobs.running)
        .chain(&jobs.failed)
        .chain(promotions);
    let Some(job) = candidates.find(|job| job.id == id || job.first_id() == id) else {
        eprintln!("there is no unfinished job {id}; if PD has lost its record, pass --lost instead");
        return Ok(false);
    };
    let keys = Coverage::of(cluster.api(), &job.spans);
    ensure!(
        keyspace.is_none() || keys.keyspace_id == keyspace,
        "job {id} covers {keys}, which differs from --keyspace"
    );
    if jobs.failed.contains(job) {
        ensure!(
            yes,
            "there may be no recent backup of {keys}: pass --yes to remove the failed job"
        );
        lease::failed::dismiss(cluster, job).await?;
        return Ok(true);
    }
    let consequence = match job.kind() {
        Kind::Log => "GC may then remove the changes that the continuous backup has not written".to_owned(),
        Kind::Fence => {
            format!("{keys} then accept writes again, which leaves two primaries unless their standby is lost or unpromoted")
        }
        Kind::Standby => {
            format!("the standby of {keys} can then no longer be promoted, may keep parts of transactions, and accepts writes")
        }
        Kind::Switchover => "this cluster then no longer reports the switchover, and its source may stay fenced".to_owned(),
        kind @ (Kind::Restore | Kind::Flashback) => {
            format!("the {kind} job may have written {keys} only in part, and clients and backups would then read that state")
        }
        Kind::Promotion if jobs.succeeded.contains(job) => format!("`standby follow --yes` may then overwrite {keys}"),
        kind => format!("the {kind} job may have written {keys} only in part"),
    };
    ensure!(yes, "{consequence}: pass --yes to remove the job");
    let is_removed = match job.kind() {
        Kind::Flashback => give_up_flashback(cluster, job).await?,
        _ => forget(cluster, job).await?,
    };
    ensure!(is_removed, "job {id} is running: stop its command first");
    if job.kind() == Kind::Log && job.spans.iter().any(|span| span.family() != Family::Txn) {
        eprintln!(
            "raw writes to {keys} are still journaled; unless something else watches them, run `ferrite ctl feed disable` for \
             these keys"
        );
    }
    Ok(true)
}

fn fields(cluster: &Cluster, clock: &ClockMap, kind: &str, state: &str, job: &Job) -> Vec<Field> {
    let text = |text: &str| (!text.is_empty()).then(|| text.replace(char::is_control, " ")).into();
    let at = |ms: u64| (ms > 0).then(|| clock_time(clock.time_of_ms(ms))).into();
    let lag = pd_server::jobs::lag(job, clock, WallTime::now()).filter(|_| matches!(state, "running" | "unfinished"));
    vec![
        ("id", text(&job.id)),
        ("kind", text(kind)),
        ("state", state.into()),
        ("started", at(job.started_ms)),
        ("ended", at(job.ended_ms)),
        ("phase", text(&job.activity.name)),
        (
            "percent",
            job.activity.done.saturating_mul(100).checked_div(job.activity.total).into(),
        ),
        ("lag_seconds", lag.map(|lag| lag.as_millis() as f64 / 1000.0).into()),
        ("keys", Coverage::of(cluster.api(), &job.spans).to_string().into()),
        ("data", data_of(job).into()),
        ("subject", text(&job.subject)),
        ("retrying", text(&job.retrying)),
        ("error", text(&job.error)),
    ]
}

fn data_of(job: &Job) -> Option<&'static str> {
    let has = |is_txn| job.spans.iter().any(|span| (span.family() == Family::Txn) == is_txn);
    match (has(true), has(false)) {
        (true, true) => Some("all"),
        (true, false) => Some("txn"),
        (false, true) => Some("raw"),
        (false, false) => None,
    }
}
