//! A *quiet* peer skips the ticks and heartbeats that [support](super::support) has made unnecessary.
//!
//! A follower is quiet while it supports its leader and has nothing in flight. A leader is quiet while, in addition, each follower
//! is a supporter with the whole log, or is absent. Unlike hibernation, this needs no agreement: each step decides anew until when
//! the peer can do without ticks. A write therefore costs only its own messages, and a lost one is repeated as usual.
//!
//! Skipping a tick only delays timers, so no safety argument depends on this module.
//!
//! # Example
//!
//! A quiet leader gets a write at 0 ms. Both followers acknowledge it at 2 ms, and all three are quiet again. The next append would
//! tell the followers of the commit. None comes, so the leader asks for ticks at 502 ms and sends one heartbeat. It sends another
//! one after 5 s, and hibernates after 10 s.

use base::MonoTime;
use raft::ProgressState;
use raft::eraftpb::MessageType;

use super::support::{Asked, CONTACT_ELECTIONS};
use super::tick::MAINTENANCE_TICKS;
use super::{MemoryPressure, Peer};
use crate::data::size::Limits;
use crate::{region, timers};

/// The ticks for which a commit index waits for an append to carry it.
const COMMIT_TICKS: u32 = 5;
/// A smaller entry cache is not worth a tick to evict it.
const CACHED_BYTES_MAX: u64 = 16 << 10;

#[derive(Default)]
pub(super) struct Quiet {
    /// The peer needs no tick before this time. `None` if it is not quiet.
    until: Option<MonoTime>,
    /// The time of the last tick that was handled or counted as skipped.
    pub ticked: MonoTime,
    /// The peer was quiet at some time since its last tick, so whatever is in flight is younger than a tick.
    was_quiet: bool,
    /// The last tick was [`Event::BusyTick`](super::Event::BusyTick).
    pub is_store_busy: bool,
    /// A tick with periodic maintenance was skipped.
    pub owes_maintenance: bool,
}

impl Quiet {
    pub fn new(now: MonoTime) -> Quiet {
        Quiet {
            ticked: now,
            ..Quiet::default()
        }
    }
}

impl Peer {
    /// Returns false if the shell may skip this awake peer's tick.
    pub fn needs_tick(&self, now: MonoTime) -> bool {
        self.quiet.until.is_none_or(|until| now >= until) || self.support.has_ended_session()
    }

    /// Accounts for the time for which the peer has been quiet. Call it at the start of a step.
    pub(super) fn count_skipped_ticks(&mut self, now: MonoTime) {
        if self.quiet.until.take().is_none() {
            return;
        }
        let tick = self.config.tick.0;
        // A tick that is due about now may be part of this step.
        let skipped = now.since(self.quiet.ticked + tick / 2).as_nanos() as u64 / tick.as_nanos() as u64;
        if skipped == 0 {
            return;
        }
        self.quiet.owes_maintenance |= self.ticks % MAINTENANCE_TICKS + skipped >= MAINTENANCE_TICKS;
        self.ticks += skipped;
        let skipped = u32::try_from(skipped).unwrap_or(u32::MAX);
        self.quiet.ticked = self.quiet.ticked + tick * skipped;
        self.turn.skip(skipped);
        if self.is_leader() {
            self.hibernation.skip(skipped);
            self.count_sessions_as_responses();
        } else {
            self.timers.record_leader_contact(self.ticks);
        }
    }

    /// Decides whether the peer is quiet. Call it at the end of a step.
    pub(super) fn maybe_become_quiet(&mut self, now: MonoTime) {
        self.quiet.until = self.quiet_until(now);
        if self.quiet.until.is_some() {
            self.quiet.was_quiet = true;
            // A follower has a live leader, and a leader has a quorum.
            timers::restart(&mut self.node.raft);
        }
    }

    /// Ticks a leader's Raft timers, without the heartbeats that its supporters do not need.
    pub(super) fn tick_leader(&mut self, now: MonoTime) {
        self.count_sessions_as_responses();
        let (first, was_quiet) = (self.node.raft.msgs.len(), std::mem::take(&mut self.quiet.was_quiet));
        self.tick_election();
        let is_owed = std::mem::take(&mut self.support.owes_heartbeat);
        // The crate's heartbeat timer has missed the skipped ticks.
        if (is_owed || was_quiet) && self.node.raft.msgs.len() == first {
            self.node.ping();
        }
        if self.support.asked.is_empty() || self.needs_all_heartbeats() {
            return;
        }
        let mut messages = self.node.raft.msgs.split_off(first);
        messages.retain(|message| {
            let is_content = |asked: &Asked| {
                let is_due = self.next_heartbeat(asked).is_none_or(|due| now >= due);
                !is_due && (was_quiet || self.matched(asked.peer) == self.last_index())
            };
            message.msg_type != MessageType::MsgHeartbeat || !self.support.supporter(message.to).is_some_and(is_content)
        });
        self.node.raft.msgs.append(&mut messages);
    }

    /// Returns true if a supporter has not confirmed the commit index.
    pub(super) fn owes_commit_index(&self) -> bool {
        let supporters = self.support.asked.iter().filter(|asked| asked.has_agreed);
        let mut progresses = supporters.filter_map(|asked| self.node.raft.prs().get(asked.peer));
        progresses.any(|progress| progress.committed_index < self.committed_index())
    }

    /// Treats the supporters that have nothing to acknowledge as if they had responded to each store heartbeat.
    fn count_sessions_as_responses(&mut self) {
        let last = self.last_index();
        for asked in self.support.asked.iter().filter(|asked| asked.has_agreed) {
            if self.matched(asked.peer) == last {
                timers::excuse(&mut self.node.raft, asked.peer);
                let contact = self.remotes.last_contact.entry(asked.peer).or_default();
                *contact = asked.session.heard().max(*contact);
            }
        }
    }

    /// Returns when a supporter with the whole log needs its next heartbeat, or `None` if it needs every one.
    fn next_heartbeat(&self, asked: &Asked) -> Option<MonoTime> {
        let progress = self.node.raft.prs().get(asked.peer)?;
        if progress.state == ProgressState::Snapshot || self.rebuild.is_requested_by(asked.peer) {
            return None;
        }
        let pause = if progress.committed_index >= self.committed_index() {
            self.config.election_timeout() * CONTACT_ELECTIONS
        } else if self.compaction.pressure == MemoryPressure::None {
            self.config.tick.0 * COMMIT_TICKS
        } else {
            // A follower keeps its entries in memory until it has applied them.
            return None;
        };
        Some(asked.responded? + pause)
    }

    /// Returns true while this leader does something that depends on its followers' responses.
    fn needs_all_heartbeats(&self) -> bool {
        let raft = &self.node.raft;
        raft.pending_read_count() > 0
            || self.is_transferring()
            || self.merge.probe.is_some()
            || self.merge.prepared.is_some()
            || region::is_joint(&self.region)
    }

    fn quiet_until(&self, now: MonoTime) -> Option<MonoTime> {
        self.sessions()?;
        if !self.has_no_pending_work() || !self.proposals.is_empty() || !self.is_awake() || self.turn.is_granted() {
            return None;
        }
        let until = if self.is_leader() {
            self.leader_quiet_until(now)?
        } else {
            self.support.given.as_ref().filter(|_| self.supports_leader())?.deadline
        };
        let needs_maintenance = self.needs_compaction()
            || self.cached_bytes() > CACHED_BYTES_MAX
            || self.snapshots.generated.is_some()
            || (self.is_published && self.size.needs_scan(&Limits::of(&self.config)));
        Some(if needs_maintenance {
            until.min(self.next_maintenance())
        } else {
            until
        })
    }

    fn leader_quiet_until(&self, now: MonoTime) -> Option<MonoTime> {
        let mut until = self.reporting.last + self.config.region_heartbeat.0;
        for peer in self.other_peers() {
            until = until.min(match self.support.supporter(peer.id) {
                Some(asked) if self.matched(peer.id) == self.last_index() => self.next_heartbeat(asked)?,
                // It gets a heartbeat with each tick that remains.
                None if self.is_absent(now, peer) && self.has_present_quorum(now) => self.next_maintenance(),
                Some(_) | None => return None,
            });
        }
        let has_reported = self.reporting.unhealthy.is_empty() || self.has_reported_health(now);
        if self.needs_all_heartbeats() || self.reporting.retry_after.is_some() || !has_reported {
            return None;
        }
        let idle_ticks = self.ticks_until_hibernation(self.quiet.is_store_busy);
        Some(idle_ticks.map_or(until, |ticks| until.min(self.just_before_tick(ticks))))
    }

    fn next_maintenance(&self) -> MonoTime {
        let ticks = MAINTENANCE_TICKS - self.ticks % MAINTENANCE_TICKS;
        self.just_before_tick(if self.quiet.owes_maintenance { 1 } else { ticks as u32 })
    }

    fn just_before_tick(&self, ticks_ahead: u32) -> MonoTime {
        self.quiet.ticked + self.config.tick.0 * ticks_ahead - self.config.tick.0 / 2
    }
}
