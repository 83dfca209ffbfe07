//! Models disk latency. Each disk has one queue of syncs. Slow phases multiply the latency, and a stall delays the whole queue.
//! A throttled volume then completes the syncs in groups, of which each takes a long time.
//!
//! `store::data` decides what a crash loses, and [`crate::fail`] decides which calls fail.

use std::time::Duration;

use base::MonoTime;

use crate::rng::Rng;

/// The maximum latency of a sync, including queueing but not throttling. A disk that hangs for longer would count as failed.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The latency and stall parameters of disks.
#[derive(Clone, Debug)]
pub struct DiskOptions {
    pub sync_min: Duration,
    pub sync_mean: Duration,
    /// The probability that a sync stalls.
    pub stall: f64,
    pub stall_mean: Duration,
}

impl DiskOptions {
    pub fn healthy() -> DiskOptions {
        DiskOptions {
            sync_min: Duration::from_micros(300),
            sync_mean: Duration::from_micros(700),
            stall: 0.0,
            stall_mean: Duration::ZERO,
        }
    }
}

/// The disk of one store.
pub struct Disk {
    rng: Rng,
    pub options: DiskOptions,
    /// Multiplies the latency. Greater than one while the disk is slow.
    pub slowness: u32,
    /// The longest time that a group of syncs takes in addition. Zero unless the volume is throttled.
    pub throttle: Duration,
    free_at: MonoTime,
    /// The start and the end of the last such group.
    group: (MonoTime, MonoTime),
}

impl Disk {
    pub fn new(rng: Rng, options: DiskOptions) -> Disk {
        Disk {
            rng,
            options,
            slowness: 1,
            throttle: Duration::ZERO,
            free_at: MonoTime::default(),
            group: Default::default(),
        }
    }

    /// Queues a sync behind all earlier ones, and returns its completion time.
    pub fn sync(&mut self, now: MonoTime) -> MonoTime {
        let mut took = (self.options.sync_min + self.rng.exponential(self.options.sync_mean)) * self.slowness;
        if self.rng.chance(self.options.stall) {
            took += self.rng.exponential(self.options.stall_mean);
        }
        self.free_at = (self.free_at.max(now) + took).min(now + WAIT_MAX);
        if !self.throttle.is_zero() && self.group.0 < self.free_at {
            let start = self.group.1.max(self.free_at);
            self.group = (start, start + self.rng.span(self.throttle * 3 / 4, self.throttle));
        }
        self.free_at.max(self.group.1)
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        (self.options, self.slowness, self.throttle) = (DiskOptions::healthy(), 1, Duration::ZERO);
    }

    /// Clears the queue after a crash.
    pub fn reset(&mut self) {
        (self.free_at, self.group) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_queue_and_slow_down() {
        let mut disk = Disk::new(Rng::stream(1, "disk"), DiskOptions::healthy());
        let now = MonoTime(5);
        let times: Vec<_> = (0..100).map(|_| disk.sync(now)).collect();
        assert!(times.windows(2).all(|pair| pair[1].since(pair[0]) >= disk.options.sync_min));
        disk.reset();
        disk.slowness = 1000;
        let slow = disk.sync(now).since(now);
        assert!((disk.options.sync_min * 1000..=WAIT_MAX).contains(&slow), "{slow:?}");
        for _ in 0..10_000 {
            disk.sync(now);
        }
        assert_eq!(disk.sync(now), now + WAIT_MAX);
    }
}
