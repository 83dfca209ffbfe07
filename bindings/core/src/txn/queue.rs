//! Orders the calls of a transaction, and remembers the failures that `client` does not know of.
//!
//! **Order.** A call takes a [`Turn`] on the thread that starts it, before any other thread can run it. Turns are numbered, and a
//! call waits until all earlier ones have ended. Consecutive reads do not wait for each other.
//!
//! **Lost writes.** `client` fails the commit after a write that was cancelled or timed out. A write that is dropped before its
//! turn has not reached `client`, so the queue keeps it until the next exclusive call reports it there.
//!
//! **Obstacles.** A binding can find that a write has failed before it got here, or that a call is in flight at the commit. Such an
//! *obstacle* fails the commit, unless a rollback to an earlier savepoint removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use client::database::Transaction;
use futures::future::BoxFuture;

use crate::{Failure, Reply};

/// Starts a write or a lock.
pub(super) type Write = Box<dyn for<'a> FnOnce(&'a mut Transaction) -> BoxFuture<'a, Result<Reply, client::Error>> + Send>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Runs concurrently with adjacent reads.
    Read,
    Exclusive,
}

#[derive(Clone, Default)]
pub(super) struct Queue(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The last number that was given to a turn. The first is 1.
    last: u64,
    /// The calls that have not ended, with the wakers of those that wait.
    calls: BTreeMap<u64, Option<Waker>>,
    /// Those of `calls` that are not reads.
    exclusive: BTreeSet<u64>,
    dropped: BTreeMap<u64, Write>,
    obstacles: BTreeMap<u64, Failure>,
}

/// A call's place in the queue. Dropping it lets the following calls run.
pub(super) struct Turn {
    queue: Queue,
    pub number: u64,
    /// The call's write, until it is passed to `client`.
    pub write: Option<Write>,
}

impl Queue {
    pub fn join(&self, access: Access, write: Option<Write>) -> Turn {
        let mut state = self.state();
        state.last += 1;
        let number = state.last;
        state.calls.insert(number, None);
        if access != Access::Read {
            state.exclusive.insert(number);
        }
        let queue = self.clone();
        Turn { queue, number, write }
    }

    /// Returns true if all calls have ended.
    pub fn is_empty(&self) -> bool {
        self.state().calls.is_empty()
    }

    /// Removes the obstacles that a rollback to a savepoint has undone.
    pub fn undo(&self, numbers: RangeInclusive<u64>) {
        self.state().obstacles.retain(|number, _| !numbers.contains(number));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

impl State {
    fn is_ready(&self, number: u64) -> bool {
        match self.exclusive.first() {
            Some(&first) if first == number => self.calls.keys().next() == Some(&number),
            Some(&first) => number < first,
            None => true,
        }
    }

    /// Removes a call, and returns the wakers of the calls that can now run.
    fn leave(&mut self, number: u64) -> Vec<Waker> {
        self.calls.remove(&number);
        let mut ready = Vec::new();
        let was_exclusive = self.exclusive.remove(&number);
        let barrier = self.exclusive.first().copied().unwrap_or(u64::MAX);
        if was_exclusive && number < barrier {
            ready.extend(self.calls.range_mut(number..barrier).filter_map(|(_, waker)| waker.take()));
        }
        ready.extend(self.calls.values_mut().next().and_then(Option::take));
        ready
    }
}

impl Turn {
    pub fn is_ready(&self) -> bool {
        self.queue.state().is_ready(self.number)
    }

    /// Waits until the call may run.
    pub fn wait(&self) -> impl Future<Output = ()> + Send + use<> {
        let (queue, number) = (self.queue.clone(), self.number);
        poll_fn(move |context| {
            let mut state = queue.state();
            if state.is_ready(number) {
                return Poll::Ready(());
            }
            state.calls.insert(number, Some(context.waker().clone()));
            Poll::Pending
        })
    }

    /// Takes the earlier writes that were dropped before their turn.
    pub fn take_dropped(&self) -> impl Iterator<Item = Write> + use<> {
        let mut state = self.queue.state();
        let later = state.dropped.split_off(&self.number);
        std::mem::replace(&mut state.dropped, later).into_values()
    }

    /// Makes the commit fail with `failure`.
    pub fn obstruct(&self, failure: Failure) {
        self.queue.state().obstacles.insert(self.number, failure);
    }

    /// Returns the first obstacle before this call.
    pub fn obstacle(&self) -> Option<Failure> {
        let state = self.queue.state();
        state
            .obstacles
            .range(..self.number)
            .next()
            .map(|(_, failure)| failure.clone())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.queue.state();
        state.dropped.extend(self.write.take().map(|write| (self.number, write)));
        let ready = state.leave(self.number);
        drop(state);
        ready.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake};

    use futures::FutureExt;

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// Tries every sequence of five reads and writes, with every choice of the next call to end or to be cancelled.
    #[test]
    fn calls_run_in_order_and_are_woken_when_ready() {
        for (kinds, mut choices) in (0..1 << 5).flat_map(|kinds| (0..120).map(move |choices| (kinds, choices))) {
            let queue = Queue::default();
            let join = |at: usize| {
                let is_read = kinds >> at & 1 == 0;
                let turn = queue.join(if is_read { Access::Read } else { Access::Exclusive }, None);
                let woken = Arc::new(Woken::default());
                let first = turn.wait().poll_unpin(&mut Context::from_waker(&woken.clone().into()));
                woken.0.store(first.is_ready(), Ordering::Relaxed);
                (is_read, turn, woken)
            };
            let mut calls: Vec<_> = (0..5).map(join).collect();
            while !calls.is_empty() {
                for (at, (_, turn, woken)) in calls.iter().enumerate() {
                    let expected = at == 0 || calls[..=at].iter().all(|(is_read, ..)| *is_read);
                    assert_eq!((turn.is_ready(), woken.0.load(Ordering::Relaxed)), (expected, expected));
                }
                let count = calls.len();
                calls.remove(choices % count);
                choices /= count;
            }
        }
    }

    #[test]
    fn savepoint_removes_only_later_obstacles() {
        let queue = Queue::default();
        let fail = |message: &str| {
            let turn = queue.join(Access::Read, None);
            turn.obstruct(Failure::configuration(message.into()));
            turn.number
        };
        let obstacle = || queue.join(Access::Exclusive, None).obstacle().map(|failure| failure.message);
        let (first, second) = (fail("first"), fail("second"));
        queue.undo(second..=second);
        assert_eq!(obstacle().as_deref(), Some("first"));
        queue.undo(first..=second);
        assert_eq!(obstacle(), None);
    }

    #[test]
    fn dropped_write_is_reported_to_later_calls_only() {
        let queue = Queue::default();
        let earlier = queue.join(Access::Exclusive, None);
        drop(queue.join(Access::Exclusive, Some(Box::new(|_| async { Ok(Reply::Done) }.boxed()))));
        assert_eq!(earlier.take_dropped().count(), 0);
        assert_eq!(queue.join(Access::Exclusive, None).take_dropped().count(), 1);
    }
}
