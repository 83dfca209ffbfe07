//! [`Link`]: the calls of PD's service for backup schedules.

mod commands;
mod succession;

use std::time::Duration;

use base::level::gates;
use base::runtime;
use client::Pd;
use pd::jobs::{Jobs, Kind};
use proto::ferrite_agent::backup_schedules_client::BackupSchedulesClient;
use proto::ferrite_agent::{
    Agent, Assignment, Backups, ClaimRequest, Done, Edit, EditRequest, ListRequest, Report, ReportRequest, Schedule, Spec, edit,
};
use tls::Channel;
use tonic::{Code, Response, Status};

pub use self::commands::find;
use crate::follow::divided::forget_rounds;
use crate::{Connections, Site, forget, lease};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the jobs of a paused schedule may take to stop, or to lose their leases.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);
/// More than all schedules and agents take.
const LIST_BYTES_MAX: usize = 32 << 20;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// PD has found the request invalid, for this reason.
    #[error("{0}")]
    Rejected(String),
    #[error("PD's leader has not responded in time, so the result is unknown; repeat the command")]
    Timeout,
    #[error("there is no schedule {0}; see `ferrite ctl backup schedule`")]
    Unknown(String),
    #[error(
        "schedule {0} is paused, because the cluster has started from a copy or at new addresses. If it replaces the original, run \
         `ferrite ctl backup schedule resume --moved`. In a copy, remove the schedule"
    )]
    Moved(String),
    #[error("schedule {0} was paused")]
    Paused(String),
    #[error("the backup stays requested, but cannot start: {0}")]
    CannotStart(String),
    #[error("schedule {schedule} is paused, but {kind} job {id} still runs; stop its command, and repeat this one")]
    StillRunning { schedule: String, kind: Kind, id: String },
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Job(#[from] backup::Error),
}

pub struct Link {
    pub connections: Connections,
    timeout: Duration,
}

impl Link {
    pub async fn connect(site: &Site) -> Result<Link> {
        let (endpoints, timeout) = (&site.endpoints, site.options.deadline);
        let pd = match &site.options.tls {
            Some(tls) => Pd::connect_secure(endpoints, timeout, tls).await?,
            None => Pd::connect(endpoints, timeout).await?,
        };
        let connections = Connections::new(&pd).with_timings(site.timings);
        Ok(Link { connections, timeout })
    }

    pub fn pd(&self) -> &Pd {
        self.connections.pd()
    }

    /// Also returns the time on PD's clock, in milliseconds.
    pub async fn list(&self) -> Result<(Backups, u64)> {
        let cluster_id = self.pd().cluster_id();
        let client = |channel| BackupSchedulesClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX);
        let listed = self
            .call(async |channel| client(channel).list(ListRequest { cluster_id }).await)
            .await?;
        Ok((listed.backups.unwrap_or_default(), listed.now_ms))
    }

    pub async fn edit(&self, schedule: &str, kind: edit::Kind) -> Result<()> {
        let (schedule, kind) = (schedule.to_owned(), Some(kind));
        let edit = Edit { schedule, kind };
        // A leader of the previous release would ignore what it does not know.
        if pd::backups::is_gated(&edit) {
            let allowed = self.pd().cluster_level().await?.require(gates::FOLLOWING_SCHEDULES);
            allowed.map_err(|error| Error::Rejected(error.to_string()))?;
        }
        let (cluster_id, edit) = (self.pd().cluster_id(), Some(edit));
        let request = EditRequest { cluster_id, edit };
        let edit = async |channel| BackupSchedulesClient::new(channel).edit(request.clone()).await;
        self.call(edit).await.map(drop)
    }

    /// Returns all runs of the agent.
    pub async fn claim(&self, agent: &Agent) -> Result<Vec<Assignment>> {
        let (cluster_id, agent) = (self.pd().cluster_id(), Some(agent.clone()));
        let request = ClaimRequest { cluster_id, agent };
        let claim = async |channel| BackupSchedulesClient::new(channel).claim(request.clone()).await;
        Ok(self.call(claim).await?.assignments)
    }

    /// Returns the run if it continues.
    pub async fn report(&self, report: &Report) -> Result<Option<Assignment>> {
        let (cluster_id, report) = (self.pd().cluster_id(), Some(report.clone()));
        let request = ReportRequest { cluster_id, report };
        let report = async |channel| BackupSchedulesClient::new(channel).report(request.clone()).await;
        Ok(self.call(report).await?.assignments.pop())
    }

    /// Returns the jobs once none of the schedule's is running.
    pub async fn pause(&self, schedule: &Schedule) -> Result<Jobs> {
        self.edit(&schedule.name, edit::Kind::SetPaused(true)).await?;
        let (started, timings) = (runtime::now(), self.connections.timings());
        if schedule.runs().next().is_some() {
            // A worker may start a job until its next heartbeat.
            runtime::sleep(timings.job_renewal + POLL_INTERVAL).await;
        }
        loop {
            let jobs = lease::list(&self.connections).await?;
            let Some(job) = jobs.running.iter().find(|job| job.belongs_to(schedule)) else {
                return Ok(jobs);
            };
            if runtime::now().since(started) >= STOP_TIMEOUT {
                return Err(Error::StillRunning {
                    schedule: schedule.name.clone(),
                    kind: job.kind(),
                    id: job.id.clone(),
                });
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    /// The schedule goes last, so that a repetition still finds its jobs. Those of a standby stay, with their recovery points.
    pub async fn remove(&self, schedule: &Schedule) -> Result<()> {
        let jobs = self.pause(schedule).await?;
        for job in jobs
            .unfinished
            .iter()
            .filter(|job| job.kind() == Kind::Log && job.belongs_to(schedule))
        {
            forget(&self.connections, job).await?;
        }
        forget_rounds(&self.connections, &schedule.name).await?;
        self.edit(&schedule.name, edit::Kind::Remove(Done {})).await
    }

    /// Creates the schedule of a standby, or resumes the one that an interrupted switchover or promotion has left paused. That
    /// one also gets the options of `spec`.
    pub async fn start_standby(&self, name: &str, mut spec: Spec) -> Result<()> {
        let has_options = spec != Spec::standby_of(&spec.place);
        match find(&self.list().await?.0, name) {
            Ok(old) if old.spec().is_standby && old.spec().place == spec.place => {
                if old.is_paused && !old.is_moved {
                    self.edit(name, edit::Kind::SetPaused(false)).await?;
                }
                if has_options && !old.is_moved {
                    spec.skips_grants |= old.spec().skips_grants;
                    spec.allows_unencrypted |= old.spec().allows_unencrypted;
                    self.edit(name, edit::Kind::Replace(spec)).await?;
                    self.edit(name, edit::Kind::RunNow(Done {})).await?;
                }
                Ok(())
            }
            _ => self.edit(name, edit::Kind::Create(spec)).await,
        }
    }

    async fn call<T>(&self, call: impl AsyncFn(Channel) -> Result<Response<T>, Status>) -> Result<T> {
        let outcome = runtime::timeout(self.timeout, self.connections.call_pd(call)).await;
        match outcome.map_err(|_| Error::Timeout)? {
            Err(backup::Error::Rpc {
                code: Code::InvalidArgument,
                message,
                ..
            }) => Err(Error::Rejected(message)),
            outcome => Ok(outcome?),
        }
    }
}
