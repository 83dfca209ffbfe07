//! Connects the [`Pacer`] to the mailboxes. Both change under the pacer's lock, so that they always agree.

use base::{MonoTime, RegionId, StoreId};

use super::{RaftStore, Shared, mailbox};
use crate::metrics;
use crate::peer::{Activity, Effects, Event};
use crate::store::pacer::{self, Pacer};

impl RaftStore {
    /// Returns the unreachable stores, if any peer waits for its turn.
    pub fn stores_in_failover(&self) -> Vec<StoreId> {
        if self.shared.pacer.lock().queued() == 0 {
            return Vec::new();
        }
        self.shared.liveness.lock().unreachable_stores()
    }

    /// Lets a region that has lost its leader elect another one without waiting for its turn.
    pub fn on_wanted(&self, region: RegionId) {
        self.shared.send_request(region, Event::Wanted);
    }
}

impl Shared {
    /// Starts or stops a peer's ticks, and passes on its turn, as the effects of its step require.
    pub(super) fn record_activity(&self, region: RegionId, fx: &Effects) {
        if !Pacer::is_affected_by(fx) {
            return;
        }
        let mut pacer = self.pacer.lock();
        if let Some(activity) = fx.activity {
            self.peers.set_hibernates(region, activity != Activity::Awake);
        }
        pacer.on_step(region, fx);
        if fx.activity.is_some_and(|activity| activity != Activity::Hibernating) {
            self.wakes.lock().push(region);
        }
        self.give_turns(&mut pacer);
    }

    /// Passes on the turn of a peer that was removed.
    pub(super) fn forget_activity(&self, region: RegionId) {
        let mut pacer = self.pacer.lock();
        pacer.forget(region);
        self.wakes.lock().push(region);
        self.give_turns(&mut pacer);
    }

    fn give_turns(&self, pacer: &mut Pacer) {
        while let Some(region) = pacer.next_turn() {
            // If the peer is being removed, `forget_activity` follows.
            let _gone = self.peers.send(region, Event::Turn);
        }
    }

    pub(super) fn tick_awake_peers(&self, now: MonoTime) {
        let due = self.peers.select_awake(|peer| peer.needs_tick(now));
        let pacer = self.pacer.lock();
        let is_busy = pacer.is_busy(self.peers.count_awake(), due.len());
        metrics::QUEUED.set(pacer.queued() as i64);
        drop(pacer);
        mailbox::send_all(&due, || pacer::tick(is_busy));
    }

    pub(super) fn count_hibernating(&self) -> usize {
        let pacer = self.pacer.lock();
        self.peers.count_hibernating().saturating_sub(pacer.queued())
    }

    pub(super) fn is_hibernating(&self, region: RegionId) -> bool {
        let pacer = self.pacer.lock();
        !pacer.contains(region) && self.peers.is_hibernating(region)
    }
}
