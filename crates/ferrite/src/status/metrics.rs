//! The gauges of a store that are read when the metrics are gathered. They have a label because a playground has several stores.

use std::sync::{Arc, LazyLock};

use base::ClockMap;
use base::metrics::{gauge, gauges, on_gather};
use parking_lot::Mutex;
use prometheus::{IntGauge, IntGaugeVec};
use raftstore::shell::RaftStore;
use txn::gc::SafePoint;

static REGIONS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges(
        "ferrite_raftstore_regions",
        "Regions with a replica on the store.",
        &["store"],
    )
});

static LEADERS: LazyLock<IntGaugeVec> =
    LazyLock::new(|| gauges("ferrite_raftstore_leaders", "Regions that the store leads.", &["store"]));

static TIKV_REGIONS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges(
        "tikv_raftstore_region_count",
        "The store's regions and leaders, under the name that TiUP and tidb-operator read before they restart it.",
        &["store", "type"],
    )
});

static CORES: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "tikv_server_cpu_cores_quota",
        "The cores that the process may use, under the name that TiDB's CALIBRATE RESOURCE reads.",
    )
});

static SAFE_POINT: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges(
        "ferrite_txn_gc_safe_point_timestamp_seconds",
        "The lowest GC safe point of all keyspaces, in seconds since the Unix epoch. 0 before the first GC.",
        &["store"],
    )
});

static BACKLOG: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges(
        "ferrite_engine_compaction_backlog_bytes",
        "Bytes that compactions must move to a deeper level. Only the lsm engine reports it.",
        &["store"],
    )
});

/// Exports the gauges of a store until it is dropped.
pub struct StoreMetrics {
    _source: Arc<(RaftStore, SafePoint, Arc<Mutex<ClockMap>>)>,
}

impl StoreMetrics {
    pub fn export(raft: RaftStore, safe_point: SafePoint, clock: Arc<Mutex<ClockMap>>) -> StoreMetrics {
        CORES.set(engine::Resources::get().cores as i64);
        let source = Arc::new((raft, safe_point, clock));
        let weak = Arc::downgrade(&source);
        on_gather(move || {
            weak.upgrade()
                .inspect(|source| update(&source.0, &source.1, &source.2))
                .is_some()
        });
        StoreMetrics { _source: source }
    }
}

fn update(raft: &RaftStore, safe_point: &SafePoint, clock: &Mutex<ClockMap>) {
    let store = raft.store_id().to_string();
    let set = |gauge: &IntGaugeVec, value: u64| gauge.with_label_values(&[&store]).set(value as i64);
    let (regions, leaders) = raft.counts();
    set(&REGIONS, regions as u64);
    set(&LEADERS, leaders as u64);
    for (kind, count) in [("region", regions), ("leader", leaders)] {
        TIKV_REGIONS.with_label_values(&[store.as_str(), kind]).set(count as i64);
    }
    set(&SAFE_POINT, clock.lock().time_of(safe_point.lowest()).seconds());
    if let Some(bytes) = raft.engine().compaction_backlog() {
        set(&BACKLOG, bytes);
    }
}
