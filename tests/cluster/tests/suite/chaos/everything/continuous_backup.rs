//! A continuous backup of a range, which follows it through all faults. In the end, it must restore earlier states of the model.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{MonoTime, Ts};
use rand::rngs::StdRng;
use serde_json::Value;
use tokio::process::{Child, Command};

use super::table::{Table, if_available};
use super::{RECOVERY_TIMEOUT, RETRY_INTERVAL, Run, Workload};
use crate::chaos::model::{Kind, Model};

const DIRECTORY: &str = "continuous";
const JOB_KIND: &str = "continuous-backup";

pub struct ContinuousBackup {
    prefix: &'static str,
    tables: [Table; 2],
    follower: Option<Child>,
    /// Timestamps with the tables' state at each, oldest first.
    states: Vec<(Ts, [Model; 2])>,
}

impl ContinuousBackup {
    pub fn new(prefix: &'static str) -> ContinuousBackup {
        ContinuousBackup {
            prefix,
            tables: [Kind::Raw, Kind::Txn].map(|kind| Table::new(kind, prefix)),
            follower: None,
            states: Vec::new(),
        }
    }

    /// Starts the follower unless it runs. It exits if the cluster is unavailable at its start.
    fn supervise(&mut self, run: &Run) -> Result<()> {
        if let Some(follower) = &mut self.follower {
            let Some(status) = follower.try_wait()? else { return Ok(()) };
            ensure!(status.code() == Some(2), "the follower has crashed: {status}");
        }
        let to = run.path(DIRECTORY);
        let args = run.in_keyspace(&["backup", "follow", "--to", &to, "--prefix", self.prefix, "--interval", "1s"]);
        let mut command = Command::new(test_cluster::ferrite());
        command.args(["ctl", "--pd-addr", &run.endpoints]).args(run.with_key(&args));
        self.follower = Some(command.stdin(Stdio::null()).kill_on_drop(true).spawn()?);
        Ok(())
    }

    /// Returns the start of the latest window, once that includes the current time. Records the state at that time.
    async fn catch_up(&mut self, run: &Run) -> Result<Ts> {
        let (deadline, mut goal) = (MonoTime::now() + RECOVERY_TIMEOUT, None);
        loop {
            self.supervise(run)?;
            let listed = rows(run, &run.with_key(&["backup", "list", &run.path(DIRECTORY)])).await?;
            let window = listed.iter().rfind(|row| row["state"] == "window");
            let bound = |name| window.and_then(|window| window[name].as_u64()).map(Ts);
            if let Some((from, to)) = bound("from_ts").zip(bound("to_ts")) {
                match goal {
                    Some(goal) if (from..=to).contains(&goal) => return Ok(from),
                    Some(goal) if goal > to => {}
                    _ => goal = self.record_state(run).await?,
                }
            }
            ensure!(MonoTime::now() < deadline, "the follower does not catch up: {listed:?}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn record_state(&mut self, run: &Run) -> Result<Option<Ts>> {
        let now = if_available(run.txn.timestamp().await)?;
        let models = self.tables.each_ref().map(|table| table.model.clone());
        self.states.extend(now.map(|now| (now, models)));
        Ok(now)
    }

    /// Ends the continuous backup, which `ferrite ctl status` would otherwise report as stopped.
    async fn end(&mut self, run: &Run) -> Result<()> {
        let mut follower = self.follower.take().context("the follower was never started")?;
        let pid = follower.id().and_then(|id| rustix::process::Pid::from_raw(id as i32));
        rustix::process::kill_process(pid.context("the follower has exited")?, rustix::process::Signal::TERM)?;
        follower.wait().await?;
        let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
        loop {
            // The list is empty if the command fails. Otherwise it has at least the base backup.
            let jobs = rows(run, &["job"]).await?;
            match jobs
                .iter()
                .find(|job| job["kind"] == JOB_KIND)
                .and_then(|job| job["id"].as_str())
            {
                Some(id) => drop(run.ctl(&["job", "remove", id, "--yes"]).await?),
                None if jobs.is_empty() => {}
                None => return Ok(()),
            }
            ensure!(MonoTime::now() < deadline, "the job cannot be forgotten: {jobs:?}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Workload for ContinuousBackup {
    const PAUSE: Duration = Duration::from_millis(800);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        self.supervise(run)?;
        for table in &mut self.tables {
            table.write(run, random).await?;
        }
        self.record_state(run).await.map(drop)
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        let start = self.catch_up(run).await?;
        self.end(run).await?;
        self.states.retain(|(ts, _)| *ts >= start);
        let (from, count) = (run.path(DIRECTORY), self.states.len());
        for (ts, models) in [&self.states[count / 2], &self.states[count - 1]] {
            let time = ts.to_string();
            let restore = ["restore", "--from", &from, "--to-time", &time, "--yes", "--allow=empty"];
            run.ctl_until_success(&run.with_key(&restore)).await?;
            run.record("restore to a time");
            for (table, model) in self.tables.iter_mut().zip(models) {
                table.model.on_restore(model);
                table.verify(run).await.with_context(|| format!("after restoring {ts}"))?;
            }
        }
        Ok(())
    }
}

async fn rows(run: &Run, args: &[&str]) -> Result<Vec<Value>> {
    Ok(test_cluster::rows(&run.ctl(args).await?))
}
