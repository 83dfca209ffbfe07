//! Keeps the other side of a fork from destroying this store's replicas. See [`crate::log::lineage`].
//!
//! A merge deletes its source's log, and the other side may not have the target. The store therefore keeps the source's branch, so
//! that the two sides still have a history to compare.

use base::{PeerId, RegionId};
use engine::{Batch, Cf, keys};
use prost::Message;
use proto::metapb::Region;

use super::{Decision, Store, lacks_leader, removed_response};
use crate::data::records::read;
use crate::log::LogPosition;
use crate::log::lineage::{self, Branch, contradict};
use crate::region::recovery::is_recovered_since;
use crate::registry::Tombstone;
use crate::{RaftMessage, Result, message, offline, region};

impl Store {
    /// Decides about a message that would destroy the replica `peer` of `region`, if a fork may forbid that.
    pub(super) fn guard_replica(&self, peer: PeerId, region: &Region, message: &RaftMessage) -> Option<Decision> {
        let would_destroy = message::removes(message, peer) || message.merged_into != 0;
        if !would_destroy || is_recovered_since(message.epoch.unwrap_or_default(), region::epoch(region)) {
            return None;
        }
        let is_obsolete = message
            .epoch
            .is_some_and(|epoch| is_recovered_since(region::epoch(region), epoch));
        if is_obsolete
            || [region.id, message.merged_into]
                .into_iter()
                .any(|id| self.registry.is_forked(RegionId(id)))
        {
            return Some(Decision::Drop);
        }
        let theirs = message.branch.as_ref()?;
        if message.merged_into != 0 {
            // The peer records a fork. Without one, the registry decides whether the target still needs the replica.
            let may_be_forked = self.contradicts(RegionId(region.id), theirs).unwrap_or(true);
            return may_be_forked.then_some(Decision::Deliver);
        }
        // The peer compares the histories, and destroys itself if they agree. Heartbeats accompany a snapshot.
        Some(if message::is_snapshot(message) {
            Decision::Drop
        } else {
            Decision::Deliver
        })
    }

    /// Tells the sender of `message` that it is no member of `region`, in the history that this store has applied.
    pub(super) fn removal_notice(&self, message: &RaftMessage, region: &Region) -> Option<RaftMessage> {
        let id = RegionId(region.id);
        // The sender asks again, and asks the other stores too.
        let applied = self.applied(id).ok()?;
        Some(RaftMessage {
            branch: Some(lineage::branch(&self.log.lineage(id), applied, applied.index).into()),
            ..removed_response(message, region.region_epoch)
        })
    }

    /// Notifies the sender of `message` that its region was merged away, if it waits for a leader or leads another history.
    pub(super) fn merge_notice(&self, message: &RaftMessage, tombstone: &Tombstone) -> Option<RaftMessage> {
        if self.registry.is_forked(tombstone.merged_into) {
            return None;
        }
        let own = self.merged_branch(RegionId(message.region_id), tombstone.applied).ok()?;
        let branches = own.as_ref().zip(message.branch.as_ref());
        let is_rival = !message.is_tombstone && branches.is_some_and(|(own, theirs)| contradict(own, theirs));
        (lacks_leader(message) || is_rival).then(|| RaftMessage {
            merged_into: tombstone.merged_into.0,
            merged_version: tombstone.merged_version,
            branch: own.map(Box::new),
            ..removed_response(message, Some(tombstone.epoch))
        })
    }

    /// Stores the branch of a merge source. Call it before the source's log is deleted.
    pub(super) fn save_merged_branch(&self, id: RegionId, prepare: LogPosition) -> Result<()> {
        let Some(branch) = self.merged_branch(id, prepare)? else {
            return Ok(());
        };
        let mut batch = Batch::new();
        batch.put(Cf::Local, keys::merged_branch(id), branch.encode_to_vec());
        self.write_synced(&batch)
    }

    /// Returns the branch of a merge source up to its prepare entry, if one is recorded.
    fn merged_branch(&self, id: RegionId, prepare: LogPosition) -> Result<Option<Branch>> {
        let in_log = lineage::branch(&self.log.lineage(id), prepare, prepare.index);
        if in_log.starts.is_empty() {
            let saved: Option<Branch> = read(&*self.engine, &keys::merged_branch(id), "branch of a merged region")?;
            // A recovery can undo a merge, and the region can then merge again.
            return Ok(saved.filter(|saved| saved.last_term == prepare.term));
        }
        Ok(Some(in_log))
    }

    /// Returns true if the data or the log of this store's replica contradicts `theirs`. Either can be ahead of the other.
    fn contradicts(&self, id: RegionId, theirs: &Branch) -> Result<bool> {
        let applied = self.applied(id)?;
        let (log, own) = (offline::find(&*self.log, id, applied)?, self.log.lineage(id));
        let ends = [(applied, applied.index), (offline::last_position(&log), log.state.commit)];
        Ok(ends
            .into_iter()
            .any(|(last, commit)| contradict(&lineage::branch(&own, last, commit.min(last.index)), theirs)))
    }

    /// Forgets that the message's region was merged away, if a recovery has since continued it from the other side of a fork.
    pub(super) fn maybe_forget_merge(&self, message: &RaftMessage) {
        let (id, epoch) = (RegionId(message.region_id), message.epoch.unwrap_or_default());
        let is_undone = |tombstone: &Tombstone| tombstone.merged_into.is_some() && is_recovered_since(epoch, tombstone.epoch);
        if let Some(mut tombstone) = self.registry.tombstone(id).filter(is_undone) {
            (tombstone.merged_into, tombstone.merged_version) = (RegionId(0), 0);
            tombstone.applied = LogPosition::default();
            self.registry.restore_tombstone(id, tombstone);
        }
    }
}
