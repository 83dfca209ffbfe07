//! The share of a cluster's CPU time in each part that cannot use all cores, and the cores per store that follow from it.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Result;

use super::Cluster;
use crate::compare::results::{Figure, Sample};

const METRIC: &str = "ferrite_server_serial_cpu_seconds_total";
/// A higher estimate only shows that the workload avoids the serial parts, or that the run was too short for a sample of them.
const CEILING_MAX: f64 = 256.0;
/// The metric's labels.
const PARTS: [(&str, Figure); 6] = [
    ("raft_log", Figure::RaftLogShare),
    ("engine_write", Figure::EngineWriteShare),
    ("memtable_sort", Figure::MemtableSortShare),
    ("raft_send", Figure::RaftSendShare),
    ("raft_receive", Figure::RaftReceiveShare),
    ("client_stream", Figure::ClientStreamShare),
];

/// Seconds of CPU time since the servers started.
#[derive(Default)]
pub struct SerialTimes {
    total: f64,
    parts: BTreeMap<Figure, f64>,
}

impl Cluster {
    /// Only the time of the Raft threads is known with TLS, which also protects the metrics, or with a build that lacks the metric.
    pub fn serial_times(&self) -> Result<SerialTimes> {
        let mut times = SerialTimes::default();
        for node in self.nodes() {
            *times.parts.entry(Figure::RaftThreadShare).or_default() += raft_thread_seconds(node.process()?.id());
            if self.certificates.is_none() {
                times.add_metrics(&node.page("/metrics")?);
            }
        }
        times.total = self.cpu().as_secs_f64();
        Ok(times)
    }
}

impl SerialTimes {
    /// Returns the percentage of each part since `earlier`, and the cores that the largest serial one allows.
    pub fn shares_since(&self, earlier: &SerialTimes, stores: u64) -> Sample {
        let mut sample = Sample::new();
        for (part, seconds) in &self.parts {
            let used = seconds - earlier.parts.get(part).unwrap_or(&0.0);
            sample.insert(*part, 100.0 * used / (self.total - earlier.total));
        }
        let ceilings = sample.iter().filter_map(|(part, percent)| {
            let threads = match part {
                // These grow with the cores and with the clients.
                Figure::RaftThreadShare | Figure::ClientStreamShare => return None,
                Figure::RaftSendShare | Figure::RaftReceiveShare => (stores - 1).max(1),
                _ => 1,
            };
            Some(100.0 * threads as f64 / percent)
        });
        let lowest = ceilings.reduce(f64::min).filter(|cores| *cores <= CEILING_MAX);
        sample.extend(lowest.map(|cores| (Figure::CoreCeiling, cores)));
        sample
    }

    fn add_metrics(&mut self, page: &str) {
        for (label, part) in PARTS {
            let series = format!("{METRIC}{{part=\"{label}\"}} ");
            if let Some(seconds) = page.lines().find_map(|line| line.strip_prefix(&series)?.parse::<f64>().ok()) {
                *self.parts.entry(part).or_default() += seconds;
            }
        }
    }
}

/// Sums the threads `raft-N`.
fn raft_thread_seconds(pid: u32) -> f64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let nanos = threads.filter_map(|thread| {
        let read = |file: &str| fs::read_to_string(thread.path().join(file)).ok();
        read("comm")?.trim().strip_prefix("raft-")?.parse::<u32>().ok()?;
        read("schedstat")?.split(' ').next()?.parse::<f64>().ok()
    });
    nanos.sum::<f64>() / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_share_per_thread_sets_the_ceiling() {
        let times = |total, parts: &[(&str, u32)]| {
            let mut times = SerialTimes {
                total,
                ..SerialTimes::default()
            };
            for (label, seconds) in parts {
                times.add_metrics(&format!("other 1\n{METRIC}{{part=\"{label}\"}} {seconds}\n"));
            }
            times
        };
        let earlier = times(100.0, &[("raft_log", 7)]);
        let ceiling = |parts: &[(&str, u32)]| times(200.0, parts).shares_since(&earlier, 3).remove(&Figure::CoreCeiling);
        assert_eq!(ceiling(&[("raft_log", 9), ("raft_log", 8), ("raft_send", 16)]), Some(10.0));
        assert_eq!(
            ceiling(&[("raft_log", 17), ("raft_send", 25), ("client_stream", 50)]),
            Some(8.0)
        );
        assert_eq!(ceiling(&[("raft_log", 7)]), None);
    }
}
