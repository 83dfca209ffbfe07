//! Probes of servers, and who is on the ring. A server fails after some failures in a row, of requests or probes, and comes back only after
//! probes succeeded: never blindly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;

use super::Control;
use crate::config::Protocol;
use crate::conn::Fault;
use crate::link::Link;
use crate::topology::{NodeInfo, PoolPlan, Topology};

/// The outcome of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The server answered after this time.
    Passed(Duration),
    /// The server is running but returned an error, for example because it has too many clients.
    Rejected,
    /// The connection failed or timed out.
    Unreachable,
}

impl Probe {
    /// The duration of a probe that passed.
    pub fn took(self) -> Option<Duration> {
        match self {
            Probe::Passed(took) => Some(took),
            Probe::Rejected | Probe::Unreachable => None,
        }
    }

    /// Returns true if this is a reason to fail requests at once. A pool without a request timeout waits instead.
    fn is_down(self, plan: &PoolPlan) -> bool {
        self == Probe::Unreachable && !plan.config.timeout_request.0.is_zero()
    }
}

/// What is known of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    pub is_out: bool,
    failures: u32,
    successes: u32,
    /// Duration of the last probe in microseconds.
    pub micros: u64,
}

impl Standing {
    /// Takes in a probe and what threads met since; true if the server went out or came back.
    pub fn judge(&mut self, probe: Option<Duration>, met: u32, failures_max: u32, successes_min: u32) -> bool {
        let was_out = self.is_out;
        match probe {
            Some(took) => {
                self.failures = 0;
                self.successes = self.successes.saturating_add(1);
                self.micros = took.as_micros() as u64;
            }
            None => {
                self.failures = self.failures.saturating_add(1);
                self.successes = 0;
            }
        }
        if self.is_out {
            self.is_out = self.successes < successes_min;
        } else if self.failures >= failures_max || met >= failures_max {
            self.is_out = true;
            self.successes = 0;
        }
        was_out != self.is_out
    }
}

/// Probes the servers of a ring.
pub async fn watch_ring(control: Arc<Control>, plan: Arc<PoolPlan>) {
    let config = &plan.config;
    let standing = |is_out| Standing {
        is_out,
        ..Standing::default()
    };
    let known = plan.topology.nodes.iter();
    let mut standings: BTreeMap<String, Standing> = known.map(|node| (node.addr.clone(), standing(!node.is_healthy))).collect();
    loop {
        let names = config.server_names();
        let probes = names.iter().map(|name| probe(&name.addr, &plan));
        let probes = futures::future::join_all(probes).await;
        let mut is_changed = false;
        for (name, outcome) in names.iter().zip(probes) {
            let standing = standings.entry(name.addr.clone()).or_default();
            let board = plan.health.of(&name.addr);
            let met = board.failures();
            if standing.judge(outcome.took(), met, config.eject_failures, config.probe_successes) {
                is_changed = true;
                let (pool, server, is_out) = (&config.name, &name.addr, standing.is_out);
                if is_out {
                    tracing::warn!(pool, server, is_out, "server is unhealthy");
                } else {
                    tracing::info!(pool, server, is_out, "server is healthy again");
                    board.succeeded();
                }
            }
            board.probed(standing.is_out && outcome.is_down(&plan));
        }
        if is_changed {
            let is_out = |addr: &str| standings.get(addr).is_some_and(|standing| standing.is_out);
            control.set_topology(&plan, Topology::ring(config, is_out));
        }
        tokio::time::sleep(config.probe_interval.0).await;
    }
}

/// Probes those servers of a cluster or of sentinels whose requests keep failing, so that further requests can fail at once.
pub async fn watch_failing(control: Arc<Control>, plan: Arc<PoolPlan>) {
    loop {
        let topology = control.topology(&plan);
        plan.health
            .forget_unprobed(|addr| topology.nodes.iter().any(|node| node.addr == addr));
        let probes = topology.nodes.iter().map(|node| probe_if_failing(node, &plan));
        futures::future::join_all(probes).await;
        tokio::time::sleep(plan.config.probe_interval.0).await;
    }
}

async fn probe_if_failing(node: &NodeInfo, plan: &PoolPlan) {
    let health = plan.health.of(&node.addr);
    let is_failing = health.is_down() || !node.is_healthy || health.failures() >= plan.config.eject_failures;
    health.probed(is_failing && probe(&node.addr, plan).await.is_down(plan));
}

/// Connects to a server and sends it a trivial request, within `timeout-connect`.
pub async fn probe(addr: &str, plan: &PoolPlan) -> Probe {
    let began = MonoTime::now();
    match tokio::time::timeout(plan.config.timeout_connect.0, ask(addr, plan)).await {
        Ok(Ok(())) => Probe::Passed(MonoTime::now().since(began)),
        Ok(Err(error)) if !error.is::<Fault>() => Probe::Rejected,
        _ => Probe::Unreachable,
    }
}

async fn ask(addr: &str, plan: &PoolPlan) -> anyhow::Result<()> {
    if plan.config.protocol == Protocol::Memcached {
        let mut link = Link::new(crate::conn::dial(addr, plan).await?);
        let line = link.line(b"version\r\n").await?;
        anyhow::ensure!(line.starts_with(b"VERSION"), "not a version");
        return Ok(());
    }
    let mut link = connect(addr, plan).await?;
    link.value(&[b"PING"]).await?;
    Ok(())
}

/// A connection to a server that speaks RESP, logged in.
pub async fn connect(addr: &str, plan: &PoolPlan) -> anyhow::Result<Link> {
    connect_as(&plan.config.server_user, &plan.config.server_password, addr, plan).await
}

/// The same as another user.
pub async fn connect_as(user: &str, password: &str, addr: &str, plan: &PoolPlan) -> anyhow::Result<Link> {
    let mut link = Link::new(crate::conn::dial(addr, plan).await?);
    let (user, password) = (user.as_bytes(), password.as_bytes());
    match (user.is_empty(), password.is_empty()) {
        (_, true) => {}
        (true, false) => drop(link.value(&[b"AUTH", password]).await?),
        (false, false) => drop(link.value(&[b"AUTH", user, password]).await?),
    }
    Ok(link)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_comes_back_only_after_probes() {
        let mut standing = Standing::default();
        let ok = Some(Duration::from_micros(50));
        assert!(!standing.judge(ok, 0, 3, 2));
        assert!(!standing.judge(None, 0, 3, 2));
        assert!(!standing.judge(None, 0, 3, 2));
        assert!(standing.judge(None, 0, 3, 2) && standing.is_out);
        assert!(!standing.judge(ok, 9, 3, 2) && standing.is_out);
        assert!(!standing.judge(None, 0, 3, 2));
        assert!(!standing.judge(ok, 0, 3, 2));
        assert!(standing.judge(ok, 0, 3, 2) && !standing.is_out);
        // Requests that fail count as well, even while probes succeed.
        assert!(standing.judge(ok, 3, 3, 2) && standing.is_out);
    }
}
