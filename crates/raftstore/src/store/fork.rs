//! Keeps the other side of a fork from destroying this store's replicas. See [`crate::log::lineage`].

use base::{PeerId, RegionId};
use proto::metapb::Region;

use super::{Decision, Store, removed_response};
use crate::log::lineage;
use crate::region::recovery::is_recovered_since;
use crate::registry::Tombstone;
use crate::{RaftMessage, message, region};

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
        // The peer compares the histories, and destroys itself if they agree. Heartbeats accompany a snapshot.
        message.branch.as_ref()?;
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

    /// Forgets that the message's region was merged away, if a recovery has since continued it from the other side of a fork.
    pub(super) fn maybe_forget_merge(&self, message: &RaftMessage) {
        let (id, epoch) = (RegionId(message.region_id), message.epoch.unwrap_or_default());
        let is_undone = |tombstone: &Tombstone| tombstone.merged_into.is_some() && is_recovered_since(epoch, tombstone.epoch);
        if let Some(mut tombstone) = self.registry.tombstone(id).filter(is_undone) {
            (tombstone.merged_into, tombstone.merged_version) = (RegionId(0), 0);
            self.registry.restore_tombstone(id, tombstone);
        }
    }
}
