//! `nightly`: runs everything that CI leaves out, and saves each step's result so that a run can resume.

mod run;
mod steps;

use std::collections::BTreeSet;
use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use self::run::{Attempt, Run};
use crate::stage::{self, Outcome};
use crate::{seed, workspace};

/// Run everything that CI leaves out, with new seeds. Requires root, and takes hours.
///
///   cargo xtask nightly --list              the steps and their commands
///   cargo xtask nightly sim cluster/bank    a group of steps, and one more step
///   cargo xtask nightly --resume            the steps of the last run that have not passed
///   cargo xtask nightly --resume sim        only some of those; several such commands can run at once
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
    /// Continue the last run, with its seed.
    #[arg(long, conflicts_with_all = ["seed", "list"])]
    resume: bool,
    /// The seed of all steps [default: a new one, which is printed].
    #[arg(long)]
    seed: Option<u32>,
}

pub fn run(args: &Args) -> Result<bool> {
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
    let in_use = || format!("another run uses {}; wait until it ends", dir.display());
    let run = if args.resume {
        lock.try_lock_shared().with_context(in_use)?;
        let run = Run::load(dir).context("there is no run to resume; start one without --resume")?;
        for name in &args.only {
            let has_it = steps::select(std::slice::from_ref(name), &[])?
                .iter()
                .any(|step| run.has(step));
            ensure!(has_it, "the last run does not include {name}; start one without --resume");
        }
        run
    } else {
        lock.try_lock().with_context(in_use)?;
        // A forgotten --resume must not cost a night's results.
        fs::rename(&dir, workspace::empty_dir(dir.with_extension("old"))?)?;
        let run = Run::start(
            workspace::empty_dir(dir)?,
            args.seed.map_or_else(seed::draw, u64::from),
            &steps,
        )?;
        lock.lock_shared()?;
        run
    };
    let finished = run.finish(&steps, execute);
    print!("{}", run.table());
    stage::save_summary(&run.table());
    finished
}

/// Returns the names of the groups. A step without a slash is a group of its own.
fn groups() -> BTreeSet<&'static str> {
    steps::all().iter().filter_map(|step| step.name.split('/').next()).collect()
}

/// Runs a step. Its log starts with the command that repeats it.
fn execute(Attempt { step, seed, log, lock }: Attempt) -> Result<Outcome> {
    if let Some(variable) = step.missing_variable() {
        return Ok(Outcome::Skipped(format!("{variable} is not set")));
    }
    fs::write(log, format!("$ {}\n", step.line(seed))).with_context(|| format!("write {}", log.display()))?;
    let log = File::options().append(true).open(log)?;
    let mut command = step.command(seed);
    if std::env::var_os(testkit::EXPECTED_SKIPS).is_none() {
        command.env(testkit::EXPECTED_SKIPS, "advisories");
    }
    let status = command.stdin(lock.try_clone()?).stdout(log.try_clone()?).stderr(log).status();
    Ok(Outcome::of(status.context("start cargo")?))
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let step = steps::Step {
            name: "a",
            template: "cargo --flag-{seed}",
        };
        let attempt = Attempt {
            step,
            seed: 7,
            log: log.path(),
            lock: &tempfile::tempfile().unwrap(),
        };
        assert_eq!(execute(attempt).unwrap(), Outcome::Failed);
        let text = fs::read_to_string(log.path()).unwrap();
        assert!(text.starts_with("$ cargo --flag-7\n") && text.contains("error"), "{text}");
    }
}
