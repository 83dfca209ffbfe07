//! Simulated PD members, with disk and clock faults, under virtual time.
//!
//! [`Members`] is used by the full cluster simulation ([`crate::world`]) and by the PD-only one ([`crate::members`]). Each member
//! runs `pd`'s state machine and Raft group. [`faults`] injects faults into members, and [`link`] lets stores and clients find
//! the leader.
//!
//! Members run in slots, numbered from one. Network nodes and the functions here identify a member by its slot. When a member is
//! permanently removed, a new member with a new id takes its slot (`replace`).

pub mod faults;
pub mod link;
mod member;
mod replace;
mod rollback;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use base::{MonoTime, WallTime};
use pd::group::TICK;
use pd::log::Stored;
use pd::{MemberId, Reply, Request, State};
use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_pd::{self as record, GroupMessage, Member as Record};
use proto::metapb::{Region, Store, StoreLabel};

use self::faults::Fault;
use self::member::{Member, Out as MemberOut};
use crate::counts::Counts;
use crate::disk::{Disk, DiskOptions};
use crate::network::{Network, Node};
use crate::rng::Rng;

/// The start of virtual time. It is large enough that durations can be subtracted from it.
pub const BEGIN: MonoTime = MonoTime(1_000_000_000_000);
/// The initial value of the wall clocks.
const WALL_BEGIN_MS: u64 = 1_700_000_000_000;

/// Returns the time of a wall clock that never jumps.
pub fn true_wall(now: MonoTime) -> WallTime {
    WallTime(WALL_BEGIN_MS + now.since(BEGIN).as_millis() as u64)
}
/// Lower ids belong to the initial stores, regions and peers.
const FIRST_ID: u64 = 1000;

/// A message to or from a member.
#[derive(Clone, Debug)]
pub enum Message {
    /// A Raft message between members.
    Group(Box<GroupMessage>),
    Ask {
        id: u64,
        request: Request,
    },
    Answer {
        id: u64,
        reply: Result<Reply, pd::Error>,
    },
    /// Requests heartbeats from region leaders.
    RequestHeartbeats,
    /// An operator that is not the reply to a heartbeat.
    Push(Box<pd::Dispatch>),
    /// Asks a member to pass a message on.
    Relay {
        to: Node,
        message: Box<Message>,
    },
    /// A message that a member has passed on.
    Relayed {
        from: Node,
        message: Box<Message>,
    },
}

impl Message {
    /// Returns the first hop towards `to`, and what is sent there.
    fn routed(self, to: Node, relay: Option<Node>) -> (Node, Message) {
        match relay {
            Some(relay) => (
                relay,
                Message::Relay {
                    to,
                    message: Box::new(self),
                },
            ),
            None => (to, self),
        }
    }
}

impl fmt::Display for Message {
    /// Writes a short summary for the trace.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::Group(message) => {
                let raft = message.raft.clone().unwrap_or_default();
                write!(f, "group kind={} term={} index={}", raft.kind, raft.term, raft.index)?;
                write!(f, " entries={} commit={}", raft.entries.len(), raft.commit)
            }
            Message::Ask { id, .. } => write!(f, "ask {id}"),
            Message::Answer { id, reply } => write!(f, "answer {id} ok={}", reply.is_ok()),
            Message::RequestHeartbeats => f.write_str("request-heartbeats"),
            Message::Push(dispatch) => write!(f, "push region={}", dispatch.region),
            Message::Relay { to, message } => write!(f, "{message} for {to}"),
            Message::Relayed { from, message } => write!(f, "{message} of {from}"),
        }
    }
}

/// A member's timer.
#[derive(Clone, Copy, Debug)]
pub enum Timer {
    Tick {
        member: u64,
        incarnation: u64,
    },
    /// The write with this number is durable.
    Synced {
        member: u64,
        incarnation: u64,
        number: u64,
    },
    Fault(Fault),
}

/// The effects of the members' step.
#[derive(Default)]
pub struct Out {
    /// Each message with its sender and its receiver.
    pub send: Vec<(Node, Node, Message)>,
    pub wake: Vec<(MonoTime, Timer)>,
}

/// The host of one member: its process, disk and clock.
struct Slot {
    /// The member's id. For the first member in a slot, it equals the slot number.
    id: u64,
    incarnation: u64,
    disk: Disk,
    stored: Stored,
    /// `None` while the process is down.
    running: Option<Member>,
    /// While the process is paused, the messages that have arrived.
    inbox: Option<Vec<(Node, Message)>>,
    /// The offset of its wall clock.
    wall_offset_ms: i64,
    started_with_wrong_clock: bool,
}

/// All members of the simulated PD cluster.
pub struct Members {
    slots: BTreeMap<u64, Slot>,
    /// The time after which a small region is merged into a neighbour. Zero disables these merges.
    merge_after: Duration,
    rng: Rng,
    /// How many times a leader has lost its leadership.
    pub leaders_lost: u64,
    /// How many requests of [`Members::ask_leader`] got their timestamps after it had returned.
    pub late_timestamps: u64,
    pub counts: Counts,
    /// If set, no other member's clock ever jumps.
    pub only_wrong_clock: Option<u64>,
}

/// Returns PD's initial state for a cluster that was bootstrapped with `regions`.
pub fn cluster(stores: u64, replicas: u64, regions: &[Region]) -> State {
    let mut state = State::default();
    let store = |id: u64| {
        let label = |key: &str, value: u64| StoreLabel {
            key: key.to_owned(),
            value: value.to_string(),
        };
        Some(Store {
            id,
            address: format!("store{id}"),
            labels: vec![label("zone", id % 3), label("host", id)],
            ..Store::default()
        })
    };
    let init = record::Init {
        cluster_id: crate::store::CLUSTER.0,
        created_at_seconds: WALL_BEGIN_MS / 1000,
        max_peer_count: replicas as u32,
        ..record::Init::default()
    };
    let bootstrap = record::Bootstrap {
        store: store(1),
        regions: regions.to_vec(),
    };
    let joins = (2..=stores).map(|id| Command::PutStore(record::PutStore { store: store(id) }));
    let ids = Command::ReserveIds(record::ReserveIds { count: FIRST_ID });
    for command in [Command::Init(init), Command::Bootstrap(bootstrap)]
        .into_iter()
        .chain(joins)
        .chain([ids])
    {
        state.apply(&command).expect("a new cluster takes its first regions");
    }
    state
}

fn founder(id: u64) -> Record {
    let url = vec![format!("http://pd-{id}")];
    Record {
        id,
        name: format!("pd-{id}"),
        peer_urls: url.clone(),
        client_urls: url,
        is_learner: false,
    }
}

impl Members {
    /// Starts `count` members with `state` as their common initial state.
    pub fn new(seed: u64, count: u64, disks: &DiskOptions, merge_after: Duration, state: &State, out: &mut Out) -> Members {
        let founders: Vec<Record> = (1..=count).map(founder).collect();
        let slot = |id: u64| {
            let mut stored = Stored::founding(MemberId(id), founders.clone());
            if state.is_bootstrapped() {
                stored.snapshot.state = record::State {
                    members: founders.clone(),
                    ..state.to_record()
                };
            }
            Slot {
                id,
                incarnation: 0,
                disk: Disk::new(Rng::stream(seed, &format!("disk-pd{id}")), disks.clone()),
                stored,
                running: None,
                inbox: None,
                wall_offset_ms: 0,
                started_with_wrong_clock: false,
            }
        };
        let mut members = Members {
            slots: (1..=count).map(|id| (id, slot(id))).collect(),
            merge_after,
            rng: Rng::stream(seed, "members"),
            leaders_lost: 0,
            late_timestamps: 0,
            only_wrong_clock: None,
            counts: Counts::default(),
        };
        (1..=count).for_each(|id| members.start(BEGIN, id, out));
        members
    }

    pub fn nodes(&self) -> Vec<Node> {
        self.slots.keys().map(|&id| Node::Member(id)).collect()
    }

    /// Returns a running member that considers itself the leader, if there is one.
    pub fn leader(&self) -> Option<u64> {
        let leads = |slot: &Slot| slot.running.as_ref().is_some_and(Member::leads);
        self.slots.iter().find(|(_, slot)| leads(slot)).map(|(id, _)| *id)
    }

    /// Returns the applied state of each running member.
    pub fn states(&self) -> impl Iterator<Item = &State> {
        self.slots.values().filter_map(|slot| Some(slot.running.as_ref()?.state()))
    }

    pub fn count(&self) -> u64 {
        self.slots.len() as u64
    }

    pub fn on_message(&mut self, now: MonoTime, from: Node, member: u64, message: Message, out: &mut Out) {
        let slot = self.slots.get_mut(&member).expect("messages name members");
        if let Some(inbox) = &mut slot.inbox {
            return inbox.push((from, message));
        }
        self.with(now, member, out, |running, wall, out| {
            running.on_message(now, wall, from, message, out)
        });
    }

    pub fn on_timer(&mut self, now: MonoTime, timer: Timer, network: &mut Network, out: &mut Out) {
        match timer {
            Timer::Tick { member, incarnation } if self.slots[&member].incarnation == incarnation => {
                out.wake.push((now + TICK, timer));
                if self.slots[&member].inbox.is_none() {
                    self.with(now, member, out, |running, wall, out| running.on_tick(now, wall, out));
                }
            }
            Timer::Synced {
                member,
                incarnation,
                number,
            } if self.slots[&member].incarnation == incarnation => {
                self.with(now, member, out, |running, wall, out| {
                    running.on_synced(now, wall, number, out)
                });
            }
            Timer::Tick { .. } | Timer::Synced { .. } => {}
            Timer::Fault(fault) => self.on_fault(now, fault, network, out),
        }
    }

    /// Sends a request to the leader without waiting. Returns `None` if there is no leader, and `Some(None)` if there is no
    /// immediate successful reply.
    pub fn ask_leader(&mut self, now: MonoTime, request: Request, out: &mut Out) -> Option<Option<Reply>> {
        let (leader, mut answer) = (self.leader()?, None);
        self.with(now, leader, out, |running, wall, out| {
            answer = running.ask_here(now, wall, request, out);
        });
        Some(answer)
    }

    /// Runs `step` on a member if it is running, and performs the resulting effects.
    fn with(&mut self, now: MonoTime, member: u64, out: &mut Out, step: impl FnOnce(&mut Member, WallTime, &mut MemberOut)) {
        let wall = self.wall(now, member);
        let slot = self.slots.get_mut(&member).expect("slots are never removed");
        let Some(running) = &mut slot.running else { return };
        let mut effects = MemberOut::default();
        step(running, wall, &mut effects);
        if slot.started_with_wrong_clock && running.has_no_witness() {
            // It cannot tell a step from downtime, so its clock is now that of a majority.
            self.only_wrong_clock = None;
        }
        let incarnation = slot.incarnation;
        for number in std::mem::take(&mut effects.writes) {
            out.wake.push((
                slot.disk.sync(now),
                Timer::Synced {
                    member,
                    incarnation,
                    number,
                },
            ));
        }
        self.note(&effects);
        let (to_admin, sent): (Vec<_>, Vec<_>) = effects.send.into_iter().partition(|(to, _)| *to == Node::Pd);
        out.send
            .extend(sent.into_iter().map(|(to, message)| (Node::Member(member), to, message)));
        for (_, message) in to_admin {
            if let Message::Answer {
                reply: Ok(Reply::Timestamps { .. }),
                ..
            } = message
            {
                self.late_timestamps += 1;
            }
            self.on_admin_response(now, message, out);
        }
    }

    fn wall(&self, now: MonoTime, member: u64) -> WallTime {
        WallTime(true_wall(now).0.saturating_add_signed(self.slots[&member].wall_offset_ms))
    }

    /// Starts a member that is down.
    pub fn start(&mut self, now: MonoTime, id: u64, out: &mut Out) {
        let (seed, wall) = (self.rng.seed(), self.wall(now, id));
        let slot = self.slots.get_mut(&id).expect("slots are never removed");
        if slot.running.is_some() {
            return;
        }
        slot.started_with_wrong_clock = slot.wall_offset_ms != 0;
        slot.running = Some(Member::new(&slot.stored, founder(slot.id), self.merge_after, seed, now, wall));
        let incarnation = slot.incarnation;
        out.wake.push((now + TICK, Timer::Tick { member: id, incarnation }));
        self.with(now, id, out, |running, wall, out| running.begin(now, wall, out));
    }

    /// Kills a member's process. A random suffix of its unsynced writes is lost.
    pub fn crash(&mut self, id: u64) {
        let slot = self.slots.get_mut(&id).expect("slots are never removed");
        let Some(running) = slot.running.take() else { return };
        let mut effects = MemberOut::default();
        slot.stored = running.crash(|unsynced| self.rng.below(unsynced + 1), &mut effects);
        (slot.incarnation, slot.inbox) = (slot.incarnation + 1, None);
        slot.disk.reset();
        self.counts.add("pd_crash");
        self.note(&effects);
    }

    fn note(&mut self, effects: &MemberOut) {
        self.leaders_lost += u64::from(effects.lost_leader);
        effects.notes.iter().for_each(|note| self.counts.add(note));
    }
}
