//! The invalidations that other clients redirect to a client. They can come from any thread.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use bytes::Bytes;
use parking_lot::Mutex;

/// A full queue is replaced with one invalidation of all keys.
const QUEUED_MAX: usize = 4096;

/// The keys that a client may no longer cache, as an array in RESP, or `None` for all keys.
pub type Invalidation = Option<Bytes>;

/// The invalidations that a client's session has yet to write.
#[derive(Debug, Default)]
pub struct Invalidations {
    queue: Mutex<Vec<Invalidation>>,
    /// Spares the session the lock, because it looks on every poll.
    is_pending: AtomicBool,
    session: OnceLock<Waker>,
}

impl Invalidations {
    /// Sets the task that [`Invalidations::push`] wakes. That task must call it before its first [`Invalidations::take`].
    pub fn register(&self, session: Waker) {
        self.session.get_or_init(|| session);
    }

    pub fn push(&self, invalidation: Invalidation) {
        let mut queue = self.queue.lock();
        if queue.len() < QUEUED_MAX {
            queue.push(invalidation);
        } else {
            *queue = vec![None];
        }
        self.is_pending.store(true, Ordering::SeqCst);
        drop(queue);
        self.session.get().into_iter().for_each(Waker::wake_by_ref);
    }

    pub fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::SeqCst)
    }

    pub fn take(&self) -> Vec<Invalidation> {
        let mut queue = self.queue.lock();
        self.is_pending.store(false, Ordering::SeqCst);
        std::mem::take(&mut *queue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_invalidates_all_keys() {
        let invalidations = Invalidations::default();
        (0..=QUEUED_MAX).for_each(|_| invalidations.push(Some(Bytes::new())));
        assert!(invalidations.is_pending());
        assert_eq!(invalidations.take(), [None]);
        assert!(!invalidations.is_pending());
    }
}
