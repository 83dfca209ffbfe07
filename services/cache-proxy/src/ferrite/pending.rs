//! The changes of subscriptions that a pool has received, but not yet stored in the cluster.
//!
//! Many libraries send `SUBSCRIBE` and return without reading its confirmation. In Redis, a message that the application publishes
//! next still arrives. Here a subscription takes a commit, so each one holds a numbered [`Ticket`] until then, and a request that
//! can publish waits for the tickets that exist when it is about to run. It never waits for one that is queued behind it, or for
//! any later one, so it can neither starve nor deadlock.
//!
//! The `SUBSCRIBE` may still be in a socket of another thread. The request therefore first has every thread read its sockets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Pending {
    issued: AtomicU64,
    /// `pipeline-max` limits the tickets of each client.
    open: watch::Sender<BTreeSet<u64>>,
    /// The number of times that the threads were asked to read their sockets. One read answers all earlier requests.
    asked: watch::Sender<u64>,
    /// How many of those each thread has answered.
    answered: Mutex<Vec<watch::Receiver<u64>>>,
}

/// A change that is pending until this is dropped.
pub(crate) struct Ticket {
    pending: Arc<Pending>,
    number: u64,
}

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

    /// Returns the task that each thread runs for as long as it serves the pool.
    pub fn answer_for_thread(&self) -> impl Future<Output = ()> + use<> {
        let mut asked = self.asked.subscribe();
        let (answered, receiver) = watch::channel(0);
        self.answered.lock().push(receiver);
        asked.mark_changed();
        async move {
            while asked.changed().await.is_ok() {
                let count = *asked.borrow_and_update();
                // The first yield lets the event loop poll the sockets, and the second lets the sessions run that this has woken.
                tokio::task::yield_now().await;
                tokio::task::yield_now().await;
                answered.send_replace(count);
            }
        }
    }

    /// Waits until every thread has read its sockets.
    pub async fn read_sockets(&self) {
        self.asked.send_modify(|count| *count += 1);
        let (count, threads) = (*self.asked.borrow(), self.answered.lock().clone());
        for mut answered in threads {
            // It fails if the thread has left the pool.
            drop(answered.wait_for(|answered| *answered >= count).await);
        }
    }

    /// Waits for the tickets so far, or only for those before `queued`, which is the first in the caller's own queue.
    pub async fn wait_for_earlier(&self, queued: Option<&Ticket>) {
        let end = queued.map_or_else(|| self.issued.load(Ordering::SeqCst), |ticket| ticket.number);
        drop(
            self.open
                .subscribe()
                .wait_for(|open| open.first().is_none_or(|first| *first >= end))
                .await,
        );
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.pending.open.send_if_modified(|open| open.remove(&self.number));
    }
}
