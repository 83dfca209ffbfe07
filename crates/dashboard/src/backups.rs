//! The page of backups: the schedules, their agents and runs, and the times to which each keyspace can be restored.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use base::{ClockMap, WallTime};
use pd::backups::due_ms;
use pd::jobs::{Job, Jobs, Kind};
use pd_server::backups::Summary;
use proto::ferrite_agent::{Backups, Run, Schedule};
use proto::ferrite_tenant::DescribeResponse;
use proto::keyspacepb::KeyspaceState;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{Collector, Error, blocking, client};

pub const LEADER_PATH: &str = "/pd/api/dashboard/backups";
/// The page shows this many of the largest keyspaces. It can ask for any other one.
const KEYSPACES_MAX: usize = 50;
/// Of the runs and of the commands, each.
const ROWS_MAX: usize = 12;

#[derive(Deserialize)]
pub struct Selected {
    keyspace: Option<u32>,
}

pub async fn show(State(collector): State<Arc<Collector>>, Query(selected): Query<Selected>) -> Result<Json<Value>, Error> {
    let query = selected.keyspace.map(|id| format!("?keyspace={id}")).unwrap_or_default();
    Ok(Json(client::parse(
        &collector.ask_leader(&format!("{LEADER_PATH}{query}")).await?,
    )?))
}

pub async fn show_on_leader(
    State(collector): State<Arc<Collector>>,
    Query(selected): Query<Selected>,
) -> Result<Json<Value>, Error> {
    let pd = &collector.pd;
    let (tenants, backups) = (pd_server::tenants::describe(pd).await?, pd_server::backups::read(pd).await?);
    let (jobs, clock) = (pd_server::jobs::read(pd).await?, pd_server::service::clock_map(pd).await?);
    let page = move || {
        let now_ms = WallTime::now().0;
        let (keyspace_count, keyspaces) = keyspaces(&tenants, &backups, selected.keyspace);
        let summary = |one| Summary::of(one, &backups.agents, &jobs, &clock, now_ms);
        let shown = BTreeSet::from_iter(keyspaces.iter().map(|(id, _)| *id));
        json!({
            "now_ms": now_ms,
            "keyspace_count": keyspace_count,
            "keyspaces": Value::from_iter(keyspaces.into_iter().map(|(_, row)| row)),
            "schedules": Value::from_iter(backups.schedules.iter().map(|one| schedule(one, summary(one), now_ms))),
            "windows": Value::from_iter(backups.schedules.iter().flat_map(|one| windows(one, &shown))),
            "agents": agents(&backups),
            "runs": runs(&backups),
            "commands": commands(&jobs, &backups, &clock),
        })
    };
    Ok(Json(blocking(page).await))
}

/// Returns the number of keyspaces, and the IDs and rows of the shown ones. A removed one counts while it can be restored.
fn keyspaces(tenants: &DescribeResponse, backups: &Backups, selected: Option<u32>) -> (usize, Vec<(u32, Value)>) {
    let windows = backups.schedules.iter().flat_map(Schedule::windows);
    let restorable = BTreeSet::from_iter(windows.flat_map(|window| &window.keyspace_ids));
    let mut all = Vec::from_iter(tenants.keyspaces.iter().zip(&tenants.usage));
    all.retain(|(keyspace, _)| keyspace.state() != KeyspaceState::Tombstone || restorable.contains(&keyspace.id));
    all.sort_by_key(|(_, usage)| Reverse(usage.space_bytes));
    let mut rows = Vec::new();
    for (rank, (keyspace, usage)) in all.iter().enumerate() {
        if rank < KEYSPACES_MAX || selected == Some(keyspace.id) {
            let mut limited = tenants.policy.iter().flat_map(|policy| &policy.keyspaces);
            let quota = limited
                .find(|limited| limited.id == keyspace.id)
                .and_then(|limited| limited.quota);
            let row = json!({
                "id": keyspace.id,
                "name": keyspace.name,
                "is_removed": keyspace.state() == KeyspaceState::Tombstone,
                "space_bytes": usage.space_bytes,
                "space_quota": quota.and_then(|quota| nonzero(quota.space_bytes)),
            });
            rows.push((keyspace.id, row));
        }
    }
    (all.len(), rows)
}

fn schedule(schedule: &Schedule, summary: Summary, now_ms: u64) -> Value {
    let spec = schedule.spec();
    json!({
        "name": schedule.name,
        "kind": spec.kind_name(),
        "state": summary.state,
        "place": spec.place,
        "keyspace_id": spec.keyspace_id,
        "every_ms": nonzero(spec.every_ms),
        "keep_ms": nonzero(spec.keep_ms),
        "is_encrypted": schedule.place.as_ref().is_some_and(|place| !place.key_fingerprint.is_empty()),
        "last_backup_ms": nonzero(schedule.backup_snapshot_ms),
        "next_backup_ms": (!spec.is_standby && !schedule.is_paused && !schedule.is_dormant()).then(|| due_ms(schedule, now_ms)),
        "listed_ms": schedule.catalog.as_ref().map(|catalog| catalog.listed_ms),
        "problems": summary.problems,
    })
}

fn windows(schedule: &Schedule, shown: &BTreeSet<u32>) -> impl Iterator<Item = Value> {
    schedule.windows().iter().map(move |window| {
        json!({
            "schedule": schedule.name,
            "location": schedule.location_of(window),
            "is_log": window.backup.is_empty(),
            "is_incremental": window.is_incremental,
            "from_ms": window.from_ms,
            "to_ms": window.to_ms,
            "is_whole_cluster": window.is_whole_cluster,
            "keyspace_ids": Value::from_iter(shown.iter().copied().filter(|id| window.covers(Some(*id)))),
        })
    })
}

fn agents(backups: &Backups) -> Value {
    Value::from_iter(backups.agents.iter().map(|agent| {
        let runs = backups.schedules.iter().flat_map(Schedule::runs);
        json!({
            "name": agent.name,
            "places": Value::from_iter(agent.places.iter().map(|place| place.name.as_str())),
            "runs": runs.filter(|run| run.agent_id == agent.id).count(),
        })
    }))
}

/// The running ones, and then the newest.
fn runs(backups: &Backups) -> Value {
    let mut runs = Vec::<(&str, &Run)>::new();
    for schedule in &backups.schedules {
        runs.extend(
            schedule
                .runs()
                .chain(&schedule.history)
                .map(|run| (schedule.name.as_str(), run)),
        );
    }
    runs.sort_by_key(|(_, run)| (run.ended_ms > 0, Reverse(run.id)));
    Value::from_iter(runs.into_iter().take(ROWS_MAX).map(|(schedule, run)| {
        json!({
            "schedule": schedule,
            "task": run.kind().name(),
            "state": run.outcome().name(),
            "agent": run.agent_name,
            "started_ms": run.started_ms,
            "ended_ms": nonzero(run.ended_ms),
            "error": run.error,
        })
    }))
}

/// The backups that no schedule runs. PD knows only the latest time that each one can restore.
fn commands(jobs: &Jobs, backups: &Backups, clock: &ClockMap) -> Value {
    let states = [
        ("failed", &jobs.failed),
        ("stopped", &jobs.unfinished),
        ("running", &jobs.running),
        ("succeeded", &jobs.succeeded),
    ];
    let is_listed = |job: &Job| matches!(job.kind(), Kind::Backup | Kind::Log) && job.schedule(backups).is_none();
    let all = states
        .into_iter()
        .flat_map(|(state, jobs)| jobs.iter().map(move |job| (state, job)));
    Value::from_iter(all.filter(|(_, job)| is_listed(job)).take(ROWS_MAX).map(|(state, job)| {
        let latest_ts = if state == "succeeded" {
            job.work.snapshot_ts()
        } else {
            job.work.recoverable_ts()
        };
        json!({
            "kind": job.kind().name(),
            "state": state,
            "location": job.subject,
            "latest_ms": latest_ts.is_some().then(|| clock.time_of(latest_ts).0),
            "error": pd_server::jobs::without_keys(&job.error),
        })
    }))
}

fn nonzero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}
