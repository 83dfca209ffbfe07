//! Measures whether a lagging store gains on the writes, and slows them if it does not.
//!
//! # Rule
//!
//! The store's *capacity* is the rate of the writes, less the rate at which its lag in the log grows. If it would not catch up
//! within five minutes, twice in a row, the writes to its regions are limited to nine tenths of that capacity. The limit is lower if
//! those five minutes require it, and is corrected after each period.
//!
//! Slowing is bounded, because a slow store must not become a slow cluster:
//!
//! - A store with a slow, hung or full disk slows nobody, and neither does a dead one.
//! - Writes keep a quarter of their rate. If the store takes less than that, they are not slowed at all.
//! - A store slows writes for at most ten minutes in an hour.
//!
//! Snapshots do not count. They advance however fast clients write.
//!
//! # Example
//!
//! Clients write 100 MiB/s, and a lag of 1 GiB grows by 20 MiB/s. The capacity is 80 MiB/s, so the limit is 72 MiB/s. After two
//! minutes the store has caught up, and the limit ends.

use std::time::Duration;

use base::MonoTime;

use super::ReceiverState;
use crate::config::Config;

/// The times are in ticks. Leaders report a lag every ten.
const PERIOD_TICKS: u64 = 50;
const GOAL_TICKS: u64 = 3_000;
const SLOWING_TICKS_MAX: u64 = 6_000;
const HISTORY_TICKS: u64 = 36_000;
/// The consecutive periods after which slowing begins.
const LOSING_PERIODS: u32 = 2;
/// Slowing begins only for a lag of this part of `raft.log-bytes-max`, and ends at this part of that.
const LAG_PART: u64 = 4;
const MARGIN: f64 = 0.1;
const RATE_SHARE_MIN: f64 = 0.25;
/// The weight of the last period in the estimate of the gain.
const GAIN_WEIGHT: f64 = 0.3;

/// The state of the store at a tick.
#[derive(Clone, Copy)]
pub struct Sample {
    pub state: ReceiverState,
    /// Its whole lag, and the part that it gets from the log.
    pub bytes: u64,
    pub log_bytes: u64,
}

#[derive(Default)]
pub struct Pace {
    period: Option<Period>,
    /// The bytes per second by which the whole lag shrinks.
    gain: Option<f64>,
    growing: Duration,
    losing_periods: u32,
    slowing: Option<Slowing>,
    /// The ticks with a limit, and all ticks since the first of them.
    slowed_ticks: u64,
    history_ticks: u64,
}

struct Period {
    start: MonoTime,
    ticks: u64,
    start_bytes: u64,
    written_bytes: u64,
    grown_bytes: i64,
}

#[derive(Clone, Copy)]
struct Slowing {
    /// Writers count their bytes differently from the log, so only the ratio of two limits has a meaning here.
    limit: f64,
    /// The rate of the writes without a limit.
    free_rate: f64,
    ticks: u64,
}

impl Pace {
    pub fn on_written(&mut self, bytes: u64) {
        self.period.iter_mut().for_each(|period| period.written_bytes += bytes);
    }

    /// Counts a change of the lag in the log.
    pub fn on_grown(&mut self, bytes: i64) {
        self.period.iter_mut().for_each(|period| period.grown_bytes += bytes);
    }

    pub fn on_tick(&mut self, now: MonoTime, config: &Config, sample: Sample) {
        self.count_tick();
        let lag_min = config.log_bytes_max.0 / LAG_PART;
        let may_slow =
            sample.state == ReceiverState::Healthy && config.wait_for_slow_followers && self.slowed_ticks < SLOWING_TICKS_MAX;
        self.slowing.take_if(|_| !may_slow || sample.log_bytes < lag_min / LAG_PART);
        if sample.state == ReceiverState::Stalled || sample.bytes == 0 {
            (self.period, self.gain, self.growing, self.losing_periods) = (None, None, Duration::ZERO, 0);
            return;
        }
        if let Some(period) = self.period.take_if(|period| period.ticks >= PERIOD_TICKS) {
            let elapsed = now.since(period.start).max(Duration::from_millis(1));
            let rate = |bytes: f64| bytes / elapsed.as_secs_f64();
            let gain = rate(period.start_bytes as f64 - sample.bytes as f64);
            let gain = self.gain.map_or(gain, |earlier| earlier + GAIN_WEIGHT * (gain - earlier));
            self.gain = Some(gain);
            let is_growing = gain < 0.0 && sample.bytes >= lag_min;
            self.growing = if is_growing { self.growing + elapsed } else { Duration::ZERO };
            if may_slow && (self.slowing.is_some() || sample.log_bytes >= lag_min) {
                let (written, grown) = (rate(period.written_bytes as f64), rate(period.grown_bytes as f64));
                self.adjust(config, written, written - grown, sample.log_bytes as f64);
            } else {
                self.losing_periods = 0;
            }
        }
        let period = self.period.get_or_insert(Period {
            start: now,
            ticks: 0,
            start_bytes: sample.bytes,
            written_bytes: 0,
            grown_bytes: 0,
        });
        period.ticks += 1;
    }

    fn count_tick(&mut self) {
        if let Some(slowing) = &mut self.slowing {
            slowing.ticks += 1;
            self.slowed_ticks += 1;
        }
        self.history_ticks += u64::from(self.slowed_ticks > 0);
        if self.history_ticks >= HISTORY_TICKS {
            (self.slowed_ticks, self.history_ticks) = (0, 0);
        }
    }

    fn adjust(&mut self, config: &Config, written: f64, capacity: f64, lag: f64) {
        let Slowing { limit, free_rate, ticks } = self.slowing.unwrap_or(Slowing {
            limit: written,
            free_rate: written,
            ticks: 0,
        });
        let ticks_left = GOAL_TICKS.saturating_sub(ticks).max(GOAL_TICKS / 10);
        let timely_rate = capacity - lag / (config.tick.0.as_secs_f64() * ticks_left as f64);
        let (rate_min, gaining_rate) = (free_rate * RATE_SHARE_MIN, capacity * (1.0 - MARGIN));
        let is_useful = timely_rate < free_rate && gaining_rate > rate_min && written > 0.0;
        self.losing_periods = if is_useful { self.losing_periods + 1 } else { 0 };
        let target = timely_rate.min(gaining_rate).max(rate_min);
        // Clients may write less than the limit allows, which must not raise it without end.
        let limit = (limit * (target / written).clamp(RATE_SHARE_MIN, 2.0)).min(free_rate / RATE_SHARE_MIN);
        self.slowing = (self.losing_periods >= LOSING_PERIODS).then_some(Slowing { limit, free_rate, ticks });
    }

    /// Returns the bytes per second that this store's leaders may write to the store's regions.
    pub fn limit(&self) -> Option<u64> {
        self.slowing.map(|slowing| (slowing.limit as u64).max(1))
    }

    pub fn seconds_left(&self, bytes: u64) -> Option<u64> {
        let gain = self.gain.filter(|gain| *gain > 0.0)?;
        Some((bytes as f64 / gain).ceil() as u64)
    }

    pub fn growing_seconds(&self) -> u64 {
        self.growing.as_secs()
    }

    /// Returns true if the store has slowed writes within the last hour.
    pub fn has_history(&self) -> bool {
        self.slowed_ticks > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: f64 = (1 << 20) as f64;

    /// A store with a lag of 1 GiB, under clients that would write 100 MiB/s.
    struct Model {
        pace: Pace,
        now: MonoTime,
        lag: f64,
        state: ReceiverState,
        /// What a byte in the log costs under the limit.
        cost: f64,
        slowed_seconds: f64,
        written: f64,
    }

    impl Model {
        fn new() -> Model {
            Model {
                pace: Pace::default(),
                now: MonoTime(0),
                lag: 1024.0 * MIB,
                state: ReceiverState::Healthy,
                cost: 1.0,
                slowed_seconds: 0.0,
                written: 0.0,
            }
        }

        /// Returns the seconds until the store has caught up, if it does within `seconds`.
        fn run(&mut self, capacity_mib: f64, seconds: u32) -> Option<u32> {
            (0..10 * seconds).find(|_| self.tick(capacity_mib)).map(|tick| tick / 10)
        }

        fn tick(&mut self, capacity_mib: f64) -> bool {
            let limit = self.pace.limit().map(|limit| limit as f64 / self.cost);
            let written = limit.unwrap_or(f64::MAX).min(100.0 * MIB) / 10.0;
            let grown = (written - capacity_mib * MIB / 10.0).max(-self.lag);
            (self.lag, self.now) = (self.lag + grown, self.now + Duration::from_millis(100));
            self.slowed_seconds += limit.map_or(0.0, |_| 0.1);
            self.written += written;
            self.pace.on_written(written as u64);
            self.pace.on_grown(grown as i64);
            let (state, bytes) = (self.state, self.lag as u64);
            let sample = Sample {
                state,
                bytes,
                log_bytes: bytes,
            };
            self.pace.on_tick(self.now, &Config::default(), sample);
            self.lag < 4.0 * MIB
        }
    }

    #[test]
    fn a_store_that_gains_fast_enough_slows_nobody_and_knows_its_time() {
        let mut model = Model::new();
        model.run(110.0, 22);
        assert_eq!(model.pace.seconds_left(model.lag as u64), Some(81));
        assert!(model.run(110.0, 82).is_some());
        assert_eq!(model.slowed_seconds, 0.0);
    }

    #[test]
    fn writes_are_slowed_by_little_more_than_a_store_needs() {
        for cost in [0.5, 1.0, 2.0] {
            let mut model = Model { cost, ..Model::new() };
            let seconds = model.run(80.0, 300).expect("it catches up");
            let rate_mib = model.written / MIB / f64::from(seconds);
            assert!((70.0..80.0).contains(&rate_mib), "{rate_mib} MiB/s at a cost of {cost}");
            assert_eq!(model.pace.limit(), None);
        }
    }

    #[test]
    fn a_failed_or_hopeless_store_slows_nobody() {
        use ReceiverState::*;
        for (state, capacity_mib) in [
            (Stalled, 80.0),
            (Slow, 80.0),
            (LacksSpace, 80.0),
            (Healthy, 20.0),
            (Healthy, 0.0),
        ] {
            let mut model = Model { state, ..Model::new() };
            model.run(capacity_mib, 100);
            assert_eq!(model.slowed_seconds, 0.0, "{state:?}");
            assert_eq!(model.pace.growing_seconds() >= 90, state != Stalled);
        }
    }

    #[test]
    fn a_limit_ends_at_once_when_its_store_fails() {
        let mut model = Model::new();
        model.run(80.0, 30);
        assert!(model.pace.limit().is_some());
        model.state = ReceiverState::Stalled;
        model.tick(0.0);
        assert_eq!(model.pace.limit(), None);
    }

    #[test]
    fn a_store_that_is_always_too_slow_slows_writes_for_ten_minutes_in_an_hour() {
        let mut model = Model::new();
        (0..35_000).for_each(|_| _ = model.tick(80.0));
        assert_eq!(model.slowed_seconds.round(), 600.0);
        (0..2_000).for_each(|_| _ = model.tick(80.0));
        assert!(model.pace.limit().is_some());
    }
}
