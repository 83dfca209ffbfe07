//! [`Supervisor`]: claims runs, and starts, stops and reaps their workers.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use base::log::chain;
use base::{MonoTime, runtime};
use proto::ferrite_agent::{Agent, Assignment, Outcome, Report};
use tracing::{info, warn};

use super::{Error, Result, worker};
use crate::Site;
use crate::follower::Stop;
use crate::schedules::{self, Link};

/// A worker that was asked to stop is killed after this long.
const KILL_TIMEOUT: Duration = worker::STOP_TIMEOUT.saturating_add(Duration::from_secs(5));
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts workers, each of which can fail on its own.
pub trait Launcher {
    type Process: Process;

    /// Starts the [`Worker`](super::Worker) of a run.
    fn launch(&self, run_id: u64, assignment: &Assignment) -> io::Result<Self::Process>;
}

/// A worker that was started.
pub trait Process {
    /// Describes how it has ended. Returns `None` while it runs.
    fn exit(&mut self) -> Option<String>;
    /// Requests the worker's [`Stop`].
    fn stop(&mut self);
    fn kill(&mut self);
}

pub struct Supervisor<'a, L> {
    pub site: &'a Site,
    /// It gets its ID from PD.
    pub agent: Agent,
    pub launcher: &'a L,
    pub stop: &'a Stop,
}

/// By the ID of the run. A worker stays until PD no longer has its run, so that no run starts twice.
type Workers<P> = BTreeMap<u64, Supervised<P>>;

struct Supervised<P> {
    process: P,
    stopped: Option<MonoTime>,
}

impl<L: Launcher> Supervisor<'_, L> {
    /// Runs until it is stopped. It then stops the workers, which hand their tasks back, and leaves the list of agents.
    pub async fn run(mut self) {
        info!(
            name = self.agent.name,
            pd_addr = self.site.endpoints.join(","),
            "agent started"
        );
        let (stop, mut workers) = (self.stop, Workers::new());
        tokio::select! {
            biased;
            () = stop.requested() => {}
            never = self.serve(&mut workers) => match never {},
        }
        let deadline = runtime::now() + KILL_TIMEOUT;
        while !workers.is_empty() && runtime::now() < deadline {
            workers.retain(|id, worker| !worker.stop(*id));
            runtime::sleep(EXIT_POLL_INTERVAL).await;
        }
        workers.values_mut().for_each(|worker| worker.process.kill());
        if let Err(error) = self.leave().await {
            warn!(error = %chain(&error), "cannot notify PD that the agent stops");
        }
        info!("agent stopped");
    }

    /// The workers continue while PD is unavailable.
    async fn serve(&mut self, workers: &mut Workers<L::Process>) -> Infallible {
        let (mut link, mut was_connected) = (None, None);
        loop {
            let outcome = self.heartbeat(link, workers).await;
            if was_connected.replace(outcome.is_ok()) != Some(outcome.is_ok()) {
                match &outcome {
                    Ok(_) => info!("registered with PD"),
                    Err(error) => warn!(error = %chain(error), "cannot claim tasks; retrying"),
                }
            }
            link = outcome.ok();
            runtime::sleep(self.site.timings.job_renewal).await;
        }
    }

    /// A failure drops the link, so the next call finds a PD that was rebuilt, and uses renewed certificates.
    async fn heartbeat(&mut self, link: Option<Link>, workers: &mut Workers<L::Process>) -> schedules::Result<Link> {
        let link = match link {
            Some(link) => link,
            None => Link::connect(self.site).await?,
        };
        if self.agent.id == 0 {
            self.agent.id = link.pd().timestamp().await?.0;
        }
        let assignments = link.claim(&self.agent).await?;
        let assigned = BTreeMap::from_iter(assignments.iter().filter_map(|one| Some((one.run.as_ref()?.id, one))));
        workers.retain(|id, worker| assigned.contains_key(id) || !worker.stop(*id));
        for (id, assignment) in assigned {
            // PD ignores this if the worker has reported a result meanwhile.
            if let Err(error) = self.keep_running(workers, id, assignment) {
                link.report(&error.report(id)).await?;
            }
        }
        Ok(link)
    }

    /// Starts the run's worker. Fails if it has exited.
    fn keep_running(&self, workers: &mut Workers<L::Process>, id: u64, assignment: &Assignment) -> Result<()> {
        match workers.entry(id) {
            Entry::Occupied(worker) => worker.into_mut().process.exit().map(Error::Exited).map_or(Ok(()), Err),
            Entry::Vacant(slot) => {
                let process = self.launcher.launch(id, assignment).map_err(Error::Launch)?;
                slot.insert(Supervised { process, stopped: None });
                Ok(())
            }
        }
    }

    async fn leave(&mut self) -> schedules::Result<()> {
        self.agent.places.clear();
        let link = Link::connect(self.site).await?;
        // Such as that of a worker which has ended before it could handle the request to stop.
        let remaining = link.claim(&self.agent).await?;
        for run in remaining.into_iter().filter_map(|assignment| assignment.run) {
            link.report(&Report::new(run.id, Outcome::Stopped)).await?;
        }
        Ok(())
    }
}

impl<P: Process> Supervised<P> {
    /// Asks the worker to stop, and kills it if it was asked long ago. Returns true once it has exited.
    fn stop(&mut self, run_id: u64) -> bool {
        if self.process.exit().is_some() {
            return true;
        }
        match self.stopped {
            None => self.process.stop(),
            Some(asked) if runtime::now().since(asked) < KILL_TIMEOUT => return false,
            Some(_) => {
                warn!(run_id, "killing a worker that does not stop");
                self.process.kill();
            }
        }
        self.stopped = Some(runtime::now());
        false
    }
}
