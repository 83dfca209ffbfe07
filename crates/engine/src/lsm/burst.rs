//! Detects write bursts, during which the picker trades more level 0 runs for fewer rewrites.
//!
//! Bloom filters keep additional runs cheap for point lookups and for the versions of one key, but a scan must search every
//! run. A column family is therefore in a burst only while flushes keep coming and few scans read it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use crate::Cf;

/// This many seeks between two flushes end a burst.
const SEEKS_MAX: u32 = 2000;
/// So do this many ticks without a flush.
const IDLE_TICKS: u32 = 4;

#[derive(Default)]
pub struct Bursts {
    is_active: [AtomicBool; Cf::ALL.len()],
    seeks: [AtomicU32; Cf::ALL.len()],
    idle_ticks: AtomicU32,
}

impl Bursts {
    /// Returns a flag for each column family.
    pub fn active(&self) -> [bool; Cf::ALL.len()] {
        self.is_active.each_ref().map(|is_active| is_active.load(Relaxed))
    }

    pub fn on_seek(&self, cf: Cf) {
        // Stop counting at the limit, so that readers do not contend for the cache line.
        if self.seeks[cf as usize].load(Relaxed) < SEEKS_MAX {
            self.seeks[cf as usize].fetch_add(1, Relaxed);
        }
    }

    pub fn on_flush(&self) {
        self.idle_ticks.store(0, Relaxed);
        for (is_active, seeks) in self.is_active.iter().zip(&self.seeks) {
            is_active.store(seeks.swap(0, Relaxed) < SEEKS_MAX, Relaxed);
        }
    }

    /// Returns true if a burst has ended.
    pub fn on_tick(&self) -> bool {
        let is_idle = self.idle_ticks.fetch_add(1, Relaxed) + 1 >= IDLE_TICKS;
        let mut has_ended = false;
        for (is_active, seeks) in self.is_active.iter().zip(&self.seeks) {
            if is_idle || seeks.load(Relaxed) >= SEEKS_MAX {
                has_ended |= is_active.swap(false, Relaxed);
            }
        }
        has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeks_and_idleness_end_a_burst() {
        let bursts = Bursts::default();
        let active = || [Cf::Default, Cf::Write].map(|cf| bursts.active()[cf as usize]);
        bursts.on_flush();
        assert_eq!((bursts.on_tick(), active()), (false, [true, true]));
        (0..SEEKS_MAX).for_each(|_| bursts.on_seek(Cf::Write));
        assert_eq!((bursts.on_tick(), active()), (true, [true, false]));
        bursts.on_flush();
        assert_eq!(active(), [true, false]);
        assert_eq!((1..=10).find(|_| bursts.on_tick()), Some(IDLE_TICKS));
        assert_eq!(active(), [false, false]);
    }
}
