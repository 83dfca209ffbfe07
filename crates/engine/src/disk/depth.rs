//! Decides how many steps of background I/O a device may have in flight. It is a pure state machine.
//!
//! **Problem.** One step at a time fills a throttled volume, where each further step only delays the Raft log. But a fast device
//! with a long round trip needs many.
//!
//! **Rule.** As in TCP Vegas, latency shows whether there is a queue. The depth grows slowly while steps take at most 1.5 times as
//! long as a step that is alone, and shrinks quickly otherwise. It returns to 1 every few seconds, to measure that baseline again.
//!
//! The baseline includes the wait behind the logs and behind clients' reads. Background steps may add half of that wait, so they
//! keep about a quarter of a device that the foreground alone could fill.
//!
//! **Example.** At 125 MB/s, one step takes 2 ms and two take 4 ms, so the depth is mostly 1. At 1 GB/s with a round trip of 5 ms,
//! 20 steps take no longer than one, and the depth settles between 20 and 30.

use std::time::Duration;

use base::MonoTime;

const STEPS_MAX: f64 = 64.0;
const INCREASE: f64 = 0.125;
const DECREASE_FACTOR: f64 = 0.7;
const BASELINE_FACTOR: f64 = 1.5;
/// This latency is always acceptable. Below it, the measurements mostly show how threads were scheduled.
const TARGET_MIN: Duration = Duration::from_millis(2);
const BASELINE_SAMPLES: usize = 7;
const BASELINE_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Depth {
    /// The steps beyond the first.
    extra: f64,
    /// The latest latencies of steps that were alone. Their median is the baseline.
    alone: [Duration; BASELINE_SAMPLES],
    reset_at: MonoTime,
    /// Steps that started before this time say nothing about the current depth.
    lowered_at: MonoTime,
}

/// A step that is complete.
pub struct Sample {
    pub started: MonoTime,
    /// No other step was in flight at its start.
    pub was_alone: bool,
    /// It has completed just now. Otherwise it did so at an unknown earlier time.
    pub was_awaited: bool,
}

impl Depth {
    pub fn steps(&self) -> usize {
        1 + self.extra as usize
    }

    pub fn on_complete(&mut self, now: MonoTime, sample: &Sample) {
        if now.since(self.reset_at) >= BASELINE_LIFETIME {
            *self = Depth {
                reset_at: now,
                lowered_at: now,
                ..Depth::default()
            };
        }
        if sample.started < self.lowered_at {
            return;
        }
        let latency = now.since(sample.started);
        if sample.was_alone && sample.was_awaited {
            self.alone.rotate_right(1);
            self.alone[0] = latency;
        }
        if latency <= self.target() {
            self.extra = (self.extra + INCREASE).min(STEPS_MAX - 1.0);
        } else if sample.was_awaited {
            self.extra = ((1.0 + self.extra) * DECREASE_FACTOR - 1.0).max(0.0);
            self.lowered_at = now;
        }
    }

    fn target(&self) -> Duration {
        let mut sorted = self.alone;
        sorted.sort_unstable();
        sorted[BASELINE_SAMPLES / 2].mul_f64(BASELINE_FACTOR).max(TARGET_MIN)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const RUN: Duration = Duration::from_secs(20);

    /// A FIFO device, with background work that never ends.
    #[derive(Default)]
    struct Model {
        depth: Depth,
        now: MonoTime,
        busy_until: MonoTime,
        foreground_until: MonoTime,
        in_flight: VecDeque<(MonoTime, Sample)>,
    }

    impl Model {
        /// A step occupies the device for `step`, and the foreground always has one request of `foreground` in flight. Returns the
        /// background's share of the device, and the 99th percentile of the queue's length.
        fn run(&mut self, step: Duration, round_trip: Duration, foreground: Duration) -> (f64, Duration) {
            let (end, mut queues) = (self.now + RUN, Vec::new());
            while self.now < end {
                while self.in_flight.len() >= self.depth.steps() {
                    let (done, mut sample) = self.in_flight.pop_front().unwrap();
                    sample.was_awaited = done > self.now;
                    self.now = self.now.max(done);
                    self.depth.on_complete(self.now, &sample);
                }
                self.busy_until = self.busy_until.max(self.now);
                if self.foreground_until <= self.now {
                    self.busy_until = self.busy_until + foreground;
                    self.foreground_until = self.busy_until;
                }
                self.busy_until = self.busy_until + step;
                let sample = Sample {
                    started: self.now,
                    was_alone: self.in_flight.is_empty(),
                    was_awaited: false,
                };
                self.in_flight.push_back((self.busy_until + round_trip, sample));
                queues.push(self.busy_until.since(self.now));
            }
            queues.sort_unstable();
            (
                queues.len() as f64 * step.div_duration_f64(RUN),
                queues[queues.len() * 99 / 100],
            )
        }
    }

    #[test]
    fn the_device_stays_busy_and_its_queue_short_while_its_speed_changes() {
        let mut model = Model::default();
        for (step, round_trip) in [
            (MS / 8, MS / 10),
            (2 * MS, MS / 2),
            (MS / 4, 5 * MS),
            (20 * MS, MS),
            (MS / 4, MS),
        ] {
            model.run(step, round_trip, Duration::ZERO);
            let (share, queue) = model.run(step, round_trip, Duration::ZERO);
            assert!(share > 0.8, "{step:?}, {round_trip:?}: {share}");
            assert!(
                queue <= (2 * step + round_trip).max(3 * MS),
                "{step:?}, {round_trip:?}: {queue:?}"
            );
        }
    }

    #[test]
    fn the_background_keeps_a_share_of_a_device_that_the_foreground_fills() {
        for foreground in [4 * MS, 16 * MS, 64 * MS] {
            let (share, _) = Model::default().run(2 * MS, MS / 2, foreground);
            assert!((0.15..0.6).contains(&share), "{foreground:?}: {share}");
        }
    }
}
