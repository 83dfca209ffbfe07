//! Turns writes and administrative requests into Raft entries.

use std::collections::VecDeque;
use std::time::Duration;

use base::MonoTime;
use engine::frame;
use engine::kv::{Context, Error, Modify, Reply, feed_state};
use proto::ferrite_raft::{Ingest, Stamp};
use proto::metapb::RegionEpoch;

use super::{Effects, Peer};
use crate::command::{self, ConfOne};
use crate::region::{self, AdminError, AdminReply};

/// The requests that wait for a log entry to commit.
#[derive(Default)]
pub(super) struct Proposals {
    /// Writes that have not been proposed yet.
    pub batch: Batch,
    /// Proposed entries, in log order.
    pub pending: VecDeque<Proposal>,
    /// How long the last entry took from proposal to commit.
    pub commit_time: Duration,
    /// The last proposed entry that is not [ordinary](Proposal::is_ordinary).
    last_admin_index: u64,
    compressor: frame::Compressor,
}

impl Proposals {
    pub fn is_empty(&self) -> bool {
        self.batch.is_empty() && self.pending.is_empty()
    }

    /// Records that the log is synced up to `index`.
    pub fn on_synced(&mut self, now: MonoTime, index: u64) {
        let unsynced = self.pending.iter_mut().rev().take_while(|proposal| proposal.synced.is_none());
        for proposal in unsynced.filter(|proposal| proposal.index <= index) {
            proposal.synced = Some(now);
        }
    }
}

/// A proposed entry and the callers that wait for it.
pub(super) struct Proposal {
    pub index: u64,
    pub term: u64,
    /// When it was proposed. Its commit extends the lease from this time.
    pub asked: MonoTime,
    /// When this peer learned that the entry is in its own synced log.
    pub synced: Option<MonoTime>,
    /// The entry only puts and deletes keys.
    pub is_ordinary: bool,
    pub replies: Vec<Reply<()>>,
    pub admin: Option<AdminReply>,
}

/// Writes that will share an entry. They were checked under one epoch, one leadership and the same fences.
#[derive(Default)]
pub(super) struct Batch {
    changes: Vec<Modify>,
    stamps: Vec<Stamp>,
    replies: Vec<Reply<()>>,
    bytes: usize,
    epoch: RegionEpoch,
    term: u64,
    checked_fences: u32,
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    pub fn into_replies(self) -> Vec<Reply<()>> {
        self.replies
    }
}

/// The size limit of a write batch. A larger batch would delay its first write for the sake of its last.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// The next entry waits for the previous one to commit only if commits take less than this.
const FAST_COMMIT: Duration = Duration::from_millis(4);

impl Peer {
    pub(super) fn on_write(
        &mut self,
        now: MonoTime,
        ctx: Context,
        changes: Vec<Modify>,
        deadline: MonoTime,
        reply: Reply<()>,
        fx: &mut Effects,
    ) {
        let bytes = match self.check_write(now, &ctx, &changes, deadline) {
            Ok(bytes) => bytes,
            Err(error) => return fx.write_results.push((reply, Err(error))),
        };
        let under = (region::epoch(&self.region), self.term());
        // Range deletions get their own entry, so that they can be routed to the bulk apply threads. They also divide an
        // entry over several engine batches, and feeds could not tell from the applied index which of those a snapshot has.
        let is_alone = deletes_range(&changes);
        if is_alone
            || self.proposals.batch.bytes + bytes > BATCH_BYTES_MAX
            || (self.proposals.batch.epoch, self.proposals.batch.term) != under
            || self.proposals.batch.checked_fences != ctx.checked_fences
        {
            self.flush_writes(now, fx);
        }
        (self.proposals.batch.epoch, self.proposals.batch.term) = under;
        self.proposals.batch.checked_fences = ctx.checked_fences;
        self.proposals.batch.bytes += bytes;
        let first = self.proposals.batch.changes.len();
        let stamp = command::stamp_of(first..first + changes.len(), ctx.stamp);
        self.proposals.batch.stamps.extend(stamp);
        if first == 0 {
            self.proposals.batch.changes = changes;
        } else {
            self.proposals.batch.changes.extend(changes);
        }
        self.proposals.batch.replies.push(reply);
        if is_alone {
            self.flush_writes(now, fx);
        }
    }

    pub(super) fn on_ingest(&mut self, now: MonoTime, ctx: &Context, ingest: Ingest, reply: Reply<()>, fx: &mut Effects) {
        self.flush_writes(now, fx);
        let proposed = self.check_leader(ctx).and_then(|()| {
            // Replicas delete the files of earlier terms.
            if ingest.term != self.term() {
                return Err(Error::StaleCommand);
            }
            let (context, data) = (command::RANGE_CONTEXT.to_vec(), command::encode_ingest(ctx, ingest));
            self.node.propose(context, data).map_err(|_| self.dropped_proposal_error())
        });
        match proposed {
            Ok(()) => self.track_proposal(now, vec![reply], None),
            Err(error) => fx.write_results.push((reply, Err(error))),
        }
    }

    pub(super) fn on_feed_state(
        &mut self,
        now: MonoTime,
        ctx: &Context,
        change: feed_state::Change,
        reply: Reply<()>,
        fx: &mut Effects,
    ) {
        self.flush_writes(now, fx);
        let proposed = self.check_leader(ctx).and_then(|()| {
            let data = command::encode_feed_state(ctx.epoch, change, ctx.stamp);
            self.node.propose(Vec::new(), data).map_err(|_| self.dropped_proposal_error())
        });
        match proposed {
            Ok(()) => self.track_proposal(now, vec![reply], None),
            Err(error) => fx.write_results.push((reply, Err(error))),
        }
    }

    fn check_write(&self, now: MonoTime, ctx: &Context, changes: &[Modify], deadline: MonoTime) -> Result<usize, Error> {
        self.check_leader(ctx)?;
        region::check_changes(&self.region, changes)?;
        if now >= deadline {
            return Err(Error::Deadline);
        }
        let bytes = changes.iter().map(command::weight).sum::<usize>();
        let limit = self.config.entry_max.0;
        if bytes as u64 > limit {
            return Err(Error::EntryTooLarge {
                region: self.region_id(),
                size: bytes as u64,
                limit,
            });
        }
        Ok(bytes)
    }

    /// Checks that this peer is the leader and that the request's context matches the region.
    pub(super) fn check_leader(&self, ctx: &Context) -> Result<(), Error> {
        if !self.is_leader() {
            return Err(self.not_leader());
        }
        self.check_not_merging()?;
        // A request that is more than one term behind was meant for a much earlier leader.
        if ctx.term > 0 && self.term() > ctx.term + 1 {
            return Err(Error::StaleCommand);
        }
        region::check_context(&self.region, self.peer_id(), ctx).map_err(|error| self.with_siblings(error))
    }

    /// Proposes the write batch unless the previous entry is still in flight. Writes that arrive during the wait share one entry,
    /// one message per follower and one sync.
    pub(super) fn maybe_flush_writes(&mut self, now: MonoTime, fx: &mut Effects) {
        // An entry that is applied ahead of the log counts as persisted.
        let is_durable = self.node.raft.raft_log.persisted >= self.node.store().last().index;
        if (is_durable && !self.is_about_to_commit(now)) || !self.is_leader() {
            self.flush_writes(now, fx);
        }
    }

    /// Returns true if the next entry should wait for the previous one to commit, not only for the leader's sync.
    ///
    /// That is the case if the region is busy (the previous entry has several writes) and commits are fast. Followers would queue
    /// the new entry behind the previous one anyway, and an entry costs three stores more than a dozen writes in it do. With few
    /// writes or distant followers, entries are pipelined. There is no timer: if the commit is late, the region's next event ends
    /// the wait, at the latest the next tick.
    fn is_about_to_commit(&self, now: MonoTime) -> bool {
        self.proposals.pending.back().is_some_and(|last| {
            let is_open = last.index > self.node.raft.raft_log.committed;
            is_open && last.replies.len() > 1 && self.proposals.commit_time.max(now.since(last.asked)) < FAST_COMMIT
        })
    }

    /// Proposes the write batch as one entry.
    pub(super) fn flush_writes(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.proposals.batch.is_empty() {
            return;
        }
        let Batch {
            changes,
            stamps,
            replies,
            epoch,
            term,
            checked_fences,
            ..
        } = std::mem::take(&mut self.proposals.batch);
        // The leadership under which the writes were checked may have ended. The crate would forward them to the new leader.
        if !self.is_leader() || self.term() != term {
            let error = self.not_leader();
            fx.write_results
                .extend(replies.into_iter().map(|reply| (reply, Err(error.clone()))));
            return;
        }
        let is_ordinary = !deletes_range(&changes);
        let context = command::context_of(&changes);
        let mut data = command::encode_stamped_changes(epoch, changes, stamps, checked_fences);
        if is_ordinary {
            data = self.proposals.compressor.compress(&data).unwrap_or(data);
        }
        match self.node.propose(context, data) {
            Ok(()) => self.track(now, is_ordinary, replies, None),
            Err(_) => {
                let error = self.dropped_proposal_error();
                fx.write_results
                    .extend(replies.into_iter().map(|reply| (reply, Err(error.clone()))));
            }
        }
    }

    /// Suppresses the commit broadcast, unless an entry that is not ordinary waits for its commit. Call it before anything that
    /// may commit. Followers learn the commit index from the next append or heartbeat, and ask for it if a read needs it sooner.
    /// Separate broadcasts and their responses would be half of a write's messages.
    pub(super) fn defer_commit_broadcast(&mut self) {
        let can_wait = self.proposals.last_admin_index <= self.committed_index();
        self.node.skip_bcast_commit(can_wait);
    }

    /// Returns the error for a proposal that the crate dropped. It was not appended, so a retry is safe.
    pub(super) fn dropped_proposal_error(&self) -> Error {
        if !self.is_leader() {
            self.not_leader()
        } else if self.node.raft.lead_transferee.is_some() {
            Error::NotLeader {
                region: self.region_id(),
                leader: None,
            }
        } else {
            Error::Busy {
                reason: "too many bytes are waiting for a quorum",
            }
        }
    }

    /// Tracks the entry that was just proposed. It waits for this peer's sync, and its commit is broadcast at once.
    pub(super) fn track_proposal(&mut self, now: MonoTime, replies: Vec<Reply<()>>, admin: Option<AdminReply>) {
        self.track(now, false, replies, admin);
    }

    fn track(&mut self, now: MonoTime, is_ordinary: bool, replies: Vec<Reply<()>>, admin: Option<AdminReply>) {
        let index = self.node.raft.raft_log.last_index();
        if !is_ordinary {
            self.proposals.last_admin_index = index;
        }
        self.proposals.pending.push_back(Proposal {
            index,
            term: self.term(),
            asked: now,
            synced: None,
            is_ordinary,
            replies,
            admin,
        });
    }

    pub(super) fn on_conf_change(
        &mut self,
        now: MonoTime,
        epoch: RegionEpoch,
        changes: Vec<ConfOne>,
        reply: AdminReply,
        fx: &mut Effects,
    ) {
        // Writes that arrived earlier precede the change.
        self.flush_writes(now, fx);
        match self.propose_conf_change(now, epoch, changes) {
            Ok(()) => self.track_proposal(now, Vec::new(), Some(reply)),
            Err(error) => {
                self.retry_operator_soon();
                fx.admin_results.push((reply, Err(error)));
            }
        }
    }

    fn propose_conf_change(&mut self, now: MonoTime, epoch: RegionEpoch, changes: Vec<ConfOne>) -> Result<(), AdminError> {
        let rejected = |reason| AdminError::Rejected {
            region: self.region_id(),
            reason,
        };
        self.check_may_change()?;
        if !self.applied_in_term() || self.node.raft.has_pending_conf() {
            return Err(rejected("another membership change may be in progress"));
        }
        let after = command::apply_conf_change(&self.region, epoch, &changes)?;
        if self.removes_last_good_replica(now, &after) {
            return Err(rejected("the remaining replicas must be rebuilt first"));
        }
        let (context, raft) = command::encode_conf_change(epoch, changes);
        self.node
            .propose_conf_change(context, raft)
            .map_err(|_| self.dropped_proposal_error().into())
    }

    pub(super) fn on_digest(&mut self, now: MonoTime, wanted: crate::data::digest::Request, reply: AdminReply, fx: &mut Effects) {
        self.flush_writes(now, fx);
        let proposed = self.check_may_change().and_then(|()| {
            let data = command::encode_digest(wanted);
            self.node
                .propose(Vec::new(), data)
                .map_err(|_| self.dropped_proposal_error().into())
        });
        match proposed {
            Ok(()) => self.track_proposal(now, Vec::new(), Some(reply)),
            Err(error) => fx.admin_results.push((reply, Err(error))),
        }
    }
}

fn deletes_range(changes: &[Modify]) -> bool {
    changes.iter().any(|change| matches!(change, Modify::DeleteRange { .. }))
}
