//! [`TimedMutex`] reports how long a store-wide lock is held. No read, write or ordinary Raft message takes such a lock.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use base::MonoTime;
use parking_lot::{Mutex, MutexGuard};
use prometheus::Histogram;

use crate::metrics;

pub(super) struct TimedMutex<T> {
    mutex: Mutex<T>,
    held: Histogram,
}

pub(super) struct TimedGuard<'a, T> {
    // Fields are dropped in this order, so the lock is free while the time is recorded.
    guard: MutexGuard<'a, T>,
    _timer: HoldTimer<'a>,
}

struct HoldTimer<'a>(&'a Histogram, MonoTime);

impl<T> TimedMutex<T> {
    /// `name` is the label in `ferrite_raftstore_lock_hold_seconds`.
    pub fn new(name: &'static str, value: T) -> TimedMutex<T> {
        TimedMutex {
            mutex: Mutex::new(value),
            held: metrics::LOCK_HOLD.with_label_values(&[name]),
        }
    }

    pub fn lock(&self) -> TimedGuard<'_, T> {
        self.timed(self.mutex.lock())
    }

    pub fn try_lock_for(&self, timeout: Duration) -> Option<TimedGuard<'_, T>> {
        self.mutex.try_lock_for(timeout).map(|guard| self.timed(guard))
    }

    fn timed<'a>(&'a self, guard: MutexGuard<'a, T>) -> TimedGuard<'a, T> {
        let _timer = HoldTimer(&self.held, MonoTime::now());
        TimedGuard { guard, _timer }
    }
}

impl<T> Deref for TimedGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for TimedGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

impl Drop for HoldTimer<'_> {
    fn drop(&mut self) {
        self.0.observe(MonoTime::now().since(self.1).as_secs_f64());
    }
}
