//! The tables of the benchmark page: which workloads and figures each one shows.

use crate::compare::results::Figure::{
    Allocations, BytesWritten, Cpu, DiskPerLiveByte, EnginePerLiveByte, Instructions, Memory, P99, RaftMessages, Resident,
    Sleeps, Start, Syncs, SystemCalls, Throughput, WriteAmplification, WrittenPerLoadedByte,
};
use crate::compare::results::{Figure, Row};

const YCSB: &str = "ycsb.json";
const DISK: &str = "disk.json";
/// Its sections show ratios instead of medians.
pub const ENCRYPTION: &str = "ycsb-encryption.json";

pub struct Section {
    /// The name in the page's markers.
    pub name: &'static str,
    pub file: &'static str,
    pub selects: fn(&Row) -> bool,
    /// The columns. One without any value is left out.
    pub figures: &'static [Figure],
}

pub static SECTIONS: [Section; 14] = [
    Section {
        name: "key-value",
        file: YCSB,
        selects: |row| is_workload(row) && !has_many_regions(row) && !is_uniform(row),
        figures: &[Throughput, P99, Cpu, Sleeps, Resident],
    },
    Section {
        name: "uniform",
        file: YCSB,
        selects: |row| is_workload(row) && !has_many_regions(row) && is_uniform(row),
        figures: &[Throughput, P99, Cpu, WrittenPerLoadedByte, Sleeps, Resident],
    },
    Section {
        name: "regions",
        file: YCSB,
        selects: |row| is_workload(row) && has_many_regions(row),
        figures: &[Throughput, P99, Cpu, Sleeps],
    },
    Section {
        name: "cores",
        file: YCSB,
        // Reads use none of the parts from which the ceiling is estimated.
        selects: |row| has_many_regions(row) && row.name != "C",
        figures: &[
            Figure::RaftThreadShare,
            Figure::RaftLogShare,
            Figure::RaftLogSyncShare,
            Figure::EngineWriteShare,
            Figure::MemtableSortShare,
            Figure::RaftSendShare,
            Figure::RaftReceiveShare,
            Figure::ClientStreamShare,
            Figure::LogGroup,
            Figure::LargeLogGroup,
            Figure::CoreCeiling,
        ],
    },
    Section {
        name: "idle",
        file: YCSB,
        selects: is_idle,
        figures: &[Cpu, Sleeps],
    },
    Section {
        name: "queue",
        file: YCSB,
        selects: is_queue,
        figures: &[Throughput, P99, Cpu],
    },
    Section {
        name: "footprint",
        file: YCSB,
        selects: |row| is_footprint(row) && !is_almost_empty(row),
        figures: &[DiskPerLiveByte, EnginePerLiveByte, WriteAmplification, Memory, Start],
    },
    Section {
        name: "disk-loads",
        file: DISK,
        selects: |row| row.name == "Load",
        figures: &[
            Throughput,
            Cpu,
            WrittenPerLoadedByte,
            Figure::RaftLogWritten,
            Figure::WalWritten,
            Figure::FlushWritten,
            Figure::CompactionWritten,
            Figure::SstPerLiveByte,
        ],
    },
    Section {
        name: "disk-reads",
        file: DISK,
        selects: |row| row.name != "Load",
        figures: &[Cpu, Resident],
    },
    Section {
        name: "disk-latency",
        file: "disk-latency.json",
        selects: |_| true,
        figures: &[
            Figure::SlowestSecond,
            Figure::P50,
            P99,
            Figure::LatencyMax,
            Figure::Backups,
            Figure::Snapshots,
        ],
    },
    Section {
        name: "start",
        file: YCSB,
        selects: |row| is_footprint(row) && is_almost_empty(row) && row.group.contains(", 1 store"),
        figures: &[Start, Memory],
    },
    Section {
        name: "encryption",
        file: ENCRYPTION,
        selects: is_workload,
        figures: &[Throughput, P99, Cpu],
    },
    Section {
        name: "sql",
        file: "sql.json",
        selects: |_| true,
        figures: &[Throughput, P99, Cpu, Resident],
    },
    Section {
        name: "cost",
        file: "cost.json",
        selects: |_| true,
        figures: &[
            Instructions,
            Allocations,
            SystemCalls,
            Syncs,
            RaftMessages,
            Sleeps,
            BytesWritten,
        ],
    },
];

fn is_workload(row: &Row) -> bool {
    !is_idle(row) && !is_queue(row) && !is_footprint(row) && !is_almost_empty(row)
}

fn is_idle(row: &Row) -> bool {
    row.name.starts_with("Idle")
}

fn has_many_regions(row: &Row) -> bool {
    row.group.contains(", 1000 regions")
}

fn is_queue(row: &Row) -> bool {
    row.name.starts_with("Head")
}

fn is_footprint(row: &Row) -> bool {
    row.name.starts_with("Footprint")
}

fn is_uniform(row: &Row) -> bool {
    row.group.contains(", uniform,")
}

/// A case with `size=1MiB` loads data only because every case does. Its load and its disk use mean nothing.
fn is_almost_empty(row: &Row) -> bool {
    row.group.contains(", 1MiB of ")
}
