//! Limits the rate of Raft snapshot transfers, so that they leave bandwidth for other traffic.
//!
//! The Raft log is the most sensitive, because it shares the disk and every write waits for it. The rate therefore adapts to the
//! latency of log writes, as TCP's adapts to packet loss: additive increase, multiplicative decrease (Chiu and Jain, 1989).
//!
//! A region that waits for a repair is closer to losing data, so repairs keep a guaranteed rate however slow the log is. While
//! they run, balancing gets only enough to keep its streams alive. For example, on a disk that has pushed the rate down to 4 MiB/s,
//! repairs still move 32 MiB/s. On one that allows 100, they move 96, and balancing moves 4.

use std::time::Duration;

use base::MonoTime;
use base::token_bucket::{Limit, TokenBucket, nanos};
use parking_lot::Mutex;

use super::slots::Priority;

/// Idle time allows no burst, and a part keeps the rate at which it was reserved.
const LIMIT: Limit = Limit::of_time(Duration::ZERO);

/// The cumulative count and duration of Raft log writes.
type LogWrites = (u64, Duration);

/// A rate limiter that concurrent transfers share.
pub struct RateLimiter(Mutex<State>);

/// In bytes per second. Both are positive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rates {
    /// For repairs. At most `max`.
    pub guaranteed: u64,
    pub max: u64,
}

struct State {
    rate: Rate,
    bucket: TokenBucket,
    /// Balancing passes through this first while repairs run.
    yielding: TokenBucket,
    /// Repairs count as running until this time.
    repairs_until: MonoTime,
}

impl RateLimiter {
    pub fn new(rates: Rates) -> RateLimiter {
        RateLimiter(Mutex::new(State {
            rate: Rate::new(rates),
            bucket: TokenBucket::default(),
            yielding: TokenBucket::default(),
            repairs_until: MonoTime::default(),
        }))
    }

    /// Applies to the transfers in progress too.
    pub fn set_rates(&self, rates: Rates) {
        let rate = &mut self.0.lock().rate;
        (rate.limits, rate.bytes_per_second) = (rates, rate.bytes_per_second.min(rates.max));
    }

    /// Waits until `bytes` more may be transferred.
    pub async fn acquire(&self, priority: Priority, bytes: u64) {
        if priority == Priority::Balancing {
            sleep(self.wait_for_repairs(MonoTime::now(), bytes)).await;
        }
        sleep(self.wait(MonoTime::now(), raftstore::log_writes(), priority, bytes)).await;
    }

    /// Returns how long after `now` a balancing transfer may reserve `bytes`.
    fn wait_for_repairs(&self, now: MonoTime, bytes: u64) -> Duration {
        let state = &mut *self.0.lock();
        if now >= state.repairs_until {
            return Duration::ZERO;
        }
        reserve(&mut state.yielding, now, bytes, RATE_MIN.min(state.rate.limits.max / 4))
    }

    /// Reserves `bytes` and returns how long after `now` they may be transferred. Call it once for each part.
    fn wait(&self, now: MonoTime, log_writes: LogWrites, priority: Priority, bytes: u64) -> Duration {
        let state = &mut *self.0.lock();
        state.rate.adjust(now, log_writes);
        let (Rates { guaranteed, max }, mut rate) = (state.rate.limits, state.rate.bytes_per_second);
        if priority == Priority::Repair || now < state.repairs_until {
            // What balancing takes must not come out of the guarantee.
            rate = rate.max(guaranteed + RATE_MIN).min(max);
        }
        let wait = reserve(&mut state.bucket, now, bytes, rate);
        if priority == Priority::Repair {
            state.repairs_until = now + wait + ADJUST_INTERVAL;
        }
        wait
    }
}

fn reserve(bucket: &mut TokenBucket, now: MonoTime, bytes: u64, bytes_per_second: u64) -> Duration {
    let cost = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
    bucket
        .reserve(now, LIMIT, nanos(cost), Duration::MAX)
        .expect("no wait is too long")
}

/// Tokio rounds even a sleep of zero up to its next millisecond.
async fn sleep(duration: Duration) {
    if !duration.is_zero() {
        tokio::time::sleep(duration).await;
    }
}

/// The interval between rate adjustments: long enough to observe some log writes, and short enough that few are slowed down.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);
/// After this idle time, earlier snapshots no longer affect the disk, so the latency since then is the new baseline.
const IDLE_RESET: Duration = Duration::from_secs(1);
/// The minimum rate of balancing, however busy the disk is. At this rate, four regions of 144 MiB, the default number of
/// concurrent snapshots, take 144 seconds in total.
const RATE_MIN: u64 = 4 << 20;
/// An adjustment adds this part of the guaranteed rate.
const STEP_PART: u64 = 8;

/// A rate in bytes per second that adapts to the latency of log writes.
struct Rate {
    bytes_per_second: u64,
    limits: Rates,
    last_adjusted: MonoTime,
    seen: LogWrites,
    /// The baseline latency of a log write without snapshot traffic.
    baseline: Duration,
}

impl Rate {
    fn new(limits: Rates) -> Rate {
        Rate {
            bytes_per_second: limits.guaranteed,
            limits,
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
        let rate_min = self.limits.max.min(RATE_MIN);
        if since >= IDLE_RESET {
            self.baseline = mean;
            return;
        }
        // At the minimum rate, slow writes are caused by the store's own load, so they raise the baseline.
        if mean < self.baseline || self.bytes_per_second == rate_min {
            self.baseline = (self.baseline * 7 + mean) / 8;
        }
        let rate = if mean > self.baseline * 3 / 2 {
            self.bytes_per_second / 2
        } else {
            self.bytes_per_second + self.limits.guaranteed / STEP_PART
        };
        self.bytes_per_second = rate.clamp(rate_min, self.limits.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mib(guaranteed: u64, max: u64) -> Rates {
        Rates {
            guaranteed: guaranteed << 20,
            max: max << 20,
        }
    }

    /// Returns the MiB per second of streams that run for 20 s, while each log write takes `latency_at` that second.
    fn rates_of<const N: usize>(streams: [Priority; N], latency_at: fn(f64) -> f64) -> [u64; N] {
        const PART: u64 = 256 << 10;
        let (limiter, start) = (RateLimiter::new(mib(32, 128)), MonoTime(5_000_000_000));
        let (mut due, mut has_yielded, mut bytes, mut writes) = ([start; N], [false; N], [0; N], LogWrites::default());
        loop {
            let (now, i) = due.into_iter().zip(0..).min().unwrap();
            let seconds = now.since(start).as_secs_f64();
            if seconds >= 20.0 {
                return bytes.map(|bytes| (bytes / 10 + PART) >> 20);
            }
            writes = (writes.0 + 1, writes.1 + Duration::from_secs_f64(latency_at(seconds)));
            has_yielded[i] = streams[i] == Priority::Balancing && !has_yielded[i];
            if has_yielded[i] {
                due[i] = now + limiter.wait_for_repairs(now, PART);
            } else {
                due[i] = now + limiter.wait(now, writes, streams[i], PART);
                // The rate has settled by the second half.
                bytes[i] += if seconds >= 10.0 { PART } else { 0 };
            }
        }
    }

    #[test]
    fn repairs_keep_their_share_and_balancing_yields() {
        let both = [Priority::Repair, Priority::Balancing];
        assert_eq!(rates_of(both, f64::exp), [32, 4], "the log gets ever slower");
        assert_eq!(rates_of([Priority::Balancing], f64::exp), [4]);
        assert_eq!(rates_of(both, |_| 0.001), [124, 4]);
        assert_eq!(rates_of([Priority::Balancing], |_| 0.001), [128]);
    }

    #[test]
    fn bytes_are_paced_and_idle_time_allows_no_burst() {
        let limiter = RateLimiter::new(mib(1, 1));
        let wait = |now, bytes| limiter.wait(now, LogWrites::default(), Priority::Repair, bytes);
        let start = MonoTime(5_000_000_000);
        assert_eq!(wait(start, 512 << 10), Duration::ZERO);
        assert_eq!(wait(start, 512 << 10), Duration::from_millis(500));
        assert_eq!(wait(start, 1), Duration::from_secs(1));
        let later = start + Duration::from_secs(60);
        assert_eq!(wait(later, 1 << 20), Duration::ZERO);
        assert_eq!(wait(later, 1), Duration::from_secs(1));
        limiter.set_rates(mib(2, 2));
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
            rate: Rate::new(mib(16, 128)),
            now: MonoTime(5_000_000_000),
            writes: (1000, quick * 1000),
        };
        disk.rate.adjust(disk.now, disk.writes);
        assert_eq!(disk.run(100, quick, 1000), (18, 128), "an idle disk allows the maximum rate");
        disk.run(10, quick, 32);
        let (low, high) = disk.run(100, quick, 32);
        assert!(low >= 16 && high <= 34, "{low} to {high} MiB");
        // Writes become slower for reasons unrelated to snapshots.
        disk.run(40, quick * 5, 1000);
        assert_eq!(disk.run(100, quick * 5, 1000).1, 128);
        disk.now = disk.now + IDLE_RESET;
        assert_eq!(disk.run(1, quick, 1000), (128, 128), "a pause causes no slow start");
    }
}
