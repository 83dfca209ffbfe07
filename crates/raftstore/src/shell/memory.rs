//! Keeps the Raft entries of all regions within a store's memory budget.
//!
//! | What is counted | Limit | At the limit |
//! |---|---|---|
//! | Writes, until they are applied or have failed | 1/4 of the budget | Further writes [wait](super::large_writes) |
//! | Entries that wait for their peer, the log or their applier | 1/2 | Appends are dropped, and leaders resend them |
//! | Of those, the ones in the peers' mailboxes | 1/4 | Leaders read less of the log at once |
//! | The log's index | 1/4 | Peers compact their logs ([`crate::store::log_budget`]) |
//! | Entries in the peers' caches | 1/8, and 1/4 | Peers cache less, and then accept less ([`MemoryPressure`]) |
//!
//! The last write or append that is admitted may exceed its limit, so any size makes progress. Small ones are neither counted nor
//! held back, so elections, membership changes and commits continue, and pay nothing for this. Appends, apply tasks and caches count
//! with their size before [compression](crate::command), so that the budget also limits how far an applier falls behind.
//!
//! # Why this cannot deadlock
//!
//! The store's own threads empty the queues, without help from other stores. An entry that waits for a quorum, or for another
//! region's merge, is in no queue. It counts only as cached, which never blocks a peer that has applied its committed entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::ByteSize;
use engine::frame;

use super::Shared;
use crate::apply::ApplyTask;
use crate::peer::{Event, MemoryPressure};
use crate::{RaftMessage, message, metrics};

/// Writes, messages and tasks up to this size are limited only by their number.
const UNCOUNTED_BYTES: usize = 4 << 10;

pub(super) struct EntryMemory {
    budget: u64,
    /// The entries that wait for the log. The routers count those in their mailboxes.
    unwritten: Arc<AtomicU64>,
    cached: AtomicU64,
}

/// Bytes that count towards a total until this is dropped.
pub(super) struct Share {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Share {
    /// Returns `None` if `bytes` are too few to count.
    fn of(total: &Arc<AtomicU64>, bytes: usize) -> Option<Share> {
        let bytes = counted(bytes);
        (bytes > 0).then(|| {
            total.fetch_add(bytes, Ordering::Relaxed);
            let total = total.clone();
            Share { total, bytes }
        })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl EntryMemory {
    pub fn new(budget: ByteSize) -> EntryMemory {
        EntryMemory {
            budget: budget.0,
            unwritten: Arc::default(),
            cached: AtomicU64::new(0),
        }
    }

    /// Counts entries that wait for the log.
    pub fn count_unwritten(&self, bytes: usize) -> Option<Share> {
        Share::of(&self.unwritten, bytes)
    }

    /// Records a change of [`Peer::cached_bytes`](crate::peer::Peer::cached_bytes), which is 0 outside the store.
    pub fn on_cache_changed(&self, before: u64, after: u64) {
        let (before, after) = (counted(before as usize), counted(after as usize));
        if before != after {
            self.cached.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    pub fn cached_bytes(&self) -> u64 {
        self.cached.load(Ordering::Relaxed)
    }

    pub fn pressure(&self) -> MemoryPressure {
        match self.cached_bytes() {
            bytes if bytes >= self.budget / 4 => MemoryPressure::High,
            bytes if bytes >= self.budget / 8 => MemoryPressure::Low,
            _ => MemoryPressure::None,
        }
    }
}

impl Shared {
    /// Returns false if the message is an append that must be dropped, for lack of memory or disk space.
    pub(super) fn admits_entries(&self, message: &RaftMessage) -> bool {
        if append_bytes(message) == 0 {
            return true;
        }
        let awaits_commit = message.entries.last().is_some_and(|entry| entry.index > message.commit);
        if !self.ballast_admits(awaits_commit) {
            return false;
        }
        let is_admitted = self.queued_entry_bytes() < self.memory.budget / 2;
        if !is_admitted {
            metrics::MEMORY_REJECTIONS.with_label_values(&["append"]).inc();
        }
        is_admitted
    }

    /// Returns false if leaders must read the entries for their followers in small parts.
    pub(super) fn admits_fetches(&self) -> bool {
        self.peers.queued_bytes() < self.memory.budget / 4
    }

    pub(super) fn queued_entry_bytes(&self) -> u64 {
        self.peers.queued_bytes() + self.memory.unwritten.load(Ordering::Relaxed) + self.appliers.queued_bytes()
    }
}

/// Weighs an event in a peer's mailbox. A write is counted through its reply.
pub(super) fn event_bytes(event: &Event) -> u64 {
    match event {
        Event::Raft(message) => append_bytes(message),
        Event::Fetched { entries, .. } => counted(entries.iter().map(|entry| entry.data.len()).sum()),
        _ => 0,
    }
}

/// Weighs a task in an applier's mailbox.
pub(super) fn task_bytes(task: &ApplyTask) -> u64 {
    match task {
        ApplyTask::Entries(entries) => counted(entries.iter().map(|entry| frame::plain_len(&entry.data)).sum()),
        _ => 0,
    }
}

fn append_bytes(append: &RaftMessage) -> u64 {
    if !message::is_append(append.kind) {
        return 0;
    }
    counted(append.entries.iter().map(|entry| frame::plain_len(&entry.data)).sum())
}

/// Returns zero for a size that is too small to count.
pub(super) fn counted(bytes: usize) -> u64 {
    if bytes > UNCOUNTED_BYTES { bytes as u64 } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pressure_follows_the_caches_of_all_peers() {
        let memory = EntryMemory::new(ByteSize::mib(8));
        for (before, after, pressure) in [
            (0, 1 << 20, MemoryPressure::Low),
            (100, 1 << 20, MemoryPressure::High),
            (1 << 20, 100, MemoryPressure::Low),
            (1 << 20, 0, MemoryPressure::None),
        ] {
            memory.on_cache_changed(before, after);
            assert_eq!(memory.pressure(), pressure);
        }
    }
}
