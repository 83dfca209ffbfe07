//! The cluster's recent events, and how long its conditions have lasted.
//!
//! The journal is not part of PD's replicated state, because its most important events occur while PD has no quorum. Each
//! collector updates its own copy after every round, and saves it in a file. Before that, it adopts the best copy that it can
//! reach: the one that has seen the most rounds, or the leader's if that is about as good. Thus:
//!
//! - A member that restarts gets the events that it has missed, even if it becomes the leader.
//! - What the last surviving member recorded reaches the others when they return.
//! - A member that was cut off, and saw every other node as down, discards that view.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::collector::Cluster;
use crate::health::{Condition, Finding, Severity};

const EVENTS_MAX: usize = 200;
/// Copies whose round counts differ by no more than this are equally good.
const ROUNDS_TOLERANCE: u64 = 3;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Journal {
    /// The regular rounds that this journal has seen, on any member.
    pub rounds: u64,
    /// The oldest first.
    pub events: VecDeque<Event>,
    /// The events that began the conditions that still hold.
    open: Vec<Event>,
    /// The latest known process at each address.
    runs: BTreeMap<String, Run>,
    /// The name of the latest known PD leader.
    leader: String,
    /// Values that should keep changing, with the round of their last change.
    progress: BTreeMap<String, (u64, u64)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    pub time_ms: u64,
    pub severity: Severity,
    /// The code of a condition, or else `node_started`, `node_removed` or `pd_leader`.
    pub code: String,
    /// The address of the affected node.
    pub node: Option<String>,
    pub message: String,
    /// The condition has ended.
    pub is_resolved: bool,
}

impl Event {
    fn notice(time_ms: u64, code: &str, node: &str, message: String) -> Event {
        Event {
            time_ms,
            severity: Severity::Notice,
            code: code.to_owned(),
            node: Some(node.to_owned()),
            message,
            is_resolved: false,
        }
    }

    fn is_about(&self, condition: Condition, node: Option<&str>) -> bool {
        self.code == condition.code() && self.node.as_deref() == node
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Run {
    label: String,
    process: u64,
    version: String,
}

/// The name and the current value of something that should keep changing, such as a GC safe point.
pub struct Progress(pub String, pub u64);

impl Journal {
    /// Returns an empty journal if the file is missing or torn.
    pub fn load(path: &Path) -> Journal {
        let bytes = std::fs::read(path).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Does not sync, because the other members have copies.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let temporary = path.with_extension("tmp");
        std::fs::write(&temporary, serde_json::to_vec(self)?)?;
        std::fs::rename(temporary, path)
    }

    /// Returns the copy to continue with. `leader` is the copy of the PD leader, if that is another member. A member that
    /// has just started takes the good copy with the newest event, so that even a short outage is not forgotten.
    pub fn best(self, leader: Option<Journal>, others: Vec<Journal>, is_starting: bool) -> Journal {
        let mut copies: Vec<_> = leader.into_iter().chain([self]).chain(others).collect();
        let most = copies.iter().map(|copy| copy.rounds).max().unwrap_or_default();
        copies.retain(|copy| most - copy.rounds <= ROUNDS_TOLERANCE);
        if is_starting {
            copies.sort_by_key(|copy| Reverse(copy.events.back().map(|event| event.time_ms)));
        }
        copies.swap_remove(0)
    }

    pub fn since_ms(&self, condition: Condition, node: Option<&str>) -> Option<u64> {
        let event = self.open.iter().find(|event| event.is_about(condition, node))?;
        Some(event.time_ms)
    }

    /// The latest known version of a node, which may be down.
    pub fn version(&self, address: &str) -> Option<&str> {
        self.runs.get(address).map(|run| run.version.as_str())
    }

    /// The addresses of the latest known process at `address`: those of its store and of its PD member.
    pub fn process_addresses(&self, address: &str) -> Vec<&String> {
        let process = self.runs.get(address).map(|run| run.process);
        let runs = self.runs.iter().filter(|(_, run)| Some(run.process) == process);
        runs.map(|(address, _)| address).collect()
    }

    /// Returns for how many rounds the value has been the same.
    pub fn unchanged_rounds(&self, Progress(name, value): &Progress) -> u32 {
        let known = self.progress.get(name).filter(|(known, _)| known == value);
        let rounds = known.map_or(0, |(_, round)| self.rounds.saturating_sub(*round));
        rounds.try_into().unwrap_or(u32::MAX)
    }

    /// Records how `cluster` and its findings differ from the previous round.
    pub fn update(&mut self, cluster: &Cluster, findings: &[Finding]) {
        self.update_runs(cluster);
        self.update_conditions(cluster, findings);
        if let Some(leader) = cluster
            .members
            .iter()
            .find(|member| member.is_leader && member.name != self.leader)
        {
            self.leader = leader.name.clone();
            let message = format!("{} became the PD leader", leader.label());
            self.push(Event::notice(cluster.time_ms, "pd_leader", &leader.address, message));
        }
        if cluster.leader_failures == 0 {
            let since = |Progress(name, value)| {
                let unchanged = self.progress.get(&name).filter(|(known, _)| *known == value).copied();
                (name, unchanged.unwrap_or((value, self.rounds)))
            };
            let values = cluster.topology.progress().chain(cluster.flashback_progress());
            self.progress = values.map(since).collect();
        }
    }

    fn update_runs(&mut self, cluster: &Cluster) {
        for (address, label) in cluster.labels() {
            let node = cluster.nodes.get(address).filter(|node| node.failures == 0);
            let Some(report) = node.and_then(|node| node.report.as_ref()) else {
                continue;
            };
            // A process with a store and a PD member has two addresses.
            let is_known = self.runs.values().any(|run| run.process == report.process);
            let (process, version) = (report.process, report.release().to_owned());
            let change = match self.runs.get(address) {
                None => format!("started with version {version}"),
                Some(old) if old.version != version => format!("changed from version {} to {version}", old.version),
                Some(_) if report.state.has_crashed => "restarted after a crash".to_owned(),
                Some(_) => "restarted".to_owned(),
            };
            // A crash loop would displace all other events.
            let is_repetition =
                self.since_ms(Condition::CrashLoop, Some(address)).is_some() && self.version(address) == Some(version.as_str());
            if !is_known && !is_repetition {
                let time_ms = cluster.time_ms.saturating_sub(report.uptime_seconds.saturating_mul(1000));
                self.push(Event::notice(time_ms, "node_started", address, format!("{label} {change}")));
            }
            self.runs.insert(address.clone(), Run { label, process, version });
        }
        if cluster.leader_failures == 0 {
            let runs = std::mem::take(&mut self.runs).into_iter();
            let (current, removed): (BTreeMap<_, _>, _) = runs.partition(|(address, _)| cluster.nodes.contains_key(address));
            self.runs = current;
            for (address, Run { label, .. }) in removed {
                let message = format!("{label} was removed, or has a new address");
                self.push(Event::notice(cluster.time_ms, "node_removed", &address, message));
            }
        }
    }

    fn update_conditions(&mut self, cluster: &Cluster, findings: &[Finding]) {
        // A finding also disappears if its source is unavailable: the node's sample, or the PD leader.
        let is_observed = |event: &Event| match event.node.as_ref().and_then(|address| cluster.nodes.get(address)) {
            Some(node) => node.failures == 0 && node.report.as_ref().is_none_or(|report| report.uptime_seconds > 0),
            None => cluster.leader_failures == 0,
        };
        let holds = |event: &Event| {
            let is_same = |finding: &Finding| event.is_about(finding.condition, finding.node.as_deref());
            findings.iter().any(is_same) || !is_observed(event)
        };
        let (open, ended): (Vec<_>, Vec<_>) = std::mem::take(&mut self.open).into_iter().partition(holds);
        self.open = open;
        for mut event in ended {
            (event.time_ms, event.is_resolved) = (cluster.time_ms, true);
            self.push(event);
        }
        for finding in findings {
            if self.since_ms(finding.condition, finding.node.as_deref()).is_none() {
                let event = Event {
                    time_ms: cluster.time_ms,
                    severity: finding.condition.severity(),
                    code: finding.condition.code().to_owned(),
                    node: finding.node.clone(),
                    message: finding.message(),
                    is_resolved: false,
                };
                self.open.push(event.clone());
                self.push(event);
            }
        }
    }

    fn push(&mut self, event: Event) {
        let index = self.events.partition_point(|earlier| earlier.time_ms <= event.time_ms);
        self.events.insert(index, event);
        if self.events.len() > EVENTS_MAX {
            self.events.pop_front();
        }
    }
}
