//! Discovers the topology from the servers: a cluster's slots and the commands of modules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;

use super::probe::{connect, probe};
use super::{Control, replace_parts};
use crate::config::ReadPolicy;
use crate::hash::SLOTS;
use crate::resp::reply::Value;
use crate::topology::{NO_NODE, NodeInfo, PoolPlan, Router, Topology};

/// The shortest time between two refreshes. Redirections arrive in bursts.
const PAUSE: Duration = Duration::from_millis(50);

/// Reads a cluster's slots periodically, and when a redirection or a failure suggests that they changed.
pub async fn cluster(control: Arc<Control>, plan: Arc<PoolPlan>) {
    loop {
        match query_cluster(&control, &plan).await {
            Ok(mut topology) => {
                measure(&mut topology, &plan).await;
                publish(&control, &plan, topology);
            }
            Err(error) => tracing::warn!(
                pool = plan.config.name,
                error = format!("{error:#}"),
                "failed to read the cluster's slots"
            ),
        }
        wait_for_refresh(&plan).await;
    }
}

/// Waits for `refresh-interval`, or until a worker thread suspects that the topology is stale.
pub async fn wait_for_refresh(plan: &PoolPlan) {
    tokio::time::sleep(PAUSE).await;
    let _elapsed_or_notified = tokio::time::timeout(plan.config.refresh_interval.0, plan.stale.notified()).await;
}

/// Publishes a topology if it differs from the current one.
pub fn publish(control: &Control, plan: &Arc<PoolPlan>, topology: Topology) {
    let old = control.topology(plan);
    let is_same = match (&old.router, &topology.router) {
        (Router::Slots(old), Router::Slots(new)) => old == new,
        (Router::One(old), Router::One(new)) => old == new,
        _ => false,
    };
    // Probe latencies always change. They matter only if reads go to the nearest server.
    let is_same = is_same && old.nodes.len() == topology.nodes.len() && {
        let uses_latency = plan.config.reads == ReadPolicy::Nearest;
        let pairs = old.nodes.iter().zip(&topology.nodes);
        pairs.into_iter().all(|(a, b)| {
            (&a.addr, a.replica_of, a.is_healthy) == (&b.addr, b.replica_of, b.is_healthy)
                && !(uses_latency && a.probe_micros != b.probe_micros)
        })
    };
    if !is_same || old.is_inherited {
        tracing::info!(
            pool = plan.config.name,
            servers = topology.nodes.len(),
            "the topology changed"
        );
        control.set_topology(plan, topology);
    }
}

/// Probes the nodes if reads may go to replicas.
pub async fn measure(topology: &mut Topology, plan: &PoolPlan) {
    if plan.config.reads == ReadPolicy::Primary {
        return;
    }
    let probes = topology.nodes.iter().map(|node| probe(&node.addr, plan));
    let probes = futures::future::join_all(probes).await;
    for (node, outcome) in topology.nodes.iter_mut().zip(probes) {
        let took = outcome.took();
        node.is_healthy = took.is_some();
        node.probe_micros = took.map_or(u64::MAX, |took| took.as_micros() as u64);
    }
}

/// Queries the known primaries, then the configured seeds, and returns the first valid reply. Skips nodes that were discovered
/// through earlier seeds, because the new seeds may belong to another cluster.
async fn query_cluster(control: &Control, plan: &PoolPlan) -> anyhow::Result<Topology> {
    let known = control.topology(plan);
    let seeds = plan.config.server_names().into_iter().map(|name| name.addr);
    let addrs = known
        .nodes
        .iter()
        .filter(|node| node.replica_of.is_none() && !known.is_inherited)
        .map(|node| node.addr.clone())
        .chain(seeds);
    let mut last = anyhow::anyhow!("no server is known");
    for addr in addrs {
        let result = tokio::time::timeout(plan.config.timeout_connect.0, query_slots(&addr, plan)).await;
        match result.context("timed out").and_then(|result| result) {
            Ok(topology) => return Ok(topology),
            Err(error) => last = error.context(addr),
        }
    }
    Err(last)
}

async fn query_slots(addr: &str, plan: &PoolPlan) -> anyhow::Result<Topology> {
    let reply = connect(addr, plan).await?.value(&[b"CLUSTER", b"SLOTS"]).await?;
    let from = addr.rsplit_once(':').map_or(addr, |(host, _port)| host);
    let topology = read_slots(&reply, from).context("malformed reply to CLUSTER SLOTS")?;
    anyhow::ensure!(!topology.nodes.is_empty(), "no slots are assigned");
    Ok(topology)
}

/// Parses a reply to `CLUSTER SLOTS`. `from` is the host that replied, which replaces omitted hosts.
fn read_slots(reply: &Value, from: &str) -> Option<Topology> {
    let mut slots = Box::new([NO_NODE; SLOTS]);
    let mut nodes: Vec<NodeInfo> = Vec::new();
    let mut known: BTreeMap<String, u16> = BTreeMap::new();
    for range in reply.list() {
        let [first, last, primary, replicas @ ..] = range.list() else {
            return None;
        };
        let mut index_of = |value: &Value, replica_of: Option<u16>| -> Option<u16> {
            let [host, port, rest @ ..] = value.list() else {
                return None;
            };
            let port = u16::try_from(port.integer()?).ok()?;
            let host = host.text().filter(|host| !host.is_empty() && *host != "?").unwrap_or(from);
            let is_bare = host.contains(':') && !host.starts_with('[');
            let addr = if is_bare {
                format!("[{host}]:{port}")
            } else {
                format!("{host}:{port}")
            };
            let next = u16::try_from(nodes.len()).ok().filter(|next| *next < NO_NODE)?;
            let index = *known.entry(addr.clone()).or_insert(next);
            if index == next {
                nodes.push(NodeInfo {
                    addr,
                    id: rest.first().and_then(Value::text).unwrap_or_default().into(),
                    replica_of,
                    is_healthy: true,
                    probe_micros: 0,
                });
            }
            Some(index)
        };
        let owner = index_of(primary, None)?;
        for replica in replicas {
            index_of(replica, Some(owner))?;
        }
        let first = usize::try_from(first.integer()?).ok()?;
        let last = usize::try_from(last.integer()?).ok()?;
        slots.get_mut(first..=last)?.fill(owner);
    }
    let mut replicas = vec![Vec::new(); nodes.len()];
    for (at, node) in nodes.iter().enumerate() {
        if let Some(list) = node.replica_of.and_then(|primary| replicas.get_mut(usize::from(primary))) {
            list.push(at as u16);
        }
    }
    Some(Topology {
        nodes,
        router: Router::Slots(slots.into()),
        replicas,
        is_inherited: false,
    })
}

/// Extends the command table from the first server that replies.
pub async fn commands(control: Arc<Control>, plan: Arc<PoolPlan>) {
    loop {
        let known = control.topology(&plan);
        let addr = known
            .nodes
            .first()
            .filter(|_| !known.is_inherited)
            .map(|node| node.addr.clone());
        if let Some(addr) = addr {
            match query_commands(&addr, &plan).await {
                Ok(reply) => {
                    control.update_plan(&plan, |plan| {
                        let mut table = (*plan.table).clone();
                        let learned = table.extend(&reply);
                        tracing::info!(pool = plan.config.name, learnt = learned, "learned commands from a server");
                        (learned > 0).then(|| replace_parts(plan, None, Some(Arc::new(table))))
                    });
                    return;
                }
                Err(error) => tracing::warn!(
                    pool = plan.config.name,
                    error = format!("{error:#}"),
                    "failed to read a server's command table"
                ),
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn query_commands(addr: &str, plan: &PoolPlan) -> anyhow::Result<Value> {
    let result = async { Ok(connect(addr, plan).await?.value(&[b"COMMAND"]).await?) };
    tokio::time::timeout(Duration::from_secs(5), result)
        .await
        .context("timed out")?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_read_with_replicas() {
        let reply = b"*2\r\n*4\r\n:0\r\n:99\r\n*3\r\n$2\r\nh1\r\n:1\r\n$1\r\na\r\n*3\r\n$0\r\n\r\n:2\r\n$1\r\nb\r\n*3\r\n:100\r\n:16383\r\n*2\r\n$2\r\nh3\r\n:3\r\n";
        let topology = read_slots(&Value::read(reply).expect("reads"), "seed").expect("is valid");
        let addrs: Vec<_> = topology.nodes.iter().map(|node| node.addr.as_str()).collect();
        assert_eq!(addrs, ["h1:1", "seed:2", "h3:3"]);
        assert_eq!(topology.replicas, [vec![1], vec![], vec![]]);
        let Router::Slots(slots) = &topology.router else {
            panic!("not slots");
        };
        assert_eq!((slots[99], slots[100], slots[16383]), (0, 2, 2));
        let bad = b"*1\r\n*3\r\n:0\r\n:99999\r\n*2\r\n$2\r\nh1\r\n:1\r\n";
        assert!(read_slots(&Value::read(bad).expect("reads"), "seed").is_none());
    }
}
