//! The figures behind [`Engine::pressure`](crate::Engine::pressure), which are read without a lock.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::Core;
use super::background::{MEMTABLES_MAX, RUNS_END, RUNS_MAX};
use super::picker::LEVEL0_RUNS_MAX;
use crate::pressure::SharedBacklog;
use crate::{Backlog, Pressure, metrics};

#[derive(Default)]
pub struct Gauges {
    debt: SharedBacklog,
    level0_runs: AtomicU64,
    running: AtomicU64,
    is_compaction_paused: AtomicBool,
    /// Totals of the memtable bytes.
    written: AtomicU64,
    sealed: AtomicU64,
    flushed: AtomicU64,
    compacted: AtomicU64,
}

impl Gauges {
    pub fn on_write(&self, bytes: u64) {
        self.written.fetch_add(bytes, Relaxed);
    }

    pub fn on_seal(&self, bytes: u64) {
        self.sealed.fetch_add(bytes, Relaxed);
    }

    pub fn on_flush(&self, bytes: u64) {
        self.flushed.fetch_add(bytes, Relaxed);
    }

    pub fn on_compacted(&self, bytes: u64) {
        self.compacted.fetch_add(bytes, Relaxed);
    }

    pub fn on_new_version(&self, debt: Backlog, level0_runs: usize) {
        self.debt.set(debt);
        self.level0_runs.store(level0_runs as u64, Relaxed);
        metrics::COMPACTION_DEBT_BYTES.set(debt.current as i64);
        metrics::LEVEL0_RUNS.set(level0_runs as i64);
    }

    /// The number of running compaction pieces.
    pub fn running(&self) -> u64 {
        self.running.load(Relaxed)
    }

    pub fn set_running(&self, pieces: usize) {
        self.running.store(pieces as u64, Relaxed);
        metrics::RUNNING_COMPACTIONS.set(pieces as i64);
    }

    pub fn set_compaction_paused(&self, is_paused: bool) {
        self.is_compaction_paused.store(is_paused, Relaxed);
    }
}

impl Core {
    pub(super) fn pressure(&self) -> Pressure {
        let (gauges, memtable_bytes) = (&self.gauges, self.picker.memtable_bytes);
        // `written` is read first, so that a concurrent seal cannot make the memtables look fuller than they were.
        let written_bytes = gauges.written.load(Relaxed);
        // Slower writes do not help a compaction that lacks disk space, and only their deletes can free it.
        let (debt_bytes, runs_max) = if gauges.is_compaction_paused.load(Relaxed) {
            (Backlog::default(), RUNS_END)
        } else {
            (gauges.debt.get(), RUNS_MAX)
        };
        Pressure {
            debt_bytes,
            level0_runs: Backlog {
                current: gauges.level0_runs.load(Relaxed),
                normal: (runs_max - (RUNS_MAX - LEVEL0_RUNS_MAX)) as u64,
                limit: runs_max as u64,
            },
            memtable_bytes: Backlog {
                current: written_bytes.saturating_sub(gauges.sealed.load(Relaxed)),
                normal: memtable_bytes,
                limit: MEMTABLES_MAX * memtable_bytes,
            },
            written_bytes,
            flushed_bytes: gauges.flushed.load(Relaxed),
            compacted_bytes: gauges.compacted.load(Relaxed),
        }
    }
}
