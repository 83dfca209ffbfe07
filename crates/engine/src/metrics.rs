//! Metrics of the engines.

use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use base::metrics::{counter, counters, gauge, gauges, latency, on_gather};
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

pub static SYNC_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    latency(
        "ferrite_engine_sync_seconds",
        "Duration of one WAL sync, which concurrent writers share",
    )
});

pub static WRITE_BYTES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_engine_write_bytes_total",
        "Bytes of keys and values written to the engine",
    )
});

pub static WAL_WRITTEN_BYTES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_engine_wal_written_bytes_total",
        "Bytes of batches appended to the WAL, after compression",
    )
});

pub static WRITE_BATCHES: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_engine_write_batches_total", "Batches written to the engine"));

pub static STALL_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    latency(
        "ferrite_engine_stall_seconds",
        "Duration of write stalls, waiting for flushes or compactions",
    )
});

/// Logs the start of a write stall. Dropping the timer records its duration.
pub fn begin_stall() -> prometheus::HistogramTimer {
    static THROTTLE: base::log::Throttle = base::log::Throttle::new(3);
    if THROTTLE.admit("write_stall") {
        let total_seconds = STALL_SECONDS.get_sample_sum();
        tracing::warn!(total_seconds, "write stall: waiting for a flush or compaction");
    }
    STALL_SECONDS.start_timer()
}

pub static FLUSH_SECONDS: LazyLock<Histogram> =
    LazyLock::new(|| latency("ferrite_engine_flush_seconds", "Duration of memtable flushes"));

pub static COMPACTIONS: LazyLock<IntCounterVec> =
    LazyLock::new(|| counters("ferrite_engine_compactions_total", "Compactions that changed SSTs", &["cf"]));

pub static RUNNING_COMPACTIONS: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("ferrite_engine_running_compactions", "Compactions that are running"));

pub static LEVEL0_RUNS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_engine_level0_runs",
        "Sorted runs in level 0 of the column family that has the most",
    )
});

pub static COMPACTION_DEBT_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_engine_compaction_debt_bytes",
        "Bytes that compactions must read until every level is within its target",
    )
});

pub static MANIFEST_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    latency(
        "ferrite_engine_manifest_seconds",
        "Duration of manifest changes, which exclude each other",
    )
});

pub static WRITER_LOCK_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    latency(
        "ferrite_engine_writer_lock_seconds",
        "Time for which a batch holds the writer lock",
    )
});

pub static SST_WRITTEN_BYTES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters(
        "ferrite_engine_sst_written_bytes_total",
        "Bytes of new SSTs from flushes, compactions and ingestions",
        &["source"],
    )
});

pub static BLOB_WRITTEN_BYTES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters(
        "ferrite_engine_blob_written_bytes_total",
        "Bytes of new blob files from flushes, compactions and ingestions",
        &["source"],
    )
});

pub static BLOB_FILES: LazyLock<IntGauge> = LazyLock::new(|| gauge("ferrite_engine_blob_files", "Blob files that are in use"));

pub static BLOB_BYTES: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("ferrite_engine_blob_bytes", "Bytes of the blob files that are in use"));

pub static BLOB_GARBAGE_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_engine_blob_garbage_bytes",
        "Bytes of blob files to which no SST refers",
    )
});

pub static FILTERED: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_engine_filtered_pairs_total", "Old versions dropped by compactions"));

pub static DICTIONARIES: LazyLock<IntCounter> =
    LazyLock::new(|| counter("ferrite_engine_dictionaries_total", "SSTs written with a zstd dictionary"));

pub static CORRUPT_BLOCKS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_engine_corrupt_blocks_total",
        "Corrupt blocks found in SSTs and blob files",
    )
});

pub static SCRUBBED_BYTES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_engine_scrubbed_bytes_total",
        "Bytes of SSTs and blob files verified by the scrub",
    )
});

pub static POISONED: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "ferrite_engine_poisoned",
        "1 after a failed write or sync: the store must restart",
    )
});

pub static MEMTABLE_BYTES: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("ferrite_engine_memtable_bytes", "Bytes of writes buffered in memtables"));

pub static CACHE_BYTES: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges(
        "ferrite_engine_cache_bytes",
        "Size of the block cache and the row cache",
        &["cache"],
    )
});

/// The outcome of a cache lookup.
#[derive(Clone, Copy)]
pub(crate) enum Lookup {
    BlockHit,
    BlockMiss,
    RowHit,
    RowMiss,
}

/// The labels of each [`Lookup`].
const LOOKUP_LABELS: [[&str; 2]; 4] = [["block", "hit"], ["block", "miss"], ["row", "hit"], ["row", "miss"]];

/// Lookups since the last gathering. Threads use different stripes, because cached reads would contend for a shared counter.
#[derive(Default)]
#[repr(align(128))]
struct LookupStripe([AtomicU64; LOOKUP_LABELS.len()]);

static LOOKUP_STRIPES: LazyLock<[LookupStripe; 32]> = LazyLock::new(Default::default);

impl Lookup {
    pub(crate) fn count(self) {
        LOOKUP_STRIPES[crate::stripe::of_thread(LOOKUP_STRIPES.len())].0[self as usize].fetch_add(1, Relaxed);
    }
}

/// Exports the cache lookups of all engines. Later calls have no effect.
pub(crate) fn export_lookups() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let total = counters(
            "ferrite_engine_cache_lookups_total",
            "Hits and misses of the block cache and the row cache",
            &["cache", "outcome"],
        );
        on_gather(move || {
            for (index, labels) in LOOKUP_LABELS.iter().enumerate() {
                let new = LOOKUP_STRIPES.iter().map(|stripe| stripe.0[index].swap(0, Relaxed));
                total.with_label_values(labels).inc_by(new.sum());
            }
            true
        });
    });
}
