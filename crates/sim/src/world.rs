//! A whole cluster on one thread under virtual time: stores, PD and clients, with their network, disks and clocks.
//!
//! All events are handled in sequence from one queue, and all randomness comes from the seed. The seed therefore determines the
//! run, and [`World::trace_hash`] shows whether two runs were identical.

mod absence;
mod apps;
mod clients;
mod disks;
mod faults;
mod feeds;
mod inspect;
mod links;
mod members;
mod overload;
mod progress;
mod ranges;
mod records;
pub mod rollback;
mod tables;
mod txns;
mod unowned;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId, TimeSpan};
use bytes::Bytes;
use history::History;
use parking_lot::Mutex;
use proto::metapb::{self, Region, RegionEpoch};
use raftstore::Config;
use raftstore::peer::Peer;

use self::clients::ClientSlot;
pub use self::faults::{Fault, one};
pub use self::inspect::Replica;
use self::txns::TxnSlot;
use crate::app_client;
use crate::clock::Clock;
use crate::counts::Counts;
use crate::disk::Disk;
use crate::fail::FailPoints;
use crate::message::Message;
use crate::network::{Network, Node};
use crate::observer::{Observer, kind};
use crate::options::{Options, Workload};
use crate::placement::link::{self, Links};
use crate::placement::{self, BEGIN, Members};
use crate::queue::Queue;
use crate::rng::Rng;
use crate::store::{self, Data, Store, StoreOptions, Timer};
use crate::table_client::TableClient;
use crate::trace::{Trace, Tracing};
use crate::txn_client::gc::Pins;
use crate::workload::txn::TxnGenerator;
use crate::workload::{Generator, LETTERS};

/// The epoch version of the initial regions. The single region that they were notionally split from has version one.
const VERSION: u64 = 2;

pub(crate) enum Event {
    Deliver {
        from: Node,
        to: Node,
        message: Box<Message>,
    },
    StoreTimer {
        store: u64,
        incarnation: u64,
        timer: Timer,
    },
    Member(placement::Timer),
    /// A timer of a PD link is due.
    Link {
        node: Node,
    },
    ClientWake {
        client: u64,
        number: u64,
    },
    ClientNext {
        client: u64,
    },
    Collect,
    /// A consumer of change feeds reads its streams.
    PollFeed {
        consumer: usize,
    },
    /// A late copy of a transaction's command arrives. `store` is where its client sent it.
    Replay {
        client: u64,
        store: u64,
        request: Box<crate::message::TxnRequest>,
    },
    Fault(Fault),
}

/// The host of one store: its process, disk and fail points.
struct Slot {
    incarnation: u64,
    clock: Clock,
    disk: Disk,
    fail_points: Arc<FailPoints>,
    state: State,
    /// While the process is paused, the inputs that have arrived.
    inbox: Option<Vec<Input>>,
}

enum State {
    Up(Box<Store>),
    Down(Data),
}

enum Input {
    Message(Node, Message),
    Timer(Timer),
}

/// Why a run failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    SafetyViolation(#[from] crate::observer::SafetyViolation),
    #[error(transparent)]
    Violation(#[from] history::check::Violation),
    #[error("history of the run: {0}")]
    History(#[from] history::Error),
    #[error("no progress: {what} within {bound:?} after healing")]
    NoProgress { what: String, bound: Duration },
    #[error("no progress: {what} within {bound:?}, although a majority works")]
    Stuck { what: String, bound: Duration },
    #[error("replicas of region {region} differ: {what}")]
    ReplicasDiffer { region: u64, what: String },
    #[error("client {client} observed a violation: {what}")]
    Guarantee { client: u64, what: String },
    #[error("records of the stores: {what}")]
    Records { what: String },
    #[error("change feed: {what}")]
    Feed { what: String },
    #[error("table {table}: {what}")]
    Table { table: char, what: String },
    #[error("applications: {what}")]
    Apps { what: String },
}

pub struct World {
    pub options: Options,
    config: Arc<Config>,
    seed: u64,
    queue: Queue<Event>,
    trace: Trace,
    pub network: Network,
    stores: BTreeMap<u64, Slot>,
    members: Members,
    links: Links,
    workload: Workload,
    clients: Vec<ClientSlot>,
    generator: Generator,
    /// Used instead of `clients` if the workload is transactional.
    txn_clients: Vec<TxnSlot>,
    txn_generator: TxnGenerator,
    /// By ID. Their IDs follow those of the other clients.
    table_clients: BTreeMap<u64, TableClient>,
    apps: apps::Apps,
    consumers: Vec<feeds::Consumer>,
    pins: Pins,
    pub history: History,
    observer: Observer,
    pub counts: Counts,
    /// The results of admin requests, counted by their callbacks.
    admin_outcomes: Arc<Mutex<Counts>>,
    rng_faults: Rng,
    /// Whether random faults are injected.
    chaos: bool,
    /// The stores that a scenario keeps down, whatever other faults end.
    switched_off: Vec<u64>,
    /// Whether the faults of stores and their links stay in place instead of ending.
    are_faults_lasting: bool,
    /// No client starts an operation before this time.
    idle_until: MonoTime,
    regions: Vec<Region>,
    /// The region before the initial split, for clients with stale routes.
    unsplit_region: Region,
    next_process: u64,
}

/// Returns the initial regions, which are split between [`LETTERS`], and the single region that they were split from.
fn first_regions(options: &Options) -> (Vec<Region>, Region) {
    let mut next_peer = 1;
    let mut peers = |first_store: u64| -> Vec<metapb::Peer> {
        let store = |n: u64| (first_store + n) % options.stores + 1;
        let ids = next_peer..next_peer + options.replicas;
        next_peer += options.replicas;
        ids.zip(0..)
            .map(|(id, n)| metapb::Peer {
                id,
                store_id: store(n),
                ..Default::default()
            })
            .collect()
    };
    let cut = |region: u64| match region {
        0 => Bytes::new(),
        region if region == options.regions => Bytes::new(),
        region => options.boundary(LETTERS[(region as usize * LETTERS.len()) / options.regions as usize]),
    };
    let region = |n: u64| Region {
        id: n + 1,
        start_key: cut(n),
        end_key: cut(n + 1),
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version: VERSION,
        }),
        peers: peers(n),
        ..Default::default()
    };
    let regions: Vec<Region> = (0..options.regions).map(region).collect();
    let unsplit_region = Region {
        start_key: Bytes::new(),
        end_key: Bytes::new(),
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version: VERSION - 1,
        }),
        ..regions[0].clone()
    };
    (regions, unsplit_region)
}

impl World {
    /// Creates a new cluster.
    pub fn new(seed: u64, options: Options, workload: Workload, tracing: Tracing) -> World {
        assert!(
            options.regions as usize <= LETTERS.len(),
            "{} regions, expected at most {}",
            options.regions,
            LETTERS.len()
        );
        assert!(
            options.replicas <= options.stores,
            "{} replicas on {} stores",
            options.replicas,
            options.stores
        );
        let config = Config {
            lease: TimeSpan(options.lease),
            hibernate_after: TimeSpan(options.hibernate_after),
            log_entries_max: options.log_entries_max,
            region_heartbeat: TimeSpan(options.region_heartbeat),
            flush_interval: TimeSpan(options.flush_interval),
            region_split_keys: options.region_split_keys,
            region_max_keys: options.region_split_keys * 3 / 2,
            ..Config::default()
        };
        assert_eq!(config.validate(), Vec::<String>::new(), "options make a bad configuration");
        let (regions, unsplit_region) = first_regions(&options);
        let disk = |name: &str| Disk::new(Rng::stream(seed, name), options.disk.clone());
        let slot = |id: u64| Slot {
            incarnation: 0,
            clock: Clock::draw(&mut Rng::stream(seed, &format!("clock{id}")), options.clock_drift_percent),
            disk: disk(&format!("disk{id}")),
            fail_points: FailPoints::new(Rng::stream(seed, &format!("fail points of store{id}"))),
            state: State::Down(Data::bootstrap(
                StoreId(id),
                &regions,
                options.real_engine.then_some(&options.engine),
                options.encrypted,
            )),
            inbox: None,
        };
        let state = placement::cluster(options.stores, options.replicas, &regions);
        let mut out = placement::Out::default();
        let members = Members::new(seed, options.members, &options.disk, options.merge_after, &state, &mut out);
        let mut world = World {
            config: Arc::new(config),
            seed,
            queue: Queue::starting_at(BEGIN),
            trace: Trace::new(tracing),
            network: Network::new(Rng::stream(seed, "network"), options.network.clone()),
            stores: (1..=options.stores).map(|id| (id, slot(id))).collect(),
            members,
            links: Links::new(options.members),
            workload,
            clients: Vec::new(),
            generator: Generator::new(
                workload,
                options.reads,
                options.key_bytes,
                options.value_bytes,
                options.key_operations,
            ),
            txn_clients: Vec::new(),
            table_clients: BTreeMap::new(),
            apps: apps::Apps::default(),
            consumers: Vec::new(),
            pins: Pins::default(),
            txn_generator: TxnGenerator::new(
                workload,
                &mut Rng::stream(seed, "themes"),
                options.reads,
                options.key_operations,
            ),
            history: History::new(),
            observer: Observer::default(),
            counts: Counts::default(),
            admin_outcomes: Arc::default(),
            rng_faults: Rng::stream(seed, "faults"),
            chaos: false,
            switched_off: Vec::new(),
            are_faults_lasting: false,
            idle_until: MonoTime::default(),
            regions,
            unsplit_region,
            next_process: 1,
            options,
        };
        world.apply_member_effects(out);
        for id in world.store_ids() {
            world.start(id);
        }
        if workload.is_transactional() {
            world.add_txn_clients()
        } else {
            world.add_clients()
        }
        world.add_table_clients();
        world.add_apps();
        world.add_feed_consumers();
        world
    }

    /// Whether clients run transactions.
    pub fn is_transactional(&self) -> bool {
        self.workload.is_transactional()
    }

    pub fn now(&self) -> MonoTime {
        self.queue.now()
    }

    /// Returns the virtual time since the start.
    pub fn elapsed(&self) -> Duration {
        self.now().since(BEGIN)
    }

    /// Events handled so far.
    pub fn step_number(&self) -> u64 {
        self.queue.handled()
    }

    pub fn trace_hash(&self) -> u64 {
        self.trace.hash()
    }

    pub fn leaders(&self) -> u64 {
        self.observer.leaders()
    }

    pub fn store_ids(&self) -> Vec<u64> {
        self.stores.keys().copied().collect()
    }

    pub fn regions(&self) -> &[Region] {
        &self.regions
    }

    /// Runs for this much virtual time.
    pub fn run_for(&mut self, span: Duration) -> Result<(), Failure> {
        let end = self.now() + span;
        while let Some(event) = self.queue.pop(end) {
            self.handle(event)?;
        }
        // Advance the clock to `end`, although no event is due.
        self.queue.push(end, Event::Fault(Fault::Nothing));
        self.queue.pop(end);
        Ok(())
    }

    /// Runs until `done` holds, checking every 50 ms. Returns whether that happened within `bound`.
    pub fn run_until(&mut self, bound: Duration, done: impl Fn(&World) -> bool) -> Result<bool, Failure> {
        let end = self.now() + bound;
        while !done(self) {
            if self.now() >= end {
                return Ok(false);
            }
            self.run_for(Duration::from_millis(50))?;
        }
        Ok(true)
    }

    fn handle(&mut self, event: Event) -> Result<(), Failure> {
        let now = self.now();
        match event {
            Event::Deliver { from, to, message } => {
                if !self.network.connected(from, to) {
                    self.trace.note(now, format_args!("{from}->{to} {} cut", message.name()));
                    return Ok(());
                }
                self.trace.note(now, format_args!("{from}->{to} {}", Short(&message)));
                self.deliver(from, to, *message)?;
            }
            Event::StoreTimer {
                store,
                incarnation,
                timer,
            } => {
                if self.stores[&store].incarnation == incarnation {
                    self.trace.note(now, format_args!("store{store} {}", timer.name()));
                    self.store_input(store, Input::Timer(timer))?;
                }
            }
            Event::Member(timer) => {
                self.trace.note(now, format_args!("{timer:?}"));
                self.with_members(|members, now, network, out| members.on_timer(now, timer, network, out));
            }
            Event::Link { node } => {
                let mut out = link::Out::default();
                self.links.on_timer(now, node, &mut out);
                self.apply_link_effects(node, out);
            }
            Event::ClientWake { client, .. } if self.is_app(client) => self.step_app(client, app_client::Input::Timer),
            Event::ClientWake { client, number } if self.is_table_client(client) => self.wake_table_client(client, number)?,
            Event::ClientWake { client, number } if self.is_transactional() => self.wake_txn_client(client, number)?,
            Event::ClientWake { client, number } => self.wake_client(client, number),
            Event::ClientNext { client } if self.queue.now() < self.idle_until => {
                self.queue.push(self.idle_until, Event::ClientNext { client });
            }
            Event::ClientNext { client } if self.is_app(client) => self.begin_job(client),
            Event::ClientNext { client } if self.is_transactional() => self.begin_transaction(client)?,
            Event::ClientNext { client } => self.begin_operation(client),
            Event::PollFeed { consumer } => self.poll_feed(consumer)?,
            Event::Collect => self.collect()?,
            Event::Replay { client, store, request } => self.replay(client, store, *request)?,
            Event::Fault(fault) => self.on_fault(fault)?,
        }
        Ok(())
    }

    fn deliver(&mut self, from: Node, to: Node, message: Message) -> Result<(), Failure> {
        match (to, message) {
            (Node::Member(member), Message::Placement(message)) => {
                self.with_members(|members, now, _, out| members.on_message(now, from, member, message, out));
            }
            (to, Message::Placement(message)) => {
                let mut out = link::Out::default();
                self.links.on_message(self.queue.now(), to, message, &mut out);
                self.apply_link_effects(to, out);
            }
            (Node::Store(store), message) => {
                match &message {
                    Message::SafePoint(safe_point) => self.before_safe_point(*safe_point),
                    Message::Timestamp { ts, .. } => self.before_store_timestamp(store, *ts),
                    _ => {}
                }
                if self.stores.contains_key(&store) {
                    self.store_input(store, Input::Message(from, message))?;
                }
            }
            (Node::Client(client), message) if self.is_app(client) => self.step_app(client, app_client::Input::Message(message)),
            (Node::Client(client), message) if self.is_table_client(client) => self.table_client_message(client, message)?,
            (Node::Client(client), message) if self.is_transactional() => self.txn_client_message(client, message)?,
            (Node::Client(client), message) => self.client_message(client, message),
            (Node::Member(_) | Node::Pd, message) => unreachable!("{} went past the link", message.name()),
        }
        Ok(())
    }

    fn store_input(&mut self, store: u64, input: Input) -> Result<(), Failure> {
        let now = self.queue.now();
        let slot = self.stores.get_mut(&store).expect("events name living stores");
        if let Some(inbox) = &mut slot.inbox {
            inbox.push(input);
            return Ok(());
        }
        let State::Up(running) = &mut slot.state else { return Ok(()) };
        if matches!(input, Input::Timer(Timer::Tick)) {
            running.set_pd_silence(self.links.unanswered_for(now, Node::Store(store)));
        }
        let mut out = store::Out::default();
        let stepped = slot.fail_points.watch(|| match input {
            Input::Message(from, message) => running.on_message(slot.clock.read(now), from, message, &mut out),
            Input::Timer(timer) => running.on_timer(slot.clock.read(now), timer, &mut slot.disk, &mut out),
        });
        if let Err(point) = stepped {
            self.counts.add(point);
            // Messages from before the failure may already have been sent.
            self.apply_store_effects(store, out)?;
            self.crash_and_restart(store);
            return Ok(());
        }
        if self.trace.is_printing() {
            running.peers().for_each(|peer| {
                self.trace
                    .print_line(now, format_args!("    store{store} {}", Position(peer)))
            });
        }
        let has_applied_ahead = running.take_applied_ahead();
        if running.take_split_recently() {
            self.maybe_crash_after_split(store);
        }
        let running = self.running_mut(store).expect("it ran a moment ago");
        if running.take_merged_recently() {
            self.maybe_crash_in_merge(store);
            self.maybe_stall_merge(store);
        }
        if has_applied_ahead {
            self.maybe_crash_ahead_of_log(store);
        }
        self.apply_store_effects(store, out)
    }

    fn apply_store_effects(&mut self, store: u64, out: store::Out) -> Result<(), Failure> {
        let Slot { incarnation, clock, .. } = self.stores[&store];
        for (at, timer) in out.wake {
            self.queue.push(
                clock.reaches(at),
                Event::StoreTimer {
                    store,
                    incarnation,
                    timer,
                },
            );
        }
        for message in &out.begun_snapshots {
            self.observer.observe(message)?;
        }
        for (to, message) in out.send {
            if let Message::Raft(raft) | Message::Snapshot { message: raft, .. } = &message {
                if matches!(message, Message::Raft(_)) {
                    self.observer.observe(raft)?;
                }
                self.counts
                    .add_many("transfer_began", u64::from(raft.kind == kind::TIMEOUT_NOW));
                if raft.kind == kind::HEARTBEAT {
                    self.counts.add("raft_heartbeat_sent");
                }
                self.maybe_crash_at(store, raft);
            }
            if let Message::Snapshot { message: raft, .. } = &message {
                self.maybe_split_during_snapshot(raft);
            }
            if let Message::AskIds { .. } = &message {
                self.maybe_crash_pd_leader();
            }
            self.send(Node::Store(store), to, message);
        }
        Ok(())
    }

    fn send(&mut self, from: Node, to: Node, message: Message) {
        if to == Node::Pd {
            let mut out = link::Out::default();
            self.links.ask(self.queue.now(), from, message, &mut out);
            return self.apply_link_effects(from, out);
        }
        let arrivals = self.network.send(self.queue.now(), from, to, message.is_repeatable());
        let Some((&last, earlier)) = arrivals.split_last() else {
            return;
        };
        let arrives = |message| Event::Deliver {
            from,
            to,
            message: Box::new(message),
        };
        for &at in earlier {
            self.queue.push(at, arrives(message.clone()));
        }
        self.queue.push(last, arrives(message));
    }

    fn start(&mut self, id: u64) {
        let now = self.queue.now();
        let slot = self.stores.get_mut(&id).expect("only known stores start");
        let State::Down(data) = &slot.state else { return };
        self.links.forget(Node::Store(id));
        slot.incarnation += 1;
        let in_memory = self.options.txn.in_memory;
        let options = StoreOptions {
            has_sessions: self.options.has_sessions,
            pessimistic_in_memory: in_memory,
            executes_operators: self.options.executes_operators,
            ingests: self.options.ingests,
            feeds: self.options.feeds,
            sweeps: self.options.apps > 0,
            api: self.options.api,
            apply_mean: self.options.apply_mean,
            batch_max: self.options.batch_max,
            event_cost: self.options.event_cost,
            turns_max: self.options.turns_max,
            snapshots: self.options.snapshots,
            replay_window: self.options.replay_window,
            log_threshold_bytes: self.options.log_threshold_bytes,
            flush_interval: self.options.flush_interval,
            fail_points: slot.fail_points.clone(),
        };
        let rng = Rng::stream(self.seed, &format!("store{id} life{}", slot.incarnation));
        let mut out = store::Out::default();
        let local = slot.clock.read(now);
        let start = || Store::start(StoreId(id), self.config.clone(), options, data.clone(), rng, local, &mut out);
        let Ok(running) = slot.fail_points.watch(start) else {
            self.counts.add("failed_start");
            slot.state = State::Down(data.crash(&mut self.rng_faults, &mut self.counts));
            return self.restart_soon(id);
        };
        slot.state = State::Up(Box::new(running));
        self.trace
            .note(now, format_args!("store{id} starts incarnation {}", slot.incarnation));
        self.apply_store_effects(id, out).expect("a store that starts sends nothing");
    }

    pub fn running(&self, store: u64) -> Option<&Store> {
        match &self.stores.get(&store)?.state {
            State::Up(running) => Some(running),
            State::Down(_) => None,
        }
    }

    fn running_mut(&mut self, store: u64) -> Option<&mut Store> {
        match &mut self.stores.get_mut(&store)?.state {
            State::Up(running) => Some(running),
            State::Down(_) => None,
        }
    }
}

/// Formats a peer's Raft state for the trace.
struct Position<'a>(&'a Peer);

impl std::fmt::Display for Position<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (peer, leads) = (self.0, if self.0.is_leader() { " leads" } else { "" });
        write!(f, "r{} peer={} term={}{leads}", peer.region_id(), peer.peer_id(), peer.term())?;
        write!(
            f,
            " log={}..={} committed={}",
            peer.first_index(),
            peer.last_index(),
            peer.committed_index()
        )?;
        write!(f, " applied={}", peer.applied().index)?;
        match peer.merging() {
            Some((merging, left)) => write!(f, " merges into r{} left={left}", merging.target.id),
            None => Ok(()),
        }
    }
}

/// Formats a short summary of a message for the trace.
struct Short<'a>(&'a Message);

impl std::fmt::Display for Short<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Message::Raft(m) | Message::Snapshot { message: m, .. } => {
                let (from, to) = (m.from.as_ref().map_or(0, |p| p.id), m.to.as_ref().map_or(0, |p| p.id));
                write!(
                    f,
                    "raft r{} {from}->{to} kind={} term={} index={}",
                    m.region_id, m.kind, m.term, m.index
                )?;
                write!(f, " entries={} commit={} reject={}", m.entries.len(), m.commit, m.reject)
            }
            Message::Request(request) => {
                let ctx = &request.ctx;
                write!(
                    f,
                    "request {} r{} peer={} epoch={:?} {:?}",
                    request.id, ctx.region, ctx.peer, ctx.epoch.version, request.action
                )
            }
            Message::Response(response) => write!(f, "response {} {:?}", response.id, response.result),
            Message::TxnRequest(request) => {
                write!(
                    f,
                    "request {} r{} peer={} {:?} {:?}",
                    request.id, request.ctx.region, request.ctx.peer, request.read_mode, request.action
                )
            }
            Message::TxnResponse(response) => write!(f, "response {} {:?}", response.id, response.result),
            Message::TableRequest(request) => {
                let ctx = &request.ctx;
                write!(
                    f,
                    "request {} r{} peer={} {}",
                    request.id, ctx.region, ctx.peer, request.action
                )
            }
            Message::TableResponse(response) => {
                write!(f, "response {} {:?}", response.id, response.result.as_ref().map(Vec::len))
            }
            Message::WireRequest { id, .. } => write!(f, "request {id}"),
            Message::WireResponse { id, .. } => write!(f, "response {id}"),
            Message::Timestamp { id, ts } => write!(f, "timestamp {id} {ts}"),
            Message::RegionHeartbeat(report) => write!(
                f,
                "report r{} term={} {:?}",
                report.region.id, report.term, report.region.region_epoch
            ),
            Message::Placement(message) => write!(f, "{message}"),
            Message::Operator { region, epoch, operator } => write!(f, "operator r{region} {epoch:?} {operator:?}"),
            Message::Located { region, leader } => write!(f, "located r{} at {} {:?}", region.id, leader.id, region.region_epoch),
            other => f.write_str(other.name()),
        }
    }
}
