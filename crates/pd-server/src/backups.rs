//! `ferrite_agent.BackupSchedules`: the backup schedules, for `ferrite ctl` and `ferrite agent`.

use std::sync::Arc;

use base::{ClockMap, WallTime};
use pd::backups::{assignments, problems};
use pd::jobs::{self, Jobs};
use pd::role::{Entry, Extent, Role, Roles};
use pd::{Handle, Reply, Request};
use proto::ferrite_agent::backup_schedules_server::{BackupSchedules, BackupSchedulesServer};
use proto::ferrite_agent::change::Kind;
use proto::ferrite_agent::{
    Agent, Assignments, Backups, ClaimRequest, Done, EditRequest, ListRequest, ListResponse, ReportRequest, Schedule, edit,
};
use tonic::{Request as Call, Response, Status};

use crate::jobs::{LAG_MAX, lag, without_keys};
use crate::service::error::to_status;
use crate::service::{ask, check_cluster_id, check_is_leader};

struct ScheduleService(Handle);

/// How a schedule is doing. A follower retries within its run, so only its job shows whether it works.
pub struct Summary {
    pub state: &'static str,
    /// The most important one comes first.
    pub problems: Vec<String>,
}

pub fn server(handle: Handle) -> BackupSchedulesServer {
    BackupSchedulesServer::new(ScheduleService(handle))
}

/// Returns the schedules as this member knows them.
pub async fn read(handle: &Handle) -> Result<Arc<Backups>, pd::Error> {
    ask(handle, Request::Backups).await.map(unpack)
}

impl Summary {
    pub fn of(schedule: &Schedule, agents: &[Agent], jobs: &Jobs, clock: &ClockMap, now_ms: u64) -> Summary {
        let (spec, own) = (schedule.spec(), problems(schedule, agents, now_ms));
        let mut found = Vec::from_iter(own.iter().map(|problem| (problem.kind.name(), problem.text.clone())));
        let followers = jobs.running.iter().filter(|job| jobs::Kind::FOLLOWERS.contains(&job.kind()));
        let followers = Vec::from_iter(followers.filter(|job| job.belongs_to(schedule)));
        for job in &followers {
            let (kind, error, minutes) = (job.kind(), without_keys(&job.retrying), LAG_MAX.as_secs() / 60);
            if !error.is_empty() {
                found.push(("retrying", format!("its {kind} is retrying after an error: {error}")));
            } else if lag(job, clock, WallTime(now_ms)).is_some_and(|lag| lag > LAG_MAX) {
                found.push(("lagging", format!("its {kind} is more than {minutes} minutes behind")));
            }
        }
        // A standby has a job for each kind of data.
        found.dedup();
        let is_following = !followers.is_empty() && followers.iter().all(|job| job.work.recoverable_ts().is_some());
        let is_starting =
            (!spec.is_standby && schedule.backup_started_ms == 0) || ((spec.is_standby || spec.is_continuous) && !is_following);
        let state = match found.first() {
            _ if schedule.is_paused => "paused",
            _ if schedule.is_dormant() => "follows-primary",
            Some((state, _)) => state,
            None if spec.is_continuous && Roles::of(jobs).suspends_log(spec.keyspace_id) => "log-suspended",
            None if is_starting => "starting",
            None => "ok",
        };
        if schedule.is_dormant() && agents.iter().all(|agent| agent.place_of(schedule).is_none()) {
            let text = format!(
                "it cannot continue here after a promotion, because no agent has the destination {}",
                spec.place
            );
            found.push((state, text));
        }
        Summary {
            state,
            problems: found.into_iter().map(|(_, text)| text).collect(),
        }
    }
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
            now_ms: self.0.time().0,
        }))
    }

    async fn edit(&self, call: Call<EditRequest>) -> Result<Response<Done>, Status> {
        let EditRequest { cluster_id, edit } = call.into_inner();
        if let Some(edit::Kind::Inherit(_)) = edit.as_ref().and_then(|edit| edit.kind.as_ref()) {
            // A follower that was paused must not stop the schedules of a cluster that has been promoted since.
            let jobs = crate::jobs::read(&self.0).await.map_err(to_status)?;
            let is_promoting = jobs
                .running
                .iter()
                .chain(&jobs.unfinished)
                .any(|job| job.kind() == jobs::Kind::Promotion);
            let roles = Roles::of(&jobs);
            let is_standby = |entry: &Entry| entry.role == Role::Standby && entry.extent == Extent::Cluster;
            if is_promoting || !roles.entries().iter().any(is_standby) {
                return Err(Status::invalid_argument("only a standby inherits schedules"));
            }
        }
        self.serve(cluster_id, Request::ChangeBackups(Kind::Edit(edit.unwrap_or_default())))
            .await?;
        Ok(Response::new(Done {}))
    }

    async fn claim(&self, call: Call<ClaimRequest>) -> Result<Response<Assignments>, Status> {
        net::tenants::Caller::of(&call).note_agent();
        let ClaimRequest { cluster_id, agent } = call.into_inner();
        let agent = agent.unwrap_or_default();
        let id = agent.id;
        let backups = self.serve(cluster_id, Request::ChangeBackups(Kind::Claim(agent))).await?;
        let assignments = assignments(&backups, &self.0.status().tenants, |run| run.agent_id == id);
        Ok(Response::new(Assignments { assignments }))
    }

    async fn report(&self, call: Call<ReportRequest>) -> Result<Response<Assignments>, Status> {
        let ReportRequest { cluster_id, report } = call.into_inner();
        let report = report.unwrap_or_default();
        let id = report.run_id;
        let backups = self.serve(cluster_id, Request::ChangeBackups(Kind::Report(report))).await?;
        let assignments = assignments(&backups, &self.0.status().tenants, |run| run.id == id);
        Ok(Response::new(Assignments { assignments }))
    }
}

fn unpack(reply: Reply) -> Arc<Backups> {
    match reply {
        Reply::Backups(backups) => backups,
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use pd::jobs::{Job, Log, Work};
    use proto::ferrite_agent::{Place, Spec};

    use super::*;

    #[test]
    fn a_schedule_is_ok_only_while_its_follower_keeps_up() {
        let place = Place {
            location: "/far".to_owned(),
            ..Place::default()
        };
        let agents = [Agent {
            places: vec![place.clone()],
            ..Agent::default()
        }];
        let schedule = Schedule {
            name: "daily".to_owned(),
            spec: Some(Spec {
                is_continuous: true,
                ..Spec::default()
            }),
            place: Some(place),
            backup_started_ms: 1,
            ..Schedule::default()
        };
        for (subject, retrying, now_ms, expected) in [
            ("/far/daily", "", 1000, "ok"),
            ("/far/daily", "full", 1000, "retrying"),
            ("/far/daily", "", 301_000, "lagging"),
            ("/far/other", "full", 1000, "starting"),
        ] {
            let mut jobs = Jobs::default();
            let log = Log {
                recoverable_ts: base::Ts(1),
                ..Log::default()
            };
            jobs.running.push(Job {
                retrying: retrying.to_owned(),
                ..Job::new(Work::Log(log), subject.to_owned(), Vec::new())
            });
            assert_eq!(
                Summary::of(&schedule, &agents, &jobs, &ClockMap::default(), now_ms).state,
                expected
            );
        }
    }
}
