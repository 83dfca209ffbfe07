//! The metrics of each process over the last hours, in memory.

use std::collections::{BTreeMap, VecDeque};

use serde_json::Value;

use crate::agent::Report;
use crate::collector::Cluster;
use crate::history::{RETENTION_MS, Timeline};
use crate::topology::Store;

type Field = (&'static str, fn(&Report, Option<&StoreState>) -> Option<f64>);

/// A store, and its lag in bytes.
type StoreState<'a> = (&'a Store, u64);

/// A name that ends in `p99` shows the maximum of a time slot, and the others its mean.
const FIELDS: [Field; 19] = [
    ("reads", |report, store| store.map(|_| report.rates.reads.count())),
    ("writes", |report, store| store.map(|_| report.rates.writes.count())),
    ("read_p99", |report, _| report.rates.reads.quantile(0.99)),
    ("write_p99", |report, _| report.rates.writes.quantile(0.99)),
    ("log_p99", |report, _| report.rates.log_writes.quantile(0.99)),
    ("tso_p99", |report, _| report.rates.timestamps.quantile(0.99)),
    ("cpu", |report, _| Some(report.rates.cpu_seconds)),
    ("memory", |report, _| report.gauges.memory_bytes.map(|bytes| bytes as f64)),
    ("open_files", |report, _| report.gauges.open_files.map(|files| files as f64)),
    ("regions", |_, store| Some(store?.0.regions as f64)),
    ("leaders", |_, store| Some(store?.0.leaders as f64)),
    ("disk_used", |_, store| Some(store?.0.disk_used as f64)),
    ("lag", |_, store| Some(store?.1 as f64)),
    ("block_cache", |report, _| Some(report.gauges.block_cache_bytes? as f64)),
    ("row_cache", |report, _| Some(report.gauges.row_cache_bytes? as f64)),
    ("memtables", |report, _| Some(report.gauges.memtable_bytes? as f64)),
    ("entry_cache", |report, _| Some(report.gauges.entry_cache_bytes? as f64)),
    ("cache_hit_share", |report, _| {
        let lookups = report.rates.cache_hits + report.rates.cache_misses;
        (lookups > 0.0).then(|| report.rates.cache_hits / lookups)
    }),
    ("compaction_backlog", |report, _| {
        report.gauges.compaction_backlog_bytes.map(|bytes| bytes as f64)
    }),
];

/// It takes 88 bytes, so a process's history takes less than 400 KiB.
struct Point {
    time_ms: u64,
    /// NaN stands for a missing value.
    values: [f32; FIELDS.len()],
}

/// By the address under which [`Cluster::processes`] lists a process.
#[derive(Default)]
pub struct NodeHistory(BTreeMap<String, VecDeque<Point>>);

impl NodeHistory {
    pub fn push(&mut self, cluster: &Cluster) {
        let time_ms = cluster.time_ms;
        self.0.retain(|address, points| {
            let is_expired = |point: &&Point| time_ms.abs_diff(point.time_ms) >= RETENTION_MS;
            points.drain(..points.iter().take_while(is_expired).count());
            cluster.nodes.contains_key(address)
        });
        for (address, _, report) in cluster.processes() {
            let store = cluster.topology.stores.iter().find(|store| store.address == *address);
            let store = store.map(|store| (store, cluster.lag(store.id).map_or(0, |lag| lag.bytes)));
            let values = FIELDS.map(|(_, read)| read(report, store.as_ref()).map_or(f32::NAN, |value| value as f32));
            self.0
                .entry(address.clone())
                .or_default()
                .push_back(Point { time_ms, values });
        }
    }

    /// One entry per slot, with nulls where nothing was collected.
    pub fn series(&self, address: &str, timeline: Timeline) -> Vec<Value> {
        let slots = timeline.group(self.0.get(address).into_iter().flatten(), |point| point.time_ms);
        slots.iter().map(|points| summarize(points)).collect()
    }
}

fn summarize(points: &[&Point]) -> Value {
    let field = |(index, (name, _)): (usize, &Field)| {
        let values = points.iter().map(|point| point.values[index]).filter(|value| !value.is_nan());
        let value = if name.ends_with("p99") {
            values.fold(f32::NAN, f32::max)
        } else {
            values.clone().sum::<f32>() / values.count() as f32
        };
        // NaN becomes null.
        (*name, Value::from(value))
    };
    FIELDS.iter().enumerate().map(field).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::{healthy, node};

    #[test]
    fn each_node_has_its_own_series_with_gaps_while_it_is_down() {
        let (mut cluster, mut history) = (healthy(2), NodeHistory::default());
        for (time_ms, leaders, failures) in [(7_140_000, 1, 1), (7_200_000, 2, 0), (7_205_000, 4, 0)] {
            (cluster.time_ms, cluster.topology.stores[0].leaders) = (time_ms, leaders);
            node(&mut cluster, 1).failures = failures;
            history.push(&cluster);
        }
        let leaders = |address| -> Vec<_> {
            let series = history.series(address, Timeline::new(cluster.time_ms, 3600));
            series[58..].iter().map(|point| point["leaders"].as_f64()).collect()
        };
        assert_eq!(leaders("db-1"), [None, Some(3.0)]);
        assert_eq!(leaders("db-2"), [Some(0.0), Some(0.0)]);
        assert_eq!(leaders("db-0"), [None, None]);
    }
}
