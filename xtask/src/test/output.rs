//! Reads the output of nextest, `cargo test` and `go test -v`. The last two exit with 0 if no test ran.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use testkit::ExpectedSkips;

use crate::stage::{self, Outcome, Report};

/// Runs a test command as a stage that fails if no test ran, if one of its filters ran none, or if a test was skipped unexpectedly.
/// Failed and skipped tests are listed in the summary.
pub fn stage(report: &mut Report, name: &str, command: &mut Command) {
    let mut tally = Tally {
        expected_skips: ExpectedSkips::from_env(),
        ..Tally::default()
    };
    report.stage(name, || tally.run(command, &mut std::io::stdout()));
    report.notes.extend(tally.notes);
}

#[derive(Default)]
struct Tally {
    expected_skips: ExpectedSkips,
    passed: u64,
    /// The filters that no test has matched so far.
    unmatched: Vec<String>,
    notes: Vec<String>,
}

impl Tally {
    fn run(&mut self, command: &mut Command, out: &mut impl Write) -> Result<Outcome> {
        eprintln!("$ {}", stage::line_of(command));
        self.unmatched = filters_of(command);
        let (reader, writer) = std::io::pipe()?;
        let mut child = command
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()
            .context("start the tests")?;
        // The command would keep the pipe open.
        command.stdout(Stdio::null()).stderr(Stdio::null());
        for line in BufReader::new(reader).split(b'\n') {
            let line = line?;
            let line = String::from_utf8_lossy(&line);
            writeln!(out, "{line}")?;
            self.read(line.trim());
        }
        let status = child.wait()?;
        ensure!(!status.success() || self.passed > 0, "no test ran; check the filter");
        ensure!(
            !status.success() || self.unmatched.is_empty(),
            "no test ran for {:?}; check the filter, and whether the test is ignored",
            self.unmatched
        );
        for test in self.notes.iter().filter_map(|note| note.strip_prefix("skipped ")) {
            self.expected_skips.check(test, &format!("{test} did not run"))?;
        }
        Ok(Outcome::of(status))
    }

    fn read(&mut self, line: &str) {
        // With `--nocapture`, the output of another test can precede the name.
        if let Some((start, result)) = line.split_once(" ...")
            && let Some((_, name)) = start.rsplit_once("test ")
            && !result.starts_with(" ignored")
        {
            self.unmatched.retain(|filter| !name.contains(filter));
        }
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["test", "result:", _, count, "passed;", ..] => self.passed += count.parse().unwrap_or(0),
            // nextest itself fails if no test ran.
            ["---", "PASS:", ..] | ["Summary", ..] => self.passed += 1,
            ["---", "SKIP:", test, ..] => self.note(format!("skipped {test}")),
            ["---", "FAIL:", test, ..]
            | ["test", test, .., "FAILED"]
            | ["TIMEOUT" | "SIGABRT" | "SIGSEGV" | "SIGKILL", .., test] => self.note(format!("FAILED {test}")),
            ["warning:", count, "tests", "were", "not", "run", ..] => self.note(format!("{count} tests were not run")),
            _ => {}
        }
    }

    fn note(&mut self, note: String) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }
}

/// Returns the filters that `command` passes to Rust's test harness. Returns none if the harness will not print the tests' names.
fn filters_of(command: &Command) -> Vec<String> {
    let words = Vec::from_iter(command.get_args().map(|word| word.to_string_lossy()));
    if words
        .iter()
        .any(|word| ["nextest", "--quiet", "-q"].contains(&word.as_ref()) || word.starts_with("--format"))
    {
        return Vec::new();
    }
    let (mut words, mut filters) = (words.into_iter().skip_while(|word| word != "--"), Vec::new());
    while let Some(word) = words.next() {
        if ["--skip", "--test-threads", "--color", "--logfile"].contains(&word.as_ref()) {
            words.next();
        } else if !word.starts_with('-') {
            filters.push(word.into_owned());
        }
    }
    filters
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(script: &str) -> (Result<Outcome>, Vec<String>) {
        let mut tally = Tally::default();
        (
            tally.run(Command::new("sh").args(["-c", script]), &mut Vec::new()),
            tally.notes,
        )
    }

    #[test]
    fn a_filter_must_match_in_at_least_one_binary() {
        let none = "echo 'test result: ok. 0 passed; 0 failed; 7 filtered out'";
        assert!(run(none).0.is_err());
        let some = format!("echo 'test result: ok. 2 passed; 0 failed'; {none}");
        assert_eq!(run(&some).0.unwrap(), Outcome::Passed);
    }

    #[test]
    fn each_of_several_filters_must_run_a_test() {
        let script =
            "echo 'test a::one ... ok'; echo 'noise test b::two - should panic ... '; echo 'test c::slow ... ignored, slow:'
            echo 'test result: ok. 2 passed; 0 failed'";
        let passes = |arguments: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script, "--"]).args(arguments.split(' '));
            Tally::default().run(&mut command, &mut Vec::new()).is_ok()
        };
        assert!(passes("a:: --nocapture two --skip other"));
        assert!(!passes("a:: renamed"));
        assert!(!passes("a:: c::slow"));
    }

    #[test]
    fn an_unexpected_skip_of_a_go_test_fails() {
        let script = "echo '--- PASS: TestTxn (0.00s)'; echo '--- SKIP: TestRaw (0.00s)'";
        for (list, passes) in [("TestRaw", true), ("", false)] {
            let mut tally = Tally {
                expected_skips: ExpectedSkips::only(list),
                ..Tally::default()
            };
            let outcome = tally.run(Command::new("sh").args(["-c", script]), &mut Vec::new());
            assert_eq!(outcome.is_ok(), passes);
        }
    }

    #[test]
    fn failures_and_skips_are_listed() {
        let (outcome, notes) = run("echo 'test a::b ... FAILED'; echo '    --- SKIP: TestRaw/v2 (0.00s)'; exit 1");
        assert_eq!(outcome.unwrap(), Outcome::Failed);
        assert_eq!(notes, ["FAILED a::b", "skipped TestRaw/v2"]);
    }

    #[test]
    fn timeouts_and_abandoned_tests_of_nextest_are_listed() {
        let timeout = "echo '  TIMEOUT [ 900.1s] (  3/9) crate::suite a::b' >&2";
        let (_, notes) = run(&format!(
            "{timeout}; {timeout}; echo 'warning: 6/9 tests were not run' >&2; exit 1"
        ));
        assert_eq!(notes, ["FAILED a::b", "6/9 tests were not run"]);
    }
}
