//! Reads the output of `cargo test` and `go test -v`, which both exit with 0 if no test ran.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Outcome, Report};

/// Runs a test command as a stage that fails if no test ran. Failed and skipped tests are listed in the summary.
pub fn stage(report: &mut Report, name: &str, command: &mut Command) {
    let mut tally = Tally::default();
    report.stage(name, || tally.run(command, &mut std::io::stdout()));
    report.notes.extend(tally.notes);
}

#[derive(Default)]
struct Tally {
    passed: u64,
    notes: Vec<String>,
}

impl Tally {
    fn run(&mut self, command: &mut Command, out: &mut impl Write) -> Result<Outcome> {
        eprintln!("$ {}", stage::line_of(command));
        let mut child = command.stdout(Stdio::piped()).spawn().context("start the tests")?;
        for line in BufReader::new(child.stdout.take().context("stdout is not a pipe")?).split(b'\n') {
            let line = line?;
            let line = String::from_utf8_lossy(&line);
            writeln!(out, "{line}")?;
            self.read(line.trim());
        }
        let status = child.wait()?;
        ensure!(!status.success() || self.passed > 0, "no test ran; check the filter");
        Ok(Outcome::of(status))
    }

    fn read(&mut self, line: &str) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["test", "result:", _, count, "passed;", ..] => self.passed += count.parse().unwrap_or(0),
            ["---", "PASS:", ..] => self.passed += 1,
            ["---", "SKIP:", test, ..] => self.notes.push(format!("skipped {test}")),
            ["---", "FAIL:", test, ..] | ["test", test, .., "FAILED"] => self.notes.push(format!("FAILED {test}")),
            _ => {}
        }
    }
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
    fn failures_and_skips_are_listed() {
        let (outcome, notes) = run("echo 'test a::b ... FAILED'; echo '    --- SKIP: TestRaw/v2 (0.00s)'; exit 1");
        assert_eq!(outcome.unwrap(), Outcome::Failed);
        assert_eq!(notes, ["FAILED a::b", "skipped TestRaw/v2"]);
    }
}
