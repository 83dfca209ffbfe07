//! What a peer does by the clock: compaction, reports, and what other modules do at a tick.

use std::time::Duration;

use base::{MonoTime, PeerId};
use engine::kv::Error;
use proto::metapb;
use raft::ProgressState;

use crate::{RaftMessage, region};

use super::{Effects, Peer, Proposal, RaftWrite, Report};

/// Ticks between looks at the log's length.
pub(super) const COMPACT_TICKS: u64 = 10;
/// A peer that no leader speaks to for this many election timeouts asks whether it is a member, and again after as many.
const ASK_ELECTIONS: u64 = 4;
/// Each time that it asked so often in vain it has the placement driver asked whom to ask: its fellows may all have moved away.
const ASK_IN_VAIN: u64 = 3;
/// How long a proposal may take if its leader no longer leads, in election timeouts: the next leader settles it mostly.
const OUTCOME_ELECTIONS: u32 = 3;
/// Bytes of committed entries that lie in memory until they are applied.
const UNAPPLIED_MAX: u64 = 64 << 20;
/// A log may grow to so many times its limits for a follower that gets a raft snapshot: cut behind that, it would need the next one at once.
const RESTORE_LOG_TIMES: u64 = 4;
/// A region at rest keeps fewer entries in its log.
const REST_ENTRIES: u64 = 64;
/// A peer not heard of for this many election timeouts is reported as down.
const DOWN_ELECTIONS: u32 = 20;

/// A peer that is behind or silent, as a leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lacking {
    peer: u64,
    /// Needs a snapshot, or has nothing yet.
    is_pending: bool,
    is_down: bool,
}

impl Peer {
    pub(super) fn on_tick(&mut self, now: MonoTime, fx: &mut Effects) {
        if !self.tick_hibernation(now, fx) {
            return;
        }
        self.ticks += 1;
        self.lease.end().on_tick(now);
        self.tick_election();
        self.tick_reads(fx);
        self.tick_size(fx);
        self.tick_merge(now, fx);
        self.tick_membership(fx);
        self.tick_generated();
        self.tick_proposals(now, fx);
        if self.ticks.is_multiple_of(COMPACT_TICKS) {
            self.maybe_compact(now, fx);
            self.evict(now);
        }
        if self.is_leader() && now.since(self.reported) >= self.report_interval(now) {
            self.report(now, fx);
        }
    }

    /// Who waits for what this peer proposed while it led is told after a while that the outcome is not known. A region without a quorum could
    /// have it wait for days, and with it latches and room that others need. A later leadership here reads only once all of it is settled.
    fn tick_proposals(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.is_leader() {
            return;
        }
        let patience = self.config.election_timeout() * OUTCOME_ELECTIONS;
        let is_due = |proposal: &mut Proposal| now.since(proposal.asked) >= patience;
        while let Some(proposal) = self.proposals.pop_front_if(is_due) {
            self.refuse_proposal(proposal, Error::Deadline, fx);
        }
    }

    /// A learner that was removed while it was away never campaigns, so that nobody would tell it. Nor does a peer that was removed before
    /// it had its data.
    fn tick_membership(&self, fx: &mut Effects) {
        let pause = ASK_ELECTIONS * u64::from(self.config.election_ticks);
        let silence = self.election.silence(self.ticks);
        if self.is_leader() || silence == 0 || !silence.is_multiple_of(pause) {
            return;
        }
        if silence.is_multiple_of(ASK_IN_VAIN * pause) {
            fx.ask_placement = Some(self.membership_question(metapb::Peer::default()).into());
        }
        let members = self.region.peers.iter().filter(|peer| peer.id != self.me.id);
        let strangers = self.known.values().filter(|_| !self.is_initialized());
        fx.send
            .extend(members.chain(strangers).map(|peer| self.membership_question(*peer)));
    }

    pub(super) fn membership_question(&self, to: metapb::Peer) -> RaftMessage {
        RaftMessage {
            region_id: self.region.id,
            from: Some(self.me),
            to: Some(to),
            // Who knows an older one than this does not know whether this peer is a member.
            epoch: self.region.region_epoch.or(Some(self.told_epoch)),
            asks_membership: true,
            ..RaftMessage::default()
        }
    }

    /// How long the placement driver waits at most for news. A tick when peers catch up, fall behind or fall silent, and not long when
    /// what it asked for was not done: it answers each report with what it wants next.
    fn report_interval(&self, now: MonoTime) -> Duration {
        match self.lacking(now).eq(self.reported_lacking.iter().copied()) {
            true => self.unheeded.unwrap_or(self.config.region_heartbeat.0),
            false => self.config.tick.0,
        }
    }

    /// The peers that cannot stand in for the leader now.
    pub(super) fn lacking(&self, now: MonoTime) -> impl Iterator<Item = Lacking> {
        let truncated = self.node.store().truncated().index;
        let down_after = self.config.election_timeout() * DOWN_ELECTIONS;
        let others = self.region.peers.iter().filter(|peer| peer.id != self.me.id);
        let lacking = others.map(move |peer| {
            let progress = self.node.raft.prs().get(peer.id);
            Lacking {
                peer: peer.id,
                is_pending: progress
                    .is_none_or(|p| p.matched < truncated || p.matched == 0 || p.state == ProgressState::Snapshot),
                is_down: self.silence(now, peer.id) >= down_after,
            }
        });
        lacking.filter(|peer| peer.is_pending || peer.is_down)
    }

    pub(super) fn silence(&self, now: MonoTime, peer: u64) -> Duration {
        if self.is_hibernating() {
            return Duration::ZERO; // agreed
        }
        now.since(self.heard.get(&peer).copied().unwrap_or(now))
    }

    /// Index up to which every follower that lives has the log.
    pub(super) fn matched_by_all(&self, now: MonoTime) -> u64 {
        let last = self.last_index();
        // The crate's own note of who is active is wiped with each look at the quorum.
        let timeout = self.config.election_timeout();
        let lives = |id| self.heard.get(id).is_some_and(|heard| now.since(*heard) < timeout);
        let progress = self.node.raft.prs().iter().filter(|(id, _)| lives(*id));
        let matched = progress.map(|(_, progress)| match progress.state {
            ProgressState::Snapshot => progress.matched.max(progress.pending_snapshot),
            _ => progress.matched,
        });
        matched.min().unwrap_or(last)
    }

    /// Applied entries in the log.
    fn log_entries(&self) -> u64 {
        self.applied.index.saturating_sub(self.node.store().truncated().index)
    }

    pub(super) fn wants_compaction(&self) -> bool {
        self.log_entries() >= self.config.log_entries_max || self.log_bytes >= self.config.log_bytes_max.0
    }

    fn maybe_compact(&mut self, now: MonoTime, fx: &mut Effects) {
        if !self.wants_compaction() {
            return;
        }
        let (entries_max, bytes_max) = (self.config.log_entries_max, self.config.log_bytes_max.0);
        let times = if self.restores_another(now) { RESTORE_LOG_TIMES } else { 1 };
        let forced = self.log_entries() >= times * 4 * entries_max || self.log_bytes >= times * bytes_max;
        let to = if self.is_leader() && !forced {
            self.matched_by_all(now)
        } else {
            self.applied.index
        };
        self.compact(to, fx);
    }

    /// Whether a follower that lives was sent a raft snapshot, and has not caught up with what was written since.
    fn restores_another(&mut self, now: MonoTime) -> bool {
        let (leads, all, durable) = (self.is_leader(), self.node.raft.prs(), self.durable);
        self.restored
            .retain(|id| leads && all.get(*id).is_some_and(|progress| progress.matched < durable));
        let lives = |id: &u64| self.silence(now, *id) < self.config.election_timeout();
        self.restored.iter().any(lives)
    }

    /// At rest all have the whole log, and nobody may look at it again for long: what is left of it costs memory for each entry.
    pub(super) fn compact_at_rest(&mut self, fx: &mut Effects) {
        if self.log_entries() >= REST_ENTRIES {
            self.compact(self.applied.index, fx);
        }
    }

    /// Lets the log go up to an entry that was applied, as far as the engine holds it durably: the log is what redoes the rest after a power cut.
    fn compact(&mut self, to: u64, fx: &mut Effects) {
        let (first, to) = (
            self.node.store().truncated().index,
            to.min(self.durable).min(self.applied.index),
        );
        if to <= first {
            return;
        }
        let kept = self.last_index() - to;
        self.log_bytes = self.log_bytes / (self.last_index() - first).max(1) * kept;
        self.node.mut_store().compact(to);
        let state = Some(self.node.store().raft_state());
        let write = RaftWrite {
            region: self.region_id(),
            compact_to: Some(to),
            state,
            // Before files of the log go that only this compaction lets go.
            sync: true,
            ..RaftWrite::default()
        };
        fx.writes.push(write);
    }

    /// Whether so much is committed here that was not applied yet that more must wait with the leader, which sends it again: the others may be
    /// enough for a quorum for as long as they like, and all of it lies in memory, now and after a restart.
    pub(super) fn is_overfed(&self) -> bool {
        self.node.store().cached_bytes() > UNAPPLIED_MAX && self.applied.index < self.committed_index()
    }

    /// Frees the memory of entries that nobody is expected to ask for.
    pub(super) fn evict(&mut self, now: MonoTime) {
        let applied = self.applied.index;
        let keep_from = if self.is_leader() {
            self.matched_by_all(now) + 1
        } else {
            u64::MAX
        };
        let bytes_max = self.config.entry_cache.0;
        self.node.mut_store().evict(applied, keep_from, bytes_max);
    }

    /// Tells the placement driver of the region.
    pub(super) fn report(&mut self, now: MonoTime, fx: &mut Effects) {
        let since = now.since(self.reported);
        self.reported = now;
        self.unheeded = None;
        self.reported_lacking = self.lacking(now).collect();
        let (mut pending, mut down) = (Vec::new(), Vec::new());
        for lacking in &self.reported_lacking {
            let Some(peer) = region::peer_of(&self.region, PeerId(lacking.peer)) else {
                continue;
            };
            if lacking.is_pending {
                pending.push(*peer);
            }
            if lacking.is_down {
                down.push((*peer, self.silence(now, peer.id).as_secs()));
            }
        }
        let (region, leader) = ((*self.region).clone(), self.me);
        let (bytes, keys) = self.size.about();
        let (put_bytes, put_keys) = self.size.take_flow();
        fx.report = Some(Report {
            region,
            leader,
            term: self.term(),
            pending,
            down,
            bytes,
            keys,
            put_bytes,
            put_keys,
            since,
        });
    }
}
