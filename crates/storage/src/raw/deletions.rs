//! [`Deletions`]: counts the raw deletions that a store serves.
//!
//! A backup that finds no raw keys after its snapshot, and no deletion on any store since before it, knows that the snapshot had
//! none. It then needs no journal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

#[derive(Default)]
pub(super) struct Deletions {
    started: AtomicU64,
    finished: AtomicU64,
}

/// Drop it when replication has responded.
pub(super) struct InFlight(Arc<Deletions>);

impl Deletions {
    pub(super) fn begin(self: &Arc<Self>) -> InFlight {
        self.started.fetch_add(1, SeqCst);
        InFlight(self.clone())
    }

    /// Returns `None` while one is in flight.
    pub(super) fn count(&self) -> Option<u64> {
        let finished = self.finished.load(SeqCst);
        (self.started.load(SeqCst) == finished).then_some(finished)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, SeqCst);
    }
}
