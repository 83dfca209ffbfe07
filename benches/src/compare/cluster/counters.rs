//! Reads the counters of a cluster's processes: CPU time, thread sleeps, memory, bytes written and metrics.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::Process;

use super::Cluster;
use crate::compare::security::ADMIN;
use crate::process::io_counter;

/// How often each thread has gone to sleep, by its ID.
#[derive(Default)]
pub struct Sleeps(BTreeMap<u32, u64>);

/// The pages `/metrics` of all servers.
#[derive(Default)]
pub struct Metrics(pub(super) String);

impl Metrics {
    /// Adds up a series on all servers, or all series of a name without labels. Returns `None` if no server has one.
    pub fn sum(&self, series: &str) -> Option<f64> {
        let value = |line: &str| {
            let rest = line.strip_prefix(series).filter(|rest| rest.starts_with([' ', '{']))?;
            rest.rsplit(' ').next()?.parse::<f64>().ok()
        };
        self.0.lines().filter_map(value).reduce(|sum, value| sum + value)
    }
}

impl Sleeps {
    /// Misses the threads that have exited in between.
    pub fn since(&self, earlier: &Sleeps) -> u64 {
        let before = |thread: &u32| earlier.0.get(thread).copied().unwrap_or(0);
        self.0
            .iter()
            .map(|(thread, count)| count.saturating_sub(before(thread)))
            .sum()
    }
}

impl Cluster {
    pub fn cpu(&self) -> Duration {
        self.pids().filter_map(cpu).sum()
    }

    /// Returns the CPU time since an earlier result of [`Cluster::cpu`], or NaN if the processes are unknown.
    pub fn cpu_us_since(&self, before: Duration) -> f64 {
        match self.pids().next() {
            Some(_) => self.cpu().saturating_sub(before).as_secs_f64() * 1e6,
            None => f64::NAN,
        }
    }

    pub fn sleeps(&self) -> Sleeps {
        let statuses = self.pids().flat_map(thread_statuses);
        let count = |status: String| Some((field(&status, "Pid")? as u32, field(&status, "voluntary_ctxt_switches")?));
        Sleeps(statuses.filter_map(count).collect())
    }

    pub fn memory_mib(&self) -> Result<f64> {
        let bytes: u64 = self.processes().map(Process::rss_bytes).sum::<Result<_>>()?;
        Ok(bytes as f64 / f64::from(1 << 20))
    }

    /// What the servers have written to their files since the first start. The kernel counts whole pages for each sync.
    pub fn written_bytes(&self) -> Result<u64> {
        Ok(self.written_before_restart + self.io_counter("write_bytes")?)
    }

    /// The exact bytes that the running servers have passed to `write` and its variants, for files and sockets.
    pub fn write_call_bytes(&self) -> Result<u64> {
        self.io_counter("wchar")
    }

    /// The Raft messages that all stores have sent. It requires their status ports.
    pub fn raft_messages(&self) -> Result<f64> {
        Ok(self.metrics()?.sum("ferrite_server_raft_messages_sent_total").unwrap_or(0.0))
    }

    /// Reads the metrics from the status ports, which use TLS if the cluster does.
    pub fn metrics(&self) -> Result<Metrics> {
        let (mut pages, tls) = (String::new(), self.tls_flags(ADMIN));
        for node in self.nodes() {
            let response = test_cluster::get(node.status, "/metrics", &tls);
            let (code, page) = response.with_context(|| format!("the status port {} does not respond", node.status))?;
            ensure!(code == 200, "GET /metrics: {} returned {code}: {page}", node.status);
            pages += &page;
        }
        Ok(Metrics(pages))
    }

    fn io_counter(&self, name: &str) -> Result<u64> {
        self.processes().map(|server| io_counter(server.id(), name)).sum()
    }
}

/// Returns the CPU time of a process, or `None` if it does not exist. `/proc/PID/stat` is too coarse for a slice.
#[allow(unsafe_code)] // neither the standard library nor rustix reads the clock of another process
pub fn cpu(pid: u32) -> Option<Duration> {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: each call writes only to the local variable that it is given.
    let is_read =
        unsafe { libc::clock_getcpuclockid(pid as libc::pid_t, &mut clock) == 0 && libc::clock_gettime(clock, &mut time) == 0 };
    is_read.then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Yields the `status` file of each thread of a process.
pub fn thread_statuses(pid: u32) -> impl Iterator<Item = String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
}

/// Finds the line `NAME: NUMBER` in a file of `/proc`.
pub fn field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exited_thread_does_not_hide_the_sleeps_of_others() {
        let (earlier, later) = (Sleeps([(1, 10), (2, 500)].into()), Sleeps([(1, 13), (3, 4)].into()));
        assert_eq!(later.since(&earlier), 7);
    }

    #[test]
    fn the_counters_of_a_process_are_read() {
        let cluster = Cluster {
            external_pids: vec![std::process::id()],
            ..Cluster::default()
        };
        assert!(cluster.cpu() > Duration::ZERO);
        assert!(cluster.sleeps().0.contains_key(&std::process::id()));
        assert_eq!(cpu(1 << 23), None, "Linux has no such process ID");
    }
}
