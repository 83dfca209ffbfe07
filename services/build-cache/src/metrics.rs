//! Metrics per protocol and instance, for Prometheus and the status page.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use base::MonoTime;
use parking_lot::{Mutex, RwLock};
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use crate::name::Protocol;

/// Clients choose instance names, so only this many get their own label. The rest share `other`.
const INSTANCES_MAX: usize = 64;

static REQUESTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_build_cache_requests_total",
        "Requests for blobs, by outcome: hit, miss, stored, refused, failed.",
        &["protocol", "instance", "outcome"],
    )
});
static BYTES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_build_cache_bytes_total",
        "Blob bytes transferred; `saved` counts the download bytes that zstd avoided.",
        &["protocol", "instance", "direction"],
    )
});
static SECONDS: LazyLock<HistogramVec> = LazyLock::new(|| {
    base::metrics::latencies(
        "ferrite_build_cache_request_seconds",
        "Time until the response starts, by operation: get, put or find (FindMissingBlobs).",
        &["protocol", "instance", "op"],
    )
});

pub static UPLOADS: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_build_cache_uploads", "Uploads in flight."));
pub static BLOCKING: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_build_cache_blocking",
        "Tasks running on or queued for the blocking threads.",
    )
});
pub static CONNECTIONS: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_build_cache_connections", "Connections that are open."));
pub static SENDFILE_BYTES: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_build_cache_sendfile_bytes_total", "Blob bytes sent with sendfile."));
pub static TIER_REQUESTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_build_cache_tier_requests_total",
        "Requests to tiers, by outcome: hit, relayed (a hit that was not stored), miss, failed, skipped (backoff or overload), \
         damaged (corrupt), sent, dropped (not sent).",
        &["tier", "outcome"],
    )
});
pub static TIER_BYTES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_build_cache_tier_bytes_total",
        "Bytes transferred from (in) and to (out) tiers.",
        &["tier", "direction"],
    )
});
pub static TIER_SECONDS: LazyLock<HistogramVec> = LazyLock::new(|| {
    base::metrics::latencies(
        "ferrite_build_cache_tier_seconds",
        "Time to download a blob from a tier (get) or upload it (put).",
        &["tier", "op"],
    )
});
pub static TIER_UP: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges(
        "ferrite_build_cache_tier_up",
        "1 if the tier is in use, 0 during backoff after failures.",
    )
});
pub static TIER_QUEUE: LazyLock<IntGaugeVec> =
    LazyLock::new(|| gauges("ferrite_build_cache_tier_queue", "Blobs queued for upload to the tier."));

fn gauges(name: &str, help: &str) -> IntGaugeVec {
    prometheus::register_int_gauge_vec!(name, help, &["tier"]).expect("each metric is registered once, under a valid name")
}

static STORE: LazyLock<Gauges> = LazyLock::new(Gauges::new);

struct Gauges {
    used: IntGauge,
    max: IntGauge,
    capacity: IntGauge,
    writable: IntGauge,
    disk_free: IntGauge,
    blobs: IntGauge,
    stored: IntGauge,
    dead: IntGauge,
    index: IntGauge,
}

impl Gauges {
    fn new() -> Gauges {
        let gauge = |what: &str, help: &str| base::metrics::gauge(&format!("ferrite_build_cache_store_{what}"), help);
        Gauges {
            used: gauge(
                "used_bytes",
                "Bytes that count against the limit, uploads in flight included.",
            ),
            max: gauge("max_bytes", "Hard limit on disk usage."),
            capacity: gauge(
                "capacity_bytes",
                "Bytes that the store can hold: the limit, or less on a small or full disk.",
            ),
            writable: gauge("writable", "1 if uploads can be stored, 0 while the health checks fail."),
            disk_free: gauge("disk_free_bytes", "Free disk space."),
            blobs: gauge("blobs", "Number of blobs."),
            stored: gauge("blob_bytes", "Bytes of blobs on disk."),
            dead: gauge("dead_bytes", "Bytes of deleted blobs that await segment compaction."),
            index: gauge("index_bytes", "Memory used by the index."),
        }
    }
}

/// Updates the store's gauges.
pub fn update_store_gauges(store: &blob_store::Store) {
    let stats = store.stats();
    let set = |gauge: &IntGauge, value: u64| gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
    set(&STORE.used, stats.used);
    set(&STORE.max, stats.size_max);
    set(&STORE.capacity, stats.capacity);
    set(&STORE.writable, u64::from(store.check_writable().is_ok()));
    set(&STORE.disk_free, stats.disk_free);
    set(&STORE.blobs, stats.blobs);
    set(&STORE.stored, stats.stored);
    set(&STORE.dead, stats.dead);
    set(&STORE.index, stats.index_memory);
}

/// Counters of one protocol in one instance.
pub struct Meter {
    pub protocol: Protocol,
    pub instance: String,
    pub hits: IntCounter,
    pub misses: IntCounter,
    pub stored: IntCounter,
    pub rejected: IntCounter,
    pub failed: IntCounter,
    pub bytes_in: IntCounter,
    pub bytes_out: IntCounter,
    pub bytes_saved: IntCounter,
    /// Indexed by [`Op`].
    seconds: [Histogram; 3],
}

/// A timed operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Get,
    Put,
    Find,
}

/// How a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The client is at fault.
    Rejected,
    /// The server is at fault or out of space.
    Failed,
}

impl Meter {
    fn new(protocol: Protocol, instance: &str) -> Meter {
        let requests = |outcome| REQUESTS.with_label_values(&[protocol.name(), instance, outcome]);
        let bytes = |direction| BYTES.with_label_values(&[protocol.name(), instance, direction]);
        let seconds = |op| SECONDS.with_label_values(&[protocol.name(), instance, op]);
        Meter {
            protocol,
            instance: instance.to_owned(),
            hits: requests("hit"),
            misses: requests("miss"),
            stored: requests("stored"),
            rejected: requests("refused"),
            failed: requests("failed"),
            bytes_in: bytes("in"),
            bytes_out: bytes("out"),
            bytes_saved: bytes("saved"),
            seconds: ["get", "put", "find"].map(seconds),
        }
    }

    /// Records the latency and any failure of a request that began at `start`. The caller counts hits and misses.
    pub fn end(&self, op: Op, start: MonoTime, failure: Option<Failure>) {
        self.seconds[op as usize].observe(MonoTime::now().since(start).as_secs_f64());
        self.fail(failure);
    }

    /// Counts a failure without a latency, for a batch item or an untimed request.
    pub fn fail(&self, failure: Option<Failure>) {
        match failure {
            Some(Failure::Rejected) => self.rejected.inc(),
            Some(Failure::Failed) => self.failed.inc(),
            None => {}
        }
    }

    /// Returns the total number of requests.
    pub fn requests(&self) -> u64 {
        [&self.hits, &self.misses, &self.stored, &self.rejected, &self.failed]
            .iter()
            .map(|counter| counter.get())
            .sum()
    }
}

/// All meters, by instance and protocol.
#[derive(Default)]
pub struct Meters {
    all: RwLock<BTreeMap<String, BTreeMap<Protocol, Arc<Meter>>>>,
    history: Mutex<Vec<Sample>>,
    total: AtomicU64,
}

/// A snapshot of the totals, taken every minute.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Sample {
    /// Unix seconds.
    pub at: u64,
    pub hits: u64,
    pub misses: u64,
    pub used: u64,
    /// Requests of the busiest instances since the start.
    pub instances: Vec<(String, u64)>,
}

/// One day of samples.
const HISTORY_MAX: usize = 24 * 60;
/// The number of instances in each sample.
const TOP: usize = 8;

impl Meters {
    /// Returns the meter for a protocol and instance, creating it if needed.
    pub fn of(&self, protocol: Protocol, instance: &str) -> Arc<Meter> {
        let known = |instance: &str| self.all.read().get(instance)?.get(&protocol).cloned();
        if let Some(meter) = known(instance) {
            return meter;
        }
        let mut all = self.all.write();
        let label = if all.contains_key(instance) || all.len() < INSTANCES_MAX {
            instance
        } else {
            "other"
        };
        let meters = all.entry(label.to_owned()).or_default();
        let meter = meters
            .entry(protocol)
            .or_insert_with(|| Arc::new(Meter::new(protocol, label)));
        meter.clone()
    }

    /// Returns all meters, ordered by instance.
    pub fn list(&self) -> Vec<Arc<Meter>> {
        self.all.read().values().flat_map(|meters| meters.values().cloned()).collect()
    }

    /// Returns the request count of each instance, busiest first.
    pub fn top(&self) -> Vec<(String, u64)> {
        let all = self.all.read();
        let sum = |meters: &BTreeMap<Protocol, Arc<Meter>>| meters.values().map(|meter| meter.requests()).sum();
        let mut top: Vec<(String, u64)> = all.iter().map(|(name, meters)| (name.clone(), sum(meters))).collect();
        top.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
        top
    }

    /// Appends a sample to the history.
    pub fn sample(&self, at: u64, used: u64) {
        let meters = self.list();
        let sum = |of: fn(&Meter) -> &IntCounter| meters.iter().map(|meter| of(meter).get()).sum();
        let mut instances = self.top();
        instances.truncate(TOP);
        let sample = Sample {
            at,
            hits: sum(|meter| &meter.hits),
            misses: sum(|meter| &meter.misses),
            used,
            instances,
        };
        let mut history = self.history.lock();
        if history.len() >= HISTORY_MAX {
            history.remove(0);
        }
        history.push(sample);
        self.total.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the samples of the last day, oldest first.
    pub fn history(&self) -> Vec<Sample> {
        self.history.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_instances_share_a_label() {
        let meters = Meters::default();
        for n in 0..2 * INSTANCES_MAX {
            meters.of(Protocol::Nx, &format!("i{n}")).hits.inc();
        }
        assert_eq!(meters.list().len(), INSTANCES_MAX + 1);
        assert_eq!(meters.top()[0], ("other".into(), INSTANCES_MAX as u64));
        assert_eq!(meters.of(Protocol::Nx, "i3").hits.get(), 1);
        meters.sample(60, 5);
        assert_eq!(meters.history()[0].hits, 2 * INSTANCES_MAX as u64);
    }
}
