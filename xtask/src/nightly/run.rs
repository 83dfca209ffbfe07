//! The saved state of a nightly run. Each step has its own result and lock, so several processes can share the work.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::steps::{self, Step};
use crate::stage::{self, Outcome};
use crate::workspace::{self, read_json, save_json};

const PLAN: &str = "run.json";
const PASSED: &str = "passed";
const FAILED: &str = "FAILED";
const SKIPPED: &str = "skipped";

pub struct Run {
    dir: PathBuf,
    seed: u64,
    steps: Vec<Step>,
}

/// One execution of a step.
pub struct Attempt<'a> {
    pub step: Step,
    pub seed: u64,
    pub log: &'a Path,
    /// An empty file. The step's process inherits it, and so keeps the step locked if xtask is killed.
    pub lock: &'a File,
}

impl Run {
    pub fn start(dir: PathBuf, seed: u64, steps: &[Step]) -> Result<Run> {
        let names = Vec::from_iter(steps.iter().map(|step| step.name));
        save_json(&dir.join(PLAN), &json!({ "seed": seed, "steps": names }))?;
        Run::load(dir)
    }

    pub fn load(dir: PathBuf) -> Result<Run> {
        let path = dir.join(PLAN);
        let plan = read_json(&path)?;
        let (seed, names) = (plan["seed"].as_u64().zip(plan["steps"].as_array()))
            .with_context(|| format!("{} has no seed or no steps", path.display()))?;
        let mut steps = steps::all();
        steps.retain(|step| names.contains(&step.name.into()));
        ensure!(
            steps.len() == names.len(),
            "{} has steps that no longer exist",
            path.display()
        );
        Ok(Run { dir, seed, steps })
    }

    pub fn has(&self, step: &Step) -> bool {
        self.steps.iter().any(|own| own.name == step.name)
    }

    /// Runs those of its steps that are `wanted` and have not passed, and waits for any that another process is running. Returns
    /// true if each has passed or was skipped.
    pub fn finish(&self, wanted: &[Step], mut execute: impl FnMut(Attempt) -> Result<Outcome>) -> Result<bool> {
        let mut steps = self.steps.clone();
        steps.retain(|step| wanted.iter().any(|other| other.name == step.name));
        ensure!(
            !steps.is_empty(),
            "the last run has none of these steps; start one without --resume"
        );
        let mut taken = Vec::new();
        for (index, &step) in steps.iter().enumerate() {
            let lock = File::options()
                .read(true)
                .append(true)
                .create(true)
                .open(self.file(step, "lock"))?;
            match lock.try_lock() {
                Ok(()) if self.result(step)["result"] == PASSED => {}
                Ok(()) => {
                    let line = step.line(self.seed);
                    eprintln!("== {} ({} of {}): {line}", step.name, index + 1, steps.len());
                    self.run_step(step, &lock, &mut execute)?;
                }
                Err(TryLockError::WouldBlock) => taken.push((step, lock)),
                Err(TryLockError::Error(error)) => return Err(error).context("lock a step"),
            }
        }
        for (step, lock) in taken {
            eprintln!("== {}: waiting for another process that runs it", step.name);
            lock.lock()?;
            // A step that has outlived its xtask leaves no result.
            if self.result(step).is_null() {
                self.run_step(step, &lock, &mut execute)?;
            }
        }
        let mut results = steps.iter().map(|&step| self.result(step));
        Ok(results.all(|saved| saved["result"] == PASSED || saved["result"] == SKIPPED))
    }

    fn run_step(&self, step: Step, lock: &File, execute: impl FnOnce(Attempt) -> Result<Outcome>) -> Result<()> {
        // A run can resume after a fix, so each step records what it has tested.
        let commit = workspace::git(&["describe", "--always", "--dirty", "--exclude=*"]).unwrap_or_default();
        let failures = self.result(step)["failures"].as_u64().unwrap_or(0);
        // A pass must not erase the evidence of a rare failure.
        let log_after = |failures| match failures {
            0 => self.file(step, "log"),
            _ => self.file(step, &format!("{}.log", failures + 1)),
        };
        let (log, seed, begin) = (&log_after(failures), self.seed, stage::now());
        let outcome = execute(Attempt { step, seed, log, lock })?;
        let (result, note) = match outcome {
            Outcome::Passed if failures == 0 => (PASSED, String::new()),
            Outcome::Passed => (PASSED, format!("in attempt {}; see {}", failures + 1, log_after(0).display())),
            Outcome::Failed => (FAILED, format!("see {}", log.display())),
            Outcome::Skipped(reason) if failures == 0 => (SKIPPED, reason),
            Outcome::Skipped(reason) => {
                eprintln!("{} has failed, and cannot be repeated: {reason}", step.name);
                return Ok(lock.unlock()?);
            }
        };
        let (seconds, failures) = (begin.elapsed().as_secs(), failures + u64::from(result == FAILED));
        let saved = json!({ "result": result, "seconds": seconds, "commit": commit.trim(), "note": note, "failures": failures });
        save_json(&self.file(step, "json"), &saved)?;
        // Closing it is not enough if the step has left a daemon.
        Ok(lock.unlock()?)
    }

    /// Returns null if the step has never ended.
    fn result(&self, step: Step) -> Value {
        read_json(&self.file(step, "json")).unwrap_or_default()
    }

    fn file(&self, step: Step, extension: &str) -> PathBuf {
        self.dir.join(step.name.replace('/', "-")).with_extension(extension)
    }

    pub fn table(&self) -> String {
        let mut table = format!("{:20} {:8} {:>7}  {:14}  NOTE\n", "STEP", "RESULT", "SECONDS", "COMMIT");
        let (mut total, mut passed) = (0, 0);
        for &step in &self.steps {
            let saved = self.result(step);
            let result = saved["result"].as_str().unwrap_or("not run");
            let [commit, note] = ["commit", "note"].map(|field| saved[field].as_str().unwrap_or_default());
            let seconds = saved["seconds"].as_u64().unwrap_or(0);
            total += seconds;
            passed += usize::from(result == PASSED);
            table += format!("{:20} {result:8} {seconds:>7}  {commit:14}  {note}", step.name).trim_end();
            table.push('\n');
        }
        let title = format!("{passed} of {} steps passed", self.steps.len());
        format!("{table}{title:29} {total:>7}  with --seed {}\n", self.seed)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_resumed_run_keeps_its_seed_and_selection_and_repeats_what_has_not_passed() {
        let (dir, steps) = (tempfile::tempdir().unwrap(), steps::all());
        let load = || Run::load(dir.path().into());
        assert!(load().is_err());
        let mut outcomes = [Outcome::Failed, Outcome::Passed].into_iter();
        let run = Run::start(dir.path().into(), 7, &steps[..3]).unwrap();
        assert!(run.finish(&steps, |_| outcomes.next().context("interrupted")).is_err());
        for (line, result) in run.table().lines().skip(1).zip(["FAILED", "passed", "not run"]) {
            assert!(line.contains(result), "{line}");
        }
        assert!(run.finish(&steps[3..], |_| Ok(Outcome::Passed)).is_err());

        for outcome in [Outcome::Failed, Outcome::Passed] {
            let mut ran = Vec::new();
            let passed = load().unwrap().finish(&steps, |attempt| {
                ran.push((attempt.step.name, attempt.seed));
                Ok(outcome.clone())
            });
            assert_eq!(passed.unwrap(), outcome == Outcome::Passed);
            assert_eq!(ran, [(steps[0].name, 7), (steps[2].name, 7)]);
        }
    }

    #[test]
    fn a_failure_outlasts_a_skip_and_its_log_outlasts_a_pass() {
        let (dir, steps) = (tempfile::tempdir().unwrap(), &steps::all()[..1]);
        let run = Run::start(dir.path().into(), 7, steps).unwrap();
        let finish = |outcome: Outcome| {
            let execute = |attempt: Attempt| Ok(fs::write(attempt.log, format!("{outcome:?}")).map(|()| outcome.clone())?);
            run.finish(steps, execute).unwrap()
        };
        assert!(!finish(Outcome::Failed) && !finish(Outcome::Skipped("no TiDB".into())));
        assert!(run.table().contains(FAILED) && run.table().contains("0 of 1 steps passed"));
        assert!(finish(Outcome::Passed) && run.table().contains("in attempt 2"));
        assert_eq!(fs::read_to_string(run.file(steps[0], "log")).unwrap(), "Failed");
    }

    #[test]
    fn a_step_that_outlives_its_run_is_awaited_and_then_repeated() {
        let (dir, steps) = (tempfile::tempdir().unwrap(), &steps::all()[..2]);
        let run = Run::start(dir.path().into(), 7, steps).unwrap();
        let (mut inherited, mut ran) = (None, Vec::new());
        let killed = run.finish(steps, |attempt| {
            inherited = Some(attempt.lock.try_clone()?);
            anyhow::bail!("killed")
        });
        let resumed = run.finish(steps, |attempt| {
            inherited = None;
            ran.push(attempt.step.name);
            Ok(Outcome::Passed)
        });
        assert!(killed.is_err() && resumed.unwrap());
        assert_eq!(ran, [steps[1].name, steps[0].name]);
    }

    #[test]
    fn a_run_with_an_unknown_step_cannot_resume() {
        let dir = tempfile::tempdir().unwrap();
        save_json(&dir.path().join(PLAN), &json!({ "seed": 7, "steps": ["check", "renamed"] })).unwrap();
        assert!(Run::load(dir.path().into()).is_err());
    }

    #[test]
    fn two_processes_share_the_steps_and_both_report_a_failure() {
        let (dir, steps) = (tempfile::tempdir().unwrap(), &steps::all()[..2]);
        let run = &Run::start(dir.path().into(), 7, steps).unwrap();
        let ((started, has_started), (release, released)) = (mpsc::channel(), mpsc::channel());
        std::thread::scope(|scope| {
            let fail = move |_: Attempt| {
                started.send(())?;
                released.recv()?;
                Ok(Outcome::Failed)
            };
            let first = scope.spawn(|| run.finish(&steps[..1], fail));
            has_started.recv().unwrap();
            let second = run.finish(steps, |attempt| {
                assert_eq!(attempt.step.name, steps[1].name);
                release.send(())?;
                Ok(Outcome::Passed)
            });
            assert!(!second.unwrap() && !first.join().unwrap().unwrap());
        });
    }
}
