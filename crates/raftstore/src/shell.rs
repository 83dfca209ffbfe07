//! Runs a store's peers on threads. The `sim` crate does the same in virtual time.
//!
//! | Thread | Work |
//! |---|---|
//! | `raft-N` | Read the messages of other stores, step peers, apply small entries and write the Raft log (`worker`) |
//! | `raft-inbox` | Handles the messages that need the store lock, such as those that create peers |
//! | `apply-N` | Apply large entries and admin commands, and all entries while the engine is behind |
//! | `apply-snapshot`, `apply-ranges` | Run the slow apply tasks: snapshots, range deletions and ingestions |
//! | `raft-admit` | Submits the large writes that have waited for memory |
//! | `raft-control` | Destroys peers |
//! | `raft-tick` | Sends ticks, and store heartbeats while the Raft threads make progress (`watchdog`) |
//! | `raft-back` | Scans regions, syncs the engine and purges the log |
//! | `raft-repair` | Has corrupt replicas rebuilt, and deletes data that no replica owns |
//!
//! Of these, only `raft-tick` wakes by itself on an idle store. The others sleep until they get work or the store stops.
//!
//! A region's mailbox holds at most `raft.mailbox-max` requests, and rejects more with `Busy`. The store's internal events are
//! bounded by the work in flight. `memory` limits the size of the entries of all regions together.

mod applying;
mod background;
mod catch_up;
mod control;
mod crew;
mod erasure;
mod feed;
mod full_disk;
mod io;
mod large_writes;
mod log_queue;
mod log_space;
pub mod mailbox;
mod memory;
mod messages;
mod pacing;
pub mod poller;
mod quarantine;
mod repair;
mod stall;
mod stepping;
mod stopping;
mod timed;
mod transitions;
pub(crate) mod transport;
mod wakes;
mod watchdog;
mod worker;
mod write_limit;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use base::{ByteSize, ClusterId, MonoTime, PeerId, RegionId, StoreId};
use crossbeam_channel::Sender;
pub use engine::disk::Ballast;
use engine::kv::{Context, Error as KvError, Kv, Modify, RegionView, Reply, SnapshotRef};
use engine::staging::Staging;
use engine::{Engine, Resources};
use parking_lot::{Mutex, RwLock};
use proto::ferrite_raft::Ingest;
use proto::metapb;

use self::crew::Crew;
use self::log_queue::LogQueue;
use self::mailbox::{Rejected, Router};
use self::poller::Poller;
use self::stopping::StopSignal;
use self::timed::TimedMutex;
use crate::apply::{Applier, ApplyTask};
use crate::command::ConfOne;
use crate::config::Config;
use crate::data::digest::{self, Digests};
use crate::log::{self, RaftLog};
use crate::peer::delegate::Delegate;
use crate::peer::{Effects, Event, Peer, Report, SplitWanted};
use crate::region::AdminReply;
use crate::region::map::RegionMap;
use crate::region::recovery::RecoveryStep;
use crate::region::split::SplitOne;
use crate::registry::{NewSplitPeer, Registry};
use crate::snapshot::FileSnapshots;
use crate::space::Space;
use crate::store::Store;
use crate::store::liveness::StoreLiveness;
use crate::store::pacer::{self, Pacer};
use crate::{Error, RaftMessage, Result, Transport};

/// Reports regions to PD. Its methods never block.
pub trait Reporter: Send + Sync {
    fn report(&self, report: Report);
    /// Requests a split of a region that this store leads.
    fn split_wanted(&self, wanted: SplitWanted);
    /// Drops the state of a region that has left this store.
    fn forget(&self, region: RegionId);
    /// Sends a membership query that no known peer has answered. See [`Effects::membership_query`].
    fn ask_membership(&self, question: RaftMessage);
}

/// A closure that completes several requests.
pub type Completions = Box<dyn FnOnce() + Send>;

/// Runs [`Completions`], ideally on the threads where the callers wait. Waking each from a store thread costs a system call.
/// It must not block.
pub type CompletionRunner = Box<dyn Fn(Completions) + Send + Sync>;

/// The dependencies of a store.
pub struct Parts {
    pub store: StoreId,
    pub cluster: ClusterId,
    pub config: Config,
    /// The budget for the Raft entries of all regions.
    pub entry_memory: ByteSize,
    pub engine: Arc<dyn Engine>,
    pub log: Arc<dyn RaftLog>,
    pub snapshots: Arc<FileSnapshots>,
    pub staging: Arc<dyn Staging>,
    pub space: Space,
    pub transport: Arc<dyn Transport>,
    pub reporter: Arc<dyn Reporter>,
    pub answer: CompletionRunner,
    pub garbage: digest::Garbage,
    /// Must differ at each start.
    pub seed: u64,
    /// Called with a fatal error. It must end the process promptly.
    pub fatal: Box<dyn Fn(&Error) + Send + Sync>,
}

pub(crate) type PeerRouter = Arc<Router<Peer, Event>>;
pub(crate) type ApplyRouter = Arc<Router<Applier, ApplyTask>>;

pub(crate) struct Shared {
    store_id: StoreId,
    cluster: ClusterId,
    config: Arc<Config>,
    engine: Arc<dyn Engine>,
    log: Arc<dyn RaftLog>,
    snapshots: Arc<FileSnapshots>,
    transport: Arc<dyn Transport>,
    reporter: Arc<dyn Reporter>,
    answer: CompletionRunner,
    fatal: Box<dyn Fn(&Error) + Send + Sync>,
    store: TimedMutex<Store>,
    liveness: TimedMutex<StoreLiveness>,
    /// Lock it before `peers` and `wakes`.
    pacer: TimedMutex<Pacer>,
    wakes: TimedMutex<wakes::WakeLog>,
    catch_up: catch_up::CatchingUp,
    write_limits: write_limit::WriteLimits,
    /// Whether `liveness` knows of a store that lacks disk space. Every write checks this.
    any_full: AtomicBool,
    /// See [`RaftStore::set_ballast_low`].
    is_ballast_low: AtomicBool,
    has_ballast_ration: AtomicBool,
    /// See [`RaftStore::set_out_of_room`].
    is_out_of_room: AtomicBool,
    registry: Arc<Registry>,
    peers: PeerRouter,
    appliers: ApplyRouter,
    memory: memory::EntryMemory,
    large_writes: Arc<large_writes::LargeWrites>,
    crew: Arc<Crew>,
    log_queue: LogQueue,
    log_space: log_space::LogSpace,
    inbox: messages::Inbox,
    stall: stall::Stall,
    watchdog: watchdog::Watchdog,
    delegates: RegionMap<Delegate>,
    /// The terms of the delegates whose regions start at the empty key. There can be two during a split.
    first_regions: RwLock<BTreeMap<RegionId, u64>>,
    led_version: AtomicU64,
    transitions: transitions::TransitionLog,
    /// Applied index of each region, for compaction and reports.
    applied: RegionMap<u64>,
    /// The part of `applied` that has changed since the last sync of the engine.
    unsynced: RegionMap<u64>,
    control: Sender<control::Control>,
    background: Sender<background::Job>,
    digests: Digests,
    garbage: digest::Garbage,
    repair: repair::Trigger,
    shutdown: StopSignal,
}

impl Shared {
    /// Stops the store after a fatal error.
    fn die(&self, error: &Error) {
        if !self.shutdown.is_stopped() {
            self.signal_stop();
            (self.fatal)(error);
        }
    }

    /// Wakes the threads that wait for work, which then exit.
    fn signal_stop(&self) {
        self.shutdown.stop();
        self.crew.poller.ring();
        self.appliers.close();
    }
}

/// A running store. Clones share it.
#[derive(Clone)]
pub struct RaftStore {
    shared: Arc<Shared>,
    threads: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl RaftStore {
    /// Recovers the store's peers and starts its threads.
    pub fn start(parts: Parts) -> Result<RaftStore> {
        let config = Arc::new(parts.config.sized_for(Resources::get()));
        let (peers, ready_peers) = Router::new(config.mailbox_max as usize, memory::event_bytes);
        let poller = Poller::new().map_err(|source| Error::Poller { source })?;
        let crew = Arc::new(Crew::new(poller.clone(), config.raft_threads as usize));
        let woken_crew = crew.clone();
        let ready_peers = ready_peers.with_waker(move |waiting| woken_crew.on_work(waiting));
        let (appliers, ready_appliers) = Router::new(usize::MAX, memory::task_bytes);
        let (control, control_inbox) = crossbeam_channel::unbounded(); // Bounded by the peers to destroy.
        let (background, background_inbox) = crossbeam_channel::bounded(64);
        let (inbox, store_messages) = messages::Inbox::new();
        let store = Store::new(
            parts.store,
            config.clone(),
            parts.engine.clone(),
            parts.log.clone(),
            parts.snapshots.clone(),
            parts.staging,
            parts.seed,
        )
        .with_space(parts.space);
        let liveness = StoreLiveness::new(parts.store, &config).with_sessions(store.sessions());
        let large_writes = large_writes::LargeWrites::new(parts.entry_memory, config.entry_max);
        let shared = Arc::new(Shared {
            store_id: parts.store,
            cluster: parts.cluster,
            catch_up: catch_up::CatchingUp::new(&config, parts.entry_memory),
            config,
            engine: parts.engine,
            log_space: log_space::LogSpace::new(parts.log.purge_threshold(), parts.entry_memory),
            log: parts.log,
            snapshots: parts.snapshots,
            transport: parts.transport,
            reporter: parts.reporter,
            answer: parts.answer,
            fatal: parts.fatal,
            registry: store.registry().clone(),
            store: TimedMutex::new("store", store),
            liveness: TimedMutex::new("liveness", liveness),
            pacer: TimedMutex::new("pacer", Pacer::new(pacer::TURNS_MAX)),
            wakes: TimedMutex::new("wakes", wakes::WakeLog::new(parts.seed)),
            write_limits: write_limit::WriteLimits::default(),
            any_full: AtomicBool::new(false),
            is_ballast_low: AtomicBool::new(false),
            has_ballast_ration: AtomicBool::new(false),
            is_out_of_room: AtomicBool::new(false),
            peers,
            appliers,
            memory: memory::EntryMemory::new(parts.entry_memory),
            large_writes,
            watchdog: watchdog::Watchdog::new(crew.threads(), MonoTime::now()),
            crew,
            log_queue: LogQueue::new(poller),
            inbox,
            stall: stall::Stall::default(),
            delegates: RegionMap::default(),
            first_regions: RwLock::default(),
            led_version: AtomicU64::new(0),
            transitions: transitions::TransitionLog::default(),
            applied: RegionMap::default(),
            unsynced: RegionMap::default(),
            control,
            background,
            digests: Digests::default(),
            garbage: parts.garbage,
            repair: repair::Trigger::default(),
            shutdown: StopSignal::new(),
        });
        let recovered = shared.store.lock().recover(MonoTime::now())?;
        for (peer, applier) in recovered {
            shared.install(peer, applier);
        }
        let mut threads = vec![
            messages::start(shared.clone(), store_messages),
            control::start(shared.clone(), control_inbox),
            control::start_ticks(shared.clone()),
            background::start(shared.clone(), background_inbox),
            repair::start(shared.clone()),
            large_writes::start(shared.clone()),
        ];
        threads.extend((0..shared.crew.threads()).map(|number| worker::start(number, shared.clone(), ready_peers.clone())));
        threads.extend(applying::start_threads(&shared, ready_appliers));
        Ok(RaftStore {
            shared,
            threads: Arc::new(Mutex::new(threads)),
        })
    }

    pub fn store_id(&self) -> StoreId {
        self.shared.store_id
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.shared.cluster
    }

    /// Returns the number of peers on this store, and the number of leaders that have applied an entry of their term.
    pub fn counts(&self) -> (usize, usize) {
        (self.shared.peers.count(), self.shared.delegates.len())
    }

    /// Returns the number of hibernated regions.
    pub fn hibernating(&self) -> usize {
        self.shared.count_hibernating()
    }

    /// Returns true if this store's peer hibernates. It has then applied every entry that it has acknowledged.
    pub fn is_hibernating(&self, region: RegionId) -> bool {
        self.shared.is_hibernating(region)
    }

    /// Returns the state of the links to and from the other stores.
    pub fn links(&self) -> Vec<proto::pdpb::StoreLink> {
        self.shared.liveness.lock().links()
    }

    /// Sets whether this store reaches PD through no member. It then leaves its leaderships to the stores that do.
    pub fn set_lacks_pd(&self, lacks_pd: bool) {
        self.shared.liveness.lock().set_lacks_pd(lacks_pd);
    }

    /// Returns true if the link to or from the store is broken.
    pub fn is_unreachable(&self, store: StoreId) -> bool {
        self.shared.liveness.lock().is_unreachable(store)
    }

    /// Returns the regions that this store leads.
    pub fn led_regions(&self) -> Vec<Arc<metapb::Region>> {
        self.shared.led_regions()
    }

    /// Increases after [`RaftStore::led_regions`] may have changed.
    pub fn led_version(&self) -> u64 {
        self.shared.led_version.load(Ordering::Acquire)
    }

    /// Returns a recent applied index of the region, without waking it.
    pub fn applied(&self, region: RegionId) -> u64 {
        self.shared.applied.get(region, |index| *index).unwrap_or_default()
    }

    /// Returns the region if this store leads it.
    pub fn led(&self, region: RegionId) -> Option<Arc<metapb::Region>> {
        self.shared.led(region)
    }

    /// Returns the first region of the key space and its term, if this store leads it.
    pub fn led_first(&self) -> Option<(RegionId, u64)> {
        let first_regions = self.shared.first_regions.read();
        first_regions.last_key_value().map(|(region, term)| (*region, *term))
    }

    /// Returns the regions that have a peer on this store.
    pub fn regions(&self) -> Vec<RegionId> {
        self.shared.store.lock().regions()
    }

    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.shared.engine
    }

    pub fn raft_log(&self) -> &Arc<dyn RaftLog> {
        &self.shared.log
    }

    /// Returns the set of sockets that the Raft threads read.
    pub fn poller(&self) -> &Arc<Poller> {
        &self.shared.crew.poller
    }

    pub fn snapshots(&self) -> &Arc<FileSnapshots> {
        &self.shared.snapshots
    }

    /// Ingests files into a region that this store leads. A majority of the voters of `ctx.epoch` must have pinned them.
    pub fn ingest(&self, ctx: Context, ingest: Ingest, reply: Reply<()>) {
        self.shared.send_change(ctx.region, Event::Ingest { ctx, ingest, reply });
    }

    /// Closes a region that this store leads for the flashback `start_ts`, or reopens it if that is zero.
    pub fn set_flashback(&self, ctx: Context, start_ts: base::Ts, reply: Reply<()>) {
        self.shared.send_change(ctx.region, Event::Flashback { ctx, start_ts, reply });
    }

    /// Changes the membership of a region that this store leads.
    pub fn change_membership(&self, region: RegionId, epoch: metapb::RegionEpoch, changes: Vec<ConfOne>, reply: AdminReply) {
        self.shared.send_request(region, Event::ConfChange { epoch, changes, reply });
    }

    /// Splits a region that this store leads, if it has this epoch. See [`split::split`](crate::region::split::split).
    pub fn split(&self, region: RegionId, epoch: metapb::RegionEpoch, parts: Vec<SplitOne>, reply: AdminReply) {
        self.shared.send_change(region, Event::Split { epoch, parts, reply });
    }

    /// Starts merging a region that this store leads into a neighbour, if it has this epoch. The reply confirms only the prepare.
    pub fn merge(&self, region: RegionId, epoch: metapb::RegionEpoch, target: metapb::Region, reply: AdminReply) {
        let target = Box::new(target);
        self.shared.send_change(region, Event::Merge { epoch, target, reply });
    }

    /// Transfers a region's leadership to another of its peers.
    pub fn transfer_leader(&self, region: RegionId, to: PeerId, reply: AdminReply) {
        match self.shared.check_transfer(region, to) {
            Ok(()) => self.shared.send_request(region, Event::TransferLeader { to, reply }),
            Err(error) => reply(Err(error)),
        }
    }

    /// Runs a step of unsafe recovery on this store's replica of a region.
    pub fn unsafe_recovery(&self, region: RegionId, order: RecoveryStep, reply: AdminReply) {
        self.shared.send_request(region, Event::UnsafeRecovery { order, reply });
    }

    /// Makes every replica of a region that this store leads compute a digest at the same log index.
    pub fn begin_digest(&self, region: RegionId, wanted: digest::Request, reply: AdminReply) {
        self.shared.send_request(region, Event::Digest { wanted, reply });
    }

    /// Returns this store's digest with that number, once it is computed.
    pub fn digest(&self, region: RegionId, number: u64) -> Option<digest::Outcome> {
        self.shared.digests.get(region, number)
    }

    /// Reports every region that this store leads to PD.
    pub fn report_all(&self) {
        for region in self.shared.delegates.collect(|region, _| Some(region)) {
            self.shared.send_request(region, Event::Report);
        }
    }

    /// Reports a region to PD, if this store leads it.
    pub fn report(&self, region: RegionId) {
        if self.led(region).is_some() {
            self.shared.send_request(region, Event::Report);
        }
    }

    /// Signals the threads to stop, without waiting for them. Call it before [`Parts::space`] stops waiting, so that the writes
    /// that then fail are not fatal.
    pub fn begin_stop(&self) {
        self.shared.signal_stop();
        self.shared.large_writes.close();
    }

    /// Stops all threads and syncs the engine and the log. The callbacks of pending requests are dropped without being called.
    pub fn stop(&self) -> Result<()> {
        self.begin_stop();
        for thread in std::mem::take(&mut *self.threads.lock()) {
            // A thread that panicked has ended the process already.
            drop(thread.join());
        }
        self.shared.peers.clear();
        self.shared.appliers.clear();
        // On a full disk the next start recovers as after a crash: everything that was acknowledged is in the synced log.
        match self.shared.engine.sync() {
            Err(source) if !source.is_transient() => return Err(Error::Engine { act: "sync", source }),
            Ok(()) | Err(_) => {}
        }
        match self.shared.log.sync() {
            Ok(()) | Err(log::Error::DiskFull { .. } | log::Error::Poisoned) => Ok(()),
            Err(source) => Err(Error::Log { act: "sync", source }),
        }
    }

    /// Takes a snapshot on the caller's thread. Returns `None` if the peer must serve the read.
    fn read_under_lease(&self, ctx: &Context, now: MonoTime) -> Option<std::result::Result<SnapshotRef, KvError>> {
        let verdict = self.shared.delegates.get(ctx.region, |delegate| {
            delegate
                .try_read(ctx, now)
                .map(|verdict| verdict.map(|()| (delegate.region.clone(), delegate.term, delegate.lease.clone())))
        });
        let (region, term, lease) = match verdict.flatten()? {
            Ok(leader) => leader,
            Err(error) => return Some(Err(error)),
        };
        let snapshot = self.shared.engine.snapshot();
        if lease.is_over() {
            // The lease was revoked in the meantime, so the range or the peer may have changed and the snapshot is unreliable.
            return None;
        }
        Some(Ok(Arc::new(RegionView::new(snapshot, region, term))))
    }
}

impl Shared {
    /// Registers a peer and its applier with the thread pools.
    fn install(&self, peer: Peer, applier: Applier) {
        let region = peer.region_id();
        let members = peer.region().clone();
        let applied = peer.applied().index;
        self.applied.insert(region, applied);
        self.appliers.insert(region, applier);
        self.memory.on_cache_changed(0, peer.cached_bytes());
        let mailbox = self.peers.insert(region, peer);
        self.note_unsynced(region, applied);
        self.wakes.lock().push(region);
        self.notify_of_unreachable_stores(&members);
        if members.peers.len() == 1 {
            // A sole peer need not wait for the election timeout.
            let _is_new = mailbox.send(Event::Campaign);
        }
    }

    /// Sets or withdraws the delegate with which other threads read a region.
    fn publish(&self, region: RegionId, delegate: Option<Delegate>) {
        match delegate.as_ref().filter(|delegate| delegate.region.start_key.is_empty()) {
            Some(first) => self.first_regions.write().insert(region, first.term),
            None => self.first_regions.write().remove(&region),
        };
        match delegate {
            Some(delegate) => self.delegates.insert(region, delegate),
            None => self.delegates.remove(region),
        }
        self.led_version.fetch_add(1, Ordering::Release);
    }

    fn led(&self, region: RegionId) -> Option<Arc<metapb::Region>> {
        self.delegates.get(region, |delegate| delegate.region.clone())
    }

    fn led_regions(&self) -> Vec<Arc<metapb::Region>> {
        self.delegates.collect(|_, delegate| Some(delegate.region.clone()))
    }

    /// Clones the store for slow work, so that splits and messages for new peers do not wait for the lock.
    fn store(&self) -> Store {
        self.store.lock().clone()
    }

    fn with_liveness<T>(&self, change: impl FnOnce(&mut StoreLiveness) -> T) -> T {
        let mut liveness = self.liveness.lock();
        let changed = change(&mut liveness);
        self.any_full.store(liveness.is_any_full(), Ordering::Release);
        self.write_limits.publish(&liveness);
        changed
    }

    /// Notifies a new or changed region of the stores that are already unreachable.
    fn notify_of_unreachable_stores(&self, region: &metapb::Region) {
        let liveness = self.liveness.lock();
        let stores = region.peers.iter().map(|peer| StoreId(peer.store_id));
        for store in stores.filter(|store| liveness.is_unreachable(*store)) {
            // The region may have been destroyed.
            let _gone = self.peers.send(RegionId(region.id), Event::StoreUnreachable(store));
        }
    }

    /// Sends messages to other stores. They are dropped while the log's disk is stalled, and Raft resends them.
    fn send(&self, mut messages: Vec<RaftMessage>) {
        self.withhold_from_full_stores(&mut messages);
        if !messages.is_empty() && !self.stall.is_stalled() {
            self.transport.send(messages);
        }
    }

    /// Starts the peers of the regions that a split created.
    fn create_split_peer(&self, created: Vec<NewSplitPeer>) -> Result<()> {
        for created in created {
            let region = RegionId(created.region.id);
            let made = self.store.lock().create_split_peer(&created, MonoTime::now())?;
            match made {
                Some((peer, applier)) => self.install(peer, applier),
                // The uninitialized peer may have been destroyed in the meantime.
                None => drop(self.peers.send(region, Event::Begin(Box::new(created.region)))),
            }
            // Take the store lock first. A thread that found no mailbox holds it until it has buffered its message.
            let mut store = self.store.lock();
            let early = self.registry.take_early(region);
            early.into_iter().for_each(|message| self.on_message(&mut store, message));
        }
        Ok(())
    }

    /// Sends a request that syncs the engine when it is applied, unless a full disk prevents that.
    fn send_change(&self, region: RegionId, event: Event) {
        match self.full_store_for_change(region) {
            Some(store) => answer_error(event, KvError::DiskFull { store: store.0 }),
            None => self.send_request(region, event),
        }
    }

    /// Sends a request to a region, or fails it if the mailbox is full or gone.
    fn send_request(&self, region: RegionId, event: Event) {
        if self.is_isolated_by_stall(region) {
            return answer_error(event, KvError::NotLeader { region, leader: None });
        }
        match self.queue_request(region, event) {
            Ok(()) => {}
            Err(Rejected::Full(event)) => answer_error(
                event,
                KvError::Busy {
                    reason: "too many requests are queued for the region",
                },
            ),
            Err(Rejected::Gone(event)) => answer_error(event, KvError::RegionNotFound { region }),
        }
    }

    /// Queues a request and notifies its peer, unless it is a write that the log [holds](log_queue).
    fn queue_request(&self, region: RegionId, event: Event) -> std::result::Result<(), Rejected<Event>> {
        let Some(mailbox) = self.peers.get(region) else {
            return Err(Rejected::Gone(event));
        };
        if !matches!(event, Event::Write { .. }) {
            return mailbox.try_send(event);
        }
        if mailbox.try_queue(event)? && !self.log_queue.hold(region, MonoTime::now()) {
            mailbox.notify_if_pending();
        }
        Ok(())
    }
}

/// Fails the request in an event that will not be handled.
pub(crate) fn answer_error(event: Event, error: KvError) {
    match event {
        Event::Write { reply, .. }
        | Event::Ingest { reply, .. }
        | Event::Flashback { reply, .. }
        | Event::FeedState { reply, .. } => reply(Err(error)),
        Event::Read { reply, .. } => reply(Err(error)),
        Event::ConfChange { reply, .. }
        | Event::Split { reply, .. }
        | Event::Merge { reply, .. }
        | Event::UnsafeRecovery { reply, .. }
        | Event::Digest { reply, .. }
        | Event::TransferLeader { reply, .. } => reply(Err(error.into())),
        _ => {}
    }
}

/// Calls the callbacks in `fx` with their results.
pub(crate) fn complete_requests(fx: &mut Effects) {
    for (reply, result) in fx.write_results.drain(..) {
        reply(result);
    }
    for (reply, error) in fx.read_errors.drain(..) {
        reply(Err(error));
    }
    for (reply, result) in fx.admin_results.drain(..) {
        reply(result);
    }
}

impl Kv for RaftStore {
    fn snapshot(&self, ctx: &Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        match self.read_under_lease(ctx, now) {
            Some(outcome) => reply(outcome),
            None => self.shared.send_read(ctx, None, reply),
        }
    }

    fn local_snapshot(&self, ctx: &Context, now: MonoTime) -> Option<SnapshotRef> {
        self.read_under_lease(ctx, now)?.ok()
    }

    fn snapshot_at(&self, ctx: &Context, index: u64, reply: Reply<SnapshotRef>) {
        self.shared.send_read(ctx, Some(index), reply);
    }

    fn write(&self, ctx: &Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>) {
        if let Some(store) = self.shared.full_store(ctx, &changes) {
            return reply(Err(KvError::DiskFull { store: store.0 }));
        }
        let Ok(checked_fences) = self.tap().check_fences(ctx, changes.iter().map(Modify::target)) else {
            return self.reject_fenced(ctx, changes, reply);
        };
        self.shared.submit_write(large_writes::Write {
            ctx: Context {
                checked_fences,
                ..ctx.clone()
            },
            changes,
            deadline,
            reply,
        });
    }
}

#[cfg(test)]
mod tests;
