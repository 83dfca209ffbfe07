//! `switch-over`: promotes standbys without losing a write, while their source and their followers run.
//!
//! 1. It waits until the followers have caught up. Nothing has changed so far.
//! 2. It stores a job in the source that names the standby, and fences the keys there.
//! 3. A transaction that has its locks can still commit, so it resolves all locks. A timestamp after that follows every write,
//!    and the job records it.
//! 4. Each follower reads that timestamp from the source's jobs, reaches it, and exits.
//! 5. It promotes the standbys.
//!
//! A repetition continues after the recorded steps. The source's job has the kind of a standby, which explains the fence to all
//! other commands. Removing the job opens the keys, and a follower in the other direction takes it over.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use backup::{Coverage, Progress};
use base::{ClusterLevel, MonoTime, Ts};
use client::KeyRange;
use futures::future::join_all;
use prost::Message;
use proto::ferrite_backup::{Family, Job, Span, StandbyCheckpoint};
use proto::jobs::{BACKUP, CONTINUOUS_BACKUP, STANDBY, SWITCHED_OVER};
use recovery::lease::{self, Lease};
use recovery::tenants::Tenants;
use recovery::{Selection, breaks};

use super::{begun_jobs, checkpoint_of, fence, latest_checkpoint, promote, safe_point_name, whole};
use crate::output::Output;
use crate::transfer::migrate::{JobError, SourceArgs};
use crate::transfer::origin::Origin;
use crate::transfer::{Client, Cluster, safe_point};
use crate::{Args, keyspace_id};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const UNFINISHED: &str = "the switchover is unfinished, and the source may reject writes; repeat the command to finish it, or, if \
                          `ferrite ctl job` shows no promotion here, open the source again with `ferrite ctl job remove` there";

/// Fence the source, wait for its last write, and promote its standby; exit code 1 if there is no standby.
///
/// Leave `migrate --follow` running: it exits by itself. The source must be a Ferrite cluster. Without --yes, the command only
/// checks that it can finish. See docs/operate/switch-over.md.
#[derive(Debug, clap::Args)]
pub struct SwitchOverArgs {
    /// Switch over only these jobs of `ferrite ctl job` [default: every standby of the source].
    #[arg(value_name = "JOB")]
    ids: Vec<String>,
    /// How long to wait for the standby to catch up, before and after the source is fenced.
    #[arg(long, value_name = "SPAN", default_value = "60s", value_parser = str::parse::<base::Span>)]
    wait: base::Span,
    /// Confirm that the source rejects all writes to these keys from now on.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    source: SourceArgs,
}

struct Switchover<'a> {
    global: &'a Args,
    args: &'a SwitchOverArgs,
    source: recovery::Cluster,
    target: recovery::Cluster,
}

/// One standby, and its keys in the source.
struct Part {
    id: String,
    span: Span,
    from: Cluster,
    range: KeyRange,
    origin: Origin,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &SwitchOverArgs) -> Result<bool> {
    let (target, source) = (
        crate::connect_for_job(global).await?,
        args.source.connect_for_job(global).await?,
    );
    let mut standbys = promote::select(&target, &args.ids, keyspace_id(global, &target).await?).await?;
    standbys.retain(|(_, state)| state.source_cluster_id == source.pd().cluster_id());
    if standbys.is_empty() {
        eprintln!("this cluster has no standby of that source; see `ferrite ctl job`");
        return Ok(false);
    }
    let switchover = Switchover {
        global,
        args,
        source,
        target,
    };
    let parts = Box::pin(switchover.prepare(&standbys)).await.context("nothing was changed")?;
    if args.yes {
        Box::pin(switchover.finish(&parts, &mut standbys)).await.context(UNFINISHED)?;
    }
    out.table(
        standbys
            .iter()
            .map(|(span, state)| promote::fields(&switchover.target, span, state))
            .collect(),
    )?;
    out.flush()?;
    ensure!(
        args.yes,
        "nothing was changed: pass --yes to fence these keys in the source, and to promote them here"
    );
    Ok(true)
}

impl Switchover<'_> {
    async fn prepare(&self, standbys: &[(Span, StandbyCheckpoint)]) -> Result<Vec<Part>> {
        self.source
            .level()
            .await?
            .require(ClusterLevel::V0_5, "the source of a switchover")?;
        // Only an admin may read these. A missing role must show before the source is fenced.
        futures::try_join!(Tenants::read(&self.source), Tenants::read(&self.target))?;
        let (now, mut parts) = (self.source.timestamp().await?, Vec::new());
        for (span, state) in standbys {
            let part = self.connect(span, state).await?;
            let survey = part.origin.survey().await?;
            part.check_alone(survey.begun.iter().chain(&survey.confined).chain(&survey.starting))?;
            part.check_alone(&lease::unfinished(&self.source, &[part.source_span()]).await?)?;
            if part.from.has_all_keyspaces && part.from.is_txn() {
                whole::check_no_other_keys(&self.source).await?;
            }
            if survey.final_ts(&part.id).is_none() {
                promote::check_point(&self.target, span, &self.wait_until(&part, now).await?).await?;
            }
            parts.push(part);
        }
        Ok(parts)
    }

    async fn connect(&self, span: &Span, state: &StandbyCheckpoint) -> Result<Part> {
        let keys = Coverage {
            keyspace_id: state.source_keyspace_id,
            ..Coverage::of(self.target.api(), std::slice::from_ref(span))
        };
        let (flags, is_txn) = (&self.args.source, span.family() == Family::Txn);
        let from = super::connect(
            &flags.endpoints(),
            flags.options(self.global),
            self.source.api(),
            &keys,
            is_txn,
        )
        .await?;
        Ok(Part {
            id: state.id.clone(),
            span: span.clone(),
            origin: Origin::new(&from, &keys.range).await?,
            from,
            range: keys.range,
        })
    }

    /// Updates `standbys` to their promoted states.
    async fn finish(&self, parts: &[Part], standbys: &mut [(Span, StandbyCheckpoint)]) -> Result<()> {
        for (part, closed) in parts
            .iter()
            .zip(join_all(parts.iter().map(|part| Box::pin(self.close(part)))).await)
        {
            self.wait_until(part, closed?).await?;
        }
        promote::end_schedules(self.global, &self.target, standbys).await?;
        for (part, (_, state)) in parts.iter().zip(standbys) {
            *state = self.promote(part).await?;
            if let Err(error) = safe_point::update(&part.from, &safe_point_name(state), Ts(state.source_ts), Duration::ZERO).await
            {
                eprintln!("warning: the source's GC may wait for the standby for another day: {error:#}");
            }
        }
        Ok(())
    }

    /// Fences the keys in the source, and returns a timestamp after their last write.
    async fn close(&self, part: &Part) -> Result<Ts> {
        if let Some(ts) = part.origin.survey().await?.final_ts(&part.id) {
            return Ok(ts);
        }
        let subject = format!("cluster {}", self.target.pd().cluster_id());
        let job = Lease::hold(&self.source, STANDBY, subject, vec![part.source_span()], async |lease| {
            Ok::<_, JobError>(self.close_with_lease(part, lease).await?)
        });
        job.await.map_err(|JobError(error)| error)
    }

    async fn close_with_lease(&self, part: &Part, lease: &Lease<'_>) -> Result<Ts> {
        let predecessors = lease.predecessors().await?;
        part.check_alone(&predecessors)?;
        // A concurrent command was faster, and the follower may have stopped at its timestamp.
        if let Some(ts) = part.origin.survey().await?.final_ts(&part.id) {
            return Ok(ts);
        }
        let state = StandbyCheckpoint {
            id: part.id.clone(),
            ..StandbyCheckpoint::default()
        };
        lease.set_checkpoint(state.encode_to_vec().into());
        lease.set_progress(Progress::phase(SWITCHED_OVER));
        lease.begin().await?;
        let owner = fence::new_owner(&self.source, lease).await?;
        ensure!(
            breaks::fence(&self.source, &[part.source_span()], owner).await?,
            "a store of the source cannot fence keys"
        );
        if let Client::Txn(client) = &part.from.client {
            client
                .resolve_locks(part.range.clone(), self.source.timestamp().await?)
                .await?;
        }
        let ts = self.source.timestamp().await?;
        lease.set_snapshot_ts(ts);
        Ok(ts)
    }

    /// Returns the standby's state once its recovery point has reached the source's timestamp `goal`.
    async fn wait_until(&self, part: &Part, goal: Ts) -> Result<StandbyCheckpoint> {
        let (wait, started) = (self.args.wait.0, MonoTime::now());
        loop {
            let jobs = begun_jobs(&self.target).await?;
            let state =
                latest_checkpoint(jobs.running.iter().chain(&jobs.unfinished), &part.span).filter(|state| state.id == part.id);
            let state = state.context("another command has ended the standby; see `ferrite ctl job`")?;
            if Ts(state.source_ts) >= goal {
                return Ok(state);
            }
            ensure!(
                MonoTime::now().since(started) < wait,
                "the standby of {} has not caught up within {wait:?}; check with `ferrite ctl job` that `migrate --follow` is running",
                Coverage::of(self.target.api(), std::slice::from_ref(&part.span))
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The follower may still be exiting, or its supervisor may have started it once more.
    async fn promote(&self, part: &Part) -> Result<StandbyCheckpoint> {
        let deadline = MonoTime::now() + self.args.wait.0;
        loop {
            let closed = part.origin.survey().await?.final_ts(&part.id);
            self.wait_until(
                part,
                closed.context("the source's job was removed, so it accepts writes again")?,
            )
            .await?;
            match Box::pin(promote::promote(self.global, &self.target, &part.span)).await {
                Err(error) if promote::is_still_following(&error) && MonoTime::now() < deadline => {}
                promoted => return Ok(promoted?.0),
            }
        }
    }
}

impl Part {
    fn source_span(&self) -> Span {
        Selection::client_span(self.from.keyspace_id, &self.range, self.from.is_txn())
    }

    /// Fails if one of the source's `jobs` writes the keys, or has given them to another standby.
    fn check_alone<'j>(&self, jobs: impl IntoIterator<Item = &'j Job>) -> Result<()> {
        // A killed run of this command may have held its lease without having stored anything.
        let is_own = |job: &Job| job.kind == STANDBY && (job.checkpoint.is_empty() || checkpoint_of(job).id == self.id);
        match jobs
            .into_iter()
            .find(|job| ![BACKUP, CONTINUOUS_BACKUP].contains(&job.kind.as_str()) && !is_own(job))
        {
            Some(Job { kind, id, .. }) => {
                bail!("{kind} job {id} holds some of the keys in the source; finish or remove it there")
            }
            None => Ok(()),
        }
    }
}
