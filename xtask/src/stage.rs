//! The stages of a command. Each reports what it ran, its outcome and its duration. All stages run, so that one run shows every
//! failure.

use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use testkit::ExpectedSkips;

use crate::workspace;

/// Gets a copy of the summary, which `.ci/run` repeats at its end.
pub static SUMMARY_FILE: OnceLock<PathBuf> = OnceLock::new();

/// How a stage ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed,
    /// The stage did not run, for this reason. The summary repeats it. It counts as a failure if
    /// [`testkit::EXPECTED_SKIPS`] is set and lacks the name of the stage.
    Skipped(String),
}

impl Outcome {
    /// The outcome of a stage whose tools could not be installed: a failure in CI, and otherwise a skip.
    pub fn missing(error: anyhow::Error) -> Result<Outcome> {
        if workspace::in_ci() {
            Err(error)
        } else {
            Ok(Outcome::Skipped(format!("{error:#}")))
        }
    }

    /// Derives the outcome from an exit status.
    pub fn of(status: ExitStatus) -> Outcome {
        if status.success() { Outcome::Passed } else { Outcome::Failed }
    }
}

/// Collects stages and prints the summary.
pub struct Report {
    verb: &'static str,
    expected_skips: ExpectedSkips,
    stages: Vec<(String, Outcome, Duration)>,
    /// Lines to print after the stages.
    pub notes: Vec<String>,
}

impl Report {
    pub fn new(verb: &'static str) -> Report {
        Report {
            verb,
            expected_skips: ExpectedSkips::from_env(),
            stages: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Runs `body` as a stage. An error is printed and counts as a failure. Later stages still run.
    pub fn stage(&mut self, name: &str, body: impl FnOnce() -> Result<Outcome>) {
        eprintln!("== {name}");
        let begin = now();
        let outcome = body().and_then(|outcome| {
            if let Outcome::Skipped(reason) = &outcome {
                self.expected_skips.check(name, reason)?;
            }
            Ok(outcome)
        });
        let outcome = outcome.unwrap_or_else(|error| {
            eprintln!("error: {error:#}");
            Outcome::Failed
        });
        self.stages.push((name.to_owned(), outcome, begin.elapsed()));
    }

    /// Runs a command as a stage.
    pub fn command(&mut self, name: &str, command: &mut Command) {
        self.stage(name, || run(command));
    }

    /// Like [`Report::beside`], but `commands` get only the CPU time that `foreground` leaves idle.
    pub fn with_background(&mut self, commands: Vec<(&str, Command)>, foreground: impl FnOnce(&mut Report)) {
        let commands = commands.iter().map(|(name, command)| (*name, idle(command)));
        self.beside(commands.collect(), foreground);
    }

    /// Runs `foreground`, and meanwhile runs `commands` as stages, one at a time. Their output is printed afterwards.
    pub fn beside(&mut self, commands: Vec<(&str, Command)>, foreground: impl FnOnce(&mut Report)) {
        let finished: Vec<_> = std::thread::scope(|scope| {
            let background = scope.spawn(|| {
                let timed = |(name, mut command): (&str, Command)| {
                    let begin = now();
                    (name.to_owned(), line_of(&command), command.output(), begin.elapsed())
                };
                commands.into_iter().map(timed).collect()
            });
            foreground(self);
            background.join().expect("starting a command does not panic")
        });
        for (name, line, output, took) in finished {
            eprintln!("== {name} (in the background)\n$ {line}");
            let outcome = match output {
                Ok(output) => {
                    eprint!("{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
                    Outcome::of(output.status)
                }
                Err(error) => {
                    eprintln!("error: start the command: {error}");
                    Outcome::Failed
                }
            };
            self.stages.push((format!("{name} (in the background)"), outcome, took));
        }
    }

    /// Returns whether a stage has failed, for commands whose later stages depend on it.
    pub fn has_failed(&self) -> bool {
        self.stages.iter().any(|(_, outcome, _)| *outcome == Outcome::Failed)
    }

    /// Returns the sum of the stages' durations.
    pub fn duration(&self) -> Duration {
        self.stages.iter().map(|(_, _, took)| *took).sum()
    }

    /// Prints the summary, and returns true if nothing failed.
    pub fn finish(self) -> bool {
        let mut summary = String::new();
        for (name, outcome, took) in &self.stages {
            let (word, reason) = match outcome {
                Outcome::Passed => ("passed", String::new()),
                Outcome::Failed => ("FAILED", String::new()),
                Outcome::Skipped(reason) => ("skipped", format!("  ({reason})")),
            };
            summary += &format!("{word:>8} {:>7.1}s  {name}{reason}\n", took.as_secs_f64());
        }
        if let Ok(skips) = std::fs::read_to_string(workspace::skip_log()) {
            summary.extend(skips.lines().flat_map(|skip| ["skipped ", skip, "\n"]));
            let _ = std::fs::remove_file(workspace::skip_log());
        }
        summary.extend(self.notes.iter().flat_map(|note| [note.as_str(), "\n"]));
        eprint!("== {} summary\n{summary}", self.verb);
        save_summary(&summary);
        !self.has_failed()
    }
}

/// Writes the file that `--summary` names, if any.
pub fn save_summary(summary: &str) {
    if let Some(path) = SUMMARY_FILE.get()
        && let Err(error) = std::fs::write(path, summary)
    {
        eprintln!("warning: write {}: {error}", path.display());
    }
}

/// Runs `command` with inherited output. Its exit code is the outcome.
pub fn run(command: &mut Command) -> Result<Outcome> {
    eprintln!("$ {}", line_of(command));
    let status = command
        .status()
        .with_context(|| format!("start {}", command.get_program().display()))?;
    Ok(Outcome::of(status))
}

/// Runs `command`, and fails with its command line unless it succeeds.
pub fn must(command: &mut Command) -> Result<()> {
    match run(command)? {
        Outcome::Passed => Ok(()),
        _ => anyhow::bail!("failed: {}", line_of(command)),
    }
}

/// Runs `command` and returns its standard output. If it fails, the error includes its standard error.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("start {}", command.get_program().display()))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "failed: {}\n{}", line_of(command), stderr.trim_end());
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns `command` at the lowest priority.
fn idle(command: &Command) -> Command {
    let mut nice = Command::new("nice");
    nice.args(["-n", "19"]).arg(command.get_program()).args(command.get_args());
    nice.current_dir(command.get_current_dir().unwrap_or(workspace::root()));
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => nice.env(name, value),
            None => nice.env_remove(name),
        };
    }
    nice
}

/// Formats a command line for display.
pub fn line_of(command: &Command) -> String {
    let program = std::path::Path::new(command.get_program());
    let program = program.file_name().unwrap_or(program.as_os_str());
    let words = std::iter::once(program).chain(command.get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    // A command that includes the slow tests ends with one of these for each other ignored test.
    match (line.split_once(" --skip "), line.matches(" --skip ").count()) {
        (Some((start, _)), count @ 10..) => format!("{start} (and {count} times --skip)"),
        _ => line,
    }
}

#[allow(clippy::disallowed_methods)] // a tool outside the database, kept free of its crates so that it builds in seconds
pub fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failed_stage_fails_the_verb_and_the_rest_still_runs() {
        let mut report = Report::new("check");
        report.command("false", &mut Command::new("false"));
        let mut ran = false;
        report.stage("after", || {
            ran = true;
            Ok(Outcome::Skipped("for the test".into()))
        });
        assert!(ran);
        assert!(!report.finish());
    }

    #[test]
    fn a_missing_program_is_a_failed_stage_not_a_panic() {
        let mut report = Report::new("check");
        report.command("missing", &mut Command::new("no-such-program-anywhere"));
        assert!(!report.finish());
    }

    #[test]
    fn a_background_stage_keeps_its_environment_and_can_fail_the_command() {
        let passes = |value: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", "test \"$ANSWER\" = yes"]).env("ANSWER", value);
            let mut report = Report::new("check");
            report.with_background(vec![("answer", command)], |report| {
                report.command("true", &mut Command::new("true"))
            });
            report.finish()
        };
        assert!(passes("yes"));
        assert!(!passes("no"));
    }

    #[test]
    fn only_unexpected_skips_fail() {
        let passes = |expected_skips| {
            let mut report = Report {
                expected_skips,
                ..Report::new("check")
            };
            report.stage("advisories", || Ok(Outcome::Skipped("for the test".into())));
            report.command("true", &mut Command::new("true"));
            report.finish()
        };
        assert!(passes(ExpectedSkips::default()));
        assert!(passes(ExpectedSkips::only("advisories")));
        assert!(!passes(ExpectedSkips::only("io-uring")));
    }
}
