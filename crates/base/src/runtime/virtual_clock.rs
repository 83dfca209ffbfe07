//! [`VirtualClock`]: the time and the timers of a [`Simulator`](super::Simulator).

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::future::BoxFuture;

use crate::MonoTime;

/// A clock that moves only when it is set. Clones share their state.
#[derive(Clone)]
pub struct VirtualClock(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    now: MonoTime,
    /// By due time and a unique number.
    timers: BTreeMap<(MonoTime, u64), Waker>,
    next_timer: u64,
}

/// Dropping it cancels its timer, so the timeouts of finished requests cost no events.
struct Sleep {
    clock: VirtualClock,
    key: (MonoTime, u64),
}

impl VirtualClock {
    pub fn new(now: MonoTime) -> VirtualClock {
        VirtualClock(Arc::new(Mutex::new(State { now, ..State::default() })))
    }

    pub fn now(&self) -> MonoTime {
        self.lock().now
    }

    /// Sets the time, and wakes the timers that are due in the order of their times.
    pub fn set(&self, now: MonoTime) {
        let mut state = self.lock();
        state.now = now;
        while let Some(due) = state.timers.first_entry().filter(|timer| timer.key().0 <= now) {
            due.remove().wake();
        }
    }

    /// When the earliest timer is due.
    pub fn next_timer(&self) -> Option<MonoTime> {
        self.lock().timers.first_key_value().map(|(&(at, _), _)| at)
    }

    /// Completes when `span` has passed since this call.
    pub fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        let mut state = self.lock();
        state.next_timer += 1;
        Box::pin(Sleep {
            clock: self.clone(),
            key: (state.now + span, state.next_timer),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.clock.lock();
        if state.now >= self.key.0 {
            return Poll::Ready(());
        }
        state.timers.insert(self.key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.clock.lock().timers.remove(&self.key);
    }
}
