//! Spreads the bytes of raft snapshots over time, so that bulk traffic leaves room for the rest.
//!
//! What most needs room is the raft log, which shares the disk: every write waits for it. So the rate goes by how long writes of the log take,
//! as TCP's goes by lost packets: up step by step, down by half (Chiu and Jain, 1989).

use std::time::Duration;

use base::{ByteSize, MonoTime};
use parking_lot::Mutex;

/// Writes of the raft log until now: how many, and the time that they took together.
type LogWrites = (u64, Duration);

/// A rate shared by all that ask.
pub struct Pace(Mutex<State>);

struct State {
    rate: Rate,
    /// When the bytes granted so far have passed.
    next: MonoTime,
}

impl Pace {
    /// Goes no faster than `rate_max` a second.
    pub fn new(rate_max: ByteSize) -> Pace {
        assert!(rate_max.0 > 0, "a rate of zero never lets anything through");
        Pace(Mutex::new(State {
            rate: Rate::new(rate_max.0),
            next: MonoTime::default(),
        }))
    }

    /// Returns once `bytes` more may pass.
    pub async fn pass(&self, bytes: u64) {
        let wait = self.wait(MonoTime::now(), raftstore::log_writes(), bytes);
        tokio::time::sleep(wait).await;
    }

    /// How long to wait from `now` before `bytes` more may pass. Grants them, so call it once for each part.
    fn wait(&self, now: MonoTime, log_writes: LogWrites, bytes: u64) -> Duration {
        let mut state = self.0.lock();
        state.rate.look(now, log_writes);
        let start = state.next.max(now);
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(state.rate.bytes_per_second);
        state.next = start + Duration::from_nanos(nanos as u64);
        start.since(now)
    }
}

/// From one look at the log to the next: long enough for some writes, short enough for few to suffer.
const LOOK: Duration = Duration::from_millis(250);
/// After a pause as long as this nothing is left of earlier raft snapshots.
const REST: Duration = Duration::from_secs(1);
/// However busy the disk is: four regions of 144 MiB, as many as go at once by default, take 144 seconds together. The rate begins here.
const RATE_MIN: u64 = 4 << 20;
/// Added with each look.
const RATE_STEP: u64 = 2 << 20;

/// Bytes a second, as the log's writes allow it.
struct Rate {
    bytes_per_second: u64,
    max: u64,
    looked: MonoTime,
    seen: LogWrites,
    /// What a write takes while no raft snapshot is in its way.
    usual: Duration,
}

impl Rate {
    fn new(max: u64) -> Rate {
        Rate {
            bytes_per_second: max.min(RATE_MIN),
            max,
            looked: MonoTime::default(),
            seen: LogWrites::default(),
            usual: Duration::ZERO,
        }
    }

    fn look(&mut self, now: MonoTime, (count, took): LogWrites) {
        let since = now.since(self.looked);
        if since < LOOK {
            return;
        }
        let writes = u32::try_from(count.saturating_sub(self.seen.0)).unwrap_or(u32::MAX);
        let mean = took.saturating_sub(self.seen.1).checked_div(writes);
        // Where nobody writes nobody waits.
        let mean = mean.unwrap_or(self.usual);
        (self.looked, self.seen) = (now, (count, took));
        let rate_min = self.max.min(RATE_MIN);
        if since >= REST {
            (self.bytes_per_second, self.usual) = (rate_min, mean);
            return;
        }
        // At the lowest rate it is not for raft snapshots that writes take long: the store has more to do than before.
        if mean < self.usual || self.bytes_per_second == rate_min {
            self.usual = (self.usual * 7 + mean) / 8;
        }
        let rate = if mean > self.usual * 3 / 2 {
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
    fn bytes_are_spread_and_idle_time_is_not_saved_up() {
        let pace = Pace::new(ByteSize::mib(1));
        let wait = |now, bytes| pace.wait(now, LogWrites::default(), bytes);
        let start = MonoTime(5_000_000_000);
        assert_eq!(wait(start, 512 << 10), Duration::ZERO);
        assert_eq!(wait(start, 512 << 10), Duration::from_millis(500));
        assert_eq!(wait(start, 1), Duration::from_secs(1));
        let later = start + Duration::from_secs(60);
        assert_eq!(wait(later, 1 << 20), Duration::ZERO);
        assert_eq!(wait(later, 1), Duration::from_secs(1));
    }

    /// A disk on which a write takes `alone`, and more from a rate of raft snapshots on that it cannot bear.
    struct Disk {
        rate: Rate,
        now: MonoTime,
        writes: LogWrites,
    }

    impl Disk {
        /// The lowest and the highest rate within so many looks, in MiB.
        fn run(&mut self, looks: u32, alone: Duration, bears_mib: u64) -> (u64, u64) {
            let rates = (0..looks).map(|_| {
                let is_overfed = self.rate.bytes_per_second > bears_mib << 20;
                let took = if is_overfed { alone * 4 } else { alone };
                self.writes = (self.writes.0 + 50, self.writes.1 + took * 50);
                self.now = self.now + LOOK;
                self.rate.look(self.now, self.writes);
                self.rate.bytes_per_second >> 20
            });
            rates.fold((u64::MAX, 0), |(low, high), rate| (low.min(rate), high.max(rate)))
        }
    }

    #[test]
    fn the_rate_stays_at_what_the_disk_bears() {
        let quick = Duration::from_millis(1);
        let mut disk = Disk {
            rate: Rate::new(128 << 20),
            now: MonoTime(5_000_000_000),
            writes: (1000, quick * 1000),
        };
        disk.rate.look(disk.now, disk.writes);
        assert_eq!(
            disk.run(100, quick, 1000),
            (6, 128),
            "nobody is in the way: as fast as it may"
        );
        disk.run(10, quick, 32);
        let (low, high) = disk.run(100, quick, 32);
        assert!(low >= 16 && high <= 34, "{low} to {high} MiB");
        // It is for other reasons that writes take longer now.
        disk.run(40, quick * 5, 1000);
        assert_eq!(disk.run(100, quick * 5, 1000).1, 128);
        disk.now = disk.now + REST;
        assert_eq!(disk.run(1, quick, 1000), (4, 4), "it begins slowly again");
    }
}
