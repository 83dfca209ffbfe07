//! Reads the Prometheus metrics of this process, and turns its counters into rates.

use std::time::Duration;

use prometheus::proto::{Metric, MetricFamily};
use serde::{Deserialize, Serialize};

/// RPCs whose name contains one of these count as reads.
const READ_WORDS: [&str; 5] = ["get", "scan", "checksum", "coprocessor", "read_index"];
/// RPCs that access no data.
const CONTROL_WORDS: [&str; 4] = ["safe_ts", "health", "lock_wait_info", "broadcast"];
/// RPCs that commit one write, and do not wait for another transaction.
const PLAIN_WRITES: [&str; 8] = [
    "raw_put",
    "raw_batch_put",
    "raw_delete",
    "raw_batch_delete",
    "raw_compare_and_swap",
    "kv_prewrite",
    "kv_commit",
    "kv_apply",
];

/// Events per bucket of [`base::metrics::latency_buckets`], followed by the slower ones.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Histogram(pub Vec<f64>);

impl Histogram {
    pub fn count(&self) -> f64 {
        self.0.iter().fold(0.0, |sum, count| sum + count)
    }

    /// Interpolates within a bucket, as Prometheus does. Returns seconds, or `None` without events.
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        let (mut rank, mut lower) = (self.count() * quantile, 0.0);
        if rank <= 0.0 {
            return None;
        }
        for (count, upper) in self.0.iter().zip(base::metrics::latency_buckets()) {
            if *count >= rank {
                return Some(lower + (upper - lower) * rank / count);
            }
            (rank, lower) = (rank - count, upper);
        }
        Some(lower)
    }

    fn add(&mut self, other: &Histogram, factor: f64) {
        self.0.resize(self.0.len().max(other.0.len()), 0.0);
        self.0
            .iter_mut()
            .zip(&other.0)
            .for_each(|(sum, count)| *sum += count * factor);
    }

    fn add_metric(&mut self, metric: &Metric) {
        let histogram = metric.get_histogram();
        let cumulative = histogram.get_bucket().iter().map(|bucket| bucket.cumulative_count());
        let cumulative: Vec<u64> = [0]
            .into_iter()
            .chain(cumulative)
            .chain([histogram.get_sample_count()])
            .collect();
        let counts = cumulative.windows(2).map(|pair| pair[1].saturating_sub(pair[0]) as f64);
        self.add(&Histogram(counts.collect()), 1.0);
    }
}

/// Counters, either as totals or per second.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    pub reads: Histogram,
    pub writes: Histogram,
    /// The part of `writes` that is always fast in a healthy cluster. Only the agent uses it.
    #[serde(skip)]
    pub plain_writes: Histogram,
    pub log_writes: Histogram,
    pub timestamps: Histogram,
    pub region_errors: f64,
    pub key_errors: f64,
    pub other_errors: f64,
    /// Writes with an unknown outcome, and those that a full disk rejected.
    pub failed_writes: f64,
    /// Requests for a region that has no known leader.
    pub leaderless: f64,
    pub busy: f64,
    pub stall_seconds: f64,
    pub cpu_seconds: f64,
    /// Of the block cache.
    pub cache_hits: f64,
    pub cache_misses: f64,
}

impl Counters {
    pub fn add(&mut self, other: &Counters, factor: f64) {
        self.reads.add(&other.reads, factor);
        self.writes.add(&other.writes, factor);
        self.plain_writes.add(&other.plain_writes, factor);
        self.log_writes.add(&other.log_writes, factor);
        self.timestamps.add(&other.timestamps, factor);
        self.region_errors += other.region_errors * factor;
        self.key_errors += other.key_errors * factor;
        self.other_errors += other.other_errors * factor;
        self.failed_writes += other.failed_writes * factor;
        self.leaderless += other.leaderless * factor;
        self.busy += other.busy * factor;
        self.stall_seconds += other.stall_seconds * factor;
        self.cpu_seconds += other.cpu_seconds * factor;
        self.cache_hits += other.cache_hits * factor;
        self.cache_misses += other.cache_misses * factor;
    }

    pub fn rates_since(&self, earlier: &Counters, elapsed: Duration) -> Counters {
        let (mut increase, mut rates) = (self.clone(), Counters::default());
        increase.add(earlier, -1.0);
        rates.add(&increase, 1.0 / elapsed.as_secs_f64());
        rates
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Gauges {
    pub is_disk_full: bool,
    pub is_master_key_lost: bool,
    pub corrupt_replicas: u64,
    pub has_corrupt_metadata: bool,
    /// Found since the process started, including those that have been repaired.
    pub corrupt_blocks: u64,
    /// Seconds since the Unix epoch. `None` without TLS.
    pub certificate_expiry: Option<u64>,
    pub ca_expiry: Option<u64>,
    pub tso_ahead_seconds: u64,
    pub queued_regions: u64,
    /// Since the process started.
    pub flashback_steps: u64,
    pub memory_bytes: Option<u64>,
    pub open_files: Option<u64>,
    pub compaction_backlog_bytes: Option<u64>,
    pub block_cache_bytes: Option<u64>,
    pub row_cache_bytes: Option<u64>,
    pub memtable_bytes: Option<u64>,
    pub entry_cache_bytes: Option<u64>,
}

/// Returns the totals since the process started, and the current gauges.
pub fn read(families: &[MetricFamily]) -> (Counters, Gauges) {
    let (mut counters, mut gauges) = (Counters::default(), Gauges::default());
    for family in families {
        for metric in family.get_metric() {
            let label = metric.get_label().first().map_or("", |label| label.value());
            let has_word = |words: &[&str]| words.iter().any(|word| label.contains(word));
            let (count, level) = (metric.get_counter().get_value(), metric.get_gauge().get_value());
            match family.name() {
                "ferrite_server_request_seconds" if has_word(&CONTROL_WORDS) => {}
                "ferrite_server_request_seconds" if has_word(&READ_WORDS) => counters.reads.add_metric(metric),
                "ferrite_server_request_seconds" => {
                    counters.writes.add_metric(metric);
                    if PLAIN_WRITES.contains(&label) {
                        counters.plain_writes.add_metric(metric);
                    }
                }
                "ferrite_server_requests_unserved_total" if label == "busy" => counters.busy += count,
                "ferrite_server_requests_unserved_total" if label == "no_leader" => counters.leaderless += count,
                "ferrite_server_requests_unserved_total" => counters.failed_writes += count,
                "ferrite_encryption_master_key_lost" => gauges.is_master_key_lost = level > 0.0,
                "ferrite_raftstore_log_write_seconds" => counters.log_writes.add_metric(metric),
                "ferrite_server_request_errors_total" if label == "region" => counters.region_errors += count,
                "ferrite_server_request_errors_total" if label == "key" => counters.key_errors += count,
                "ferrite_server_request_errors_total" => counters.other_errors += count,
                "ferrite_engine_stall_seconds" => counters.stall_seconds += metric.get_histogram().get_sample_sum(),
                "ferrite_raftstore_write_backlog_seconds_total" => counters.stall_seconds += count,
                "ferrite_server_disk_full" => gauges.is_disk_full = level > 0.0,
                "ferrite_raftstore_corrupt_replicas" => gauges.corrupt_replicas = level as u64,
                "ferrite_raftstore_corrupt_metadata" => gauges.has_corrupt_metadata = level > 0.0,
                "ferrite_engine_corrupt_blocks_total" => gauges.corrupt_blocks += count as u64,
                "ferrite_server_certificate_end_timestamp_seconds" if level > 0.0 => {
                    gauges.certificate_expiry = Some(level as u64)
                }
                "ferrite_pd_clock_behind_seconds" => gauges.tso_ahead_seconds = level as u64,
                "ferrite_server_ca_end_timestamp_seconds" if level > 0.0 => gauges.ca_expiry = Some(level as u64),
                "ferrite_raftstore_queued_regions" => gauges.queued_regions = level as u64,
                "ferrite_txn_flashback_steps_total" => gauges.flashback_steps = count as u64,
                "ferrite_pd_tso_seconds" => counters.timestamps.add_metric(metric),
                "ferrite_engine_cache_lookups_total" if label == "block" => {
                    if metric.get_label().iter().any(|label| label.value() == "hit") {
                        counters.cache_hits += count
                    } else {
                        counters.cache_misses += count
                    }
                }
                "ferrite_engine_compaction_backlog_bytes" => *gauges.compaction_backlog_bytes.get_or_insert(0) += level as u64,
                "ferrite_engine_cache_bytes" if label == "block" => gauges.block_cache_bytes = Some(level as u64),
                "ferrite_engine_cache_bytes" => gauges.row_cache_bytes = Some(level as u64),
                "ferrite_engine_memtable_bytes" => gauges.memtable_bytes = Some(level as u64),
                "ferrite_raftstore_entry_cache_bytes" => gauges.entry_cache_bytes = Some(level as u64),
                "process_cpu_seconds_total" => counters.cpu_seconds = count,
                "process_resident_memory_bytes" => gauges.memory_bytes = Some(level as u64),
                "process_open_fds" => gauges.open_files = Some(level as u64),
                _ => {}
            }
        }
    }
    (counters, gauges)
}

#[cfg(test)]
mod tests {
    use prometheus::core::Collector;

    use super::*;

    #[test]
    fn rates_and_quantiles_cover_only_the_interval() {
        let requests = base::metrics::latencies("ferrite_server_request_seconds", "test", &["rpc"]);
        let observe = |rpc, seconds| (0..10).for_each(|_| requests.with_label_values(&[rpc]).observe(seconds));
        observe("raw_get", 3.0);
        observe("raw_put", 3.0);
        let (before, _) = read(&requests.collect());
        observe("raw_get", 0.001);
        observe("kv_scan", 100.0);
        observe("get_store_safe_ts", 0.001);
        let rates = read(&requests.collect()).0.rates_since(&before, Duration::from_secs(2));
        assert_eq!((rates.reads.count(), rates.writes.quantile(0.5)), (10.0, None));
        assert!((0.0008..0.0016).contains(&rates.reads.quantile(0.25).unwrap()));
        assert_eq!(rates.reads.quantile(0.99), base::metrics::latency_buckets().pop());
    }
}
