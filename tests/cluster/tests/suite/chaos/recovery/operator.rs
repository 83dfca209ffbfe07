//! [`Operator`]: runs a command with the step's kill, repeats it if that has interrupted it, and judges its exit code.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{MonoTime, Ts};
use proto::ferrite_backup::Job;
use proto::jobs::RESTORE;
use serde_json::Value;

use super::command::Outcome;
use super::site::Site;
use super::step::{Kill, Victim};
use super::{TIMEOUT, pause};

/// A repetition can meet a cluster that is still starting, so there is more than one.
const REPETITIONS_MAX: u32 = 3;
const REPETITION_PAUSE: Duration = Duration::from_secs(1);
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

impl Expect {
    pub fn success_if(is_certain: bool) -> Expect {
        if is_certain { Expect::Success } else { Expect::Either }
    }
}

pub trait Operator {
    /// Names one of the clusters.
    type On: Copy;

    fn site(&self, on: Self::On) -> &Site;

    /// The current step's kill, until it is done.
    fn pending_kill(&mut self) -> &mut Option<Kill>;

    /// Kills the victim, except for the command.
    fn kill_others(&mut self, victim: Victim) -> Result<()>;

    /// Adds a line to the journal.
    fn record_line(&self, text: &str);

    fn on_repetition(&mut self) -> Result<()> {
        Ok(())
    }

    /// Returns the command's rows, or `None` if it was rejected. The checks after the step then require unchanged data.
    ///
    /// `done` is the error with which a repetition reports that the interrupted run had finished.
    fn execute(&mut self, on: Self::On, line: &str, expect: Expect, done: Option<&str>) -> Result<Option<Vec<Value>>> {
        let (mut line, deadline) = (line.to_owned(), MonoTime::now() + TIMEOUT);
        let (mut was_interrupted, mut repetitions) = (false, 0);
        let earlier_restore = if line.contains(TO_LATEST) {
            last_restore(self.site(on))?
        } else {
            None
        };
        loop {
            let had_kill = self.pending_kill().is_some();
            let outcome = self.attempt(on, &line)?;
            let has_finished_before = was_interrupted && done.is_some_and(|text| outcome.stderr.contains(text));
            if outcome.status.success() || has_finished_before {
                ensure!(expect != Expect::Failure, "`ctl {line}` must be rejected: {outcome}");
                return Ok(Some(outcome.rows));
            }
            was_interrupted |= had_kill && self.pending_kill().is_none();
            let must_wait = WAITS.iter().any(|text| outcome.stderr.contains(*text)) && MonoTime::now() < deadline;
            if !must_wait && (!was_interrupted || repetitions == REPETITIONS_MAX) {
                ensure!(
                    expect != Expect::Success,
                    "`ctl {line}` fails, although its preconditions hold: {outcome}"
                );
                return Ok(None);
            }
            repetitions += u32::from(!must_wait);
            pause(REPETITION_PAUSE);
            self.on_repetition()?;
            // `latest` moves. An unfinished restore of it names the time at which to resume, and a finished one records its time.
            if line.contains(TO_LATEST) {
                let finished = last_restore(self.site(on))?.filter(|job| Some(job) != earlier_restore.as_ref());
                if let Some(ts) = suggested_time(&outcome.stderr).or(finished.map(|job| job.snapshot_ts)) {
                    line = line.replace(TO_LATEST, &format!("--to-time {ts}"));
                }
            }
        }
    }

    /// Runs a command that is never interrupted.
    fn inspect(&self, on: Self::On, line: &str) -> Result<Outcome> {
        let site = self.site(on);
        self.record_line(&format!("{}$ ctl {line}", site.name));
        let outcome = site.run(line)?;
        self.record_line(&outcome.to_string());
        Ok(outcome)
    }

    /// Does the step's kill, unless a command has met it.
    fn kill_if_pending(&mut self) -> Result<()> {
        let Some(kill) = self.pending_kill().take() else {
            return Ok(());
        };
        pause(Duration::from_millis(kill.after_ms));
        self.record_line(&format!("KILL {:?}", kill.victim));
        self.kill_others(kill.victim)
    }

    fn attempt(&mut self, on: Self::On, line: &str) -> Result<Outcome> {
        self.record_line(&format!("{}$ ctl {line}", self.site(on).name));
        let mut call = self.site(on).call(line)?;
        let due = self
            .pending_kill()
            .take_if(|kill| !call.ends_within(Duration::from_millis(kill.after_ms)));
        if let Some(kill) = due {
            if matches!(kill.victim, Victim::Command | Victim::Tools) {
                call.kill();
            }
            self.record_line(&format!("KILL {:?}, while the command runs", kill.victim));
            self.kill_others(kill.victim)?;
        }
        let outcome = call.finish().with_context(|| format!("ctl {line}"))?;
        self.record_line(&outcome.to_string());
        Ok(outcome)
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
pub fn crash(site: &mut Site) -> Result<()> {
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

/// Returns the latest successful restore.
fn last_restore(site: &Site) -> Result<Option<Job>> {
    Ok(site.jobs()?.succeeded.into_iter().find(|job| job.kind == RESTORE))
}
