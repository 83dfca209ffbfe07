//! `job`: the backups, restores and migrations that run, were interrupted, or last succeeded.

use std::io::Write;

use anyhow::{Result, ensure};
use backup::Coverage;
use backup::job::{Cluster, lease};
use base::{ClockMap, WallTime};
use proto::ferrite_backup::{Family, Job};
use proto::jobs::{CONTINUOUS_BACKUP, PROMOTE, STANDBY};

use super::output::{Field, Output, clock_time};
use super::{Args, endpoints, options};

/// List the running and unfinished backups, restores and migrations, and the latest successful one of each kind.
#[derive(Debug, clap::Args)]
pub struct JobArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List jobs (the default).
    List,
    /// Stop reporting an unfinished job or a promotion; exit code 1 if there is none with this id. Its keys stay as they are.
    Forget {
        id: String,
        /// Confirm that the job is given up, and that its keys may stay partly written.
        #[arg(long)]
        yes: bool,
    },
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &JobArgs) -> Result<bool> {
    let cluster = Cluster::connect(&endpoints(global), options(global)).await?;
    let jobs = lease::list(&cluster).await?;
    let Some(Action::Forget { id, yes }) = &args.action else {
        let clock = cluster.pd().clock_map().await?;
        let states = [
            ("running", jobs.running),
            ("unfinished", jobs.unfinished),
            ("succeeded", jobs.succeeded),
        ];
        let rows = states
            .iter()
            .flat_map(|(state, jobs)| jobs.iter().map(|job| fields(&cluster, &clock, state, job)));
        out.table(rows.collect())?;
        return Ok(true);
    };
    let promotions = jobs.succeeded.iter().filter(|job| job.kind == PROMOTE);
    let mut candidates = jobs.unfinished.iter().chain(&jobs.running).chain(promotions);
    let Some(job) = candidates.find(|job| job.id == *id) else {
        eprintln!("there is no unfinished job {id}");
        return Ok(false);
    };
    let keys = Coverage::of(cluster.api(), &job.spans);
    let consequence = match job.kind.as_str() {
        CONTINUOUS_BACKUP => "GC may then remove the changes that the continuous backup has not written".to_owned(),
        STANDBY => format!("the standby of {keys} can then no longer be promoted, and may keep parts of transactions"),
        PROMOTE if jobs.succeeded.contains(job) => format!("`migrate --follow --yes` may then overwrite {keys}"),
        kind => format!("the {kind} job may have written {keys} only in part"),
    };
    ensure!(*yes, "{consequence}: pass --yes to forget it");
    ensure!(
        lease::forget(&cluster, job).await?,
        "job {id} is running: stop its command first"
    );
    if job.kind == CONTINUOUS_BACKUP && job.spans.iter().any(|span| span.family() != Family::Txn) {
        eprintln!(
            "raw writes to {keys} are still journaled; unless something else watches them, run `ferrite ctl feed disable` for \
             these keys"
        );
    }
    Ok(true)
}

fn fields(cluster: &Cluster, clock: &ClockMap, state: &str, job: &Job) -> Vec<Field> {
    let text = |text: &str| (!text.is_empty()).then(|| text.replace(char::is_control, " ")).into();
    let at = |ms: u64| (ms > 0).then(|| clock_time(clock.time_of_ms(ms))).into();
    let lag = pd_server::jobs::lag(job, clock, WallTime::now());
    vec![
        ("id", text(&job.id)),
        ("kind", text(&job.kind)),
        ("state", state.into()),
        ("started", at(job.started_ms)),
        ("ended", at(job.ended_ms)),
        ("phase", text(&job.phase)),
        ("percent", job.done.saturating_mul(100).checked_div(job.total).into()),
        ("lag_seconds", lag.map(|lag| lag.as_millis() as f64 / 1000.0).into()),
        ("keys", Coverage::of(cluster.api(), &job.spans).to_string().into()),
        ("subject", text(&job.subject)),
        ("error", text(&job.error)),
    ]
}
