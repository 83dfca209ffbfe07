//! A simulated store. It performs the effects of its peers under virtual time, as the threads of `raftstore::shell` do.
//!
//! Messages queue in mailboxes, which are handled in batches. The Raft log writes of all regions share one sync at a time.
//! Applying entries takes time, and responses are sent when they are due. Everything that survives a crash is in [`Data`].
//!
//! Client requests run in the real `storage` crate: `service` starts them on an `executor`, and `host` connects them to the
//! store.

mod ahead;
mod catch_up;
mod data;
mod executor;
mod feed;
mod flashback;
mod hibernate;
mod host;
pub mod ingest;
mod maintenance;
mod operators;
mod poll;
mod requests;
mod service;
mod space;
mod tables;
mod tasks;
mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterId, MonoTime, PeerId, RegionId, StoreId};
use bytes::Bytes;
use engine::kv::RegionView;
use proto::metapb::Region;
use raftstore::apply::{Applier, ApplyTask, Change, MergeStep, Outcome};
use raftstore::data::size::{self, Limits};
use raftstore::log::{LogPosition, RaftLog, RaftWrite};
use raftstore::peer::{Effects, Event, Peer};
use raftstore::registry::NewSplitPeer;
use raftstore::snapshot::{Key, Snapshots};
use raftstore::store::catch_up::CatchUp;
use raftstore::store::liveness::StoreLiveness;
use raftstore::store::log_budget::LogBudget;
use raftstore::store::pacer::Pacer;
use raftstore::store::{Decision, Store as Control};
use raftstore::{Config, RaftMessage};
use storage::ApiVersion;

use self::catch_up::Stream;
pub use self::data::Data;
pub use self::executor::Executor;
pub use self::feed::FeedStream;
use self::host::{Host, LOCATE_ID};
use self::maintenance::Integrity;
use self::operators::PendingSplits;
use self::service::Service;
use crate::counts::Counts;
use crate::disk::Disk;
use crate::fail::{FailPoints, Failing};
use crate::message::{Message, TxnResponse};
use crate::network::Node;
use crate::options::SnapshotOptions;
use crate::rng::Rng;

pub const CLUSTER: ClusterId = ClusterId(7);

/// A store's timer.
#[derive(Debug)]
pub enum Timer {
    Tick,
    Poll,
    /// The Raft log sync in flight has completed.
    Synced,
    /// The first task in this peer's apply queue has completed.
    Applied(RegionId, PeerId),
    /// Starts a sync of the engine.
    Flush,
    /// An engine sync has completed. It started at `mark`, with these applied indexes.
    Flushed {
        mark: u64,
        applied: Vec<(RegionId, PeerId, u64)>,
    },
    /// Background work has completed, such as reading old entries or generating a Raft snapshot.
    Background(RegionId, PeerId, Box<dyn FnOnceEvent>),
    /// A Raft snapshot transfer has timed out.
    SnapshotOverdue(Stream),
    /// A Raft snapshot has been read, and leaves with this message.
    SnapshotRead(Stream, Box<RaftMessage>, Bytes),
    /// A timer of the store's tasks is due.
    Tasks,
}

impl Timer {
    /// Name for the trace.
    pub fn name(&self) -> &'static str {
        match self {
            Timer::Tick => "tick",
            Timer::Poll => "poll",
            Timer::Synced => "synced",
            Timer::Applied(..) => "applied",
            Timer::Flush => "flush",
            Timer::Flushed { .. } => "flushed",
            Timer::Background(..) => "background",
            Timer::SnapshotOverdue(..) => "snapshot-overdue",
            Timer::SnapshotRead(..) => "snapshot-read",
            Timer::Tasks => "tasks",
        }
    }
}

/// Work done in the background, whose result goes to the peer.
pub trait FnOnceEvent {
    fn call(self: Box<Self>) -> Event;
}

impl<F: FnOnce() -> Event> FnOnceEvent for F {
    fn call(self: Box<Self>) -> Event {
        self()
    }
}

impl std::fmt::Debug for dyn FnOnceEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("work")
    }
}

/// The effects of a store's step.
#[derive(Default)]
pub struct Out {
    pub send: Vec<(Node, Message)>,
    pub wake: Vec<(MonoTime, Timer)>,
    /// The messages of the Raft snapshots whose transfer begins. They are in `send` once it ends.
    pub begun_snapshots: Vec<RaftMessage>,
}

/// The simulation parameters of a store, in addition to its configuration.
#[derive(Clone)]
pub struct StoreOptions {
    pub has_sessions: bool,
    pub apply_mean: Duration,
    pub batch_max: usize,
    pub event_cost: Duration,
    pub turns_max: usize,
    pub snapshots: SnapshotOptions,
    pub replay_window: u64,
    pub flush_interval: Duration,
    pub log_threshold_bytes: Option<u64>,
    /// Whether pessimistic locks stay in the leader's memory.
    pub pessimistic_in_memory: bool,
    /// Whether the store executes PD's operators.
    pub executes_operators: bool,
    /// Whether some raw writes and one-phase commits are ingested as files.
    pub ingests: bool,
    pub feeds: bool,
    /// Whether the store deletes expired transactional keys. That needs `feeds`.
    pub sweeps: bool,
    pub api: ApiVersion,
    pub fail_points: Arc<FailPoints>,
}

struct Cell {
    peer: Peer,
    applier: Applier,
    mailbox: VecDeque<Event>,
    tasks: VecDeque<ApplyTask>,
    /// Whether the peer needs regular ticks.
    is_awake: bool,
    /// The last term in which the peer was seen as the leader.
    led_term: u64,
}

impl Cell {
    fn new((peer, applier): (Peer, Applier)) -> Cell {
        Cell {
            peer,
            applier,
            mailbox: VecDeque::new(),
            tasks: VecDeque::new(),
            is_awake: true,
            led_term: 0,
        }
    }
}

/// A running store.
pub struct Store {
    id: StoreId,
    config: Arc<Config>,
    options: StoreOptions,
    rng: Rng,
    data: Data,
    control: Control,
    cells: BTreeMap<RegionId, Cell>,
    service: Service,
    pending_splits: PendingSplits,
    poll_due: bool,
    /// The Raft thread works on its last poll until this time.
    thread_free_at: MonoTime,
    stuck: poll::Stuck,
    pacer: Pacer,
    ticks: u64,
    liveness: StoreLiveness,
    log_budget: LogBudget,
    catch_up: CatchUp,
    integrity: Integrity,
    /// Raft log writes that wait for the sync in flight to complete.
    writes: Vec<RaftWrite>,
    /// Raft log writes that are being synced.
    syncing: Vec<RaftWrite>,
    streams: Vec<Stream>,
    split_recently: bool,
    merged_recently: bool,
    /// The number of entries by which the last apply task was ahead of its Raft log.
    applied_ahead: u64,
    pub counts: Counts,
}

impl Store {
    /// Starts a store on existing data. `rng` must differ at each start.
    pub fn start(
        id: StoreId,
        config: Arc<Config>,
        options: StoreOptions,
        data: Data,
        mut rng: Rng,
        now: MonoTime,
        out: &mut Out,
    ) -> Store {
        let points = &options.fail_points;
        let (engine, log) = (Failing::new(&data.engine, points), Failing::new(&data.log, points));
        let snapshots = Failing::new(&data.snapshots, points);
        let seed = rng.seed();
        let space = maintenance::wait_for_space(&data, points, Rng::stream(seed, "space"));
        let mut control = Control::new(
            id,
            config.clone(),
            engine,
            log,
            snapshots,
            Arc::new(data.staging.clone()),
            seed,
        )
        .with_space(space);
        let log_ends = ahead::log_ends(&data);
        let recovered = control.recover(now).unwrap_or_else(|error| points.stop(&error));
        let cells = recovered
            .into_iter()
            .map(|made| (made.0.region_id(), Cell::new(made)))
            .collect();
        out.wake.push((now + rng.span(Duration::ZERO, config.tick.0), Timer::Tick));
        out.wake
            .push((now + rng.span(Duration::ZERO, options.flush_interval), Timer::Flush));
        let mut liveness = StoreLiveness::new(id, &config);
        if options.has_sessions {
            liveness = liveness.with_sessions(control.sessions());
        }
        let host = Host::new(id, data.engine.clone(), rng.seed() >> 1);
        let task_rng = Rng::stream(rng.seed(), "tasks");
        let service = Service::start(host, &data, &options, control.registry().tap(), now, task_rng);
        let mut catch_up = CatchUp::new(&config, options.replay_window);
        catch_up.set_slots(options.snapshots.slots);
        let mut store = Store {
            id,
            catch_up,
            config,
            service,
            pending_splits: PendingSplits::default(),
            pacer: Pacer::new(options.turns_max),
            thread_free_at: now,
            stuck: poll::Stuck::default(),
            options,
            rng,
            data,
            control,
            cells,
            poll_due: false,
            ticks: 0,
            liveness,
            log_budget: LogBudget::default(),
            integrity: Integrity::default(),
            writes: Vec::new(),
            syncing: Vec::new(),
            streams: Vec::new(),
            split_recently: false,
            merged_recently: false,
            applied_ahead: 0,
            counts: Counts::default(),
        };
        store.note_short_logs(&log_ends);
        store
    }

    pub fn data(&self) -> &Data {
        &self.data
    }

    pub fn peer(&self, region: RegionId) -> Option<&Peer> {
        self.cells.get(&region).map(|cell| &cell.peer)
    }

    /// Returns the applier's applied index of a region. The peer learns of it slightly later.
    pub fn applied(&self, region: RegionId) -> u64 {
        self.cells.get(&region).map_or(0, |cell| cell.applier.applied().index)
    }

    /// Returns the applier's view of a region. The peer learns of changes slightly later.
    pub fn region(&self, region: RegionId) -> Option<&Region> {
        self.cells.get(&region).map(|cell| cell.applier.region())
    }

    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.cells.values().map(|cell| &cell.peer)
    }

    /// Whether a Raft snapshot is being sent to another store.
    pub fn streams_snapshot(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Returns true while a sync of the Raft log is in flight.
    pub fn is_syncing(&self) -> bool {
        !self.syncing.is_empty()
    }

    /// Whether no events, apply tasks or log writes are pending.
    pub fn is_idle(&self) -> bool {
        self.cells
            .values()
            .all(|cell| cell.mailbox.is_empty() && cell.tasks.is_empty())
            && self.writes.is_empty()
            && self.syncing.is_empty()
    }

    fn post_to(&mut self, now: MonoTime, region: RegionId, peer: PeerId, event: Event, out: &mut Out) {
        if self.cells.get(&region).is_some_and(|cell| cell.peer.peer_id() == peer) {
            self.post(now, region, event, out);
        }
    }

    pub fn on_message(&mut self, now: MonoTime, from: Node, message: Message, out: &mut Out) {
        match message {
            Message::Raft(message) if message.is_beat => self.liveness.on_message(&message, now),
            Message::Raft(message) => drop(self.on_raft(now, message, None, out)),
            Message::Snapshot { message, file } => self.on_snapshot(now, from, message, file, out),
            Message::SnapshotDone { region, to_peer, ok } => self.end_stream(now, region, to_peer, ok, out),
            Message::Request(request) => self.service.on_raw_request(now, from, request),
            Message::TxnRequest(request) => self.service.on_txn_request(now, from, request),
            Message::TableRequest(request) => self.service.on_table_request(now, from, *request),
            Message::WireRequest { id, request } => self.service.on_wire_request(now, from, id, *request),
            Message::Timestamp { id, .. }
            | Message::ReadIndex { id, .. }
            | Message::SafeTs { id, .. }
            | Message::Progress { id, .. }
            | Message::TxnResponse(TxnResponse { id, .. })
            | Message::FileDone { id, .. } => self.service.host.on_response(id, message),
            Message::Located { .. } => self.service.host.on_response(LOCATE_ID, message),
            Message::RequestHeartbeats => self.report_all(now, out),
            Message::Operator { region, epoch, operator } => self.on_operator(now, region, epoch, *operator, out),
            Message::Ids { id, first } => self.on_ids(now, id, first),
            Message::MembershipQueries(membership_queries) => membership_queries
                .into_iter()
                .for_each(|question| self.send_raft(question, out)),
            Message::AskReadIndex { id, request } => self.service.on_read_index(now, from, id, request),
            Message::AskSafeTs { id, request } => self.service.on_safe_ts(now, from, id, request),
            Message::AskProgress { id, request } => self.on_progress(from, id, &request, out),
            Message::Stage { id, file } => self.service.on_stage(from, id, *file),
            Message::Pin { id, request } => self.service.on_pin(from, id, request),
            Message::Detect(detect) => self.service.on_detect(from, detect),
            Message::Deadlock(deadlock) => self.service.host.on_deadlock(deadlock),
            Message::SafePoint(safe_point) => self.on_safe_point(now, safe_point, out),
            other => panic!("{} is not for a store", other.name()),
        }
        self.run_tasks(now, out);
    }

    /// Handles a Raft message, and returns whether it reached a peer.
    fn on_raft(&mut self, now: MonoTime, message: RaftMessage, file: Option<Bytes>, out: &mut Out) -> bool {
        let region = RegionId(message.region_id);
        if let (Some(file), Some(key)) = (file, snapshot_key(&message)) {
            let has_load = self.data.snapshots.receive_as_load(key, file);
            self.counts.add_many("raft_snapshot_bulk_loaded", u64::from(has_load));
        }
        let decision = self
            .control
            .on_message(&message, now)
            .unwrap_or_else(|error| self.stop(&error));
        match decision {
            Decision::Drop => {
                self.count_dropped(&message);
                return false;
            }
            Decision::Respond(answer) => {
                self.send_raft(answer, out);
                return false;
            }
            Decision::Destroy(_) => {
                let Some(cell) = self.cells.get_mut(&region) else {
                    return false;
                };
                let mut fx = Effects::default();
                cell.peer.destroy(&mut fx);
                self.apply_effects(now, region, fx, out);
                return false;
            }
            Decision::Clear(regions) => {
                regions.into_iter().for_each(|region| self.destroy(region));
                self.counts.add("merge_cleared_for_snapshot");
                let all: Vec<_> = self.cells.keys().copied().collect();
                all.into_iter().for_each(|region| self.resume(now, region, out));
                return false;
            }
            Decision::Create(made) => {
                self.install(now, *made, out);
                self.counts.add("peer_created");
            }
            Decision::Deliver => {}
        }
        self.post(now, region, Event::Raft(Box::new(message)), out);
        true
    }

    fn install(&mut self, now: MonoTime, made: (Peer, Applier), out: &mut Out) {
        let cell = Cell::new(made);
        let region = cell.peer.region().clone();
        let before = self.cells.insert(cell.peer.region_id(), cell);
        assert!(before.is_none(), "store {}: a region has a peer already", self.id);
        self.notify_of_unreachable_stores(now, &region, out);
    }

    /// Counts messages that were dropped because another region on this store covers their range.
    fn count_dropped(&mut self, message: &RaftMessage) {
        let region = RegionId(message.region_id);
        let is_snapshot = message.snapshot.is_some();
        match self.cells.get(&region) {
            Some(cell) if is_snapshot && message.to.is_some_and(|to| to.id == cell.peer.peer_id().0) => {
                self.counts.add("snapshot_over_other_region");
            }
            None if !is_snapshot && !message.start_key.is_empty() => self.counts.add("message_before_split"),
            _ => {}
        }
    }

    /// Starts the peers of the regions that a split created.
    fn create_split_peer(&mut self, now: MonoTime, created: Vec<NewSplitPeer>, out: &mut Out) {
        for created in created {
            let region = RegionId(created.region.id);
            self.counts.add("split_peer_created");
            self.counts
                .add_many("split_replaced_uninitialized_peer", u64::from(created.was_waiting));
            let made = self
                .control
                .create_split_peer(&created, now)
                .unwrap_or_else(|error| self.stop(&error));
            match made {
                Some(made) => self.install(now, made, out),
                None => self.post(now, region, Event::Begin(Box::new(created.region)), out),
            }
            for message in self.control.registry().take_early(region) {
                self.counts.add("message_came_early");
                self.on_raft(now, message, None, out);
            }
        }
    }

    pub fn on_timer(&mut self, now: MonoTime, timer: Timer, disk: &mut Disk, out: &mut Out) {
        match timer {
            Timer::Tick => {
                self.tick(now, out);
                out.wake.push((now + self.config.tick.0, Timer::Tick));
            }
            Timer::Poll => self.poll(now, out),
            Timer::Synced => self.on_synced(now, out),
            Timer::Applied(region, peer) => self.on_task_done(now, region, peer, out),
            Timer::Flush => {
                let mark = self.data.begin_sync();
                let applied = |(&region, cell): (&RegionId, &Cell)| (region, cell.peer.peer_id(), cell.applier.applied().index);
                let applied = self.cells.iter().map(applied).collect();
                out.wake.push((disk.sync(now), Timer::Flushed { mark, applied }));
                out.wake.push((now + self.options.flush_interval, Timer::Flush));
            }
            Timer::Flushed { mark, applied } => self.on_flushed(now, mark, applied, out),
            Timer::Background(region, peer, work) => self.post_to(now, region, peer, work.call(), out),
            Timer::SnapshotOverdue(stream) => self.on_snapshot_overdue(now, stream, out),
            Timer::SnapshotRead(stream, message, file) => self.on_snapshot_read(stream, *message, file, out),
            Timer::Tasks => {}
        }
        self.start_sync(now, disk, out);
        self.run_tasks(now, out);
    }

    fn on_flushed(&mut self, now: MonoTime, mark: u64, applied: Vec<(RegionId, PeerId, u64)>, out: &mut Out) {
        match self.data.end_sync(mark) {
            // The next sync covers these writes too.
            Err(error) if error.is_transient() => return self.counts.add("sync_met_full_disk"),
            synced => synced.unwrap_or_else(|error| self.stop(&error)),
        }
        for (region, peer, applied) in applied {
            self.post_to(now, region, peer, Event::Durable { applied }, out);
        }
        self.check_log_budget(now, out);
    }

    fn apply_effects(&mut self, now: MonoTime, region: RegionId, mut fx: Effects, out: &mut Out) {
        let Some(cell) = self.cells.get_mut(&region) else { return };
        let peer = cell.peer.peer_id();
        self.catch_up.on_written(cell.peer.region(), fx.appended_bytes);
        self.record_activity(now, region, &fx, out);
        if let Some(lags) = &fx.lags {
            self.on_lags(now, region, lags, out);
        }
        for task in fx.apply {
            self.queue_task(now, region, task, out);
        }
        for fetch in fx.fetch {
            let log = self.data.log.clone();
            let work = move || {
                let entries = log
                    .entries(region, fetch.low, fetch.high, fetch.bytes_max)
                    .expect("memory reads");
                Event::Fetched { fetch, entries }
            };
            self.in_background(now, region, peer, Box::new(work), out);
        }
        if let Some(measured) = fx.measure {
            let (engine, limits) = (self.data.engine.clone(), Limits::of(&self.config));
            let work = move || Event::Measured(size::measure(&*engine, &measured, &limits).ok());
            self.in_background(now, region, peer, Box::new(work), out);
        }
        if let Some(wanted) = fx.split_wanted {
            self.counts.add("split_by_size");
            self.begin_split(wanted.region, wanted.keys, out);
        }
        self.counts.add_many(
            "log_compacted",
            fx.writes.iter().filter(|write| write.compact_to.is_some()).count() as u64,
        );
        self.writes.extend(fx.writes);
        self.withhold_from_full_stores(region, &mut fx.send);
        let send_merge = fx.send_merge.into_iter();
        fx.send
            .into_iter()
            .chain(send_merge)
            .for_each(|message| self.send_raft(message, out));
        fx.send_snapshot
            .into_iter()
            .for_each(|message| self.send_snapshot(now, message, out));
        fx.write_results.into_iter().for_each(|(reply, result)| reply(result));
        fx.read_errors.into_iter().for_each(|(reply, error)| reply(Err(error)));
        fx.admin_results.into_iter().for_each(|(reply, result)| reply(result));
        for read in fx.serve {
            let view = RegionView::new(self.data.engine.snapshot(), read.region, read.term);
            (read.reply)(Ok(Arc::new(view)));
        }
        if let Some(delegate) = fx.publish {
            self.service.host.publish(region, delegate);
        }
        if let Some(changed) = fx.region_changed {
            self.control.on_region_changed(&changed);
            self.notify_of_unreachable_stores(now, &changed, out);
        }
        for position in fx.snapshots_unwanted {
            if fx.snapshot_rejected {
                self.control.registry().release(region, position);
            }
            self.data.snapshots.remove(Key { region, position });
        }
        for child in fx.campaign {
            self.post(now, child, Event::Lead, out);
        }
        for report in fx.report_parts {
            out.send.push((Node::Pd, Message::RegionHeartbeat(Box::new(report))));
        }
        if let Some(report) = fx.report {
            out.send.push((Node::Pd, Message::RegionHeartbeat(Box::new(report))));
        }
        if let Some(question) = fx.membership_query {
            self.counts.add("membership_query_sent");
            out.send.push((Node::Pd, Message::AskMembership(question)));
        }
        assert_eq!(fx.lost_index, None, "region {region} has lost acknowledged entries");
        if fx.destroy {
            self.destroy(region);
        }
    }

    /// Passes the effects of an applied merge step to the other regions on this store.
    fn propagate_merge(&mut self, now: MonoTime, region: RegionId, outcome: &Outcome, out: &mut Out) {
        for &merged in &outcome.merged {
            self.end_merged(merged);
        }
        if let Some(wakes) = outcome.wakes {
            self.resume(now, wakes, out);
        }
        match outcome.waits {
            Some(wait) if wait.is_gone => {
                self.counts.add("merge_source_gone");
                self.post(now, region, Event::SourceGone, out);
            }
            Some(wait) => {
                self.counts.add("merge_waited_for_source");
                self.post(now, wait.source, Event::CatchUp { at: wait.at }, out);
            }
            None => {}
        }
        for left in &outcome.leaves {
            self.post(now, *left, Event::MergeAborted, out);
        }
    }

    fn end_merged(&mut self, region: RegionId) {
        self.counts.add("merge_applied");
        self.pacer.forget(region);
        self.catch_up.on_lags(region, &[]);
        if let Some(mut cell) = self.cells.remove(&region) {
            self.counts
                .add_many("merge_applied_where_source_led", u64::from(cell.peer.is_leader()));
            let mut fx = Effects::default();
            cell.peer.destroy(&mut fx);
            fx.write_results.into_iter().for_each(|(reply, result)| reply(result));
            fx.read_errors.into_iter().for_each(|(reply, error)| reply(Err(error)));
            fx.admin_results.into_iter().for_each(|(reply, result)| reply(result));
        }
        self.service.host.publish(region, None);
        self.writes.retain(|write| write.region != region);
        let done = self.control.end_merged(region);
        done.unwrap_or_else(|error| self.stop(&error));
    }

    fn in_background(&mut self, now: MonoTime, region: RegionId, peer: PeerId, work: Box<dyn FnOnceEvent>, out: &mut Out) {
        let took = self.rng.exponential(Duration::from_millis(1));
        out.wake.push((now + took, Timer::Background(region, peer, work)));
    }

    fn destroy(&mut self, region: RegionId) {
        let Some(cell) = self.cells.remove(&region) else { return };
        self.pacer.forget(region);
        self.catch_up.on_lags(region, &[]);
        self.service.host.publish(region, None);
        // Writing these later would recreate the log.
        self.writes.retain(|write| write.region != region);
        let done = self.control.destroy(cell.peer.region(), cell.peer.peer_id());
        done.unwrap_or_else(|error| self.stop(&error));
        self.counts.add("peer_destroyed");
    }

    /// Writes the pending Raft log entries and starts their sync, unless a sync is in flight.
    fn start_sync(&mut self, now: MonoTime, disk: &mut Disk, out: &mut Out) {
        if self.writes.is_empty() || !self.syncing.is_empty() {
            return;
        }
        self.syncing = std::mem::take(&mut self.writes);
        Failing::new(&self.data.log, &self.options.fail_points)
            .write(&self.syncing, false)
            .unwrap_or_else(|error| self.stop(&error));
        if self.syncing.iter().any(|write| write.sync) {
            out.wake.push((disk.sync(now), Timer::Synced))
        } else {
            self.end_writes(now, out)
        }
    }

    fn on_synced(&mut self, now: MonoTime, out: &mut Out) {
        self.data.log.sync().unwrap_or_else(|error| self.stop(&error));
        self.end_writes(now, out);
    }

    fn end_writes(&mut self, now: MonoTime, out: &mut Out) {
        for write in std::mem::take(&mut self.syncing) {
            if write.ready != 0 {
                self.post(now, write.region, Event::Persisted { ready: write.ready }, out);
            }
            write.send_after.into_iter().for_each(|message| self.send_raft(message, out));
        }
    }

    fn on_task_done(&mut self, now: MonoTime, region: RegionId, peer: PeerId, out: &mut Out) {
        let Some(cell) = self.cells.get_mut(&region).filter(|cell| cell.peer.peer_id() == peer) else {
            return;
        };
        let task = cell.tasks.pop_front().expect("a task is done only once");
        self.applied_ahead = ahead::lead_of(&task);
        let outcome = cell.applier.run(task);
        let mut outcome = outcome.unwrap_or_else(|error| self.stop(&error));
        self.resume_with(region, std::mem::take(&mut outcome.resumed));
        self.begin_task(now, region, out);
        self.propagate_merge(now, region, &outcome, out);
        outcome.write_results.into_iter().for_each(|result| result.complete(now, now));
        outcome.admin_results.into_iter().for_each(|(reply, result)| reply(result));
        if let Some(job) = outcome.generate {
            let snapshots = self.data.snapshots.clone();
            let work = move || Event::Generated(snapshots.generate(&job).ok());
            self.in_background(now, region, peer, Box::new(work), out);
        }
        let Some(applied) = outcome.applied else { return };
        self.counts
            .add_many("raft_snapshot_installed", u64::from(applied.installed.is_some()));
        for change in &applied.changes {
            match change {
                Change::Conf(_) => self.counts.add("conf_change_applied"),
                Change::Split(_) => self.note_split(region),
                Change::Merge(merge) => self.note_merge(&merge.step),
                Change::Flashback(_) => self.counts.add("flashback_state_applied"),
                Change::OnlyVoter(_) => self.counts.add("only_voter"),
            }
        }
        // Create the new peers first, because the parent's peer may make them campaign when it learns of the split.
        self.create_split_peer(now, outcome.created, out);
        self.post(now, region, Event::Applied(applied), out);
    }

    fn note_merge(&mut self, step: &MergeStep) {
        let (count, is_fresh) = match step {
            MergeStep::Prepared { left: false, .. } => ("merge_prepared", true),
            MergeStep::Prepared { left: true, .. } => ("merge_prepared_too_late", true),
            MergeStep::Committed(_) => ("merge_committed", true),
            MergeStep::Aborted => ("merge_aborted", false),
            MergeStep::RolledBack => ("merge_rolled_back", false),
        };
        self.counts.add(count);
        self.merged_recently |= is_fresh;
    }

    /// Whether a merge was prepared or committed since the last call.
    pub fn take_merged_recently(&mut self) -> bool {
        std::mem::take(&mut self.merged_recently)
    }

    /// Counts the state of a region in which a new leader was elected.
    fn note_leader(&mut self, region: RegionId) {
        let Some(peer) = self.cells.get(&region).map(|cell| &cell.peer) else {
            return;
        };
        let is_joint = raftstore::region::is_joint(peer.region());
        let is_merging = peer.merging().is_some();
        self.counts.add_many("leader_elected_in_joint_state", u64::from(is_joint));
        self.counts.add_many("leader_elected_while_merging", u64::from(is_merging));
    }

    /// Counts the state of the peer when it applied a split.
    fn note_split(&mut self, region: RegionId) {
        let Some(cell) = self.cells.get(&region) else { return };
        let streams = self.streams.iter().filter(|stream| stream.region == region);
        let (streams, leads) = (streams.count() as u64, cell.peer.is_leader());
        self.counts.add("split_applied");
        self.counts.add_many("split_during_snapshot", streams.min(1));
        self.counts.add_many("split_applied_by_leader", u64::from(leads));
        self.split_recently = true;
    }

    /// Whether a split was applied since the last call.
    pub fn take_split_recently(&mut self) -> bool {
        std::mem::take(&mut self.split_recently)
    }

    fn send_raft(&mut self, message: RaftMessage, out: &mut Out) {
        let to = message.to.as_ref().map_or(0, |peer| peer.store_id);
        out.send.push((Node::Store(to), Message::Raft(message)));
    }

    /// Stops the store's process after a fatal error.
    fn stop<T>(&self, error: &dyn std::error::Error) -> T {
        self.options.fail_points.stop(error)
    }
}

fn snapshot_key(message: &RaftMessage) -> Option<Key> {
    let meta = message.snapshot.as_ref()?;
    Some(Key {
        region: RegionId(message.region_id),
        position: LogPosition {
            index: meta.index,
            term: meta.term,
        },
    })
}
