//! Samples the possible causes of slow writes once per second, from a store's metrics and from the kernel.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;

use crate::compare::cluster::Cluster;
use crate::spread;

/// How often a second is printed.
const PRINT_SECONDS: u64 = 10;

pub struct Column {
    /// Its suffix gives the unit.
    pub name: &'static str,
    source: Source,
}

/// Metrics are named without the prefix `ferrite_`.
enum Source {
    /// The increase of a counter of the store.
    Counter(&'static str),
    /// The largest series of a gauge of the store.
    Gauge(&'static str),
    /// The mean of the new observations in a histogram of the store.
    Mean(&'static str),
    /// The increase of a kernel's counter.
    Kernel(fn(&Snapshot) -> f64),
}

const fn column(name: &'static str, source: Source) -> Column {
    Column { name, source }
}

pub const COLUMNS: [Column; 16] = [
    column("engine_write_mib", Source::Counter("engine_write_bytes_total")),
    column("stall_ms", Source::Counter("engine_stall_seconds_sum")),
    column("throttle_ms", Source::Counter("storage_throttle_seconds_sum")),
    column("raft_sync_ms", Source::Mean("raftstore_log_write_seconds")),
    column("wal_sync_ms", Source::Mean("engine_sync_seconds")),
    column("flush_ms", Source::Mean("engine_flush_seconds")),
    column("level0_runs", Source::Gauge("engine_level0_runs")),
    column("debt_mib", Source::Gauge("engine_compaction_debt_bytes")),
    column("compactions", Source::Gauge("engine_running_compactions")),
    column("sst_write_mib", Source::Counter("engine_sst_written_bytes_total")),
    column("blob_write_mib", Source::Counter("engine_blob_written_bytes_total")),
    column("server_cpu_ms", Source::Kernel(|snapshot| snapshot.server_cpu)),
    column("steal_ms", Source::Kernel(|snapshot| snapshot.steal)),
    column("iowait_ms", Source::Kernel(|snapshot| snapshot.iowait)),
    column("io_pressure_ms", Source::Kernel(|snapshot| snapshot.io_pressure)),
    column("disk_write_mib", Source::Kernel(|snapshot| snapshot.disk_write_bytes)),
];

/// A figure for each column. NaN is unknown, such as a metric that an older release lacks.
pub type Second = [f64; COLUMNS.len()];

/// Times are cumulative seconds of all cores.
#[derive(Default)]
struct Snapshot {
    /// The series of each metric, if the store responded.
    metrics: Option<BTreeMap<String, Vec<f64>>>,
    server_cpu: f64,
    /// The time that the hypervisor gave to other guests.
    steal: f64,
    /// The time that a core was idle while a task waited for the disk.
    iowait: f64,
    /// The wall time in which any task waited for the disk. Unlike `iowait`, it also grows while the cores are busy.
    io_pressure: f64,
    /// What all processes have written.
    disk_write_bytes: f64,
}

/// Samples the next `seconds` seconds.
pub async fn watch(name: &str, cluster: Option<&Cluster>, seconds: u64) -> Result<Vec<Second>> {
    let (mut ticks, mut all) = (tokio::time::interval(Duration::from_secs(1)), Vec::new());
    ticks.tick().await;
    let mut before = Snapshot::take(cluster).await?;
    for second in 1..=seconds {
        ticks.tick().await;
        let after = Snapshot::take(cluster).await?;
        let figures = after.since(&before);
        if second % PRINT_SECONDS == 0 {
            let known = COLUMNS.iter().zip(figures).filter(|(_, figure)| figure.is_finite());
            let known = known.map(|(column, figure)| format!("{} {}", column.name, spread::number(figure)));
            eprintln!("{name}, second {second}: {}", known.collect::<Vec<_>>().join(", "));
        }
        all.push(figures);
        before = after;
    }
    Ok(all)
}

impl Snapshot {
    async fn take(cluster: Option<&Cluster>) -> Result<Snapshot> {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let number = |word: Option<&str>| word.and_then(|word| word.parse().ok()).unwrap_or(f64::NAN);
        let (stat, pressure) = (read("/proc/stat"), read("/proc/pressure/io"));
        let mut snapshot = Snapshot {
            metrics: None,
            server_cpu: cluster.map_or(f64::NAN, |cluster| cluster.cpu().as_secs_f64()),
            steal: number(stat.split_whitespace().nth(8)) / 100.0,
            iowait: number(stat.split_whitespace().nth(5)) / 100.0,
            io_pressure: number(pressure.split_whitespace().find_map(|word| word.strip_prefix("total="))) / 1e6,
            disk_write_bytes: number(read("/proc/vmstat").lines().find_map(|line| line.strip_prefix("pgpgout "))) * 1024.0,
        };
        if let Some(status) = cluster.and_then(|cluster| cluster.status) {
            let page = tokio::task::spawn_blocking(move || test_cluster::get(status, "/metrics", &[])).await?;
            snapshot.metrics = page.map(|(_, page)| parse_metrics(&page));
        }
        Ok(snapshot)
    }

    fn since(&self, before: &Snapshot) -> Second {
        let increase = |name: &str| self.total(name) - before.total(name);
        COLUMNS.map(|column| {
            let figure = match column.source {
                Source::Counter(name) => increase(name),
                Source::Mean(name) => increase(&format!("{name}_sum")) / increase(&format!("{name}_count")),
                Source::Gauge(name) => self.series(name).iter().copied().fold(f64::NAN, f64::max),
                Source::Kernel(counter) => counter(self) - counter(before),
            };
            match column.name.rsplit_once('_') {
                Some((_, "ms")) => figure * 1e3,
                Some((_, "mib")) => figure / f64::from(1 << 20),
                _ => figure,
            }
        })
    }

    /// A store exports a counter only after its first use.
    fn total(&self, name: &str) -> f64 {
        self.metrics.as_ref().map_or(f64::NAN, |_| self.series(name).iter().sum())
    }

    fn series(&self, name: &str) -> &[f64] {
        self.metrics.as_ref().and_then(|all| all.get(name)).map_or(&[], Vec::as_slice)
    }
}

fn parse_metrics(page: &str) -> BTreeMap<String, Vec<f64>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for line in page.lines().filter_map(|line| line.strip_prefix("ferrite_")) {
        if let Some((name, rest)) = line.split_once(['{', ' '])
            && let Some(value) = rest.rsplit(' ').next().and_then(|value| value.parse().ok())
        {
            all.entry(name.to_owned()).or_default().push(value);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_is_the_difference_of_two_snapshots() {
        let snapshot = |page| Snapshot {
            metrics: Some(parse_metrics(page)),
            ..Snapshot::default()
        };
        let before = snapshot("ferrite_engine_sync_seconds_sum 1\nferrite_engine_sync_seconds_count 10\n");
        let after = snapshot(
            "ferrite_engine_sync_seconds_sum 2\nferrite_engine_sync_seconds_count 14\nferrite_engine_stall_seconds_sum 0.5\n\
             ferrite_engine_level0_runs{cf=\"default\"} 7\nferrite_engine_level0_runs{cf=\"lock\"} 2\n",
        );
        let figures: BTreeMap<_, _> = COLUMNS
            .map(|column| column.name)
            .into_iter()
            .zip(after.since(&before))
            .collect();
        assert_eq!(
            ["wal_sync_ms", "stall_ms", "level0_runs"].map(|name| figures[name]),
            [250.0, 500.0, 7.0]
        );
        assert!(figures["debt_mib"].is_nan());
    }
}
