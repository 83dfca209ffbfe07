//! Connects [`CatchUp`] to the peers, the transport, the write limits and the metrics.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use base::{ByteSize, MonoTime, PeerId, RegionId, StoreId};
use parking_lot::Mutex;
use proto::metapb::Region;

use super::timed::TimedMutex;
use super::{RaftStore, Shared};
use crate::config::Config;
use crate::metrics;
use crate::peer::Lag;
use crate::store::catch_up::{CatchUp, StoreLag};

/// Replays may fill this part of a store's memory for entries, which is assumed to be as large as this store's. With twice as much,
/// it would drop them.
const MEMORY_PART: u64 = 8;

pub(super) struct CatchingUp {
    /// Lock it before the liveness and the mailboxes.
    machine: TimedMutex<CatchUp>,
    /// A copy of [`CatchUp::measures_writes`]. Every write checks it.
    measures_writes: AtomicBool,
    /// The stores that the metrics name.
    exported: Mutex<BTreeSet<StoreId>>,
}

impl CatchingUp {
    pub fn new(config: &Config, entry_memory: ByteSize) -> CatchingUp {
        CatchingUp {
            machine: TimedMutex::new("catch_up", CatchUp::new(config, entry_memory.0 / MEMORY_PART)),
            measures_writes: AtomicBool::new(false),
            exported: Mutex::default(),
        }
    }
}

impl RaftStore {
    /// Sets the number of Raft snapshots that are sent at once.
    pub fn set_snapshot_slots(&self, slots: usize) {
        self.shared.change_catch_up(|machine| machine.set_slots(slots));
    }

    /// Notes that PD adds `learner` only to balance the stores. All other Raft snapshots count as repairs.
    pub fn on_balancing(&self, learner: PeerId) {
        self.shared.catch_up.machine.lock().on_balancing(learner);
    }

    /// Returns the stores whose voters are behind this store's leaders.
    pub fn lags(&self) -> Vec<StoreLag> {
        self.shared.catch_up.machine.lock().lags().collect()
    }
}

impl Shared {
    pub(super) fn on_lags(&self, region: RegionId, lags: &[Lag]) {
        self.change_catch_up(|machine| machine.on_lags(region, lags));
    }

    pub(super) fn on_appended(&self, region: &Region, bytes: u64) {
        if bytes > 0 && self.catch_up.measures_writes.load(Ordering::Relaxed) {
            self.catch_up.machine.lock().on_written(region, bytes);
        }
    }

    pub(super) fn is_balancing(&self, region: RegionId, peer: PeerId) -> bool {
        self.catch_up.machine.lock().is_balancing(region, peer)
    }

    pub(super) fn tick_catch_up(&self, now: MonoTime) {
        let (cancelled, lags) = self.change_catch_up(|machine| {
            let liveness = self.liveness.lock();
            let cancelled = machine.on_tick(now, liveness.neighbours(), |store| liveness.receiver_state(store));
            self.catch_up
                .measures_writes
                .store(machine.measures_writes(), Ordering::Relaxed);
            (cancelled, Vec::from_iter(machine.lags()))
        });
        cancelled.into_iter().for_each(|store| self.transport.cancel_snapshots(store));
        let mut exported = self.catch_up.exported.lock();
        if lags.is_empty() && exported.is_empty() {
            return;
        }
        let limits = lags.iter().filter_map(|lag| Some((lag.store, lag.write_limit?)));
        self.with_liveness(|liveness| liveness.set_catch_up_limits(limits.collect()));
        let stores = BTreeSet::from_iter(lags.iter().map(|lag| lag.store));
        for store in exported.difference(&stores) {
            for gauge in [&metrics::LAG, &metrics::LAG_SECONDS_LEFT, &metrics::LAG_WRITE_LIMIT] {
                // Another store of this process may have removed it.
                let _missing = gauge.remove_label_values(&[&store.to_string()]);
            }
        }
        lags.iter().for_each(export);
        *exported = stores;
    }

    /// Sends the plans under the lock, so that each peer gets them in their order.
    fn change_catch_up<T>(&self, change: impl FnOnce(&mut CatchUp) -> T) -> T {
        let mut machine = self.catch_up.machine.lock();
        let changed = change(&mut machine);
        while let Some((region, event)) = machine.next_plan() {
            // If the peer is being removed, an empty report follows.
            let _gone = self.peers.send(region, event);
        }
        changed
    }
}

fn export(lag: &StoreLag) {
    let store = lag.store.to_string();
    for (gauge, value) in [
        (&metrics::LAG, lag.bytes as i64),
        (
            &metrics::LAG_SECONDS_LEFT,
            lag.seconds_left.map_or(-1, |seconds| seconds as i64),
        ),
        (&metrics::LAG_WRITE_LIMIT, lag.write_limit.unwrap_or(0) as i64),
    ] {
        gauge.with_label_values(&[&store]).set(value);
    }
}
