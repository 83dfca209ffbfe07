//! [`Inbox`]: the events that wait for the hub of the change feeds.
//!
//! Posting never waits. Applied batches are dropped beyond a limit, which ends their region's subscriptions. Requests and scanned
//! rows count against their stream's memory, and the other events are bounded by the work in flight.

use std::collections::BTreeSet;

use base::{MonoTime, RegionId, runtime};
use engine::Op;
use engine::kv::{AppliedBatch, Observer};
use feed::Event;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub struct Inbox {
    batch_bytes_max: usize,
    queue: Mutex<Queue>,
    posted: Notify,
}

#[derive(Default)]
struct Queue {
    events: Vec<Event>,
    batch_bytes: usize,
    /// The regions for which `events` has an [`Event::Overflowed`].
    overflowed: BTreeSet<RegionId>,
    is_closed: bool,
}

impl Inbox {
    pub fn new(batch_bytes_max: usize) -> Inbox {
        Inbox {
            batch_bytes_max,
            queue: Mutex::default(),
            posted: Notify::new(),
        }
    }

    pub fn post(&self, events: impl IntoIterator<Item = Event>) {
        self.change(|queue| queue.events.extend(events));
    }

    /// Returns the waiting events. If there are none, it first waits for one, or until `wake_at`.
    pub async fn take(&self, wake_at: Option<MonoTime>) -> Vec<Event> {
        let posted = async {
            while self.queue.lock().events.is_empty() {
                self.posted.notified().await;
            }
        };
        match wake_at {
            Some(at) => drop(runtime::timeout_at(at, posted).await),
            None => posted.await,
        }
        let mut queue = self.queue.lock();
        queue.batch_bytes = 0;
        queue.overflowed.clear();
        std::mem::take(&mut queue.events)
    }

    /// Discards all later events.
    pub fn close(&self) {
        self.queue.lock().is_closed = true;
    }

    pub fn is_closed(&self) -> bool {
        self.queue.lock().is_closed
    }

    fn change(&self, change: impl FnOnce(&mut Queue)) {
        let mut queue = self.queue.lock();
        let was_empty = queue.events.is_empty();
        if !queue.is_closed {
            change(&mut queue);
        }
        drop(queue);
        if was_empty {
            self.posted.notify_one();
        }
    }
}

impl Observer for Inbox {
    fn on_batch(&self, applied: AppliedBatch) {
        let bytes = size_of::<Event>() + applied.batch.bytes() + applied.batch.len() * size_of::<Op>();
        self.change(|queue| {
            if queue.batch_bytes < self.batch_bytes_max {
                queue.batch_bytes += bytes;
                queue.events.push(Event::Applied(applied));
            } else if queue.overflowed.insert(applied.region) {
                // A later registration takes its snapshot after this queue is taken, so it covers the dropped batches.
                queue.events.push(Event::Overflowed(applied.region));
            }
        });
    }

    fn on_reset(&self, region: RegionId) {
        self.post([Event::Reset(region)]);
    }
}
