//! [`Host`]: the interfaces through which the `storage` crate reaches Raft, PD and other stores, implemented on the simulated
//! store.
//!
//! Tasks cannot borrow the [`Store`](super::Store), so the host queues [`Action`]s that the store performs within the same event.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts, runtime};
use bytes::Bytes;
use engine::Engine;
use engine::kv::{self, Context, Kv, Modify, RegionSnapshot, RegionView, Reply, SnapshotRef};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proto::ferrite_read::{SafeTsRequest, SafeTsResponse};
use proto::kvrpcpb::{ReadIndexRequest, ReadIndexResponse};
use raftstore::peer::Event;
use raftstore::peer::delegate::Delegate;
use storage::led::LedRegions;
use storage::txn::deadlock::{DetectorLocator, Link, Reporter};
use storage::txn::gc::Source;
use storage::txn::replica::Leaders;
use tonic::Status;
use txn::gc::{LeaderRegion, SafePoints};
use txn::scheduler::{Deadlock, Detect};

use crate::message::Message;
use crate::network::Node;

/// A request to PD counts as lost after this time.
const PD_TIMEOUT: Duration = Duration::from_secs(1);
/// A link to the deadlock detector closes after this time, and the detector is looked up again.
const DETECTOR_LINK_LIFETIME: Duration = Duration::from_secs(1);
/// Takes the place of a request ID for [`Message::Located`], which has none.
pub const LOCATE_ID: u64 = 0;

/// What a task or a callback needs the store to do.
pub enum Action {
    Send(Node, Message),
    /// Puts an event into a region's mailbox.
    Post(RegionId, Event),
    /// Calls back into the `storage` crate, which requires the store's runtime.
    Call(Box<dyn FnOnce() + Send>),
    Count(&'static str),
    CountLeaseRead(RegionId),
    /// An operator from PD ended, successfully or not.
    OperatorEnded(RegionId, bool),
}

/// Shared by a store and its tasks.
#[derive(Clone)]
pub struct Host(Arc<Shared>);

struct Shared {
    id: StoreId,
    engine: Arc<dyn Engine>,
    actions: mpsc::Sender<Action>,
    /// Of the regions that this store leads.
    delegates: Mutex<BTreeMap<RegionId, Delegate>>,
    next_id: AtomicU64,
    /// Tasks that wait for a message, by request ID.
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<Message>>>,
    reporter: Mutex<Option<Reporter>>,
    safe_point: Mutex<(Ts, Option<oneshot::Sender<()>>)>,
}

impl Host {
    /// `first_id` must differ at each start of the store, or a response to the previous process could be taken for a current one.
    pub fn new(id: StoreId, engine: Arc<dyn Engine>, first_id: u64) -> (Host, mpsc::Receiver<Action>) {
        // Bounded by the tasks in flight: the store drains it whenever they have run.
        let (actions, receiver) = mpsc::channel();
        let shared = Shared {
            id,
            engine,
            actions,
            delegates: Mutex::default(),
            next_id: AtomicU64::new(first_id.max(LOCATE_ID + 1)),
            waiting: Mutex::default(),
            reporter: Mutex::default(),
            safe_point: Mutex::default(),
        };
        (Host(Arc::new(shared)), receiver)
    }

    /// The action is lost if the store has crashed.
    pub fn enqueue(&self, action: Action) {
        drop(self.0.actions.send(action));
    }

    pub fn send(&self, to: Node, message: Message) {
        self.enqueue(Action::Send(to, message));
    }

    pub fn id(&self) -> StoreId {
        self.0.id
    }

    pub fn next_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Sets or withdraws the delegate that serves a region's lease reads.
    pub fn publish(&self, region: RegionId, delegate: Option<Delegate>) {
        let mut delegates = self.0.delegates.lock();
        match delegate {
            Some(delegate) => delegates.insert(region, delegate),
            None => delegates.remove(&region),
        };
    }

    pub fn delegate(&self, region: RegionId) -> Option<Delegate> {
        self.0.delegates.lock().get(&region).cloned()
    }

    pub fn led_regions(&self) -> Vec<RegionId> {
        self.0.delegates.lock().keys().copied().collect()
    }

    /// Wakes the task that waits for this response, unless it has timed out.
    pub fn on_response(&self, id: u64, response: Message) {
        if let Some(waiter) = self.0.waiting.lock().remove(&id) {
            drop(waiter.send(response));
        }
    }

    pub fn on_deadlock(&self, deadlock: Deadlock) {
        if let Some(reporter) = self.0.reporter.lock().clone() {
            self.enqueue(Action::Call(Box::new(move || reporter.report(deadlock))));
        }
    }

    pub fn on_safe_point(&self, ts: Ts) {
        let (known, waiter) = &mut *self.0.safe_point.lock();
        *known = ts.max(*known);
        // Dropping the sender wakes the receiver.
        *waiter = None;
    }

    /// Requests a timestamp from PD, and retries until `deadline`.
    pub async fn timestamp(self, deadline: MonoTime) -> Option<Ts> {
        while runtime::now() < deadline {
            let (id, timeout) = (self.next_id(), deadline.min(runtime::now() + PD_TIMEOUT));
            if let Some(Message::Timestamp { ts, .. }) = self.ask(Node::Pd, id, Message::AskTimestamp { id }, timeout).await {
                return Some(ts);
            }
        }
        None
    }

    pub async fn ask(&self, to: Node, id: u64, request: Message, deadline: MonoTime) -> Option<Message> {
        let (sender, receiver) = oneshot::channel();
        self.0.waiting.lock().insert(id, sender);
        self.send(to, request);
        let response = runtime::timeout_at(deadline, receiver).await;
        self.0.waiting.lock().remove(&id);
        response?.ok()
    }

    fn view(&self, delegate: &Delegate) -> RegionView {
        RegionView::new(self.0.engine.snapshot(), delegate.region.clone(), delegate.term)
    }

    fn post_read(&self, ctx: &Context, at: Option<u64>, reply: Reply<SnapshotRef>) {
        let (ctx, reply) = (ctx.clone(), self.defer(reply));
        self.enqueue(Action::Post(ctx.region, Event::Read { ctx, at, reply }));
    }

    /// Wraps a callback so that it runs as an [`Action`].
    pub fn defer<T: Send + 'static>(&self, reply: Reply<T>) -> Reply<T> {
        let mut deferred = Deferred {
            host: self.clone(),
            reply: Some(reply),
        };
        Box::new(move |result| deferred.complete(result))
    }
}

/// Completes with [`kv::Error::Shutdown`] if it is dropped first, which happens when its peer is destroyed.
struct Deferred<T: Send + 'static> {
    host: Host,
    reply: Option<Reply<T>>,
}

impl<T: Send + 'static> Deferred<T> {
    fn complete(&mut self, result: Result<T, kv::Error>) {
        if let Some(reply) = self.reply.take() {
            self.host.enqueue(Action::Call(Box::new(move || reply(result))));
        }
    }
}

impl<T: Send + 'static> Drop for Deferred<T> {
    fn drop(&mut self) {
        self.complete(Err(kv::Error::Shutdown));
    }
}

impl Kv for Host {
    fn snapshot(&self, ctx: &Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        let lease_read = |delegate: &Delegate| Some(delegate.try_read(ctx, now)?.map(|()| self.view(delegate)));
        let served = self.0.delegates.lock().get(&ctx.region).and_then(lease_read);
        match served {
            Some(Ok(view)) => {
                self.enqueue(Action::CountLeaseRead(ctx.region));
                reply(Ok(Arc::new(view)));
            }
            Some(Err(error)) => reply(Err(error)),
            None => self.post_read(ctx, None, reply),
        }
    }

    fn snapshot_at(&self, ctx: &Context, index: u64, reply: Reply<SnapshotRef>) {
        self.post_read(ctx, Some(index), reply);
    }

    fn write(&self, ctx: &Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>) {
        let event = Event::Write {
            ctx: ctx.clone(),
            changes,
            deadline,
            reply: self.defer(reply),
        };
        self.enqueue(Action::Post(ctx.region, event));
    }
}

impl Leaders for Host {
    fn read_index(
        &self,
        store: StoreId,
        request: ReadIndexRequest,
        deadline: MonoTime,
    ) -> BoxFuture<'_, Result<ReadIndexResponse, Status>> {
        let id = self.next_id();
        let response = self.ask(Node::Store(store.0), id, Message::AskReadIndex { id, request }, deadline);
        Box::pin(response.map(|response| match response {
            Some(Message::ReadIndex { response, .. }) => Ok(response),
            _ => Err(no_response()),
        }))
    }

    fn safe_ts(
        &self,
        store: StoreId,
        request: SafeTsRequest,
        deadline: MonoTime,
    ) -> BoxFuture<'_, Result<SafeTsResponse, Status>> {
        let id = self.next_id();
        let response = self.ask(Node::Store(store.0), id, Message::AskSafeTs { id, request }, deadline);
        Box::pin(response.map(|response| match response {
            Some(Message::SafeTs { response, .. }) => Ok(response),
            _ => Err(no_response()),
        }))
    }
}

fn no_response() -> Status {
    Status::deadline_exceeded("the leader did not respond in time")
}

/// The address of a store is its ID.
impl DetectorLocator for Host {
    fn local_leadership(&self) -> Option<(RegionId, u64)> {
        let delegates = self.0.delegates.lock();
        let first = delegates.iter().find(|(_, delegate)| delegate.region.start_key.is_empty());
        first.map(|(&region, delegate)| (region, delegate.term))
    }

    fn leader_address(&self) -> BoxFuture<'static, Option<String>> {
        let host = self.clone();
        Box::pin(async move {
            let request = Message::Locate { key: Bytes::new() };
            match host.ask(Node::Pd, LOCATE_ID, request, runtime::now() + PD_TIMEOUT).await? {
                Message::Located { leader, .. } if leader.store_id != host.0.id.0 => Some(leader.store_id.to_string()),
                _ => None,
            }
        })
    }

    fn connect(&self, address: String, reporter: Reporter) -> Option<Box<dyn Link>> {
        *self.0.reporter.lock() = Some(reporter);
        Some(Box::new(DetectorLink {
            host: self.clone(),
            store: address.parse().expect("an address is a store ID"),
            closes_at: runtime::now() + DETECTOR_LINK_LIFETIME,
        }))
    }
}

struct DetectorLink {
    host: Host,
    store: u64,
    closes_at: MonoTime,
}

impl Link for DetectorLink {
    fn is_open(&self) -> bool {
        runtime::now() < self.closes_at
    }

    fn send(&self, detect: Detect) {
        self.host.send(Node::Store(self.store), Message::Detect(detect));
    }
}

/// A run lasts only seconds, so the safe point is pushed to the stores instead of being polled.
impl Source for Host {
    fn safe_point(&self) -> BoxFuture<'_, SafePoints> {
        let (sender, pushed) = oneshot::channel();
        self.0.safe_point.lock().1 = Some(sender);
        Box::pin(pushed.map(|_| self.0.safe_point.lock().0.into()))
    }

    fn poll_interval(&self) -> Duration {
        Duration::ZERO
    }
}

impl LedRegions for Host {
    fn regions(&self) -> Vec<LeaderRegion> {
        let led = |(&region, delegate): (&RegionId, &Delegate)| LeaderRegion {
            applied: self.view(delegate).applied().expect("reads have no fail points"),
            ctx: Context {
                region,
                epoch: raftstore::region::epoch(&delegate.region),
                ..Context::default()
            },
        };
        self.0.delegates.lock().iter().map(led).collect()
    }
}
