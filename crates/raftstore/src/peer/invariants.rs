//! The invariants that hold after every step. They are checked in release builds too: a store that stops can be
//! restarted or replaced, while one that continues could spread the fault to other replicas.

use super::{Effects, Peer, ahead};
use crate::log::RaftWrite;
use crate::region;

/// The counters that never decrease while a peer exists.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    term: u64,
    committed: u64,
    applied: u64,
    version: u64,
    conf_ver: u64,
}

impl Peer {
    pub(super) fn progress(&self) -> Progress {
        let epoch = region::epoch(&self.region);
        Progress {
            term: self.term(),
            committed: self.committed_index(),
            applied: self.applied.index,
            version: epoch.version,
            conf_ver: epoch.conf_ver,
        }
    }

    /// Panics if the step that started at `before` and returned `fx` has broken an invariant.
    pub(super) fn check_invariants(&self, before: Progress, fx: &Effects) {
        let (id, after, last) = (self.region.id, self.progress(), self.last_index());
        assert!(
            after.applied <= after.committed && after.committed <= last,
            "region {id}: expected applied <= committed <= last index {last}: {after:?}"
        );
        assert!(
            after.term >= before.term
                && after.committed >= before.committed
                && after.applied >= before.applied
                && after.version >= before.version
                && after.conf_ver >= before.conf_ver,
            "region {id}: a counter decreased from {before:?} to {after:?}"
        );
        let synced = self.synced_index();
        assert!(
            after.applied <= synced + ahead::ENTRIES_MAX,
            "region {id}: too many entries are applied beyond the synced index {synced}: {after:?}"
        );
        let is_durable = |write: &RaftWrite| write.sync || (write.entries.is_empty() && write.state.is_none());
        assert!(
            fx.writes.iter().all(is_durable),
            "region {id}: entries or a vote would be acknowledged without a sync"
        );
        assert_eq!(
            self.observed,
            (self.node.raft.state, after.term),
            "region {id}: a change of role or term was not handled"
        );

        let leads = self.is_leader() && !self.is_destroyed();
        assert!(
            leads || self.lease.end().is_over(),
            "region {id}: a peer that is not the leader holds a lease"
        );
        assert!(
            !leads || self.support.given.is_none(),
            "region {id}: a leader supports another one"
        );
        assert!(
            !self.is_published || (leads && self.applied_in_term() && self.merge.prepared.is_none()),
            "region {id}: local reads require a leader that has applied an entry of its term and is not merging"
        );
        assert!(
            !self.is_destroyed() || (self.proposals.is_empty() && self.reads.is_empty()),
            "region {id}: a destroyed peer has unanswered requests"
        );
    }
}
