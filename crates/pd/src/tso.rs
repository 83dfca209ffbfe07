//! The timestamp oracle (TSO). A timestamp has 46 bits of Unix milliseconds and an 18-bit counter.
//!
//! # Problem
//!
//! Timestamps must increase strictly across restarts and elections, even if a clock is wrong. A disk write per timestamp would be
//! too slow.
//!
//! # Rule
//!
//! The leader makes a *bound* durable, [`BOUND_AHEAD_MS`] ahead, and issues timestamps from memory only below it. After a restart
//! or an election, the new leader starts at the durable bound. The [time](crate::agreed_time) can move timestamps forward, but never back.
//!
//! # Why it is safe
//!
//! Every issued timestamp is below a bound that was already committed, so a new leader starts above all of them. The oracle
//! calls [`Tso::grant`] only under the leader lease, so the old leader has stopped by then.
//!
//! While the clock is behind, timestamps advance at 7/8 of real time. They must keep advancing, because locks expire by them.
//!
//! # Slow disks
//!
//! A bound that takes [`BOUND_AHEAD_MS`] to commit is out of date by then. A request that must wait is therefore
//! [assigned](Tso::assign) its timestamps at once, under the lease, and gets them when the next bound covers them. For the caller,
//! that is the same as a response that the network has delayed.
//!
//! # Jumps
//!
//! The TSO compares each timestamp's time in the [`ClockMap`](base::ClockMap) with the clock. If they differ, or if the TSO is raised, it notes
//! a [`Jump`], which the next bound makes durable. No request waits for that. But a jump beyond the bound is durable before its
//! first timestamp, and a new leader notes a jump of its own if a smaller one was lost.
//!
//! # Elections
//!
//! Keys expire by timestamps, so a new leader must not skip the time up to the bound. It [pauses](Tso::maybe_pause) until the
//! timestamps would have reached the bound anyway. It reserves no bound meanwhile, so an election during the pause adds nothing.
//!
//! Only a crash needs that pause, and the election has used up most of it. A leader that transfers its leadership or stops says
//! which timestamp is [next](Tso::next_ms).
//!
//! # Example
//!
//! 1. At 10,000 ms, A commits the bound 12,000 and issues `(10_000, 0)`.
//! 2. A crashes, and B is elected at 11,500 ms.
//! 3. At 12,000 ms, B commits the bound 14,000, and issues `(12_000, 0)`.

use std::time::Duration;

use base::clock_map::{Jump, JumpCause, STEP_CLOCK_MS, STEP_TS_MS};
use base::{MonoTime, Ts, WallTime};
use proto::ferrite_clock;
use proto::ferrite_pd::ReserveTso;

use crate::Error;

/// How far ahead of the last timestamp the bound is reserved. Also about the longest pause after a crash.
pub const BOUND_AHEAD_MS: u64 = 2_000;
/// The bound is renewed when less than this is left, so that requests do not wait for a slow disk.
const BOUND_LEFT_MIN_MS: u64 = BOUND_AHEAD_MS / 2;
/// The number of timestamps in one millisecond, which also limits a batch.
pub const BATCH_MAX: u32 = 1 << Ts::LOGICAL_BITS;
/// The TSO cannot be raised beyond the year 2527, so that timestamps always fit the signed integers of clients.
const RAISE_MAX_MS: u64 = 1 << 44;
/// The time that a recovery of PD skips. Timestamps may be ahead of a clock that was set back, and the surviving member may have
/// missed the latest bounds.
pub(crate) const RECOVERY_SKIP_MS: u64 = 3_600_000;
/// A greater difference between a timestamp's mapped time and the clock is a jump.
const DRIFT_MS_MAX: u64 = 100;
/// While this many jumps wait for the log, further drift is not noted and raises are rejected.
const UNRECORDED_MAX: usize = 16;
/// The longest pause, which matters if the clock was set back. It covers the time that one election skips.
const PAUSE_MS_MAX: u64 = 3_500;
const _: () = assert!(PAUSE_MS_MAX * STEP_TS_MS > BOUND_AHEAD_MS * STEP_CLOCK_MS);

/// Issues timestamps. It does no I/O: the caller passes in the time and makes the bound durable.
#[derive(Debug)]
pub struct Tso {
    /// The next timestamp is at or above this millisecond and counter.
    physical_ms: u64,
    logical: u64,
    /// The time up to which `physical_ms` has been advanced.
    followed: Option<MonoTime>,
    /// The durable bound. All timestamps are below it.
    bound_ms: u64,
    /// The highest requested bound. It is above `bound_ms` while a request is in flight.
    asked_ms: u64,
    /// The jump that maps the next timestamp.
    last_jump: Option<Jump>,
    /// The jumps that are not durable yet, in ascending order.
    unrecorded: Vec<Jump>,
    /// No timestamp is issued before this time, and no bound is reserved until one is requested after it.
    paused_until: Option<MonoTime>,
}

impl Tso {
    /// Starts at the durable bound, at or above which no timestamp was issued. `jumps` are the durable ones.
    pub fn new(bound_ms: u64, jumps: &[Jump]) -> Tso {
        // Not zero: a timestamp of zero means "none" on the wire.
        Tso {
            physical_ms: bound_ms.max(1),
            logical: 0,
            followed: None,
            bound_ms,
            asked_ms: bound_ms,
            last_jump: jumps.last().copied(),
            unrecorded: Vec::new(),
            paused_until: None,
        }
    }

    /// Delays the first timestamp until its time has come. A new leader calls this or [`Tso::resume_at`] once.
    pub fn maybe_pause(&mut self, now: MonoTime, wall: WallTime) {
        let lead_ms = |ms: u64| ms.saturating_sub(wall.0);
        let mut pause_ms = lead_ms(self.mapped_ms()).min(PAUSE_MS_MAX);
        // Such a jump can come from a leader whose time was further behind, and then predicts too early a time.
        if self.last_jump.is_some_and(|jump| jump.cause == JumpCause::Clock) {
            pause_ms = pause_ms.max(lead_ms(self.physical_ms).min(BOUND_AHEAD_MS));
        }
        self.paused_until = (pause_ms > 0).then(|| now + Duration::from_millis(pause_ms));
    }

    /// Continues after the previous leader, which has ended with this [`Tso::next_ms`].
    pub fn resume_at(&mut self, next_ms: u64) {
        self.physical_ms = self.physical_ms.min(next_ms);
    }

    /// Returns a millisecond above all timestamps so far, including those of earlier leaders.
    pub fn next_ms(&self) -> u64 {
        self.physical_ms + 1
    }

    /// Issues `count` timestamps of one millisecond, and returns the last, as the wire protocol does. `count` must be in
    /// `1..=BATCH_MAX`. Returns `None` during a pause, or if a higher bound is needed first: see [`Tso::take_due_bound`].
    pub fn grant(&mut self, now: MonoTime, wall: WallTime, count: u32) -> Option<Ts> {
        self.take_below(self.bound_ms, now, wall, count)
    }

    /// Like [`Tso::grant`], but ignores the bound. The caller must withhold the timestamps until [`Tso::covers`] holds.
    pub fn assign(&mut self, now: MonoTime, wall: WallTime, count: u32) -> Option<Ts> {
        self.take_below(u64::MAX, now, wall, count)
    }

    /// Returns true if `ts` is below the durable bound.
    pub fn covers(&self, ts: Ts) -> bool {
        ts.physical_ms() < self.bound_ms
    }

    fn take_below(&mut self, limit_ms: u64, now: MonoTime, wall: WallTime, count: u32) -> Option<Ts> {
        assert!((1..=BATCH_MAX).contains(&count), "batch of {count} timestamps");
        if self.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        self.paused_until = None;
        self.follow(now, wall);
        if self.logical + u64::from(count) > u64::from(BATCH_MAX) {
            self.physical_ms += 1;
            self.logical = 0;
        }
        if self.physical_ms >= limit_ms {
            return None;
        }
        self.logical += u64::from(count);
        Some(Ts::compose(self.physical_ms, self.logical - 1))
    }

    /// Skips all timestamps up to `above`, and ends a pause. This is durable once the next one has been granted.
    pub fn raise(&mut self, now: MonoTime, wall: WallTime, above: Ts) -> Result<(), Error> {
        let above_ms = above.0 >> Ts::LOGICAL_BITS;
        if above_ms >= RAISE_MAX_MS {
            let reason = format!("timestamp {above} is too far in the future");
            return Err(Error::Invalid { reason });
        }
        if self.unrecorded.len() >= UNRECORDED_MAX {
            return Err(Error::Busy);
        }
        self.paused_until = None;
        self.follow(now, wall);
        if above_ms >= self.physical_ms {
            let from_ms = self.physical_ms + 1;
            (self.physical_ms, self.logical) = (above_ms + 1, 0);
            self.note_jump(from_ms, wall, JumpCause::Raise);
        }
        Ok(())
    }

    /// Returns the next bound to persist, if one is due and none is in flight. The caller persists [`Tso::unrecorded`] with it,
    /// and then calls [`Tso::on_bound`] and [`Tso::on_recorded`].
    pub fn take_due_bound(&mut self) -> Option<u64> {
        let is_in_flight = self.asked_ms > self.bound_ms;
        let is_due = self.bound_ms < self.physical_ms + BOUND_LEFT_MIN_MS || !self.unrecorded.is_empty();
        if is_in_flight || !is_due || self.paused_until.is_some() {
            return None;
        }
        self.asked_ms = (self.physical_ms + BOUND_AHEAD_MS).max(self.bound_ms + 1);
        Some(self.asked_ms)
    }

    /// The jumps that are not durable yet.
    pub fn unrecorded(&self) -> &[Jump] {
        &self.unrecorded
    }

    /// Records that `jumps` are durable.
    pub fn on_recorded(&mut self, jumps: &[Jump]) {
        self.unrecorded.retain(|jump| !jumps.contains(jump));
    }

    /// Forgets the bound in flight, which may be lost, so that [`Tso::take_due_bound`] returns a new one.
    pub fn forget_bound_in_flight(&mut self) {
        self.asked_ms = self.bound_ms;
    }

    /// Records that `bound_ms` is durable.
    pub fn on_bound(&mut self, bound_ms: u64) {
        self.bound_ms = self.bound_ms.max(bound_ms);
        self.asked_ms = self.asked_ms.max(self.bound_ms);
    }

    /// Advances with the clocks, and notes a jump if the last one no longer predicts the result.
    fn follow(&mut self, now: MonoTime, wall: WallTime) {
        let unused_ms = self.physical_ms + 1;
        self.advance(now, wall);
        let physical_ms = self.physical_ms;
        if self.mapped_ms().abs_diff(wall.0) > DRIFT_MS_MAX && self.unrecorded.len() < UNRECORDED_MAX {
            self.note_jump(unused_ms.min(physical_ms), wall, JumpCause::Clock);
        }
    }

    /// Returns the time that the last jump predicts for the next timestamp.
    fn mapped_ms(&self) -> u64 {
        self.last_jump
            .map_or(self.physical_ms, |jump| jump.time_of_ms(self.physical_ms).0)
    }

    fn note_jump(&mut self, from_ms: u64, time: WallTime, cause: JumpCause) {
        let jump = Jump {
            from_ms,
            to_ms: self.physical_ms,
            time,
            cause,
        };
        self.last_jump = Some(jump);
        self.unrecorded.push(jump);
    }

    fn advance(&mut self, now: MonoTime, wall: WallTime) {
        let followed = *self.followed.get_or_insert(now);
        // Advance at 7/8 of real time, so that the wall clock eventually catches up.
        let steps = now.since(followed).as_millis() as u64 / STEP_CLOCK_MS;
        let passed = self.physical_ms + STEP_TS_MS * steps;
        if wall.0 > passed {
            (self.physical_ms, self.logical) = (wall.0, 0);
            self.followed = Some(now);
        } else if steps > 0 {
            (self.physical_ms, self.logical) = (passed, 0);
            self.followed = Some(followed + Duration::from_millis(STEP_CLOCK_MS * steps));
        }
    }
}

/// Returns the durable bound once `command` is applied to `bound_ms`.
pub fn bound_after(bound_ms: u64, command: &ReserveTso) -> u64 {
    if command.is_final {
        bound_ms.min(command.bound_ms)
    } else {
        bound_ms.max(command.bound_ms)
    }
}

/// Converts jumps to their stored form.
pub fn encode_jumps(jumps: &[Jump]) -> Vec<ferrite_clock::Jump> {
    let encode = |jump: &Jump| ferrite_clock::Jump {
        from_ms: jump.from_ms,
        to_ms: jump.to_ms,
        time_ms: jump.time.0,
        cause: jump.cause as i32,
    };
    jumps.iter().map(encode).collect()
}

/// Converts jumps from their stored form. [`ClockMap::new`](base::ClockMap::new) validates them.
pub fn decode_jumps(jumps: &[ferrite_clock::Jump]) -> Vec<Jump> {
    let decode = |jump: &ferrite_clock::Jump| Jump {
        from_ms: jump.from_ms,
        to_ms: jump.to_ms,
        time: WallTime(jump.time_ms),
        cause: jump.cause.into(),
    };
    jumps.iter().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: MonoTime = MonoTime(1_000_000_000);

    fn must_grant(tso: &mut Tso, wall: u64, count: u32) -> Ts {
        must_grant_at(START, tso, wall, count)
    }

    /// Issues timestamps, making each bound durable immediately.
    fn must_grant_at(now: MonoTime, tso: &mut Tso, wall: u64, count: u32) -> Ts {
        loop {
            let granted = tso.grant(now, WallTime(wall), count);
            if let Some(bound) = tso.take_due_bound() {
                tso.on_bound(bound);
            }
            if let Some(ts) = granted {
                return ts;
            }
        }
    }

    #[test]
    fn no_timestamp_is_issued_before_a_bound_is_durable() {
        let mut tso = Tso::new(0, &[]);
        assert_eq!(tso.grant(START, WallTime(5_000), 1), None);
        let bound = tso.take_due_bound().expect("a first bound");
        assert_eq!(bound, 5_000 + BOUND_AHEAD_MS);
        assert_eq!(tso.take_due_bound(), None, "one request for a bound at a time");
        assert_eq!(tso.grant(START, WallTime(5_000), 1), None);
        tso.on_bound(bound);
        assert_eq!(tso.grant(START, WallTime(5_000), 1), Some(Ts::compose(5_000, 0)));
    }

    #[test]
    fn a_batch_returns_its_last_timestamp_and_spills_into_the_next_millisecond() {
        let mut tso = Tso::new(0, &[]);
        assert_eq!(must_grant(&mut tso, 100, 64), Ts::compose(100, 63));
        assert_eq!(
            must_grant(&mut tso, 100, BATCH_MAX - 64),
            Ts::compose(100, u64::from(BATCH_MAX) - 1)
        );
        assert_eq!(
            must_grant(&mut tso, 100, BATCH_MAX),
            Ts::compose(101, u64::from(BATCH_MAX) - 1)
        );
        assert_eq!(must_grant(&mut tso, 100, 1), Ts::compose(102, 0));
        assert_eq!(must_grant(&mut tso, 102, 1), Ts::compose(102, 1));
    }

    #[test]
    fn a_clock_set_back_is_ignored_until_it_catches_up() {
        let mut tso = Tso::new(0, &[]);
        let before = must_grant(&mut tso, 3_600_000, 1);
        let after = must_grant(&mut tso, 0, 1);
        assert_eq!((before, after), (Ts::compose(3_600_000, 0), Ts::compose(3_600_000, 1)));
        assert_eq!(must_grant(&mut tso, 3_600_001, 1), Ts::compose(3_600_001, 0));
    }

    /// Otherwise the lock of a dead client would last for as long as the clock was set back.
    #[test]
    fn timestamps_advance_while_a_clock_set_back_catches_up() {
        let mut tso = Tso::new(0, &[]);
        must_grant(&mut tso, 3_600_000, 1);
        let after = |ms| START + Duration::from_millis(ms);
        for (passed, wall, expected) in [
            (800, 0, 3_600_700),
            (807, 7, 3_600_700),
            (8_000, 7_200, 3_607_000),
            (8_001, 3_607_001, 3_607_001),
            (8_009, 3_607_009, 3_607_009),
        ] {
            let ts = must_grant_at(after(passed), &mut tso, wall, 1);
            assert_eq!(ts.physical_ms(), expected, "after {passed} ms");
        }
    }

    #[test]
    fn a_restart_with_the_clock_set_back_starts_at_the_bound() {
        let mut tso = Tso::new(0, &[]);
        let before = must_grant(&mut tso, 3_600_000, 1);
        let mut tso = Tso::new(3_600_000 + BOUND_AHEAD_MS, &[]);
        let after = must_grant(&mut tso, 17, 1);
        assert!(after > before);
        assert_eq!(after.physical_ms(), 3_600_000 + BOUND_AHEAD_MS);
    }

    #[test]
    fn the_bound_is_renewed_while_half_of_it_is_left() {
        let mut tso = Tso::new(0, &[]);
        must_grant(&mut tso, 10_000, 1);
        assert!(tso.grant(START, WallTime(10_900), 1).is_some());
        assert_eq!(tso.take_due_bound(), None);
        assert!(tso.grant(START, WallTime(11_100), 1).is_some());
        assert_eq!(tso.take_due_bound(), Some(11_100 + BOUND_AHEAD_MS));
    }

    #[test]
    fn jumps_that_wait_for_the_log_are_limited() {
        let mut tso = Tso::new(0, &[]);
        for seconds in (900..1000).rev() {
            must_grant(&mut tso, seconds * 1000, 1);
        }
        let waiting = tso.unrecorded().to_vec();
        assert_eq!(waiting.len(), UNRECORDED_MAX);
        assert_eq!(tso.raise(START, WallTime(900_000), Ts(1)), Err(Error::Busy));
        tso.on_recorded(&waiting);
        must_grant(&mut tso, 900_000, 1);
        assert_eq!(tso.unrecorded()[0].time, WallTime(900_000), "the drift is noted late");
    }
}
