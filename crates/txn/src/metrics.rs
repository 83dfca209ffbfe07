//! Metrics of transactions.

use std::sync::LazyLock;

use base::metrics::{counter, counters, gauge, histogram, latencies, latency};
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge};

use crate::apply::Verdict;
use crate::command::Output;
use crate::error::{Error, Result};

static COMMANDS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let labels = &["command", "outcome"];
    counters("ferrite_txn_commands_total", "Commands completed", labels)
});
static COMMAND: LazyLock<HistogramVec> = LazyLock::new(|| {
    let help = "Command duration from arrival to response, including lock waits";
    latencies("ferrite_txn_command_seconds", help, &["command"])
});
static PREWRITES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Prewrites completed, by commit protocol: 1PC, async commit or 2PC";
    counters("ferrite_txn_prewrites_total", help, &["way"])
});
pub(crate) static IN_FLIGHT: LazyLock<IntGauge> = LazyLock::new(|| gauge("ferrite_txn_under_way", "Commands in flight"));
pub(crate) static QUEUED: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("ferrite_txn_queued", "Commands queued because the scheduler is at capacity"));
pub(crate) static BUSY: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_txn_busy_total", "Commands rejected because too many were in flight"));
pub(crate) static LATCH_WAIT: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time that a command waited for latches, if it waited";
    latency("ferrite_txn_latch_wait_seconds", help)
});
pub(crate) static WRITE: LazyLock<Histogram> =
    LazyLock::new(|| latency("ferrite_txn_write_seconds", "Time to replicate a command's write"));
pub(crate) static GROUP_BATCHES: LazyLock<Histogram> = LazyLock::new(|| {
    let buckets = (0..=10).map(|power| f64::from(1u32 << power)).collect();
    let help = "Atomic batches that were evaluated together and share one Raft entry";
    histogram("ferrite_txn_group_batches", help, buckets)
});
pub(crate) static LOCK_WAITERS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_txn_lock_waiters",
        "Commands currently waiting for another transaction's lock",
    )
});
pub(crate) static LOCK_WAITS: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "Commands that had to wait for another transaction's lock";
    counter("ferrite_txn_lock_waits_total", help)
});
pub(crate) static LOCK_WAIT: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time from the start of a lock wait until the lock is checked again";
    latency("ferrite_txn_lock_wait_seconds", help)
});
pub(crate) static DEADLOCKS: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_txn_deadlocks_total", "Lock waits aborted because of a deadlock"));

pub(crate) static GC_RECORDS: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_txn_gc_records_total", "Records deleted by GC"));

/// The metrics for one combination of labels.
struct Series {
    labels: (&'static str, &'static str, Option<&'static str>),
    commands: IntCounter,
    seconds: Histogram,
    prewrites: Option<IntCounter>,
}

/// Counts responses. It caches the metrics for the few label combinations in use, because a lookup costs more than an increment.
#[derive(Default)]
pub(crate) struct CommandMetrics(Vec<Series>);

impl CommandMetrics {
    pub fn count(&mut self, command: &'static str, seconds: f64, result: &Result<Output>) {
        let labels = (command, outcome(result), commit_protocol(result));
        let at = self.0.iter().position(|known| known.labels == labels).unwrap_or_else(|| {
            self.0.push(Series {
                labels,
                commands: COMMANDS.with_label_values(&[command, labels.1]),
                seconds: COMMAND.with_label_values(&[command]),
                prewrites: labels
                    .2
                    .map(|commit_protocol| PREWRITES.with_label_values(&[commit_protocol])),
            });
            self.0.len() - 1
        });
        let known = &self.0[at];
        known.commands.inc();
        known.seconds.observe(seconds);
        known.prewrites.iter().for_each(IntCounter::inc);
    }
}

/// Returns the commit protocol of a successful prewrite.
fn commit_protocol(result: &Result<Output>) -> Option<&'static str> {
    match result {
        Ok(Output::Prewritten(done)) if !done.locked.is_empty() => None,
        Ok(Output::Prewritten(done)) if done.one_phase_commit_ts.is_some() => Some("one-phase"),
        Ok(Output::Prewritten(done)) if done.min_commit_ts.is_some() => Some("async"),
        Ok(Output::Prewritten(_)) => Some("ordinary"),
        _ => None,
    }
}

fn outcome(result: &Result<Output>) -> &'static str {
    match result {
        Ok(Output::Applied { verdict, .. }) => match verdict {
            Verdict::Committed { .. } => "ok",
            Verdict::Failed { error: None, .. } => "check_failed",
            Verdict::Failed { .. } | Verdict::RolledBack | Verdict::Outdated | Verdict::Unknown { .. } => "refused",
        },
        Ok(_) => "ok",
        Err(Error::Locked(_)) => "locked",
        Err(Error::WriteConflict { .. }) => "conflict",
        Err(Error::Deadlock { .. }) => "deadlock",
        Err(Error::Region { .. }) => "region",
        Err(Error::Engine(_) | Error::Corrupt { .. }) => "failed",
        Err(_) => "refused",
    }
}
