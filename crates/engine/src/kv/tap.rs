//! [`Tap`]: passes what a store's appliers write to its change feeds.
//!
//! An applier looks for an observer *after* it has written a batch. A feed takes its snapshot *after* it has started to observe.
//! So each batch is in the snapshot or is delivered, and its log index tells whether it is both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use base::RegionId;
use parking_lot::RwLock;
use proto::ferrite_raft::RangeEvent;

use super::FeedState;
use crate::{Batch, Snapshot};

/// A batch that a region's applier has written.
pub struct AppliedBatch {
    pub region: RegionId,
    /// The applied index that was written with it.
    pub index: u64,
    /// Has engine keys.
    pub batch: Batch,
    /// The range deletions and ingestions that it completes.
    pub events: Vec<RangeEvent>,
    /// Taken before the region's next write.
    pub snapshot: Arc<dyn Snapshot>,
}

/// Receives the changes of observed regions, in log order and before their writers get a reply. It must not block.
pub trait Observer: Send + Sync {
    fn on_batch(&self, applied: AppliedBatch);
    /// The region's version or its journaled ranges have changed, or a Raft snapshot has replaced its data.
    fn on_reset(&self, region: RegionId);
}

/// One per store.
#[derive(Default)]
pub struct Tap {
    observer: OnceLock<Arc<dyn Observer>>,
    observed: RwLock<BTreeSet<RegionId>>,
    /// Whether `observed` has an element. A store without feeds reads only this.
    is_observing: AtomicBool,
    /// The states of the regions that have a journaled range.
    journals: RwLock<BTreeMap<RegionId, Arc<FeedState>>>,
    /// Whether `journals` has an element.
    has_journals: AtomicBool,
}

impl Tap {
    /// Panics if the store already has an observer.
    pub fn set_observer(&self, observer: Arc<dyn Observer>) {
        assert!(self.observer.set(observer).is_ok(), "a store has one observer");
    }

    pub fn set_observed(&self, region: RegionId, is_observed: bool) {
        let mut observed = self.observed.write();
        if is_observed {
            observed.insert(region);
        } else {
            observed.remove(&region);
        }
        self.is_observing.store(!observed.is_empty(), Ordering::SeqCst);
        // Pairs with the fence in `observer_of`: the caller's next snapshot has every batch whose applier missed this call.
        std::sync::atomic::fence(Ordering::SeqCst);
    }

    /// Returns the observer if it observes `region`.
    pub fn observer_of(&self, region: RegionId) -> Option<&dyn Observer> {
        std::sync::atomic::fence(Ordering::SeqCst);
        let is_observed = self.is_observing.load(Ordering::SeqCst) && self.observed.read().contains(&region);
        self.observer.get().filter(|_| is_observed).map(|observer| &**observer)
    }

    /// Publishes a region's journaled ranges as of its applied index.
    pub fn publish_journal(&self, region: RegionId, state: &Arc<FeedState>) {
        if state.journaled().is_empty() && !self.has_journals() {
            return;
        }
        let mut journals = self.journals.write();
        if state.journaled().is_empty() {
            journals.remove(&region);
        } else {
            journals.insert(region, state.clone());
        }
        self.has_journals.store(!journals.is_empty(), Ordering::Release);
    }

    pub fn has_journals(&self) -> bool {
        self.has_journals.load(Ordering::Acquire)
    }

    /// Returns the state of a region that has a journaled range. It may be outdated by the time that a write is applied.
    pub fn journal_of(&self, region: RegionId) -> Option<Arc<FeedState>> {
        self.has_journals().then(|| self.journals.read().get(&region).cloned())?
    }
}
