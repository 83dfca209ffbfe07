//! State machines with mailboxes, polled by a thread pool. This is how thousands of regions share a few threads.
//!
//! A mailbox is idle, notified or dropped. Sending to an idle mailbox notifies it, which puts it in the pool's queue once,
//! however many events follow. A thread takes a batch of notified machines and passes each its events. They become idle when the
//! batch is dropped. Until then no other thread polls them, so the batched I/O of a machine is submitted in the order of its
//! steps.
//!
//! A sender can also [claim](Claim) an idle mailbox instead of queuing it, and poll it on its own thread.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use base::RegionId;
use sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use sync::{Condvar, Mutex, RwLock};

use crate::region::map::RegionMap;

const IDLE: u8 = 0;
const NOTIFIED: u8 = 1;
const DROPPED: u8 = 2;

/// The events that each mailbox can always take. Further ones are its *backlog*, and only those touch a shared counter.
const OWN_EVENTS: usize = 8;
/// The limit on the backlogs of all mailboxes, unless one alone may be longer. A hung Raft log fills all of them at once.
const BACKLOG_MAX: usize = 65_536;

/// A state machine and its pending events.
pub struct Mailbox<M, E> {
    state: AtomicU8,
    queue: Mutex<VecDeque<E>>,
    /// The limit for client requests. The store's internal events are exempt, because the work in flight bounds them.
    requests_max: usize,
    machine: Mutex<Slot<M>>,
    /// Signaled when a batch releases the machine.
    free: Condvar,
    ready: Arc<Queue<Arc<Mailbox<M, E>>>>,
    scale: Arc<Scale<E>>,
}

/// The size of the events in all mailboxes of a router. An event counts until its machine has handled it.
struct Scale<E> {
    weigh: fn(&E) -> u64,
    bytes: AtomicU64,
    /// The sum of the backlogs. A mailbox changes its part under the lock of its queue.
    backlog: AtomicU64,
}

impl<E> Scale<E> {
    fn add(&self, event: &E) {
        let bytes = (self.weigh)(event);
        if bytes > 0 {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    fn bytes_of(&self, events: &VecDeque<E>) -> u64 {
        events.iter().map(self.weigh).sum()
    }

    /// Records that a mailbox's length has changed.
    fn on_resized(&self, before: usize, after: usize) {
        let [before, after] = [before, after].map(|events| events.saturating_sub(OWN_EVENTS) as u64);
        if before != after {
            self.backlog.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    fn subtract(&self, bytes: u64) {
        if bytes > 0 {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

struct Slot<M> {
    machine: Option<M>,
    /// A thread has polled the machine and may still be executing its effects.
    is_held: bool,
}

/// The reason why an event was rejected, with the event.
pub enum Rejected<E> {
    Full(E),
    /// The region is not on this store.
    Gone(E),
}

impl<M, E> Mailbox<M, E> {
    /// Queues an event that must not be lost.
    pub fn send(self: &Arc<Self>, event: E) -> Result<(), Rejected<E>> {
        self.put(event, usize::MAX).map(|_| self.notify())
    }

    /// Queues a client request, or rejects it if the mailbox is full.
    pub fn try_send(self: &Arc<Self>, event: E) -> Result<(), Rejected<E>> {
        self.try_queue(event).map(|_| self.notify())
    }

    /// Like [`Mailbox::try_send`], but does not notify. If it returns true, the event is the only one, and the caller must see to
    /// it that [`Mailbox::notify_if_pending`] is called. Otherwise the event is handled together with the earlier ones.
    pub fn try_queue(&self, event: E) -> Result<bool, Rejected<E>> {
        self.put(event, self.requests_max)
    }

    /// Like [`Mailbox::send`], but claims the mailbox if it is idle. A removed machine's event is dropped.
    pub fn send_and_claim(self: Arc<Self>, event: E) -> Option<Claim<M, E>> {
        self.put(event, usize::MAX).ok()?;
        self.leave_idle().then(|| Claim {
            mailbox: Some(self),
            accepted: 0,
        })
    }

    pub fn notify_if_pending(self: &Arc<Self>) {
        if !self.queue.lock().is_empty() {
            self.notify();
        }
    }

    /// Returns whether the mailbox was empty.
    fn put(&self, event: E, max: usize) -> Result<bool, Rejected<E>> {
        let mut queue = self.queue.lock();
        if self.state.load(Ordering::Acquire) == DROPPED {
            return Err(Rejected::Gone(event));
        }
        let is_crowded = queue.len() >= OWN_EVENTS && self.scale.backlog.load(Ordering::Relaxed) >= max.max(BACKLOG_MAX) as u64;
        if queue.len() >= max || is_crowded {
            return Err(Rejected::Full(event));
        }
        self.scale.add(&event);
        self.scale.on_resized(queue.len(), queue.len() + 1);
        queue.push_back(event);
        Ok(queue.len() == 1)
    }

    fn notify(self: &Arc<Self>) {
        if self.leave_idle() {
            self.ready.push(self.clone());
        }
    }

    /// Returns true if the mailbox was idle. The caller must then queue or poll it.
    fn leave_idle(&self) -> bool {
        self.state
            .compare_exchange(IDLE, NOTIFIED, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    /// Passes up to `count` pending events to the machine. The mailbox stays notified.
    fn poll(&self, count: usize, handle: &mut dyn FnMut(&mut M, VecDeque<E>)) {
        let mut slot = self.machine.lock();
        let mut queue = self.queue.lock();
        self.scale.on_resized(queue.len(), queue.len().saturating_sub(count));
        let events = if count < queue.len() {
            queue.drain(..count).collect()
        } else {
            std::mem::take(&mut *queue)
        };
        drop(queue);
        let bytes = self.scale.bytes_of(&events);
        if let Some(machine) = slot.machine.as_mut() {
            handle(machine, events);
            slot.is_held = true;
        }
        self.scale.subtract(bytes);
    }

    /// Makes the mailbox idle, or notifies it again if more events have arrived.
    fn release(self: &Arc<Self>) {
        self.machine.lock().is_held = false;
        self.free.notify_all();
        if self
            .state
            .compare_exchange(NOTIFIED, IDLE, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
        {
            self.notify_if_pending();
        }
    }
}

/// The right to poll a notified mailbox. Dropping it passes the mailbox to the pool.
#[must_use]
pub struct Claim<M, E> {
    mailbox: Option<Arc<Mailbox<M, E>>>,
    accepted: usize,
}

impl<M, E> Claim<M, E> {
    /// Keeps the claim if `accept` accepts the pending events.
    pub fn keep_if(mut self, accept: impl FnOnce(&VecDeque<E>) -> bool) -> Option<Claim<M, E>> {
        let queue = self.mailbox.as_ref()?.queue.lock();
        let accepted = accept(&queue).then_some(queue.len());
        drop(queue);
        self.accepted = accepted?;
        Some(self)
    }

    /// Passes the accepted events to the machine. Later ones go to the pool when the result is dropped.
    pub fn poll(mut self, handle: &mut dyn FnMut(&mut M, VecDeque<E>)) -> Polled<M, E> {
        let mailbox = self.mailbox.take().expect("only this call and the drop take the mailbox");
        mailbox.poll(self.accepted, handle);
        Polled(vec![mailbox])
    }
}

impl<M, E> Drop for Claim<M, E> {
    fn drop(&mut self) {
        if let Some(mailbox) = self.mailbox.take() {
            mailbox.ready.push(mailbox.clone());
        }
    }
}

/// Finds the mailbox of a region.
pub struct Router<M, E> {
    mailboxes: RegionMap<Arc<Mailbox<M, E>>>,
    /// The mailboxes that need ticks, so that a tick does not visit thousands of hibernated regions. Lock it after `mailboxes`.
    awake: RwLock<BTreeMap<RegionId, Arc<Mailbox<M, E>>>>,
    requests_max: usize,
    ready: Arc<Queue<Arc<Mailbox<M, E>>>>,
    scale: Arc<Scale<E>>,
}

/// The maximum number of machines in a batch.
const BATCH: usize = 64;

impl<M, E> Router<M, E> {
    /// Returns a router and the queue that its threads poll. The queue holds each mailbox at most once, which bounds its size.
    /// `weigh` returns the size of an event, for [`Router::queued_bytes`].
    pub fn new(requests_max: usize, weigh: fn(&E) -> u64) -> (Arc<Router<M, E>>, Ready<M, E>) {
        let (ready, bytes, backlog) = (Arc::new(Queue::new()), AtomicU64::new(0), AtomicU64::new(0));
        (
            Arc::new(Router {
                mailboxes: RegionMap::default(),
                awake: RwLock::default(),
                requests_max,
                ready: ready.clone(),
                scale: Arc::new(Scale { weigh, bytes, backlog }),
            }),
            Ready {
                queue: ready,
                batch_max: BATCH,
                slow_queues: Vec::new(),
            },
        )
    }

    pub fn get(&self, region: RegionId) -> Option<Arc<Mailbox<M, E>>> {
        self.mailboxes.get(region, Arc::clone)
    }

    /// Adds a machine. Panics if the region already has one.
    pub fn insert(&self, region: RegionId, machine: M) -> Arc<Mailbox<M, E>> {
        let mailbox = Arc::new(Mailbox {
            state: AtomicU8::new(IDLE),
            queue: Mutex::default(),
            requests_max: self.requests_max,
            machine: Mutex::new(Slot {
                machine: Some(machine),
                is_held: false,
            }),
            free: Condvar::new(),
            ready: self.ready.clone(),
            scale: self.scale.clone(),
        });
        let mut all = self.mailboxes.stripe(region).write();
        let before = all.insert(region, mailbox.clone());
        assert!(before.is_none(), "region {region} has a machine already");
        self.awake.write().insert(region, mailbox.clone());
        mailbox
    }

    /// Removes a machine and returns it with its unprocessed events. It waits until the machine's last batch is dropped, so a
    /// polling thread must not call it.
    pub fn remove(&self, region: RegionId) -> Option<(M, VecDeque<E>)> {
        let mut all = self.mailboxes.stripe(region).write();
        let mailbox = all.remove(&region)?;
        self.awake.write().remove(&region);
        drop(all);
        let mut queue = mailbox.queue.lock();
        // A store would do, but Loom does not order one with a concurrent compare-and-exchange.
        mailbox.state.swap(DROPPED, Ordering::Release);
        self.scale.on_resized(queue.len(), 0);
        let left = std::mem::take(&mut *queue);
        drop(queue);
        self.scale.subtract(self.scale.bytes_of(&left));
        let mut slot = mailbox.machine.lock();
        mailbox.free.wait_while(&mut slot, |slot| slot.is_held);
        Some((slot.machine.take()?, left))
    }

    /// Makes [`Ready::wait`] return false from now on.
    pub fn close(&self) {
        self.ready.close();
    }

    /// Drops all machines, after their threads have exited.
    pub fn clear(&self) {
        self.mailboxes.clear();
        self.awake.write().clear();
        // Break the reference cycle between the queue and its mailboxes.
        self.ready.items.lock().clear();
    }

    pub fn send(&self, region: RegionId, event: E) -> Result<(), Rejected<E>> {
        match self.get(region) {
            Some(mailbox) => mailbox.send(event),
            None => Err(Rejected::Gone(event)),
        }
    }

    pub fn try_send(&self, region: RegionId, event: E) -> Result<(), Rejected<E>> {
        match self.get(region) {
            Some(mailbox) => mailbox.try_send(event),
            None => Err(Rejected::Gone(event)),
        }
    }

    /// Records whether a region is hibernated and so needs no ticks.
    pub fn set_hibernates(&self, region: RegionId, hibernates: bool) {
        let all = self.mailboxes.stripe(region).read();
        let Some(mailbox) = all.get(&region) else { return };
        let mut awake = self.awake.write();
        if hibernates {
            drop(awake.remove(&region))
        } else {
            drop(awake.insert(region, mailbox.clone()))
        }
    }

    /// Sends to every region.
    pub fn broadcast(&self, event: impl Fn() -> E) {
        let all = self.mailboxes.collect(|_, mailbox| Some(mailbox.clone()));
        for mailbox in all {
            // The region may have been removed in the meantime.
            let _gone = mailbox.send(event());
        }
    }

    /// Returns the awake regions whose machines match `filter` or are being polled. It waits for no machine.
    pub fn select_awake(&self, filter: impl Fn(&M) -> bool) -> Vec<Arc<Mailbox<M, E>>> {
        let matches = |mailbox: &&Arc<Mailbox<M, E>>| {
            let slot = mailbox.machine.try_lock();
            slot.is_none_or(|slot| slot.machine.as_ref().is_some_and(&filter))
        };
        self.awake.read().values().filter(matches).cloned().collect()
    }

    /// Sends a periodic event to the hibernated regions in one of `shares` shares. It does not visit the others.
    pub fn broadcast_hibernating(&self, share: u64, shares: u64, event: impl Fn() -> E) {
        let matching = self.mailboxes.share(share, shares);
        let awake = self.awake.read();
        let hibernating = matching.into_iter().filter(|(id, _)| !awake.contains_key(id));
        let hibernating: Vec<_> = hibernating.map(|(_, mailbox)| mailbox).collect();
        drop(awake);
        send_all(&hibernating, event);
    }

    /// Returns the size of the events that no machine has finished handling.
    pub fn queued_bytes(&self) -> u64 {
        self.scale.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of regions.
    pub fn count(&self) -> usize {
        self.mailboxes.len()
    }

    /// Returns the number of regions that get ticks.
    pub fn count_awake(&self) -> usize {
        self.awake.read().len()
    }

    /// Returns true if the region is on this store and gets no ticks.
    pub fn is_hibernating(&self, region: RegionId) -> bool {
        self.mailboxes.get(region, |_| !self.awake.read().contains_key(&region)) == Some(true)
    }

    /// Returns the number of hibernated regions.
    pub fn count_hibernating(&self) -> usize {
        self.count().saturating_sub(self.count_awake())
    }
}

/// Sends a periodic event, except where two of its variant are still pending. The second tells a machine that it is behind, and
/// more would only pile up.
pub(super) fn send_all<M, E>(mailboxes: &[Arc<Mailbox<M, E>>], event: impl Fn() -> E) {
    for mailbox in mailboxes {
        let event = event();
        let is_same = |pending: &&E| std::mem::discriminant(*pending) == std::mem::discriminant(&event);
        let is_behind = mailbox.queue.lock().iter().filter(is_same).nth(1).is_some();
        if !is_behind {
            // The region may have been removed in the meantime.
            let _gone = mailbox.send(event);
        }
    }
}

/// A queue whose readers block immediately when it is empty. Channels first spin and yield, which cost 5% of a busy store's CPU
/// time with more threads than cores.
struct Queue<T> {
    items: Mutex<VecDeque<T>>,
    not_empty: Condvar,
    /// Read and written under the lock of `items`.
    is_closed: AtomicBool,
    on_push: OnceLock<OnPush>,
}

/// Gets the length of a queue.
type OnPush = Box<dyn Fn(usize) + Send + Sync>;

impl<T> Queue<T> {
    fn new() -> Queue<T> {
        Queue {
            items: Mutex::default(),
            not_empty: Condvar::new(),
            is_closed: AtomicBool::new(false),
            on_push: OnceLock::new(),
        }
    }

    fn push(&self, item: T) {
        let mut items = self.items.lock();
        items.push_back(item);
        let length = items.len();
        drop(items);
        match self.on_push.get() {
            Some(on_push) => on_push(length),
            None => {
                self.not_empty.notify_one();
            }
        }
    }

    fn try_pop(&self) -> Option<T> {
        self.items.lock().pop_front()
    }

    /// Waits until there is an item, which another reader may take first. Returns false if the queue is closed.
    fn wait(&self) -> bool {
        let is_open = || !self.is_closed.load(Ordering::Relaxed);
        let mut items = self.items.lock();
        self.not_empty.wait_while(&mut items, |items| items.is_empty() && is_open());
        is_open()
    }

    fn close(&self) {
        let _items = self.items.lock();
        self.is_closed.store(true, Ordering::Relaxed);
        self.not_empty.notify_all();
    }
}

/// The queue of notified mailboxes.
pub struct Ready<M, E> {
    queue: Arc<Queue<Arc<Mailbox<M, E>>>>,
    batch_max: usize,
    slow_queues: Vec<SlowQueue<M, E>>,
}

/// A separate queue for the mailboxes that hold a certain kind of slow event.
struct SlowQueue<M, E> {
    queue: Arc<Queue<Arc<Mailbox<M, E>>>>,
    is_slow: fn(&E) -> bool,
}

impl<M, E> Clone for SlowQueue<M, E> {
    fn clone(&self) -> Self {
        SlowQueue {
            queue: self.queue.clone(),
            is_slow: self.is_slow,
        }
    }
}

impl<M, E> Clone for Ready<M, E> {
    fn clone(&self) -> Self {
        Ready {
            queue: self.queue.clone(),
            batch_max: self.batch_max,
            slow_queues: self.slow_queues.clone(),
        }
    }
}

impl<M, E> Ready<M, E> {
    /// Diverts the machines with a slow event to the second returned queue, which is polled one machine at a time. Other machines
    /// then do not wait for them. If several such queues match a machine, the one that was created first gets it.
    pub fn part(mut self, is_slow: fn(&E) -> bool) -> (Ready<M, E>, Ready<M, E>) {
        let long = Ready {
            queue: Arc::new(Queue::new()),
            batch_max: 1,
            slow_queues: Vec::new(),
        };
        self.slow_queues.push(SlowQueue {
            queue: long.queue.clone(),
            is_slow,
        });
        (self, long)
    }

    /// For a pool that does not call [`Ready::wait`]: calls `wake` with the number of waiting machines whenever one is added.
    pub fn with_waker(self, wake: impl Fn(usize) + Send + Sync + 'static) -> Ready<M, E> {
        assert!(self.queue.on_push.set(Box::new(wake)).is_ok(), "a queue has one waker");
        self
    }

    /// Sleeps until a machine is notified. Returns false if the router is closed, and passes that on to the slow queues.
    pub fn wait(&self) -> bool {
        let is_open = self.queue.wait();
        if !is_open {
            self.slow_queues.iter().for_each(|slow| slow.queue.close());
        }
        is_open
    }

    /// Polls a batch of machines, which may be empty. They cannot be polled again until the batch is dropped.
    pub fn poll(&self, handle: &mut dyn FnMut(&mut M, VecDeque<E>)) -> Polled<M, E> {
        let mut polled = Vec::new();
        let mut next = self.queue.try_pop();
        while let Some(mailbox) = next {
            let mut slow_queues = self.slow_queues.iter();
            match slow_queues.find(|slow| mailbox.queue.lock().iter().any(slow.is_slow)) {
                Some(slow) => slow.queue.push(mailbox),
                None => {
                    mailbox.poll(usize::MAX, handle);
                    polled.push(mailbox);
                }
            }
            next = if polled.len() < self.batch_max {
                self.queue.try_pop()
            } else {
                None
            };
        }
        Polled(polled)
    }

    /// Returns the number of machines that wait for a thread.
    pub fn waiting(&self) -> usize {
        self.queue.items.lock().len()
    }
}

/// A batch of polled machines. Dropping it releases them.
#[must_use]
pub struct Polled<M, E>(Vec<Arc<Mailbox<M, E>>>);

#[cfg(test)]
impl<M, E> Polled<M, E> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<M, E> Drop for Polled<M, E> {
    fn drop(&mut self) {
        self.0.iter().for_each(Mailbox::release);
    }
}

#[cfg(test)]
mod interleavings;
#[cfg(test)]
mod tests;
