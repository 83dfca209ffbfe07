//! Runs of `ferrite ctl`: a [`Call`] ends by itself, and a [`Follower`] runs under a supervisor.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::NamedTempFile;
use testkit::Process;
use testkit::process::log_tail;

use super::TIMEOUT;

/// How many of the last lines of each output stream a report shows.
const LINES_REPORTED: usize = 16;

pub struct Call {
    process: Process,
    stdout: NamedTempFile,
    stderr: NamedTempFile,
    is_killed: bool,
}

pub struct Outcome {
    pub status: ExitStatus,
    /// The objects that `--json` has printed.
    pub rows: Vec<Value>,
    pub stderr: String,
}

pub struct Follower {
    name: String,
    command: Command,
    log_dir: PathBuf,
    process: Option<Process>,
    /// The supervisor keeps it running.
    is_on: bool,
    /// It may exit 0 by itself, as in a switchover. The supervisor starts it again all the same.
    pub may_finish: bool,
}

impl Call {
    pub fn start(mut command: Command) -> Result<Call> {
        let (stdout, stderr) = (NamedTempFile::new()?, NamedTempFile::new()?);
        command.stdin(Stdio::null()).stdout(stdout.reopen()?).stderr(stderr.reopen()?);
        Ok(Call {
            process: Process::spawn("the command", &mut command)?,
            stdout,
            stderr,
            is_killed: false,
        })
    }

    pub fn ends_within(&mut self, time: Duration) -> bool {
        self.process.wait(time).is_ok()
    }

    pub fn kill(&mut self) {
        self.process.kill();
        self.is_killed = true;
    }

    /// Fails if the command hangs or crashes.
    pub fn finish(mut self) -> Result<Outcome> {
        let status = self.process.wait(TIMEOUT);
        let (stdout, stderr) = (read(self.stdout.path())?, read(self.stderr.path())?);
        let outcome = Outcome {
            status: status.with_context(|| format!("the command hangs after printing:\n{stdout}{stderr}"))?,
            rows: stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect(),
            stderr,
        };
        let is_orderly = matches!(outcome.status.code(), Some(0..=2));
        ensure!(is_orderly || self.is_killed, "the command has crashed: {outcome}");
        Ok(outcome)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.status)?;
        let stdout = Vec::from_iter(self.rows.iter().map(Value::to_string));
        let stderr = Vec::from_iter(self.stderr.lines().map(str::to_owned));
        for lines in [stdout, stderr] {
            for line in &lines[lines.len().saturating_sub(LINES_REPORTED)..] {
                write!(f, "\n            | {line}")?;
            }
        }
        Ok(())
    }
}

impl Follower {
    /// Does not start the command.
    pub fn new(name: &str, command: Command, log_dir: &Path) -> Follower {
        Follower {
            name: name.to_owned(),
            command,
            log_dir: log_dir.to_owned(),
            process: None,
            is_on: false,
            may_finish: false,
        }
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }

    pub fn start(&mut self) -> Result<()> {
        self.is_on = true;
        self.supervise()
    }

    /// Starts the command again if it was killed or has reported an error. Any other exit is a crash.
    pub fn supervise(&mut self) -> Result<()> {
        if let Some(process) = &mut self.process {
            let Some(status) = process.try_wait()? else { return Ok(()) };
            ensure!(
                status.code() == Some(2) || (self.may_finish && status.success()),
                "a follower has ended ({status}); {}",
                self.describe()
            );
        }
        if self.is_on {
            self.process = Some(Process::start(&self.name, &mut self.command, &self.log_dir)?);
        }
        Ok(())
    }

    /// Sends SIGKILL. The supervisor starts it again.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGKILL, and leaves it stopped.
    pub fn abandon(&mut self) {
        self.is_on = false;
        self.kill();
    }

    /// Sends SIGTERM, and returns whether the command has exited 0.
    pub fn stop(&mut self) -> Result<bool> {
        self.is_on = false;
        let Some(mut process) = self.process.take() else {
            return Ok(false);
        };
        process.signal(Signal::TERM)?;
        Ok(process.wait(TIMEOUT).with_context(|| self.describe())?.success())
    }

    pub fn while_paused<T>(&self, work: impl FnOnce() -> T) -> Result<T> {
        self.process.iter().try_for_each(Process::pause)?;
        let result = work();
        self.process.iter().try_for_each(Process::resume)?;
        Ok(result)
    }

    pub fn describe(&self) -> String {
        let log = Process::log_path(&self.name, &self.log_dir);
        format!("{} ends with:\n{}", log.display(), log_tail(&log))
    }
}

fn read(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}
