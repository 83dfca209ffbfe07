//! Metrics of the placement driver.

use std::sync::LazyLock;

use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge};

/// Requests that one step of the machine handled together.
pub static BATCH_REQUESTS: LazyLock<Histogram> = LazyLock::new(|| {
    let buckets = prometheus::exponential_buckets(1.0, 4.0, 9).expect("start, factor and count are positive constants");
    let options = HistogramOpts::new(
        "ferrite_pd_batch_requests",
        "Requests handled in one step of the PD event loop",
    )
    .buckets(buckets);
    let histogram = Histogram::with_opts(options).expect("the name has the right form");
    prometheus::register(Box::new(histogram.clone())).expect("it is registered once, by its static");
    histogram
});

pub static BUSY: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_pd_busy_total", "Requests rejected because too many were in flight"));

pub static LOG_SECONDS: LazyLock<Histogram> =
    LazyLock::new(|| base::metrics::latency("ferrite_pd_log_seconds", "Time to make one batch of commands durable"));

pub static LEADER_KNOWN: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_leader_known",
        "1 if this member is the leader or knows the leader; 0 while there is no quorum",
    )
});

pub static SILENT_STORES: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_silent_stores",
        "Stores that have sent no heartbeat for 20 s; 0 on followers",
    )
});

pub static REGIONS_DOWN: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_regions_down",
        "Regions with a majority of voters unreachable, plus key ranges that no leader reports; 0 on followers",
    )
});

pub static REGIONS_LACKING: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_regions_lacking",
        "Available regions with a missing, unreachable or lagging replica; 0 on followers",
    )
});

pub static REPAIR_REGIONS: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_pd_repair_regions", "Regions that need a new replica; 0 on followers"));

pub static REPAIR_BLOCKED_REGIONS: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_repair_blocked_regions",
        "Regions that need a new replica, but have no quorum or no store for it; 0 on followers",
    )
});

pub static REPAIR_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_repair_remaining_bytes",
        "Size of the replicas that are left to repair; 0 on followers",
    )
});

pub static REPAIR_SECONDS: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_repair_remaining_seconds",
        "Expected time for the repairs that are not blocked; 0 if it is unknown, and on followers",
    )
});

pub static EVENTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_pd_events_total",
        "Elections, leader changes, membership changes and snapshots of this member, and changes of store states",
        &["kind"],
    )
});

pub static TSO_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    base::metrics::latency(
        "ferrite_pd_tso_seconds",
        "Time to issue a batch of timestamps, without the network",
    )
});
