//! [`Agent`]: a `ferrite agent` process and its workers.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use testkit::Process;

use crate::{TIMEOUT, ferrite};

/// It has the short timings. Dropping it kills the agent and its workers, like the loss of their machine.
pub struct Agent {
    pub process: Process,
    log: PathBuf,
}

impl Agent {
    /// Writes `NAME.toml` and `NAME.log` in `dir`. The TOML text `config` continues the section `[agent]`.
    pub fn start(name: &str, dir: &Path, endpoints: &[String], config: &str) -> Result<Agent> {
        let file = dir.join(format!("{name}.toml"));
        std::fs::write(&file, format!("[agent]\nname = {name:?}\npd-addr = {endpoints:?}\n{config}"))?;
        let mut command = Command::new(ferrite());
        command
            .env_clear()
            .env("FERRITE_TEST_TIMINGS", "short")
            .args(["agent", "--config"])
            .arg(file);
        let (process, log) = (Process::start(name, &mut command, dir)?, Process::log_path(name, dir));
        Ok(Agent { process, log })
    }

    /// Sends SIGTERM, and requires a clean exit.
    pub fn stop(mut self) -> Result<()> {
        self.process.signal(Signal::TERM)?;
        let status = self.process.wait(TIMEOUT)?;
        ensure!(status.success(), "the agent exited with {status}:\n{}", self.log());
        Ok(())
    }

    pub fn signal_workers(&self, signal: Signal) {
        for worker in self.workers() {
            let _has_exited = kill_process(worker, signal);
        }
    }

    /// Returns the log, which includes the workers' output.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns what any user of the machine can read: the command lines of the agent and its workers.
    pub fn command_lines(&self) -> Vec<String> {
        let read = |pid: Pid| std::fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).ok();
        self.workers()
            .into_iter()
            .chain([self.process.pid()])
            .filter_map(read)
            .collect()
    }

    fn workers(&self) -> Vec<Pid> {
        let all = platform::process::list().unwrap_or_default();
        let children = all.iter().filter(|process| process.parent == self.process.id() as i32);
        children.filter_map(|child| Pid::from_raw(child.id)).collect()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // This fails once the agent has exited, when its ID may belong to another process.
        if self.process.signal(Signal::STOP).is_ok() {
            self.signal_workers(Signal::KILL);
        }
    }
}
