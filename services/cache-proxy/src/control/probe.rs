//! Probes servers and decides which are on the hash ring. A server becomes unhealthy after consecutive failures of requests or
//! probes. It becomes healthy again only after successful probes, never just because time has passed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;

use super::Control;
use crate::config::Protocol;
use crate::conn::ConnError;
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

/// The probe history of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeState {
    pub is_unhealthy: bool,
    failures: u32,
    successes: u32,
    /// Duration of the last probe in microseconds.
    pub micros: u64,
}

impl ProbeState {
    /// Records a probe and the number of consecutive request failures. Returns true if the server's health changed.
    pub fn record(&mut self, probe: Option<Duration>, request_failures: u32, failures_max: u32, successes_min: u32) -> bool {
        let was_unhealthy = self.is_unhealthy;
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
        if self.is_unhealthy {
            self.is_unhealthy = self.successes < successes_min;
        } else if self.failures >= failures_max || request_failures >= failures_max {
            self.is_unhealthy = true;
            self.successes = 0;
        }
        was_unhealthy != self.is_unhealthy
    }
}

/// Probes the servers of a ring.
pub async fn watch_ring(control: Arc<Control>, plan: Arc<PoolPlan>) {
    let config = &plan.config;
    let state = |is_unhealthy| ProbeState {
        is_unhealthy,
        ..ProbeState::default()
    };
    let known = plan.topology.nodes.iter();
    let mut states: BTreeMap<String, ProbeState> = known.map(|node| (node.addr.clone(), state(!node.is_healthy))).collect();
    loop {
        let names = config.server_names();
        let probes = names.iter().map(|name| probe(&name.addr, &plan));
        let probes = futures::future::join_all(probes).await;
        let mut is_changed = false;
        for (name, outcome) in names.iter().zip(probes) {
            let state = states.entry(name.addr.clone()).or_default();
            let health = plan.health.of(&name.addr);
            let request_failures = health.failures();
            if state.record(
                outcome.took(),
                request_failures,
                config.eject_failures,
                config.probe_successes,
            ) {
                is_changed = true;
                let (pool, server, is_unhealthy) = (&config.name, &name.addr, state.is_unhealthy);
                if is_unhealthy {
                    tracing::warn!(pool, server, is_out = is_unhealthy, "server is unhealthy");
                } else {
                    tracing::info!(pool, server, is_out = is_unhealthy, "server is healthy again");
                    health.succeeded();
                }
            }
            health.probed(state.is_unhealthy && outcome.is_down(&plan));
        }
        if is_changed {
            let is_unhealthy = |addr: &str| states.get(addr).is_some_and(|state| state.is_unhealthy);
            control.set_topology(&plan, Topology::ring(config, is_unhealthy));
        }
        tokio::time::sleep(config.probe_interval.0).await;
    }
}

/// Probes the servers of a cluster or sentinel pool whose requests keep failing, so that further requests can fail at once.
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
    match tokio::time::timeout(plan.config.timeout_connect.0, ping(addr, plan)).await {
        Ok(Ok(())) => Probe::Passed(MonoTime::now().since(began)),
        Ok(Err(error)) if !error.is::<ConnError>() => Probe::Rejected,
        _ => Probe::Unreachable,
    }
}

async fn ping(addr: &str, plan: &PoolPlan) -> anyhow::Result<()> {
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

/// Opens an authenticated connection to a Redis server.
pub async fn connect(addr: &str, plan: &PoolPlan) -> anyhow::Result<Link> {
    connect_as(&plan.config.server_user, &plan.config.server_password, addr, plan).await
}

/// Like [`connect`], with other credentials.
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
        let mut state = ProbeState::default();
        let ok = Some(Duration::from_micros(50));
        assert!(!state.record(ok, 0, 3, 2));
        assert!(!state.record(None, 0, 3, 2));
        assert!(!state.record(None, 0, 3, 2));
        assert!(state.record(None, 0, 3, 2) && state.is_unhealthy);
        assert!(!state.record(ok, 9, 3, 2) && state.is_unhealthy);
        assert!(!state.record(None, 0, 3, 2));
        assert!(!state.record(ok, 0, 3, 2));
        assert!(state.record(ok, 0, 3, 2) && !state.is_unhealthy);
        // Failed requests also count, even while probes succeed.
        assert!(state.record(ok, 3, 3, 2) && state.is_unhealthy);
    }
}
