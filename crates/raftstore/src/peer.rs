//! One replica of a region, as a pure state machine around the `raft` crate.
//!
//! [`Peer::step`] takes the time and a batch of [`Event`]s, and returns [`Effects`]. It uses no disk, socket or clock. A
//! shell (`crate::shell` in the server, or the simulator) performs the effects and reports the results as new events.
//!
//! # Algorithm
//!
//! The peers of a region elect a leader. The leader appends each write to its Raft log and sends it to the followers. An
//! entry is committed once a majority has synced it. Every peer then applies the committed entries to its engine in log
//! order, so all replicas pass through the same states. Splits, merges and membership changes are log entries too.
//!
//! The `raft` crate decides elections and replication. `Peer` adds what a database needs around it: request checks, write
//! batching, leases, snapshots, log compaction, hibernation and reports to PD. Each has a module with its own state.
//!
//! # Example: one write on three replicas
//!
//! Peer 1 leads in term 6, and every log ends at index 9.
//!
//! | Peer | Event | Effects |
//! |---|---|---|
//! | 1 | `Write` | `writes`: entry 10. `send`: an append to peers 2 and 3, while the local sync runs |
//! | 2 | `Raft` (append) | `writes`: entry 10, with the acknowledgement in `send_after` |
//! | 1 | `Persisted` | None: one of three is not a majority |
//! | 1 | `Raft` (acknowledgement of 2) | Entry 10 is committed. `apply`: entry 10 with the client's callback |
//! | 1 | `Applied` | None. The applier has written the data and answered the client |
//!
//! The followers learn of the commit from the next append or heartbeat. If both had acknowledged the entry before the leader's
//! sync, the leader would not have waited for that sync (`ahead`).
//!
//! The commit also renews the leader's lease, so a following `Read` is served without any message. If peer 1 loses
//! leadership and another entry replaces entry 10, the client gets `StaleCommand` and can retry safely.
//!
//! # Contract with the shell
//!
//! - A [`RaftWrite`](crate::log::RaftWrite)'s `send_after` is sent only once the write is durable. [`Event::Persisted`] follows,
//!   in write order.
//! - The apply tasks of a region run in order, and each is answered with [`Event::Applied`].
//! - A [`ServeRead`] takes its engine snapshot after the step that returned it.

mod ahead;
mod backlog;
mod compaction;
pub mod delegate;
mod election;
mod event;
mod failover;
mod flashback;
mod fork;
mod hibernate;
mod invariants;
mod lag;
pub mod lease;
pub mod log_cache;
mod merge;
mod propose;
pub(crate) mod quarantine;
mod quiet;
mod read;
mod ready;
mod rebuild;
mod rejection;
mod remotes;
mod report;
mod size;
mod snapshot;
mod split;
mod support;
mod tick;
mod transfer;
mod turn;
mod unsafe_recovery;
mod writes;

use std::sync::Arc;

use base::{MonoTime, PeerId, RegionId, StoreId};
use engine::kv::Error;
use proto::metapb;
use raft::{RawNode, StateRole};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::RaftMessage;
use crate::config::Config;
use crate::injected_bugs::{self, Bug};
use crate::log::LogPosition;
use crate::peer::lease::Lease;
use crate::peer::log_cache::LogCache;
use crate::region::quarantine::Quarantine;
use crate::region::{AdminError, AdminReply};
use crate::timers::{Moment, Timers};

pub use compaction::{LogSize, MemoryPressure};
pub use event::{Activity, Effects, Event, ServeRead, Transition};
pub use lag::{Lag, LagRole, Plan};
pub use report::Report;
pub use size::SplitWanted;

/// The initial state of a peer: at bootstrap, after a restart, or when another store first sends it a message.
pub struct Start {
    pub peer: metapb::Peer,
    pub region: metapb::Region,
    pub log: LogCache,
    pub applied: LogPosition,
    /// Seeds the peer's random choices. Must differ at each restart.
    pub seed: u64,
    pub now: MonoTime,
    /// The peer has never written to the log, so no leader's lease depends on it.
    pub is_new: bool,
}

pub struct Peer {
    me: metapb::Peer,
    config: Arc<Config>,
    rng: SmallRng,
    ticks: u64,
    /// The last step with a tick had several, so the Raft threads are behind.
    has_missed_tick: bool,
    lifecycle: Lifecycle,

    node: RawNode<LogCache>,
    /// The role and term that `observe_role` last reacted to. They lag behind `node` only within one event.
    observed: (StateRole, u64),
    /// The region as of `applied`.
    region: Arc<metapb::Region>,
    /// The regions that the last split created. Requests with a stale epoch learn of them.
    siblings: Arc<Vec<metapb::Region>>,
    applied: LogPosition,

    lease: Lease,
    /// Other threads hold a delegate, with which they serve reads under the lease.
    is_published: bool,
    reads: read::Reads,
    proposals: propose::Proposals,
    writes: writes::Writes,
    backlog: backlog::Backlog,

    timers: Timers,
    election: election::Election,
    transfer: transfer::Transfer,
    support: support::Support,
    quiet: quiet::Quiet,
    remotes: remotes::Remotes,
    lags: lag::Lags,
    snapshots: snapshot::Snapshots,
    rebuild: rebuild::Rebuild,
    quarantine: Quarantine,
    fork: fork::Fork,
    compaction: compaction::Compaction,
    merge: merge::Merge,
    hibernation: hibernate::Hibernation,
    failover: failover::Failover,
    turn: turn::Turn,
    size: size::Size,
    reporting: report::Reporting,
}

enum Lifecycle {
    Running,
    /// Unsafe recovery is making this peer the only voter. The reply is sent when the applier has done so.
    Recovering(AdminReply),
    /// The peer was removed, and rejects all further events.
    Destroyed,
}

impl Peer {
    pub fn new(config: Arc<Config>, start: Start) -> Peer {
        let Start {
            peer,
            region,
            log,
            applied,
            seed,
            now,
            is_new,
        } = start;
        let mut rng = SmallRng::seed_from_u64(seed ^ peer.id.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let first_wait = rng.random_range(config.election_range());
        let reads = read::Reads::new(peer.id, rng.random());
        let restarted = log.hard_state().term > 0 && !is_new;
        let timers = Timers::new(&config, first_wait, restarted.then_some(now));
        let raft = config.of_raft(peer.id, applied.index);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft, log, &logger).expect("options were validated at start");
        Peer {
            me: peer,
            lease: Lease::new(config.lease.0),
            config,
            rng,
            ticks: 0,
            has_missed_tick: false,
            lifecycle: Lifecycle::Running,
            observed: (node.raft.state, node.raft.term),
            node,
            region: Arc::new(region),
            siblings: Arc::default(),
            applied,
            is_published: false,
            reads,
            proposals: propose::Proposals::default(),
            writes: writes::Writes::starting_after(now.0),
            backlog: backlog::Backlog::default(),
            timers,
            election: election::Election::default(),
            transfer: transfer::Transfer::default(),
            support: support::Support::default(),
            quiet: quiet::Quiet::new(now),
            remotes: remotes::Remotes::default(),
            lags: lag::Lags::default(),
            snapshots: snapshot::Snapshots::default(),
            rebuild: rebuild::Rebuild::default(),
            quarantine: Quarantine::default(),
            fork: fork::Fork::default(),
            compaction: compaction::Compaction::default(),
            merge: merge::Merge::default(),
            hibernation: hibernate::Hibernation::default(),
            failover: failover::Failover::default(),
            turn: turn::Turn::default(),
            size: size::Size::default(),
            reporting: report::Reporting::default(),
        }
    }

    /// Handles `events` in order. The same state, time and events give the same effects, on every machine.
    pub fn step(&mut self, now: MonoTime, events: impl IntoIterator<Item = Event>) -> Effects {
        let before = self.progress();
        let mut fx = Effects::default();
        let mut has_ticked = false;
        self.count_skipped_ticks(now);
        self.release_ended_sessions(now);
        for event in events {
            // Raft's time slows down with the store. Otherwise each delay would cause more heartbeats and expire more timeouts.
            let is_tick = matches!(event, Event::Tick | Event::BusyTick);
            if is_tick && std::mem::replace(&mut has_ticked, true) && !injected_bugs::on(Bug::ElectionsNotPaced) {
                self.has_missed_tick = true;
                continue;
            }
            self.on_event(now, event, &mut fx);
            // Do this after each event, so that later proposals follow the empty entry with which a leader starts its term.
            self.observe_leadership();
            self.observe_role(now, &mut fx);
            self.fork.guard.observe(&self.node.raft);
            self.maybe_finish_merge_probe(now, &mut fx);
            self.maybe_finish_transfer_probe(now, &mut fx);
        }
        self.maybe_apply_ahead();
        self.maybe_flush_writes(now, &mut fx);
        self.flush_reads(now, &mut fx);
        self.collect_ready(now, &mut fx);
        self.report_lags(now, &mut fx);
        self.attach_lineage(&mut fx);
        self.pace_applier(now, &mut fx);
        self.maybe_become_quiet(now);
        // Block local reads before followers can learn what this step committed.
        self.lease.end().set_behind(self.is_behind());
        self.check_invariants(before, &fx);
        fx
    }

    fn on_event(&mut self, now: MonoTime, event: Event, fx: &mut Effects) {
        if self.is_destroyed() {
            return reject(event, self.region_id(), fx);
        }
        self.maybe_fail_over_for(now, &event, fx);
        self.wake_for(now, &event, fx);
        match event {
            Event::Tick => self.on_tick(now, false, fx),
            Event::BusyTick => self.on_tick(now, true, fx),
            Event::Raft(message) => self.on_message(now, *message, fx),
            Event::Write {
                ctx,
                changes,
                deadline,
                reply,
            } => self.on_write(now, ctx, changes, deadline, reply, fx),
            Event::FeedState { ctx, change, reply } => self.on_feed_state(now, &ctx, *change, reply, fx),
            Event::Ingest { ctx, ingest, reply } => self.on_ingest(now, &ctx, ingest, reply, fx),
            Event::Read { reply, .. } if self.is_forked() => fx.read_errors.push((reply, self.not_leader())),
            Event::ConfChange { reply, .. } | Event::Split { reply, .. } | Event::Merge { reply, .. }
                if self.has_forked_peer(now) =>
            {
                let (region, reason) = (self.region_id(), "it has forked: see `ferrite ctl status`");
                fx.admin_results.push((reply, Err(AdminError::Rejected { region, reason })));
            }
            Event::Read { ctx, at, reply } => self.on_read(now, ctx, at, reply, fx),
            Event::ConfChange { epoch, changes, reply } => self.on_conf_change(now, epoch, changes, reply, fx),
            Event::Split { epoch, parts, reply } => self.on_split(now, epoch, parts, reply, fx),
            Event::Merge { epoch, target, reply } => self.on_merge(epoch, *target, reply, fx),
            Event::CatchUp { at } => self.on_catch_up(at),
            Event::MergeAborted => self.on_merge_aborted(),
            Event::SourceGone => self.rebuild.lacks_source = true,
            Event::Corrupt(is_corrupt) => self.on_corrupt(now, is_corrupt, fx),
            Event::Begin(region) => self.on_begin(now, *region, fx),
            Event::TransferLeader { to, reply } => self.on_transfer_leader(now, to, reply, fx),
            Event::UnsafeRecovery { order, reply } => self.on_unsafe_recovery(order, reply, fx),
            Event::Flashback { ctx, start_ts, reply } => self.on_flashback(now, &ctx, start_ts, reply, fx),
            Event::Digest { wanted, reply } => self.on_digest(now, wanted, reply, fx),
            Event::Campaign => self.on_campaign(),
            Event::Lead if self.node.raft.leader_id == raft::INVALID_ID => self.on_campaign(),
            Event::Lead => {}
            Event::Report if self.is_leader() => self.report(now, fx),
            Event::Report | Event::Wanted => {}
            Event::HibernatedTick => self.on_hibernated_tick(now, fx),
            Event::StoreUnreachable(store) => self.on_store_unreachable(now, store, fx),
            Event::StoreReachable(store) => self.on_store_reachable(now, store, fx),
            Event::Turn => self.on_turn(now, fx),
            Event::Persisted { ready } => self.on_persisted(now, ready, fx),
            Event::Applied(applied) => self.on_applied(now, applied, fx),
            Event::Fetched { fetch, entries } => self.on_fetched(fetch, entries),
            Event::Generated(generated) => self.on_generated(generated),
            Event::Plan { to, ticket, plan } => self.on_plan(to, ticket, plan),
            Event::OfferSnapshot { to } => self.on_offer_snapshot(to),
            Event::SnapshotSent { to, ok } => self.on_snapshot_sent(to, ok, fx),
            Event::Measured(measured) => self.on_measured(now, measured, fx),
            Event::Shrunk { bytes } => self.on_shrunk(bytes, fx),
            Event::Durable { applied } => self.on_durable(now, applied, fx),
            Event::TrimLog => self.on_trim_log(now, fx),
            Event::LimitLog(share) => self.on_limit_log(now, share, fx),
            Event::CutLog(share) => self.on_cut_log(now, share, fx),
            Event::DiscardLog => self.on_discard_log(fx),
        }
    }

    fn on_message(&mut self, now: MonoTime, mut message: RaftMessage, fx: &mut Effects) {
        if !self.check_for_fork(now, &message, fx) {
            return;
        }
        if self.is_quarantined() {
            return self.on_message_in_quarantine(&message, fx);
        }
        if let Some(merge) = message.merge.take() {
            return self.on_merge_message(now, *merge, fx);
        }
        if let Some(hibernate) = message.hibernate {
            return self.on_hibernate(now, &message, hibernate, fx);
        }
        // The query has woken the leader, whose heartbeats will answer it.
        if message.asks_membership {
            if self.is_leader() {
                self.require_contact(now);
            }
            if let Some(from) = message.from.filter(|_| message.reject) {
                self.on_removal_request(now, from, fx);
            }
            return;
        }
        let Some(from) = message.from else { return };
        self.remotes.on_message(&self.region, from, message.epoch);
        // A peer that receives nothing still sends requests, so only a response shows that it takes part.
        if crate::message::is_follower_response(&message) && message.term == self.term() {
            self.remotes.last_contact.insert(from.id, now);
            self.merge.on_response(from.id);
            self.transfer.on_response(from.id);
            self.on_backlog(from.id, message.is_backlogged);
        }
        self.election.sync_times.on_message(from.id, &message);
        let asks_for_vote = crate::message::is_vote_request(message.kind);
        self.note_support(now, from.id, &message, fx);
        let moment = Moment {
            time: now,
            tick: self.ticks,
        };
        if asks_for_vote && !self.timers.admits(&self.node.raft, moment, &message) {
            return;
        }
        if crate::message::starts_campaign(message.kind) && (self.is_installing() || self.needs_rebuild()) {
            return;
        }
        self.maybe_keep_handover(now, &message);
        if crate::message::is_append(message.kind) && self.is_apply_backlog_full() {
            return;
        }
        if crate::message::is_append(message.kind) && message.entries.is_empty() {
            self.backlog.announced_index = message.commit;
        }
        let is_snapshot = crate::message::is_snapshot(&message);
        let requests_snapshot = crate::message::is_snapshot_request(&message);
        let position = crate::message::snapshot_position(&message);
        if is_snapshot && !self.admit_snapshot(&mut message) {
            return self.reject_snapshot(position, fx);
        }
        let (term, session_id) = (message.term, message.session_id);
        let Some(mut raft) = crate::message::from_wire(message) else {
            return;
        };
        if raft.msg_type == raft::eraftpb::MessageType::MsgReadIndex && self.is_leader() {
            self.reads.number(&mut raft.entries[0].data);
        }
        if requests_snapshot && raft.term == self.term() {
            return self.on_rebuild_request(&raft);
        }
        if !self.correct_rejection(&mut raft) {
            return;
        }
        if let Some(index) = crate::message::lost_index(&raft, self.term(), self.last_index()) {
            fx.lost_index = Some(index);
            return;
        }
        self.defer_commit_broadcast();
        if is_snapshot && self.is_rebuilt_by(position) {
            // Otherwise the crate ignores a snapshot whose last entry is in the log.
            self.node.raft.pending_request_snapshot = position.index;
        }
        self.timers.step(&mut self.node, &self.config, moment, raft);
        self.node.raft.pending_request_snapshot = raft::INVALID_INDEX;
        if is_snapshot && self.forget_unwanted_snapshot() {
            self.reject_snapshot(position, fx);
        } else if is_snapshot {
            // An earlier snapshot may have been rejected in the same step.
            fx.snapshot_rejected = false;
            fx.snapshots_unwanted.retain(|unwanted| *unwanted != position);
        }
        if self.node.raft.leader_id == from.id && !asks_for_vote {
            self.timers.record_leader_contact(self.ticks);
            if term == self.term() {
                self.on_leader_message(now, StoreId(from.store_id), session_id);
            }
        }
    }

    pub fn region_id(&self) -> RegionId {
        RegionId(self.region.id)
    }

    pub fn peer_id(&self) -> PeerId {
        PeerId(self.me.id)
    }

    /// Returns the region as of the applied index.
    pub fn region(&self) -> &Arc<metapb::Region> {
        &self.region
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// Returns the first index in the log, for tests and reports.
    pub fn first_index(&self) -> u64 {
        self.node.store().truncated().index + 1
    }

    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    pub fn committed_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Returns the leader, if this peer knows it.
    pub fn leader(&self) -> Option<metapb::Peer> {
        let id = self.node.raft.leader_id;
        if id == self.me.id {
            return Some(self.me);
        }
        crate::region::peer_of(&self.region, PeerId(id)).cloned()
    }

    /// Returns true if the peer has received its initial data. Until then it knows neither its range nor the other peers.
    pub fn is_initialized(&self) -> bool {
        !self.region.peers.is_empty()
    }

    fn store_of(&self, peer: u64) -> Option<u64> {
        self.remotes.find(&self.region, peer).map(|peer| peer.store_id)
    }

    fn is_destroyed(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Destroyed)
    }

    fn not_leader(&self) -> Error {
        let leader = self.leader().filter(|leader| leader.id != self.me.id);
        Error::NotLeader {
            region: self.region_id(),
            leader,
        }
    }

    /// Returns true if there are committed entries that this peer has not applied.
    fn is_behind(&self) -> bool {
        self.applied.index < self.committed_index()
    }

    /// Returns true if this leader has applied an entry of its own term, and therefore every write that earlier leaders
    /// acknowledged.
    fn applied_in_term(&self) -> bool {
        self.applied.term == self.term()
    }
}

/// Rejects an event that reached a destroyed peer. `RegionNotFound` guarantees that a write was not proposed.
fn reject(event: Event, region: RegionId, fx: &mut Effects) {
    let error = Error::RegionNotFound { region };
    match event {
        Event::Write { reply, .. }
        | Event::Ingest { reply, .. }
        | Event::Flashback { reply, .. }
        | Event::FeedState { reply, .. } => fx.write_results.push((reply, Err(error))),
        Event::Read { reply, .. } => fx.read_errors.push((reply, error)),
        Event::ConfChange { reply, .. }
        | Event::Split { reply, .. }
        | Event::Merge { reply, .. }
        | Event::UnsafeRecovery { reply, .. }
        | Event::Digest { reply, .. }
        | Event::TransferLeader { reply, .. } => fx.admin_results.push((reply, Err(error.into()))),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
