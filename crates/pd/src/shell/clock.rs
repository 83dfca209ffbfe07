//! Lets every thread read the [agreed time](crate::agreed_time), which `pd-raft` maintains.

use std::sync::atomic::{AtomicI64, Ordering};

use base::{MonoTime, WallTime};

use crate::agreed_time::Origin;

/// A member without a Raft group has only its own clock.
const UNKNOWN: i64 = i64::MIN;

pub(super) struct Clock(AtomicI64);

impl Default for Clock {
    fn default() -> Clock {
        Clock(AtomicI64::new(UNKNOWN))
    }
}

impl Clock {
    pub fn set(&self, origin: Origin) {
        self.0.store(origin.0, Ordering::Release);
    }

    /// Returns the monotonic time and the agreed one.
    pub fn read(&self) -> (MonoTime, WallTime) {
        let (now, own) = (MonoTime::now(), WallTime::now());
        match self.0.load(Ordering::Acquire) {
            UNKNOWN => (now, own),
            origin => (now, Origin(origin).time(now, own)),
        }
    }
}
