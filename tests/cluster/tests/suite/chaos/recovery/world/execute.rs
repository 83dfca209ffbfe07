//! Runs a command with the step's kill, repeats it if that has interrupted it, and judges its exit code.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{MonoTime, Ts};
use proto::ferrite_backup::Job;
use proto::jobs::RESTORE;
use serde_json::Value;

use super::World;
use crate::chaos::model::timeline::Window;
use crate::chaos::recovery::command::{Follower, Outcome};
use crate::chaos::recovery::site::Site;
use crate::chaos::recovery::step::Victim;
use crate::chaos::recovery::{TIMEOUT, pause};

/// A repetition can meet a cluster that is still starting, so there is more than one.
const REPETITIONS_MAX: u32 = 3;
const REPETITION_PAUSE: Duration = Duration::from_secs(1);
/// Long enough for a follower to store a new recovery point.
const TOOLS_KILL_PAUSE: Duration = Duration::from_secs(4);
const TO_LATEST: &str = "--to-time latest";
/// Errors that ask the operator to wait, mostly for the lease of a killed process.
const WAITS: [&str; 5] = [
    "is running on the same keys",
    "is running: stop its command",
    "is still following",
    "in the last 20 s",
    "changed while it was pruned",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    Success,
    Failure,
    /// The model cannot tell whether the preconditions hold.
    Either,
}

#[derive(Clone, Copy)]
pub enum On {
    Primary,
    Spare,
}

impl Expect {
    pub fn success_if(is_certain: bool) -> Expect {
        if is_certain { Expect::Success } else { Expect::Either }
    }
}

impl World {
    /// Returns the command's rows, or `None` if it was rejected. The checks after the step then require unchanged data.
    ///
    /// `done` is the error with which a repetition reports that the interrupted run had finished.
    pub(super) fn execute(&mut self, on: On, line: &str, expect: Expect, done: Option<&str>) -> Result<Option<Vec<Value>>> {
        let (mut line, deadline) = (line.to_owned(), MonoTime::now() + TIMEOUT);
        let (mut was_interrupted, mut repetitions) = (false, 0);
        let earlier_restore = if line.contains(TO_LATEST) {
            self.last_restore()?
        } else {
            None
        };
        loop {
            let had_kill = self.kill.is_some();
            let outcome = self.attempt(on, &line)?;
            let has_finished_before = was_interrupted && done.is_some_and(|text| outcome.stderr.contains(text));
            if outcome.status.success() || has_finished_before {
                ensure!(expect != Expect::Failure, "`ctl {line}` must be rejected: {outcome}");
                return Ok(Some(outcome.rows));
            }
            was_interrupted |= had_kill && self.kill.is_none();
            let must_wait = WAITS.iter().any(|text| outcome.stderr.contains(*text)) && MonoTime::now() < deadline;
            if !must_wait && (!was_interrupted || repetitions == REPETITIONS_MAX) {
                ensure!(
                    expect != Expect::Success,
                    "`ctl {line}` fails, although its preconditions hold: {outcome}"
                );
                self.was_rejected = true;
                return Ok(None);
            }
            repetitions += u32::from(!must_wait);
            pause(REPETITION_PAUSE);
            // `latest` moves. An unfinished restore of it names the time at which to resume, and a finished one records its time.
            if line.contains(TO_LATEST) {
                let finished = self.last_restore()?.filter(|job| Some(job) != earlier_restore.as_ref());
                if let Some(ts) = suggested_time(&outcome.stderr).or(finished.map(|job| job.snapshot_ts)) {
                    line = line.replace(TO_LATEST, &format!("--to-time {ts}"));
                }
            }
        }
    }

    /// Executes a command that changes the keys with a prefix, which the writer avoids for the rest of the step. Returns the
    /// command's last row, and when it ran.
    pub(super) fn change(&mut self, prefix: &str, line: &str, expect: Expect) -> Result<Option<(Value, Window)>> {
        let term = self.term();
        term.reserve(prefix)?;
        let from = term.now()?;
        let Some(mut rows) = self.execute(On::Primary, line, expect, None)? else {
            return Ok(None);
        };
        Ok(Some((rows.pop().unwrap_or_default(), Window::new(from, term.now()?))))
    }

    /// Runs a command that is never interrupted.
    pub(super) fn inspect(&self, on: On, line: &str) -> Result<Outcome> {
        let site = self.site(on);
        self.note(&format!("{}$ ctl {line}", site.name));
        let outcome = site.run(line)?;
        self.note(&outcome.to_string());
        Ok(outcome)
    }

    /// Does the step's kill, unless a command has met it.
    pub(super) fn kill_if_pending(&mut self) -> Result<()> {
        let Some(kill) = self.kill.take() else { return Ok(()) };
        pause(Duration::from_millis(kill.after_ms));
        self.note(&format!("KILL {:?}", kill.victim));
        self.kill_others(kill.victim)
    }

    fn attempt(&mut self, on: On, line: &str) -> Result<Outcome> {
        self.note(&format!("{}$ ctl {line}", self.site(on).name));
        let mut call = self.site(on).call(line)?;
        let due = self
            .kill
            .take_if(|kill| !call.ends_within(Duration::from_millis(kill.after_ms)));
        if let Some(kill) = due {
            if matches!(kill.victim, Victim::Command | Victim::Tools) {
                call.kill();
            }
            self.note(&format!("KILL {:?}, while the command runs", kill.victim));
            self.kill_others(kill.victim)?;
        }
        let outcome = call.finish().with_context(|| format!("ctl {line}"))?;
        self.note(&outcome.to_string());
        Ok(outcome)
    }

    /// Kills the victim, except for the command.
    fn kill_others(&mut self, victim: Victim) -> Result<()> {
        match victim {
            Victim::Command => {}
            Victim::Tools => {
                pause(TOOLS_KILL_PAUSE);
                self.followers().into_iter().for_each(Follower::abandon);
            }
            Victim::Followers => self.followers().into_iter().for_each(Follower::kill),
            Victim::Primary => crash(&mut self.primary)?,
            Victim::Spare => crash(&mut self.spare)?,
        }
        Ok(())
    }

    /// Returns the primary's latest successful restore.
    fn last_restore(&self) -> Result<Option<Job>> {
        Ok(self.primary.jobs()?.succeeded.into_iter().find(|job| job.kind == RESTORE))
    }

    fn site(&self, on: On) -> &Site {
        match on {
            On::Primary => &self.primary,
            On::Spare => &self.spare,
        }
    }
}

/// Returns a timestamp of a command's output.
pub fn timestamp(row: &Value, field: &str) -> Result<Ts> {
    row[field]
        .as_u64()
        .map(Ts)
        .with_context(|| format!("{row} has no timestamp {field}"))
}

/// A node that the step has stopped stays stopped.
fn crash(site: &mut Site) -> Result<()> {
    if !site.is_running() {
        return Ok(());
    }
    site.node().check_alive()?;
    site.node().kill();
    site.restart()
}

fn suggested_time(error: &str) -> Option<u64> {
    let (_, rest) = error.split_once("resume it with --to-time ")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
