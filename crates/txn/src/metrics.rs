//! Metrics of transactions.

use std::sync::LazyLock;

use base::metrics::{counter, counters, gauge, latencies, latency};
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge};

use crate::command::Output;
use crate::error::{Error, Result};

static COMMANDS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let labels = &["command", "outcome"];
    counters("ferrite_txn_commands_total", "commands answered", labels)
});
static COMMAND: LazyLock<HistogramVec> = LazyLock::new(|| {
    let help = "from a command's arrival to its answer, waits for locks included";
    latencies("ferrite_txn_command_seconds", help, &["command"])
});
static PREWRITES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "prewrites done, by what they made of their keys: committed in one phase, locked for an async commit, locked";
    counters("ferrite_txn_prewrites_total", help, &["way"])
});
pub(crate) static UNDER_WAY: LazyLock<IntGauge> = LazyLock::new(|| gauge("ferrite_txn_under_way", "commands under way"));
pub(crate) static QUEUED: LazyLock<IntGauge> = LazyLock::new(|| gauge("ferrite_txn_queued", "commands that wait for room"));
pub(crate) static BUSY: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_txn_busy_total", "commands refused because too many were under way"));
pub(crate) static LATCH_WAIT: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "time that a command waited for latches, if it did";
    latency("ferrite_txn_latch_wait_seconds", help)
});
pub(crate) static WRITE: LazyLock<Histogram> =
    LazyLock::new(|| latency("ferrite_txn_write_seconds", "from a command's write to replication's answer"));
pub(crate) static LOCK_WAITERS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_txn_lock_waiters",
        "commands that wait for another transaction's lock",
    )
});
pub(crate) static LOCK_WAITS: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "commands that had to wait for another transaction's lock";
    counter("ferrite_txn_lock_waits_total", help)
});
pub(crate) static LOCK_WAIT: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "from the beginning of a wait for a lock to the next look at it";
    latency("ferrite_txn_lock_wait_seconds", help)
});
pub(crate) static DEADLOCKS: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_txn_deadlocks_total", "waits ended because they closed a circle"));

pub(crate) static COLLECTED: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_txn_gc_records_total", "records that garbage collection deleted"));

/// The metrics of a kind of answer.
struct Answered {
    labels: (&'static str, &'static str, Option<&'static str>),
    commands: IntCounter,
    seconds: Histogram,
    prewrites: Option<IntCounter>,
}

/// Counts answers. Keeps the metrics of the kinds that were given, which are few: to find them by their labels takes longer than to count.
#[derive(Default)]
pub(crate) struct Answers(Vec<Answered>);

impl Answers {
    pub fn count(&mut self, command: &'static str, seconds: f64, result: &Result<Output>) {
        let labels = (command, outcome(result), way(result));
        let at = self.0.iter().position(|known| known.labels == labels).unwrap_or_else(|| {
            self.0.push(Answered {
                labels,
                commands: COMMANDS.with_label_values(&[command, labels.1]),
                seconds: COMMAND.with_label_values(&[command]),
                prewrites: labels.2.map(|way| PREWRITES.with_label_values(&[way])),
            });
            self.0.len() - 1
        });
        let known = &self.0[at];
        known.commands.inc();
        known.seconds.observe(seconds);
        known.prewrites.iter().for_each(IntCounter::inc);
    }
}

/// Of a prewrite that was done.
fn way(result: &Result<Output>) -> Option<&'static str> {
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
        Ok(_) => "ok",
        Err(Error::Locked(_)) => "locked",
        Err(Error::WriteConflict { .. }) => "conflict",
        Err(Error::Deadlock { .. }) => "deadlock",
        Err(Error::Region { .. }) => "region",
        Err(Error::Engine(_) | Error::Damaged { .. }) => "failed",
        Err(_) => "refused",
    }
}
