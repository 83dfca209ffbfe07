//! `job`: the backups, restores and migrations that run, were interrupted, or last succeeded.

use std::io::Write;

use anyhow::{Result, ensure};
use backup::Coverage;
use backup::job::{Cluster, lease};
use base::Ts;
use proto::ferrite_backup::Job;

use super::output::{Field, Output, time};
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
    /// Stop reporting an unfinished job; exit code 1 if there is none with this id. Its keys stay as they are.
    Forget {
        id: String,
        /// Confirm that the job's keys may stay partly written.
        #[arg(long)]
        yes: bool,
    },
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &JobArgs) -> Result<bool> {
    let cluster = Cluster::connect(&endpoints(global), options(global)).await?;
    let jobs = lease::list(&cluster).await?;
    let Some(Action::Forget { id, yes }) = &args.action else {
        let states = [
            ("running", jobs.running),
            ("unfinished", jobs.unfinished),
            ("succeeded", jobs.succeeded),
        ];
        let rows = states
            .iter()
            .flat_map(|(state, jobs)| jobs.iter().map(|job| fields(&cluster, state, job)));
        out.table(rows.collect())?;
        return Ok(true);
    };
    let Some(job) = jobs.unfinished.iter().chain(&jobs.running).find(|job| job.id == *id) else {
        eprintln!("there is no unfinished job {id}");
        return Ok(false);
    };
    let keys = Coverage::of(cluster.api(), &job.spans);
    ensure!(
        *yes,
        "the {} job may have written {keys} only in part: pass --yes to forget it",
        job.kind
    );
    ensure!(
        lease::forget(&cluster, id).await?,
        "job {id} is running: stop its command first"
    );
    Ok(true)
}

fn fields(cluster: &Cluster, state: &str, job: &Job) -> Vec<Field> {
    let text = |text: &str| (!text.is_empty()).then(|| text.replace(char::is_control, " ")).into();
    let at = |ms: u64| (ms > 0).then(|| time(Ts(ms.saturating_mul(Ts::compose(1, 0).0)))).into();
    vec![
        ("id", text(&job.id)),
        ("kind", text(&job.kind)),
        ("state", state.into()),
        ("started", at(job.started_ms)),
        ("ended", at(job.ended_ms)),
        ("phase", text(&job.phase)),
        ("percent", job.done.saturating_mul(100).checked_div(job.total).into()),
        ("keys", Coverage::of(cluster.api(), &job.spans).to_string().into()),
        ("subject", text(&job.subject)),
        ("error", text(&job.error)),
    ]
}
