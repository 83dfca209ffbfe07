//! [`ClockMap`] converts between timestamps and the times on PD's clock.
//!
//! # Problem
//!
//! The physical part of a timestamp is usually the time at which it was issued. But the TSO runs ahead of the clock after an
//! election, a restore or a recovery of PD, and after the clock was set back. It then advances at 7/8 of real time until the
//! clock has caught up, so a lead of one hour lasts for eight.
//!
//! # Rule
//!
//! PD records a [`Jump`] whenever the TSO leaves the course that the previous one predicts. A jump pairs a timestamp with a time,
//! and the TSO's rate gives all later pairs up to the next jump. Downtime needs no jump, unless the TSO was ahead.
//!
//! Both directions are monotonic. If the clock showed a time twice, the time means its *later* occurrence, so that a flashback or
//! a restore to it keeps more writes. The timestamps of the earlier occurrence get the time to which the clock was set back.
//!
//! That rule would let a clock that briefly shows 1970 erase all earlier times. So if the clock is set back and soon steps
//! forward by about as much, it counts as wrong in between, and the map adds the difference.
//!
//! # Example
//!
//! ```
//! use base::clock_map::{ClockMap, Jump, JumpCause};
//! use base::{Ts, WallTime};
//!
//! // At 1,000 ms, a restore raises the TSO to 9,000 ms.
//! let map = ClockMap::new([Jump {
//!     from_ms: 1_000,
//!     to_ms: 9_000,
//!     time: WallTime(1_000),
//!     cause: JumpCause::Raise,
//! }]);
//! assert_eq!(map.ts_at(WallTime(500)), Ts::compose(500, 0));
//! assert_eq!(map.ts_at(WallTime(1_800)), Ts::compose(9_700, 0));
//! assert_eq!(map.time_of(Ts::compose(9_700, 0)), WallTime(1_800));
//! // The clock has caught up at 65,000 ms.
//! assert_eq!(map.ts_at(WallTime(70_000)), Ts::compose(70_000, 0));
//! ```

use std::ops::Range;

use crate::{Ts, WallTime};

/// While the TSO is ahead of the clock, it advances by [`STEP_TS_MS`] in this much real time.
pub const STEP_CLOCK_MS: u64 = 8;
pub const STEP_TS_MS: u64 = 7;
/// Elections and restarts move the TSO by far less than this.
pub const LARGE_JUMP_MS: u64 = 60_000;
/// The most jumps in a map.
pub const JUMPS_MAX: usize = 512;
/// The greatest physical part of a timestamp.
const MS_MAX: u64 = u64::MAX >> Ts::LOGICAL_BITS;

/// Maps timestamps to clock times and back. The default has no jumps, so a timestamp's time is its physical part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockMap {
    /// In ascending order, without overlaps.
    jumps: Vec<Jump>,
    /// One for each jump.
    corrections: Vec<Correction>,
}

/// At `time`, the TSO went to `to_ms`, and skipped the milliseconds from `from_ms` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Jump {
    /// At most `to_ms`. They are equal if nothing was skipped.
    pub from_ms: u64,
    pub to_ms: u64,
    /// At most `to_ms`, because the TSO is never behind the clock.
    pub time: WallTime,
    pub cause: JumpCause,
}

/// Why the TSO jumped. The numbers are those of `ferrite_clock.Cause`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JumpCause {
    /// An election, a restart or a step of the clock.
    Clock = 0,
    /// A restore, a promotion or `reset-ts`.
    Raise = 1,
    /// PD lost most or all of its members. They may have issued some of the skipped timestamps.
    Recovery = 2,
}

/// What later jumps reveal about one jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Correction {
    /// The clock was behind by this much until the next jump.
    behind_ms: u64,
    /// The earliest time of this jump and all later ones. No earlier timestamp has a later time.
    earliest_ms: u64,
}

impl ClockMap {
    /// Builds a map from jumps in any order. Leaves out invalid and repeated ones, and those that overlap an earlier one.
    pub fn new(jumps: impl IntoIterator<Item = Jump>) -> ClockMap {
        ClockMap::default().with(jumps, Ts::default())
    }

    /// Returns this map with more jumps. Above [`JUMPS_MAX`], it forgets first those that apply only to timestamps below
    /// `safe_point`, then the others. In both groups, it forgets the smallest first and breaks last.
    pub fn with(&self, more: impl IntoIterator<Item = Jump>, safe_point: Ts) -> ClockMap {
        let mut jumps: Vec<Jump> = self.jumps.iter().copied().chain(more).filter(Jump::is_valid).collect();
        jumps.sort_unstable();
        jumps.dedup_by(|next, kept| next == kept || next.from_ms < kept.to_ms);
        // This limits the work for oversized input.
        jumps.drain(..jumps.len().saturating_sub(2 * JUMPS_MAX));
        while jumps.len() > JUMPS_MAX {
            jumps.remove(least_needed(&jumps, safe_point));
        }
        let corrections = corrections(&jumps);
        ClockMap { jumps, corrections }
    }

    /// The jumps in ascending order.
    pub fn jumps(&self) -> &[Jump] {
        &self.jumps
    }

    /// Returns the time at which `ts` was issued. A skipped timestamp has the time of its jump.
    pub fn time_of(&self, ts: Ts) -> WallTime {
        self.time_of_ms(ts.physical_ms())
    }

    /// Like [`ClockMap::time_of`], for the physical part of a timestamp.
    pub fn time_of_ms(&self, physical_ms: u64) -> WallTime {
        let next = self.jumps.partition_point(|jump| jump.from_ms <= physical_ms);
        let behind_ms = next.checked_sub(1).map_or(0, |index| self.corrections[index].behind_ms);
        let latest_ms = self.corrections.get(next).map_or(MS_MAX, |later| later.earliest_ms);
        let shown_ms = shown_ms(&self.jumps[..next], physical_ms);
        WallTime(shown_ms.saturating_add(behind_ms).min(latest_ms))
    }

    /// Returns the first timestamp of the millisecond that was current at `time`. If PD was down then, returns one between the
    /// last one before and the first one after. A future time gets the timestamp that it will have without further jumps.
    pub fn ts_at(&self, time: WallTime) -> Ts {
        // Find the first millisecond with a later time.
        let (mut first, mut end) = (0_u64, MS_MAX);
        while first < end {
            let middle = first.midpoint(end);
            if self.time_of_ms(middle) <= time {
                first = middle + 1;
            } else {
                end = middle;
            }
        }
        let exact = first.checked_sub(1).filter(|ms| self.time_of_ms(*ms) == time);
        Ts::compose(exact.unwrap_or(first), 0)
    }
}

impl Jump {
    /// Returns true if the jump is a break in history: a recovery of PD, or a raise by [`LARGE_JUMP_MS`] or more.
    pub fn is_break(&self) -> bool {
        match self.cause {
            JumpCause::Clock => false,
            JumpCause::Raise => self.to_ms.saturating_sub(self.from_ms) >= LARGE_JUMP_MS,
            JumpCause::Recovery => true,
        }
    }

    /// The timestamps that the TSO skipped.
    pub fn skipped(&self) -> Range<Ts> {
        Ts::compose(self.from_ms, 0)..Ts::compose(self.to_ms, 0)
    }

    /// Returns the time at which the TSO reaches `physical_ms` if no other jump follows.
    pub fn time_of_ms(&self, physical_ms: u64) -> WallTime {
        let elapsed_ms = physical_ms.saturating_sub(self.to_ms).saturating_mul(STEP_CLOCK_MS) / STEP_TS_MS;
        WallTime(self.time.0.saturating_add(elapsed_ms).min(physical_ms.max(self.to_ms)))
    }

    fn is_valid(&self) -> bool {
        self.from_ms.max(self.time.0) <= self.to_ms && self.to_ms <= MS_MAX
    }
}

/// A cause of a later release counts as a raise, so that a large jump is still a break.
impl From<i32> for JumpCause {
    fn from(number: i32) -> JumpCause {
        match number {
            0 => JumpCause::Clock,
            2 => JumpCause::Recovery,
            _ => JumpCause::Raise,
        }
    }
}

/// What the clock shows at `physical_ms`, according to the last of `earlier`.
fn shown_ms(earlier: &[Jump], physical_ms: u64) -> u64 {
    earlier.last().map_or(physical_ms, |jump| jump.time_of_ms(physical_ms).0)
}

/// Returns the index of the jump to forget. It is never the last one, which maps the present.
fn least_needed(jumps: &[Jump], safe_point: Ts) -> usize {
    let safe_ms = safe_point.physical_ms();
    let need = |index: &usize| {
        let (jump, next) = (jumps[*index], jumps[*index + 1]);
        let error_ms = shown_ms(&jumps[..*index], jump.to_ms).abs_diff(jump.time.0);
        // TTLs depend on a break for as long as its lead lasts, whatever other jumps follow.
        let has_lead = jump.is_break() && jump.time_of_ms(safe_ms).0 < safe_ms;
        (next.from_ms > safe_ms || has_lead, jump.is_break(), error_ms)
    };
    (0..jumps.len() - 1).min_by_key(need).expect("there are several jumps")
}

fn corrections(jumps: &[Jump]) -> Vec<Correction> {
    // What the clock showed just before each jump.
    let before_ms: Vec<u64> = (0..jumps.len())
        .map(|index| shown_ms(&jumps[..index], jumps[index].from_ms))
        .collect();
    let uncorrected = Correction {
        behind_ms: 0,
        earliest_ms: MS_MAX,
    };
    let mut corrections = vec![uncorrected; jumps.len()];
    for (index, jump) in jumps.iter().enumerate() {
        let back_ms = before_ms[index].saturating_sub(jump.time.0);
        let is_return = |later: &usize| {
            let forward_ms = jumps[*later].time.0.saturating_sub(before_ms[*later]);
            before_ms[*later] < before_ms[index] && forward_ms.abs_diff(back_ms) <= back_ms / 4
        };
        if back_ms >= LARGE_JUMP_MS
            && let Some(end) = (index + 1..jumps.len()).find(is_return)
        {
            corrections[index..end].iter_mut().for_each(|each| each.behind_ms += back_ms);
        }
    }
    let mut earliest_ms = MS_MAX;
    for (jump, correction) in jumps.iter().zip(&mut corrections).rev() {
        earliest_ms = earliest_ms.min(jump.time.0 + correction.behind_ms);
        correction.earliest_ms = earliest_ms;
    }
    corrections
}

#[cfg(test)]
mod tests;
