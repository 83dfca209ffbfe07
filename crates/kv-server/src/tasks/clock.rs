//! Keeps a store's copy of PD's [`ClockMap`], records the jumps that are breaks in history, and passes them to the store's
//! [expiry clock](base::expiry).
//!
//! # Rule
//!
//! The store takes its timestamps through [`ClockFollower::timestamps`]. Before that returns one that is [`LARGE_JUMP_MS`] beyond
//! the previous one, it fetches the map and records the new breaks. A periodic refresh learns the smaller jumps.
//!
//! # Why this is safe
//!
//! - Every break skips at least [`LARGE_JUMP_MS`], so a smaller step crosses none. No timestamp is therefore resolved beyond a
//!   break that the feeds have not reported.
//! - A read that is ahead of the store's estimate of the TSO waits for a timestamp, and so for the breaks.
//! - A jump counts only once a timestamp beyond it was issued. Until then it may be lost in an election, and the next leader
//!   would issue the timestamps that it skipped.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::Context;
use base::clock_map::{Jump, JumpCause, LARGE_JUMP_MS};
use base::expiry::SharedExpiryClock;
use base::{ClockMap, MonoTime, Ts, runtime};
use engine::{Batch, Engine, kv};
use futures::FutureExt;
use parking_lot::Mutex;
use proto::ferrite_raft::Cause;
use storage::feed::Feeds;
use storage::txn::{LocalTimestamps, TimestampRanges, Timestamps};
use tracing::{debug, info, warn};
use txn::gc::SafePoint;

use super::blocking;
use crate::disk::pd_copy;
use crate::pd_client::{PdLink, deadline};

const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Follows the jumps of the TSO.
pub struct ClockFollower {
    link: Arc<dyn PdLink>,
    engine: Arc<dyn Engine>,
    safe_point: SafePoint,
    /// The jumps whose breaks are recorded.
    map: Arc<Mutex<ClockMap>>,
    /// The durable copy. Held during a refresh, and locked before `map`.
    saved: tokio::sync::Mutex<ClockMap>,
    /// The physical part of an issued timestamp, below which every break is recorded.
    covered_ms: AtomicU64,
    /// The timestamp of the start, and when it arrived.
    first: (Ts, MonoTime),
    feeds: OnceLock<Weak<Feeds>>,
    expiry_clock: OnceLock<SharedExpiryClock>,
}

impl ClockFollower {
    /// Records the jumps that the store has missed. Call it before Raft starts.
    ///
    /// Unless the store `knows_safe_point` by itself, a recovery of PD also breaks all earlier times, because nothing shows any
    /// more which of them GC has collected.
    pub async fn start(
        link: Arc<dyn PdLink>,
        engine: Arc<dyn Engine>,
        safe_point: SafePoint,
        knows_safe_point: bool,
    ) -> anyhow::Result<Arc<ClockFollower>> {
        let source = engine.clone();
        let known = blocking(move || pd_copy::read_clock_map(&*source)).await?;
        let now = link.timestamp(deadline()).await.context("get a timestamp")?;
        let follower = Arc::new(ClockFollower {
            link,
            engine,
            safe_point,
            map: Arc::new(Mutex::new(known.clone())),
            saved: tokio::sync::Mutex::new(known),
            covered_ms: AtomicU64::new(now.physical_ms()),
            first: (now, runtime::now()),
            feeds: OnceLock::new(),
            expiry_clock: OnceLock::new(),
        });
        let (map, breaks) = follower.fetch(now, deadline()).await?;
        for (cause, mut span) in breaks {
            if cause == Cause::PdRecovery && !knows_safe_point {
                span.start = Ts(0);
            }
            let events = kv::breaks::of_all_data(cause, &kv::Range::default(), span.clone());
            super::breaks::record(follower.engine.clone(), events.into(), Batch::new()).await?;
            log_break(cause, &span);
        }
        let mut saved = follower.saved.lock().await;
        follower.adopt(map, now, &mut saved).await;
        drop(saved);
        Ok(follower)
    }

    /// Call it before the store serves requests.
    pub fn attach(&self, feeds: &Arc<Feeds>) {
        assert!(self.feeds.set(Arc::downgrade(feeds)).is_ok(), "a store is started once");
    }

    /// Call it before the store serves requests.
    pub fn attach_expiry_clock(&self, clock: SharedExpiryClock) {
        let map = self.map.lock();
        clock.follow(&map);
        clock.observe(self.first.0, self.first.1);
        assert!(self.expiry_clock.set(clock).is_ok(), "a store is started once");
    }

    /// The current map.
    pub fn shared(&self) -> Arc<Mutex<ClockMap>> {
        self.map.clone()
    }

    /// Returns a source of PD timestamps, for callers that must know that the TSO has passed a given point.
    pub fn timestamps(self: &Arc<Self>) -> Timestamps {
        let ranges = self.timestamp_ranges();
        Arc::new(move |deadline| ranges(1, deadline))
    }

    /// Returns a source of consecutive PD timestamps.
    pub fn timestamp_ranges(self: &Arc<Self>) -> TimestampRanges {
        let follower = self.clone();
        Arc::new(move |count, deadline| {
            let follower = follower.clone();
            async move {
                let asked = follower.timestamp_range(count, deadline).await;
                asked
                    .inspect_err(|error| warn!(error = format!("{error:#}"), "get a timestamp"))
                    .ok()
            }
            .boxed()
        })
    }

    /// Returns a source of consecutive timestamps that never waits.
    pub fn local_timestamps(self: &Arc<Self>) -> LocalTimestamps {
        let follower = self.clone();
        Arc::new(move |count| {
            let ts = follower
                .link
                .try_timestamp_range(count)
                .filter(|ts| follower.try_cover(*ts))?;
            follower.observe(ts, runtime::now());
            Some(ts)
        })
    }

    /// Runs until aborted.
    pub async fn run(self: Arc<Self>) {
        loop {
            runtime::sleep(REFRESH_INTERVAL).await;
            let refresh = async { self.refresh(self.link.timestamp(deadline()).await?, deadline()).await };
            if let Err(error) = refresh.await {
                // The store's heartbeats already warn about an unreachable PD.
                debug!(error = format!("{error:#}"), "follow the jumps of the TSO");
            }
        }
    }

    async fn timestamp_range(&self, count: u32, deadline: MonoTime) -> anyhow::Result<Ts> {
        let ts = self.link.timestamp_range(count, deadline).await?;
        let arrived = runtime::now();
        if !self.try_cover(ts) {
            let refreshed = runtime::timeout_at(deadline, self.refresh(ts, deadline)).await;
            refreshed.context("follow a jump of the TSO")??;
        }
        self.observe(ts, arrived);
        Ok(ts)
    }

    /// Returns false if a break may lie between the previous timestamp and this one.
    fn try_cover(&self, ts: Ts) -> bool {
        let covered_ms = self.covered_ms.load(SeqCst);
        let is_near = ts.physical_ms() < covered_ms + LARGE_JUMP_MS;
        if is_near && ts.physical_ms() > covered_ms {
            self.covered_ms.fetch_max(ts.physical_ms(), SeqCst);
        }
        is_near
    }

    fn observe(&self, ts: Ts, arrived: MonoTime) {
        if let Some(clock) = self.expiry_clock.get() {
            clock.observe(ts, arrived);
        }
    }

    /// Records the breaks up to the issued timestamp `now`. It may be cancelled, because recording a break again changes nothing.
    async fn refresh(&self, now: Ts, deadline: MonoTime) -> anyhow::Result<()> {
        let mut saved = self.saved.lock().await;
        let now = now.max(Ts::compose(self.covered_ms.load(SeqCst), 0));
        let (map, breaks) = self.fetch(now, deadline).await?;
        for (cause, span) in breaks {
            let feeds = self.feeds.get().and_then(Weak::upgrade).context("the store is not running")?;
            let recorded = feeds.record_store_break(cause, &[kv::Range::default()], span.clone()).await;
            recorded.context("record a break in history")?;
            log_break(cause, &span);
        }
        self.adopt(map, now, &mut saved).await;
        Ok(())
    }

    /// Returns PD's map up to `now`, and the breaks that the store has yet to record.
    async fn fetch(&self, now: Ts, deadline: MonoTime) -> anyhow::Result<(ClockMap, Vec<(Cause, Range<Ts>)>)> {
        let fetched = self.link.clock_map(deadline).await.context("get the jumps of the TSO")?;
        let known = self.map.lock().clone();
        let map = fetched.map_or_else(|| known.clone(), |map| passed(&map, now));
        let breaks = new_breaks(&known, &map, self.safe_point.lowest());
        Ok((map, breaks))
    }

    /// Call it once the breaks of `map` are recorded. A failure to save it only delays that until the next refresh.
    async fn adopt(&self, map: ClockMap, now: Ts, saved: &mut ClockMap) {
        {
            let mut current = self.map.lock();
            current.clone_from(&map);
            if let Some(clock) = self.expiry_clock.get() {
                clock.follow(&map);
            }
        }
        // Only now may callers get timestamps beyond a new break.
        self.covered_ms.fetch_max(now.physical_ms(), SeqCst);
        if map == *saved {
            return;
        }
        let (engine, copy) = (self.engine.clone(), map.clone());
        match blocking(move || pd_copy::write_clock_map(&*engine, &copy)).await {
            Ok(()) => *saved = map,
            Err(error) => warn!(
                error = format!("{error:#}"),
                "failed to save the jumps of the TSO; will retry"
            ),
        }
    }
}

/// Returns the part of `map` that the issued timestamp `now` has passed.
fn passed(map: &ClockMap, now: Ts) -> ClockMap {
    ClockMap::new(map.jumps().iter().copied().filter(|jump| jump.to_ms <= now.physical_ms()))
}

/// Returns the breaks of `map` that are not `known`, and that GC has not passed.
fn new_breaks(known: &ClockMap, map: &ClockMap, safe_point: Ts) -> Vec<(Cause, Range<Ts>)> {
    let is_new = |jump: &&Jump| known.jumps().iter().all(|old| old.skipped() != jump.skipped());
    let describe = |jump: &Jump| match jump.cause {
        JumpCause::Recovery => (Cause::PdRecovery, jump.skipped()),
        JumpCause::Raise | JumpCause::Clock => (Cause::TimestampJump, jump.skipped()),
    };
    let breaks = map
        .jumps()
        .iter()
        .filter(|jump| jump.is_break() && jump.skipped().end > safe_point);
    breaks.filter(is_new).map(describe).collect()
}

fn log_break(cause: Cause, span: &Range<Ts>) {
    let (from_ts, to_ts) = (span.start.0, span.end.0);
    info!(?cause, from_ts, to_ts, "recorded a jump of the TSO as a break in history");
}

#[cfg(test)]
mod tests {
    use base::WallTime;

    use super::*;

    #[test]
    fn a_break_is_recorded_once_after_the_tso_has_passed_it_and_until_gc_has() {
        let ts = |minutes: u64| Ts::compose(minutes * 60_000, 0);
        let jump = |cause, from: u64, to: u64| Jump {
            from_ms: from * 60_000,
            to_ms: to * 60_000,
            time: WallTime(from * 60_000),
            cause,
        };
        let (recovery, raise) = (jump(JumpCause::Recovery, 10, 70), jump(JumpCause::Raise, 100, 101));
        let map = ClockMap::new([recovery, jump(JumpCause::Clock, 80, 90), raise]);
        let found =
            |known: &[Jump], now, safe_point| new_breaks(&ClockMap::new(known.to_vec()), &passed(&map, ts(now)), ts(safe_point));
        let both = [(Cause::PdRecovery, ts(10)..ts(70)), (Cause::TimestampJump, ts(100)..ts(101))];
        assert_eq!(found(&[], 101, 69), both);
        assert_eq!(found(&[], 100, 0), both[..1]);
        assert_eq!(found(&[recovery], 101, 0), both[1..]);
        assert_eq!(found(&[], 101, 70), both[1..]);
    }
}
