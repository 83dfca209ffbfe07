//! [`Link`]: the calls of PD's service for backup schedules.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use base::ClusterLevel;
use client::{Pd, TlsOptions};
use proto::ferrite_agent::backup_schedules_client::BackupSchedulesClient;
use proto::ferrite_agent::{
    Agent, Assignment, Backups, ClaimRequest, Edit, EditRequest, ListRequest, Report, ReportRequest, edit,
};
use recovery::Connections;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::Args;

/// More than all schedules and agents take.
const LIST_BYTES_MAX: usize = 32 << 20;

pub struct Link {
    pub connections: Connections,
    timeout: Duration,
}

impl Link {
    /// Fails if the cluster's level has no schedules.
    pub async fn connect(args: &Args) -> Result<Link> {
        let (link, level) = Link::open(args, crate::options(args).tls).await?;
        level.require(ClusterLevel::V0_5, "a backup schedule")?;
        Ok(link)
    }

    /// Returns `None` if the cluster's level has no schedules.
    pub async fn connect_if_supported(args: &Args) -> Result<Option<Link>> {
        let (link, level) = Link::open(args, crate::options(args).tls).await?;
        Ok((level >= ClusterLevel::V0_5).then_some(link))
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
        let (cluster_id, edit) = (self.pd().cluster_id(), Some(Edit { schedule, kind }));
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

    /// Connects with `tls` in place of the certificates of `args`.
    pub async fn open(args: &Args, tls: Option<TlsOptions>) -> Result<(Link, ClusterLevel)> {
        let (endpoints, timeout) = (crate::endpoints(args), args.timeout.0);
        let pd = match &tls {
            Some(tls) => Pd::connect_secure(&endpoints, timeout, tls).await?,
            None => Pd::connect(&endpoints, timeout).await?,
        };
        let connections = Connections::new(&pd).with_timings(args.timings);
        Ok((Link { connections, timeout }, pd.cluster_level().await?))
    }

    async fn call<T>(&self, call: impl AsyncFn(Channel) -> Result<Response<T>, Status>) -> Result<T> {
        let outcome = tokio::time::timeout(self.timeout, self.connections.call_pd(call)).await.ok();
        match outcome.context("PD's leader has not responded in time, so the result is unknown; repeat the command")? {
            Err(backup::Error::Rpc {
                code: Code::InvalidArgument,
                message,
                ..
            }) => Err(anyhow!(message)),
            outcome => Ok(outcome?),
        }
    }
}
