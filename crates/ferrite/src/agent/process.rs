//! Starts each worker as a child process, and copies its output to the agent's log.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use proto::ferrite_agent::Assignment;
use recovery::agent::{Launcher, Process};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStderr, Command};
use tracing::{Instrument, info, info_span, warn};

use super::credentials::Credentials;

/// A longer line of a worker's output is split.
const LINE_BYTES_MAX: u64 = 16 << 10;

pub struct ChildLauncher<'a> {
    /// Found at the start, because an upgrade replaces the file.
    pub program: PathBuf,
    pub config: &'a Path,
    pub credentials: &'a Credentials,
}

pub struct ChildProcess(Child);

impl Launcher for ChildLauncher<'_> {
    type Process = ChildProcess;

    fn launch(&self, id: u64, assignment: &Assignment) -> io::Result<ChildProcess> {
        let mut command = Command::new(&self.program);
        command.args(["agent", "--run", &id.to_string(), "--config"]).arg(self.config);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        // In a group of its own, the worker does not get a terminal's Ctrl-C in addition to the agent's signal.
        let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
        let task = assignment.run.as_ref().map(|run| run.kind().name());
        let span = info_span!("run", id, schedule = assignment.schedule, task);
        info!(parent: &span, pid = child.id(), "worker started");
        // The worker stops when its input is closed, so it does not outlive a killed agent.
        let input = self.credentials.send_to(child.stdin.take().expect("it is piped"));
        let output = log_output(child.stderr.take().expect("it is piped")).instrument(span);
        tokio::spawn(async move {
            tokio::select! {
                never = input => match never {},
                () = output => {}
            }
        });
        Ok(ChildProcess(child))
    }
}

impl Process for ChildProcess {
    fn exit(&mut self) -> Option<String> {
        let status = self.0.try_wait().transpose()?;
        Some(status.map_or_else(|error| error.to_string(), |status| status.to_string()))
    }

    fn stop(&mut self) {
        if let Some(pid) = self.0.id().and_then(|id| Pid::from_raw(id as i32)) {
            let _has_exited = kill_process(pid, Signal::TERM);
        }
    }

    fn kill(&mut self) {
        let _has_exited = self.0.start_kill();
    }
}

async fn log_output(output: ChildStderr) {
    let (mut output, mut line) = (BufReader::new(output), Vec::new());
    while (&mut output)
        .take(LINE_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .await
        .is_ok_and(|bytes| bytes > 0)
    {
        let text = backup::redact_urls(String::from_utf8_lossy(&line).trim_end());
        let text = pd_server::jobs::without_keys(&text);
        match text.strip_prefix("warning: ") {
            Some(text) => warn!("{text}"),
            None => info!("{text}"),
        }
        line.clear();
    }
}
