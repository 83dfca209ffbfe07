//! [`Coordinator`]: a running `ferrite ctl` or `ferrite agent`, and what it and its workers use.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::counts::{Count, Counts, Meter};
use crate::database::Database;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const TICK_MS: f64 = 10.0;

pub struct Coordinator {
    child: Child,
    pid: u32,
    errors: File,
}

impl Coordinator {
    pub fn start(mut command: Command) -> Result<Coordinator> {
        let errors = tempfile::tempfile()?;
        let child = command.stdout(Stdio::null()).stderr(errors.try_clone()?).spawn()?;
        let pid = child.id().context("no process ID")?;
        Ok(Coordinator { child, pid, errors })
    }

    /// Measures a command of `ctl`, which must succeed.
    pub async fn run(database: &Database, line: &str) -> Result<Counts> {
        let meter = Meter::start(database)?;
        let command = Coordinator::start(database.ctl_command(line)?)?;
        let counts = sample(database, meter, command.pid, command.wait()).await;
        counts.with_context(|| format!("ctl {line}"))
    }

    /// Measures the servers and this process while `work` runs.
    pub async fn during(&mut self, database: &Database, work: impl Future<Output = Result<()>>) -> Result<Counts> {
        let counts = sample(database, Meter::start(database)?, self.pid, work).await;
        counts.with_context(|| self.printed())
    }

    /// Asks the process to stop, which must succeed.
    pub async fn stop(self) -> Result<()> {
        kill_process(Pid::from_raw(self.pid as i32).context("no process ID")?, Signal::TERM)?;
        self.wait().await
    }

    async fn wait(mut self) -> Result<()> {
        let status = self.child.wait().await?;
        ensure!(status.success(), "{status}: {}", self.printed());
        Ok(())
    }

    fn printed(&mut self) -> String {
        let mut text = String::new();
        let read = self.errors.rewind().and_then(|()| self.errors.read_to_string(&mut text));
        read.map_or_else(|error| error.to_string(), |_| text)
    }
}

async fn sample(database: &Database, meter: Meter, pid: u32, work: impl Future<Output = Result<()>>) -> Result<Counts> {
    let first = usage(pid).unwrap_or_default();
    let (mut most, mut work) = (first, Box::pin(work));
    loop {
        let outcome = tokio::time::timeout(SAMPLE_INTERVAL, &mut work).await;
        let now = usage(pid).unwrap_or_default();
        (most.cpu_ms, most.mib) = (most.cpu_ms.max(now.cpu_ms), most.mib.max(now.mib));
        if let Ok(outcome) = outcome {
            break outcome?;
        }
    }
    let counts = meter.finish(database)?;
    Ok(counts
        .with(Count::JobCpu, most.cpu_ms - first.cpu_ms)
        .with(Count::JobMemory, most.mib))
}

#[derive(Clone, Copy, Default)]
struct Usage {
    cpu_ms: f64,
    /// Without the program's own pages.
    mib: f64,
}

/// Includes the descendants. Returns `None` if the process has ended.
fn usage(pid: u32) -> Option<Usage> {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
    let (stat, status) = (read("stat")?, read("status")?);
    // Fields 14 to 17 are the user and system time of the process, and of the children that have ended.
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix(" kB"))?;
    let mut sum = Usage {
        cpu_ms: TICK_MS * ticks.map(|ticks| ticks.parse::<f64>().ok()).sum::<Option<f64>>()?,
        mib: kib.trim().parse::<f64>().ok()? / 1024.0,
    };
    for thread in fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace().filter_map(|child| usage(child.parse().ok()?)) {
            (sum.cpu_ms, sum.mib) = (sum.cpu_ms + child.cpu_ms, sum.mib + child.mib);
        }
    }
    Some(sum)
}
