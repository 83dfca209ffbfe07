//! Metrics of change feeds.

use std::sync::LazyLock;

use base::metrics::{counter, counters, gauge};
use prometheus::{IntCounter, IntCounterVec, IntGauge};

pub static STREAMS: LazyLock<IntGauge> = LazyLock::new(|| gauge("ferrite_feed_streams", "Open change feed streams"));
pub static SUBSCRIPTIONS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_feed_subscriptions",
        "Subscriptions of change feeds, each to one region",
    )
});
pub static MEMORY: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_feed_memory_bytes",
        "Memory of unsent events and of the locks that feeds track",
    )
});
pub static ROWS: LazyLock<IntCounter> = LazyLock::new(|| counter("ferrite_feed_rows_total", "Changes queued for consumers"));
pub static SCANNED: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_feed_scanned_records_total", "Records read by incremental scans"));
pub static IDLE_REGIONS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_feed_idle_regions",
        "Watched regions that share the store's resolved timestamp",
    )
});
pub static CHECKS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_feed_region_checks_total",
        "Checks of single regions for a resolved timestamp",
    )
});
pub static ERRORS: LazyLock<IntCounterVec> =
    LazyLock::new(|| counters("ferrite_feed_errors_total", "Subscriptions ended by an error", &["reason"]));
