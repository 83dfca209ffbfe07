//! The backoff policy. It reads no clock: the caller passes the time.

use std::time::Duration;

use base::MonoTime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The reason for a retry. Each cause has its own exponential backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The cached region is stale.
    Stale,
    /// The region has no leader.
    Election,
    /// The store is overloaded.
    Busy,
    /// The store or PD does not answer.
    Unreachable,
    /// Another transaction's lock is in the way.
    Locked,
}

impl Cause {
    pub const COUNT: usize = 5;
    pub const ALL: [Cause; Cause::COUNT] = [Cause::Stale, Cause::Election, Cause::Busy, Cause::Unreachable, Cause::Locked];

    /// Returns the label value used in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Cause::Stale => "stale",
            Cause::Election => "election",
            Cause::Busy => "busy",
            Cause::Unreachable => "unreachable",
            Cause::Locked => "locked",
        }
    }

    /// Returns the initial and maximum backoff in milliseconds.
    const fn waits(self) -> (u64, u64) {
        match self {
            Cause::Stale => (2, 200),
            Cause::Election => (10, 200),
            Cause::Busy => (50, 1000),
            Cause::Unreachable => (10, 300),
            Cause::Locked => (2, 100),
        }
    }
}

/// The retry state of one call.
pub struct Retry {
    /// No retry starts after this time.
    pub deadline: MonoTime,
    /// The number of attempts so far.
    pub attempts: u32,
    waited: [u32; Cause::COUNT],
    /// The number of consecutive retries without a backoff.
    immediate_retries: u32,
    random: SmallRng,
}

/// Stores can redirect to each other in a cycle while leadership moves. The client backs off after this many consecutive hints.
const IMMEDIATE_RETRIES_MAX: u32 = 3;

impl Retry {
    pub fn new(deadline: MonoTime, seed: u64) -> Retry {
        Retry {
            deadline,
            attempts: 0,
            waited: [0; Cause::COUNT],
            immediate_retries: 0,
            random: SmallRng::seed_from_u64(seed),
        }
    }

    /// Copies this state with a new random seed.
    pub fn fork(&self, seed: u64) -> Retry {
        let random = SmallRng::seed_from_u64(seed);
        Retry { random, ..*self }
    }

    /// Returns a random number below `count`, or zero if `count` is zero.
    pub fn draw(&mut self, count: usize) -> usize {
        if count == 0 { 0 } else { self.random.random_range(0..count) }
    }

    /// Returns the delay before a retry with updated routing, or `None` if the deadline comes first.
    pub fn again(&mut self, now: MonoTime) -> Option<Duration> {
        self.immediate_retries += 1;
        if self.immediate_retries > IMMEDIATE_RETRIES_MAX {
            return self.pause(now, Cause::Stale, 0);
        }
        (now < self.deadline).then_some(Duration::ZERO)
    }

    /// Returns a backoff of at least `millis_min` milliseconds, or `None` if the deadline comes first.
    /// Jitter picks between half and all of the cause's backoff, so that clients do not retry together.
    pub fn pause(&mut self, now: MonoTime, cause: Cause, millis_min: u64) -> Option<Duration> {
        self.immediate_retries = 0;
        let (first, longest) = cause.waits();
        let times = &mut self.waited[cause as usize];
        let full = first.checked_shl(*times).unwrap_or(longest).min(longest);
        *times = (*times + 1).min(32);
        let micros = full * 1000;
        let jittered = self.random.random_range(micros / 2..=micros);
        let wait = Duration::from_micros(jittered.max(millis_min.saturating_mul(1000)));
        (now + wait < self.deadline).then_some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: MonoTime = MonoTime(1_000_000_000);

    fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn waits_double_up_to_the_longest() {
        let mut retry = Retry::new(START + millis(1_000_000), 7);
        for expected in [10, 20, 40, 80, 160, 200, 200, 200] {
            let wait = retry.pause(START, Cause::Election, 0).expect("far from the deadline");
            assert!(
                wait >= millis(expected) / 2 && wait <= millis(expected),
                "{wait:?} for {expected} ms"
            );
        }
        let other = retry.pause(START, Cause::Stale, 0).expect("far from the deadline");
        assert!(other <= millis(2), "causes wait apart: {other:?}");
    }

    #[test]
    fn waits_differ_by_seed_and_repeat_with_it() {
        let waits = |seed| {
            let mut retry = Retry::new(START + millis(1_000_000), seed);
            (0..8).map(|_| retry.pause(START, Cause::Busy, 0)).collect::<Vec<_>>()
        };
        assert_eq!(waits(1), waits(1));
        assert_ne!(waits(1), waits(2));
    }

    #[test]
    fn never_beyond_the_deadline() {
        let mut retry = Retry::new(START + millis(100), 7);
        assert!(retry.pause(START, Cause::Busy, 0).is_some());
        assert_eq!(
            retry.pause(START, Cause::Busy, 200),
            None,
            "the store suggests a longer wait than the deadline allows"
        );
        assert_eq!(retry.pause(START, Cause::Busy, u64::MAX), None, "or than there is");
        assert_eq!(retry.pause(START + millis(99), Cause::Election, 5), None);
        assert_eq!(retry.again(START + millis(100)), None);
    }

    #[test]
    fn cyclic_hints_back_off() {
        let mut retry = Retry::new(START + millis(10_000), 7);
        let waits: Vec<_> = (0..4).map(|_| retry.again(START).expect("far from the deadline")).collect();
        assert_eq!(waits[..3], [Duration::ZERO; 3]);
        assert!(waits[3] > Duration::ZERO);
        assert_eq!(retry.again(START), Some(Duration::ZERO), "a wait resets the count");
    }

    #[test]
    fn hundreds_of_tries_do_not_overflow() {
        let mut retry = Retry::new(START + millis(10_000), 7);
        for _ in 0..300 {
            assert!(retry.pause(START, Cause::Unreachable, 0).expect("far from the deadline") <= millis(300));
        }
    }
}
