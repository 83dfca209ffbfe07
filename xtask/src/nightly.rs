//! `nightly`: runs everything that CI leaves out, and saves each step's result so that a run can resume.

mod steps;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use self::steps::Step;
use crate::scope::Scope;
use crate::stage::{self, Outcome};
use crate::{seed, workspace};

const STATE: &str = "run.json";

/// Run everything that CI leaves out, with new seeds. Requires root, and takes hours.
///
///   cargo xtask nightly --list              the steps and their commands
///   cargo xtask nightly sim cluster/bank    a group of steps, and one more step
///   cargo xtask nightly --resume            the steps of the last run that have not passed
///
/// Every step runs even if an earlier one fails. Its output goes to a file in target/nightly, and the
/// table of results to standard output. As in CI, a test that is skipped fails its step, unless
/// FERRITE_EXPECTED_SKIPS names it.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Run only these steps or groups [default: all].
    #[arg(value_name = "STEP")]
    only: Vec<String>,
    /// Omit these steps or groups.
    #[arg(long, value_name = "STEP", value_delimiter = ',')]
    skip: Vec<String>,
    /// Print the selected steps, and run none.
    #[arg(long)]
    list: bool,
    /// Print the names of all groups as a JSON array, and run nothing. The hosted workflow starts a job for each.
    #[arg(long, exclusive = true)]
    groups: bool,
    /// Print the Rust tests and the pages that CI leaves out, and run nothing.
    #[arg(long, exclusive = true)]
    left_out: bool,
    /// Continue the last run, with its steps and its seed.
    #[arg(long, exclusive = true)]
    resume: bool,
    /// The seed of all steps [default: a new one, which is printed].
    #[arg(long)]
    seed: Option<u32>,
}

struct Run {
    dir: PathBuf,
    seed: u64,
    rows: Vec<Row>,
}

struct Row {
    step: Step,
    /// `None` while the step still has to run.
    outcome: Option<Outcome>,
    seconds: u64,
    /// What the step has tested. A run can resume after a fix.
    commit: String,
}

pub fn run(args: &Args) -> Result<bool> {
    if args.left_out {
        Scope::new(true)?
            .left_out()
            .for_each(|(path, name)| println!("{path} {name}"));
        return Ok(true);
    }
    if args.groups {
        println!("{}", json!(groups()));
        return Ok(true);
    }
    let steps = steps::select(&args.only, &args.skip)?;
    if args.list {
        steps.iter().for_each(|step| println!("{:20} {}", step.name, step.template));
        return Ok(true);
    }
    let dir = workspace::target().join("nightly");
    fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    let lock = File::create(dir.with_extension("lock"))?;
    lock.try_lock()
        .with_context(|| format!("another run uses {}; wait until it ends", dir.display()))?;
    let mut run = if args.resume {
        Run::load(dir, &steps).context("there is no run to resume; start one without --resume")?
    } else {
        Run::new(
            workspace::empty_dir(dir)?,
            args.seed.map_or_else(seed::draw, u64::from),
            &steps,
        )
    };
    let finished = run.finish(execute);
    print!("{}", run.table());
    finished
}

impl Run {
    fn new(dir: PathBuf, seed: u64, steps: &[Step]) -> Run {
        let row = |&step| Row {
            step,
            outcome: None,
            seconds: 0,
            commit: String::new(),
        };
        Run {
            dir,
            seed,
            rows: steps.iter().map(row).collect(),
        }
    }

    /// Reads the saved run. Only the steps that have passed keep their outcome.
    fn load(dir: PathBuf, steps: &[Step]) -> Result<Run> {
        let path = dir.join(STATE);
        let state: Value = serde_json::from_slice(&fs::read(&path).with_context(|| format!("read {}", path.display()))?)?;
        let row = |&step: &Step| {
            let saved = state["steps"].get(step.name)?;
            Some(Row {
                step,
                outcome: (saved["passed"] == true).then_some(Outcome::Passed),
                seconds: saved["seconds"].as_u64().unwrap_or(0),
                commit: saved["commit"].as_str().unwrap_or_default().to_owned(),
            })
        };
        let seed = state["seed"]
            .as_u64()
            .with_context(|| format!("{} has no seed", path.display()))?;
        Ok(Run {
            dir,
            seed,
            rows: steps.iter().filter_map(row).collect(),
        })
    }

    fn save(&self) -> Result<()> {
        let mut state = json!({ "seed": self.seed });
        for row in &self.rows {
            let passed = row.outcome == Some(Outcome::Passed);
            state["steps"][row.step.name] = json!({ "passed": passed, "seconds": row.seconds, "commit": row.commit });
        }
        // A kill or a full disk must leave the previous state.
        let (path, next) = (self.dir.join(STATE), self.dir.join("run.new"));
        let saved = fs::write(&next, state.to_string()).and_then(|()| fs::rename(&next, &path));
        saved.with_context(|| format!("write {}", path.display()))
    }

    /// Runs the remaining steps, and returns true if none has failed.
    fn finish(&mut self, mut execute: impl FnMut(Step, u64, &Path) -> Result<Outcome>) -> Result<bool> {
        self.save()?;
        while let Some(index) = self.rows.iter().position(|row| row.outcome.is_none()) {
            let (step, begin) = (self.rows[index].step, stage::now());
            eprintln!(
                "== {} ({} of {}): {}",
                step.name,
                index + 1,
                self.rows.len(),
                step.line(self.seed)
            );
            let commit = workspace::git(&["describe", "--always", "--dirty", "--exclude=*"]).unwrap_or_default();
            self.rows[index] = Row {
                step,
                outcome: Some(execute(step, self.seed, &self.log(step))?),
                seconds: begin.elapsed().as_secs(),
                commit: commit.trim().to_owned(),
            };
            self.save()?;
        }
        Ok(self.rows.iter().all(|row| row.outcome != Some(Outcome::Failed)))
    }

    fn log(&self, step: Step) -> PathBuf {
        self.dir.join(step.name.replace('/', "-")).with_extension("log")
    }

    fn table(&self) -> String {
        let mut table = format!("{:20} {:8} {:>7}  {:14}  NOTE\n", "STEP", "RESULT", "SECONDS", "COMMIT");
        for row in &self.rows {
            let (result, note) = match &row.outcome {
                None => ("not run", String::new()),
                Some(Outcome::Passed) => ("passed", String::new()),
                Some(Outcome::Failed) => ("FAILED", format!("see {}", self.log(row.step).display())),
                Some(Outcome::Skipped(reason)) => ("skipped", reason.clone()),
            };
            table += format!(
                "{:20} {result:8} {:>7}  {:14}  {note}",
                row.step.name, row.seconds, row.commit
            )
            .trim_end();
            table.push('\n');
        }
        let seconds: u64 = self.rows.iter().map(|row| row.seconds).sum();
        format!("{table}{:29} {seconds:>7}  with --seed {}\n", "total", self.seed)
    }
}

/// Returns the names of the groups. A step without a slash is a group of its own.
fn groups() -> BTreeSet<&'static str> {
    steps::all().iter().filter_map(|step| step.name.split('/').next()).collect()
}

/// Runs a step. Its log starts with the command that repeats it.
fn execute(step: Step, seed: u64, log: &Path) -> Result<Outcome> {
    if let Some(variable) = step.missing_variable() {
        return Ok(Outcome::Skipped(format!("{variable} is not set")));
    }
    fs::write(log, format!("$ {}\n", step.line(seed))).with_context(|| format!("write {}", log.display()))?;
    let log = File::options().append(true).open(log)?;
    let mut command = step.command(seed);
    if std::env::var_os(testkit::EXPECTED_SKIPS).is_none() {
        command.env(testkit::EXPECTED_SKIPS, "advisories");
    }
    let status = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).status();
    Ok(Outcome::of(status.context("start cargo")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resumed_run_keeps_its_seed_and_selection_and_repeats_what_has_not_passed() {
        let (dir, steps) = (tempfile::tempdir().unwrap(), steps::all());
        let load = || Run::load(dir.path().into(), &steps);
        assert!(load().is_err());
        let mut outcomes = [Outcome::Failed, Outcome::Passed].into_iter();
        let mut run = Run::new(dir.path().into(), 7, &steps[..3]);
        assert!(run.finish(|_, _, _| outcomes.next().context("interrupted")).is_err());
        for (line, result) in run.table().lines().skip(1).zip(["FAILED", "passed", "not run"]) {
            assert!(line.contains(result), "{line}");
        }

        for outcome in [Outcome::Failed, Outcome::Passed] {
            let mut ran = Vec::new();
            let passed = load().unwrap().finish(|step, seed, _| {
                ran.push((step.name, seed));
                Ok(outcome.clone())
            });
            assert_eq!(passed.unwrap(), outcome == Outcome::Passed);
            assert_eq!(ran, [(steps[0].name, 7), (steps[2].name, 7)]);
        }
    }

    #[test]
    fn the_groups_together_run_every_step_once() {
        let of_group = |group: &str| steps::select(&[group.into()], &[]).unwrap();
        let mut selected = Vec::from_iter(groups().into_iter().flat_map(of_group).map(|step| step.name));
        let mut all = Vec::from_iter(steps::all().iter().map(|step| step.name));
        selected.sort_unstable();
        all.sort_unstable();
        assert_eq!(selected, all);
    }

    #[test]
    fn a_failed_step_leaves_its_command_and_output() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let step = Step {
            name: "a",
            template: "cargo --flag-{seed}",
        };
        assert_eq!(execute(step, 7, log.path()).unwrap(), Outcome::Failed);
        let text = fs::read_to_string(log.path()).unwrap();
        assert!(text.starts_with("$ cargo --flag-7\n") && text.contains("error"), "{text}");
    }
}
