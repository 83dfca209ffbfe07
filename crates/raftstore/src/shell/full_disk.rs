//! Applies the rules of [`crate::store::liveness`] for full and hung disks to requests and messages.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::{PeerId, RegionId, StoreId};
use engine::kv::{Context, Error as KvError, Modify, Reply, SnapshotRef};
use proto::metapb::Region;

use super::background::Job;
use super::{RaftStore, Shared};
use crate::RaftMessage;
use crate::data::size;
use crate::peer::Event;
use crate::region::{AdminError, AdminReply};
use crate::snapshot::{Key, Receiving};
use crate::space::DiskSpace;
use crate::store::liveness::admit_snapshot;
use crate::store::pacer::TURNS_MAX;

impl RaftStore {
    /// Sets the state of this store's disk. See [`crate::store::liveness`] for the effect.
    pub fn set_disk_space(&self, space: DiskSpace) {
        self.shared.with_liveness(|liveness| liveness.set_space(space));
    }

    pub fn disk_space(&self) -> DiskSpace {
        self.shared.disk_space()
    }

    /// Whether this store or one that shares a region with it lacks space.
    pub fn is_any_disk_full(&self) -> bool {
        self.shared.any_full.load(Ordering::Acquire)
    }

    /// Sets whether the engine needs all that is left of a full disk's ballast. The store then proposes only range deletions, and
    /// drops large appends.
    pub fn set_ballast_low(&self, is_low: bool) {
        self.shared.is_ballast_low.store(is_low, Ordering::Relaxed);
    }

    /// Sets whether a full disk has neither free space nor ballast left. The store then rejects range deletions too, because one
    /// that waits for space would also stop its region's reads.
    pub fn set_out_of_room(&self, is_out: bool) {
        self.shared.is_out_of_room.store(is_out, Ordering::Relaxed);
    }

    /// Exempts one write of GC, or one append that awaits its commit, from a low ballast. Another program may have taken that
    /// space, which then returns only through a commit.
    pub fn grant_ballast_ration(&self) {
        self.shared.has_ballast_ration.store(true, Ordering::Relaxed);
    }

    /// Takes a step in the background towards giving the space of old entries back to the disk. It writes at most `room_bytes`.
    pub fn shrink_log(&self, room_bytes: u64) {
        // The caller repeats the request.
        let _busy = self.shared.background.try_send(Job::ShrinkLog { room_bytes });
    }

    /// Sets whether this store's disk is hung. A hung store leaves its leaderships to the stores that are not.
    pub fn set_disk_hung(&self, is_hung: bool) {
        self.shared.with_liveness(|liveness| liveness.set_hung(is_hung));
    }

    /// Starts receiving the snapshot that `message` announces. After finishing it, pass the message to
    /// [`on_messages`](RaftStore::on_messages).
    pub fn receive_snapshot(&self, message: &RaftMessage) -> io::Result<Receiving> {
        let invalid = |what| io::Error::new(io::ErrorKind::InvalidInput, what);
        let meta = message
            .snapshot
            .as_ref()
            .ok_or_else(|| invalid("the message carries no raft snapshot"))?;
        let region = meta
            .region
            .as_ref()
            .ok_or_else(|| invalid("the raft snapshot has no region"))?;
        if region.id != message.region_id {
            return Err(invalid("the raft snapshot and its message belong to different regions"));
        }
        let (shared, id) = (&self.shared, RegionId(region.id));
        let replaced_bytes = || {
            shared
                .replica(id)
                .map_or(0, |held| size::stored_bytes(&*shared.engine, &held))
        };
        let reserve = admit_snapshot(shared.disk_space(), message, replaced_bytes)
            .ok_or_else(|| io::Error::new(io::ErrorKind::StorageFull, "the disk has no space for the raft snapshot"))?;
        let receiving = shared.snapshots.receive(crate::message::snapshot_key(id, meta), region)?;
        Ok(receiving.with_reserve(reserve))
    }
}

impl Shared {
    pub(super) fn disk_space(&self) -> DiskSpace {
        if self.any_full.load(Ordering::Acquire) {
            self.liveness.lock().space(self.store_id)
        } else {
            DiskSpace::Enough
        }
    }

    /// Returns false while the ballast is low, except for the first write that `takes_ration` after one was granted.
    pub(super) fn ballast_admits(&self, takes_ration: bool) -> bool {
        !self.is_ballast_low.load(Ordering::Relaxed) || (takes_ration && self.has_ballast_ration.swap(false, Ordering::Relaxed))
    }

    /// The store because of whose disk this write must be rejected.
    pub(super) fn full_store(&self, ctx: &Context, changes: &[Modify]) -> Option<StoreId> {
        let region = self.led_region_if_any_full(ctx.region)?;
        let fits = crate::command::is_range_deletion(changes) || self.ballast_admits(ctx.allow_full);
        if !fits || self.is_out_of_room.load(Ordering::Relaxed) {
            return Some(self.store_id);
        }
        self.liveness.lock().rejects_write(&region, ctx, changes)
    }

    /// The store because of whose disk a region must not split, merge or ingest. Their syncs would hold up the apply threads.
    pub(super) fn full_store_for_change(&self, region: RegionId) -> Option<StoreId> {
        let region = self.led_region_if_any_full(region)?;
        self.liveness.lock().blocking_store(&region, DiskSpace::Full)
    }

    pub(super) fn check_transfer(&self, region: RegionId, to: PeerId) -> Result<(), AdminError> {
        let Some(region) = self.led(region) else { return Ok(()) };
        self.liveness.lock().check_transfer(&region, to)
    }

    /// Transfers a limited number of leaderships away from an impaired store. Each pass over them tries another successor.
    pub(super) fn maybe_yield_leaderships(&self, attempt: u64) {
        if !self.liveness.lock().is_impaired() {
            return;
        }
        self.transfer_some(&self.led_regions(), attempt);
        if self.liveness.lock().is_hung(self.store_id) {
            // A peer that was elected on a hung engine never applies an entry of its term, so it has no delegate. Followers
            // ignore the request.
            let regions = self.applied.collect(|region, _| Some(region)).into_iter();
            let others = regions.filter(|region| self.led(*region).is_none() && !self.is_hibernating(*region));
            let others: Vec<_> = others.filter_map(|region| self.replica(region).map(Arc::new)).collect();
            self.transfer_some(&others, attempt);
        }
    }

    fn transfer_some(&self, regions: &[Arc<Region>], attempt: u64) {
        // Each attempt continues after the regions of the previous one, so that regions that cannot move block no others.
        let first = (attempt as usize).wrapping_mul(TURNS_MAX) % regions.len().max(1);
        for region in regions[first..].iter().chain(&regions[..first]).take(TURNS_MAX) {
            let pass = attempt / regions.len().div_ceil(TURNS_MAX) as u64;
            let successor = self.liveness.lock().successor(region, pass);
            if let Some(to) = successor {
                let reply: AdminReply = Box::new(drop);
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

    /// Passes a read to its peer, unless it is a follower read that could wait for entries which the leader withholds.
    pub(super) fn send_read(&self, ctx: &Context, at: Option<u64>, reply: Reply<SnapshotRef>) {
        let region = ctx.region;
        let is_applied = |index| self.applied.get(region, |applied| *applied) >= Some(index);
        if ctx.replica_read && self.is_left_behind(region) && !at.is_some_and(is_applied) {
            return reply(Err(KvError::ReadIndexNotReady { region }));
        }
        let ctx = ctx.clone();
        self.send_request(region, Event::Read { ctx, at, reply });
    }

    pub(super) fn describe_snapshot(&self, message: &mut RaftMessage, key: Key) {
        let stored_bytes = self.snapshots.made(key).map_or(0, |made| made.stored_bytes());
        self.liveness.lock().describe_snapshot(message, |_| stored_bytes);
    }

    /// Notes the sender of a request to be removed, if it is a member of a region on this store.
    pub(super) fn maybe_note_quarantined(&self, message: &RaftMessage) {
        let Some(from) = message.from.filter(|_| message.asks_membership && message.reject) else {
            return;
        };
        let (region, peer) = (self.replica(RegionId(message.region_id)), PeerId(from.id));
        if region.is_some_and(|region| crate::region::peer_of(&region, peer).is_some()) {
            self.liveness.lock().note_quarantined(peer);
        }
    }

    /// Whether this store follows a region that commits without it.
    fn is_left_behind(&self, region: RegionId) -> bool {
        if self.disk_space() == DiskSpace::Enough || self.led(region).is_some() {
            return false;
        }
        self.replica(region)
            .is_some_and(|region| self.liveness.lock().is_left_behind(&region, self.store_id))
    }

    /// The region as this store's replica knows it, unless that has no data yet.
    pub(super) fn replica(&self, region: RegionId) -> Option<Region> {
        self.registry.held(region)?.1
    }

    fn led_region_if_any_full(&self, region: RegionId) -> Option<Arc<Region>> {
        if !self.any_full.load(Ordering::Acquire) {
            return None;
        }
        self.led(region)
    }
}
