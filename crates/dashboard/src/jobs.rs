//! The backups, restores and migrations that the dashboard and `ferrite ctl status` show. Their keys are left out.

use std::collections::BTreeSet;

use base::{ClockMap, TimeSpan, WallTime, size};
use pd::Handle;
use pd::backups::{ProblemKind, problems};
use pd::jobs::{self as record, Jobs, Kind};
use pd::role::{Reason, ReasonKind, Role, Roles};
use pd_server::jobs::LAG_MAX;
use pd_server::service::clock_map;
use proto::ferrite_agent::{Backups, Schedule, TaskKind};
use serde::{Deserialize, Serialize};

use crate::health::{Condition, Finding, format_time};

/// Of the running and of the unfinished jobs, and of each condition of the backups.
const JOBS_MAX: usize = 10;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobsView {
    /// The time of the snapshot of the latest successful backup.
    pub last_backup_ms: Option<u64>,
    /// The age at which that backup is old, if a schedule has a backup.
    pub backup_age_ms_max: Option<u64>,
    running: Vec<Job>,
    unfinished: Vec<Job>,
    backups: Vec<Problem>,
    /// The role of the cluster.
    pub role: Option<String>,
    roles: Vec<Problem>,
    /// The latest result of each schedule, in words.
    pub rehearsals: Vec<String>,
}

/// A failed backup command, a problem of the schedules, or keys that are not a primary.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Problem {
    /// The code of its condition.
    code: String,
    message: String,
    action: Option<String>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Job {
    id: String,
    kind: String,
    #[serde(default)]
    is_lagging: bool,
    /// The error after which it is retrying, or empty.
    #[serde(default)]
    retrying: String,
    /// The schedule that runs it.
    #[serde(default)]
    schedule: Option<String>,
    /// It is a log backup that cannot run, because the cluster is a standby.
    #[serde(default)]
    is_suspended: bool,
}

impl JobsView {
    /// Returns the jobs as this member knows them.
    pub async fn read(pd: &Handle) -> Result<JobsView, pd::Error> {
        let (jobs, clock) = (pd_server::jobs::read(pd).await?, clock_map(pd).await?);
        let backups = pd_server::backups::read(pd).await?;
        Ok(JobsView::of(&jobs, &backups, &clock, WallTime::now()))
    }

    fn of(jobs: &Jobs, backups: &Backups, clock: &ClockMap, now: WallTime) -> JobsView {
        let roles = Roles::of(jobs);
        let view = |job: &record::Job| Job {
            id: job.id.clone(),
            kind: job.kind().name().to_owned(),
            is_lagging: pd_server::jobs::lag(job, clock, now).is_some_and(|lag| lag > LAG_MAX),
            retrying: pd_server::jobs::without_keys(&job.retrying),
            schedule: job.schedule(backups).map(|schedule| schedule.name.clone()),
            is_suspended: job.kind() == Kind::Log && roles.suspends_log(None),
        };
        let mut running: Vec<Job> = jobs.running.iter().map(view).collect();
        // The limit must not hide the jobs that affect the verdict.
        running.sort_by_key(|job| (!job.is(Kind::Flashback), job.retrying.is_empty(), !job.is_lagging));
        running.truncate(JOBS_MAX);
        let has_own_reason = |job: &record::Job| {
            let is_switching = roles
                .entries()
                .iter()
                .any(|entry| entry.is_switching && job.spans.contains(&entry.span));
            let is_moved = job.schedule(backups).is_some_and(|schedule| schedule.is_moved);
            is_moved
                || job.kind() == Kind::Switchover
                || Role::of(job) == Role::Fenced
                || (Role::of(job) == Role::Standby && is_switching)
        };
        let is_abandoned = |job: &&record::Job| !has_own_reason(job) && !jobs.running.iter().any(|other| continues(other, job));
        JobsView {
            last_backup_ms: pd_server::jobs::last_backup_time(jobs, clock).map(|time| time.0),
            backup_age_ms_max: backups.schedules.iter().filter_map(pd::backups::age_ms_max).min(),
            backups: failed_commands(&jobs.failed)
                .into_iter()
                .chain(schedule_problems(backups, jobs, now))
                .collect(),
            role: Some(roles.of_cluster().name().to_owned()),
            roles: (roles.reasons().into_iter().map(Problem::of_role))
                .chain(incomplete_keyspaces(&roles))
                .collect(),
            rehearsals: backups.schedules.iter().filter_map(rehearsal).take(JOBS_MAX).collect(),
            running,
            unfinished: jobs.unfinished.iter().filter(is_abandoned).take(JOBS_MAX).map(view).collect(),
        }
    }

    pub(crate) fn has_running_flashback(&self) -> bool {
        self.running.iter().any(|job| job.is(Kind::Flashback))
    }

    pub(crate) fn has_unfinished_flashback(&self) -> bool {
        self.unfinished.iter().any(|job| job.is(Kind::Flashback))
    }

    /// The jobs' part of the health model.
    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        let running = self.running.iter();
        let running = running.filter(|job| !job.is(Kind::Backup) && (job.is_lagging || job.retrying.is_empty()));
        let all = self
            .unfinished
            .iter()
            .map(Job::while_unfinished)
            .chain(self.running.iter().filter_map(Job::while_retrying))
            .chain(running.map(Job::while_running))
            .chain(self.backups.iter().chain(&self.roles).map(Problem::finding));
        // A standby has a job for each kind of data.
        let mut seen = BTreeSet::new();
        all.filter(move |finding| seen.insert((finding.condition, finding.text.clone(), finding.action.clone())))
    }
}

impl Problem {
    fn new(condition: Condition, message: String, action: Option<String>) -> Problem {
        let code = condition.code().to_owned();
        Problem { code, message, action }
    }

    fn of_role(reason: Reason) -> Problem {
        let condition = match reason.kind {
            ReasonKind::SwitchoverUnfinished => Condition::SwitchoverUnfinished,
            ReasonKind::ClusterFenced => Condition::ClusterFenced,
            ReasonKind::KeysFenced => Condition::KeysFenced,
            ReasonKind::Standby => Condition::Standby,
        };
        Problem::new(condition, reason.message, Some(reason.action))
    }

    /// A leader of another release may have another code.
    fn finding(&self) -> Finding {
        let condition = Condition::ALL.iter().find(|condition| condition.code() == self.code);
        Finding {
            action: self.action.clone(),
            ..Finding::with_message(*condition.unwrap_or(&Condition::RecoveryPointOld), self.message.clone())
        }
    }
}

impl Job {
    /// The view has names, because members of other releases read it.
    fn is(&self, kind: Kind) -> bool {
        self.kind == kind.name()
    }

    fn while_unfinished(&self) -> Finding {
        let Job { id, kind, .. } = self;
        let (condition, message) = if self.is(Kind::Log) {
            (Condition::RecoveryPointOld, "A continuous backup has stopped".to_owned())
        } else if self.is(Kind::Standby) {
            (
                Condition::RecoveryPointOld,
                "A standby has stopped following its source".to_owned(),
            )
        } else {
            let message = format!("A {kind} job is unfinished, so its keys are only partly written");
            (Condition::JobUnfinished, message)
        };
        let action = match &self.schedule {
            Some(name) => format!(
                "An agent restarts it. If its schedule is paused, run `ferrite ctl backup schedule resume {name}`. \
                 See `ferrite ctl backup schedule`."
            ),
            None if self.is_suspended => {
                format!("A standby has no log backup. Start one in the primary, and run `ferrite ctl job remove {id}` here.")
            }
            // Removing its job would open the keys beside their primary.
            None if self.is(Kind::Standby) => "Repeat its command. See `ferrite ctl job`.".to_owned(),
            None => format!("Repeat its command, or run `ferrite ctl job remove {id}`. See `ferrite ctl job`."),
        };
        Finding {
            action: Some(action),
            ..Finding::with_message(condition, message)
        }
    }

    fn while_retrying(&self) -> Option<Finding> {
        let Job { id, kind, retrying, .. } = self;
        let message = format!("The {kind} job {id} is retrying after an error: {retrying}");
        let is_follower = Kind::FOLLOWERS.into_iter().any(|kind| self.is(kind));
        let condition = if is_follower {
            Condition::RecoveryPointOld
        } else {
            Condition::JobUnfinished
        };
        (!retrying.is_empty()).then(|| Finding {
            action: Some(
                "Fix the cause. Its command is still running, and continues by itself. See `ferrite ctl job`.".to_owned(),
            ),
            ..Finding::with_message(condition, message)
        })
    }

    fn while_running(&self) -> Finding {
        let kind = &self.kind;
        if self.is_lagging {
            let message = format!("A {kind} job is more than {} minutes behind", LAG_MAX.as_secs() / 60);
            return Finding {
                action: Some("Read the output of its command. See `ferrite ctl job`.".to_owned()),
                ..Finding::with_message(Condition::RecoveryPointOld, message)
            };
        }
        Finding {
            // It does not write to the cluster, so clients need not keep away.
            action: self.is(Kind::Log).then(|| "See `ferrite ctl job` for its lag.".to_owned()),
            ..Finding::with_message(Condition::JobRunning, format!("A {kind} job is running"))
        }
    }
}

/// Reports the keyspaces that a standby cannot serve, and that its promotion would leave closed.
fn incomplete_keyspaces(roles: &Roles) -> Option<Problem> {
    let standbys = roles.entries().iter().filter(|entry| entry.role == Role::Standby);
    let ids = BTreeSet::from_iter(standbys.flat_map(|entry| &entry.state.incomplete_keyspaces));
    let named = Vec::from_iter(ids.iter().take(JOBS_MAX).map(ToString::to_string)).join(", ");
    let message = format!("The standby has no recovery point for keyspace {named}, because a job is writing that in the source");
    let action = "Finish or remove that job there. See `ferrite ctl job` in the source.".to_owned();
    (!ids.is_empty()).then(|| Problem::new(Condition::JobUnfinished, message, Some(action)))
}

/// Reports the latest failure of the commands that no schedule runs.
fn failed_commands(failed: &[record::Job]) -> Option<Problem> {
    failed.last().map(|job| {
        let (id, kind, error) = (&job.id, job.kind(), pd_server::jobs::without_keys(&job.error));
        let message = match failed.len() {
            1 => format!("A {kind} job has failed: {error}"),
            count => format!("{count} backup jobs have failed. The latest error: {error}"),
        };
        let action =
            format!("Fix the cause and repeat its command, or run `ferrite ctl job remove {id}`. See `ferrite ctl job`.");
        Problem::new(Condition::RecoveryPointOld, message, Some(action))
    })
}

fn schedule_problems(backups: &Backups, jobs: &Jobs, now: WallTime) -> Vec<Problem> {
    if backups.schedules.is_empty() && !backups.agents.is_empty() {
        let message = "Agents are running, but there is no backup schedule";
        let action = "Run `ferrite ctl backup schedule create`, or stop the agents. A restored cluster and a rebuilt PD have no schedules.";
        return vec![Problem::new(Condition::RecoveryPointOld, message.into(), Some(action.into()))];
    }
    let mut found = Vec::<(ProblemKind, Problem)>::new();
    for schedule in &backups.schedules {
        let name = &schedule.name;
        let is_reported = |job: &record::Job| job.belongs_to(schedule) && !job.retrying.is_empty();
        if schedule.is_dormant() && Roles::of(jobs).of_cluster() == Role::Primary {
            let message = format!("Schedule {name} waits for a promotion, but this cluster is no longer a standby");
            let action = "Remove the schedule, and create one of another name.".to_owned();
            found.push((
                ProblemKind::Overdue,
                Problem::new(Condition::RecoveryPointOld, message, Some(action)),
            ));
        }
        for problem in problems(schedule, &backups.agents, now.0) {
            let condition = match (problem.kind, problem.task) {
                (ProblemKind::HeldUp, _) if jobs.running.iter().any(is_reported) => continue,
                (ProblemKind::Moved, _) => Condition::ClusterMoved,
                (_, Some(TaskKind::Rehearsal)) => Condition::RehearsalFailed,
                _ => Condition::RecoveryPointOld,
            };
            if found.iter().filter(|(kind, _)| *kind == problem.kind).count() < JOBS_MAX {
                let message = format!("Schedule {name}: {}", problem.text);
                found.push((problem.kind, Problem::new(condition, message, action(schedule, problem.kind))));
            }
        }
    }
    found.into_iter().map(|(_, problem)| problem).collect()
}

fn action(schedule: &Schedule, problem: ProblemKind) -> Option<String> {
    let name = &schedule.name;
    Some(match problem {
        ProblemKind::Moved => return None,
        ProblemKind::Failed | ProblemKind::Overdue if schedule.is_paused => {
            format!("Run `ferrite ctl backup schedule resume {name}`, or remove the schedule.")
        }
        ProblemKind::Failed => {
            format!(
                "Fix the cause. The agents try again by themselves, or at once after `ferrite ctl backup schedule run {name}`."
            )
        }
        ProblemKind::HeldUp => "Fix the cause. The task continues by itself.".to_owned(),
        ProblemKind::Overdue => "Start an agent, or fix its failures. If the agents are busy, add one or raise --every. \
                                 See `ferrite ctl backup schedule`."
            .to_owned(),
        ProblemKind::NoAgent => {
            "Start `ferrite agent` with that name in its configuration. See `ferrite ctl backup schedule agents`.".to_owned()
        }
        ProblemKind::AgentDiffers => {
            "Correct that agent's configuration, and restart it. To change the location or the key, replace the schedule."
                .to_owned()
        }
    })
}

fn rehearsal(schedule: &Schedule) -> Option<String> {
    let last = schedule.rehearsal.as_ref().filter(|_| !schedule.is_dormant())?;
    let speed = last.bytes.saturating_mul(1000) / last.restore_ms.max(1);
    Some(format!(
        "{}: at {}, restored {} of {} at {}/s, and compared {} of its {} pairs with the cluster. A full restore takes about {}",
        schedule.name,
        format_time(last.ended_ms / 1000),
        size::rounded(last.bytes),
        size::rounded(last.total_bytes),
        size::rounded(speed),
        last.compared_pairs,
        last.pairs,
        TimeSpan::millis(
            last.estimate_ms
                .next_multiple_of(if last.estimate_ms > 120_000 { 60_000 } else { 1000 })
        ),
    ))
}

/// Returns true if `running` repeats the command of `unfinished`, or promotes it. It replaces that record only once it begins.
fn continues(running: &record::Job, unfinished: &record::Job) -> bool {
    let is_successor = match (running.kind(), unfinished.kind()) {
        (Kind::Log, Kind::Log) => running.subject == unfinished.subject,
        (Kind::Promotion, Kind::Standby) => true,
        (new, old) => new == old,
    };
    is_successor && running.spans == unfinished.spans
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(id: &str, subject: &str, retrying: &str) -> record::Job {
        record::Job {
            id: id.to_owned(),
            retrying: retrying.to_owned(),
            ..record::Job::new(record::Work::Log(record::Log::default()), subject.to_owned(), Vec::new())
        }
    }

    fn findings(running: Vec<record::Job>, unfinished: Vec<record::Job>) -> Vec<Finding> {
        let jobs = Jobs {
            running,
            unfinished,
            ..Jobs::default()
        };
        JobsView::of(&jobs, &Backups::default(), &ClockMap::default(), WallTime(0))
            .findings()
            .collect()
    }

    #[test]
    fn a_retrying_follower_shows_its_error_without_keys_among_many_jobs() {
        let mut running = vec![log("1", "a", ""); JOBS_MAX];
        running.push(log("2", "b", r#"403 at "secret""#));
        let found = findings(running, Vec::new());
        assert_eq!(found[0].condition, Condition::RecoveryPointOld);
        assert!(found[0].text.ends_with("job 2 is retrying after an error: 403 at <hidden>"));
    }

    #[test]
    fn a_job_that_is_being_repeated_is_not_reported_as_stopped() {
        for (subject, is_stopped) in [("a", false), ("b", true)] {
            let found = findings(vec![log("2", subject, "403")], vec![log("1", "a", "")]);
            let mut actions = found.iter().filter_map(|finding| finding.action.as_ref());
            assert_eq!(actions.any(|action| action.contains("job remove 1")), is_stopped);
        }
    }
}
