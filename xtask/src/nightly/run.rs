//! The saved state of a nightly run. Each step has its own result and lock, so several processes can share the work.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::steps::{self, Step};
use crate::stage::{self, Outcome};
use crate::workspace;

const PLAN: &str = "run.json";
const PASSED: &str = "passed";
const SKIPPED: &str = "skipped";

pub struct Run {
    dir: PathBuf,
    seed: u64,
    steps: Vec<Step>,
}

impl Run {
    pub fn start(dir: PathBuf, seed: u64, steps: &[Step]) -> Result<Run> {
        let names = Vec::from_iter(steps.iter().map(|step| step.name));
        save(&dir.join(PLAN), &json!({ "seed": seed, "steps": names }))?;
        Run::load(dir)
    }

    pub fn load(dir: PathBuf) -> Result<Run> {
        let path = dir.join(PLAN);
        let plan = read(&path)?;
        let (seed, names) = (plan["seed"].as_u64().zip(plan["steps"].as_array()))
            .with_context(|| format!("{} has no seed or no steps", path.display()))?;
        let mut steps = steps::all();
        steps.retain(|step| names.contains(&step.name.into()));
        Ok(Run { dir, seed, steps })
    }

    /// Runs those of its steps that are `wanted` and have not passed, and waits for any that another process is running. Returns
    /// true if each has passed or was skipped.
    pub fn finish(&self, wanted: &[Step], mut execute: impl FnMut(Step, u64, &Path) -> Result<Outcome>) -> Result<bool> {
        let mut steps = self.steps.clone();
        steps.retain(|step| wanted.iter().any(|other| other.name == step.name));
        ensure!(
            !steps.is_empty(),
            "the last run has none of these steps; start one without --resume"
        );
        let mut taken = Vec::new();
        for (index, &step) in steps.iter().enumerate() {
            let lock = File::create(self.file(step, "lock"))?;
            match lock.try_lock() {
                Ok(()) if self.result(step)["result"] == PASSED => {}
                Ok(()) => {
                    eprintln!(
                        "== {} ({} of {}): {}",
                        step.name,
                        index + 1,
                        steps.len(),
                        step.line(self.seed)
                    );
                    self.run_step(step, &mut execute)?;
                }
                Err(TryLockError::WouldBlock) => taken.push(lock),
                Err(TryLockError::Error(error)) => return Err(error).context("lock a step"),
            }
        }
        taken.into_iter().try_for_each(|lock| lock.lock())?;
        let mut results = steps.iter().map(|&step| self.result(step));
        Ok(results.all(|saved| saved["result"] == PASSED || saved["result"] == SKIPPED))
    }

    fn run_step(&self, step: Step, execute: impl FnOnce(Step, u64, &Path) -> Result<Outcome>) -> Result<()> {
        // A run can resume after a fix, so each step records what it has tested.
        let commit = workspace::git(&["describe", "--always", "--dirty", "--exclude=*"]).unwrap_or_default();
        let (log, begin) = (self.file(step, "log"), stage::now());
        let (result, note) = match execute(step, self.seed, &log)? {
            Outcome::Passed => (PASSED, String::new()),
            Outcome::Failed => ("FAILED", format!("see {}", log.display())),
            Outcome::Skipped(reason) => (SKIPPED, reason),
        };
        let seconds = begin.elapsed().as_secs();
        let saved = json!({ "result": result, "seconds": seconds, "commit": commit.trim(), "note": note });
        save(&self.file(step, "json"), &saved)
    }

    /// Returns null if the step has never ended.
    fn result(&self, step: Step) -> Value {
        read(&self.file(step, "json")).unwrap_or_default()
    }

    fn file(&self, step: Step, extension: &str) -> PathBuf {
        self.dir.join(step.name.replace('/', "-")).with_extension(extension)
    }

    pub fn table(&self) -> String {
        let mut table = format!("{:20} {:8} {:>7}  {:14}  NOTE\n", "STEP", "RESULT", "SECONDS", "COMMIT");
        let mut total = 0;
        for &step in &self.steps {
            let saved = self.result(step);
            let result = saved["result"].as_str().unwrap_or("not run");
            let [commit, note] = ["commit", "note"].map(|field| saved[field].as_str().unwrap_or_default());
            let seconds = saved["seconds"].as_u64().unwrap_or(0);
            total += seconds;
            table += format!("{:20} {result:8} {seconds:>7}  {commit:14}  {note}", step.name).trim_end();
            table.push('\n');
        }
        format!("{table}{:29} {total:>7}  with --seed {}\n", "total", self.seed)
    }
}

fn read(path: &Path) -> Result<Value> {
    let text = fs::read(path).with_context(|| format!("read {}", path.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display()))
}

/// A kill or a full disk leaves the previous contents.
fn save(path: &Path, value: &Value) -> Result<()> {
    let next = path.with_extension("new");
    let saved = fs::write(&next, value.to_string()).and_then(|()| fs::rename(&next, path));
    saved.with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_resumed_run_keeps_its_seed_and_selection_and_repeats_what_has_not_passed() {
        let (dir, steps) = (tempfile::tempdir().unwrap(), steps::all());
        let load = || Run::load(dir.path().into());
        assert!(load().is_err());
        let mut outcomes = [Outcome::Failed, Outcome::Passed].into_iter();
        let run = Run::start(dir.path().into(), 7, &steps[..3]).unwrap();
        assert!(run.finish(&steps, |_, _, _| outcomes.next().context("interrupted")).is_err());
        for (line, result) in run.table().lines().skip(1).zip(["FAILED", "passed", "not run"]) {
            assert!(line.contains(result), "{line}");
        }
        assert!(run.finish(&steps[3..], |_, _, _| Ok(Outcome::Passed)).is_err());

        for outcome in [Outcome::Failed, Outcome::Passed] {
            let mut ran = Vec::new();
            let passed = load().unwrap().finish(&steps, |step, seed, _| {
                ran.push((step.name, seed));
                Ok(outcome.clone())
            });
            assert_eq!(passed.unwrap(), outcome == Outcome::Passed);
            assert_eq!(ran, [(steps[0].name, 7), (steps[2].name, 7)]);
        }
    }

    #[test]
    fn two_processes_share_the_steps_and_both_report_a_failure() {
        let (dir, steps) = (tempfile::tempdir().unwrap(), &steps::all()[..2]);
        let run = &Run::start(dir.path().into(), 7, steps).unwrap();
        let ((started, has_started), (release, released)) = (mpsc::channel(), mpsc::channel());
        std::thread::scope(|scope| {
            let fail = move |_, _, _: &Path| {
                started.send(())?;
                released.recv()?;
                Ok(Outcome::Failed)
            };
            let first = scope.spawn(|| run.finish(&steps[..1], fail));
            has_started.recv().unwrap();
            let second = run.finish(steps, |step, _, _| {
                assert_eq!(step.name, steps[1].name);
                release.send(())?;
                Ok(Outcome::Passed)
            });
            assert!(!second.unwrap() && !first.join().unwrap().unwrap());
        });
    }
}
