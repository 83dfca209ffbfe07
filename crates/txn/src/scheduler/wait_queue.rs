//! [`WaitQueues`]: the pessimistic lock requests that wait for a key to be released.
//!
//! The oldest transaction is next, regardless of arrival order. So a transaction that gets a conflict and retries keeps its
//! position, and none starves. The scheduler limits the total number of waiters. It also rechecks each waiter periodically,
//! because a leader change drops in-memory locks without a release.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::Ts;
use bytes::Bytes;

use super::TaskId;
use crate::key::Key;
use crate::metrics;

/// The waiting tasks by key. A task waits for at most one key.
#[derive(Debug)]
pub struct WaitQueues {
    queues: BTreeMap<Key, BTreeSet<(Ts, TaskId)>>,
    len: usize,
    /// The sum of `len` over all stripes.
    store_len: Arc<AtomicUsize>,
}

impl WaitQueues {
    pub fn new(store_len: Arc<AtomicUsize>) -> WaitQueues {
        WaitQueues {
            queues: BTreeMap::new(),
            len: 0,
            store_len,
        }
    }

    /// Adds a task of the transaction `start_ts` to the queue of `key`.
    pub fn enter(&mut self, key: Key, start_ts: Ts, task: TaskId) {
        let new = self.queues.entry(key).or_default().insert((start_ts, task));
        assert!(new, "{task:?} waits twice");
        self.len += 1;
        self.store_len.fetch_add(1, Ordering::Relaxed);
        metrics::LOCK_WAITERS.inc();
    }

    pub fn leave(&mut self, key: &Key, start_ts: Ts, task: TaskId) {
        let queue = self.queues.get_mut(key).expect("the task waits for the key");
        assert!(queue.remove(&(start_ts, task)), "{task:?} does not wait");
        if queue.is_empty() {
            self.queues.remove(key);
        }
        self.len -= 1;
        self.store_len.fetch_sub(1, Ordering::Relaxed);
        metrics::LOCK_WAITERS.dec();
    }

    /// Returns the next waiter for `key`.
    pub fn first(&self, key: &Key) -> Option<TaskId> {
        Some(self.queues.get(key)?.first()?.1)
    }

    /// Returns all waiters for `key`, in queue order.
    pub fn of(&self, key: &Key) -> impl Iterator<Item = TaskId> {
        self.queues.get(key).into_iter().flatten().map(|(_, task)| *task)
    }

    /// Requests of one transaction that wait for `key`.
    pub fn of_transaction(&self, key: &Key, start_ts: Ts) -> impl Iterator<Item = TaskId> {
        let own = (start_ts, TaskId(0))..=(start_ts, TaskId(u64::MAX));
        let queue = self.queues.get(key).into_iter();
        queue.flat_map(move |queue| queue.range(own.clone())).map(|(_, task)| *task)
    }

    /// Returns all waiters, in key order.
    pub fn all(&self) -> impl Iterator<Item = TaskId> {
        self.queues.values().flatten().map(|(_, task)| *task)
    }

    /// Returns the waiters for keys in the encoded range `[start, end)`. An empty end is unbounded.
    pub fn in_range(&self, start: &Bytes, end: &Bytes) -> impl Iterator<Item = TaskId> {
        let queues = self.queues.range(Key::from_encoded(start.clone())..);
        let queues = queues.take_while(move |(key, _)| end.is_empty() || key.encoded() < end);
        queues.flat_map(|(_, queue)| queue).map(|(_, task)| *task)
    }

    /// Returns the number of waiters in all stripes.
    pub fn store_len(&self) -> usize {
        self.store_len.load(Ordering::Relaxed)
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_are_ordered_by_start_ts_and_then_by_arrival() {
        let (a, b) = (Key::from_user(b"a"), Key::from_user(b"b"));
        let mut queues = WaitQueues::new(Arc::default());
        queues.enter(a.clone(), Ts(30), TaskId(1));
        queues.enter(a.clone(), Ts(10), TaskId(3));
        queues.enter(a.clone(), Ts(10), TaskId(2));
        queues.enter(b.clone(), Ts(5), TaskId(4));
        assert_eq!(queues.of(&a).collect::<Vec<_>>(), [TaskId(2), TaskId(3), TaskId(1)]);
        assert_eq!(queues.first(&a), Some(TaskId(2)));
        queues.leave(&a, Ts(10), TaskId(2));
        queues.leave(&b, Ts(5), TaskId(4));
        assert_eq!((queues.first(&a), queues.first(&b), queues.len()), (Some(TaskId(3)), None, 2));
        assert_eq!(queues.all().collect::<Vec<_>>(), [TaskId(3), TaskId(1)]);
    }
}
