//! The share of a cluster's CPU time in each part that cannot use all cores, and the cores per store that follow from it.
//!
//! The result is an estimate. It depends on the size of the Raft log's groups, because all writes of a group share the cost of its
//! system calls. So that size is reported too, next to the size that a large machine would have.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Result;

use super::Cluster;
use super::counters::Metrics;
use crate::compare::results::{Figure, Sample};

const METRIC: &str = "ferrite_server_serial_cpu_seconds_total";
/// A higher estimate only shows that the workload avoids the serial parts, or that the run was too short for a sample of them.
const CEILING_MAX: f64 = 256.0;
/// The CPU time of a large machine during one sync of its Raft log: 16 cores for 1 ms.
const LARGE_CPU_SECONDS_PER_SYNC: f64 = 16.0 * 0.001;
const LOG_WRITES: &str = "ferrite_raftstore_log_group_writes_sum";
const LOG_SYNCS: &str = "ferrite_raftstore_log_write_seconds_count";
/// The metric's labels.
const PARTS: [(&str, Figure); 7] = [
    ("raft_log", Figure::RaftLogShare),
    ("raft_log_sync", Figure::RaftLogSyncShare),
    ("engine_write", Figure::EngineWriteShare),
    ("memtable_sort", Figure::MemtableSortShare),
    ("raft_send", Figure::RaftSendShare),
    ("raft_receive", Figure::RaftReceiveShare),
    ("client_stream", Figure::ClientStreamShare),
];

/// Seconds of CPU time, and the work of the Raft logs, since the servers started.
#[derive(Default)]
pub struct SerialTimes {
    total: f64,
    parts: BTreeMap<Figure, f64>,
    log_groups: f64,
    log_writes: f64,
}

impl Cluster {
    /// Only the time of the Raft threads is known with a build that lacks the metric.
    pub fn serial_times(&self) -> Result<SerialTimes> {
        let mut times = SerialTimes::default();
        for node in self.nodes() {
            *times.parts.entry(Figure::RaftThreadShare).or_default() += raft_thread_seconds(node.process()?.id());
        }
        times.add_metrics(&self.metrics()?);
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
        if let Some(cores) = lowest {
            let writes = self.log_writes - earlier.log_writes;
            sample.extend([
                (Figure::CoreCeiling, cores),
                (Figure::LogGroup, writes / (self.log_groups - earlier.log_groups)),
                (
                    Figure::LargeLogGroup,
                    writes / (self.total - earlier.total) * LARGE_CPU_SECONDS_PER_SYNC,
                ),
            ]);
        }
        sample
    }

    fn add_metrics(&mut self, metrics: &Metrics) {
        self.log_groups += metrics.sum(LOG_SYNCS).unwrap_or(0.0);
        self.log_writes += metrics.sum(LOG_WRITES).unwrap_or(0.0);
        for (label, part) in PARTS {
            if let Some(seconds) = metrics.sum(&format!("{METRIC}{{part=\"{label}\"}}")) {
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
    fn log_groups_are_compared_with_those_of_a_large_machine() {
        let mut times = SerialTimes {
            total: 8.0,
            ..SerialTimes::default()
        };
        let store = format!("{METRIC}{{part=\"raft_log\"}} 1\n{LOG_WRITES} 100000\n{LOG_SYNCS} 2000\n");
        times.add_metrics(&Metrics(store.repeat(2)));
        let sample = times.shares_since(&SerialTimes::default(), 2);
        assert_eq!((sample[&Figure::LogGroup], sample[&Figure::LargeLogGroup]), (50.0, 400.0));
    }

    #[test]
    fn the_largest_share_per_thread_sets_the_ceiling() {
        let times = |total, parts: &[(&str, u32)]| {
            let mut times = SerialTimes {
                total,
                ..SerialTimes::default()
            };
            for (label, seconds) in parts {
                times.add_metrics(&Metrics(format!("other 1\n{METRIC}{{part=\"{label}\"}} {seconds}\n")));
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
