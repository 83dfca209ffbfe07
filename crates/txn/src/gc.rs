//! Garbage collection of old versions (`docs/internals/rfcs/0008-garbage-by-compaction-and-by-search.md`).
//!
//! # Problem
//!
//! Every write adds a record, so old records must be removed. That must not change the result of any permitted read on any
//! replica, although replicas compact at different times.
//!
//! # Rule
//!
//! Reads and writes below the safe point are rejected. At or below the safe point, a key keeps only its newest put or delete, and
//! a delete is removed after everything that it hides. Two mechanisms remove the other records:
//!
//! - Each store's compactions drop them locally ([`install_compaction_filter`]), except for the newest delete and for puts with a
//!   long value.
//! - The [`Worker`] searches the regions that this store leads, and deletes the remaining garbage with replicated writes.
//!
//! # Why it is safe
//!
//! A read at or above the safe point stops at the newest version at or below its timestamp, so it never reaches an older one. All
//! locks below the safe point are resolved before it advances, so no resolver needs the dropped records. Dropping a delete could
//! expose an older put on a replica that has not compacted it. So only the worker drops that delete, in the same write that
//! removes all older records on every replica.
//!
//! # Example
//!
//! ```text
//! safe point 30
//! a:  put 40, put 25, lock 22, put 10   keeps 40 and 25; a compaction can drop 22 and 10
//! b:  delete 20, put 10                 a compaction can drop 10; only the worker drops 20
//! ```
//!
//! # The worker
//!
//! A round starts when the safe point advances, and covers the regions that the store leads at that time. It skips regions that
//! were clean and have not been written since, because scanning them would read the whole store and wake hibernated regions.
//!
//! The worker submits [`Command::Gc`] to the scheduler like a client, one slice at a time, and pauses after each. A slice is
//! bounded in keys, records and bytes. A region that moves or splits during a round is left to its leader's next round.
//! The slices of a hibernated region are first tried with [`skip_clean_slice`], so that only garbage wakes it.

mod filter;
mod safe_point;
mod scan;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use bytes::Bytes;
use engine::kv;

pub(crate) use self::filter::{Decision, GcFilter};
pub use self::filter::{garbage_filter, install_compaction_filter};
pub use self::safe_point::{SafePoint, SafePoints};
pub(crate) use self::scan::GarbageScan;
pub use self::scan::skip_clean_slice;
use crate::command::{Command, Output};
use crate::error::{Error, Result};
use crate::metrics;

/// The pause after a slice, as a multiple of the slice's duration. GC therefore runs for at most a third of the time.
const SLEEP_FACTOR: u32 = 2;
/// The pause after a transient failure.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum number of retries of one slice. After that, its region is left to the next round.
const FAILURES_MAX: u32 = 5;

/// A region that this store leads.
#[derive(Clone, Debug)]
pub struct LeaderRegion {
    pub ctx: kv::Context,
    /// The region's applied index, which may be slightly stale.
    pub applied: u64,
}

/// An input to the worker.
pub enum Event {
    /// The current safe point and the regions that this store leads. Ignored unless [`Worker::needs_round`] returns true.
    SafePoint {
        safe_point: SafePoints,
        regions: Vec<LeaderRegion>,
    },
    /// The regions that this store leads. Repeats the last round for those that it has missed or abandoned.
    Resume { regions: Vec<LeaderRegion> },
    /// The response to [`Effects::submit`].
    Finished(Result<Output>),
    /// The timer event, due at [`Effects::wake_at`].
    Tick,
}

/// The work that the caller must do after a step.
#[must_use]
#[derive(Debug, Default)]
pub struct Effects {
    /// A command to submit to the scheduler.
    pub submit: Option<(kv::Context, Command)>,
    /// When the next [`Event::Tick`] is due.
    pub wake_at: Option<MonoTime>,
}

/// The worker's cumulative statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Records deleted.
    pub deleted: u64,
    pub regions_done: u64,
    /// Regions that were abandoned because they moved, changed or failed.
    pub regions_skipped: u64,
}

/// The state of a region after a complete scan.
struct Clean {
    /// The version in the region's epoch.
    version: u64,
    /// The applied index before the scan.
    applied: u64,
    /// The region has nothing to collect until the safe point reaches this timestamp or the region is written to.
    due: Ts,
}

impl Clean {
    fn is_still_clean(&self, leader_region: &LeaderRegion, safe_point: Ts) -> bool {
        (self.version, self.applied) == (leader_region.ctx.epoch.version, leader_region.applied) && safe_point < self.due
    }
}

struct Round {
    safe_point: SafePoints,
    regions: VecDeque<LeaderRegion>,
    /// Where the current or next slice begins in the first region.
    from: Bytes,
    failures: u32,
    /// The `due` of [`Clean`] for the scanned part of the first region.
    due: Ts,
}

impl Round {
    fn new(safe_point: SafePoints, regions: VecDeque<LeaderRegion>) -> Round {
        Round {
            safe_point,
            regions,
            from: Bytes::new(),
            failures: 0,
            due: Ts::MAX,
        }
    }
}

enum State {
    Idle,
    /// A slice is in flight.
    Busy {
        round: Round,
        since: MonoTime,
    },
    Sleeping {
        round: Round,
        until: MonoTime,
    },
}

/// The state machine that runs a store's GC rounds.
pub struct Worker {
    state: State,
    done: SafePoints,
    counts: Counts,
    clean: BTreeMap<RegionId, Clean>,
}

impl Default for Worker {
    fn default() -> Worker {
        Worker {
            state: State::Idle,
            done: SafePoints::default(),
            counts: Counts::default(),
            clean: BTreeMap::new(),
        }
    }
}

impl Worker {
    /// Returns true if this safe point would start a round.
    pub fn needs_round(&self, safe_point: &SafePoints) -> bool {
        matches!(self.state, State::Idle) && safe_point.exceeds(&self.done)
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns the safe point up to which the last finished round has collected all keys.
    pub fn done(&self) -> Ts {
        self.done.lowest()
    }

    pub fn step(&mut self, now: MonoTime, event: Event) -> Effects {
        let state = std::mem::replace(&mut self.state, State::Idle);
        let (state, submit) = match (state, event) {
            (State::Idle, Event::SafePoint { safe_point, regions }) if safe_point.exceeds(&self.done) => {
                let regions = self.skip_clean_regions(safe_point.highest(), regions);
                self.submit(now, Round::new(safe_point, regions))
            }
            (State::Idle, Event::Resume { mut regions }) => {
                let scanned_version = |led: &LeaderRegion| self.clean.get(&led.ctx.region).map(|clean| clean.version);
                regions.retain(|led| scanned_version(led) != Some(led.ctx.epoch.version));
                self.submit(now, Round::new(self.done.clone(), regions.into()))
            }
            (State::Busy { round, since }, Event::Finished(result)) => self.on_result(now, round, now.since(since), result),
            (State::Sleeping { round, until }, Event::Tick) if now >= until => self.submit(now, round),
            (state, _) => (state, None),
        };
        let wake_at = match &state {
            State::Sleeping { until, .. } => Some(*until),
            State::Idle | State::Busy { .. } => None,
        };
        self.state = state;
        Effects { submit, wake_at }
    }

    /// Returns the regions that need a scan. Also forgets the regions that this store no longer leads.
    fn skip_clean_regions(&mut self, safe_point: Ts, regions: Vec<LeaderRegion>) -> VecDeque<LeaderRegion> {
        let mut known = std::mem::take(&mut self.clean);
        let mut left = VecDeque::new();
        for leader_region in regions {
            let clean = known.remove(&leader_region.ctx.region);
            match clean.filter(|clean| clean.is_still_clean(&leader_region, safe_point)) {
                Some(clean) => {
                    self.clean.insert(leader_region.ctx.region, clean);
                }
                None => left.push_back(leader_region),
            }
        }
        left
    }

    fn submit(&mut self, now: MonoTime, round: Round) -> (State, Option<(kv::Context, Command)>) {
        let Some(LeaderRegion { ctx, .. }) = round.regions.front().cloned() else {
            self.done = round.safe_point;
            return (State::Idle, None);
        };
        let command = Command::Gc {
            safe_point: round.safe_point.clone(),
            keys: Vec::new(),
            scan: Some(round.from.clone()),
        };
        (State::Busy { round, since: now }, Some((ctx, command)))
    }

    fn on_result(
        &mut self,
        now: MonoTime,
        mut round: Round,
        took: Duration,
        result: Result<Output>,
    ) -> (State, Option<(kv::Context, Command)>) {
        let pause = match result {
            Ok(Output::GcProgress { deleted, next, due }) => {
                self.counts.deleted += deleted;
                metrics::GC_RECORDS.inc_by(deleted);
                round.failures = 0;
                round.due = round.due.min(due);
                match next {
                    Some(next) => round.from = next,
                    None => {
                        self.counts.regions_done += 1;
                        self.clean.extend(next_region(&mut round));
                    }
                }
                took * SLEEP_FACTOR
            }
            Err(error) if is_retryable(&error) && round.failures < FAILURES_MAX => {
                round.failures += 1;
                RETRY_BACKOFF
            }
            Ok(_) | Err(_) => {
                self.counts.regions_skipped += 1;
                next_region(&mut round);
                took * SLEEP_FACTOR
            }
        };
        if pause.is_zero() || round.regions.is_empty() {
            return self.submit(now, round);
        }
        let until = now + pause;
        (State::Sleeping { round, until }, None)
    }
}

/// Removes the first region from the round. The returned state is valid only if the region was scanned to its end.
fn next_region(round: &mut Round) -> Option<(RegionId, Clean)> {
    round.from = Bytes::new();
    round.failures = 0;
    let due = std::mem::replace(&mut round.due, Ts::MAX);
    round.regions.pop_front().map(|leader_region| {
        let clean = Clean {
            version: leader_region.ctx.epoch.version,
            applied: leader_region.applied,
            due,
        };
        (leader_region.ctx.region, clean)
    })
}

/// Returns true if a retry with the same region on this store may succeed.
fn is_retryable(error: &Error) -> bool {
    let Error::Region { source, .. } = error else {
        return matches!(error, Error::Engine(_));
    };
    match source {
        kv::Error::NotLeader { .. }
        | kv::Error::RegionNotFound { .. }
        | kv::Error::EpochNotMatch { .. }
        | kv::Error::KeyNotInRegion { .. }
        | kv::Error::StoreNotMatch { .. }
        | kv::Error::MismatchPeer { .. }
        | kv::Error::EntryTooLarge { .. }
        | kv::Error::FlashbackInProgress { .. }
        | kv::Error::FlashbackNotPrepared { .. }
        | kv::Error::Fenced
        | kv::Error::FenceLost
        | kv::Error::Shutdown => false,
        kv::Error::StaleCommand
        | kv::Error::Busy { .. }
        | kv::Error::NotInitialized { .. }
        | kv::Error::ReadIndexNotReady { .. }
        | kv::Error::DataIsNotReady { .. }
        | kv::Error::Merging { .. }
        | kv::Error::DiskFull { .. }
        | kv::Error::Deadline => true,
    }
}

#[cfg(test)]
mod tests;
