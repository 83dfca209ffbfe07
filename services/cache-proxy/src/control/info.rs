//! Polls the `INFO` of a pool's masters, for the proxy's own `INFO` and `HELLO`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;

use super::probe::connect;
use super::{Control, replace_parts};
use crate::backend_info::Report;
use crate::topology::PoolPlan;

/// Caps the wait for the topology and the wait for the servers, because `HELLO` and `INFO` wait for the first report.
const TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// How often the topology of a cluster or of sentinels is checked until it is known.
const TOPOLOGY_POLL: Duration = Duration::from_millis(10);

/// Runs until the pool's configuration changes.
pub async fn follow(control: Arc<Control>, plan: Arc<PoolPlan>) {
    let timeout = plan.config.timeout_connect.0.min(TIMEOUT_MAX);
    let deadline = MonoTime::now() + timeout;
    while control.topology(&plan).nodes.is_empty() && MonoTime::now() < deadline {
        tokio::time::sleep(TOPOLOGY_POLL).await;
    }
    // A server that does not answer keeps its last report, so that the version does not rise while the oldest server is down.
    let mut reports: BTreeMap<String, Report> = BTreeMap::new();
    loop {
        let topology = control.topology(&plan);
        let masters = topology.nodes.iter().filter(|node| node.replica_of.is_none());
        let masters: Vec<String> = masters.map(|node| node.addr.clone()).collect();
        let replies = futures::future::join_all(masters.iter().map(|addr| query(addr, &plan, timeout))).await;
        let mut old = std::mem::take(&mut reports);
        for (addr, reply) in masters.into_iter().zip(replies) {
            if let Some(report) = reply.or_else(|| old.remove(&addr)) {
                reports.insert(addr, report);
            }
        }
        let keeps_previous = reports.is_empty() && plan.backend_info.get().is_some();
        if !keeps_previous && plan.backend_info.set(reports.values().fold(Report::default(), Report::merge)) {
            // A new plan wakes the sessions that wait for the report.
            control.update_plan(&plan, |plan| Some(replace_parts(plan, None, None)));
        }
        let interval = if reports.is_empty() {
            plan.config.probe_interval.min(plan.config.refresh_interval)
        } else {
            plan.config.refresh_interval
        };
        tokio::time::sleep(interval.0).await;
    }
}

async fn query(addr: &str, plan: &PoolPlan, timeout: Duration) -> Option<Report> {
    let asked = async {
        let mut link = connect(addr, plan).await.ok()?;
        if let Ok(info) = link.value(&[b"INFO"]).await {
            return Some(Report::parse(info.text()?));
        }
        // ACLs often forbid `INFO`, but never `HELLO`, which has the version.
        let hello = link.value(&[b"HELLO", b"2"]).await.ok()?;
        let version = hello
            .list()
            .as_chunks::<2>()
            .0
            .iter()
            .find(|pair| pair[0].text() == Some("version"))?;
        Some(Report::parse(&format!("redis_version:{}", version[1].text()?)))
    };
    tokio::time::timeout(timeout, asked).await.ok()?
}
