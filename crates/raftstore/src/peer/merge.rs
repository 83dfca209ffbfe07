//! A peer's part in a merge. The source prepares, waits for all its peers, and asks the target to commit. The target proposes the
//! commit. [`crate::region::merge`] describes the protocol and why it is safe.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::MonoTime;
use engine::kv::Error;
use proto::ferrite_raft::{MergeMessage, MergeSource, merge_message::Kind};
use proto::metapb::{self, Region, RegionEpoch};
use raft::ProgressState;

use super::{Effects, Peer, Transition};
use crate::RaftMessage;
use crate::apply::{MergeApplied, MergeStep};
use crate::injected_bugs::{self, Bug};
use crate::log::LogPosition;
use crate::region::merge::{self, Merging};
use crate::region::{self, AdminError, AdminReply};

/// The maximum lag of a follower, in entries, at which a merge may start. The source serves no requests until all have caught up.
const LAG_MAX: u64 = 64;
/// The ticks between repetitions of a merge message.
const REPEAT_TICKS: u64 = 2;
/// A source asks to abort the merge after waiting this many election timeouts for one of its peers.
const ABORT_ELECTIONS: u64 = 4;

/// The peer's part in a merge, as the source or the target.
#[derive(Default)]
pub(super) struct Merge {
    /// Source: a request that has not been proposed yet.
    pub probe: Option<Probe>,
    /// Source: the prepare has been applied, and the region serves no requests.
    pub prepared: Option<Prepared>,
    /// Target: the last proposal to commit or abandon a merge.
    last_proposal: LogPosition,
}

impl Merge {
    /// Records that `peer` has responded.
    pub fn on_response(&mut self, peer: u64) {
        if let Some(probe) = &mut self.probe {
            probe.waiting.remove(&peer);
        }
    }
}

/// A merge request whose followers have not all responded since it arrived.
///
/// A source serves no requests from its prepare until every replica holds that entry. A follower on a store that has just stopped
/// still looks active, so the leader sends a round of heartbeats first.
pub(super) struct Probe {
    epoch: RegionEpoch,
    target: Region,
    reply: AdminReply,
    waiting: BTreeSet<u64>,
    deadline_tick: u64,
}

/// A source region that waits for its target to commit the merge.
pub(super) struct Prepared {
    merging: Merging,
    /// When the prepare was applied, or `None` if that was before the store started.
    since: Option<MonoTime>,
    /// The target's epoch has changed, so the merge cannot commit.
    left: bool,
    ticks: u64,
    /// The position of the last rollback proposal.
    rollback: LogPosition,
}

impl Prepared {
    fn new(merging: Merging, since: Option<MonoTime>, left: bool) -> Prepared {
        Prepared {
            merging,
            since,
            left,
            ticks: 0,
            rollback: LogPosition::default(),
        }
    }
}

impl Peer {
    pub(super) fn on_merge(&mut self, epoch: RegionEpoch, target: Region, reply: AdminReply, fx: &mut Effects) {
        if let Err(error) = self.check_merge(epoch, &target) {
            return fx.admin_results.push((reply, Err(error)));
        }
        let peers = self.region.peers.iter().map(|peer| peer.id);
        self.merge.probe = Some(Probe {
            epoch,
            target,
            reply,
            waiting: peers.filter(|id| *id != self.me.id).collect(),
            deadline_tick: self.ticks + u64::from(self.config.election_ticks),
        });
        self.node.ping();
    }

    /// Proposes the merge once every follower has responded, or rejects it after an election timeout.
    pub(super) fn maybe_finish_merge_probe(&mut self, now: MonoTime, fx: &mut Effects) {
        let (ticks, is_leader) = (self.ticks, self.is_leader() && !self.is_destroyed());
        let is_finished = |probe: &mut Probe| probe.waiting.is_empty() || ticks >= probe.deadline_tick || !is_leader;
        let Some(probe) = self.merge.probe.take_if(is_finished) else {
            return;
        };
        let proposed = if !is_leader {
            Err(self.not_leader().into())
        } else if probe.waiting.is_empty() {
            // Writes that arrived earlier precede the prepare.
            self.flush_writes(now, fx);
            self.propose_merge(probe.epoch, probe.target)
        } else {
            Err(self.rejected("a replica of the source region did not respond"))
        };
        match proposed {
            Ok(()) => self.track_proposal(now, Vec::new(), Some(probe.reply)),
            Err(error) => fx.admin_results.push((probe.reply, Err(error))),
        }
    }

    fn check_merge(&self, epoch: RegionEpoch, target: &Region) -> Result<(), AdminError> {
        self.check_may_change()?;
        if self.merge.probe.is_some() {
            return Err(self.rejected("another merge request is pending"));
        }
        merge::prepare(&self.region, epoch, target)?;
        if !self.applied_in_term() || self.node.raft.has_pending_conf() {
            return Err(self.rejected("a membership change may be in progress"));
        }
        if self.needs_rebuild() {
            return Err(self.rejected("the leader's replica must be rebuilt first"));
        }
        let last = self.last_index();
        let lags = |id: u64, progress: &raft::Progress| {
            let is_near =
                progress.recent_active && progress.state == ProgressState::Replicate && progress.matched + LAG_MAX >= last;
            id != self.me.id && (!is_near || self.rebuild.is_requested_by(id))
        };
        if self.node.raft.prs().iter().any(|(&id, progress)| lags(id, progress)) {
            return Err(self.rejected("a peer of the region to merge is unreachable or lagging"));
        }
        Ok(())
    }

    fn propose_merge(&mut self, epoch: RegionEpoch, target: Region) -> Result<(), AdminError> {
        self.check_merge(epoch, &target)?;
        let data = merge::encode_prepare(epoch, target);
        self.node
            .propose(Vec::new(), data)
            .map_err(|_| self.dropped_proposal_error().into())
    }

    pub(super) fn rejected(&self, reason: &'static str) -> AdminError {
        AdminError::Rejected {
            region: self.region_id(),
            reason,
        }
    }

    /// Checks that this peer is the leader and that the region is not merging.
    pub(super) fn check_may_change(&self) -> Result<(), AdminError> {
        if !self.is_leader() {
            return Err(self.not_leader().into());
        }
        match self.merge.prepared {
            None => Ok(()),
            Some(_) => Err(self.rejected("the region is merging")),
        }
    }

    /// Returns the prepared merge, and whether the target has aborted it.
    pub fn merging(&self) -> Option<(&Merging, bool)> {
        self.merge
            .prepared
            .as_ref()
            .map(|prepared| (&prepared.merging, prepared.left))
    }

    /// Returns the highest index that a snapshot may have, and up to which the log may be compacted.
    pub(super) fn snapshot_index_max(&self) -> u64 {
        self.merging()
            .map_or(u64::MAX, |(merging, _)| merging.position_before().index)
    }

    /// Returns when the merge was prepared, unless that was before the store started.
    pub(crate) fn prepared_at(&self) -> Option<MonoTime> {
        self.merge.prepared.as_ref()?.since
    }

    /// Checks that the region is not merging, and so can serve requests.
    pub(super) fn check_not_merging(&self) -> Result<(), Error> {
        match self.merge.prepared {
            None => Ok(()),
            Some(_) => Err(Error::Merging {
                region: self.region_id(),
            }),
        }
    }

    /// Restores the merge state after a restart.
    pub(crate) fn restore_merging(&mut self, merging: Option<Merging>) {
        self.merge.prepared = merging.map(|merging| Prepared::new(merging, None, false));
    }

    /// Records that the target can no longer commit the merge.
    pub(crate) fn on_merge_aborted(&mut self) {
        if let Some(prepared) = &mut self.merge.prepared {
            prepared.left = true;
        }
    }

    /// Handles a merge step that the applier has applied.
    pub(super) fn on_merge_step(&mut self, now: MonoTime, merge: MergeApplied, fx: &mut Effects) {
        let MergeApplied { region, step } = merge;
        self.on_range(region);
        match step {
            MergeStep::Prepared { merging, left } => {
                let target = merging.target.id;
                fx.transitions.push(Transition::MergePrepared { target });
                self.merge.prepared = Some(Prepared::new(merging, Some(now), left));
                self.unpublish(fx);
                self.ask_target(fx);
            }
            MergeStep::Committed(_) => {
                fx.transitions.push(Transition::MergeCommitted);
                self.siblings = Arc::default();
                self.size.forget();
                self.rebuild.lacks_source = false;
            }
            MergeStep::Aborted => {}
            MergeStep::RolledBack => {
                fx.transitions.push(Transition::MergeRolledBack);
                self.merge.prepared = None;
            }
        }
        if self.is_leader() && !self.is_destroyed() {
            self.report(now, fx);
            if self.applied_in_term() {
                self.publish(fx);
            }
        }
    }

    /// Switches to a new range or version. The snapshot and the read delegates of the old one become invalid.
    pub(super) fn on_range(&mut self, region: Region) {
        self.region = Arc::new(region);
        self.drop_generated();
        self.lease.renew_readers();
    }

    pub(super) fn tick_merge(&mut self, now: MonoTime, fx: &mut Effects) {
        let Some(prepared) = &mut self.merge.prepared else { return };
        prepared.ticks += 1;
        if !prepared.ticks.is_multiple_of(REPEAT_TICKS) {
            return;
        }
        if prepared.left {
            self.request_rollback(now, fx)
        } else {
            self.ask_target(fx)
        }
    }

    /// Proposes the rollback. A follower instead notifies its leader that the merge was aborted.
    fn request_rollback(&mut self, now: MonoTime, fx: &mut Effects) {
        let Some(prepared) = &self.merge.prepared else { return };
        if !self.is_leader() {
            let message = self.message(Kind::WentOn, prepared);
            let leader = self.leader().filter(|leader| leader.id != self.me.id);
            fx.send_merge
                .extend(leader.map(|leader| self.envelope(self.region.id, leader, message)));
            return;
        }
        if !self.applied_in_term() || self.is_in_flight(prepared.rollback) {
            return;
        }
        let data = merge::encode_rollback(region::epoch(&self.region));
        if self.node.propose(Vec::new(), data).is_ok() {
            self.track_proposal(now, Vec::new(), None);
            let at = self.last_position();
            if let Some(prepared) = &mut self.merge.prepared {
                prepared.rollback = at;
            }
        }
    }

    fn last_position(&self) -> LogPosition {
        LogPosition {
            index: self.last_index(),
            term: self.term(),
        }
    }

    /// Returns true if this leader's proposal at `at` may still be applied.
    fn is_in_flight(&self, at: LogPosition) -> bool {
        at.term == self.term() && at.index > self.applied.index
    }

    /// Asks the target to commit the merge once every peer has the prepare entry, or to abort it if a peer takes too long.
    fn ask_target(&self, fx: &mut Effects) {
        let Some(prepared) = self
            .merge
            .prepared
            .as_ref()
            .filter(|_| self.is_leader() && self.applied_in_term())
        else {
            return;
        };
        let at = prepared.merging.at.index;
        let is_on_all_peers = self
            .node
            .raft
            .prs()
            .iter()
            .all(|(&id, progress)| id == self.me.id || progress.matched >= at);
        let kind = if is_on_all_peers || injected_bugs::on(Bug::MergeWithoutAll) {
            Kind::Commit
        } else if prepared.ticks >= ABORT_ELECTIONS * u64::from(self.config.election_ticks) {
            Kind::GiveUp
        } else {
            return;
        };
        let target = &prepared.merging.target;
        let message_to = |peer: &metapb::Peer| self.envelope(target.id, *peer, self.message(kind, prepared));
        fx.send_merge.extend(target.peers.iter().map(message_to));
    }

    fn message(&self, kind: Kind, prepared: &Prepared) -> MergeMessage {
        let Merging { target, at } = &prepared.merging;
        MergeMessage {
            kind: kind as i32,
            epoch: target.region_epoch,
            source: Some(MergeSource {
                region: Some((*self.region).clone()),
                index: at.index,
                term: at.term,
            }),
        }
    }

    fn envelope(&self, region_id: u64, to: metapb::Peer, merge: MergeMessage) -> RaftMessage {
        RaftMessage {
            region_id,
            from: Some(self.me),
            to: Some(to),
            epoch: merge.epoch,
            merge: Some(merge.into()),
            ..RaftMessage::default()
        }
    }

    pub(super) fn on_merge_message(&mut self, now: MonoTime, message: MergeMessage, fx: &mut Effects) {
        let (kind, epoch) = (message.kind(), message.epoch.unwrap_or_default());
        let Some(source) = message.source else { return };
        if kind == Kind::WentOn {
            let at = LogPosition {
                index: source.index,
                term: source.term,
            };
            let prepared = self.merge.prepared.as_mut().filter(|prepared| prepared.merging.at == at);
            prepared.into_iter().for_each(|prepared| prepared.left = true);
            return;
        }
        // The source repeats its request, so an earlier proposal may still be in flight.
        if self.is_in_flight(self.merge.last_proposal) || self.check_may_change().is_err() || !self.applied_in_term() {
            return;
        }
        let Some(region) = &source.region else { return };
        // The source's data must not join one side of a fork.
        let is_refused = kind == Kind::Commit && self.has_forked_peer(now);
        let kind = if is_refused { Kind::GiveUp } else { kind };
        let (context, data) = match kind {
            Kind::Commit if merge::commit(&self.region, epoch, region).is_ok() => {
                (merge::COMMIT_CONTEXT.to_vec(), merge::encode_commit(epoch, source))
            }
            Kind::GiveUp if merge::abort(&self.region, epoch).is_ok() => (Vec::new(), merge::encode_abort(epoch)),
            _ => return,
        };
        self.flush_writes(now, fx);
        if self.node.propose(context, data).is_ok() {
            self.track_proposal(now, Vec::new(), None);
            self.merge.last_proposal = self.last_position();
        }
    }

    /// Commits the log up to the prepare entry `at`, for which the target on this store waits. No quorum is needed: the commit
    /// entry in the target's log proves that the prepare is committed and that every peer has it.
    pub(super) fn on_catch_up(&mut self, at: LogPosition) {
        let log = &mut self.node.raft.raft_log;
        if log.committed < at.index && log.last_index() >= at.index && log.term(at.index).is_ok_and(|term| term == at.term) {
            log.commit_to(at.index);
        }
    }
}
