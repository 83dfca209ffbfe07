//! The helpers among which a log or a standby divides its keys (RFC 40).
//!
//! A schedule has one task for each helper that its follower has asked for. A task that no agent takes is no problem, because the
//! follower uses only the helpers that run.

use proto::ferrite_agent::{Agent, Report, Schedule, Task, TaskKind};

use super::AGENTS_MAX;

pub fn tasks(schedule: &Schedule) -> impl Iterator<Item = &Task> {
    schedule.tasks.iter().filter(|task| task.kind() == TaskKind::Helper)
}

/// Returns the number of helpers if the report of `task` changes it.
pub fn requested(schedule: &Schedule, task: &Task, report: &Report) -> Option<usize> {
    let count = (report.helpers? as usize).min(AGENTS_MAX - 1);
    (matches!(task.kind(), TaskKind::Log | TaskKind::Standby) && count != tasks(schedule).count()).then_some(count)
}

/// Keeps the running helpers first. The others stop at their next heartbeat.
pub fn resize(schedule: &mut Schedule, count: usize) {
    let mut helpers = Vec::from_iter(schedule.tasks.extract_if(.., |task| task.kind() == TaskKind::Helper));
    helpers.sort_by_key(|task| task.running.is_none());
    helpers.resize_with(count, || Task {
        kind: TaskKind::Helper.into(),
        ..Task::default()
    });
    schedule.tasks.extend(helpers);
}

/// Returns true if the schedule's follower runs, and `agent` has no part in it yet.
pub fn may_join(schedule: &Schedule, agent: &Agent) -> bool {
    let followers = || schedule.runs().filter(|run| run.kind().is_follower());
    agent.runs_helpers && followers().any(|run| run.kind() != TaskKind::Helper) && followers().all(|run| run.agent_id != agent.id)
}
