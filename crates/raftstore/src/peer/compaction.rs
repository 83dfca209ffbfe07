//! Log compaction: limits the Raft log on disk and its cache in memory.
//!
//! # Problem
//!
//! The log grows with every write. But the applier does not sync each write, so the log is needed to redo them after a power
//! failure. A follower that needs a deleted entry also costs a whole snapshot.
//!
//! # Rule
//!
//! A peer deletes only entries that it has applied, and that the log and the engine have synced. Within that bound, it compacts
//! when the log reaches `raft.log-entries-max` or `raft.log-bytes-max`, when it hibernates, and when a large log is no longer
//! needed. A leader keeps the entries that a follower lacks for as long as that follower responds and advances, unless it
//! waits for a snapshot ([`super::lag`]). The store can also request a compaction, so that deleted data leaves the disk, or to keep
//! all its logs within [one budget](crate::store::log_budget).
//!
//! # Why this is safe
//!
//! The effect of every deleted entry is durable in the engine, so recovery never needs the entry, and a snapshot can replace it
//! for any follower. Keeping entries for followers is only an optimization.
//!
//! # Example
//!
//! A leader has applied index 12,000, its engine is synced up to 11,000, and a follower has matched 9,000. The leader compacts up
//! to 9,000. If that follower is unreachable, it compacts up to 11,000, and the follower later gets a snapshot.

use base::MonoTime;

use super::lag::Keep;
use super::{Effects, Peer};
use crate::log::RaftWrite;

/// The limit on the size of committed entries that wait in memory to be applied.
const UNAPPLIED_MAX: u64 = 64 << 20;
/// The same under [`MemoryPressure::High`].
const UNAPPLIED_UNDER_PRESSURE_MAX: u64 = 1 << 20;
/// A hibernated region compacts its log if it has at least this many entries.
const HIBERNATED_ENTRIES_MAX: u64 = 64;
/// A log of this size drops the entries that no replica needs. Otherwise the logs of many regions, each below its limits, can
/// be as large as the data.
const TRIM_BYTES: u64 = 1 << 20;
/// A follower does not know what the others need. It keeps entries for this many ticks, in case it becomes the leader.
const FOLLOWER_TRIM_TICKS: u64 = 300;

/// How much memory the entry caches of a store's peers take together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemoryPressure {
    #[default]
    None,
    /// A leader caches no applied entries, and reads them from disk for lagging followers. Its writes wait for its own sync.
    Low,
    /// A follower also drops appends much sooner while its applier is behind.
    High,
}

/// A limit on one log, or on the sum of a store's logs.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogSize {
    pub bytes: u64,
    pub entries: u64,
}

#[derive(Default)]
pub(super) struct Compaction {
    /// The engine has synced everything up to this index. Later entries are needed to recover from a power cut.
    durable_index: u64,
    /// The approximate size of the log.
    pub log_bytes: u64,
    /// The tick from which a follower may trim its log, and the index up to which.
    next_trim: (u64, u64),
    pub pressure: MemoryPressure,
}

impl Peer {
    /// Returns the size of the entries that this peer keeps in memory.
    pub fn cached_bytes(&self) -> u64 {
        self.node.store().cached_bytes() + self.node.store().fetched_bytes()
    }

    /// Takes effect in the following steps.
    pub fn set_memory_pressure(&mut self, pressure: MemoryPressure) {
        self.compaction.pressure = pressure;
    }

    pub(super) fn on_durable(&mut self, now: MonoTime, applied: u64, fx: &mut Effects) {
        self.compaction.durable_index = self.compaction.durable_index.max(applied);
        if self.hibernates_with_all() {
            self.compact_hibernated(fx);
        } else if self.compaction.log_bytes >= TRIM_BYTES {
            self.trim(now, fx);
        }
    }

    /// Compacts the log whatever its size. A leader keeps only the entries that a follower lacks.
    pub(super) fn on_trim_log(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.is_leader() {
            self.trim(now, fx);
        } else {
            self.on_discard_log(fx);
        }
    }

    pub(super) fn on_limit_log(&mut self, now: MonoTime, share: LogSize, fx: &mut Effects) {
        self.on_trim_log(now, fx);
        if self.is_leader() && self.exceeds(share) {
            self.compact(self.unneeded_index(now, Keep::Present), fx);
        }
    }

    pub(super) fn on_cut_log(&mut self, now: MonoTime, share: LogSize, fx: &mut Effects) {
        self.on_limit_log(now, LogSize::default(), fx);
        if self.is_leader() && self.exceeds(share) {
            self.compact(self.unneeded_index(now, Keep::Served), fx);
        }
    }

    fn exceeds(&self, share: LogSize) -> bool {
        self.compaction.log_bytes > share.bytes || self.log_entries() > share.entries
    }

    pub(super) fn on_discard_log(&mut self, fx: &mut Effects) {
        self.compact(self.applied.index, fx);
    }

    fn trim(&mut self, now: MonoTime, fx: &mut Effects) {
        let (tick, index) = self.compaction.next_trim;
        if self.is_leader() {
            // Unreachable followers count too, so that a restart does not cost them a snapshot.
            self.compact(self.unneeded_index(now, Keep::All), fx);
        } else if self.ticks >= tick {
            self.compaction.next_trim = (self.ticks + FOLLOWER_TRIM_TICKS, self.applied.index);
            self.compact(index, fx);
        }
    }

    /// Returns the number of applied entries in the log.
    fn log_entries(&self) -> u64 {
        self.applied.index.saturating_sub(self.node.store().truncated().index)
    }

    pub(super) fn needs_compaction(&self) -> bool {
        self.log_entries() >= self.config.log_entries_max || self.compaction.log_bytes >= self.config.log_bytes_max.0
    }

    pub(super) fn maybe_compact(&mut self, now: MonoTime, fx: &mut Effects) {
        if !self.needs_compaction() {
            return;
        }
        let to = if self.is_leader() {
            self.unneeded_index(now, Keep::Present)
        } else {
            self.applied.index
        };
        self.compact(to, fx);
    }

    /// Compacts the log of a hibernated peer if every replica has all of it. Each remaining entry would use memory for as long as
    /// the region is idle.
    pub(super) fn compact_hibernated(&mut self, fx: &mut Effects) {
        let is_large = self.log_entries() >= HIBERNATED_ENTRIES_MAX || self.compaction.log_bytes >= TRIM_BYTES;
        if is_large && self.hibernates_with_all() {
            self.compact(self.applied.index, fx);
        }
    }

    /// Compacts the log up to `to`, but not beyond what the engine has synced. Later entries are needed after a power failure.
    fn compact(&mut self, to: u64, fx: &mut Effects) {
        let first = self.node.store().truncated().index;
        let durable = self.compaction.durable_index.min(self.applied_and_synced());
        let to = to.min(durable).min(self.snapshot_index_max());
        if to <= first {
            return;
        }
        let kept = self.last_index() - to;
        self.compaction.log_bytes = self.compaction.log_bytes / (self.last_index() - first).max(1) * kept;
        self.node.mut_store().compact(to);
        let state = Some(self.node.store().raft_state());
        let write = RaftWrite {
            region: self.region_id(),
            compact_to: Some(to),
            state,
            // The compaction must be durable before the log files that it frees are deleted.
            sync: true,
            ..RaftWrite::default()
        };
        fx.writes.push(write);
    }

    /// Returns true if so many committed entries are unapplied that the peer must drop appends, which the leader resends. The
    /// other replicas can form a quorum indefinitely, and all unapplied entries are held in memory, also after a restart.
    pub(super) fn is_apply_backlog_full(&self) -> bool {
        let bytes_max = match self.compaction.pressure {
            MemoryPressure::None | MemoryPressure::Low => UNAPPLIED_MAX,
            MemoryPressure::High => UNAPPLIED_UNDER_PRESSURE_MAX,
        };
        self.node.store().cached_bytes() > bytes_max && self.applied.index < self.committed_index()
    }

    /// Returns true if a replay must pause, so that [`Peer::is_apply_backlog_full`] drops none of its entries.
    pub(super) fn is_backlogged(&self) -> bool {
        let bytes_max = match self.compaction.pressure {
            MemoryPressure::None => UNAPPLIED_MAX / 2,
            MemoryPressure::Low | MemoryPressure::High => UNAPPLIED_UNDER_PRESSURE_MAX,
        };
        self.node.store().cached_bytes() > bytes_max && self.is_behind()
    }

    /// Returns the last entry that neither the applier nor a pending log write needs.
    fn applied_and_synced(&self) -> u64 {
        self.applied.index.min(self.synced_index())
    }

    /// Evicts the cached entries that no follower is expected to need.
    pub(super) fn evict(&mut self, now: MonoTime) {
        let applied = self.applied_and_synced();
        let keep_from = if self.is_leader() && self.compaction.pressure == MemoryPressure::None {
            self.unneeded_index(now, Keep::Present) + 1
        } else {
            u64::MAX
        };
        let bytes_max = self.config.entry_cache.0;
        self.node.mut_store().evict(applied, keep_from, bytes_max);
    }
}
