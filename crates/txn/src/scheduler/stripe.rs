//! Divides a store's commands among several schedulers, so that their threads do not contend for one lock (lock striping).
//!
//! # Rule
//!
//! The id of a command's region selects its stripe. A stripe has the latches, lock waits and in-memory pessimistic locks of its
//! regions. The stripes share only what is in [`Shared`]: the store's budgets and its recent rollbacks.
//!
//! # Why it is safe
//!
//! A split or merge moves a key to another region, so two stripes can briefly run commands on that key, each under a latch of its
//! own. The same happens when another store leads the new region, and the region's range version makes both cases safe. A write
//! is applied only in the version of its snapshot. So a write under the old version either precedes the change in the log, and
//! every snapshot of the new region contains it, or it is rejected. A command that writes nothing takes effect at its snapshot,
//! which precedes the change. In-memory pessimistic locks are valid only in one version, too.
//!
//! Two things need more care:
//!
//! - Two async commits can have in-memory locks on one key. The [lock table](crate::concurrency) keeps both.
//! - A request can wait in the old region's stripe for a lock that is released through the new region. So the first snapshot of
//!   each range version wakes the waiters of other stripes in its range. They fail with a region error, and their clients retry.
//!   A request that starts to wait just after that finds out at its next recheck.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use base::{MonoTime, RegionId};
use proto::metapb::Region;

use super::admission::Admission;
use super::rollbacks::Rollbacks;
use super::{Config, Effects, Event, Scheduler, TaskId, TermAndEpoch};
use crate::concurrency::ConcurrencyManager;

/// The state that all stripes of a store use.
pub(super) struct Shared {
    pub admission: Admission,
    pub rollbacks: Rollbacks,
    /// The number of requests that wait for a lock.
    pub lock_waiters: Arc<AtomicUsize>,
    /// The size of the in-memory pessimistic locks.
    pub memory_bytes: Arc<AtomicUsize>,
}

/// Returns the index of the stripe that runs the commands of `region`.
pub fn stripe_of(region: RegionId, stripes: usize) -> usize {
    // Region ids are evenly spaced, because peers take ids from the same counter.
    (region.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % stripes
}

impl Scheduler {
    /// Creates the schedulers of a store, in the order of their indexes.
    pub fn stripes(config: &Config, concurrency: &Arc<ConcurrencyManager>) -> Vec<Scheduler> {
        assert!(config.stripes > 0, "a store needs at least one scheduler stripe");
        let shared = Arc::new(Shared {
            admission: Admission::new(config),
            rollbacks: Rollbacks::default(),
            lock_waiters: Arc::default(),
            memory_bytes: Arc::default(),
        });
        let stripe = |index| Scheduler::new(index, config.clone(), concurrency.clone(), shared.clone());
        (0..config.stripes).map(stripe).collect()
    }

    /// Notes the region of a snapshot, and notifies the other stripes if its range may have changed.
    pub(super) fn observe_range(&mut self, term_epoch: TermAndEpoch, region: &Region, fx: &mut Effects) {
        let known = self.versions.get_or_default(term_epoch.region);
        if *known >= term_epoch.version {
            return;
        }
        *known = term_epoch.version;
        if self.waits.store_len() > self.waits.len() {
            let region = Arc::new(region.clone());
            let others = (0..self.config.stripes).filter(|stripe| *stripe != self.index);
            fx.messages
                .extend(others.map(|stripe| (stripe, Event::RangeChanged(region.clone()))));
        }
    }

    /// Wakes the requests that wait for a key of `region`, which belongs to another stripe.
    pub(super) fn on_range_changed(&mut self, now: MonoTime, region: &Region, fx: &mut Effects) {
        let moved: Vec<TaskId> = self.waits.in_range(&region.start_key, &region.end_key).collect();
        for id in moved {
            self.leave_queue(id);
            self.wake(now, id, fx);
        }
    }
}
