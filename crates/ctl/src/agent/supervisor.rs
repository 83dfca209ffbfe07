//! The agent's main process: claims runs, and starts, stops and reaps their workers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base::MonoTime;
use proto::ferrite_agent::{Agent, Assignment, Outcome, Report};
use recovery::schedules::Link;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStderr, Command};
use tracing::{Instrument, Span, info, info_span, warn};

use super::config::Config;
use super::credentials::Credentials;
use super::{AgentArgs, stop_signal, worker};
use crate::backups::failures::describe;

/// A worker that was told to stop is killed after this long.
const KILL_TIMEOUT: Duration = worker::STOP_TIMEOUT.saturating_add(Duration::from_secs(5));
/// A longer line of a worker's output is split.
const LINE_BYTES_MAX: u64 = 16 << 10;

struct Supervisor<'a> {
    args: &'a AgentArgs,
    config: &'a Config,
    credentials: &'a Credentials,
    /// Found at the start, because an upgrade replaces the file.
    program: PathBuf,
    agent: Agent,
    link: Option<Link>,
    /// By the ID of the run. A worker stays until PD no longer has its run, so that no run starts twice.
    workers: BTreeMap<u64, Worker>,
}

struct Worker {
    child: Child,
    span: Span,
    stopped: Option<MonoTime>,
}

pub async fn run(args: &AgentArgs, config: &Config, agent: Agent) -> Result<()> {
    let (stop, credentials) = (stop_signal()?, Credentials::load(config)?);
    info!(name = agent.name, pd_addr = config.agent.pd_addr.join(","), "agent started");
    let mut supervisor = Supervisor {
        args,
        config,
        credentials: &credentials,
        program: std::env::current_exe().context("find the agent's program")?,
        agent,
        link: None,
        workers: BTreeMap::new(),
    };
    tokio::select! {
        () = supervisor.serve() => {}
        never = credentials.follow_files(config, args.timings.job_renewal) => match never {},
        () = stop => {}
    }
    supervisor.shut_down().await;
    info!("agent stopped");
    Ok(())
}

impl Supervisor<'_> {
    /// Never returns. The workers continue while PD is unavailable.
    async fn serve(&mut self) {
        let mut was_connected = None;
        loop {
            let outcome = self.heartbeat().await;
            if was_connected.replace(outcome.is_ok()) != Some(outcome.is_ok()) {
                match &outcome {
                    Ok(()) => info!("registered with PD"),
                    Err(error) => warn!(error = format!("{error:#}"), "cannot claim tasks; retrying"),
                }
            }
            tokio::time::sleep(self.args.timings.job_renewal).await;
        }
    }

    /// A failure drops the link, so the next call finds a PD that was rebuilt, and uses renewed certificates.
    async fn heartbeat(&mut self) -> Result<()> {
        let link = match self.link.take() {
            Some(link) => link,
            None => Link::connect(&crate::site(&self.config.connection()?)).await?,
        };
        if self.agent.id == 0 {
            self.agent.id = link.pd().timestamp().await?.0;
        }
        let assignments = link.claim(&self.agent).await?;
        let assigned = BTreeMap::from_iter(assignments.iter().filter_map(|one| Some((one.run.as_ref()?.id, one))));
        self.workers.retain(|id, worker| assigned.contains_key(id) || !worker.stop());
        for (id, assignment) in assigned {
            // PD ignores this if the worker has reported a result meanwhile.
            if let Err(error) = self.keep_running(id, assignment) {
                link.report(&Report::failed(id, describe(&error))).await?;
            }
        }
        self.link = Some(link);
        Ok(())
    }

    /// Starts the run's worker. Fails if it has exited.
    fn keep_running(&mut self, id: u64, assignment: &Assignment) -> Result<()> {
        if let Some(worker) = self.workers.get_mut(&id) {
            return match worker.child.try_wait()? {
                Some(status) => bail!("its process has ended with {status}; see the agent's log"),
                None => Ok(()),
            };
        }
        let mut command = Command::new(&self.program);
        command
            .args(["agent", "--run", &id.to_string(), "--config"])
            .arg(&self.args.config);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        // In a group of its own, the worker does not get a terminal's Ctrl-C in addition to the agent's signal.
        let mut child = command
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start its process")?;
        let task = assignment.run.as_ref().map(|run| run.kind().name());
        let span = info_span!("run", id, schedule = assignment.schedule, task);
        info!(parent: &span, pid = child.id(), "worker started");
        // The worker stops when its input is closed, so it does not outlive a killed agent.
        let input = self.credentials.send_to(child.stdin.take().expect("it is piped"));
        let output = log_output(child.stderr.take().expect("it is piped")).instrument(span.clone());
        tokio::spawn(async move {
            tokio::select! {
                never = input => match never {},
                () = output => {}
            }
        });
        let worker = Worker {
            child,
            span,
            stopped: None,
        };
        self.workers.insert(id, worker);
        Ok(())
    }

    /// Stops the workers, which hand their tasks back, and leaves the list of agents.
    async fn shut_down(mut self) {
        self.workers.retain(|_, worker| !worker.stop());
        let exits = futures::future::join_all(self.workers.values_mut().map(|worker| worker.child.wait()));
        let _killed_when_dropped = tokio::time::timeout(KILL_TIMEOUT, exits).await;
        self.agent.places.clear();
        let leave = async {
            let link = Link::connect(&crate::site(&self.config.connection()?)).await?;
            // Such as a worker that the signal has ended before it could handle it.
            for run in link
                .claim(&self.agent)
                .await?
                .into_iter()
                .filter_map(|assignment| assignment.run)
            {
                link.report(&Report::new(run.id, Outcome::Stopped)).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = leave.await {
            warn!(error = format!("{error:#}"), "cannot tell PD that the agent stops");
        }
    }
}

impl Worker {
    /// Asks the worker to stop, and kills it if it was asked long ago. Returns true once it has exited.
    fn stop(&mut self) -> bool {
        if !matches!(self.child.try_wait(), Ok(None)) {
            return true;
        }
        let signal = match self.stopped {
            None => Signal::TERM,
            Some(asked) if MonoTime::now().since(asked) < KILL_TIMEOUT => return false,
            Some(_) => {
                warn!(parent: &self.span, "killing a worker that does not stop");
                Signal::KILL
            }
        };
        self.stopped = Some(MonoTime::now());
        if let Some(pid) = self.child.id().and_then(|id| Pid::from_raw(id as i32)) {
            let _has_exited = kill_process(pid, signal);
        }
        false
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
