//! Backup schedules: which of their tasks are due, which agent runs each, and what the results are.
//!
//! A schedule has up to four *tasks*: its backup, its prune, its rehearsal, and a *follower*, which is a log or a standby. An agent's
//! heartbeat claims the tasks that are due. Each claim is a *run*: a process that sends heartbeats of its own, and then its result.
//!
//! ```text
//! 03:00  The backup is due. Agent a claims run 1.
//! 03:05  The machine of a hangs. The heartbeats stop, so run 1 fails, and agent b claims run 2 after a backoff.
//! 03:15  Run 2 reports a verified backup. PD stops reporting the times that are older than `keep`, and b claims their prune.
//! 03:20  The machine of a continues. PD ignores the report of run 1, which then stops.
//! ```
//!
//! A lost run may thus overlap its successor, and safety must not depend on the claim. Only one of two runs commits a backup,
//! followers hold job leases and fences, and a prune deletes only times that PD no longer reports.

mod edit;
mod helpers;
mod liveness;
mod problems;
mod runs;
mod succession;
#[cfg(test)]
mod tests;

use std::time::Duration;

use base::ClusterLevel;
use base::level::gates;
use prost::Message;
use proto::ferrite_agent::change::Kind;
use proto::ferrite_agent::{Agent, Assignment, Backups, Catalog, Change, Outcome, Report, Run, TaskKind};
use proto::ferrite_tenant::Policy;

pub use self::edit::is_gated;
pub(crate) use self::liveness::Liveness;
pub use self::problems::{Problem, ProblemKind, age_ms_max, problems};
pub use self::runs::due_ms;
use crate::Error;

pub const SCHEDULES_MAX: usize = 64;
pub const AGENTS_MAX: usize = 64;
/// The destinations and sources of one agent.
pub const PLACES_MAX: usize = 64;
pub const NAME_BYTES_MAX: usize = 64;
/// Of a location and of an error.
pub const TEXT_BYTES_MAX: usize = 1024;
pub const CATALOG_BYTES_MAX: usize = 64 << 10;
/// Stands for the keys in an error.
pub const HIDDEN: &str = "<hidden>";

/// Fails unless `name` is safe as the name of a directory and as a word of a command. `what` is the subject of the error.
pub fn check_name(what: &str, name: &str) -> Result<(), Error> {
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && name.len() <= NAME_BYTES_MAX && name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        return Ok(());
    }
    // The name is not quoted, because it may be a URL with credentials.
    Err(invalid(format!(
        "{what} must be a name of 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.` that starts with a letter or a digit"
    )))
}

/// Hides the keys in a job's error, which are in double quotes. The log and the dashboard's events are not encrypted.
pub fn without_keys(error: &str) -> String {
    let Some((before, rest)) = error.split_once('"') else {
        return error.to_owned();
    };
    let after = rest.rsplit_once('"').map_or("", |(_, after)| after);
    format!("{before}{HIDDEN}{after}")
}

/// Extends GC's `life` time slightly where it would end just as a schedule's next increment needs its base. With daily backups and
/// the default of a day, that adds 30 minutes.
pub fn gc_life_time(backups: &Backups, life: Duration) -> Duration {
    let running = backups
        .schedules
        .iter()
        .filter(|schedule| !schedule.is_paused && schedule.spec().chain_len_max() > 1);
    let intervals = running.map(|schedule| Duration::from_millis(schedule.spec().every_ms));
    intervals
        .filter(|every| *every <= life)
        .map(|every| every + every / 48)
        .fold(life, Duration::max)
}

/// Returns the current runs that are `selected`.
pub fn assignments(backups: &Backups, policy: &Policy, selected: impl Fn(&Run) -> bool) -> Vec<Assignment> {
    let mut found = Vec::new();
    for schedule in &backups.schedules {
        found.extend(schedule.runs().filter(|run| selected(run)).map(|run| {
            Assignment {
                schedule: schedule.name.clone(),
                run: Some(run.clone()),
                spec: schedule.spec.clone(),
                place: schedule.place.clone(),
                helper_ids: helpers::tasks(schedule)
                    .filter_map(|task| Some(task.running.as_ref()?.id))
                    .collect(),
                pruned_ms: schedule.pruned_ms,
                requested_ms: schedule.requested_ms,
                log_verified_ts: schedule.log_verified_ts,
                succession: schedule.succession.clone(),
                rehearsal: schedule.rehearsal.clone(),
                requires_key: policy.requires_encryption()
                    && !schedule.spec().allows_unencrypted
                    && !schedule.is_plain_by_default(),
            }
        }));
    }
    found
}

/// Removes from a change what the members of the previous release would apply differently. Fails if that is its purpose.
pub(crate) fn restrict(change: &mut Kind, level: ClusterLevel) -> Result<(), Error> {
    if let Kind::Edit(edit) = change
        && edit::has_exemption(edit)
    {
        level
            .require(gates::SECURITY_RECORD)
            .map_err(|error| invalid(error.to_string()))?;
    }
    let Err(error) = level.require(gates::FOLLOWING_SCHEDULES) else {
        return Ok(());
    };
    match change {
        Kind::Edit(edit) if is_gated(edit) => return Err(invalid(error.to_string())),
        Kind::Claim(agent) => (agent.runs_rehearsals, agent.config_file) = Default::default(),
        Kind::Report(report) if report.outcome() == Outcome::Running => report.error.clear(),
        _ => {}
    }
    Ok(())
}

/// Validates a change before it enters the log. Returns false for a heartbeat that would change nothing.
pub(crate) fn plan(backups: &Backups, change: &Kind, now_ms: u64) -> Result<bool, Error> {
    match change {
        Kind::Edit(edit) => edit::check(edit).map(|()| true),
        Kind::Claim(agent) => {
            check_agent(agent)?;
            Ok(!backups.agents.contains(agent) || runs::next_claim(backups, agent, now_ms).is_some())
        }
        Kind::Report(report) => {
            check_report(report)?;
            let Some((schedule, task)) = runs::find(backups, report.run_id) else {
                return Ok(false);
            };
            let (schedule, task) = (&backups.schedules[schedule], &backups.schedules[schedule].tasks[task]);
            let is_held_up_differently = task.running.as_ref().is_some_and(|run| run.error != report.error);
            let has_news = report.outcome() != Outcome::Running || report.catalog.is_some() || is_held_up_differently;
            Ok(has_news || (report.is_settled && task.failure.is_some()) || helpers::requested(schedule, task, report).is_some())
        }
        Kind::LoseAgent(_) | Kind::LoseRun(_) => Ok(true),
    }
}

pub(crate) fn apply(backups: &mut Backups, change: &Change) -> Result<(), Error> {
    match change.kind.as_ref().ok_or_else(unsupported)? {
        Kind::Edit(edit) => edit::apply(backups, edit, change.now_ms)?,
        Kind::Claim(agent) => {
            register(backups, agent)?;
            runs::claim(backups, agent, change.now_ms);
        }
        Kind::Report(report) => runs::on_report(backups, report, change.now_ms),
        Kind::LoseAgent(id) => backups.agents.retain(|agent| agent.id != *id),
        Kind::LoseRun(id) => {
            let report = Report::failed(*id, "its process was killed, hangs or cannot reach PD".to_owned());
            runs::on_report(backups, &report, change.now_ms);
        }
    }
    for schedule in &backups.schedules {
        let jobs = schedule
            .runs()
            .filter(|run| runs::are_alike(run.kind(), TaskKind::Backup))
            .count();
        assert!(jobs <= 1, "schedule {} backs up and prunes at once", schedule.name);
        assert!(
            !(schedule.is_paused || schedule.is_dormant()) || schedule.runs().next().is_none(),
            "schedule {} runs while it is paused or dormant",
            schedule.name
        );
    }
    Ok(())
}

/// Pauses the schedules of a cluster that has started at new addresses. The agents and their runs may be those of its original.
pub(crate) fn on_move(backups: &mut Backups, now_ms: u64) {
    backups.agents.clear();
    for schedule in backups.schedules.iter_mut().filter(|schedule| !schedule.is_paused) {
        edit::set_paused(schedule, true, now_ms);
        schedule.is_moved = true;
    }
}

fn register(backups: &mut Backups, agent: &Agent) -> Result<(), Error> {
    match backups.agents.iter().position(|known| known.id == agent.id) {
        _ if agent.places.is_empty() => backups.agents.retain(|known| known.id != agent.id),
        Some(at) => backups.agents[at] = agent.clone(),
        None if backups.agents.len() < AGENTS_MAX => backups.agents.push(agent.clone()),
        None => return Err(invalid(format!("the limit of {AGENTS_MAX} agents is reached: stop one"))),
    }
    Ok(())
}

fn check_agent(agent: &Agent) -> Result<(), Error> {
    check_name("agent.name", &agent.name)?;
    check_limit("the length of a path", agent.config_file.len(), TEXT_BYTES_MAX)?;
    check_limit("the number of destinations and sources", agent.places.len(), PLACES_MAX)?;
    agent.places.iter().try_for_each(|place| {
        check_name("a destination or a source", &place.name)?;
        check_limit("the length of a location", place.location.len(), TEXT_BYTES_MAX)?;
        check_limit("the length of a fingerprint", place.key_fingerprint.len(), NAME_BYTES_MAX)
    })
}

fn check_report(report: &Report) -> Result<(), Error> {
    let catalog_bytes = report.catalog.as_ref().map_or(0, Catalog::encoded_len);
    let rehearsal_bytes = report.rehearsal.as_ref().map_or(0, Message::encoded_len);
    check_limit("the size of a rehearsal's result", rehearsal_bytes, CATALOG_BYTES_MAX)?;
    check_limit("the size of a catalog", catalog_bytes, CATALOG_BYTES_MAX)?;
    check_limit("the length of an error", report.error.len(), TEXT_BYTES_MAX)
}

fn check_limit(what: &str, found: usize, max: usize) -> Result<(), Error> {
    if found > max {
        return Err(invalid(format!("{what} is {found}, which exceeds the limit of {max}")));
    }
    Ok(())
}

fn unsupported() -> Error {
    invalid("this version does not support that change")
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::Invalid { reason: reason.into() }
}
