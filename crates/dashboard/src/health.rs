//! The health verdict: a pure function of what a collector has seen.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use self::Severity::{Critical, Notice, Warning};
use crate::collector::{Cluster, FAILURES_MAX};
use crate::sampler::Gauges;
use crate::topology::Store;

/// Matches the alert rules. PD starts to move replicas away at 15%.
const DISK_FREE_SHARE_MIN: f64 = 0.2;
const CLOCK_OFFSET_MS_MAX: u64 = 1000;
const CERTIFICATE_SECONDS_MIN: u64 = 30 * 24 * 3600;
/// Seconds of write stalls per second.
const STALL_SHARE_MAX: f64 = 0.1;
/// A reason names this many nodes, and counts the rest.
const NAMES_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Healthy,
    Degraded,
    Critical,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests fail.
    Critical,
    /// Requests succeed, but an operator must act.
    Warning,
    /// Does not affect the verdict.
    Notice,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Critical => "critical",
            Warning => "warning",
            Notice => "notice",
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reason {
    pub severity: Severity,
    /// A stable name for scripts, such as `store_down`.
    pub code: String,
    pub message: String,
    pub action: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Health {
    pub verdict: Verdict,
    /// The most severe first.
    pub reasons: Vec<Reason>,
}

impl Health {
    /// The verdict of a node that reaches no PD member.
    pub(crate) fn without_pd(error: &crate::Error) -> Health {
        let mut reasons = Reasons::default();
        match error.status().as_u16() {
            404 => reasons.add_upgrade(),
            _ => reasons.add(
                Critical,
                "pd_unreachable",
                format!("No PD member is available: {error}"),
                START_PD,
            ),
        }
        reasons.conclude()
    }
}

const START_PD: &str = "Start a majority of the PD members, and check the network.";

#[derive(Default)]
struct Reasons(Vec<Reason>);

impl Reasons {
    fn add(&mut self, severity: Severity, code: &str, message: impl Into<String>, action: &str) {
        self.0.push(Reason {
            severity,
            code: code.to_owned(),
            message: message.into(),
            action: action.to_owned(),
        });
    }

    /// Adds one reason for all of `nodes`, unless there are none.
    fn add_nodes(&mut self, severity: Severity, code: &str, problem: &str, nodes: Vec<String>, action: &str) {
        let names = match nodes.len() {
            0 => return,
            1..=NAMES_MAX => nodes.join(", "),
            count => format!("{} and {} more", nodes[..NAMES_MAX].join(", "), count - NAMES_MAX),
        };
        self.add(severity, code, format!("{problem}: {names}"), action);
    }

    fn add_upgrade(&mut self) {
        self.add(
            Warning,
            "pd_outdated",
            "PD runs a release that does not report the cluster's health",
            "Finish the upgrade.",
        );
    }

    fn conclude(mut self) -> Health {
        self.0.sort_by_key(|reason| reason.severity);
        let verdict = match self.0.first().map(|reason| reason.severity) {
            Some(Critical) => Verdict::Critical,
            Some(Warning) => Verdict::Degraded,
            Some(Notice) | None => Verdict::Healthy,
        };
        Health {
            verdict,
            reasons: self.0,
        }
    }
}

pub fn assess(cluster: &Cluster) -> Health {
    let mut reasons = Reasons::default();
    for check in [
        check_pd,
        check_stores,
        check_corruption,
        check_regions,
        check_clocks_and_certificates,
    ] {
        check(cluster, &mut reasons);
    }
    reasons.0.extend(cluster.topology.jobs.reasons());
    reasons.conclude()
}

fn check_pd(cluster: &Cluster, reasons: &mut Reasons) {
    let has_stores = !cluster.topology.stores.is_empty();
    if cluster.is_leader_outdated {
        reasons.add_upgrade();
    } else if cluster.leader_failures >= if has_stores { FAILURES_MAX } else { 1 } {
        reasons.add(
            Critical,
            "pd_no_leader",
            "PD has no leader, so no transaction can start",
            START_PD,
        );
    } else if !has_stores {
        reasons.add(
            Critical,
            "no_stores",
            "The cluster has no stores",
            "Start one with `ferrite server --join`.",
        );
    }
    let down = cluster.members.iter().filter(|member| !cluster.responds(&member.address));
    let down = down.map(|member| format!("{} ({})", member.name, member.address));
    reasons.add_nodes(
        Warning,
        "pd_member_down",
        "PD member down",
        down.collect(),
        "Start or replace it.",
    );
    if let Some(stall) = &cluster.topology.gc_stall {
        reasons.add(
            Warning,
            "gc_stalled",
            stall,
            "Old versions accumulate. Check the PD leader's log.",
        );
    }
}

fn check_stores(cluster: &Cluster, reasons: &mut Reasons) {
    let stores = |has_problem: &dyn Fn(&Store) -> bool| -> Vec<String> {
        let matching = cluster.topology.stores.iter().filter(|store| has_problem(store));
        matching
            .map(|store| format!("store {} ({})", store.id, store.address))
            .collect()
    };
    let down = stores(&|store| !cluster.is_up(store));
    let severity = if down.len() == cluster.topology.stores.len() {
        Critical
    } else {
        Warning
    };
    let action = "Start it, or remove it with `ferrite ctl store remove`.";
    reasons.add_nodes(severity, "store_down", "Store down", down, action);

    let is_full = |store: &Store| {
        cluster
            .report(&store.address)
            .is_some_and(|report| report.gauges.is_disk_full)
    };
    let is_low =
        |store: &Store| (store.disk_free as f64) < DISK_FREE_SHARE_MIN * (store.disk_free as f64 + store.disk_used as f64);
    let action = "Free up space, enlarge the disk or add a store.";
    reasons.add_nodes(Critical, "disk_full", "Disk full", stores(&is_full), action);
    let low = stores(&|store| is_low(store) && !is_full(store));
    reasons.add_nodes(Warning, "disk_low", "Less than 20% of the disk is free", low, action);

    let stalled = stores(&|store| {
        cluster
            .report(&store.address)
            .is_some_and(|report| report.rates.stall_seconds > STALL_SHARE_MAX)
    });
    reasons.add_nodes(
        Warning,
        "write_stall",
        "Writes outpace compaction",
        stalled,
        "Check the disk, or add stores.",
    );
}

fn check_corruption(cluster: &Cluster, reasons: &mut Reasons) {
    let stores = |has_problem: fn(&Gauges) -> bool| -> Vec<String> {
        let matches = |store: &&Store| {
            cluster
                .report(&store.address)
                .is_some_and(|report| has_problem(&report.gauges))
        };
        let matching = cluster.topology.stores.iter().filter(matches);
        matching
            .map(|store| format!("store {} ({})", store.id, store.address))
            .collect()
    };
    let corrupt = stores(|gauges| gauges.corrupt_replicas > 0);
    let severity = if corrupt.len() == cluster.topology.stores.len() {
        Critical
    } else {
        Warning
    };
    let action = "They are rebuilt from good replicas. If this persists, start the stores that are down, or restore a backup.";
    reasons.add_nodes(severity, "corrupt_replicas", "Corrupt replicas", corrupt, action);

    let corrupt = stores(|gauges| gauges.has_corrupt_metadata);
    let action = "Replace the store. Its next start may fail.";
    reasons.add_nodes(Warning, "corrupt_metadata", "Corrupt store metadata", corrupt, action);

    let repaired = stores(|gauges| gauges.corrupt_blocks > 0 && gauges.corrupt_replicas == 0 && !gauges.has_corrupt_metadata);
    let action = "Check the disk, and replace it if this repeats.";
    reasons.add_nodes(Notice, "corruption_repaired", "Corruption was repaired", repaired, action);
}

fn check_regions(cluster: &Cluster, reasons: &mut Reasons) {
    let regions = |count| {
        if count == 1 {
            "1 region has".to_owned()
        } else {
            format!("{count} regions have")
        }
    };
    let (topology, action) = (&cluster.topology, "See `ferrite ctl rule check`.");
    if topology.regions_down > 0 {
        reasons.add(
            Critical,
            "regions_unavailable",
            regions(topology.regions_down) + " no quorum",
            action,
        );
    }
    if topology.stores.len() == 1 {
        reasons.add(
            Notice,
            "single_store",
            "The data is on a single store",
            "Add two more to tolerate a failure.",
        );
    } else if topology.regions_lacking > 0 {
        let message = regions(topology.regions_lacking) + " a missing or lagging replica";
        reasons.add(Warning, "regions_under_replicated", message, action);
    }
}

fn check_clocks_and_certificates(cluster: &Cluster, reasons: &mut Reasons) {
    // The collector's own clock may be the wrong one.
    let mut offsets: Vec<i64> = cluster.processes().map(|(_, node, _)| node.clock_offset_ms).collect();
    offsets.sort_unstable();
    let median = offsets.get(offsets.len() / 2).copied().unwrap_or_default();
    let [mut skewed, mut expiring, mut expired]: [Vec<String>; 3] = Default::default();
    for (address, node, report) in cluster.processes() {
        let offset_ms = node.clock_offset_ms.saturating_sub(median);
        if offset_ms.unsigned_abs() > CLOCK_OFFSET_MS_MAX {
            skewed.push(format!("{address} ({:+.1} s)", offset_ms as f64 / 1000.0));
        } else if report.gauges.tso_ahead_seconds > 0 {
            skewed.push(format!(
                "{address} ({} s behind its timestamps)",
                report.gauges.tso_ahead_seconds
            ));
        }
        match report
            .gauges
            .certificate_expiry
            .map(|expiry| expiry.saturating_sub(cluster.time_ms / 1000))
        {
            Some(0) => expired.push(address.clone()),
            Some(left @ ..CERTIFICATE_SECONDS_MIN) => expiring.push(format!("{address} (in {:.1} days)", left as f64 / 86_400.0)),
            _ => {}
        }
    }
    reasons.add_nodes(
        Warning,
        "clock_skew",
        "Clock skew",
        skewed,
        "Check NTP. TTLs and GC depend on the clocks.",
    );
    let action = "Replace the files. The process reloads them.";
    reasons.add_nodes(Critical, "certificate_expired", "Certificate expired", expired, action);
    reasons.add_nodes(Warning, "certificate_expiring", "Certificate expires soon", expiring, action);
}
