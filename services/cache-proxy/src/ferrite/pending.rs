//! The changes of subscriptions that a pool has received, but not yet stored in the cluster.
//!
//! Many libraries send `SUBSCRIBE` and return without reading its confirmation. In Redis, a message that the application publishes
//! next still arrives. Here a subscription takes a commit, so each one holds a numbered [`Ticket`] until then, and a request that
//! can publish waits for the tickets from before its own arrival. It never waits for later ones, so it can neither starve nor
//! deadlock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Pending {
    issued: AtomicU64,
    /// `pipeline-max` limits the tickets of each client.
    open: watch::Sender<BTreeSet<u64>>,
}

/// A change that is pending until this is dropped.
pub(crate) struct Ticket {
    pending: Arc<Pending>,
    number: u64,
}

/// The place of a request among the tickets.
#[derive(Clone, Copy, Default)]
pub(crate) struct Arrival(u64);

impl Pending {
    pub fn ticket(self: &Arc<Pending>) -> Ticket {
        let mut number = 0;
        self.open.send_if_modified(|open| {
            number = self.issued.fetch_add(1, Ordering::SeqCst);
            open.insert(number);
            false
        });
        Ticket {
            pending: Arc::clone(self),
            number,
        }
    }

    pub fn arrival(&self) -> Arrival {
        Arrival(self.issued.load(Ordering::SeqCst))
    }

    pub fn has_earlier(&self, arrival: Arrival) -> bool {
        arrival.0 > 0 && arrival.follows_any(&self.open.borrow())
    }

    pub async fn wait_for_earlier(&self, arrival: Arrival) {
        drop(self.open.subscribe().wait_for(|open| !arrival.follows_any(open)).await);
    }
}

impl Arrival {
    fn follows_any(self, tickets: &BTreeSet<u64>) -> bool {
        tickets.first().is_some_and(|first| *first < self.0)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.pending.open.send_if_modified(|open| open.remove(&self.number));
    }
}
