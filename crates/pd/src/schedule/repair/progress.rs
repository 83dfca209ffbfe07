//! Running totals of the repair queue, and the time that it will take at the recent rate.

use std::time::Duration;

use base::MonoTime;

use crate::schedule::fleet::REGION_WEIGHT;

/// The rate is that of the last one to two windows, so the estimate follows a change of the store limit.
const WINDOW: Duration = Duration::from_secs(60);

/// What is left to repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairProgress {
    pub regions: u64,
    /// The size of their missing replicas, as far as it is known.
    pub bytes: u64,
    /// Those of the regions that have no quorum, or no store to move to.
    pub regions_blocked: u64,
    /// The expected time for the regions that are not blocked. `None` if no repair has finished lately.
    pub seconds_left: Option<u64>,
}

/// Some replicas of one region.
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    pub replicas: u64,
    pub region_bytes: u64,
}

impl Work {
    fn bytes(self) -> u64 {
        self.replicas * self.region_bytes
    }

    /// An empty replica takes time too.
    fn weight(self) -> u64 {
        self.bytes() + self.replicas * REGION_WEIGHT
    }
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    left: RepairProgress,
    /// The weight of the work that is not blocked.
    weight_left: u64,
    previous: Window,
    current: Window,
}

#[derive(Clone, Copy, Debug, Default)]
struct Window {
    start: MonoTime,
    weight_repaired: u64,
}

impl Tally {
    pub fn add(&mut self, work: Work, is_blocked: bool) {
        self.left.regions += 1;
        self.left.bytes += work.bytes();
        if is_blocked {
            self.left.regions_blocked += 1;
        } else {
            self.weight_left += work.weight();
        }
    }

    pub fn subtract(&mut self, work: Work, is_blocked: bool) {
        self.left.regions -= 1;
        self.left.bytes -= work.bytes();
        if is_blocked {
            self.left.regions_blocked -= 1;
        } else {
            self.weight_left -= work.weight();
        }
    }

    pub fn on_repaired(&mut self, work: Work) {
        self.current.weight_repaired += work.weight();
    }

    /// Starts a new window if one is due. Time without work does not count.
    pub fn advance(&mut self, now: MonoTime) {
        let new = Window {
            start: now,
            weight_repaired: 0,
        };
        if self.weight_left == 0 {
            (self.previous, self.current) = (new, new);
        } else if now.since(self.current.start) >= WINDOW {
            (self.previous, self.current) = (self.current, new);
        }
    }

    pub fn progress(&self, now: MonoTime) -> RepairProgress {
        let repaired = self.previous.weight_repaired + self.current.weight_repaired;
        let elapsed = now.since(self.previous.start).as_secs_f64();
        RepairProgress {
            seconds_left: (repaired > 0).then(|| (elapsed * self.weight_left as f64 / repaired as f64).ceil() as u64),
            ..self.left
        }
    }
}
