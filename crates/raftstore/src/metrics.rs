//! Metrics of replication.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus::{Counter, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

fn sizes(name: &str, help: &str) -> Histogram {
    let buckets = prometheus::exponential_buckets(1.0, 2.0, 12).expect("start, factor and count are positive constants");
    base::metrics::histogram(name, help, buckets)
}

pub(crate) static EVENTS: LazyLock<Histogram> =
    LazyLock::new(|| sizes("ferrite_raftstore_step_events", "Events processed in one step of a peer"));
pub(crate) static TRANSITIONS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_raftstore_region_events_total",
        "Elections, leader changes, membership changes, splits, merges and snapshots of this store's peers",
        &["kind"],
    )
});
pub(crate) static HIBERNATING: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_hibernating_regions",
        "Regions that are hibernating because they are idle",
    )
});
pub(crate) static QUEUED: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_queued_regions",
        "Idle regions that wait for their turn to elect a leader or to catch up, after a store failed, returned or started",
    )
});
pub(crate) static SILENT: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_silent_stores",
        "Stores that share regions with this one and have not responded for an election timeout",
    )
});
pub(crate) static SESSIONS_ENDED: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_raftstore_sessions_ended_total",
        "Sessions with other stores that have ended, after which the awake regions briefly send their own heartbeats",
    )
});
pub(crate) static CORRUPT_REPLICAS: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_corrupt_replicas",
        "Replicas with corrupt data that have not been rebuilt from another store yet",
    )
});
pub(crate) static CORRUPT_METADATA: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_corrupt_metadata",
        "1 if the store's own records are corrupt: the store must be replaced",
    )
});
pub(crate) static LOG_GROUP: LazyLock<Histogram> = LazyLock::new(|| {
    sizes(
        "ferrite_raftstore_log_group_writes",
        "Region writes batched into one raft log write",
    )
});
pub(crate) static LOG_ENTRIES: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_raftstore_log_entries_total", "Entries appended to the raft log"));
pub(crate) static LOG_WRITTEN: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_raftstore_log_written_bytes_total",
        "Bytes written to the raft log's files, including the copies that purges make and the zeros that prepare new files",
    )
});
pub(crate) static LOG_SYNC: LazyLock<Histogram> =
    LazyLock::new(|| base::metrics::latency("ferrite_raftstore_log_sync_seconds", "Duration of a sync of the raft log"));
pub(crate) static LOG_WRITE: LazyLock<Histogram> = LazyLock::new(|| {
    base::metrics::latency(
        "ferrite_raftstore_log_write_seconds",
        "Duration of a raft log write, including its sync",
    )
});

/// Returns the number and total duration of Raft log writes since the process started.
pub fn log_writes() -> (u64, Duration) {
    let took = Duration::from_secs_f64(LOG_WRITE.get_sample_sum());
    (LOG_WRITE.get_sample_count(), took)
}

/// Observed on each store that held the source region.
pub(crate) static MERGE: LazyLock<Histogram> = LazyLock::new(|| {
    base::metrics::latency(
        "ferrite_raftstore_merge_seconds",
        "Time that a source region was paused until its merge committed",
    )
});
pub(crate) static APPLY: LazyLock<Histogram> =
    LazyLock::new(|| base::metrics::latency("ferrite_raftstore_apply_seconds", "Time to apply a batch of entries"));
pub(crate) static WRITE_LIMIT: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_write_limit_bytes",
        "Bytes per second that this store's leaders may write while its flushes or compactions are behind, or 0 without a limit",
    )
});
pub(crate) static WRITE_BACKLOG: LazyLock<Counter> = LazyLock::new(|| {
    base::metrics::float_counter(
        "ferrite_raftstore_write_backlog_seconds_total",
        "Time for which this store's flushes or compactions were far enough behind to slow a steady load down",
    )
});
pub(crate) static LIMITING_STORES: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_limiting_stores",
        "Stores whose flushes, compactions or lag limit the writes of this store's leaders, including itself",
    )
});
pub(crate) static MEMORY_REJECTIONS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_raftstore_memory_rejections_total",
        "Writes that were rejected, and appends that were dropped, because raft entries had used up their memory",
        &["kind"],
    )
});
pub(crate) static LOCK_HOLD: LazyLock<HistogramVec> = LazyLock::new(|| {
    base::metrics::latencies(
        "ferrite_raftstore_lock_hold_seconds",
        "Time for which a store-wide lock was held",
        &["lock"],
    )
});
pub(crate) static LOG_USED: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_log_used_bytes",
        "Size of the Raft log's files that were in use after the last purge",
    )
});
pub(crate) static LOG_BUDGET: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_log_budget_bytes",
        "Budget of the Raft log. From three quarters of it on, leaders stop keeping entries for stores that are down",
    )
});
pub(crate) static ENTRY_CACHE: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_raftstore_entry_cache_bytes",
        "Raft entries in memory that are not applied yet, or that a follower lacks",
    )
});
pub(crate) static LAG: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_raftstore_lag_bytes",
        "Estimated entries and snapshots that another store's voters need from this store's leaders. Absent without a lag",
        &["store"],
    )
});
pub(crate) static LAG_SECONDS_LEFT: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_raftstore_lag_seconds_left",
        "Time that a lagging store needs to catch up with this store's leaders, or -1 if it is not gaining",
        &["store"],
    )
});
pub(crate) static LAG_WRITE_LIMIT: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_raftstore_lag_write_limit_bytes",
        "Bytes per second to which this store's leaders slow their writes so that a lagging store catches up, or 0",
        &["store"],
    )
});
