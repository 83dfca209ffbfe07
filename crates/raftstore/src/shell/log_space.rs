//! Decides when the Raft log is purged, and applies its [budget](crate::store::log_budget) after each purge.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::{ByteSize, MonoTime, RegionId};

use super::background::Job;
use super::{RaftStore, Shared};
use crate::peer::Event;
use crate::store::log_budget::{Allowance, LogBudget};
use crate::{Error, Result, log, metrics};

/// The engine is synced and the log purged after at most this many bytes of entries, even if `flush-interval` has not passed.
const FLUSH_BYTES_MAX: u64 = 32 << 20;
/// A log with a small budget is purged this often while it fills.
const FLUSHES_PER_BUDGET: u64 = 8;
/// Replaces a longer `flush-interval` while the log exceeds its budget.
const OVERRUN_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct LogSpace {
    threshold_bytes: u64,
    memory_bytes: u64,
    spare_bytes: AtomicU64,
    /// As of the last purge.
    used_bytes: AtomicU64,
    /// The entries that were written since the last flush began.
    unflushed_bytes: AtomicU64,
}

impl LogSpace {
    /// The log's index may take a quarter of `entry_memory`.
    pub fn new(threshold_bytes: u64, entry_memory: ByteSize) -> LogSpace {
        LogSpace {
            threshold_bytes,
            memory_bytes: entry_memory.0 / 4,
            spare_bytes: AtomicU64::new(u64::MAX),
            used_bytes: AtomicU64::new(0),
            unflushed_bytes: AtomicU64::new(0),
        }
    }

    pub fn is_flush_due(&self) -> bool {
        self.unflushed_bytes.load(Ordering::Relaxed) >= (self.budget_bytes() / FLUSHES_PER_BUDGET).min(FLUSH_BYTES_MAX)
    }

    pub fn on_flush(&self) {
        self.unflushed_bytes.store(0, Ordering::Relaxed);
    }

    pub fn flush_interval(&self, configured: Duration) -> Duration {
        if self.used_bytes.load(Ordering::Relaxed) >= self.budget_bytes() {
            configured.min(OVERRUN_INTERVAL)
        } else {
            configured
        }
    }

    fn budget_bytes(&self) -> u64 {
        self.allowance().budget(self.used_bytes.load(Ordering::Relaxed)).bytes
    }

    fn allowance(&self) -> Allowance {
        Allowance {
            threshold_bytes: self.threshold_bytes,
            spare_bytes: self.spare_bytes.load(Ordering::Relaxed),
            memory_bytes: self.memory_bytes,
        }
    }
}

impl RaftStore {
    /// Sets the disk space that is left until the store rejects writes. The budget of the Raft log shrinks with it.
    pub fn set_spare_bytes(&self, bytes: u64) {
        self.shared.log_space.spare_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl Shared {
    pub(super) fn on_entries_written(&self, bytes: u64) {
        self.log_space.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        // The thread also checks before every other job.
        if self.log_space.is_flush_due() && self.background.is_empty() {
            let _busy = self.background.try_send(Job::Flush);
        }
    }

    /// Makes the next sync of the engine notify the region.
    pub(super) fn note_unsynced(&self, region: RegionId, applied: u64) {
        let mut stripe = self.unsynced.stripe(region).write();
        let noted = stripe.entry(region).or_default();
        *noted = applied.max(*noted);
    }

    /// Syncs the engine, and lets the regions that have applied entries since the last sync compact them.
    pub(super) fn sync_engine(&self) -> Result<()> {
        // Take the indexes before the sync, so that it covers them.
        let changed = self.unsynced.take();
        let is_synced = match self.engine.sync() {
            Ok(()) => true,
            Err(source) if source.is_transient() => false,
            Err(source) => return Err(Error::Engine { act: "sync", source }),
        };
        for (region, applied) in changed {
            // The peer may have been destroyed or replaced.
            if is_synced {
                let _gone = self.peers.send(region, Event::Durable { applied });
            } else if let Some(current) = self.applied.get(region, |index| *index) {
                self.note_unsynced(region, current);
            }
        }
        Ok(())
    }

    /// Frees the files of compacted entries, and asks the peers for as much compaction as the budget requires.
    pub(super) fn purge_log(&self, budget: &mut LogBudget) -> log::Result<()> {
        let Some(usage) = budget.purge(&*self.log, MonoTime::now())? else {
            return Ok(());
        };
        let allowance = self.log_space.allowance();
        self.log_space.used_bytes.store(usage.bytes, Ordering::Relaxed);
        metrics::LOG_USED.set(usage.bytes as i64);
        metrics::LOG_BUDGET.set(i64::try_from(self.log_space.budget_bytes()).unwrap_or(i64::MAX));
        for (region, event) in budget.check(&*self.log, &usage, allowance) {
            // The region may have been destroyed.
            let _gone = self.peers.send(region, event);
        }
        if budget.is_exhausted() {
            // A purge counts entries and not bytes, so it can leave a few large ones that are garbage.
            self.shrink_log_files(allowance.spare_bytes.min(FLUSH_BYTES_MAX));
        }
        Ok(())
    }

    pub(super) fn shrink_log_files(&self, room_bytes: u64) {
        // A failed write has poisoned the log, which stops the store at the next one.
        if let Err(error) = self.log.shrink(room_bytes) {
            tracing::warn!(error = %base::log::chain(&error), "failed to shrink the Raft log");
        }
    }
}
