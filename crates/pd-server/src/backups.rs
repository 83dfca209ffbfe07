//! `ferrite_agent.BackupSchedules`: the backup schedules, for `ferrite ctl` and `ferrite agent`.

use std::sync::Arc;

use base::WallTime;
use pd::backups::assignments;
use pd::{Handle, Reply, Request};
use proto::ferrite_agent::backup_schedules_server::{BackupSchedules, BackupSchedulesServer};
use proto::ferrite_agent::change::Kind;
use proto::ferrite_agent::{Assignments, Backups, ClaimRequest, Done, EditRequest, ListRequest, ListResponse, ReportRequest};
use tonic::{Request as Call, Response, Status};

use crate::service::error::to_status;
use crate::service::{ask, check_cluster_id, check_is_leader};

struct ScheduleService(Handle);

pub fn server(handle: Handle) -> BackupSchedulesServer {
    BackupSchedulesServer::new(ScheduleService(handle))
}

/// Returns the schedules as this member knows them.
pub async fn read(handle: &Handle) -> Result<Arc<Backups>, pd::Error> {
    ask(handle, Request::Backups).await.map(unpack)
}

impl ScheduleService {
    async fn serve(&self, cluster_id: u64, request: Request) -> Result<Arc<Backups>, Status> {
        check_is_leader(&self.0)?;
        check_cluster_id(&self.0, cluster_id)?;
        ask(&self.0, request).await.map(unpack).map_err(to_status)
    }
}

#[tonic::async_trait]
impl BackupSchedules for ScheduleService {
    async fn list(&self, call: Call<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let backups = self.serve(call.get_ref().cluster_id, Request::Backups).await?;
        Ok(Response::new(ListResponse {
            backups: Some(Arc::unwrap_or_clone(backups)),
            now_ms: WallTime::now().0,
        }))
    }

    async fn edit(&self, call: Call<EditRequest>) -> Result<Response<Done>, Status> {
        let EditRequest { cluster_id, edit } = call.into_inner();
        self.serve(cluster_id, Request::ChangeBackups(Kind::Edit(edit.unwrap_or_default())))
            .await?;
        Ok(Response::new(Done {}))
    }

    async fn claim(&self, call: Call<ClaimRequest>) -> Result<Response<Assignments>, Status> {
        let ClaimRequest { cluster_id, agent } = call.into_inner();
        let agent = agent.unwrap_or_default();
        let id = agent.id;
        let backups = self.serve(cluster_id, Request::ChangeBackups(Kind::Claim(agent))).await?;
        let assignments = assignments(&backups, |run| run.agent_id == id);
        Ok(Response::new(Assignments { assignments }))
    }

    async fn report(&self, call: Call<ReportRequest>) -> Result<Response<Assignments>, Status> {
        let ReportRequest { cluster_id, report } = call.into_inner();
        let report = report.unwrap_or_default();
        let id = report.run_id;
        let backups = self.serve(cluster_id, Request::ChangeBackups(Kind::Report(report))).await?;
        let assignments = assignments(&backups, |run| run.id == id);
        Ok(Response::new(Assignments { assignments }))
    }
}

fn unpack(reply: Reply) -> Arc<Backups> {
    match reply {
        Reply::Backups(backups) => backups,
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}
