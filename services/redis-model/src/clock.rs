//! The cluster's time, by which keys expire.
//!
//! **Problem.** Every proxy deletes expired keys, so one proxy with a wrong clock could delete those of all. A timestamp is no
//! substitute for a clock: it is ahead by an hour after a recovery of PD, and a read of one key takes none.
//!
//! **Rule.** A proxy measures time with its monotonic clock, from an origin that it checks against PD's clock before each sweep.
//! It moves the origin only if the two disagree, so time does not jitter. It takes the origin from its own wall clock if that
//! agrees with PD's, because synchronized hosts are closer to each other than a reading is exact.

use std::sync::atomic::{AtomicU64, Ordering};

use base::{MonoTime, WallTime};

/// PD converts a timestamp to its time with an error of up to 100 ms, and TiKV's PD advances timestamps every 50 ms.
const TOLERANCE_MS: u64 = 150;
/// A slower response does not widen the range in which the proxy's wall clock counts as right.
const ROUND_TRIP_MS_MAX: u64 = 1000;
const NANOS_PER_MS: u64 = 1_000_000;

/// The time that PD's clock showed at some moment between `asked` and `answered`.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub time: WallTime,
    pub asked: MonoTime,
    pub answered: MonoTime,
    /// The proxy's wall clock at `answered`.
    pub local: WallTime,
}

#[derive(Default)]
pub(crate) struct Clock {
    /// The Unix nanoseconds at which the monotonic clock showed 0. It is 0 before the first reading.
    origin: AtomicU64,
}

impl Clock {
    pub fn is_set(&self) -> bool {
        self.origin.load(Ordering::Relaxed) != 0
    }

    /// Returns Unix milliseconds. Before the first reading, they are those of the proxy's wall clock.
    pub fn now_ms(&self) -> u64 {
        self.at(MonoTime::now()).unwrap_or_else(|| WallTime::now().0)
    }

    /// Returns how far the proxy's wall clock is ahead.
    pub fn skew_ms(&self) -> i64 {
        WallTime::now().0 as i64 - self.now_ms() as i64
    }

    pub fn set(&self, reading: Reading) {
        let round_trip_ms = reading.answered.since(reading.asked).as_millis() as u64;
        let earliest_ms = reading.time.0.saturating_sub(TOLERANCE_MS);
        let agrees = |ms: u64, late_ms: u64| (earliest_ms..=reading.time.0 + TOLERANCE_MS + late_ms).contains(&ms);
        if self.at(reading.answered).is_some_and(|ms| agrees(ms, round_trip_ms)) {
            return;
        }
        let is_local_right = agrees(reading.local.0, round_trip_ms.min(ROUND_TRIP_MS_MAX));
        let time = if is_local_right { reading.local } else { reading.time };
        let origin = time.0.saturating_mul(NANOS_PER_MS).saturating_sub(reading.answered.0);
        self.origin.store(origin.max(1), Ordering::Relaxed);
    }

    fn at(&self, now: MonoTime) -> Option<u64> {
        let origin = self.origin.load(Ordering::Relaxed);
        (origin != 0).then(|| origin.saturating_add(now.0) / NANOS_PER_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: u64 = 3_600_000;

    /// Sets the clock from a reading that ends at `elapsed_ms`, and returns its time then. Times are relative to [`START_MS`].
    fn set(clock: &Clock, elapsed_ms: u64, round_trip_ms: u64, cluster_ms: u64, local_ms: u64) -> u64 {
        let answered = MonoTime(elapsed_ms * NANOS_PER_MS);
        clock.set(Reading {
            time: WallTime(START_MS + cluster_ms),
            asked: MonoTime((elapsed_ms - round_trip_ms) * NANOS_PER_MS),
            answered,
            local: WallTime(START_MS + local_ms),
        });
        clock.at(answered).expect("is set") - START_MS
    }

    #[test]
    fn the_local_clock_counts_only_if_it_agrees_with_the_cluster() {
        assert_eq!(set(&Clock::default(), 10, 5, 1000, 1004), 1004);
        assert_eq!(set(&Clock::default(), 10, 5, 1000, 2 * HOUR_MS), 1000);
        assert_eq!(set(&Clock::default(), 10, 5, 2 * HOUR_MS, 1000), 2 * HOUR_MS);
        assert_eq!(set(&Clock::default(), 30_000, 30_000, 1000, 21_000), 1000);
    }

    #[test]
    fn time_is_steady_until_the_clusters_clock_steps() {
        let clock = Clock::default();
        assert_eq!(set(&clock, 1000, 1, 1000, 1000), 1000);
        assert_eq!(set(&clock, 2000, 1, 1950, HOUR_MS), 2000);
        assert_eq!(set(&clock, 9000, 5000, 4000, HOUR_MS), 9000);
        assert_eq!(set(&clock, 10_000, 1, 500, HOUR_MS), 500);
    }
}
