//! Spreads a compaction over time while writes keep coming and compactions keep up.
//!
//! At full speed a compaction writes ten times as fast as the clients do. Syncs of the Raft log queue behind those writes, so
//! throughput drops until the compaction ends. A paced piece therefore pauses after each short stretch of work. The pauses shrink
//! as the backlog grows, and end before the [limiter](crate::limiter) would slow writes down.

use std::time::Duration;

use base::MonoTime;

use crate::{Backlog, Pressure};

/// The input bytes between two pauses.
const STRETCH_BYTES: usize = 512 << 10;
/// The ratio of pause to work without a backlog.
const PAUSE_RATIO_MAX: f64 = 3.0;
/// The share of a normal backlog from which there are no pauses.
const FULL_SPEED_SHARE: f64 = 0.8;
/// A stretch that includes a sync takes long, and must not delay the rest of the piece in proportion.
const PAUSE_MAX: Duration = Duration::from_millis(50);

pub struct Pace {
    bytes: usize,
    since: MonoTime,
}

impl Pace {
    pub fn new(now: MonoTime) -> Pace {
        Pace { bytes: 0, since: now }
    }

    /// Counts an input entry. Returns true if it completes a stretch.
    pub fn on_entry(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        self.bytes >= STRETCH_BYTES
    }

    /// Returns the pause that follows the completed stretch. The next stretch begins after it.
    pub fn pause(&mut self, now: MonoTime, pressure: &Pressure) -> Duration {
        let share = |backlog: Backlog| backlog.current as f64 / backlog.normal.max(1) as f64;
        let urgency = share(pressure.level0_runs).max(share(pressure.debt_bytes)) / FULL_SPEED_SHARE;
        let ratio = PAUSE_RATIO_MAX * (1.0 - urgency.powi(4)).max(0.0);
        let pause = now.since(self.since).mul_f64(ratio).min(PAUSE_MAX);
        *self = Pace::new(now + pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORK: Duration = Duration::from_millis(4);

    fn pressure(runs: u64, debt: u64) -> Pressure {
        let backlog = |current, normal| Backlog {
            current,
            normal,
            limit: 2 * normal,
        };
        Pressure {
            level0_runs: backlog(runs, 20),
            debt_bytes: backlog(debt, 1000),
            ..Pressure::default()
        }
    }

    fn pause(runs: u64, debt: u64) -> Duration {
        Pace::new(MonoTime(0)).pause(MonoTime(0) + WORK, &pressure(runs, debt))
    }

    #[test]
    fn pauses_shrink_with_either_backlog_and_end_before_it_is_abnormal() {
        assert_eq!(pause(0, 0), 3 * WORK);
        assert!((1..=16).all(|runs| pause(runs, 0) < pause(runs - 1, 0)));
        assert_eq!(pause(12, 0), pause(0, 600));
        assert_eq!([pause(16, 0), pause(0, 800), pause(36, 5000)], [Duration::ZERO; 3]);
    }

    #[test]
    fn a_pause_does_not_count_as_work() {
        let (mut pace, mut now) = (Pace::new(MonoTime(0)), MonoTime(0));
        for _ in 0..3 {
            assert!(!pace.on_entry(STRETCH_BYTES - 1) && pace.on_entry(1));
            now = now + WORK;
            assert_eq!(pace.pause(now, &pressure(0, 0)), 3 * WORK);
            now = now + 3 * WORK;
        }
        assert_eq!(pace.pause(now + Duration::from_secs(1), &pressure(0, 0)), PAUSE_MAX);
    }
}
