//! Limits the Raft log: compacts it on disk, and evicts entries from memory.

use base::MonoTime;
use raft::ProgressState;

use super::{Effects, Peer, RaftWrite};

/// Bytes of committed entries that lie in memory until they are applied.
const UNAPPLIED_MAX: u64 = 64 << 20;
/// A log may grow to so many times its limits for a follower that gets a raft snapshot: cut behind that, it would need the next one at once.
const RESTORE_LOG_TIMES: u64 = 4;
/// A region at rest keeps fewer entries in its log.
const REST_ENTRIES: u64 = 64;
/// A log of this size drops the entries that no replica needs. Otherwise the logs of many regions, each below its limits, can
/// be as large as the data.
const TRIM_BYTES: u64 = 1 << 20;
/// A follower does not know what the others need. It keeps entries for this many ticks, in case it becomes the leader.
const FOLLOWER_TRIM_TICKS: u64 = 300;

#[derive(Default)]
pub(super) struct Compaction {
    /// The engine has synced everything up to this index. Later entries are needed to recover from a power cut.
    durable_index: u64,
    /// The approximate size of the log.
    pub log_bytes: u64,
    /// The tick from which a follower may trim its log, and the index up to which.
    next_trim: (u64, u64),
}

impl Peer {
    pub(super) fn on_durable(&mut self, applied: u64, fx: &mut Effects) {
        self.compaction.durable_index = self.compaction.durable_index.max(applied);
        if self.is_hibernating() {
            self.compact_at_rest(fx);
        } else if self.compaction.log_bytes >= TRIM_BYTES {
            self.trim(fx);
        }
    }

    fn trim(&mut self, fx: &mut Effects) {
        let (tick, index) = self.compaction.next_trim;
        if self.is_leader() {
            // Unreachable followers count too, so that a restart does not cost them a snapshot.
            let matched = self.node.raft.prs().iter().map(|(_, progress)| progress.matched).min();
            self.compact(matched.unwrap_or(0), fx);
        } else if self.ticks >= tick {
            self.compaction.next_trim = (self.ticks + FOLLOWER_TRIM_TICKS, self.applied.index);
            self.compact(index, fx);
        }
    }

    /// Index up to which every follower that lives has the log.
    pub(super) fn matched_by_all(&self, now: MonoTime) -> u64 {
        let last = self.last_index();
        // The crate's own note of who is active is wiped with each look at the quorum.
        let timeout = self.config.election_timeout();
        let lives = |id| {
            self.remotes
                .last_contact
                .get(id)
                .is_some_and(|heard| now.since(*heard) < timeout)
        };
        let progress = self.node.raft.prs().iter().filter(|(id, _)| lives(*id));
        let matched = progress.map(|(_, progress)| match progress.state {
            ProgressState::Snapshot => progress.matched.max(progress.pending_snapshot),
            _ => progress.matched,
        });
        matched.min().unwrap_or(last)
    }

    /// Applied entries in the log.
    fn log_entries(&self) -> u64 {
        self.applied.index.saturating_sub(self.node.store().truncated().index)
    }

    pub(super) fn wants_compaction(&self) -> bool {
        self.log_entries() >= self.config.log_entries_max || self.compaction.log_bytes >= self.config.log_bytes_max.0
    }

    pub(super) fn maybe_compact(&mut self, now: MonoTime, fx: &mut Effects) {
        if !self.wants_compaction() {
            return;
        }
        let (entries_max, bytes_max) = (self.config.log_entries_max, self.config.log_bytes_max.0);
        let times = if self.restores_another(now) { RESTORE_LOG_TIMES } else { 1 };
        let forced = self.log_entries() >= times * 4 * entries_max || self.compaction.log_bytes >= times * bytes_max;
        let to = if self.is_leader() && !forced {
            self.matched_by_all(now)
        } else {
            self.applied.index
        };
        self.compact(to, fx);
    }

    /// Whether a follower that lives was sent a raft snapshot, and has not caught up with what was written since.
    fn restores_another(&mut self, now: MonoTime) -> bool {
        let (leads, all, durable) = (self.is_leader(), self.node.raft.prs(), self.compaction.durable_index);
        self.snapshots
            .catching_up
            .retain(|id| leads && all.get(*id).is_some_and(|progress| progress.matched < durable));
        let lives = |id: &u64| self.silence(now, *id) < self.config.election_timeout();
        self.snapshots.catching_up.iter().any(lives)
    }

    /// At rest all have the whole log, and nobody may look at it again for long: what is left of it costs memory for each entry.
    pub(super) fn compact_at_rest(&mut self, fx: &mut Effects) {
        if self.log_entries() >= REST_ENTRIES || self.compaction.log_bytes >= TRIM_BYTES {
            self.compact(self.applied.index, fx);
        }
    }

    /// Lets the log go up to an entry that was applied, as far as the engine holds it durably: the log is what redoes the rest after a power cut.
    fn compact(&mut self, to: u64, fx: &mut Effects) {
        let (first, to) = (
            self.node.store().truncated().index,
            to.min(self.compaction.durable_index).min(self.applied.index),
        );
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
            // Before files of the log go that only this compaction lets go.
            sync: true,
            ..RaftWrite::default()
        };
        fx.writes.push(write);
    }

    /// Whether so much is committed here that was not applied yet that more must wait with the leader, which sends it again: the others may be
    /// enough for a quorum for as long as they like, and all of it lies in memory, now and after a restart.
    pub(super) fn is_apply_backlog_full(&self) -> bool {
        self.node.store().cached_bytes() > UNAPPLIED_MAX && self.applied.index < self.committed_index()
    }

    /// Frees the memory of entries that nobody is expected to ask for.
    pub(super) fn evict(&mut self, now: MonoTime) {
        let applied = self.applied.index;
        let keep_from = if self.is_leader() {
            self.matched_by_all(now) + 1
        } else {
            u64::MAX
        };
        let bytes_max = self.config.entry_cache.0;
        self.node.mut_store().evict(applied, keep_from, bytes_max);
    }
}
