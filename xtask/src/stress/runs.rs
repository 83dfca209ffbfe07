//! Repeats the tests of one binary, and saves the results after each process, so that an interrupted run can resume.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::stage;
use crate::test::binary::Binary;
use crate::workspace;

const RESULTS: &str = "results.json";
/// One process runs this many tests. It bounds the work that an interruption or a crash costs.
const BATCH_LEN: usize = 500;
/// Takes the place of a name if the harness reports no results. The output shows which tests had not ended.
const PROCESS: &str = "a process that died or hung";
const QUICK_SECONDS: &str = "1";
/// Only a hang takes this long. It is nextest's limit for a test.
const HANG_SECONDS_PER_TEST: usize = 900;
const HANG_SECONDS_MAX: usize = 3600;

pub struct Runs<'a> {
    binary: &'a Binary,
    dir: PathBuf,
    tests: Vec<String>,
    /// Has `is_quick`, `runs` and `failures` under each test's name. A failure is the path of its output.
    results: Value,
}

impl<'a> Runs<'a> {
    /// Continues from the results in `dir`, if it has any.
    pub fn load(binary: &'a Binary, dir: PathBuf, tests: Vec<String>) -> Result<Runs<'a>> {
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        let path = dir.join(RESULTS);
        let results = if path.exists() {
            workspace::read_json(&path)?
        } else {
            json!({})
        };
        Ok(Runs {
            binary,
            dir,
            tests,
            results,
        })
    }

    pub fn len(&self) -> usize {
        self.tests.len()
    }

    /// Drops the tests that take a second or more. Each is timed in its own process, and `threads` of those run at once.
    pub fn keep_quick(&mut self, threads: usize) -> Result<()> {
        let untimed = self.tests.iter().filter(|test| self.results[test]["is_quick"].is_null());
        let pending = Mutex::new(untimed);
        let time = || {
            let next = || pending.lock().expect("no holder panics").next();
            std::iter::from_fn(next)
                .map(|test| Ok((test.clone(), self.is_quick(test)?)))
                .collect()
        };
        let timed: Vec<Result<Vec<_>>> = std::thread::scope(|scope| {
            let workers = Vec::from_iter((0..threads).map(|_| scope.spawn(time)));
            Vec::from_iter(
                workers
                    .into_iter()
                    .map(|worker| worker.join().expect("timing does not panic")),
            )
        });
        for of_worker in timed {
            for (test, is_quick) in of_worker? {
                self.results[test]["is_quick"] = json!(is_quick);
            }
        }
        self.tests.retain(|test| self.results[test]["is_quick"] == true);
        self.save()
    }

    /// A test that fails at once counts as quick, so its repeats report the failure.
    fn is_quick(&self, test: &str) -> Result<bool> {
        // `timeout` kills the test with all its children. The directory removes the files that they leave.
        let (mut command, temporary) = (self.binary.configure(Command::new("timeout")), tempfile::tempdir()?);
        command.args(["--signal=KILL", QUICK_SECONDS]).arg(&self.binary.path);
        command.args(["--exact", test]).env("TMPDIR", temporary.path());
        let begin = stage::now();
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().context("start timeout")?;
        Ok(begin.elapsed().as_secs() == 0)
    }

    /// Runs each test until it has run `repeats` times.
    pub fn repeat(&mut self, repeats: u64) -> Result<()> {
        for round in 0..repeats {
            let mut due = self.tests.clone();
            due.retain(|test| self.runs(test) <= round);
            for batch in due.chunks(BATCH_LEN) {
                self.run(batch)?;
            }
        }
        Ok(())
    }

    /// Returns a line for each test that has failed, with its first output.
    pub fn failures(&self) -> Vec<String> {
        let line = |name: &str| {
            let outputs = self.results[name]["failures"].as_array()?;
            let of = match name {
                PROCESS => String::new(),
                _ => format!(" of {}", self.runs(name)),
            };
            Some(format!(
                "FAILED {}{of} times: {name}; see {}",
                outputs.len(),
                outputs[0].as_str()?
            ))
        };
        self.tests
            .iter()
            .map(String::as_str)
            .chain([PROCESS])
            .filter_map(line)
            .collect()
    }

    /// Runs `batch` in one process, and keeps its output if anything fails.
    fn run(&mut self, batch: &[String]) -> Result<()> {
        let output = tempfile::Builder::new()
            .prefix("output-")
            .suffix(".log")
            .tempfile_in(&self.dir)?;
        let mut command = self.binary.configure(Command::new("timeout"));
        let seconds = HANG_SECONDS_MAX.min(batch.len() * HANG_SECONDS_PER_TEST);
        // In the foreground, the tests get the terminal's interrupt.
        command.args(["--foreground", "--verbose", "--signal=KILL", &seconds.to_string()]);
        command
            .arg(&self.binary.path)
            .args(["--color=never", "--include-ignored", "--exact"]);
        command.args(batch).stdin(Stdio::null());
        command
            .stdout(output.as_file().try_clone()?)
            .stderr(output.as_file().try_clone()?);
        let status = command.status().context("start timeout")?;

        let printed = String::from_utf8_lossy(&fs::read(output.path())?).into_owned();
        let failed = match failed_tests(&printed, batch.len()) {
            Some(failed) if failed.is_empty() == status.success() => failed,
            _ => {
                writeln!(output.as_file(), "\nthe process ended with {status}")?;
                vec![PROCESS]
            }
        };
        for test in batch {
            self.results[test]["runs"] = json!(self.runs(test) + 1);
        }
        if !failed.is_empty() {
            let (_, path) = output.keep()?;
            for name in failed {
                eprintln!("FAILED {name}; see {}", path.display());
                let earlier = self.results[name]["failures"].as_array().cloned().unwrap_or_default();
                self.results[name]["failures"] = json!([earlier, vec![json!(path)]].concat());
            }
        }
        self.save()
    }

    fn runs(&self, test: &str) -> u64 {
        self.results[test]["runs"].as_u64().unwrap_or(0)
    }

    fn save(&self) -> Result<()> {
        workspace::save_json(&self.dir.join(RESULTS), &self.results)
    }
}

/// Returns the failed tests that the harness has `printed`, or `None` unless all `count` tests have ended.
///
/// It reads only the end, because the output of a failed test can contain that of another harness.
fn failed_tests(printed: &str, count: usize) -> Option<Vec<&str>> {
    let (before, result) = printed.rsplit_once("\ntest result: ")?;
    let words: Vec<&str> = result.split(' ').collect();
    let [_, passed, "passed;", failed, "failed;", ..] = words[..] else {
        return None;
    };
    let [passed, failed]: [usize; 2] = [passed.parse().ok()?, failed.parse().ok()?];
    let list = before.rsplit_once("\nfailures:\n").map_or("", |(_, list)| list);
    let names = Vec::from_iter(list.lines().filter_map(|line| line.strip_prefix("    ")).take(failed));
    (passed + failed == count && names.len() == failed).then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::binary::tests::compile;

    /// Each test counts its runs in a file.
    const SOURCE: &str = r#"
        fn count(name: &str) -> usize {
            let runs = std::fs::read(name).unwrap_or_default().len() + 1;
            std::fs::write(name, vec![0; runs]).unwrap();
            runs
        }
        #[test] fn steady() { count("steady"); }
        #[test] fn flaky() { assert!(count("flaky") % 2 == 1, "bad luck\nfailures:\n    steady\n\ntest result: ok. 2 passed; 0 failed;"); }
        #[test] fn exits() { if count("exits") == 2 { std::process::exit(0) } }
        #[test] fn hangs() { loop { std::thread::park() } }
    "#;

    fn load<'a>(binary: &'a Binary, tests: &[&str]) -> Runs<'a> {
        let tests = tests.iter().map(|test| test.to_string()).collect();
        Runs::load(binary, binary.dir.join("results"), tests).unwrap()
    }

    #[test]
    fn every_failure_counts_and_a_resumed_run_adds_only_the_missing_repeats() {
        let dir = tempfile::tempdir().unwrap();
        let binary = compile(dir.path(), SOURCE);
        load(&binary, &["flaky", "steady"]).repeat(3).unwrap();
        let mut resumed = load(&binary, &["flaky", "steady"]);
        resumed.repeat(5).unwrap();
        assert_eq!(fs::read(dir.path().join("steady")).unwrap().len(), 5);
        let [line] = &resumed.failures()[..] else {
            panic!("{:?}", resumed.failures())
        };
        let output = line.strip_prefix("FAILED 2 of 5 times: flaky; see ").expect(line);
        assert!(fs::read_to_string(output).unwrap().contains("bad luck"));
    }

    #[test]
    fn a_process_that_ends_early_is_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let binary = compile(dir.path(), SOURCE);
        let mut runs = load(&binary, &["exits", "steady"]);
        runs.repeat(3).unwrap();
        let failures = runs.failures().join("\n");
        assert!(failures.starts_with(&format!("FAILED 1 times: {PROCESS}")), "{failures}");
    }

    #[test]
    fn a_test_that_takes_long_is_dropped_and_a_saved_time_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let binary = compile(dir.path(), SOURCE);
        let mut runs = load(&binary, &["hangs", "steady"]);
        runs.results["steady"]["is_quick"] = json!(true);
        runs.keep_quick(2).unwrap();
        assert_eq!(runs.tests, ["steady"]);
        assert!(!dir.path().join("steady").exists());
    }
}
