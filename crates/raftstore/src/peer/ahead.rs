//! Lets a leader apply committed writes ahead of its own Raft log (RFC 23).
//!
//! # Problem
//!
//! An entry is committed once a majority has synced it, and that majority need not include the leader (Ongaro's thesis, section
//! 10.2.1). But `raft` 0.7 releases only entries that are also synced locally, so each slow sync of a leader would delay its
//! clients.
//!
//! # Rule
//!
//! A leader applies a committed entry before its own sync if the entry only puts and deletes keys, and if all earlier entries are
//! synced or of that kind too. It does so only while the unsynced part of its log is within [`ENTRIES_MAX`] and [`BYTES_MAX`], and
//! the store is under no memory pressure. It releases such entries by raising the crate's `persisted` index.
//! [`Peer::synced_index`] remains the truth about the disk.
//!
//! # Why this is safe
//!
//! - `persisted` is raised only up to the commit index. The leader's unsynced copy therefore never helps to commit an entry.
//! - A peer that is not the leader acknowledges entries, votes and campaigns only after all its earlier writes are durable. A
//!   former leader therefore does so only with a synced log.
//! - The applier stores the synced index with the applied one. After a crash, the log must reach that index. If it lacks the
//!   applied entry, it continues after that entry as it would after a snapshot ([`crate::log::continued_log`]).
//! - Every other entry waits, including the first of a term. So a split, a merge or a membership change is in the log before it
//!   takes effect. So is a range deletion or an ingestion, which is not atomic and which a restart may have to repeat.
//! - Unsynced entries stay in the cache, and the log is compacted only up to the synced index.
//!
//! # Example
//!
//! A leader has synced entry 9, and its next sync takes 300 ms. Both followers acknowledge entry 10. The leader applies it,
//! stores "applied 10, synced 9", answers the client and proposes entry 11. Then its power fails. If the engine has lost entry
//! 10, the next leader sends it again. If the engine has it, the log continues at 11. If the log ends at 8, it is corrupt.

use super::{MemoryPressure, Peer};
use crate::injected_bugs::{self, Bug};

/// The limits on the unsynced part of a leader's log. Beyond them, writes wait for the leader's disk.
pub(super) const ENTRIES_MAX: u64 = 4096;
pub(super) const BYTES_MAX: usize = 16 << 20;

impl Peer {
    /// Releases the committed writes that need not wait for this leader's sync. The same step must collect them.
    pub(super) fn maybe_apply_ahead(&mut self) {
        let last_stable = self.node.raft.raft_log.unstable.offset - 1;
        if injected_bugs::on(Bug::LeaderCountsUnsynced) && self.is_leader() {
            self.raise_own_progress(last_stable);
            self.node.raft.maybe_commit();
        }
        let (persisted, committed) = (self.node.raft.raft_log.persisted, self.committed_index().min(last_stable));
        if committed <= persisted || !self.may_apply_ahead() {
            return;
        }
        let (term, pending) = (self.term(), self.proposals.pending.iter());
        let unsynced = pending.filter(|proposal| proposal.term == term && proposal.index > persisted);
        // The entries that the crate proposes itself have no proposal, and leave a gap.
        let ordinary = (persisted + 1..=committed)
            .zip(unsynced)
            .take_while(|(index, proposal)| proposal.index == *index && proposal.is_ordinary);
        let index = persisted + ordinary.count() as u64;
        self.node.raft.raft_log.persisted = index;
        // The crate will ignore the sync of these entries. Log compaction would then take the leader for a lagging replica.
        self.raise_own_progress(index);
    }

    fn may_apply_ahead(&self) -> bool {
        self.is_leader()
            && self.compaction.pressure == MemoryPressure::None
            && self.last_index() - self.synced_index() <= ENTRIES_MAX
            && self.writes.pending_bytes <= BYTES_MAX
    }

    fn raise_own_progress(&mut self, index: u64) {
        if let Some(progress) = self.node.raft.mut_prs().get_mut(self.me.id) {
            progress.maybe_update(index);
        }
    }
}
