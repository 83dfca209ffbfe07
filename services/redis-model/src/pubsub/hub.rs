//! Passes the messages of a process's inbox to its subscribers.
//!
//! One task does all the work, and runs while any client is subscribed. To change subscriptions, it stores the new numbers of
//! subscribers together with a marker in the inbox, delivers the messages before the marker, and only then applies and confirms
//! the change. A client therefore gets exactly the messages that were published between its confirmations.
//!
//! A message is never skipped silently. A subscriber that might miss one gets [`Event::Lost`], and nothing after that. `rollback`
//! describes how subscribers outlast a flashback or a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use super::member::{LEASE, Member};
use super::reader::Entry;
use super::{Kind, Topic, rollback};
use crate::{Database, Error, Handle, glob_matches};

/// The time between two renewals of the lease.
const RENEWAL: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The least time between two beats. All members write the same counter, so a beat for every change would serialize them.
const BEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A part of the error of a region that a flashback has closed.
const CLOSED_TEXT: &str = "closed for a flashback";
/// The bytes of messages that may wait for one subscriber.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// What a queued message costs in addition to its data.
const EVENT_BYTES: usize = size_of::<Event>();
/// Changes are stored together until they have this many topics.
const BATCH_TOPICS_MAX: usize = 1024;

/// What a subscriber receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The oldest unconfirmed [`Subscriber::change`] has taken effect.
    Confirmed,
    Message {
        /// The subscription that matched.
        topic: Topic,
        channel: Bytes,
        payload: Bytes,
    },
    /// All subscriptions have ended. The text is an error reply.
    Lost(String),
}

/// The subscriptions of one process to one database.
#[derive(Clone)]
pub struct Hub(Arc<Shared>);

struct Shared {
    handle: Handle,
    /// Holds the unconfirmed changes of each subscriber, which its caller limits, and the one of its drop.
    changes: Mutex<Vec<Change>>,
    changed: Notify,
    /// Changes only while `changes` is locked.
    is_running: watch::Sender<bool>,
    next_id: AtomicU64,
}

/// A request to subscribe or to unsubscribe.
struct Change {
    outlet: Arc<Outlet>,
    is_subscribe: bool,
    topics: Vec<Topic>,
}

/// The sending side of a subscriber's events.
struct Outlet {
    id: u64,
    sender: mpsc::UnboundedSender<Event>,
    queued_bytes: Arc<AtomicUsize>,
    is_lost: AtomicBool,
}

/// The subscriptions of one client. They end when this is dropped.
pub struct Subscriber {
    hub: Hub,
    outlet: Arc<Outlet>,
    topics: BTreeSet<Topic>,
}

/// The events of a [`Subscriber`].
pub struct Events {
    receiver: mpsc::UnboundedReceiver<Event>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Hub {
    pub fn new(database: &Database) -> Hub {
        Hub(Arc::new(Shared {
            handle: database.handle(),
            changes: Mutex::default(),
            changed: Notify::new(),
            is_running: watch::Sender::new(false),
            next_id: AtomicU64::new(0),
        }))
    }

    /// Returns a subscriber without subscriptions. It must be used within a tokio runtime.
    pub fn subscriber(&self) -> (Subscriber, Events) {
        let (sender, receiver) = mpsc::unbounded_channel(); // bounded by QUEUED_BYTES_MAX
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let outlet = Outlet {
            id: self.0.next_id.fetch_add(1, Ordering::Relaxed),
            sender,
            queued_bytes: Arc::clone(&queued_bytes),
            is_lost: AtomicBool::new(false),
        };
        let subscriber = Subscriber {
            hub: self.clone(),
            outlet: Arc::new(outlet),
            topics: BTreeSet::new(),
        };
        (subscriber, Events { receiver, queued_bytes })
    }

    /// Waits until the hub has no subscriptions, and has removed them from the cluster.
    pub async fn idle(&self) {
        drop(self.0.is_running.subscribe().wait_for(|is_running| !is_running).await);
    }

    fn submit(&self, change: Change) {
        let mut changes = self.0.changes.lock();
        changes.push(change);
        self.0.changed.notify_one();
        // Without a runtime the process is exiting, and its lease will expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current()
            && !self.0.is_running.send_replace(true)
        {
            runtime.spawn(run(Arc::clone(&self.0)));
        }
    }
}

impl Subscriber {
    /// Returns the topics, including those of an unconfirmed change.
    pub fn topics(&self) -> &BTreeSet<Topic> {
        &self.topics
    }

    /// Subscribes or unsubscribes. Changes are confirmed in order, except that one without any effect is confirmed at once.
    pub fn change(&mut self, is_subscribe: bool, mut topics: Vec<Topic>) {
        topics.retain(|topic| {
            if is_subscribe {
                self.topics.insert(topic.clone())
            } else {
                self.topics.remove(topic)
            }
        });
        if topics.is_empty() {
            return self.outlet.send(Event::Confirmed);
        }
        self.hub.submit(Change {
            outlet: Arc::clone(&self.outlet),
            is_subscribe,
            topics,
        });
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.change(false, self.topics.iter().cloned().collect());
    }
}

impl Events {
    /// Returns `None` once the subscriber has been dropped. It is cancel-safe.
    pub async fn next(&mut self) -> Option<Event> {
        let event = self.receiver.recv().await?;
        self.queued_bytes.fetch_sub(event.bytes(), Ordering::Relaxed);
        Some(event)
    }
}

impl Event {
    fn bytes(&self) -> usize {
        match self {
            Event::Message { channel, payload, .. } => EVENT_BYTES + channel.len() + payload.len(),
            Event::Confirmed | Event::Lost(_) => 0,
        }
    }
}

impl Outlet {
    fn send(&self, event: Event) {
        if self.is_lost.load(Ordering::Relaxed) {
            return;
        }
        if self.queued_bytes.fetch_add(event.bytes(), Ordering::Relaxed) > QUEUED_BYTES_MAX {
            return self.lose("ERR the subscriber does not read its messages fast enough");
        }
        // The receiver is gone if its client is.
        drop(self.sender.send(event));
    }

    fn lose(&self, reason: &str) {
        if !self.is_lost.swap(true, Ordering::Relaxed) {
            drop(self.sender.send(Event::Lost(reason.to_owned())));
        }
    }
}

/// The subscribers of each topic, by their IDs.
type Routes = BTreeMap<Topic, BTreeMap<u64, Arc<Outlet>>>;

/// The state of the task while it is one member.
struct Membership<'a> {
    shared: &'a Shared,
    member: Member<'a>,
    routes: Routes,
    /// The changes that are being stored.
    batch: Vec<Change>,
    /// When the last successful renewal of the lease began.
    renewed: Instant,
    /// When the lease was last renewed, or a rollback was last seen to be running. No message is published during one.
    alive: Instant,
    /// When the next update increments the beat counter.
    next_beat: Instant,
    /// When the task last looked for a dead member.
    reaped: Instant,
}

/// Runs until there are neither subscriptions nor changes.
async fn run(shared: Arc<Shared>) {
    loop {
        let mut membership = Membership {
            shared: &shared,
            member: Member::new(&shared.handle),
            routes: Routes::new(),
            batch: Vec::new(),
            renewed: Instant::now(),
            alive: Instant::now(),
            next_beat: Instant::now(),
            reaped: Instant::now(),
        };
        let outcome = membership.serve().await;
        if let Err(error) = &outcome {
            tracing::warn!(%error, "disconnecting all subscribers, because they may miss messages");
            let (reason, subscribed) = (error.to_string(), membership.routes.values().flat_map(BTreeMap::values));
            let outlets = subscribed.chain(membership.batch.iter().map(|change| &change.outlet));
            outlets.for_each(|outlet| outlet.lose(&reason));
        }
        if membership.member.has_joined
            && let Err(error) = membership.member.leave(outcome.is_err()).await
        {
            tracing::debug!(%error, "failed to remove the inbox, which will expire");
        }
        let changes = shared.changes.lock();
        if changes.is_empty() {
            shared.is_running.send_replace(false);
            return;
        }
    }
}

impl Membership<'_> {
    /// Returns when no subscriptions are left. After an error, messages may have been lost.
    async fn serve(&mut self) -> Result<(), Error> {
        loop {
            match self.serve_member().await {
                Err(Error::SubscriptionsLost) => self.recover().await?,
                outcome => return outcome,
            }
        }
    }

    async fn serve_member(&mut self) -> Result<(), Error> {
        loop {
            self.take_batch();
            if self.batch.is_empty() && self.routes.is_empty() {
                return Ok(());
            }
            let renewal = self.renewed + RENEWAL;
            if !self.batch.is_empty() || Instant::now() >= renewal {
                self.update().await?;
                continue;
            }
            let read = tokio::select! {
                read = self.member.read(None) => read,
                () = self.shared.changed.notified() => continue,
                () = tokio::time::sleep_until(renewal) => continue,
            };
            match read {
                Ok(entries) => self.deliver(entries).await,
                Err(error) => self.pause_after(error).await?,
            }
        }
    }

    fn take_batch(&mut self) {
        let mut changes = self.shared.changes.lock();
        // A lost subscriber belongs to an earlier membership, or is waiting to be removed from this one.
        changes
            .retain(|change| !change.outlet.is_lost.load(Ordering::Relaxed) || (!change.is_subscribe && self.member.has_joined));
        let (mut count, mut topics) = (0, 0);
        while let Some(change) = changes.get(count).filter(|_| topics < BATCH_TOPICS_MAX) {
            (count, topics) = (count + 1, topics + change.topics.len());
        }
        self.batch = changes.drain(..count).collect();
    }

    /// Stores the batch and renews the lease. Then it delivers the earlier messages, and applies and confirms the batch.
    async fn update(&mut self) -> Result<(), Error> {
        let mut changed = Routes::new();
        for change in &self.batch {
            for topic in &change.topics {
                let current = || self.routes.get(topic).cloned().unwrap_or_default();
                let outlets = changed.entry(topic.clone()).or_insert_with(current);
                if change.is_subscribe {
                    outlets.insert(change.outlet.id, Arc::clone(&change.outlet));
                } else {
                    outlets.remove(&change.outlet.id);
                }
            }
        }
        let counts = counts_of(&changed);
        let marker = self.store(&counts).await?;
        self.deliver_until(&marker).await?;
        for (topic, outlets) in changed {
            if outlets.is_empty() {
                self.routes.remove(&topic);
            } else {
                self.routes.insert(topic, outlets);
            }
        }
        self.batch.drain(..).for_each(|change| change.outlet.send(Event::Confirmed));
        self.maintain().await;
        Ok(())
    }

    /// Does the work that can wait until the next update if it fails.
    async fn maintain(&mut self) {
        if Instant::now() >= self.next_beat && !self.routes.is_empty() {
            self.next_beat = Instant::now() + BEAT_INTERVAL;
            if let Err(error) = rollback::beat(&self.shared.handle).await {
                tracing::debug!(%error, "failed to increment the beat counter");
            }
        }
        if self.reaped.elapsed() >= RENEWAL {
            self.reaped = Instant::now();
            if let Err(error) = self.member.reap().await {
                tracing::debug!(%error, "failed to remove the subscriptions of a stopped proxy");
            }
        }
    }

    /// Registers the subscriptions as a new member after a rollback, and delivers the messages that were published since.
    async fn recover(&mut self) -> Result<(), Error> {
        self.shared.changes.lock().splice(..0, self.batch.drain(..));
        while !self.open_log().await? {}
        let counts = counts_of(&self.routes);
        let shared = self.shared;
        let old = std::mem::replace(&mut self.member, Member::new(&shared.handle));
        let marker = self.store(&counts).await?;
        let mut replay = loop {
            match old.hand_over(self.member.id).await {
                Ok(replay) => break replay,
                Err(error) => self.pause_after(error).await?,
            }
        };
        loop {
            match replay.read().await {
                Ok(Some(entries)) => self.deliver(entries).await,
                Ok(None) => break,
                Err(error) => self.pause_after(error).await?,
            }
        }
        tracing::info!(topics = counts.len(), "subscribed again after a flashback or a restore");
        self.deliver_until(&marker).await
    }

    /// Returns true if the log has the messages that the member has missed, and false after a pause if that is not known yet.
    async fn open_log(&mut self) -> Result<bool, Error> {
        if self.alive.elapsed() > LEASE {
            return Err(Error::SubscriptionsLost);
        }
        match rollback::beat(&self.shared.handle).await {
            Ok(true) => Ok(true),
            Ok(false) => Err(Error::SubscriptionsLost),
            Err(error) => self.pause_after(error).await.map(|()| false),
        }
    }

    /// Retries [`Member::update`] while the lease lasts, and returns its marker.
    async fn store(&mut self, counts: &[(Topic, usize)]) -> Result<Bytes, Error> {
        loop {
            let started = Instant::now();
            match self.member.update(counts).await {
                Ok(marker) => {
                    (self.renewed, self.alive) = (started, started);
                    return Ok(marker);
                }
                Err(error) => self.pause_after(error).await?,
            }
        }
    }

    async fn deliver_until(&mut self, marker: &Bytes) -> Result<(), Error> {
        loop {
            match self.member.read(Some(marker)).await {
                Ok(entries) => {
                    let is_done = entries.last().ok_or(Error::SubscriptionsLost)?.id == marker;
                    self.deliver(entries).await;
                    if is_done {
                        return Ok(());
                    }
                }
                Err(error) => self.pause_after(error).await?,
            }
        }
    }

    /// Waits before another attempt, or returns the error if that would be useless.
    async fn pause_after(&mut self, error: Error) -> Result<(), Error> {
        if matches!(&error, Error::Closed(_)) || matches!(&error, Error::Unavailable(text) if text.contains(CLOSED_TEXT)) {
            self.alive = Instant::now();
        }
        if !error.is_transient() || self.alive.elapsed() > LEASE {
            return Err(error);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }

    async fn deliver(&self, entries: Vec<Entry>) {
        let first = |kind| Topic {
            kind,
            name: Bytes::new(),
        };
        for (channel, payload) in entries.into_iter().filter_map(|entry| entry.message) {
            let patterns = self.routes.range(first(Kind::Pattern)..first(Kind::Sharded));
            let patterns =
                patterns.filter(|(pattern, _)| channel.kind == Kind::Channel && glob_matches(&pattern.name, &channel.name));
            for (topic, outlets) in self.routes.get_key_value(&channel).into_iter().chain(patterns) {
                for outlet in outlets.values() {
                    outlet.send(Event::Message {
                        topic: topic.clone(),
                        channel: channel.name.clone(),
                        payload: payload.clone(),
                    });
                }
            }
            // Subscribers on this thread must get a chance to keep up with large messages.
            if payload.len() > QUEUED_BYTES_MAX / 1024 {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Returns the number of subscribers of each topic.
fn counts_of(routes: &Routes) -> Vec<(Topic, usize)> {
    routes.iter().map(|(topic, outlets)| (topic.clone(), outlets.len())).collect()
}
