//! [`Outbox`]: the messages that wait for one consumer, and the [`Quota`] that limits the memory of all feeds.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use base::RegionId;
use parking_lot::Mutex;
use proto::cdcpb::event::{Entries, Event as Payload, Row};
use proto::cdcpb::{ChangeDataEvent, Event, ResolvedTs};

use crate::{metrics, rows};

/// A message takes no more events once it has this size.
const MESSAGE_BYTES: usize = 1 << 20;
/// A stream with less than this is never congested, so that a slow consumer cannot starve the others.
const STREAM_BYTES_MIN: usize = 16 << 10;
/// An incremental scan waits while its stream has this much.
const SCAN_AHEAD_BYTES: usize = 4 << 20;

/// The memory of a store's feeds. Unsent events and tracked locks may each use up to the limit.
#[derive(Debug)]
pub struct Quota {
    limit: usize,
    events: Arc<AtomicUsize>,
    locks: Arc<AtomicUsize>,
}

impl Quota {
    pub fn new(limit_bytes: usize) -> Arc<Quota> {
        Arc::new(Quota {
            limit: limit_bytes,
            events: Arc::default(),
            locks: Arc::default(),
        })
    }

    /// Returns an empty charge for tracked locks.
    pub(crate) fn charge_locks(&self) -> Charge {
        Charge {
            bytes: 0,
            total: self.locks.clone(),
            stream: None,
        }
    }

    pub(crate) fn has_too_many_locks(&self) -> bool {
        self.locks.load(Relaxed) > self.limit
    }

    pub(crate) fn used(&self) -> usize {
        self.events.load(Relaxed) + self.locks.load(Relaxed)
    }
}

/// Memory that counts until this is dropped.
#[derive(Debug)]
pub struct Charge {
    bytes: usize,
    total: Arc<AtomicUsize>,
    stream: Option<Arc<AtomicUsize>>,
}

impl Charge {
    pub(crate) fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        for counter in self.stream.iter().chain([&self.total]) {
            counter.fetch_add(bytes, Relaxed);
        }
    }

    pub(crate) fn shrink(&mut self, bytes: usize) {
        self.bytes -= bytes;
        for counter in self.stream.iter().chain([&self.total]) {
            counter.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

/// The queue of one stream. Adding never waits and never fails, so callers first check that there is capacity.
#[derive(Debug)]
pub struct Outbox {
    quota: Arc<Quota>,
    bytes: Arc<AtomicUsize>,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<(ChangeDataEvent, Charge)>,
    consumer: Option<Waker>,
    /// Set if the consumer had a backlog at the last check, and has taken nothing since.
    is_stalled: bool,
    /// Why the stream ends after the queued messages.
    closed: Option<String>,
}

impl Outbox {
    pub fn new(quota: Arc<Quota>) -> Arc<Outbox> {
        Arc::new(Outbox {
            quota,
            bytes: Arc::default(),
            queue: Mutex::default(),
        })
    }

    /// Returns the next message, or the reason why there are no more.
    pub fn poll_next(&self, cx: &Context<'_>) -> Poll<Result<ChangeDataEvent, String>> {
        let mut queue = self.queue.lock();
        if let Some((message, _)) = queue.messages.pop_front() {
            queue.is_stalled = false;
            return Poll::Ready(Ok(message));
        }
        queue.consumer = Some(cx.waker().clone());
        queue.closed.clone().map_or(Poll::Pending, |reason| Poll::Ready(Err(reason)))
    }

    /// Ends the stream after the messages that are queued now.
    pub fn close(&self, reason: &str) {
        self.change(|queue| queue.closed = Some(reason.to_owned()));
    }

    /// Discards the messages and ends the stream, if the consumer has taken none of its backlog since the previous call. Returns
    /// true if it did.
    pub(crate) fn abort_if_stalled(&self) -> bool {
        let mut queue = self.queue.lock();
        let has_backlog = self.bytes() > STREAM_BYTES_MIN && !queue.messages.is_empty();
        let was_stalled = std::mem::replace(&mut queue.is_stalled, has_backlog);
        if was_stalled {
            queue.messages.clear();
            drop(queue);
            self.close("the consumer has stopped reading; resume from the last resolved timestamp");
        }
        was_stalled
    }

    /// Counts memory that is on its way to this outbox.
    pub fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge {
            bytes: 0,
            total: self.quota.events.clone(),
            stream: Some(self.bytes.clone()),
        };
        charge.grow(bytes);
        charge
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns true if the stream has used up its quarter of the quota, or if the store has used up all of it.
    pub fn is_congested(&self) -> bool {
        let (own, limit) = (self.bytes(), self.quota.limit);
        own > limit / 4 || (own > STREAM_BYTES_MIN && self.quota.events.load(Relaxed) > limit)
    }

    /// Returns true if a scan may read another chunk. Scans leave most of the memory to live changes, which cannot wait.
    pub fn admits_scan(&self) -> bool {
        let (own, limit) = (self.bytes(), self.quota.limit);
        own <= SCAN_AHEAD_BYTES.min(limit / 16) && (own <= STREAM_BYTES_MIN || self.quota.events.load(Relaxed) <= limit / 2)
    }

    pub(crate) fn push_row(&self, region: RegionId, request_id: u64, row: Row) {
        metrics::ROWS.inc();
        self.add_event(rows::memory_of(&row), |events| match events.last_mut() {
            Some(Event {
                region_id,
                request_id: last_id,
                event: Some(Payload::Entries(rows)),
                ..
            }) if (*region_id, *last_id) == (region.0, request_id) => rows.entries.push(row),
            _ => events.push(event(region, request_id, Payload::Entries(Entries { entries: vec![row] }))),
        });
    }

    pub(crate) fn push_event(&self, region: RegionId, request_id: u64, payload: Payload) {
        self.add_event(2 * size_of::<Event>(), |events| {
            events.push(event(region, request_id, payload))
        });
    }

    pub(crate) fn push_resolved(&self, resolved: ResolvedTs) {
        let changed = resolved.idle_set.as_ref().map_or(0, |set| set.left.len() + set.joined.len());
        let charge = self.charge(size_of::<(ChangeDataEvent, Charge)>() + (resolved.regions.len() + changed) * size_of::<u64>());
        let message = ChangeDataEvent {
            events: Vec::new(),
            resolved_ts: Some(resolved),
        };
        self.change(|queue| queue.messages.push_back((message, charge)));
    }

    /// Lets `add` extend the last message, or a new one.
    fn add_event(&self, bytes: usize, add: impl FnOnce(&mut Vec<Event>)) {
        self.change(|queue| {
            let is_full =
                |(last, charge): &(ChangeDataEvent, Charge)| last.resolved_ts.is_some() || charge.bytes >= MESSAGE_BYTES;
            if queue.messages.back().is_none_or(is_full) {
                queue.messages.push_back((ChangeDataEvent::default(), self.charge(0)));
            }
            let (message, charge) = queue.messages.back_mut().expect("pushed above");
            let before = message.events.len();
            add(&mut message.events);
            charge.grow(bytes + (message.events.len() - before) * size_of::<Event>());
        });
    }

    /// Changes the queue unless it is closed, and wakes the consumer.
    fn change(&self, change: impl FnOnce(&mut Queue)) {
        let mut queue = self.queue.lock();
        if queue.closed.is_none() {
            change(&mut queue);
        }
        let consumer = queue.consumer.take();
        drop(queue);
        if let Some(consumer) = consumer {
            consumer.wake();
        }
    }
}

fn event(region: RegionId, request_id: u64, payload: Payload) -> Event {
    Event {
        region_id: region.0,
        request_id,
        event: Some(payload),
        ..Event::default()
    }
}
