//! One PD member's process. It drives the state machine, the oracle and the Raft group as the threads of `pd::shell` do.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{MonoTime, RegionId, WallTime};
use pd::agreed_time::AgreedTime;
use pd::group::{self, Group, NumberedWrite};
use pd::log::{LogEvent, ProposalId, Stored};
use pd::machine::{self, Machine};
use pd::{ClusterRequest, MemberId, Options, Oracle, Reply, Request, State};
use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_pd::schedule::Kind as Change;
use proto::ferrite_pd::{GroupMessage, Member as Record};

use super::{Message, replace};
use crate::network::Node;

/// The sender of a pending request.
#[derive(Clone, Debug)]
struct Requester {
    node: Node,
    /// The member through which the request came, and the response goes.
    relay: Option<Node>,
    id: u64,
    /// The region, if the request is a region heartbeat.
    region: Option<RegionId>,
}

/// The effects of a member's step.
#[derive(Default)]
pub(super) struct Out {
    pub send: Vec<(Node, Message)>,
    /// The numbers of the writes to sync, in order.
    pub writes: Vec<u64>,
    /// Whether the member lost its leadership.
    pub lost_leader: bool,
    /// Events to count.
    pub notes: Vec<&'static str>,
}

/// A running PD member.
pub(super) struct Member {
    machine: Machine<Requester>,
    oracle: Oracle<Requester>,
    group: Group,
    time: AgreedTime,
    stored: Stored,
    /// Writes that are not synced yet, each with its number in the disk's queue.
    unsynced: VecDeque<(u64, NumberedWrite)>,
    writes: u64,
    /// Stores that send region heartbeats to this member, each with its relay.
    reporters: BTreeMap<Node, Option<Node>>,
    /// Regions whose last heartbeat response contained an operator.
    with_operator: BTreeSet<RegionId>,
    /// Timestamp and id reservations in flight, by proposal.
    reserving: BTreeMap<ProposalId, &'static str>,
}

impl Member {
    pub fn new(stored: &Stored, me: Record, merge_after: std::time::Duration, seed: u64, now: MonoTime, own: WallTime) -> Member {
        let time = AgreedTime::new(me.id, now, own);
        let options = Options {
            member: MemberId(me.id),
            name: me.name,
            client_urls: me.client_urls,
            peer_urls: me.peer_urls,
            cluster_id_if_new: crate::store::CLUSTER.0,
            max_peer_count_if_new: 3,
            settings_if_new: None,
            split_keys_if_new: Default::default(),
            level_if_new: base::ClusterLevel::default(),
            requires_grants_if_new: false,
            merge_after,
            timings: base::Timings::DEFAULT,
        };
        let state = State::from_record(stored.snapshot.state.clone());
        Member {
            oracle: Oracle::new(&state),
            machine: Machine::new(options, state, stored.snapshot.position.index),
            group: Group::new(stored, seed, now),
            time,
            stored: stored.clone(),
            unsynced: VecDeque::new(),
            writes: 0,
            reporters: BTreeMap::new(),
            with_operator: BTreeSet::new(),
            reserving: BTreeMap::new(),
        }
    }

    pub fn leads(&self) -> bool {
        self.machine.is_ready()
    }

    /// Returns the applied state.
    pub fn state(&self) -> &State {
        self.machine.state()
    }

    /// Returns the disk's contents after a crash: all synced writes, and a prefix of the unsynced ones whose length `keep`
    /// chooses.
    pub fn crash(mut self, keep: impl FnOnce(usize) -> usize, out: &mut Out) -> Stored {
        self.note_loss(out);
        let kept = keep(self.unsynced.len());
        if kept < self.unsynced.len() {
            out.notes.push("pd_crash_lost_writes");
        }
        let mut stored = self.stored;
        for (_, numbered) in self.unsynced.into_iter().take(kept) {
            stored.apply(&numbered.write);
        }
        stored
    }

    pub fn begin(&mut self, now: MonoTime, wall: WallTime, out: &mut Out) {
        self.step_group(now, wall, Vec::new(), out);
    }

    pub fn on_tick(&mut self, now: MonoTime, wall: WallTime, out: &mut Out) {
        self.step_group(now, wall, vec![group::Event::Tick], out);
    }

    pub fn on_message(&mut self, now: MonoTime, wall: WallTime, from: Node, message: Message, out: &mut Out) {
        let (from, relay, message) = match message {
            Message::Relayed { from: origin, message } => (origin, Some(from), *message),
            message => (from, None, message),
        };
        match message {
            Message::Relay { to, message } => out.send.push((to, Message::Relayed { from, message })),
            Message::Relayed { .. } => unreachable!("a message passes at most one relay"),
            Message::Group(message) => {
                self.time.on_message(now, &message);
                self.step_group(now, wall, vec![group::Event::Message(message)], out);
            }
            Message::Ask { id, request } => {
                let region = match &request {
                    Request::Cluster(ClusterRequest::RegionHeartbeat(info)) => Some(info.id()),
                    _ => None,
                };
                if region.is_some() {
                    self.reporters.insert(from, relay);
                }
                self.ask(
                    now,
                    wall,
                    Requester {
                        node: from,
                        relay,
                        id,
                        region,
                    },
                    request,
                    out,
                );
            }
            Message::Answer { .. } | Message::RequestHeartbeats | Message::Push(_) => {}
        }
    }

    /// Submits a request without waiting. Returns the reply if it succeeds immediately.
    pub fn ask_here(&mut self, now: MonoTime, wall: WallTime, request: Request, out: &mut Out) -> Option<Reply> {
        self.ask_for(now, wall, 0, request, out);
        let is_it = |message: &Message| matches!(message, Message::Answer { id: 0, .. });
        let response = out.send.iter().rposition(|(to, message)| *to == Node::Pd && is_it(message))?;
        match out.send.remove(response) {
            (_, Message::Answer { reply, .. }) => reply.ok(),
            _ => None,
        }
    }

    /// Submits an administrator's request with the given id. The response goes to [`Node::Pd`].
    pub fn ask_for(&mut self, now: MonoTime, wall: WallTime, id: u64, request: Request, out: &mut Out) {
        let requester = Requester {
            node: Node::Pd,
            relay: None,
            id,
            region: None,
        };
        self.ask(now, wall, requester, request, out);
    }

    /// Handles the completed sync of all writes up to `number`.
    pub fn on_synced(&mut self, now: MonoTime, wall: WallTime, number: u64, out: &mut Out) {
        let mut events = Vec::new();
        while let Some((_, numbered)) = self.unsynced.pop_front_if(|(of, _)| *of <= number) {
            self.stored.apply(&numbered.write);
            self.send_all(wall, numbered.send_after, out);
            if numbered.number > 0 {
                events.push(group::Event::Persisted { number: numbered.number });
            }
        }
        self.step_group(now, wall, events, out);
    }

    fn ask(&mut self, now: MonoTime, wall: WallTime, requester: Requester, request: Request, out: &mut Out) {
        let time = self.time.origin().time(now, wall);
        let effects = if request.is_for_oracle() {
            self.oracle.on_request(now, time, requester, request)
        } else {
            self.machine.step(now, time, [machine::Event::Request(requester, request)])
        };
        let events = self.apply_effects(effects, out);
        if !events.is_empty() {
            self.step_group(now, wall, events, out);
        }
    }

    fn step_group(&mut self, now: MonoTime, wall: WallTime, events: Vec<group::Event>, out: &mut Out) {
        let mut events = Some(events);
        while let Some(now_events) = events.take() {
            let effects = self.group.step(now, now_events);
            assert!(effects.failed.is_none(), "a member failed: {:?}", effects.failed);
            self.time.update(now, wall, &self.group.voters());
            let time = self.time.origin().time(now, wall);
            for numbered in effects.writes {
                self.writes += 1;
                out.writes.push(self.writes);
                self.unsynced.push_back((self.writes, numbered));
            }
            effects.events.iter().for_each(|event| self.note(event, out));
            let timestamps = self.oracle.on_log(now, time, &effects.events);
            self.send_all(wall, effects.send, out);
            let mut next = self.apply_effects(timestamps, out);
            let step = self
                .machine
                .step(now, time, effects.events.into_iter().map(machine::Event::Log));
            self.oracle.on_applied(self.machine.applied(), self.machine.state());
            next.extend(self.apply_effects(step, out));
            events = Some(next).filter(|events| !events.is_empty());
        }
    }

    /// Returns true if it is the only voter, and has compared its clock with no other.
    pub fn has_no_witness(&self) -> bool {
        !self.time.is_agreed() && self.group.voters().len() == 1
    }

    fn send_all(&self, wall: WallTime, messages: Vec<GroupMessage>, out: &mut Out) {
        for mut message in messages {
            message.clock_ms = wall.0;
            if self.group.ends_term(&message) {
                self.oracle.hand_over(&mut message);
            }
            let to = message.raft.as_ref().and_then(|raft| raft.to).map_or(0, |peer| peer.id);
            out.send
                .push((Node::Member(replace::slot_number(to)), Message::Group(Box::new(message))));
        }
    }

    fn note(&mut self, event: &LogEvent, out: &mut Out) {
        match event {
            LogEvent::Leads => out.notes.push("pd_leader_elected"),
            LogEvent::HandedOver { .. } => out.notes.push("pd_timestamps_handed_over"),
            LogEvent::Follows { .. } => self.note_loss(out),
            LogEvent::Committed {
                proposal: Some(proposal),
                ..
            } => drop(self.reserving.remove(proposal)),
            _ => {}
        }
    }

    /// Counts the work that was in flight when this member lost its leadership.
    fn note_loss(&mut self, out: &mut Out) {
        if self.leads() {
            out.lost_leader = true;
            out.notes.push("pd_lost_leader");
            out.notes.extend(std::mem::take(&mut self.reserving).into_values());
            if !std::mem::take(&mut self.with_operator).is_empty() {
                out.notes.push("pd_lost_leader_with_operators");
            }
        }
    }

    fn apply_effects(&mut self, effects: machine::Effects<Requester>, out: &mut Out) -> Vec<group::Event> {
        for (Requester { node, relay, id, region }, reply) in effects.reply {
            match (region, &reply) {
                (Some(region), Ok(Reply::Operator(Some(_)))) => drop(self.with_operator.insert(region)),
                (Some(region), _) => drop(self.with_operator.remove(&region)),
                (None, _) => {}
            }
            out.send.push(Message::Answer { id, reply }.routed(node, relay));
        }
        for dispatch in effects.push {
            let node = Node::Store(dispatch.leader.store_id);
            if let Some(relay) = self.reporters.get(&node) {
                out.notes.push("operator_pushed");
                self.with_operator.insert(dispatch.region);
                out.send.push(Message::Push(Box::new(dispatch)).routed(node, *relay));
            }
        }
        if !effects.heartbeat_requests.is_empty() {
            out.send.extend(
                self.reporters
                    .iter()
                    .map(|(node, relay)| Message::RequestHeartbeats.routed(*node, *relay)),
            );
        }
        for proposal in &effects.propose {
            match proposal.command {
                Command::ReserveTso(_) => drop(self.reserving.insert(proposal.id, "pd_lost_leader_reserving_timestamps")),
                Command::ReserveIds(_) => drop(self.reserving.insert(proposal.id, "pd_lost_leader_reserving_ids")),
                _ => {}
            }
        }
        // A drained store stays in the cluster, because faults go on moving replicas to every store.
        let mut propose = effects.propose;
        propose.retain(|proposal| !removes_store(&proposal.command));
        let propose = Some(propose).filter(|propose| !propose.is_empty());
        let snapshot = effects.snapshot.map(|(index, state)| group::Event::Snapshot { index, state });
        propose
            .map(group::Event::Propose)
            .into_iter()
            .chain(snapshot)
            .chain(effects.transfer.map(group::Event::TransferLeader))
            .collect()
    }
}

fn removes_store(command: &Command) -> bool {
    matches!(command, Command::Schedule(change) if matches!(change.kind, Some(Change::RemoveStore(_))))
}
