//! [`Tap`]: passes what a store's appliers write to its change feeds, and publishes their [`FeedState`]s to its requests.
//!
//! An applier looks for an observer *after* it has written a batch. A feed takes its snapshot *after* it has started to observe.
//! So each batch is in the snapshot or is delivered, and its log index tells whether it is both.
//!
//! A claim is published *before* its job changes any data. A read looks for claims *after* it has taken its snapshot. So it finds
//! the claim behind any such change, unless that has ended in between. A [`ReadMark`] from before the snapshot shows this case.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use base::level::gates;
use base::{RegionId, SharedLevel, Ts};
use proto::ferrite_raft::{Claim, Holder, RangeEvent};
use sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use sync::{Mutex, RwLock};

use super::claims::{self, Target};
use super::expiries::Expiries;
use super::{Context, Error, FeedState, feed_state};
use crate::{Batch, Engine, Snapshot};

/// A batch that a region's applier has written.
pub struct AppliedBatch {
    pub region: RegionId,
    /// The applied index that was written with it.
    pub index: u64,
    /// Has engine keys.
    pub batch: Batch,
    /// The breaks that it opens or ends.
    pub events: Vec<RangeEvent>,
    /// Taken before the region's next write.
    pub snapshot: Arc<dyn Snapshot>,
}

/// Receives the changes of observed regions, in log order and before their writers get a reply. It must not block.
pub trait Observer: Send + Sync {
    fn on_batch(&self, applied: AppliedBatch);
    /// The region's version or its journaled ranges have changed, or a Raft snapshot or an import has changed its data.
    fn on_reset(&self, region: RegionId);
}

/// One per store.
#[derive(Default)]
pub struct Tap {
    observer: OnceLock<Arc<dyn Observer>>,
    observed: RwLock<BTreeSet<RegionId>>,
    /// Whether `observed` has an element. A store without feeds reads only this.
    is_observing: AtomicBool,
    /// The regions that have a journaled range.
    journals: Published,
    /// The regions that have a claim.
    closed: Published,
    /// Counts the changes of claims that were already published.
    claim_changes: AtomicU64,
    /// The regions with claims that have split, until their peers know it, each with its version before the split.
    splitting: RwLock<BTreeMap<RegionId, u64>>,
    is_splitting: AtomicBool,
    level: OnceLock<SharedLevel>,
    /// No break on this store prevents a read at or above this timestamp.
    readable_from: AtomicU64,
    /// The lowest GC safe point of any key.
    collected: AtomicU64,
    /// Held while the store's own state changes.
    store_state: Mutex<()>,
    expiries: Expiries,
}

/// What a read takes before its snapshot, for [`Tap::check_read`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadMark(u64);

/// The states of some regions, each as of its applied index.
#[derive(Default)]
struct Published {
    states: RwLock<BTreeMap<RegionId, Arc<FeedState>>>,
    /// Whether `states` has an element. Most stores read only this.
    is_used: AtomicBool,
}

impl Tap {
    /// Panics if the store already has an observer.
    pub fn set_observer(&self, observer: Arc<dyn Observer>) {
        assert!(self.observer.set(observer).is_ok(), "a store has one observer");
    }

    /// From cluster level 7 on, the claims of earlier jobs close their keys too.
    pub fn follow_level(&self, level: SharedLevel) {
        assert!(self.level.set(level).is_ok(), "a store has one level");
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
        fence(Ordering::SeqCst);
    }

    /// Returns the observer if it observes `region`.
    pub fn observer_of(&self, region: RegionId) -> Option<&dyn Observer> {
        fence(Ordering::SeqCst);
        let is_observed = self.is_observing.load(Ordering::SeqCst) && self.observed.read().contains(&region);
        self.observer.get().filter(|_| is_observed).map(|observer| &**observer)
    }

    /// Publishes a region's state as of its applied index. A new break must be published before it changes any data.
    pub fn publish(&self, region: RegionId, state: &Arc<FeedState>) {
        self.journals.set(region, (!state.journaled().is_empty()).then_some(state));
        if self.closed.get(region).is_some_and(|old| old.claims() != state.claims()) {
            self.claim_changes.fetch_add(1, Ordering::SeqCst);
        }
        self.closed.set(region, (state.claim_count() > 0).then_some(state));
        self.readable_from.fetch_max(state.readable_from().0, Ordering::SeqCst);
        if !state.has_expiries() {
            self.expiries.remove(region);
        }
    }

    /// Call it before a split gives claims to new regions. Until its peer learns of that, the region can take snapshots of their keys.
    pub fn on_split(&self, region: RegionId, old_version: u64) {
        let mut splitting = self.splitting.write();
        splitting.insert(region, old_version);
        self.is_splitting.store(true, Ordering::SeqCst);
    }

    /// The region takes no more snapshots under a lower version.
    pub fn on_version_known(&self, region: RegionId, version: u64) {
        if !self.is_splitting.load(Ordering::SeqCst) {
            return;
        }
        let mut splitting = self.splitting.write();
        if splitting.get(&region).is_some_and(|old| *old < version) {
            self.claim_changes.fetch_add(1, Ordering::SeqCst);
            splitting.remove(&region);
            self.is_splitting.store(!splitting.is_empty(), Ordering::SeqCst);
        }
    }

    pub fn expiries(&self) -> &Expiries {
        &self.expiries
    }

    pub fn has_journals(&self) -> bool {
        self.journals.is_used.load(Ordering::Acquire)
    }

    /// Returns the state of a region that has a journaled range. It may be outdated by the time that a write is applied.
    pub fn journal_of(&self, region: RegionId) -> Option<Arc<FeedState>> {
        self.journals.get(region)
    }

    /// Returns false if no break prevents a read at `ts`. Call it after taking the read's snapshot.
    pub fn may_prevent_read(&self, ts: Ts) -> bool {
        ts.0 < self.readable_from.load(Ordering::SeqCst)
    }

    /// Checks a write of `targets` against the region's claims, and returns the value for [`Context::checked_fences`].
    ///
    /// This replica may lag, so an error is final only if it occurs again after a linearizable read.
    pub fn check_fences(&self, ctx: &Context, targets: impl IntoIterator<Item = Target>) -> Result<u32, Error> {
        let state = self.closed.get(ctx.region);
        if !ctx.passes_fences && (ctx.fence_token != 0 || state.is_some()) {
            let found = state.as_deref().map(|state| self.closing_writes(state)).unwrap_or_default();
            for target in targets {
                claims::check_write(&found, ctx.fence_token, &target)?;
            }
        }
        Ok(claims::digest(state.as_deref().map(FeedState::fences).unwrap_or_default()))
    }

    /// Checks a write of `target` that bypasses the regions against the claims of all replicas on this store.
    pub fn check_store_write(&self, target: &Target) -> Result<(), Error> {
        let states = self.closed.states.read();
        (states.values()).try_for_each(|state| claims::check_write(&self.closing_writes(state), 0, target))
    }

    pub fn mark_read(&self) -> ReadMark {
        ReadMark(self.claim_changes.load(Ordering::SeqCst))
    }

    /// Checks a read of `targets` at `ts` against the region's claims. Call it after taking the snapshot, which `mark` precedes.
    pub fn check_read<I: IntoIterator<Item = Target>>(
        &self,
        ctx: &Context,
        mark: ReadMark,
        ts: Ts,
        targets: impl FnOnce() -> I,
    ) -> Result<(), Error> {
        if let Some(state) = self.closed.get(ctx.region) {
            self.check_read_of(&state, ctx, ts, targets())?;
        }
        let is_before_split = self.is_splitting.load(Ordering::SeqCst)
            && (self.splitting.read().get(&ctx.region)).is_some_and(|old| ctx.epoch.version <= *old);
        if is_before_split || self.claim_changes.load(Ordering::SeqCst) != mark.0 {
            return Err(Error::StaleCommand);
        }
        Ok(())
    }

    /// Like [`Tap::check_read`], for a state that was read from the snapshot itself.
    pub fn check_read_of(
        &self,
        state: &FeedState,
        ctx: &Context,
        ts: Ts,
        targets: impl IntoIterator<Item = Target>,
    ) -> Result<(), Error> {
        let found = self.closing_reads(state);
        (targets.into_iter()).try_for_each(|target| claims::check_read(&found, ctx, ts, &target))
    }

    /// Returns the claims of `state` that restrict reads.
    pub fn closing_reads(&self, state: &FeedState) -> Vec<Claim> {
        if self.closes_all_claims() {
            return state.claims();
        }
        let has_holder = |claim: &&Claim| claim.holder() != Holder::Fence;
        state.fences().iter().filter(has_holder).cloned().collect()
    }

    /// Returns false while jobs of the previous release may run. They use their own keys without a token.
    pub fn closes_all_claims(&self) -> bool {
        self.level.get().is_some_and(|level| level.get().has(gates::CLOSED_RANGES))
    }

    fn closing_writes(&self, state: &FeedState) -> Vec<Claim> {
        if self.closes_all_claims() {
            state.claims()
        } else {
            state.fences().to_vec()
        }
    }

    /// Lets the states drop the breaks that end at or below `safe_point`, which must hold for every key.
    pub fn set_collected(&self, safe_point: Ts) {
        self.collected.fetch_max(safe_point.0, Ordering::Relaxed);
    }

    pub fn collected(&self) -> Ts {
        Ts(self.collected.load(Ordering::Relaxed))
    }

    /// Adds breaks to the store's own state, atomically with `batch`, and syncs. Returns true if it has changed. May block.
    pub fn record_on_store(&self, engine: &dyn Engine, events: &[RangeEvent], mut batch: Batch) -> crate::Result<bool> {
        let _exclusive = self.store_state.lock();
        let old = FeedState::read(&*engine.snapshot(), feed_state::STORE)?;
        let mut state = old.clone();
        state.record_all(events);
        state.drop_collected(self.collected());
        let has_changed = state != old;
        if has_changed {
            state.write(feed_state::STORE, &mut batch);
            self.publish(feed_state::STORE, &Arc::new(state));
        }
        if !batch.is_empty() {
            engine.write(batch)?;
        }
        // An earlier call may have written these events, and then failed to sync.
        if has_changed || !events.is_empty() {
            engine.sync()?;
        }
        Ok(has_changed)
    }
}

impl Published {
    fn set(&self, region: RegionId, state: Option<&Arc<FeedState>>) {
        if state.is_none() && !self.is_used.load(Ordering::Acquire) {
            return;
        }
        let mut states = self.states.write();
        match state {
            Some(state) => states.insert(region, state.clone()),
            None => states.remove(&region),
        };
        self.is_used.store(!states.is_empty(), Ordering::SeqCst);
    }

    fn get(&self, region: RegionId) -> Option<Arc<FeedState>> {
        let is_used = self.is_used.load(Ordering::SeqCst);
        is_used.then(|| self.states.read().get(&region).cloned())?
    }
}
