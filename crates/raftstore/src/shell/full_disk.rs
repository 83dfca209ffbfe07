//! Keeps writes from filling a disk that is almost full.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::{RegionId, StoreId};
use engine::Cf;
use engine::kv::{Context, Modify};
use proto::metapb::Region;

use super::Shared;
use crate::RaftMessage;

impl Shared {
    /// The almost full store because of which this write must be rejected.
    pub(super) fn full_store(&self, ctx: &Context, changes: &[Modify]) -> Option<StoreId> {
        if !self.any_full.load(Ordering::Acquire) || ctx.allow_almost_full || !adds_data(changes) {
            return None;
        }
        let region = self.led_region(ctx.region)?;
        self.beats.lock().blocking_store(&region)
    }

    /// Drops entries for almost full followers that their region can commit without. Raft resends them once there is space.
    pub(super) fn withhold_from_full_stores(&self, messages: &mut Vec<RaftMessage>) {
        if !self.any_full.load(Ordering::Acquire) {
            return;
        }
        messages.retain(|message| {
            let is_full = |store| self.beats.lock().is_full(StoreId(store));
            if message.entries.is_empty() || !crate::message::is_append(message.kind) {
                return true;
            }
            if !message.to.is_some_and(|to| is_full(to.store_id)) {
                return true;
            }
            let region = self.led_region(RegionId(message.region_id));
            !region.is_some_and(|region| self.beats.lock().has_healthy_majority(&region))
        });
    }

    fn led_region(&self, region: RegionId) -> Option<Arc<Region>> {
        self.delegates.read().get(&region).map(|delegate| delegate.region.clone())
    }
}

/// Deletes add no data, and neither does a commit record that replaces a lock.
fn adds_data(changes: &[Modify]) -> bool {
    let unlocks = changes
        .iter()
        .any(|change| matches!(change, Modify::Delete { cf: Cf::Lock, .. }));
    changes.iter().any(|change| match change {
        Modify::Put { cf: Cf::Write, .. } => !unlocks,
        Modify::Put { .. } => true,
        Modify::Delete { .. } | Modify::DeleteRange { .. } => false,
    })
}
