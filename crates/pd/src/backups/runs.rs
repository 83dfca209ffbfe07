//! Starts the runs that are due, and records their results.

use proto::ferrite_agent::{Agent, Backups, Outcome, Place, Report, Run, Schedule, Task, TaskKind, Window};

use super::helpers;

pub const HISTORY_MAX: usize = 20;
/// It doubles with each failure in a row.
const BACKOFF_MS_MIN: u64 = 2000;
const BACKOFF_MS_MAX: u64 = 30 * 60_000;
const FOLLOWER_BACKOFF_MS_MAX: u64 = 60_000;
/// A follower that fails after this long is not in a crash loop.
const STABLE_MS: u64 = 10 * 60_000;
/// The first rehearsal leaves the first backups to themselves for this long.
const FIRST_REHEARSAL_MS: u64 = 3600 * 1000;
/// A rehearsal is expensive, and its failure endangers nothing new.
const REHEARSAL_BACKOFF_MS_MAX: u64 = 6 * 3600 * 1000;

/// Returns when the next backup is due, or was. One backup makes up for any number of missed ones.
pub fn due_ms(schedule: &Schedule, now_ms: u64) -> u64 {
    let (spec, last) = (schedule.spec(), schedule.backup_started_ms);
    let every = spec.every_ms.max(1);
    if last == 0 {
        return schedule.created_ms.min(now_ms);
    }
    if last > now_ms + every {
        // The clock was set back.
        return now_ms;
    }
    let phase = spec.anchor_ms.unwrap_or(schedule.created_ms) % every;
    last + every - (last + every - phase) % every
}

/// Returns the indexes of a current run's schedule and task.
pub fn find(backups: &Backups, run_id: u64) -> Option<(usize, usize)> {
    let has_run = |task: &Task| task.running.as_ref().is_some_and(|run| run.id == run_id);
    let mut schedules = backups.schedules.iter().enumerate();
    schedules.find_map(|(index, schedule)| Some((index, schedule.tasks.iter().position(has_run)?)))
}

/// Returns the indexes of a schedule and a task that `agent` may start. The one that has waited longest comes first.
pub fn next_claim(backups: &Backups, agent: &Agent, now_ms: u64) -> Option<(usize, usize)> {
    let own = || {
        backups
            .schedules
            .iter()
            .flat_map(Schedule::runs)
            .filter(|run| run.agent_id == agent.id)
    };
    let has_room = |kind: TaskKind| {
        let max = match kind {
            TaskKind::Rehearsal => agent.runs_rehearsals.into(),
            _ if kind.is_follower() => agent.max_followers,
            _ => agent.max_jobs,
        };
        own().filter(|run| are_alike(run.kind(), kind)).count() < max as usize
    };
    let candidates = backups.schedules.iter().enumerate().filter_map(|(index, schedule)| {
        agent.place_of(schedule).filter(|place| accepts(schedule, place))?;
        let has_failed_here = |task: &Task| {
            task.last.as_ref().is_some_and(|run| run.agent_name == agent.name) && is_backing_off(schedule, task, agent, now_ms)
        };
        let may_help = helpers::may_join(schedule, agent) && !helpers::tasks(schedule).any(has_failed_here);
        let can_start = |task: &Task| {
            let is_ready = match task.kind() {
                TaskKind::Helper => may_help && task.running.is_none(),
                _ => is_due(schedule, task, now_ms) && !is_backing_off(schedule, task, agent, now_ms),
            };
            is_ready && has_room(task.kind())
        };
        // A schedule gets this task with its first rehearsal.
        let has_rehearsal = schedule.tasks.iter().any(|task| task.kind() == TaskKind::Rehearsal);
        let added = (!has_rehearsal).then(rehearsal_task);
        Some((index, schedule.tasks.iter().chain(&added).position(can_start)?))
    });
    candidates.min_by_key(|&(schedule, task)| Some(backups.schedules[schedule].tasks.get(task)?.last.as_ref()?.id))
}

fn rehearsal_task() -> Task {
    Task {
        kind: TaskKind::Rehearsal.into(),
        ..Task::default()
    }
}

pub fn claim(backups: &mut Backups, agent: &Agent, now_ms: u64) {
    while let Some((schedule, task)) = next_claim(backups, agent, now_ms) {
        // A PD that is rebuilt without its data must not repeat the ID of a process that still runs.
        backups.last_run_id = now_ms.max(backups.last_run_id + 1);
        let schedule = &mut backups.schedules[schedule];
        schedule.place = agent.place_of(schedule).cloned();
        schedule.tasks.extend((task == schedule.tasks.len()).then(rehearsal_task));
        let task = &mut schedule.tasks[task];
        task.is_wanted = false;
        task.running = Some(Run {
            id: backups.last_run_id,
            kind: task.kind,
            agent_id: agent.id,
            agent_name: agent.name.clone(),
            started_ms: now_ms,
            ..Run::default()
        });
    }
}

/// Returns true if an agent with this location and key may run the schedule. They can change until the first backup exists.
pub fn accepts(schedule: &Schedule, place: &Place) -> bool {
    let is_unused = schedule.backup_started_ms == 0 && schedule.windows().is_empty() && schedule.runs().next().is_none();
    is_unused || schedule.place.as_ref() == Some(place)
}

/// Ignores the report of a run that is not current.
pub fn on_report(backups: &mut Backups, report: &Report, now_ms: u64) {
    let Some((schedule, index)) = find(backups, report.run_id) else {
        return;
    };
    let schedule = &mut backups.schedules[schedule];
    if let Some(catalog) = &report.catalog
        && schedule
            .catalog
            .as_ref()
            .is_none_or(|known| known.listed_ts < catalog.listed_ts)
    {
        schedule.catalog = Some(catalog.clone());
    }
    if let Some(count) = helpers::requested(schedule, &schedule.tasks[index], report) {
        helpers::resize(schedule, count);
    }
    if report.outcome() == Outcome::Succeeded && report.rehearsal.is_some() {
        schedule.rehearsal.clone_from(&report.rehearsal);
        schedule.rehearsal.get_or_insert_default().ended_ms = now_ms;
    }
    let task = &mut schedule.tasks[index];
    task.running.iter_mut().for_each(|run| run.error.clone_from(&report.error));
    if report.is_settled && task.kind().is_follower() {
        task.failure = None;
    }
    if (task.kind(), report.outcome()) == (TaskKind::Backup, Outcome::Succeeded) {
        schedule.backup_started_ms = task.running.as_ref().map_or(now_ms, |run| run.started_ms);
        schedule.backup_snapshot_ms = report.snapshot_ms.min(now_ms);
        schedule.log_verified_ts = schedule.log_verified_ts.max(report.log_verified_ts);
        maybe_request_prune(schedule, report.catalog.as_ref().map_or(&[], |catalog| &catalog.windows));
    }
    if report.outcome() != Outcome::Running {
        end(schedule, index, report.outcome(), &report.error, now_ms);
    }
    let pruned_ms = schedule.pruned_ms;
    if let Some(catalog) = &mut schedule.catalog {
        catalog.windows.retain(|window| window.to_ms > pruned_ms);
        for window in &mut catalog.windows {
            window.from_ms = window.from_ms.max(pruned_ms + 1);
        }
    }
}

pub fn stop_all(schedule: &mut Schedule, now_ms: u64) {
    (0..schedule.tasks.len()).for_each(|task| end(schedule, task, Outcome::Stopped, "", now_ms));
}

/// Ends the task's run, if it has one.
pub fn end(schedule: &mut Schedule, task: usize, outcome: Outcome, error: &str, now_ms: u64) {
    let task = &mut schedule.tasks[task];
    let Some(mut run) = task.running.take() else { return };
    (run.ended_ms, run.outcome, run.error) = (now_ms, outcome.into(), error.to_owned());
    if task.kind().is_follower() && now_ms > run.started_ms + STABLE_MS {
        task.failures = 0;
    }
    match outcome {
        // A backup that lacks a keyspace is reported, but not repeated, because it protects the others.
        Outcome::Succeeded => (task.failures, task.failure) = (0, (!error.is_empty()).then(|| run.clone())),
        // Other processes take over a helper's keys, so the schedule has not failed.
        Outcome::Failed if task.kind() == TaskKind::Helper => task.failures = task.failures.saturating_add(1),
        Outcome::Failed => (task.failures, task.failure) = (task.failures.saturating_add(1), Some(run.clone())),
        Outcome::Running | Outcome::Stopped => {}
    }
    task.is_wanted |= outcome != Outcome::Succeeded;
    task.last = Some(run.clone());
    schedule.history.push(run);
    schedule.history.drain(..schedule.history.len().saturating_sub(HISTORY_MAX));
}

/// The retention counts back from the verified backup, so nothing ages out while backups fail.
fn maybe_request_prune(schedule: &mut Schedule, windows: &[Window]) {
    if schedule.spec().keep_ms > 0 {
        schedule.pruned_ms = horizon_ms(schedule, windows);
        for task in &mut schedule.tasks {
            task.is_wanted |= task.kind() == TaskKind::Prune;
        }
    }
}

/// Returns the latest time that is older than `keep`. The time between two backups counts as at most one interval. Otherwise the
/// first backup after an outage, or after a forward jump of the clock, would replace all others.
fn horizon_ms(schedule: &Schedule, windows: &[Window]) -> u64 {
    let (mut newer_ms, mut left_ms) = (schedule.backup_snapshot_ms, schedule.spec().keep_ms);
    for backup in windows.iter().rev().filter(|window| !window.backup.is_empty()) {
        // A backup is newer than the latest one if the clock was set back.
        let Some(gap_ms) = newer_ms.checked_sub(backup.to_ms) else {
            continue;
        };
        let counted_ms = gap_ms.min(schedule.spec().every_ms);
        if counted_ms >= left_ms {
            return backup.to_ms + (counted_ms - left_ms);
        }
        (newer_ms, left_ms) = (backup.to_ms, left_ms - counted_ms);
    }
    newer_ms.saturating_sub(left_ms)
}

/// Backups and prunes share their limits. Helpers and rehearsals have their own, so that they keep no other task from starting.
pub fn are_alike(a: TaskKind, b: TaskKind) -> bool {
    use TaskKind::{Backup, Log, Prune, Standby};
    a == b || matches!((a, b), (Backup | Prune, Backup | Prune) | (Log | Standby, Log | Standby))
}

fn is_rehearsal_due(schedule: &Schedule, now_ms: u64) -> bool {
    let Some(every_ms) = schedule.spec().rehearsal_interval_ms() else {
        return false;
    };
    let (since_ms, pause_ms) = match &schedule.rehearsal {
        Some(last) => (last.ended_ms, every_ms),
        None => (schedule.created_ms, every_ms.min(FIRST_REHEARSAL_MS)),
    };
    schedule.backup_started_ms > 0 && now_ms.abs_diff(since_ms) >= pause_ms
}

fn is_due(schedule: &Schedule, task: &Task, now_ms: u64) -> bool {
    let is_follower = task.kind().is_follower();
    let is_busy = schedule.runs().any(|run| are_alike(run.kind(), task.kind()));
    let is_time = match task.kind() {
        TaskKind::Backup => due_ms(schedule, now_ms) <= now_ms,
        TaskKind::Rehearsal => is_rehearsal_due(schedule, now_ms),
        _ => false,
    };
    !schedule.is_paused && !schedule.is_dormant() && !is_busy && (is_follower || is_time || task.is_wanted)
}

/// The agent that has failed waits twice as long, so that another one gets the next attempt.
fn is_backing_off(schedule: &Schedule, task: &Task, agent: &Agent, now_ms: u64) -> bool {
    let Some(last) = task
        .last
        .as_ref()
        .filter(|run| task.failures > 0 && run.outcome() == Outcome::Failed)
    else {
        return false;
    };
    let max = match task.kind() {
        TaskKind::Rehearsal => REHEARSAL_BACKOFF_MS_MAX,
        kind if kind.is_follower() => FOLLOWER_BACKOFF_MS_MAX,
        _ => schedule.spec().every_ms.clamp(BACKOFF_MS_MIN, BACKOFF_MS_MAX),
    };
    let backoff = BACKOFF_MS_MIN.saturating_mul(2u64.saturating_pow(task.failures - 1)).min(max);
    let factor = if last.agent_name == agent.name { 2 } else { 1 };
    now_ms.abs_diff(last.ended_ms) < factor * backoff
}
