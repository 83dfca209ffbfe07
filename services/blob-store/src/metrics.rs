//! Metrics, summed over all stores of the process.

use std::sync::LazyLock;

use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge};

/// Removed blobs, by reason: `room`, `age`, `damage`, `missing` or `asked`.
pub(crate) static DROPPED: LazyLock<IntCounterVec> =
    LazyLock::new(|| base::metrics::counters("ferrite_blob_store_dropped_total", "Blobs dropped, by reason.", &["reason"]));

pub(crate) static EVICTED_BYTES: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_blob_store_evicted_bytes_total", "Bytes evicted to free space."));

pub(crate) static COPIED_BYTES: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_blob_store_copied_bytes_total", "Bytes copied by segment compaction."));

pub(crate) static REJECTED: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_blob_store_refused_total",
        "Uploads rejected because the store was full.",
    )
});

pub(crate) static SYNCS: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_blob_store_syncs_total", "Syncs of blobs, segments and journal."));

pub(crate) static CONTENT_BYTES: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_blob_store_content_bytes_total", "Bytes stored, before compression."));

pub(crate) static STORED_BYTES: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_blob_store_stored_bytes_total", "Bytes stored, after compression."));

pub(crate) static HOT_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_blob_store_hot_bytes",
        "Bytes of frequently read blobs cached in memory.",
    )
});

pub(crate) static HOT_HITS: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_blob_store_hot_hits_total",
        "Frames read from memory that would have been decompressed.",
    )
});

pub(crate) static COLLECT: LazyLock<Histogram> = LazyLock::new(|| {
    base::metrics::latency(
        "ferrite_blob_store_collect_seconds",
        "Duration of eviction passes that deleted blobs.",
    )
});
