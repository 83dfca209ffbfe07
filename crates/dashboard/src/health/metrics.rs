//! Exports the health model to Prometheus. The rules in `docs/alerts.yml` only compare these gauges with a constant.

use std::sync::LazyLock;

use prometheus::{IntGauge, IntGaugeVec};

use super::condition::Scope;
use super::{Condition, Health, Reason};

static CONDITIONS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_health_condition",
        "1 while `ferrite ctl status` reports this condition. A condition of one node is 1 only on that node.",
        &["code", "severity"],
    )
});

static READY: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_server_ready", "1 if the process is ready, as /ready reports."));

/// Sets the gauges of the process that listens at `addresses`. `health` is `None` until a collector has responded.
pub fn export(health: Option<&Health>, is_ready: bool, addresses: &[String]) {
    READY.set(is_ready.into());
    for &condition in Condition::ALL {
        let holds = match condition {
            // A node that is not ready may be cut off from the collectors.
            Condition::NodeNotReady => Some(!is_ready),
            _ => health.map(|health| holds_at(health, condition, addresses)),
        };
        if let Some(holds) = holds {
            let labels = [condition.code(), condition.severity().name()];
            CONDITIONS.with_label_values(&labels).set(holds.into());
        }
    }
}

pub(super) fn holds_at(health: &Health, condition: Condition, addresses: &[String]) -> bool {
    let is_local = |reason: &Reason| reason.nodes.is_empty() || reason.nodes.iter().any(|node| addresses.contains(node));
    let mut reasons = health.reasons.iter().filter(|reason| reason.is(condition));
    reasons.any(|reason| condition.scope() == Scope::Cluster || is_local(reason))
}
