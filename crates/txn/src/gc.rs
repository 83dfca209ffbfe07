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
//! A round starts when the safe point advances, and covers the regions that the store leads at that time. It skips a region that
//! was clean and has not been written since. In the others, the engine's summaries decide what it reads (`plan`).
//!
//! The worker alternates between a step of a [`Search`], which only reads, and a [`Command::Gc`] for the keys that the step has
//! found. So only garbage wakes a hibernated region. Each step is bounded, and the worker pauses after it. A region that moves or
//! splits during a round is left to its leader's next round.

mod filter;
mod plan;
mod safe_point;
mod scan;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use engine::kv;

pub(crate) use self::filter::{Decision, GcFilter};
pub use self::filter::{garbage_filter, install_compaction_filter};
use self::plan::Searched;
pub use self::safe_point::{SafePoint, SafePoints};
pub use self::scan::Search;
use crate::command::{Command, Output};
use crate::error::{Error, Result};
use crate::metrics;

/// The pause after a step, as a multiple of the step's duration. GC therefore runs for at most a third of the time.
const SLEEP_FACTOR: u32 = 2;
/// The pause after a transient failure.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum number of retries of one step. After that, its region is left to the next round.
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
    /// The result of [`Work::Search`].
    Searched(Result<Search>),
    /// The result of [`Work::Collect`].
    Collected(Result<Output>),
    /// The timer event, due at [`Effects::wake_at`].
    Tick,
}

/// The work that the caller must do after a step.
#[must_use]
#[derive(Debug, Default)]
pub struct Effects {
    pub work: Option<(kv::Context, Work)>,
    /// When the next [`Event::Tick`] is due.
    pub wake_at: Option<MonoTime>,
}

/// One step in a region.
#[derive(Debug, PartialEq)]
pub enum Work {
    /// Run [`Search::step`] on a snapshot of the region.
    Search(Search),
    /// Submit the command to the scheduler.
    Collect(Command),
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

/// The state of a region after a complete search.
struct Clean {
    /// The version in the region's epoch.
    version: u64,
    /// The applied index before the search. `None` once a round has found that the region needs another.
    applied: Option<u64>,
    searched: Searched,
}

struct Round {
    safe_point: SafePoints,
    regions: VecDeque<LeaderRegion>,
    /// The search of the first region, once it has begun.
    search: Option<Search>,
    failures: u32,
}

impl Round {
    fn new(safe_point: SafePoints, regions: VecDeque<LeaderRegion>) -> Round {
        Round {
            safe_point,
            regions,
            search: None,
            failures: 0,
        }
    }

    /// Removes the first region, and returns it with its search.
    fn next_region(&mut self) -> Option<(LeaderRegion, Search)> {
        self.failures = 0;
        self.regions.pop_front().zip(self.search.take())
    }
}

enum State {
    Idle,
    /// A step is in flight.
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
        let (state, work) = match (state, event) {
            (State::Idle, Event::SafePoint { safe_point, regions }) if safe_point.exceeds(&self.done) => {
                let regions = self.skip_clean_regions(&safe_point, regions);
                self.proceed(now, Round::new(safe_point, regions))
            }
            (State::Idle, Event::Resume { mut regions }) => {
                regions.retain(|led| self.needs_search(led));
                self.proceed(now, Round::new(self.done.clone(), regions.into()))
            }
            (State::Busy { mut round, since }, Event::Searched(result)) => {
                let result = result.map(|search| round.search = Some(search));
                self.on_result(now, round, now.since(since), result)
            }
            (State::Busy { mut round, since }, Event::Collected(result)) => {
                let result = result.map(|output| self.on_collected(&mut round, output));
                self.on_result(now, round, now.since(since), result)
            }
            (State::Sleeping { round, until }, Event::Tick) if now >= until => self.proceed(now, round),
            (state, _) => (state, None),
        };
        let wake_at = match &state {
            State::Sleeping { until, .. } => Some(*until),
            State::Idle | State::Busy { .. } => None,
        };
        self.state = state;
        Effects { work, wake_at }
    }

    fn last_search(&self, led: &LeaderRegion) -> Option<&Clean> {
        self.clean
            .get(&led.ctx.region)
            .filter(|clean| clean.version == led.ctx.epoch.version)
    }

    fn needs_search(&self, led: &LeaderRegion) -> bool {
        self.last_search(led).is_none_or(|clean| clean.applied.is_none())
    }

    /// Returns the regions that need a search. Also forgets the regions that this store no longer leads.
    fn skip_clean_regions(&mut self, safe_point: &SafePoints, mut regions: Vec<LeaderRegion>) -> VecDeque<LeaderRegion> {
        let mut known = std::mem::take(&mut self.clean);
        for led in &regions {
            if let Some(mut clean) = known.remove(&led.ctx.region) {
                if clean.applied != Some(led.applied) || clean.searched.is_due(safe_point) {
                    clean.applied = None;
                }
                self.clean.insert(led.ctx.region, clean);
            }
        }
        regions.retain(|led| self.needs_search(led));
        regions.into()
    }

    fn proceed(&mut self, now: MonoTime, mut round: Round) -> (State, Option<(kv::Context, Work)>) {
        let Some(led) = round.regions.front().cloned() else {
            self.done = round.safe_point;
            return (State::Idle, None);
        };
        let search = round.search.get_or_insert_with(|| {
            let searched = self.last_search(&led).map(|clean| clean.searched.clone());
            Search::new(round.safe_point.clone(), searched.unwrap_or_default())
        });
        let work = if search.keys.is_empty() {
            Work::Search(search.clone())
        } else {
            let (safe_point, keys) = (search.safe_point.clone(), search.keys.clone());
            Work::Collect(Command::Gc { safe_point, keys })
        };
        (State::Busy { round, since: now }, Some((led.ctx, work)))
    }

    fn on_collected(&mut self, round: &mut Round, output: Output) {
        let (Output::GcProgress { deleted, keys_done }, Some(search)) = (output, &mut round.search) else {
            unreachable!("the worker submits only GC commands, for the keys of a search");
        };
        self.counts.deleted += deleted;
        metrics::GC_RECORDS.inc_by(deleted);
        search.keys.drain(..keys_done);
    }

    fn on_result(
        &mut self,
        now: MonoTime,
        mut round: Round,
        took: Duration,
        result: Result<()>,
    ) -> (State, Option<(kv::Context, Work)>) {
        let pause = match result {
            Ok(()) => {
                round.failures = 0;
                if round.search.as_ref().is_some_and(Search::is_done)
                    && let Some((led, search)) = round.next_region()
                {
                    let clean = Clean {
                        version: led.ctx.epoch.version,
                        applied: Some(led.applied),
                        searched: search.searched,
                    };
                    self.clean.insert(led.ctx.region, clean);
                    self.counts.regions_done += 1;
                }
                took * SLEEP_FACTOR
            }
            Err(error) if is_retryable(&error) && round.failures < FAILURES_MAX => {
                round.failures += 1;
                RETRY_BACKOFF
            }
            Err(_) => {
                self.counts.regions_skipped += 1;
                round.next_region();
                took * SLEEP_FACTOR
            }
        };
        if pause.is_zero() || round.regions.is_empty() {
            return self.proceed(now, round);
        }
        let until = now + pause;
        (State::Sleeping { round, until }, None)
    }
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
        | kv::Error::Closed(_)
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
