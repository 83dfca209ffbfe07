//! Limits the rate of Raft snapshot transfers, so that they leave bandwidth for other traffic.
//!
//! The Raft log is the most sensitive, because it shares the disk and every write waits for it. The rate therefore adapts to the
//! latency of log writes, as TCP's adapts to packet loss: additive increase, multiplicative decrease (Chiu and Jain, 1989).

use std::time::Duration;

use base::token_bucket::{Limit, TokenBucket, nanos};
use base::{ByteSize, MonoTime};
use parking_lot::Mutex;

/// Idle time allows no burst, and a part keeps the rate at which it was reserved.
const LIMIT: Limit = Limit::of_time(Duration::ZERO);

/// The cumulative count and duration of Raft log writes.
type LogWrites = (u64, Duration);

/// A rate limiter that concurrent transfers share.
pub struct RateLimiter(Mutex<State>);

struct State {
    rate: Rate,
    bucket: TokenBucket,
}

impl RateLimiter {
    /// Creates a limiter that never exceeds `rate_max` bytes per second.
    pub fn new(rate_max: ByteSize) -> RateLimiter {
        assert!(rate_max.0 > 0, "the snapshot rate must be positive");
        RateLimiter(Mutex::new(State {
            rate: Rate::new(rate_max.0),
            bucket: TokenBucket::default(),
        }))
    }

    /// Changes the maximum rate, also for the transfers in progress.
    pub fn set_max(&self, rate_max: ByteSize) {
        assert!(rate_max.0 > 0, "the snapshot rate must be positive");
        let rate = &mut self.0.lock().rate;
        (rate.max, rate.bytes_per_second) = (rate_max.0, rate.bytes_per_second.min(rate_max.0));
    }

    /// Waits until `bytes` more may be transferred.
    pub async fn acquire(&self, bytes: u64) {
        let wait = self.wait(MonoTime::now(), raftstore::log_writes(), bytes);
        tokio::time::sleep(wait).await;
    }

    /// Reserves `bytes` and returns how long after `now` they may be transferred. Call it once for each part.
    fn wait(&self, now: MonoTime, log_writes: LogWrites, bytes: u64) -> Duration {
        let mut state = self.0.lock();
        state.rate.adjust(now, log_writes);
        let cost = Duration::from_secs_f64(bytes as f64 / state.rate.bytes_per_second as f64);
        let wait = state.bucket.reserve(now, LIMIT, nanos(cost), Duration::MAX);
        wait.expect("no wait is too long")
    }
}

/// The interval between rate adjustments: long enough to observe some log writes, and short enough that few are slowed down.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);
/// After this idle time, earlier snapshots no longer affect the disk, and the rate is reset.
const IDLE_RESET: Duration = Duration::from_secs(1);
/// The initial and minimum rate, however busy the disk is. At this rate, four regions of 144 MiB, the default number of
/// concurrent snapshots, take 144 seconds in total.
const RATE_MIN: u64 = 4 << 20;
/// The increase per adjustment.
const RATE_STEP: u64 = 2 << 20;

/// A rate in bytes per second that adapts to the latency of log writes.
struct Rate {
    bytes_per_second: u64,
    max: u64,
    last_adjusted: MonoTime,
    seen: LogWrites,
    /// The baseline latency of a log write without snapshot traffic.
    baseline: Duration,
}

impl Rate {
    fn new(max: u64) -> Rate {
        Rate {
            bytes_per_second: max.min(RATE_MIN),
            max,
            last_adjusted: MonoTime::default(),
            seen: LogWrites::default(),
            baseline: Duration::ZERO,
        }
    }

    fn adjust(&mut self, now: MonoTime, (count, took): LogWrites) {
        let since = now.since(self.last_adjusted);
        if since < ADJUST_INTERVAL {
            return;
        }
        let writes = u32::try_from(count.saturating_sub(self.seen.0)).unwrap_or(u32::MAX);
        let mean = took.saturating_sub(self.seen.1).checked_div(writes);
        // Without writes, nothing was slowed down.
        let mean = mean.unwrap_or(self.baseline);
        (self.last_adjusted, self.seen) = (now, (count, took));
        let rate_min = self.max.min(RATE_MIN);
        if since >= IDLE_RESET {
            (self.bytes_per_second, self.baseline) = (rate_min, mean);
            return;
        }
        // At the minimum rate, slow writes are caused by the store's own load, so they raise the baseline.
        if mean < self.baseline || self.bytes_per_second == rate_min {
            self.baseline = (self.baseline * 7 + mean) / 8;
        }
        let rate = if mean > self.baseline * 3 / 2 {
            self.bytes_per_second / 2
        } else {
            self.bytes_per_second + RATE_STEP
        };
        self.bytes_per_second = rate.clamp(rate_min, self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_paced_and_idle_time_allows_no_burst() {
        let limiter = RateLimiter::new(ByteSize::mib(1));
        let wait = |now, bytes| limiter.wait(now, LogWrites::default(), bytes);
        let start = MonoTime(5_000_000_000);
        assert_eq!(wait(start, 512 << 10), Duration::ZERO);
        assert_eq!(wait(start, 512 << 10), Duration::from_millis(500));
        assert_eq!(wait(start, 1), Duration::from_secs(1));
        let later = start + Duration::from_secs(60);
        assert_eq!(wait(later, 1 << 20), Duration::ZERO);
        assert_eq!(wait(later, 1), Duration::from_secs(1));
        limiter.set_max(ByteSize::mib(2));
        let later = later + Duration::from_secs(60);
        assert_eq!(wait(later, 1 << 20), Duration::ZERO);
        assert_eq!(wait(later, 1), Duration::from_millis(500));
    }

    /// A model disk on which a write takes `alone`, or longer if the snapshot rate exceeds the disk's capacity.
    struct Disk {
        rate: Rate,
        now: MonoTime,
        writes: LogWrites,
    }

    impl Disk {
        /// Returns the lowest and the highest rate, in MiB per second, over `looks` adjustments.
        fn run(&mut self, looks: u32, alone: Duration, bears_mib: u64) -> (u64, u64) {
            let rates = (0..looks).map(|_| {
                let is_overloaded = self.rate.bytes_per_second > bears_mib << 20;
                let took = if is_overloaded { alone * 4 } else { alone };
                self.writes = (self.writes.0 + 50, self.writes.1 + took * 50);
                self.now = self.now + ADJUST_INTERVAL;
                self.rate.adjust(self.now, self.writes);
                self.rate.bytes_per_second >> 20
            });
            rates.fold((u64::MAX, 0), |(low, high), rate| (low.min(rate), high.max(rate)))
        }
    }

    #[test]
    fn the_rate_converges_to_the_disk_capacity() {
        let quick = Duration::from_millis(1);
        let mut disk = Disk {
            rate: Rate::new(128 << 20),
            now: MonoTime(5_000_000_000),
            writes: (1000, quick * 1000),
        };
        disk.rate.adjust(disk.now, disk.writes);
        assert_eq!(disk.run(100, quick, 1000), (6, 128), "an idle disk allows the maximum rate");
        disk.run(10, quick, 32);
        let (low, high) = disk.run(100, quick, 32);
        assert!(low >= 16 && high <= 34, "{low} to {high} MiB");
        // Writes become slower for reasons unrelated to snapshots.
        disk.run(40, quick * 5, 1000);
        assert_eq!(disk.run(100, quick * 5, 1000).1, 128);
        disk.now = disk.now + IDLE_RESET;
        assert_eq!(disk.run(1, quick, 1000), (4, 4), "the rate restarts from the minimum");
    }
}
