//! Applies the policy of [`crate::store::liveness`] for full disks to requests and messages.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::{PeerId, RegionId, StoreId};
use engine::kv::{Context, Modify};
use proto::metapb::Region;

use super::Shared;
use crate::RaftMessage;
use crate::peer::Event;
use crate::region::AdminReply;
use crate::space::DiskSpace;
use crate::store::pacer::TURNS_MAX;

impl Shared {
    pub(super) fn disk_space(&self) -> DiskSpace {
        if self.any_full.load(Ordering::Acquire) {
            self.liveness.lock().space(self.store_id)
        } else {
            DiskSpace::Enough
        }
    }

    /// The store because of whose disk this write must be rejected.
    pub(super) fn full_store(&self, ctx: &Context, changes: &[Modify]) -> Option<StoreId> {
        let region = self.led_region_if_any_full(ctx.region)?;
        self.liveness.lock().rejects_write(&region, ctx, changes)
    }

    /// The store because of whose disk a region must not split, merge or ingest. Their syncs would hold up the apply threads.
    pub(super) fn full_store_for_change(&self, region: RegionId) -> Option<StoreId> {
        let region = self.led_region_if_any_full(region)?;
        self.liveness.lock().blocking_store(&region, DiskSpace::Full)
    }

    pub(super) fn full_store_for_transfer(&self, region: RegionId, to: PeerId) -> Option<StoreId> {
        let region = self.led_region_if_any_full(region)?;
        self.liveness.lock().rejects_transfer(&region, to)
    }

    /// Transfers a limited number of leaderships away from a full disk. Each pass over them tries another successor.
    pub(super) fn yield_leaderships_if_full(&self, attempt: u64) {
        if self.disk_space() != DiskSpace::Full {
            return;
        }
        let led = self.led_regions();
        // Each attempt continues after the regions of the previous one, so that regions that cannot move block no others.
        let first = (attempt as usize).wrapping_mul(TURNS_MAX) % led.len().max(1);
        for region in led[first..].iter().chain(&led[..first]).take(TURNS_MAX) {
            let successors = self.liveness.lock().successors(region);
            if let Some(turn) = (attempt / led.len().div_ceil(TURNS_MAX) as u64).checked_rem(successors.len() as u64) {
                let (to, reply): (_, AdminReply) = (successors[turn as usize], Box::new(drop));
                self.send_request(RegionId(region.id), Event::TransferLeader { to, reply });
            }
        }
    }

    pub(super) fn withhold_from_full_stores(&self, messages: &mut Vec<RaftMessage>) {
        messages.retain(|message| {
            let region = self.led_region_if_any_full(RegionId(message.region_id));
            !region.is_some_and(|region| self.liveness.lock().withholds(&region, message))
        });
    }

    fn led_region_if_any_full(&self, region: RegionId) -> Option<Arc<Region>> {
        if !self.any_full.load(Ordering::Acquire) {
            return None;
        }
        self.led(region)
    }
}
