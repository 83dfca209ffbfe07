//! [`Crew`]: the two agents of a cluster, and the ways to kill and pause them.

use std::path::Path;

use anyhow::{Context, Result};
use rustix::process::Signal;
use test_cluster::Agent;

use crate::chaos::recovery::site::Site;

/// The name of each crew's only schedule.
pub const SCHEDULE: &str = "model";

pub struct Crew {
    /// Each has its index as its name.
    pub agents: Vec<Agent>,
    /// It has their configurations and their logs.
    pub dir: String,
    endpoint: String,
    config: String,
}

impl Crew {
    /// `places` is the TOML text of their destinations and sources.
    pub fn start(site: &Site, dir: String, places: &str) -> Result<Crew> {
        std::fs::create_dir_all(&dir)?;
        let mut crew = Crew {
            agents: Vec::new(),
            dir,
            endpoint: site.endpoint.clone(),
            config: site.tls_options() + places,
        };
        crew.agents = vec![crew.start_agent(0)?, crew.start_agent(1)?];
        Ok(crew)
    }

    /// By `manner`, kills an agent's workers, the agent alone, or both, or stops it. The agent starts again at once.
    pub fn kill(&mut self, victim: usize, manner: usize) -> Result<()> {
        if manner == 0 {
            self.agents[victim].signal_workers(Signal::KILL);
            return Ok(());
        }
        let mut agent = self.agents.remove(victim);
        match manner {
            1 => agent.process.kill(),
            2 => drop(agent),
            _ => agent.stop()?,
        }
        self.agents.insert(victim, self.start_agent(victim)?);
        Ok(())
    }

    pub fn kill_workers(&self) {
        self.agents.iter().for_each(|agent| agent.signal_workers(Signal::KILL));
    }

    /// By `manner`, pauses an agent's workers, the agent alone, or both, until [`Crew::resume`].
    pub fn pause(&self, victim: usize, manner: usize) -> Result<()> {
        if manner != 0 {
            self.agents[victim].process.pause()?;
        }
        if manner != 1 {
            self.agents[victim].signal_workers(Signal::STOP);
        }
        Ok(())
    }

    /// Fails if an agent has exited.
    pub fn resume(&mut self) -> Result<()> {
        self.agents.iter_mut().try_for_each(|agent| {
            agent.process.check_alive()?;
            agent.signal_workers(Signal::CONT);
            agent.process.resume()
        })
    }

    pub fn stop(mut self) -> Result<()> {
        self.resume()?;
        self.agents.into_iter().try_for_each(Agent::stop)
    }

    fn start_agent(&self, index: usize) -> Result<Agent> {
        let endpoints = std::slice::from_ref(&self.endpoint);
        Agent::start(&index.to_string(), Path::new(&self.dir), endpoints, &self.config)
    }
}

/// Returns the index of the agent that runs a task now.
pub fn runner(site: &Site, task: &str) -> Result<usize> {
    let runs = site.rows(&format!("backup schedule history {SCHEDULE}"))?;
    let run = runs.iter().find(|run| run["task"] == task && run["state"] == "running");
    let name = run.and_then(|run| run["agent"].as_str());
    Ok(name.with_context(|| format!("the runs are {runs:?}"))?.parse()?)
}
