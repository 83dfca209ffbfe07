//! Runs a store's peers on threads: what `sim` does under virtual time, done for real.
//!
//! Threads: `raft-n` step peers, `raft-log` makes their writes durable, many regions with one sync, `apply-n` apply what is committed,
//! `apply-snapshot` and `apply-ranges` those of it that take long, `raft-control` creates and destroys peers, `raft-tick` ticks, `raft-back`
//! does what may take long besides. Queues: a region's mailbox holds at most `raft.mailbox-max` requests (then `Busy`); what a store sends to
//! itself is bounded by what is under way. `raft-repair` watches for corruption.

mod background;
mod ballast;
mod control;
mod full_disk;
mod io;
pub mod mailbox;
mod poll;
mod repair;
mod stall;
mod transitions;

use std::collections::HashMap;
use std::io as std_io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base::shutdown::Shutdown;
use base::{ClusterId, MonoTime, PeerId, RegionId, StoreId};
use crossbeam_channel::Sender;
use engine::Engine;
use engine::kv::{Context, Error as KvError, Kv, Modify, RegionView, Reply, SnapshotRef};
use engine::staging::Staging;
use parking_lot::{Mutex, RwLock};
use proto::ferrite_raft::Ingest;
use proto::metapb;

pub use self::ballast::Ballast;
use self::mailbox::{Refused, Router};
use crate::apply::{Applier, ApplyTask};
use crate::beats::Beats;
use crate::command::ConfOne;
use crate::config::Config;
use crate::delegate::Delegate;
use crate::digest::{self, Digest, Digests};
use crate::log::{self, RaftLog};
use crate::peer::{AdminReply, Effects, Event, Peer, Report, SplitWanted};
use crate::registry::{Born, Registry};
use crate::rescue::Order;
use crate::snapshot::{FileSnapshots, Receiving};
use crate::space::{DiskSpace, Space};
use crate::split::SplitOne;
use crate::store::{Decision, Store};
use crate::{Error, RaftMessage, Result, Transport};

/// Tells the placement driver of regions. Never blocks.
pub trait Reporter: Send + Sync {
    fn report(&self, report: Report);
    /// A region that is led here should be divided.
    fn split_wanted(&self, wanted: SplitWanted);
    /// The region is no longer here.
    fn forget(&self, region: RegionId);
    /// A peer here wants to know whether it is a member, and nobody whom it knows answers: see [`Effects::ask_placement`].
    fn ask_membership(&self, question: RaftMessage);
}

/// Answers of several requests, to be given by calling it.
pub type Answers = Box<dyn FnOnce() + Send>;

/// Runs [`Answers`], best on the threads where those wait who asked: to wake them one by one from a thread of the store costs a
/// system call each.
pub type Answerer = Box<dyn Fn(Answers) + Send + Sync>;

/// What a store runs on.
pub struct Parts {
    pub store: StoreId,
    pub cluster: ClusterId,
    pub config: Config,
    pub engine: Arc<dyn Engine>,
    pub log: Arc<dyn RaftLog>,
    pub snapshots: Arc<FileSnapshots>,
    pub staging: Arc<dyn Staging>,
    pub space: Space,
    pub transport: Arc<dyn Transport>,
    pub reporter: Arc<dyn Reporter>,
    pub answer: Answerer,
    pub garbage: digest::Garbage,
    /// Differs at each start.
    pub seed: u64,
    /// Called with what the store cannot go on after; must not return control to the store for long: it ends the process.
    pub fatal: Box<dyn Fn(&Error) + Send + Sync>,
}

/// How long a message for a region that is new here waits while the store is at work, as on a peer that it makes:
/// those behind it come late too, and whoever sent it comes again.
const STORE_WAIT: Duration = Duration::from_millis(10);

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
    answer: Answerer,
    fatal: Box<dyn Fn(&Error) + Send + Sync>,
    store: Mutex<Store>,
    beats: Mutex<Beats>,
    /// Whether `beats` knows of a store without room: looked at with each write.
    any_full: AtomicBool,
    registry: Arc<Registry>,
    peers: PeerRouter,
    appliers: ApplyRouter,
    pace: io::Pace,
    stall: stall::Stall,
    delegates: RwLock<HashMap<RegionId, Delegate>>,
    transitions: transitions::TransitionLog,
    /// Applied index of each region, for compaction and reports.
    applied: Mutex<HashMap<RegionId, u64>>,
    control: Sender<control::Control>,
    background: Sender<background::Job>,
    digests: Digests,
    garbage: digest::Garbage,
    shutdown: Shutdown,
}

impl Shared {
    /// Stops the store for a reason that leaves no way on.
    fn die(&self, error: &Error) {
        if !self.shutdown.is_stopped() {
            self.shutdown.stop();
            (self.fatal)(error);
        }
    }
}

/// Threads that apply ingestions and range deletions.
const BULK_THREADS_MAX: usize = 4;

/// A running store. Clones share it.
#[derive(Clone)]
pub struct RaftStore {
    shared: Arc<Shared>,
    threads: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl RaftStore {
    /// Recovers the store's peers and starts its threads.
    pub fn start(parts: Parts) -> Result<RaftStore> {
        let config = Arc::new(parts.config);
        let (peers, ready_peers) = Router::new(config.mailbox_max as usize);
        let (appliers, ready_appliers) = Router::new(usize::MAX);
        let (control, control_inbox) = crossbeam_channel::unbounded(); // at most an event a region and peer lost
        let (background, background_inbox) = crossbeam_channel::bounded(64);
        let (io, io_inbox) = crossbeam_channel::bounded(1024); // full: raft threads wait for the disk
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
        let beats = Beats::new(parts.store, &config);
        let shared = Arc::new(Shared {
            store_id: parts.store,
            cluster: parts.cluster,
            config,
            engine: parts.engine,
            log: parts.log,
            snapshots: parts.snapshots,
            transport: parts.transport,
            reporter: parts.reporter,
            answer: parts.answer,
            fatal: parts.fatal,
            registry: store.registry().clone(),
            store: Mutex::new(store),
            beats: Mutex::new(beats),
            any_full: AtomicBool::new(false),
            peers,
            appliers,
            pace: io::Pace::default(),
            stall: stall::Stall::default(),
            delegates: RwLock::default(),
            transitions: transitions::TransitionLog::default(),
            applied: Mutex::default(),
            control,
            background,
            digests: Digests::default(),
            garbage: parts.garbage,
            shutdown: Shutdown::default(),
        });
        let recovered = shared.store.lock().recover(MonoTime::now())?;
        for (peer, applier) in recovered {
            shared.install(peer, applier);
        }
        let mut threads = vec![
            io::start(shared.clone(), io_inbox),
            control::start(shared.clone(), control_inbox, io.clone()),
            control::start_ticks(shared.clone()),
            background::start(shared.clone(), background_inbox),
            repair::start(shared.clone()),
        ];
        for n in 0..shared.config.raft_threads {
            threads.push(poll::start_raft(n, shared.clone(), ready_peers.clone(), io.clone()));
        }
        // To put a raft snapshot in place or to delete a range takes seconds; other regions are not to wait for that.
        let (ready_appliers, installing) = ready_appliers.part(|task| matches!(task, ApplyTask::Install { .. }));
        let (ready_appliers, bulk) = ready_appliers.part(ApplyTask::is_bulk);
        threads.push(poll::start_apply("apply-snapshot", shared.clone(), installing));
        // An ingestion compresses its data, so it can use a whole core.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..cores.min(BULK_THREADS_MAX) {
            threads.push(poll::start_apply("apply-ranges", shared.clone(), bulk.clone()));
        }
        for n in 0..shared.config.apply_threads {
            let name = format!("apply-{n}");
            threads.push(poll::start_apply(&name, shared.clone(), ready_appliers.clone()));
        }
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

    /// How many regions have a peer here, and how many of these lead and have applied an entry of their term.
    pub fn counts(&self) -> (usize, usize) {
        (self.shared.peers.count(), self.shared.delegates.read().len())
    }

    /// How many regions hibernate.
    pub fn hibernating(&self) -> usize {
        self.shared.peers.count_hibernating()
    }

    /// Sets the state of this store's disk. See [`crate::beats`] for the effect.
    pub fn set_disk_space(&self, space: DiskSpace) {
        self.shared.with_beats(|beats| beats.set_space(space));
    }

    /// Regions that this store leads.
    pub fn led_regions(&self) -> Vec<Arc<metapb::Region>> {
        self.shared
            .delegates
            .read()
            .values()
            .map(|delegate| delegate.region.clone())
            .collect()
    }

    /// Index up to which a region's log is applied here, as it was a moment ago. To ask wakes nobody.
    pub fn applied(&self, region: RegionId) -> u64 {
        self.shared.applied.lock().get(&region).copied().unwrap_or_default()
    }

    /// A region that this store leads.
    pub fn led(&self, region: RegionId) -> Option<Arc<metapb::Region>> {
        self.shared
            .delegates
            .read()
            .get(&region)
            .map(|delegate| delegate.region.clone())
    }

    /// The region with the first key and the term in which this store leads it, if it does.
    pub fn led_first(&self) -> Option<(RegionId, u64)> {
        let delegates = self.shared.delegates.read();
        let first = delegates.iter().find(|(_, delegate)| delegate.region.start_key.is_empty());
        first.map(|(id, delegate)| (*id, delegate.term))
    }

    /// Regions with a peer here.
    pub fn regions(&self) -> Vec<RegionId> {
        self.shared.store.lock().regions()
    }

    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.shared.engine
    }

    pub fn raft_log(&self) -> &Arc<dyn RaftLog> {
        &self.shared.log
    }

    pub fn snapshots(&self) -> &Arc<FileSnapshots> {
        &self.shared.snapshots
    }

    /// Takes messages that another store sent.
    pub fn on_messages(&self, messages: Vec<RaftMessage>) {
        let mut patience = STORE_WAIT;
        for message in messages {
            if self.shared.is_for_peer(&message) {
                self.shared.deliver(RegionId(message.region_id), message);
            } else if message.is_beat {
                self.shared.with_beats(|beats| beats.on_message(&message, MonoTime::now()));
            } else if crate::message::is_snapshot(&message) || self.shared.is_first_vote(&message) {
                self.shared.on_message(&mut self.shared.store.lock(), message);
            } else if let Some(mut store) = self.shared.store.try_lock_for(patience) {
                self.shared.on_message(&mut store, message);
            } else {
                patience = Duration::ZERO;
            }
        }
    }

    /// Begins to take in a raft snapshot that comes with `message`. Once its parts are in and it is finished, the message goes to
    /// [`on_messages`](RaftStore::on_messages).
    pub fn receive_snapshot(&self, message: &RaftMessage) -> std_io::Result<Receiving> {
        let invalid = |what| std_io::Error::new(std_io::ErrorKind::InvalidInput, what);
        let meta = message
            .snapshot
            .as_ref()
            .ok_or_else(|| invalid("the message carries no raft snapshot"))?;
        let region = meta
            .region
            .as_ref()
            .ok_or_else(|| invalid("the raft snapshot has no region"))?;
        if self.shared.disk_space() != DiskSpace::Enough {
            return Err(std_io::Error::new(
                std_io::ErrorKind::StorageFull,
                "the disk is almost full: rejecting raft snapshots",
            ));
        }
        if region.id != message.region_id {
            return Err(invalid("the raft snapshot and its message belong to different regions"));
        }
        let key = crate::message::snapshot_key(RegionId(region.id), meta);
        self.shared.snapshots.receive(key, region)
    }

    /// Ingests files into a region that this store leads. A majority of the voters of `ctx.epoch` must have pinned them.
    pub fn ingest(&self, ctx: Context, ingest: Ingest, reply: Reply<()>) {
        self.shared.send_change(ctx.region, Event::Ingest { ctx, ingest, reply });
    }

    /// Changes the membership of a region that this store leads.
    pub fn change_membership(&self, region: RegionId, epoch: metapb::RegionEpoch, changes: Vec<ConfOne>, reply: AdminReply) {
        self.shared.send_request(region, Event::ConfChange { epoch, changes, reply });
    }

    /// Divides a region that this store leads, under this epoch. The parts are what [`split::split`](crate::split::split) says.
    pub fn split(&self, region: RegionId, epoch: metapb::RegionEpoch, parts: Vec<SplitOne>, reply: AdminReply) {
        self.shared.send_change(region, Event::Split { epoch, parts, reply });
    }

    /// Merges a region that this store leads, under this epoch, into a neighbour. The answer tells that it stands still for that.
    pub fn merge(&self, region: RegionId, epoch: metapb::RegionEpoch, target: metapb::Region, reply: AdminReply) {
        let target = Box::new(target);
        self.shared.send_change(region, Event::Merge { epoch, target, reply });
    }

    /// Hands leadership of a region to another of its peers.
    pub fn transfer_leader(&self, region: RegionId, to: PeerId, reply: AdminReply) {
        match self.shared.full_store_for_transfer(region, to) {
            Some(store) => reply(Err(KvError::DiskFull { store: store.0 }.into())),
            None => self.shared.send_request(region, Event::TransferLeader { to, reply }),
        }
    }

    /// Lets this store's replica of a region go on whose voters are lost for good.
    pub fn rescue(&self, region: RegionId, order: Order, reply: AdminReply) {
        self.shared.send_request(region, Event::Rescue { order, reply });
    }

    /// Has each replica of a region that this store leads compute a digest at one and the same entry of its log.
    pub fn begin_digest(&self, region: RegionId, wanted: digest::Wanted, reply: AdminReply) {
        self.shared.send_request(region, Event::Digest { wanted, reply });
    }

    /// This store's digest of that number, once it is computed.
    pub fn digest(&self, region: RegionId, number: u64) -> Option<Digest> {
        self.shared.digests.get(region, number)
    }

    /// Tells the placement driver of every region that this store leads, as if each had just changed.
    pub fn report_all(&self) {
        let led: Vec<RegionId> = self.shared.delegates.read().keys().copied().collect();
        for region in led {
            self.shared.send_request(region, Event::Report);
        }
    }

    /// Tells the placement driver of a region, if this store leads it.
    pub fn report(&self, region: RegionId) {
        if self.shared.delegates.read().contains_key(&region) {
            self.shared.send_request(region, Event::Report);
        }
    }

    /// Tells the threads to stop, without waiting for them. Call it before [`Parts::space`] stops waiting, so that the writes
    /// that then fail are not fatal.
    pub fn begin_stop(&self) {
        self.shared.shutdown.stop();
    }

    /// Stops all threads, then makes everything durable. Whoever still waits gets no answer but a closed channel.
    pub fn stop(&self) -> Result<()> {
        self.shared.shutdown.stop();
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
}

impl Shared {
    /// Puts a peer and its applier to work.
    fn install(&self, peer: Peer, applier: Applier) {
        let region = peer.region_id();
        let alone = peer.region().peers.len() == 1;
        self.applied.lock().insert(region, peer.applied().index);
        self.appliers.insert(region, applier);
        let mailbox = self.peers.insert(region, peer);
        if alone {
            // Nobody else could lead: no reason to wait for the election timeout.
            let _is_new = mailbox.send(Event::Campaign);
        }
    }

    /// For what takes long: whoever is to apply a split or has a message for a new peer must not wait for that.
    fn store(&self) -> Store {
        self.store.lock().clone()
    }

    fn with_beats<T>(&self, change: impl FnOnce(&mut Beats) -> T) -> T {
        let mut beats = self.beats.lock();
        let changed = change(&mut beats);
        self.any_full.store(beats.is_any_full(), Ordering::Release);
        changed
    }

    /// A region fell asleep: it must hear of stores that were silent before.
    fn tell_of_silent_stores(&self, region: &metapb::Region) {
        let beats = self.beats.lock();
        let stores = region.peers.iter().map(|peer| StoreId(peer.store_id));
        for store in stores.filter(|store| beats.is_silent(*store)) {
            // A region that is gone needs no news.
            let _gone = self.peers.send(RegionId(region.id), Event::StoreSilent(store));
        }
    }

    /// Whether the store has nothing to say to a message for one of its peers, as to nearly all.
    fn is_for_peer(&self, message: &RaftMessage) -> bool {
        let (Some(to), Some(from)) = (&message.to, &message.from) else {
            return false;
        };
        let concerns_store =
            message.is_beat || message.is_tombstone || message.asks_membership || crate::message::is_snapshot(message);
        if concerns_store || to.store_id != self.store_id.0 || from.id == 0 {
            return false;
        }
        let region = RegionId(message.region_id);
        match crate::message::is_vote_request(message.kind) {
            false => self.registry.holds(region, PeerId(to.id)),
            // A split is making the peer: see `deliver`.
            true if self.peers.get(region).is_none() => false,
            // Who was removed is told so.
            true => self.registry.held(region).is_some_and(|(peer, range)| {
                let is_removed = range.is_some_and(|range| crate::store::is_removed(&range, message));
                peer.0 == to.id && !is_removed
            }),
        }
    }

    /// Whether a message that is not for a peer at work may be the first request for a vote of a region that is here: it is worth waiting for the store.
    fn is_first_vote(&self, message: &RaftMessage) -> bool {
        let is_held = |to: metapb::Peer| self.registry.holds(RegionId(message.region_id), PeerId(to.id));
        crate::message::is_vote_request(message.kind) && message.to.is_some_and(is_held)
    }

    fn on_message(&self, store: &mut Store, message: RaftMessage) {
        let region = RegionId(message.region_id);
        match store.on_message(&message, MonoTime::now()) {
            Ok(Decision::Deliver) => self.deliver(region, message),
            Ok(Decision::Create(made)) => {
                let (peer, applier) = *made;
                self.install(peer, applier);
                self.deliver(region, message);
            }
            // The control thread lives as long as anybody can send.
            Ok(Decision::Destroy(peer)) => drop(self.control.send(control::Control::Destroy { region, peer })),
            Ok(Decision::Clear(regions)) => drop(self.control.send(control::Control::Clear(regions))),
            Ok(Decision::Answer(answer)) => self.send(vec![answer]),
            Ok(Decision::Drop) => {}
            Err(error) => self.die(&error),
        }
    }

    fn deliver(&self, region: RegionId, message: RaftMessage) {
        let (is_snapshot, at) = (
            crate::message::is_snapshot(&message),
            crate::message::snapshot_position(&message),
        );
        let event = Event::Raft(Box::new(message));
        // Full or gone: raft sends again what matters, but a raft snapshot would take long to come again, and a request for a vote a whole timeout.
        // The first one for the part of a split tends to come while the split is being written here: the part is held then, but has no mailbox.
        match is_snapshot {
            false => match self.peers.try_send(region, event) {
                Err(Refused::Gone(Event::Raft(early))) if crate::message::is_vote_request(early.kind) => {
                    self.registry.keep_early(*early);
                }
                Ok(()) | Err(_) => {}
            },
            true if self.peers.send(region, event).is_err() => self.registry.release(region, at),
            true => {}
        }
    }

    /// To other stores, unless this one is to be silent: raft sends again what matters.
    fn send(&self, mut messages: Vec<RaftMessage>) {
        self.withhold_from_full_stores(&mut messages);
        if !messages.is_empty() && !self.stall.is_stalled() {
            self.transport.send(messages);
        }
    }

    /// Puts the peers of regions to work that a split made.
    fn bear(&self, born: Vec<Born>) -> Result<()> {
        for born in born {
            let region = RegionId(born.region.id);
            let made = self.store.lock().bear(&born, MonoTime::now())?;
            match made {
                Some((peer, applier)) => self.install(peer, applier),
                // Removed meanwhile: then it is not to be.
                None => drop(self.peers.send(region, Event::Begin(Box::new(born.region)))),
            }
            // In this order: whoever found no mailbox holds the store until the message is kept.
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

    /// Sends a request to a region; one that cannot be taken is answered here.
    fn send_request(&self, region: RegionId, event: Event) {
        match self.peers.try_send(region, event) {
            Ok(()) => {}
            Err(Refused::Full(event)) => answer_error(
                event,
                KvError::Busy {
                    reason: "too many requests are queued for the region",
                },
            ),
            Err(Refused::Gone(event)) => answer_error(event, KvError::RegionNotFound { region }),
        }
    }
}

/// Answers the request in an event that will not be handled.
pub(crate) fn answer_error(event: Event, error: KvError) {
    match event {
        Event::Write { reply, .. } | Event::Ingest { reply, .. } => reply(Err(error)),
        Event::Read { reply, .. } => reply(Err(error)),
        Event::ConfChange { reply, .. }
        | Event::Split { reply, .. }
        | Event::Merge { reply, .. }
        | Event::Rescue { reply, .. }
        | Event::Digest { reply, .. }
        | Event::TransferLeader { reply, .. } => reply(Err(error.into())),
        _ => {}
    }
}

/// Gives out the answers among effects.
pub(crate) fn give_answers(fx: &mut Effects) {
    for (reply, result) in fx.answers.drain(..) {
        reply(result);
    }
    for (reply, error) in fx.read_errors.drain(..) {
        reply(Err(error));
    }
    for (reply, result) in fx.admin_answers.drain(..) {
        reply(result);
    }
}

impl Kv for RaftStore {
    fn snapshot(&self, ctx: &Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        let shared = &self.shared;
        let delegates = shared.delegates.read();
        let lent = delegates.get(&ctx.region).and_then(|delegate| {
            delegate
                .try_read(ctx, now)
                .map(|verdict| verdict.map(|()| (delegate.region.clone(), delegate.term, delegate.lease.clone())))
        });
        drop(delegates);
        match lent {
            Some(Ok((region, term, lease))) => {
                let snapshot = shared.engine.snapshot();
                match lease.is_over() {
                    // Taken back meanwhile, with the range or the peer: what the snapshot holds of it is anybody's guess.
                    true => shared.send_request(
                        ctx.region,
                        Event::Read {
                            ctx: ctx.clone(),
                            at: None,
                            reply,
                        },
                    ),
                    false => reply(Ok(Arc::new(RegionView::new(snapshot, region, term)))),
                }
            }
            Some(Err(error)) => reply(Err(error)),
            None => shared.send_request(
                ctx.region,
                Event::Read {
                    ctx: ctx.clone(),
                    at: None,
                    reply,
                },
            ),
        }
    }

    fn snapshot_at(&self, ctx: &Context, index: u64, reply: Reply<SnapshotRef>) {
        let at = Some(index);
        self.shared.send_request(
            ctx.region,
            Event::Read {
                ctx: ctx.clone(),
                at,
                reply,
            },
        );
    }

    fn write(&self, ctx: &Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>) {
        if let Some(store) = self.shared.full_store(ctx, &changes) {
            return reply(Err(KvError::DiskFull { store: store.0 }));
        }
        self.shared.send_request(
            ctx.region,
            Event::Write {
                ctx: ctx.clone(),
                changes,
                deadline,
                reply,
            },
        );
    }
}

#[cfg(test)]
mod tests;
