//! What all servers of a cluster have done between two moments, and when that is too much.

use std::collections::BTreeMap;
use std::ops::Index;

use anyhow::Result;
use base::MonoTime;

use crate::database::Database;
use crate::process::io_counter;

/// Messages between stores, requests to stores, and requests to PD.
const MESSAGE_METRICS: [&str; 3] = [
    "ferrite_server_raft_messages_sent_total",
    "ferrite_server_request_seconds_count",
    "ferrite_pd_batch_requests_sum",
];

const KINDS: usize = 6;

#[derive(Clone, Copy, PartialEq)]
pub enum Count {
    /// From files, through system calls, so the page cache hides nothing.
    Read,
    /// To files and to gRPC connections.
    Written,
    Messages,
    Cpu,
    /// Of the command or the agent that coordinates a job. The other counts are the servers'.
    JobCpu,
    JobMemory,
}

impl Count {
    pub const ALL: [Count; KINDS] = [
        Count::Read,
        Count::Written,
        Count::Messages,
        Count::Cpu,
        Count::JobCpu,
        Count::JobMemory,
    ];

    pub fn title(self) -> &'static str {
        match self {
            Count::Read => "KiB read",
            Count::Written => "KiB written",
            Count::Messages => "Messages",
            Count::Cpu => "CPU, ms",
            Count::JobCpu => "Job's CPU, ms",
            Count::JobMemory => "Job's MiB",
        }
    }

    /// Smaller counts are raised to this before they are doubled, because one read-ahead or one timer can cause as much.
    fn floor(self) -> f64 {
        match self {
            Count::Read | Count::Written => 256.0,
            Count::Messages | Count::Cpu | Count::JobCpu => 50.0,
            Count::JobMemory => 32.0,
        }
    }
}

#[derive(Clone, Copy)]
pub struct Counts {
    counts: [f64; KINDS],
    pub seconds: f64,
}

impl Index<Count> for Counts {
    type Output = f64;

    fn index(&self, count: Count) -> &f64 {
        &self.counts[count as usize]
    }
}

impl Counts {
    pub const UNKNOWN: Counts = Counts {
        counts: [f64::INFINITY; KINDS],
        seconds: f64::INFINITY,
    };

    pub fn with(mut self, count: Count, value: f64) -> Counts {
        self.counts[count as usize] = value;
        self
    }

    pub fn min(&self, other: &Counts) -> Counts {
        Counts {
            counts: Count::ALL.map(|count| self[count].min(other[count])),
            seconds: self.seconds.min(other.seconds),
        }
    }

    /// Returns true if a count is more than twice `expected`, apart from what the cluster does in the same time when it is `idle`.
    pub fn exceeds(&self, count: Count, expected: f64, idle: Option<&Counts>) -> bool {
        let background = idle.map_or(0.0, |idle| idle[count] / idle.seconds * self.seconds);
        self[count] - background > 2.0 * expected.max(count.floor())
    }
}

/// The counters of each process when a measurement began. A process that starts later counts from zero.
pub struct Meter {
    before: BTreeMap<u32, [f64; KINDS]>,
    began: MonoTime,
}

impl Meter {
    // Serving the metrics is work too, so they are read first here and last in `finish`.
    pub fn start(database: &Database) -> Result<Meter> {
        let (began, mut before) = (MonoTime::now(), BTreeMap::new());
        read_messages(database, &mut before)?;
        read_kernel(database, &mut before)?;
        Ok(Meter { before, began })
    }

    pub fn finish(self, database: &Database) -> Result<Counts> {
        let mut after = BTreeMap::new();
        read_kernel(database, &mut after)?;
        read_messages(database, &mut after)?;
        let before = |pid| self.before.get(pid).copied().unwrap_or_default();
        Ok(Counts {
            counts: std::array::from_fn(|at| after.iter().map(|(pid, after)| after[at] - before(pid)[at]).sum()),
            seconds: MonoTime::now().since(self.began).as_secs_f64(),
        })
    }
}

fn read_kernel(database: &Database, counters: &mut BTreeMap<u32, [f64; KINDS]>) -> Result<()> {
    for node in database.running() {
        let pid = node.process()?.id();
        let counts = counters.entry(pid).or_default();
        counts[Count::Read as usize] = io_counter(pid, "rchar")? as f64 / 1024.0;
        counts[Count::Written as usize] = io_counter(pid, "wchar")? as f64 / 1024.0;
        counts[Count::Cpu as usize] = node.cpu().as_secs_f64() * 1e3;
    }
    Ok(())
}

fn read_messages(database: &Database, counters: &mut BTreeMap<u32, [f64; KINDS]>) -> Result<()> {
    for node in database.running() {
        let page = node.page("/metrics")?;
        let series = page
            .lines()
            .filter(|line| MESSAGE_METRICS.iter().any(|name| line.starts_with(name)));
        let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        counters.entry(node.process()?.id()).or_default()[Count::Messages as usize] = values.sum();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_may_double_apart_from_the_idle_rate() {
        let counts = |count, seconds| Counts {
            counts: [count; KINDS],
            seconds,
        };
        let exceeds = |count, expected| counts(count, 2.0).exceeds(Count::Messages, expected, Some(&counts(500.0, 10.0)));
        assert!(!exceeds(2100.0, 1000.0) && exceeds(2101.0, 1000.0));
        assert!(!exceeds(200.0, 0.0) && exceeds(201.0, 0.0));
    }
}
