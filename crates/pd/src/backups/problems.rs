//! What is wrong with a schedule. The status, `ferrite ctl job`, the list of schedules and the dashboard all ask here.

use proto::ferrite_agent::{Agent, Outcome, Run, Schedule, Task, TaskKind};

use super::runs::{accepts, due_ms};

/// A backup may wait this long for an agent, unless its interval is shorter. One that runs may take its whole interval.
const START_MS_MAX: u64 = 3600 * 1000;
/// The time for retries before the latest backup counts as old, unless the interval is shorter.
const RETRY_MS_MAX: u64 = 2 * 3600 * 1000;
const FOLLOWER_START_MS_MAX: u64 = 5 * 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// The schedule waits for the operator to say whether the cluster has moved or is a copy.
    Moved,
    Failed,
    /// A run waits for its storage.
    HeldUp,
    Overdue,
    NoAgent,
    /// An agent has another location or key for the destination.
    AgentDiffers,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Problem<'a> {
    pub kind: ProblemKind,
    /// The task that has failed, is held up or is overdue.
    pub task: Option<TaskKind>,
    /// The run that has failed.
    pub run: Option<&'a Run>,
    /// A clause that follows the name of the schedule and a colon.
    pub text: String,
}

impl ProblemKind {
    pub fn name(self) -> &'static str {
        match self {
            ProblemKind::Moved => "moved",
            ProblemKind::Failed => "failed",
            ProblemKind::HeldUp => "retrying",
            ProblemKind::Overdue => "overdue",
            ProblemKind::NoAgent => "no-agent",
            ProblemKind::AgentDiffers => "agent-differs",
        }
    }
}

/// Returns the most important problem first. A paused schedule becomes overdue too, so that a pause is not forgotten.
pub fn problems<'a>(schedule: &'a Schedule, agents: &[Agent], now_ms: u64) -> Vec<Problem<'a>> {
    let mut found = Vec::new();
    let mut add = |kind, task, run, text| found.push(Problem { kind, task, run, text });
    if schedule.is_dormant() {
        return found;
    }
    if schedule.is_moved {
        let text = "it is paused, because the cluster has started from a copy or at new addresses".to_owned();
        add(ProblemKind::Moved, None, None, text);
        return found;
    }
    let mut failures = Vec::from_iter(schedule.tasks.iter().rev().filter_map(|task| task.failure.as_ref()));
    failures.sort_by_key(|run| run.kind() == TaskKind::Rehearsal);
    for run in failures {
        let extent = if run.outcome() == Outcome::Succeeded { " in part" } else { "" };
        let text = format!(
            "its {} failed{extent} on agent {}: {}",
            run.kind().name(),
            run.agent_name,
            run.error
        );
        add(ProblemKind::Failed, Some(run.kind()), Some(run), text);
    }
    for run in schedule.runs().filter(|run| !run.error.is_empty()) {
        let text = format!(
            "its {} is waiting on agent {}: {}",
            run.kind().name(),
            run.agent_name,
            run.error
        );
        add(ProblemKind::HeldUp, Some(run.kind()), None, text);
    }
    for task in schedule.tasks.iter().rev().filter(|task| is_overdue(schedule, task, now_ms)) {
        let detail = match task.kind() {
            _ if schedule.is_paused => ", because the schedule is paused",
            TaskKind::Backup if schedule.backup_started_ms == 0 => ", and none has ever succeeded",
            _ => "",
        };
        let text = format!("its {} is overdue{detail}", task.kind().name());
        add(ProblemKind::Overdue, Some(task.kind()), None, text);
    }
    let name = &schedule.spec().place;
    let mut offers = agents
        .iter()
        .filter_map(|agent| Some((agent, agent.place_of(schedule)?)))
        .peekable();
    if offers.peek().is_none() && !schedule.is_paused {
        let noun = if schedule.spec().is_standby { "source" } else { "destination" };
        add(
            ProblemKind::NoAgent,
            None,
            None,
            format!("no running agent has the {noun} {name}"),
        );
    }
    if let Some((agent, place)) = offers.find(|(_, place)| !accepts(schedule, place))
        && let Some(used) = &schedule.place
    {
        let text = format!("its destination {name} is {used}, but agent {} has {place}", agent.name);
        add(ProblemKind::AgentDiffers, None, None, text);
    }
    found
}

/// Returns the age at which the schedule's latest backup is old, or `None` if it has none. The next one starts an interval after
/// its snapshot, and takes about as long as it did.
pub fn age_ms_max(schedule: &Schedule) -> Option<u64> {
    let every_ms = schedule.spec().every_ms;
    let is_backup = |run: &&Run| run.kind() == TaskKind::Backup && run.outcome() == Outcome::Succeeded;
    let latest = schedule.history.iter().rfind(is_backup);
    let duration_ms = latest.map_or(0, |run| run.ended_ms.saturating_sub(run.started_ms));
    (schedule.backup_snapshot_ms > 0 && !schedule.is_dormant()).then(|| every_ms + duration_ms + every_ms.min(RETRY_MS_MAX))
}

fn is_overdue(schedule: &Schedule, task: &Task, now_ms: u64) -> bool {
    let every_ms = schedule.spec().every_ms;
    match task.kind() {
        TaskKind::Backup if task.running.is_some() && task.failure.is_none() => now_ms > due_ms(schedule, now_ms) + every_ms,
        TaskKind::Backup => now_ms > due_ms(schedule, now_ms) + every_ms.min(START_MS_MAX),
        TaskKind::Prune | TaskKind::Helper | TaskKind::Rehearsal => false,
        TaskKind::Log | TaskKind::Standby => {
            let since_ms = task.last.as_ref().map_or(schedule.created_ms, |run| run.ended_ms);
            task.running.is_none() && now_ms > since_ms + FOLLOWER_START_MS_MAX
        }
    }
}
