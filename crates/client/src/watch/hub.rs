//! Runs the state machine of a client's watches, with one stream per store.
//!
//! Each stream has a connection and a task of its own. The task always reads, so a slow watch does not delay the others. It
//! pauses only while a watch writes to its temporary file. The lock on [`State`] is taken before the region cache's.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::runtime::{self, Spawner};
use base::{MonoTime, StoreId, Ts};
use parking_lot::Mutex;
use proto::cdcpb::Follower;
use proto::cdcpb::change_data_client::ChangeDataClient;
use proto::cdcpb::event::{Event, LogType};
use proto::cdcpb::{ChangeDataEvent, ChangeDataRequest, ResolvedTs};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::order::{Effect, Machine, SpanId, SpillJob, WatchId};
use super::spill_file::SpillFile;
use super::wire::{self, Ending};
use super::{Break, ChangeBatch, Source, WatchError, WatchOptions};
use crate::cache::Region;
use crate::error::is_rejection;
use crate::keys::KeyRange;
use crate::store::Store;
use crate::{Error, ErrorCode, Hint, net};

/// The interval of the state machine's timer.
const TICK: Duration = Duration::from_millis(100);
/// The minimum time between warnings about failures that are retried.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of concurrent region lookups.
const LOOKUPS_MAX: usize = 16;

/// A client's hub, which exists while the client has watches.
#[derive(Default)]
pub(crate) struct HubSlot {
    owner: Mutex<Weak<Owner>>,
    /// Sent with the registrations of all the client's watches.
    pub follower: Mutex<Follower>,
}

/// Stops the hub's tasks when the last watch ends.
struct Owner {
    hub: Arc<Hub>,
    _stop: DropGuard,
}

struct Hub {
    source: Arc<dyn Source>,
    state: Mutex<State>,
    lookups: Semaphore,
    /// Notified after each job on a temporary file.
    spilled: Notify,
    /// A watch may be dropped outside the runtime.
    runtime: Spawner,
    stop: CancellationToken,
}

#[derive(Default)]
struct State {
    machine: Machine,
    wakers: BTreeMap<WatchId, Arc<Notify>>,
    /// Only the watch's one running job locks its file.
    files: BTreeMap<WatchId, Arc<Mutex<SpillFile>>>,
    streams: BTreeMap<StoreId, FeedStream>,
    /// The last failure that was retried. It explains a watch that does not register in time.
    last_failure: Option<Error>,
    warned_at: Option<MonoTime>,
}

struct FeedStream {
    store: Arc<Store>,
    // Bounded by the spans, each of which registers once and deregisters once.
    requests: mpsc::UnboundedSender<ChangeDataRequest>,
    /// The highest resolved timestamp that was requested for all regions.
    requested: Ts,
    has_accepted_idle_set: bool,
}

/// One watch of a hub.
pub(super) struct Subscription {
    owner: Arc<Owner>,
    id: WatchId,
    waker: Arc<Notify>,
}

impl Subscription {
    /// Starts a watch of the changes after `checkpoint` in a wire range.
    pub fn open(source: &Arc<dyn Source>, range: KeyRange, checkpoint: Ts, options: WatchOptions) -> Subscription {
        let slot = source.watches();
        let owner = slot.get_or_start(source);
        let waker = Arc::new(Notify::new());
        let id = owner.hub.step(|state| {
            let id = state.machine.open(MonoTime::now(), range, checkpoint, options);
            state.wakers.insert(id, waker.clone());
            id
        });
        Subscription { owner, id, waker }
    }

    /// Waits until all regions are registered. Fails if `deadline` passes without one more.
    pub async fn wait_until_registered(&self, deadline: Duration) -> Result<(), WatchError> {
        let hub = &self.owner.hub;
        let (mut most, mut has_timed_out) = (0, false);
        loop {
            let (initialized, spans) = hub.step(|state| state.machine.initialized(self.id))?;
            if initialized == spans {
                return Ok(());
            }
            if has_timed_out && initialized <= most {
                let last = hub.state.lock().last_failure.take().map(Box::new);
                let attempts = 1;
                return Err(Error::DeadlineExceeded {
                    deadline,
                    attempts,
                    last,
                }
                .into());
            }
            most = most.max(initialized);
            has_timed_out = runtime::timeout(deadline, self.waker.notified()).await.is_err();
        }
    }

    /// Waits for the next batch, and returns it with the breaks that follow its changes. Keys are wire keys. It is cancel-safe.
    pub async fn next(&self) -> Result<(ChangeBatch, Vec<Break>), WatchError> {
        let take = |state: &mut State| {
            let next = state.machine.take(MonoTime::now(), self.id)?;
            Some(next.map(|batch| (batch, state.machine.take_breaks(self.id))))
        };
        loop {
            if let Some(next) = self.owner.hub.step(take) {
                return next;
            }
            self.waker.notified().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let hub = &self.owner.hub;
        let file = hub.step(|state| {
            state.machine.close(self.id);
            state.wakers.remove(&self.id);
            state.files.remove(&self.id)
        });
        // Closing a large file can block.
        if let Some(file) = file {
            hub.runtime.spawn_blocking(move || drop(file));
        }
    }
}

impl HubSlot {
    fn get_or_start(&self, source: &Arc<dyn Source>) -> Arc<Owner> {
        let mut slot = self.owner.lock();
        if let Some(owner) = slot.upgrade() {
            return owner;
        }
        let hub = Arc::new(Hub {
            source: source.clone(),
            state: Mutex::default(),
            lookups: Semaphore::new(LOOKUPS_MAX),
            spilled: Notify::new(),
            runtime: Spawner::current(),
            stop: CancellationToken::new(),
        });
        hub.spawn(hub.clone().run_timer());
        let _stop = hub.stop.clone().drop_guard();
        let owner = Arc::new(Owner { hub, _stop });
        *slot = Arc::downgrade(&owner);
        owner
    }
}

impl Hub {
    /// Changes the state, and starts the resulting effects.
    fn step<T>(self: &Arc<Hub>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        for effect in state.machine.take_effects() {
            match effect {
                Effect::Locate { span, range, delay } => self.spawn(self.clone().locate(span, range, delay)),
                Effect::Register(request) => state.send(request.region.store(), wire::register(&*self.source, &request)),
                Effect::Deregister { span, region } => state.send(region.store(), wire::deregister(&*self.source, span, &region)),
                Effect::Resolve { store, ts, regions } => {
                    let stream = state.streams.get_mut(&store);
                    if let Some(stream) = stream.filter(|stream| stream.store.is_ferrite && ts > stream.requested) {
                        if regions.is_empty() {
                            stream.requested = ts;
                        }
                        state.send(store, wire::resolve(&*self.source, ts, regions));
                    }
                }
                Effect::Check(region) => {
                    let is_ferrite = state.streams.get(&region.store()).is_none_or(|it| it.store.is_ferrite);
                    self.spawn(self.clone().check(region, is_ferrite));
                }
                Effect::Spill(id, job) => self.start_spill_job(id, state.files.entry(id).or_default().clone(), job),
                Effect::Wake(id) => {
                    if let Some(waker) = state.wakers.get(&id) {
                        waker.notify_one();
                    }
                }
            }
        }
        result
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    fn start_spill_job(self: &Arc<Hub>, id: WatchId, file: Arc<Mutex<SpillFile>>, job: SpillJob) {
        let hub = self.clone();
        self.runtime.spawn_blocking(move || {
            let result = file.lock().run(job);
            hub.step(|state| state.machine.on_spilled(id, result));
            hub.spilled.notify_waiters();
        });
    }

    /// Applies backpressure to the stores until the watches have written what exceeds their buffers.
    async fn wait_for_spills(&self) {
        loop {
            let spilled = self.spilled.notified();
            if !self.state.lock().machine.is_spilling() {
                return;
            }
            spilled.await;
        }
    }

    async fn run_timer(self: Arc<Hub>) {
        loop {
            runtime::sleep(TICK).await;
            self.step(|state| state.machine.on_tick(MonoTime::now()));
        }
    }

    async fn locate(self: Arc<Hub>, span: SpanId, range: KeyRange, delay: Duration) {
        if !delay.is_zero() {
            runtime::sleep(delay).await;
        }
        let _permit = self.lookups.acquire().await;
        if !self.state.lock().machine.has_span(span) {
            return;
        }
        let router = self.source.router();
        let located = router.locate(&mut router.begin(), &range).await;
        self.step(|state| {
            let outcome = located.and_then(|located| {
                let Some((region, store)) = located else {
                    state.machine.retry(span);
                    return Ok(());
                };
                if !store.is_ferrite {
                    check_tikv_serves(&*self.source, &range, state.machine.accepts_omissions(span))?;
                }
                let end = router.wire_of_boundary(region.end())?;
                self.ensure_stream(state, region.store(), store);
                state.machine.on_located(MonoTime::now(), span, region, &end);
                Ok(())
            });
            if let Err(error) = outcome {
                state.on_failure(span, error);
            }
        });
    }

    /// Looks for the reason that a region makes no progress. Ferrite's stores resolve old locks themselves, but TiKV leaves that
    /// to the consumer.
    async fn check(self: Arc<Hub>, region: Arc<Region>, is_ferrite: bool) {
        if !is_ferrite && let Err(error) = self.source.resolve_old_locks(&region).await {
            let error = base::log::chain(&error);
            tracing::warn!(region_id = region.meta.id, %error, "cannot resolve the locks that delay a watch");
        }
        let has_moved = self.source.router().has_leader_moved(&region).await;
        self.step(|state| state.machine.on_checked(MonoTime::now(), &region, has_moved));
    }

    fn ensure_stream(self: &Arc<Hub>, state: &mut State, id: StoreId, store: Arc<Store>) {
        state.streams.entry(id).or_insert_with(|| {
            // Bounded by the spans.
            let (requests, outgoing) = mpsc::unbounded_channel();
            self.spawn(self.clone().run_stream(id, store.clone(), outgoing));
            FeedStream {
                store,
                requests,
                requested: Ts(0),
                has_accepted_idle_set: false,
            }
        });
    }

    /// Reads a stream until it breaks, and then registers its spans again.
    async fn run_stream(self: Arc<Hub>, id: StoreId, store: Arc<Store>, outgoing: mpsc::UnboundedReceiver<ChangeDataRequest>) {
        let Err(status) = self.read_stream(id, &store, outgoing).await;
        tracing::debug!(store_id = id.0, %status, "a change feed ended");
        // A store at its limit of streams may accept one later.
        let status = match status.code() {
            Code::ResourceExhausted => Status::unavailable(status.message()),
            _ => status,
        };
        self.step(|state| {
            state.streams.remove(&id);
            let spans = state.machine.spans_on(id);
            if !is_rejection(&status) {
                let regions = spans.iter().filter_map(|span| state.machine.region_of(*span));
                self.source.router().on_feed_broken(id, &store, regions);
            }
            for span in spans {
                state.on_failure(span, store.error(status.clone()));
            }
        });
    }

    async fn read_stream(
        self: &Arc<Hub>,
        id: StoreId,
        store: &Store,
        outgoing: mpsc::UnboundedReceiver<ChangeDataRequest>,
    ) -> Result<std::convert::Infallible, Status> {
        let router = self.source.router();
        let channel = net::to_store(router.pd.dialer(), &store.address, Default::default())
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = ChangeDataClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut request = tonic::Request::new(UnboundedReceiverStream::new(outgoing));
        // TiKV needs this to tell the registrations of one region apart. Without it, Ferrite reports a resolved timestamp once
        // for all of them.
        if !store.is_ferrite {
            let feature = MetadataValue::from_static("stream-multiplexing");
            request.metadata_mut().insert("features", feature);
        }
        let mut messages = client.event_feed_v2(request).await?.into_inner();
        while let Some(message) = messages.message().await? {
            // TiKV does not compare the checkpoint with the GC safe point. If GC has not passed it by now, the scan was complete.
            let oldest = if !store.is_ferrite && ends_scan(&message) {
                let safe_point = router.pd.gc_safe_point().await;
                safe_point.map_err(|error| Status::unavailable(format!("read the GC safe point: {error}")))?
            } else {
                Ts(0)
            };
            self.on_message(id, &store.address, message, oldest);
            self.wait_for_spills().await;
        }
        Err(Status::unavailable("the store ended the change feed"))
    }

    fn on_message(self: &Arc<Hub>, store: StoreId, address: &str, message: ChangeDataEvent, oldest: Ts) {
        let now = MonoTime::now();
        self.step(|state| {
            for event in message.events {
                let span = SpanId(event.request_id);
                match event.event {
                    Some(Event::Entries(rows)) => match wire::rows(&rows.entries) {
                        Ok(rows) => state.machine.on_rows(span, rows, oldest),
                        Err(what) => {
                            let address = address.to_owned();
                            state.on_failure(span, Error::Protocol { address, what });
                        }
                    },
                    Some(Event::Error(error)) => {
                        let ending = wire::ending(address, self.source.router().pd.cluster_id(), error);
                        self.on_ending(state, span, ending);
                    }
                    Some(Event::ResolvedTs(ts)) => state.machine.on_span_resolved(now, span, Ts(ts)),
                    None => {}
                }
            }
            if let Some(resolved) = message.resolved_ts {
                self.on_resolved(state, now, store, &resolved);
            }
        });
    }

    fn on_resolved(&self, state: &mut State, now: MonoTime, store: StoreId, resolved: &ResolvedTs) {
        let stream = state.streams.get_mut(&store);
        if let Some(stream) = stream.filter(|stream| resolved.offers_idle_set && !stream.has_accepted_idle_set) {
            stream.has_accepted_idle_set = true;
            state.send(store, wire::accept_idle_set(&*self.source));
        }
        let ts = Ts(resolved.ts);
        match (&resolved.idle_set, resolved.request_id) {
            (Some(change), _) => state.machine.on_idle_set_resolved(now, store, change, ts),
            (None, 0) => state.machine.on_regions_resolved(now, store, &resolved.regions, ts),
            (None, span) => state.machine.on_span_resolved(now, SpanId(span), ts),
        }
    }

    fn on_ending(&self, state: &mut State, span: SpanId, ending: Ending) {
        let Some(region) = state.machine.region_of(span) else { return };
        match ending {
            Ending::Retry(error) => {
                let last = self.source.router().on_feed_error(&region, &error);
                state.on_failure(span, last);
            }
            Ending::TooOld(oldest, reason) => {
                tracing::warn!(reason, "a watch cannot continue from its checkpoint");
                state.machine.on_too_old(span, oldest);
            }
            Ending::Fatal(error) => state.machine.on_fatal(span, error),
        }
    }
}

impl State {
    fn send(&self, store: StoreId, request: ChangeDataRequest) {
        // If the stream has ended, its task is about to register the spans again.
        if let Some(stream) = self.streams.get(&store) {
            drop(stream.requests.send(request));
        }
    }

    /// Retries a span, or ends its watch if the error is permanent.
    fn on_failure(&mut self, span: SpanId, error: Error) {
        // A handshake can fail while a server stops or certificates are replaced.
        let may_be_tls = matches!(
            error,
            Error::Tls { .. } | Error::PdUnreachable { .. } | Error::DeadlineExceeded { .. }
        );
        if error.hint() != Hint::Retry && !may_be_tls {
            return self.machine.on_fatal(span, error.into());
        }
        // Region errors are routine.
        let now = MonoTime::now();
        if !matches!(error, Error::Region { .. }) && self.warned_at.is_none_or(|at| now.since(at) >= WARNING_INTERVAL) {
            self.warned_at = Some(now);
            tracing::warn!(error = %base::log::chain(&error), "a watch was interrupted, and will resume");
        }
        self.last_failure = Some(error);
        self.machine.retry(span);
    }
}

fn ends_scan(message: &ChangeDataEvent) -> bool {
    message.events.iter().any(|event| match &event.event {
        Some(Event::Entries(rows)) => rows.entries.iter().any(|row| row.r#type() == LogType::Initialized),
        _ => false,
    })
}

/// Rejects a watch of a wire range that TiKV does not serve, or from which it omits changes without notice.
fn check_tikv_serves(source: &dyn Source, range: &KeyRange, accepts_omissions: bool) -> Result<(), Error> {
    if source.is_raw() {
        let message = "only Ferrite stores support watches of raw keys";
        return Err(Error::refused(ErrorCode::Unsupported, message));
    }
    let overlaps = |prefix: &'static str| {
        let keys = KeyRange::prefix(prefix);
        range.start < keys.end && (range.end.is_empty() || range.end > keys.start)
    };
    let omitted = if accepts_omissions {
        return Ok(());
    } else if overlaps("r") {
        // TiKV decodes a live write of such a key as a raw pair, whose last byte has flags. That usually fails and ends the
        // registration, so the next scan sends the change.
        "a change of a key that starts with `r`, if its value ends in a byte below 4"
    } else if overlaps("t") || overlaps("x") {
        // TiDB's tables start with `t`, or with `x` in a keyspace.
        "the rows that TiDB rewrites for a DDL statement, and those of Lightning's imports"
    } else {
        return Ok(());
    };
    let message = format!("TiKV's feed can omit {omitted}: watch other keys, or set the option accept-omissions");
    Err(Error::refused(ErrorCode::Unsupported, message))
}
