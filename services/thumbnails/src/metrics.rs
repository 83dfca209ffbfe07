//! Prometheus metrics.

use std::sync::LazyLock;

use prometheus::{Histogram, HistogramVec, IntCounterVec, IntGauge};

/// Requests by status and cache outcome.
pub static REQUESTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_thumbnails_requests_total",
        "Image requests, by status and cache outcome: memory, disk, cluster, stale (the origin is down), miss, shared (joined an identical request), none.",
        &["status", "cache"],
    )
});
/// Request latency.
pub static SECONDS: LazyLock<HistogramVec> = LazyLock::new(|| {
    base::metrics::latencies(
        "ferrite_thumbnails_request_seconds",
        "Time until the response starts, by cache outcome.",
        &["cache"],
    )
});
/// Image processing time.
pub static WORK_SECONDS: LazyLock<HistogramVec> = LazyLock::new(|| {
    base::metrics::latencies(
        "ferrite_thumbnails_work_seconds",
        "Processing time on a worker thread, by source format.",
        &["format"],
    )
});
/// Source download time.
pub static SOURCE_SECONDS: LazyLock<HistogramVec> = LazyLock::new(|| {
    base::metrics::latencies(
        "ferrite_thumbnails_source_seconds",
        "Download time, by kind of source.",
        &["kind"],
    )
});
/// Source downloads by outcome.
pub static SOURCES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_thumbnails_sources_total",
        "Source downloads, by kind and outcome: found, unchanged, missing, refused, failed.",
        &["kind", "outcome"],
    )
});
/// Calls to the cluster cache tier.
pub static CLUSTER: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_thumbnails_cluster_total",
        "Reads and writes of the cluster cache, by call and outcome: hit, miss, damaged, failed, rests; sent, large, dropped, failed.",
        &["call", "outcome"],
    )
});
/// Jobs that wait for a thread.
pub static QUEUE: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_thumbnails_queue", "Jobs waiting for a worker thread."));
/// Time that jobs spend in the queue.
pub static QUEUE_SECONDS: LazyLock<Histogram> =
    LazyLock::new(|| base::metrics::latency("ferrite_thumbnails_queue_seconds", "Time that jobs wait in the queue."));
/// Running jobs.
pub static RUNNING: LazyLock<IntGauge> = LazyLock::new(|| base::metrics::gauge("ferrite_thumbnails_running", "Running jobs."));
/// Estimated memory of running jobs.
pub static RUNNING_BYTES: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_thumbnails_running_bytes", "Estimated memory of running jobs."));
/// Open connections.
pub static CONNECTIONS: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_thumbnails_connections", "Open connections."));
/// Size of the memory cache.
pub static MEMORY_BYTES: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_thumbnails_cache_memory_bytes", "Size of the memory cache."));
/// Size of the disk cache.
pub static DISK_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_thumbnails_cache_disk_bytes",
        "Size of the disk cache, as counted against cache.disk-max.",
    )
});
