//! The Raft group of PD's members, as a pure state machine.
//!
//! Its inputs are proposals, messages, ticks and completed writes. Its outputs are writes, messages and [`LogEvent`]s. Like
//! `raftstore::peer`, it wraps the `raft` crate's `RawNode`, and it reuses raftstore's message conversion. Entries are commands,
//! and a snapshot is the whole state. A message that depends on a write is attached to that write in [`Effects::writes`], and
//! [`Event::Persisted`] reports that the write is durable.
//!
//! # The leader lease
//!
//! **Problem.** The leader serves timestamps and reads from memory. A leader that is cut off must stop before another one starts.
//!
//! **Rule.** The leader regularly requests a read index. When a majority responds, it has a lease of [`LEASE`], counted from the
//! time of the request. A member that has received a message from a leader neither votes nor campaigns for an election timeout. A
//! restarted member has forgotten such messages, so it grants no vote for an election timeout either.
//!
//! **Why it is safe.** Every election needs a vote from the majority that responded, and the election timeout is longer than the
//! lease, even with clock drift. A leadership transfer bypasses the timeout, so a leader gives up its lease for the rest of its
//! term before it starts one.
//!
//! **Example.** A sends a request at 0 ms, and B responds. A is then cut off, and stops serving at 800 ms. B grants no vote
//! before 900 ms, so C cannot be elected earlier.
//!
//! # Membership
//!
//! Membership changes in single steps, and each is applied before the next is proposed. A new member starts as a learner, and the
//! leader promotes it when it has caught up.
//!
//! **Problem.** The commit index is not always durable. If A removes B from a group of two and then crashes, A may not know that
//! the removal was committed. It needs B's vote to find out, but the administrator may already have destroyed B.
//!
//! **Rule.** A removed member keeps responding, and only members that have not applied the removal count its responses. The
//! caller gets its reply only after a further, empty entry is committed (`Group::confirm`).
//!
//! **Why it is safe.** A member that has this entry on disk also has a commit index that covers the removal. A quorum of the
//! remaining members has it, so none of them needs the removed member again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::{ClusterLevel, MonoTime};
use prost::Message as _;
use proto::ferrite_pd::change_member::Kind;
use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_pd::{self as record, GroupMessage};
use proto::ferrite_raft::ConfState;
use proto::metapb::Peer;
use raft::eraftpb::{self, ConfChangeSingle, ConfChangeType, ConfChangeV2, MessageType};
use raft::{INVALID_ID, Progress, RawNode, StateRole};
use raftstore::log::LogPosition;
use raftstore::log::lineage::ForkGuard;
use raftstore::message::{self, conf_state_to_wire, entry_to_wire};
use raftstore::sync_times::SyncTimes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::storage::Storage;
pub use self::vote_floor::VoteFloor;
use crate::MemberId;
use crate::injected_bugs::{self, Bug};
use crate::raft::log::{Error, HardState, LogEvent, Proposal, ProposalId, Snapshot, Stored, Write};

mod fork;
mod levels;
mod ready;
mod slow;
mod storage;
#[cfg(test)]
mod tests;
mod transfer;
mod vote_floor;

/// The interval between ticks. Timeouts are counted in ticks, so ticks must never come faster, even after a pause.
pub const TICK: Duration = Duration::from_millis(100);
/// Ticks without a message from the leader after which a follower campaigns. Until then, it grants no vote.
const ELECTION_TICKS: u32 = 10;
/// Ticks between heartbeats of a leader.
const HEARTBEAT_TICKS: usize = 3;
/// Ticks between lease renewals. Three renewals may fail before the lease expires.
const RENEW_TICKS: u64 = 2;
/// The leader lease. It is shorter than `ELECTION_TICKS`, whose first tick may be cut short, with 10% left for clock drift.
pub const LEASE: Duration = Duration::from_millis(800);
const _: () = assert!(LEASE.as_millis() * 11 <= TICK.as_millis() * 10 * (ELECTION_TICKS as u128 - 1));
/// How many entries a learner may lag by when it is promoted.
const PROMOTE_LAG_MAX: u64 = 64;

/// An input of the group.
#[derive(Debug)]
pub enum Event {
    Tick,
    Message(Box<GroupMessage>),
    Propose(Vec<Proposal>),
    /// The write of this number and all before it are durable.
    Persisted {
        number: u64,
    },
    /// The state after applying the commands up to `index`.
    Snapshot {
        index: u64,
        state: Box<record::State>,
    },
    TransferLeader(MemberId),
}

/// A write and the messages that depend on it.
#[derive(Debug, Default)]
#[must_use] // dropping a write would acknowledge data that is not durable
pub struct NumberedWrite {
    /// For [`Event::Persisted`], or zero if the group does not wait for this write.
    pub number: u64,
    pub write: Write,
    /// May be sent once the write is durable.
    pub send_after: Vec<GroupMessage>,
}

/// The outputs of a step.
#[derive(Debug, Default)]
#[must_use] // dropping an effect loses a write or an event
pub struct Effects {
    /// To be made durable in this order.
    pub writes: Vec<NumberedWrite>,
    /// May be sent immediately. Each names its recipient in `raft.to`.
    pub send: Vec<GroupMessage>,
    /// For the machine, in this order.
    pub events: Vec<LogEvent>,
    /// A fatal error: the member cannot continue.
    pub failed: Option<Error>,
}

/// One member's part of the Raft group.
pub struct Group {
    me: MemberId,
    /// A random id that distinguishes the proposals of this process from all others.
    origin: u64,
    node: RawNode<Storage>,
    guard: ForkGuard,
    rng: SmallRng,
    ticks: u64,
    /// Ticks without a leader after which the `raft` crate campaigns.
    election_wait: u32,
    /// The tick of the last message from a leader.
    leader_seen_tick: u64,
    /// The tick of the next campaign while there is no leader.
    campaign_at: Option<u64>,
    /// How often a campaign was restarted while votes may have been in flight. Each restart waits longer.
    campaign_retries: u32,
    /// The `raft` crate rejects votes only while it knows a leader, and it forgets the leader on a restart or when a response has
    /// a later term. A lease may still depend on this member, so it grants no vote before this time after a start, nor before
    /// this tick after a leader's message.
    votes_from: MonoTime,
    votes_from_tick: u64,
    vote_floor: VoteFloor,
    /// The role that was last reported to the machine.
    role: Role,
    /// When this member became leader, and at which tick.
    led_from: MonoTime,
    led_from_tick: u64,
    /// The tick of the last message from each member.
    last_seen: BTreeMap<u64, u64>,
    /// The same for responses. A member that receives nothing still asks for votes.
    last_response: BTreeMap<u64, u64>,
    transfer_probe: Option<transfer::Probe>,
    /// The term that a transfer to this member starts, and its `tso_next_ms`.
    handover: Option<(u64, u64)>,
    /// The cluster level of the applied state.
    level: ClusterLevel,
    /// The members whose last message came from a release that is too old.
    too_old: BTreeSet<u64>,
    /// This leader may have a lease.
    lease_allowed: bool,
    /// The lease renewals in flight: their numbers and start times.
    asked: VecDeque<(u64, MonoTime)>,
    renewal_count: u64,
    /// The position of the last entry that was passed to the machine.
    applied: LogPosition,
    /// Each membership by the index at which it took effect, for snapshots.
    memberships: BTreeMap<u64, ConfState>,
    /// A received snapshot that is not durable yet, and the number of its write.
    incoming: Option<(Snapshot, Option<u64>)>,
    /// The writes that are not durable yet: their numbers, and the ticks at which they started.
    unpersisted: VecDeque<(u64, u64)>,
    /// The number of the last write that changed the term or the vote.
    last_with_term: u64,
    sync_times: SyncTimes,
}

/// What the machine knows about leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Role {
    term: u64,
    leader: u64,
    leads: bool,
    /// It has received [`LogEvent::Leads`].
    announced: bool,
}

impl Group {
    /// Starts a member of a group from the contents of its disk. `seed` must differ at each start.
    pub fn new(stored: &Stored, seed: u64, now: MonoTime) -> Group {
        let me = stored.identity.member;
        let mut rng = SmallRng::seed_from_u64(seed ^ me.0.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let applied = stored.snapshot.position;
        let config = raft::Config {
            id: me.0,
            election_tick: ELECTION_TICKS as usize,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: applied.index,
            max_size_per_msg: 1 << 20,
            // With entries of 1.5 MiB, everything in flight to a member still fits into one transport batch.
            max_inflight_msgs: 16,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: 64 << 20,
            max_committed_size_per_ready: 16 << 20,
            ..Default::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, Storage::new(stored), &logger).expect("the Raft configuration is valid");
        let may_have_followed = stored.hard_state.term > stored.snapshot.position.term || stored.hard_state.term > 1;
        let votes_from = if may_have_followed {
            now + TICK * ELECTION_TICKS
        } else {
            MonoTime::default()
        };
        let mut group = Group {
            me,
            origin: rng.random(),
            guard: ForkGuard::new(stored.lineage.clone(), seed ^ me.0),
            node,
            election_wait: rng.random_range(ELECTION_TICKS..ELECTION_TICKS + ELECTION_TICKS / 2 + 1),
            rng,
            ticks: 0,
            leader_seen_tick: 0,
            campaign_at: None,
            campaign_retries: 0,
            votes_from,
            votes_from_tick: 0,
            vote_floor: VoteFloor::default(),
            role: Role::default(),
            led_from: now,
            led_from_tick: 0,
            last_seen: BTreeMap::new(),
            last_response: BTreeMap::new(),
            transfer_probe: None,
            handover: None,
            level: stored.snapshot.state.feature_level.into(),
            too_old: BTreeSet::new(),
            lease_allowed: false,
            asked: VecDeque::new(),
            renewal_count: 0,
            applied,
            memberships: BTreeMap::from([(applied.index, stored.snapshot.conf_state.clone())]),
            incoming: None,
            unpersisted: VecDeque::new(),
            last_with_term: 0,
            sync_times: SyncTimes::default(),
        };
        group.maybe_campaign_at_start(stored);
        group.guard.observe(&group.node.raft);
        group
    }

    /// Campaigns immediately if this member is the only voter, or has the lowest id in a new group.
    fn maybe_campaign_at_start(&mut self, stored: &Stored) {
        let voters = &stored.snapshot.conf_state.voters;
        let alone = stored.entries.is_empty() || stored.entries.iter().all(|entry| entry.kind == 0);
        let is_first = stored.hard_state.term <= 1 && voters.iter().min() == Some(&self.me.0);
        if (alone && voters[..] == [self.me.0]) || is_first {
            self.campaign();
        }
    }

    /// Handles events in order. The same state, time and events give the same effects. Touches no disk, socket or clock.
    pub fn step(&mut self, now: MonoTime, events: impl IntoIterator<Item = Event>) -> Effects {
        let mut fx = Effects::default();
        for event in events {
            self.on_event(now, event, &mut fx);
            self.guard.observe(&self.node.raft);
        }
        self.collect_ready(now, &mut fx);
        self.attach_lineage(&mut fx);
        fx
    }

    fn on_event(&mut self, now: MonoTime, event: Event, fx: &mut Effects) {
        match event {
            Event::Tick => self.on_tick(now),
            Event::Message(message) => self.on_message(now, *message, fx),
            Event::Propose(proposals) => {
                for proposal in proposals {
                    self.on_propose(proposal, fx);
                }
            }
            Event::Persisted { number } => self.on_persisted(number, fx),
            Event::Snapshot { index, state } => self.on_snapshot(index, *state, fx),
            Event::TransferLeader(to) => self.on_transfer_leader(to),
        }
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Index of the last entry in the log, for tests and reports.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub fn voters(&self) -> Vec<u64> {
        self.node.raft.prs().conf().voters().ids().iter().collect()
    }

    pub(crate) fn role(&self) -> StateRole {
        self.node.raft.state
    }

    fn on_tick(&mut self, now: MonoTime) {
        self.ticks += 1;
        if self.is_forked() {
            return self.tick_forked();
        }
        if self.waits_for_disks() {
            self.campaign_at = None;
            return;
        }
        let was = (self.node.raft.state, self.node.raft.term);
        // The `raft` crate would use its own random source. This timeout comes from the seed.
        self.node.raft.set_randomized_election_timeout(self.election_wait as usize);
        // The `raft` crate would abandon the votes after its fixed timeout, however slow they were before.
        let awaits_votes = was.0 == StateRole::Candidate && self.campaign_retries > 0;
        if self.incoming.is_none() && !awaits_votes {
            self.sync_times.tick_raft(&mut self.node.raft);
        }
        let campaigns = matches!(self.node.raft.state, StateRole::PreCandidate | StateRole::Candidate);
        if campaigns && was != (self.node.raft.state, self.node.raft.term) {
            self.election_wait = self.rng.random_range(ELECTION_TICKS..ELECTION_TICKS + ELECTION_TICKS / 2 + 1);
        }
        self.maybe_campaign_again();
        if self.role.announced && self.is_leader() {
            self.maybe_step_down_after_transfer();
            self.maybe_renew_lease(now);
            self.maybe_promote();
        }
        self.maybe_yield_to_faster_disk();
    }

    /// Retries a failed campaign early. Waiting for another full timeout would only prolong the outage (RFC 3).
    fn maybe_campaign_again(&mut self) {
        let idle_ticks = self.ticks - self.leader_seen_tick;
        if self.is_leader() || self.node.raft.leader_id != INVALID_ID || idle_ticks < u64::from(ELECTION_TICKS) {
            (self.campaign_at, self.campaign_retries) = (None, 0);
            return;
        }
        let is_due = self.campaign_at.is_some_and(|tick| tick <= self.ticks);
        if is_due {
            self.campaign_retries += u32::from(self.node.raft.state == StateRole::Candidate);
            self.campaign();
        }
        if is_due || self.campaign_at.is_none() {
            self.campaign_at = Some(self.ticks + (self.rng.random_range(2..8u64) << self.campaign_retries.min(3)));
        }
    }

    fn campaign(&mut self) {
        if self.node.raft.promotable() && self.incoming.is_none() && !self.is_forked() {
            // This fails only while a membership change is unapplied. The election timeout then retries it.
            drop(self.node.campaign());
        }
    }

    fn maybe_renew_lease(&mut self, now: MonoTime) {
        if self.lease_allowed && self.ticks.is_multiple_of(RENEW_TICKS) {
            self.renewal_count += 1;
            self.asked.push_back((self.renewal_count, now));
            let context = [self.origin, self.renewal_count].map(u64::to_be_bytes).concat();
            self.node.read_index(context);
        }
    }

    /// Renews the lease after a majority has confirmed the read index request with this context.
    fn on_read_index(&mut self, context: &[u8], fx: &mut Effects) {
        let Some(number) = number_of(self.origin, context) else {
            return;
        };
        let mut asked = None;
        while let Some((_, at)) = self.asked.pop_front_if(|(of, _)| *of <= number) {
            asked = Some(at);
        }
        if let Some(asked) = asked {
            self.renew_lease(asked, fx);
        }
    }

    fn renew_lease(&mut self, asked: MonoTime, fx: &mut Effects) {
        if self.lease_allowed && self.role.announced {
            fx.events.push(LogEvent::Lease { until: asked + LEASE });
        }
    }

    /// Promotes a learner that has caught up.
    fn maybe_promote(&mut self) {
        if self.node.raft.has_pending_conf() {
            return;
        }
        let (prs, last) = (self.node.raft.prs(), self.last_index());
        let learners = prs.conf().learners().iter().filter_map(|&id| Some((id, prs.get(id)?)));
        // The `raft` crate marks a new learner as active before it has ever responded.
        let has_caught_up =
            |progress: &Progress| progress.recent_active && progress.matched > 0 && progress.matched + PROMOTE_LAG_MAX >= last;
        let ready = learners
            .filter(|(_, progress)| has_caught_up(progress))
            .map(|(id, _)| id)
            .min();
        if let Some(id) = ready {
            let change = record::ChangeMember {
                kind: Kind::Promote as i32,
                member: Some(record::Member {
                    id,
                    ..record::Member::default()
                }),
            };
            // This fails only if leadership is being lost. The next leader then promotes the learner.
            let _outcome = self.propose_change(0, change);
        }
    }

    fn on_propose(&mut self, proposal: Proposal, fx: &mut Effects) {
        let Proposal { id, command } = proposal;
        if let Command::ChangeMember(change) = command {
            if let Err(error) = self.propose_change(id.0, change) {
                fx.events.push(LogEvent::Refused { proposal: id, error });
            }
            return;
        }
        // On a follower, the `raft` crate would forward the proposal. Drop it instead: the machine fails its callers when it
        // learns that this member does not lead.
        if self.is_leader() {
            let context = self.context(id.0);
            let data = record::Command { kind: Some(command) }.encode_to_vec();
            if self.node.propose(context, data).is_err() {
                // A leadership transfer is in progress, so the caller should retry at the new leader.
                let error = crate::Error::NotLeader;
                fx.events.push(LogEvent::Refused { proposal: id, error });
            }
        }
    }

    fn context(&self, id: u64) -> Vec<u8> {
        [self.origin, id].map(u64::to_be_bytes).concat()
    }

    fn propose_change(&mut self, id: u64, change: record::ChangeMember) -> Result<(), crate::Error> {
        if !self.is_leader() || !self.role.announced {
            return Err(crate::Error::NotLeader);
        }
        if self.node.raft.has_pending_conf() {
            return reject_change("another membership change is in progress");
        }
        let member = change.member.as_ref().map_or(0, |member| member.id);
        let conf = self.node.raft.prs().conf();
        let (votes, learns) = (conf.voters().contains(member), conf.learners().contains(&member));
        match change.kind() {
            Kind::AddLearner if votes || learns => return reject_change("the member already exists"),
            Kind::Promote if !learns => return reject_change("the member is not a learner"),
            // This is a retry whose first reply was lost.
            Kind::Remove | Kind::RemoveLost if !votes && !learns => return self.confirm(id),
            Kind::Remove | Kind::RemoveLost if member == self.me.0 => {
                return reject_change("the member is the leader: transfer leadership first");
            }
            Kind::RemoveLost if self.was_seen_recently(member) => {
                return reject_change("a member with that name or address is running");
            }
            Kind::Remove | Kind::RemoveLost if votes && !self.has_majority_without(member) => {
                return reject_change("too few other members are running: start them, or first remove a lost member");
            }
            _ => {}
        }
        let raft = conf_change(&change);
        let command = record::Command {
            kind: Some(Command::ChangeMember(change)),
        };
        let context = [self.context(id), command.encode_to_vec()].concat();
        self.node
            .propose_conf_change(context, raft)
            .map_err(|_| crate::Error::NotLeader)
    }

    /// Proposes an empty entry whose commit completes the proposal `id` and confirms all earlier removals.
    ///
    /// A member that has this entry on disk knows that all earlier entries are committed. Once a quorum of the remaining members
    /// has it, none of them needs the vote of a removed member.
    fn confirm(&mut self, id: u64) -> Result<(), crate::Error> {
        let context = self.context(id);
        self.node.propose(context, Vec::new()).map_err(|_| crate::Error::NotLeader)
    }

    /// Returns true if a majority of the voters other than `member` has responded recently, and can write.
    fn has_majority_without(&self, member: u64) -> bool {
        let is_recent = |tick: &u64| self.ticks < tick + 2 * u64::from(ELECTION_TICKS);
        let runs = |id: &u64| *id == self.me.0 || (self.last_response.get(id).is_some_and(is_recent) && !self.has_hung_disk(*id));
        let voters = self.node.raft.prs().conf().voters().ids();
        let (running, unreachable): (Vec<u64>, Vec<u64>) = voters.iter().filter(|id| *id != member).partition(runs);
        running.len() > unreachable.len()
    }

    /// Returns true if `member` may be running: it has sent a message recently, or this leader is too new to know.
    fn was_seen_recently(&self, member: u64) -> bool {
        let last_seen = self.last_seen.get(&member).copied().unwrap_or_default();
        self.ticks < last_seen.max(self.led_from_tick) + 2 * u64::from(ELECTION_TICKS)
    }

    fn on_message(&mut self, now: MonoTime, message: GroupMessage, fx: &mut Effects) {
        let GroupMessage {
            raft: Some(wire),
            state,
            feature_level,
            tso_next_ms,
            clock_ms: _,
        } = message
        else {
            return;
        };
        let (from, to) = (wire.from.map_or(0, |peer| peer.id), wire.to.map_or(0, |peer| peer.id));
        if to != self.me.0 || from == 0 || !self.admit_level(from, feature_level.into()) || !self.check_for_fork(from, &wire, fx)
        {
            return;
        }
        if wire.is_tombstone {
            self.leader_seen_tick = self.ticks;
            return self.on_removed(fx);
        }
        if self.is_too_far_behind_for(wire.kind) {
            return;
        }
        self.last_seen.insert(from, self.ticks);
        self.sync_times.on_message(from, &wire);
        let asks_for_vote = message::is_vote_request(wire.kind);
        if asks_for_vote {
            if self.role.announced && self.is_leader() && self.node.raft.prs().get(from).is_none() {
                return fx.send.push(tombstone(self.me, from));
            }
            let has_just_started = now < self.votes_from && !injected_bugs::on(Bug::VoteAfterRestart);
            if self.node.raft.leader_id == INVALID_ID && (has_just_started || self.ticks < self.votes_from_tick) {
                return;
            }
        }
        let Some(mut raft) = message::from_wire(wire).filter(|raft| !self.is_below_vote_floor(raft)) else {
            return;
        };
        if let Some(index) = message::lost_index(&raft, self.term(), self.last_index()) {
            fx.failed = Some(Error::LostEntries { index });
            return;
        }
        if raft.msg_type == MessageType::MsgSnapshot && !self.admit_snapshot(&mut raft, &state) {
            return;
        }
        if raft.msg_type == MessageType::MsgTimeoutNow && tso_next_ms != 0 {
            self.handover = Some((raft.term + 1, tso_next_ms));
        }
        let is_response = matches!(
            raft.msg_type,
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
        ) && raft.term == self.term();
        // An error means that Raft does not accept this message from this sender in this state. Dropping it is correct.
        let _dropped = self.node.step(raft);
        if is_response {
            self.last_response.insert(from, self.ticks);
            self.maybe_start_transfer(from, fx);
        }
        if self.node.snap().is_none_or(|snapshot| snapshot.is_empty()) {
            // Raft has ignored the snapshot that was just admitted.
            self.incoming.take_if(|(_, number)| number.is_none());
        }
        if self.node.raft.leader_id == from && !asks_for_vote {
            self.leader_seen_tick = self.ticks;
            self.votes_from_tick = self.ticks + u64::from(ELECTION_TICKS);
        }
    }

    fn on_removed(&mut self, fx: &mut Effects) {
        if self.is_leader() {
            self.node.raft.become_follower(self.node.raft.term, INVALID_ID);
        }
        fx.events.push(LogEvent::Follows { leader: None });
        fx.events.push(LogEvent::Removed);
    }

    /// Keeps the state of a snapshot message until Raft restores it. Returns false if the message must be dropped.
    fn admit_snapshot(&mut self, message: &mut eraftpb::Message, state: &[u8]) -> bool {
        let Ok(state) = record::State::decode(state) else {
            return false;
        };
        let meta = message.get_snapshot().get_metadata();
        if self.incoming.is_some() || meta.index <= self.applied.index {
            return false;
        }
        let snapshot = Snapshot {
            position: LogPosition {
                index: meta.index,
                term: meta.term,
            },
            conf_state: conf_state_to_wire(meta.get_conf_state()),
            state,
        };
        self.incoming = Some((snapshot, None));
        true
    }

    /// Compacts the log up to `index`, with the machine's state as the snapshot.
    fn on_snapshot(&mut self, index: u64, state: record::State, fx: &mut Effects) {
        let start = self.node.store().start().index;
        let Some(term) = self
            .node
            .store()
            .term_of(index)
            .filter(|_| index > start && index <= self.applied.index)
        else {
            return;
        };
        let membership = self.memberships.range(..=index).next_back();
        let conf_state = membership.map(|(_, conf_state)| conf_state.clone());
        let conf_state = conf_state.expect("the membership at the log's start is kept");
        if !conf_state.voters.contains(&self.me.0) && !conf_state.learners.contains(&self.me.0) {
            // This member was removed. A restart must find the removal in the log, or it would try to join again.
            return;
        }
        let snapshot = Snapshot {
            position: LogPosition { index, term },
            conf_state,
            state,
        };
        self.memberships = self.memberships.split_off(&index);
        self.memberships.entry(index).or_insert_with(|| snapshot.conf_state.clone());
        self.node.mut_store().put_snapshot(snapshot.clone(), false);
        // Nothing waits for this write, but it must stay in order with the others.
        fx.writes.push(NumberedWrite {
            number: 0,
            write: Write {
                snapshot: Some(snapshot),
                ..Write::default()
            },
            send_after: Vec::new(),
        });
    }
}

/// Returns the number in `context` if this process created it.
fn number_of(origin: u64, context: &[u8]) -> Option<u64> {
    let (of, number) = context.get(..16)?.split_at(8);
    let number = u64::from_be_bytes(number.try_into().ok()?);
    (of == origin.to_be_bytes()).then_some(number)
}

/// Returns the error for a rejected membership change.
fn reject_change(reason: &str) -> Result<(), crate::Error> {
    let reason = reason.to_owned();
    Err(crate::Error::MembershipRejected { reason })
}

fn conf_change(change: &record::ChangeMember) -> ConfChangeV2 {
    let single = ConfChangeSingle {
        node_id: change.member.as_ref().map_or(0, |member| member.id),
        change_type: match change.kind() {
            Kind::AddLearner => ConfChangeType::AddLearnerNode,
            Kind::Promote => ConfChangeType::AddNode,
            Kind::Remove | Kind::RemoveLost => ConfChangeType::RemoveNode,
        },
        ..Default::default()
    };
    let mut raft = ConfChangeV2::default();
    raft.set_changes(vec![single].into());
    raft
}

fn address(id: u64) -> Option<Peer> {
    Some(Peer { id, ..Peer::default() })
}

/// Builds the message that notifies a former member of its removal.
fn tombstone(from: MemberId, to: u64) -> GroupMessage {
    let raft = proto::ferrite_raft::RaftMessage {
        from: address(from.0),
        to: address(to),
        is_tombstone: true,
        ..Default::default()
    };
    GroupMessage {
        raft: Some(raft),
        feature_level: ClusterLevel::NEWEST.into(),
        ..GroupMessage::default()
    }
}
