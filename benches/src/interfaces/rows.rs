//! The workloads. `cargo xtask tidy` requires that this file names each method of the Rust `Database`, `Transaction` and `Snapshot`
//! in backticks: at the row that makes its request, or here.
//!
//! These send no request of their own: `begin`, `begin_with`, `start_run`, `abort`, `nested`, `rollback`, `savepoint`, `rollback_to`,
//! `snapshot_at`, `read_from`, `ts`, `stale_time_ms`, `deadline`, `with_deadline`, `isolation`, `with_isolation`, `txn_client`,
//! `metrics` and `close`. A program calls `open` or `open_with` once, as each row of `ctl` does, and `outcome` only after a failure.

use super::job::Call;

pub struct Row {
    pub name: &'static str,
    pub call: Call,
    pub callers: u64,
    pub items: u64,
    pub data: Data,
    /// The most that one call may take.
    pub round_trips: Option<u32>,
}

pub struct Data {
    pub prefix: &'static str,
    pub keys: u64,
    /// The size of a value.
    pub bytes: u64,
}

const SMALL: Data = data("small/", 100_000, 100);
const MEDIUM: Data = data("medium/", 5000, 4 << 10);
const LARGE: Data = data("large/", 16, 1 << 20);
const CHANGED: Data = data("changed/", 20_000, 100);
const WRITTEN: Data = data("written/", 100_000, 100);

pub const ROWS: &[Row] = &[
    // `get`, `get_for_update`
    row("Get", Call::Get, SMALL).takes(1),
    row("Get, 32 callers", Call::Get, SMALL).by(32),
    row("Get of 4 KiB", Call::Get, MEDIUM),
    row("Get of 1 MiB", Call::Get, LARGE),
    // `get_entry`
    row("Get of an entry", Call::Entry, SMALL).takes(1),
    // `get_many`, `get_entries`, `get_many_for_update`
    row("Batch of 10 gets", Call::Many, SMALL).of(10).takes(1),
    row("Batch of 100 gets", Call::Many, SMALL).of(100),
    // `snapshot`
    row("Snapshot with 3 gets", Call::Snapshot, SMALL).of(3).takes(4),
    // `stale_snapshot`
    row("Stale snapshot with a get", Call::Stale, SMALL),
    // `scan`, `scan_with`, `scan_entries`
    row("Scan of 10 rows", Call::Scan, SMALL).of(10).takes(1),
    row("Scan of 1,000 rows", Call::Scan, SMALL).of(1000),
    row("Scan of 100,000 rows", Call::Scan, SMALL).of(100_000),
    row("Scan of 1,000 rows of 4 KiB", Call::Scan, MEDIUM).of(1000),
    // `timestamp`, `start_ts`
    row("Timestamp", Call::Timestamp, SMALL).takes(1),
    // `holder`
    row("Holder of a lock", Call::Holder, data("free/", 1000, 0)).takes(1),
    // `put`
    row("Put", Call::Put, WRITTEN).takes(1),
    row("Put, 32 callers", Call::Put, WRITTEN).by(32),
    row("Put of 4 KiB", Call::Put, data("written-medium/", 5000, 4 << 10)),
    row("Put of 1 MiB", Call::Put, data("written-large/", 16, 1 << 20)),
    // `put_with_ttl`
    row("Put with a TTL", Call::Expire, data("expiring/", 100_000, 100)).takes(1),
    // `delete`
    row("Put and delete", Call::Delete, data("deleted/", 100_000, 100)).takes(2),
    // `apply`, `try_apply`
    row("Batch of 10 puts", Call::Apply, WRITTEN).of(10).takes(1),
    row("Batch of 100 puts", Call::Apply, WRITTEN).of(100),
    row("Counter", Call::Add, data("counter/", 1000, 0)).takes(1),
    row("One counter, 32 callers", Call::Add, data("hot-counter/", 1, 0)).by(32),
    // `run`, `run_with`, `commit`
    row("Read, modify, write", Call::Run, CHANGED).takes(2),
    row("Read, modify, write, 32 callers", Call::Run, CHANGED).by(32),
    row("One key in 32 runs", Call::Run, data("hot/", 1, 100)).by(32),
    // `put_many`
    row("Run with 10 puts", Call::Fill, WRITTEN).of(10).takes(2),
    row("Run with 1,000 puts", Call::Fill, WRITTEN).of(1000),
    // `delete_range`
    row("100 puts and their range deletion", Call::Clear, data("cleared/", 100, 100)).of(100),
    // `insert`
    row("Insert and delete", Call::Insert, data("inserted/", 100_000, 100)),
    // `lock_keys`
    row("Run that locks a key", Call::Protect, WRITTEN),
    // `lock`: a caller waits in line, acquires and releases.
    row("Lock and release", Call::Lock, data("lock/", 1000, 0)).takes(3),
    row("Lock handover, 8 callers", Call::Lock, data("hot-lock/", 1, 0)).by(8),
    // `guard`
    row("Guarded write under a lock", Call::Guard, data("guard/", 1000, 100)),
    // `watch`
    row("Put until a watch delivers it", Call::Watch, data("watched/", 1000, 100)),
    row("Watch that catches up on 100,000 changes", Call::Backlog, SMALL).of(100_000),
    row("Import of 100,000 rows", Call::Import, data("imported/", 100_000, 100)).of(100_000),
    row("Export of 100,000 rows", Call::Export, SMALL).of(100_000),
];

const fn data(prefix: &'static str, keys: u64, bytes: u64) -> Data {
    Data { prefix, keys, bytes }
}

const fn row(name: &'static str, call: Call, data: Data) -> Row {
    Row {
        name,
        call,
        callers: 1,
        items: 1,
        data,
        round_trips: None,
    }
}

impl Row {
    const fn by(self, callers: u64) -> Row {
        Row { callers, ..self }
    }

    const fn of(self, items: u64) -> Row {
        Row { items, ..self }
    }

    const fn takes(mut self, round_trips: u32) -> Row {
        self.round_trips = Some(round_trips);
        self
    }
}
