//! Orders the calls of a transaction, and remembers the failures that the program has not seen.
//!
//! **Order.** A call takes a [`Turn`] on the thread that starts it, before any other thread can run it. Turns are numbered, and a
//! call waits until all earlier ones have ended. Consecutive reads do not wait for each other.
//!
//! **Lost writes.** `client` fails the commit after a write that was cancelled or timed out. A write that is dropped before its
//! turn has not reached `client`, so the queue keeps it until the next exclusive call reports it there.
//!
//! **Unseen rejections.** `client` assumes that the caller has handled a rejected write, because Rust forces it to await the
//! result. Other languages can start a call and ignore it. A rejection is therefore an *obstacle* to the commit, until the binding
//! acknowledges its [`Receipt`]. That must happen before the commit is started, or the outcome would depend on a race.
//!
//! **Unfinished work.** A callback that the program has not waited for may write once an earlier call has completed. A binding
//! therefore places a *hold* before the commit, and lifts it when those callbacks have run. A call during the hold proves that the
//! commit would lack a part of the transaction, so the hold becomes an obstacle.
//!
//! Only TiKV's API acknowledges rejections and holds commits. The simpler rule of `open` needs neither.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use client::Transaction;
use futures::future::BoxFuture;

use crate::{Failure, Reply};

/// Starts a write or a lock.
pub(super) type Write = Box<dyn for<'a> FnOnce(&'a mut Transaction) -> BoxFuture<'a, Result<Reply, client::Error>> + Send>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Runs concurrently with adjacent reads.
    Read,
    Exclusive,
    /// Exclusive, and acknowledgements after its start do not count for it.
    Commit,
}

/// A reason for the commit to fail that `client` does not know.
pub(super) enum Obstacle {
    /// A write was created, but not started.
    Unstarted,
    /// A rollback to a savepoint has not completed.
    UnfinishedRollback,
    /// Work that the program has not waited for could still write.
    UnfinishedWork,
    Rejected(Box<Failure>),
    /// The commit fails with this.
    Failed(Box<Failure>),
}

#[derive(Clone, Default)]
pub(super) struct Queue(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The last number that was given to a turn or a receipt. The first is 1.
    last: u64,
    /// The calls that have not ended, with the wakers of those that wait.
    calls: BTreeMap<u64, Option<Waker>>,
    /// Those of `calls` that are not reads.
    exclusive: BTreeSet<u64>,
    last_commit: u64,
    /// The entry of `calls` that holds a commit back.
    hold: Option<u64>,
    dropped: BTreeMap<u64, Write>,
    /// Each obstacle and, if it was acknowledged while a commit was waiting, the value of `last` at that time.
    obstacles: BTreeMap<u64, (Obstacle, Option<u64>)>,
}

/// A call's place in the queue. Dropping it lets the following calls run.
pub(super) struct Turn {
    queue: Queue,
    pub number: u64,
    /// The call's write, until it is passed to `client`.
    pub write: Option<Write>,
}

/// An obstacle to a transaction's commit, which the binding can remove.
#[derive(Clone)]
pub struct Receipt {
    queue: Queue,
    number: u64,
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
        if access == Access::Commit {
            state.last_commit = number;
        } else {
            fail_hold(state);
        }
        let queue = self.clone();
        Turn { queue, number, write }
    }

    /// Adds an obstacle for a write that has not started.
    pub fn announce(&self) -> Receipt {
        let mut state = self.state();
        state.last += 1;
        let number = state.last;
        state.obstacles.insert(number, (Obstacle::Unstarted, None));
        fail_hold(state);
        self.receipt(number)
    }

    /// Holds the next commit back until [`Queue::resume`]. With `is_unfinished`, that commit fails instead.
    pub fn hold(&self, is_unfinished: bool) {
        let mut state = self.state();
        if state.hold.is_none() {
            state.last += 1;
            let number = state.last;
            state.calls.insert(number, None);
            state.hold = Some(number);
        }
        if is_unfinished {
            fail_hold(state);
        }
    }

    pub fn resume(&self) {
        lift_hold(self.state());
    }

    /// Returns true if all calls have ended.
    pub fn is_empty(&self) -> bool {
        self.state().calls.is_empty()
    }

    pub fn has_unstarted(&self) -> bool {
        let state = self.state();
        let mut obstacles = state.obstacles.values();
        obstacles.any(|obstacle| matches!(obstacle, (Obstacle::Unstarted, None)))
    }

    pub fn receipt(&self, number: u64) -> Receipt {
        let queue = self.clone();
        Receipt { queue, number }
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

    /// Makes this call an obstacle to the commit.
    pub fn obstruct(&self, obstacle: Obstacle) {
        self.queue.state().obstacles.insert(self.number, (obstacle, None));
    }

    /// Records that this call was rejected, and adds the receipt to its failure.
    pub fn reject(&self, failure: Failure) -> Failure {
        self.obstruct(Obstacle::Rejected(Box::new(failure.clone())));
        let receipt = Some(self.queue.receipt(self.number));
        Failure { receipt, ..failure }
    }

    /// Fails if this call is a commit that must not run.
    pub fn check_obstacles(&self) -> Result<(), Failure> {
        let state = self.queue.state();
        let mut earlier = state.obstacles.range(..self.number).map(|(_, obstacle)| obstacle);
        match earlier.find(|(_, acknowledged)| acknowledged.is_none_or(|last| last >= self.number)) {
            None => Ok(()),
            Some((Obstacle::Unstarted, _)) => Err(Failure::unstarted_write()),
            Some((Obstacle::UnfinishedRollback, _)) => Err(Failure::unfinished_rollback()),
            Some((Obstacle::UnfinishedWork, _)) => Err(Failure::unfinished_work()),
            Some((Obstacle::Rejected(failure), _)) => Err(failure.unhandled()),
            Some((Obstacle::Failed(failure), _)) => Err(Failure::clone(failure)),
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.queue.state();
        state.dropped.extend(self.write.take().map(|write| (self.number, write)));
        let ready = state.leave(self.number);
        if self.number == state.last_commit {
            lift_hold(state);
        } else {
            drop(state);
        }
        ready.into_iter().for_each(Waker::wake);
    }
}

impl Receipt {
    /// Lets a commit that is started from now on succeed. Call it when the program has seen the rejection, or when the announced
    /// write has started.
    pub fn acknowledge(&self) {
        let mut state = self.queue.state();
        let last = state.last;
        if !state.calls.contains_key(&state.last_commit) {
            state.obstacles.remove(&self.number);
        } else if let Some((_, acknowledged)) = state.obstacles.get_mut(&self.number) {
            acknowledged.get_or_insert(last);
        }
    }

    /// Returns the number for [`crate::Txn::acknowledge`], which is never 0.
    pub fn number(&self) -> u64 {
        self.number
    }
}

impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Receipt({})", self.number)
    }
}

/// Turns the hold, if there is one, into an obstacle.
fn fail_hold(mut state: MutexGuard<'_, State>) {
    if let Some(hold) = state.hold {
        state.obstacles.insert(hold, (Obstacle::UnfinishedWork, None));
        lift_hold(state);
    }
}

fn lift_hold(mut state: MutexGuard<'_, State>) {
    let ready = state.hold.take().map(|hold| state.leave(hold));
    drop(state);
    ready.into_iter().flatten().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake};

    use futures::FutureExt;

    use super::*;
    use crate::Class;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn reject(queue: &Queue) -> Receipt {
        let exists = client::Error::AlreadyExists { key: "key".into() };
        let failure = queue.join(Access::Exclusive, None).reject(exists.into());
        failure.receipt.expect("a rejection has a receipt")
    }

    fn commit(queue: &Queue) -> Result<(), Class> {
        let turn = queue.join(Access::Commit, None);
        turn.check_obstacles().map_err(|failure| failure.class)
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
    fn rejection_must_be_acknowledged_before_the_commit_starts() {
        let queue = Queue::default();
        let receipt = reject(&queue);
        let early = queue.join(Access::Commit, None);
        receipt.acknowledge();
        assert!(early.check_obstacles().is_err_and(|failure| failure.class == Class::Exists));
        drop(early);
        assert_eq!(commit(&queue), Ok(()));
    }

    #[test]
    fn a_call_during_a_hold_fails_the_commit() {
        for is_late in [false, true] {
            let queue = Queue::default();
            queue.hold(false);
            let held = queue.join(Access::Commit, None);
            assert!(!held.is_ready());
            if !is_late {
                queue.resume();
            }
            let _call = queue.join(Access::Read, None);
            assert_eq!((held.is_ready(), held.check_obstacles().is_err()), (true, is_late));
        }
    }

    #[test]
    fn a_cancelled_commit_lifts_its_hold() {
        let queue = Queue::default();
        queue.hold(false);
        drop(queue.join(Access::Commit, None));
        assert!(queue.join(Access::Exclusive, None).is_ready());
        assert_eq!(commit(&queue), Ok(()));
    }

    #[test]
    fn savepoint_removes_only_later_obstacles() {
        let queue = Queue::default();
        let unstarted = queue.announce();
        let savepoint = queue.join(Access::Exclusive, None).number;
        let rejected = reject(&queue);
        queue.undo(savepoint..=rejected.number());
        assert!(queue.has_unstarted());
        assert_eq!(commit(&queue), Err(Class::Aborted));
        unstarted.acknowledge();
        assert_eq!(commit(&queue), Ok(()));
    }

    #[test]
    fn dropped_write_is_reported_to_later_calls_only() {
        let queue = Queue::default();
        let earlier = queue.join(Access::Exclusive, None);
        drop(queue.join(Access::Exclusive, Some(Box::new(|_| async { Ok(Reply::Done) }.boxed()))));
        assert_eq!(earlier.take_dropped().count(), 0);
        assert_eq!(queue.join(Access::Commit, None).take_dropped().count(), 1);
    }
}
