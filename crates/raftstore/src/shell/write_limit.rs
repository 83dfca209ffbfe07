//! Runs the engine's [`Limiter`], and publishes the limits of this store and its neighbours to the request threads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId};
use engine::limiter::Limiter;
use parking_lot::{Mutex, RwLock};
use proto::metapb::PeerRole;
use tracing::info;

use super::{RaftStore, Shared};
use crate::metrics;
use crate::store::liveness::StoreLiveness;

/// The interval between samples while entries are applied. A memtable can fill in a few times this.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// From this severity on, the limit is less than twice the sustainable rate, and the time counts towards the `write_stall` alert.
const SEVERITY_REPORTED: f64 = 0.25;

#[derive(Default)]
pub(super) struct WriteLimits {
    /// Lock it before the liveness.
    limiter: Mutex<Limiter>,
    next_sample: AtomicU64,
    /// The number of stores that share a region with this one.
    neighbours: AtomicUsize,
    /// A copy of [`StoreLiveness::write_limits`]. Every write checks `is_any`.
    by_store: RwLock<BTreeMap<StoreId, u64>>,
    is_any: AtomicBool,
    /// One of those stores has a slow or hung disk. Only then does a write lock the liveness.
    is_any_sick: AtomicBool,
}

impl WriteLimits {
    /// Call this under the lock of `liveness`, after each change.
    pub fn publish(&self, liveness: &StoreLiveness) {
        self.neighbours.store(liveness.neighbours(), Ordering::Relaxed);
        let limits = liveness.write_limits();
        let is_any_sick = limits.keys().any(|store| liveness.is_sick_neighbour(*store));
        self.is_any_sick.store(is_any_sick, Ordering::Relaxed);
        if limits != *self.by_store.read() {
            self.by_store.write().clone_from(&limits);
            self.is_any.store(!limits.is_empty(), Ordering::Relaxed);
            metrics::LIMITING_STORES.set(limits.len() as i64);
        }
    }

    /// Logs the stores that limit writes, if they differ from `logged`.
    pub fn log_change(&self, logged: &mut Vec<u64>) {
        let stores: Vec<u64> = self.by_store.read().keys().map(|store| store.0).collect();
        if stores == *logged {
            return;
        }
        if stores.is_empty() {
            info!("writes are no longer limited");
        } else {
            info!(
                ?stores,
                "limiting writes, because these stores are behind with their flushes, compactions or replicas"
            );
        }
        *logged = stores;
    }
}

impl Shared {
    /// Samples the engine's pressure if that is due. The tick thread and the threads that apply entries call this.
    pub(super) fn maybe_update_write_limit(&self, now: MonoTime) {
        let limits = &self.write_limits;
        if now.0 < limits.next_sample.load(Ordering::Relaxed) {
            return;
        }
        let Some(mut limiter) = limits.limiter.try_lock() else {
            return;
        };
        let was_due = MonoTime(limits.next_sample.swap((now + SAMPLE_INTERVAL).0, Ordering::Relaxed));
        let pressure = self.engine.pressure();
        let is_behind = pressure.severity() >= SEVERITY_REPORTED && was_due.0 > 0;
        let elapsed = now.since(was_due - SAMPLE_INTERVAL);
        metrics::WRITE_BACKLOG.inc_by(if is_behind { elapsed.as_secs_f64() } else { 0.0 });
        let stores = 1 + limits.neighbours.load(Ordering::Relaxed);
        let limit = limiter.update(now, &pressure, stores);
        metrics::WRITE_LIMIT.set(limit.map_or(0, |limit| limit.own as i64));
        if limit.is_some() || limits.is_any.load(Ordering::Relaxed) {
            self.with_liveness(|liveness| liveness.set_write_limit(limit));
        }
    }
}

impl RaftStore {
    /// Returns the stores that limit the writes to a region that this store leads, the slowest first. Learners do not count,
    /// and neither do sick stores that the region can do without.
    pub fn limiting_stores(&self, region: RegionId) -> Vec<StoreId> {
        let limits = &self.shared.write_limits;
        if !limits.is_any.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let Some(region) = self.led(region) else { return Vec::new() };
        let by_store = limits.by_store.read();
        let voters = region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
        let stores = voters.map(|voter| StoreId(voter.store_id));
        let mut stores: Vec<StoreId> = stores.filter(|store| by_store.contains_key(store)).collect();
        stores.sort_by_key(|store| by_store[store]);
        // `publish` takes these locks in the other order.
        drop(by_store);
        if !stores.is_empty() && limits.is_any_sick.load(Ordering::Relaxed) {
            let liveness = self.shared.liveness.lock();
            stores.retain(|store| !liveness.ignores_write_limit(&region, *store));
        }
        stores
    }

    /// Returns the bytes per second that this store's leaders together may write to `store`, if it has set a limit.
    pub fn write_limit(&self, store: StoreId) -> Option<u64> {
        self.shared.write_limits.by_store.read().get(&store).copied()
    }
}
