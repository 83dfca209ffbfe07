//! How a region becomes part of its neighbour: as source it stands still, waits for all its peers and asks to be taken over; as target
//! it proposes to do so. What each step means is in [`crate::merge`].

use std::collections::BTreeSet;
use std::sync::Arc;

use base::MonoTime;
use engine::kv::Error;
use proto::ferrite_raft::{MergeMessage, MergeSource, merge_message::Kind};
use proto::metapb::{self, Region, RegionEpoch};
use raft::ProgressState;

use super::{AdminReply, Effects, Peer, Transition};
use crate::RaftMessage;
use crate::apply::{MergeApplied, MergeStep};
use crate::command::AdminError;
use crate::merge::{self, Merging};
use crate::planted::{self, Bug};
use crate::region;
use crate::storage::LogPosition;

/// Entries that a follower may lack for its region to stand still: while it does, it serves nobody.
const LAG_MAX: u64 = 64;
/// Ticks after which what was asked of others is asked again.
const REPEAT_TICKS: u64 = 2;
/// A source that waits this many election timeouts for one of its peers gives up.
const PATIENCE_ELECTIONS: u64 = 4;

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
    /// Records that a message arrived from `peer`.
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
    /// None: since before this start of the store.
    since: Option<MonoTime>,
    /// The target went on without it.
    left: bool,
    ticks: u64,
    /// Where it was proposed to go on.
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
            return fx.admin_answers.push((reply, Err(error)));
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
            Err(self.refused("a replica of the source region did not respond"))
        };
        match proposed {
            Ok(()) => self.note_proposal(now, Vec::new(), Some(probe.reply)),
            Err(error) => fx.admin_answers.push((probe.reply, Err(error))),
        }
    }

    fn check_merge(&self, epoch: RegionEpoch, target: &Region) -> Result<(), AdminError> {
        self.check_may_change()?;
        if self.merge.probe.is_some() {
            return Err(self.refused("another merge request is pending"));
        }
        merge::prepare(&self.region, epoch, target)?;
        if !self.applied_in_term() || self.node.raft.has_pending_conf() {
            return Err(self.refused("a membership change may be in progress"));
        }
        if self.needs_rebuild() {
            return Err(self.refused("the leader's replica must be rebuilt first"));
        }
        let last = self.last_index();
        let lags = |id: u64, progress: &raft::Progress| {
            let is_near =
                progress.recent_active && progress.state == ProgressState::Replicate && progress.matched + LAG_MAX >= last;
            id != self.me.id && (!is_near || self.rebuild.is_requested_by(id))
        };
        if self.node.raft.prs().iter().any(|(&id, progress)| lags(id, progress)) {
            return Err(self.refused("a peer of the region to merge is unreachable or lagging"));
        }
        Ok(())
    }

    fn propose_merge(&mut self, epoch: RegionEpoch, target: Region) -> Result<(), AdminError> {
        self.check_merge(epoch, &target)?;
        let data = merge::encode_prepare(epoch, target);
        self.node.propose(Vec::new(), data).map_err(|_| self.why_dropped().into())
    }

    fn refused(&self, reason: &'static str) -> AdminError {
        AdminError::Refused {
            region: self.region_id(),
            reason,
        }
    }

    /// Whether this peer leads a region that does not stand still.
    pub(super) fn check_may_change(&self) -> Result<(), AdminError> {
        if !self.is_leader() {
            return Err(self.not_leader().into());
        }
        match self.merge.prepared {
            None => Ok(()),
            Some(_) => Err(self.refused("the region is merging")),
        }
    }

    /// What this region stands still for, and whether its target went on without it.
    pub fn merging(&self) -> Option<(&Merging, bool)> {
        self.merge
            .prepared
            .as_ref()
            .map(|prepared| (&prepared.merging, prepared.left))
    }

    /// Since when this region stands still, if it came to that since the store started.
    pub(crate) fn stands_since(&self) -> Option<MonoTime> {
        self.merge.prepared.as_ref()?.since
    }

    /// Whether the region serves anybody.
    pub(super) fn check_not_merging(&self) -> Result<(), Error> {
        match self.merge.prepared {
            None => Ok(()),
            Some(_) => Err(Error::Merging {
                region: self.region_id(),
            }),
        }
    }

    /// What a restart found.
    pub(crate) fn recall_merging(&mut self, merging: Option<Merging>) {
        self.merge.prepared = merging.map(|merging| Prepared::new(merging, None, false));
    }

    /// The target went on without this region.
    pub(crate) fn on_left(&mut self) {
        if let Some(prepared) = &mut self.merge.prepared {
            prepared.left = true;
        }
    }

    /// A step of a merge was applied here.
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
                self.size.on_grown();
                self.rebuild.lacks_source = false;
            }
            MergeStep::GivenUp => {}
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

    /// The region has another range, or another version of it: what was made or lent for the old one counts no more.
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
        match prepared.left {
            true => self.go_on(now, fx),
            false => self.ask_target(fx),
        }
    }

    /// Lets the region go on, or tells the one who can.
    fn go_on(&mut self, now: MonoTime, fx: &mut Effects) {
        let Some(prepared) = &self.merge.prepared else { return };
        if !self.is_leader() {
            let message = self.message(Kind::WentOn, prepared);
            let leader = self.leader().filter(|leader| leader.id != self.me.id);
            fx.tell
                .extend(leader.map(|leader| self.envelope(self.region.id, leader, message)));
            return;
        }
        if !self.applied_in_term() || self.is_under_way(prepared.rollback) {
            return;
        }
        let data = merge::encode_rollback(region::epoch(&self.region));
        if self.node.propose(Vec::new(), data).is_ok() {
            self.note_proposal(now, Vec::new(), None);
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

    /// Whether what this leader proposed there may still be applied.
    fn is_under_way(&self, at: LogPosition) -> bool {
        at.term == self.term() && at.index > self.applied.index
    }

    /// Asks the target to take this region over once all peers hold its log, or to give up when one of them does not come along.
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
        let is_whole = self
            .node
            .raft
            .prs()
            .iter()
            .all(|(&id, progress)| id == self.me.id || progress.matched >= at);
        let kind = if is_whole || planted::on(Bug::MergeWithoutAll) {
            Kind::Commit
        } else if prepared.ticks >= PATIENCE_ELECTIONS * u64::from(self.config.election_ticks) {
            Kind::GiveUp
        } else {
            return;
        };
        let target = &prepared.merging.target;
        let tell = |peer: &metapb::Peer| self.envelope(target.id, *peer, self.message(kind, prepared));
        fx.tell.extend(target.peers.iter().map(tell));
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
        // Asked again and again: what was proposed may not be applied yet.
        if self.is_under_way(self.merge.last_proposal) || self.check_may_change().is_err() || !self.applied_in_term() {
            return;
        }
        let Some(region) = &source.region else { return };
        let (context, data) = match kind {
            Kind::Commit if merge::commit(&self.region, epoch, region).is_ok() => {
                (merge::COMMIT_CONTEXT.to_vec(), merge::encode_commit(epoch, source))
            }
            Kind::GiveUp if merge::give_up(&self.region, epoch).is_ok() => (Vec::new(), merge::encode_give_up(epoch)),
            _ => return,
        };
        self.flush_writes(now, fx);
        if self.node.propose(context, data).is_ok() {
            self.note_proposal(now, Vec::new(), None);
            self.merge.last_proposal = self.last_position();
        }
    }

    /// The target of this region, which stands still, waits for it here. All peers have the log up to `at`, and a quorum's is not needed to
    /// know that it is committed: the target's log says so.
    pub(super) fn on_catch_up(&mut self, at: LogPosition) {
        let log = &mut self.node.raft.raft_log;
        if log.committed < at.index && log.last_index() >= at.index && log.term(at.index).is_ok_and(|term| term == at.term) {
            log.commit_to(at.index);
        }
    }
}
