//! A peer's part in online unsafe recovery, after its region has lost a majority of its voters. See [`crate::unsafe_recovery`].

use std::sync::Arc;

use base::MonoTime;
use engine::kv::Error;
use proto::metapb::{Region, RegionEpoch};
use raft::eraftpb::HardState;
use raft::{GetEntriesContext, INVALID_ID};

use super::{Effects, Lifecycle, Peer, Start};
use crate::apply::ApplyTask;
use crate::command::membership;
use crate::log::{Found, RaftWrite};
use crate::peer::log_cache::LogCache;
use crate::region::recovery::{self, RAISE, RecoveryStep};
use crate::region::{self, AdminError, AdminReply};

impl Peer {
    pub(super) fn on_unsafe_recovery(&mut self, order: RecoveryStep, reply: AdminReply, fx: &mut Effects) {
        let done = match order {
            RecoveryStep::ApplyLog => self.check_recovery().and_then(|()| self.commit_all()).map(|()| None),
            RecoveryStep::OnlyVoter { above, rolls_back } => self
                .check_recovery()
                .and_then(|()| self.only_voter(above, rolls_back))
                .map(Some),
            RecoveryStep::Stop => {
                self.fork.guard.stop(&mut self.node.raft);
                self.save_fork(fx);
                Ok(None)
            }
            RecoveryStep::Discard if self.fork.guard.lineage().is_stopped => {
                self.destroy(fx);
                Ok(None)
            }
            RecoveryStep::Discard => self.reject_recovery("this store's replica has not stopped"),
        };
        match done {
            Ok(None) => fx.admin_results.push((reply, Ok(()))),
            Ok(Some(region)) => {
                self.lifecycle = Lifecycle::Recovering(reply);
                fx.apply.push(ApplyTask::OnlyVoter { region });
            }
            Err(error) => fx.admin_results.push((reply, Err(error))),
        }
    }

    fn reject_recovery<T>(&self, reason: &'static str) -> Result<T, AdminError> {
        let region = self.region_id();
        Err(AdminError::Rejected { region, reason })
    }

    /// Checks that the region has no leader, and that no work is in flight that could race with the recovery.
    fn check_recovery(&self) -> Result<(), AdminError> {
        if self.is_leader() || self.node.raft.leader_id != INVALID_ID {
            return self.reject_recovery("the region has a leader, as far as this store knows");
        }
        if !self.is_initialized() || self.is_installing() || self.snapshots.incoming.is_some() {
            return self.reject_recovery("this store's replica is waiting for a raft snapshot");
        }
        if matches!(self.lifecycle, Lifecycle::Recovering(_)) || !self.writes.pending.is_empty() {
            return self.reject_recovery("a write is in progress: try again");
        }
        Ok(())
    }

    /// Marks the whole log as committed.
    fn commit_all(&mut self) -> Result<(), AdminError> {
        let me = self.me.id;
        let log = &mut self.node.raft.raft_log;
        let tail = log.entries(self.applied.index + 1, None, GetEntriesContext::empty(false));
        if tail.is_ok_and(|tail| tail.iter().any(|entry| membership::removes(entry, me))) {
            return self.reject_recovery("its log removes this store's peer: use another replica");
        }
        log.commit_to(log.last_index());
        Ok(())
    }

    /// Returns the region with this peer as its only voter.
    fn only_voter(&self, above: RegionEpoch, rolls_back: bool) -> Result<Region, AdminError> {
        if self.applied.index != self.last_index() {
            return self.reject_recovery("its log is not applied yet: try again");
        }
        if self.merge.prepared.is_some() && !rolls_back {
            return self.reject_recovery("it is merging: recover its target region first");
        }
        match region::peer_of(&self.region, self.peer_id()) {
            Some(me) => Ok(recovery::only_voter(&self.region, me, self.quarantine.release(above))),
            None => self.reject_recovery("it does not list this store's peer"),
        }
    }

    /// Restarts the peer with its current log in a much higher term, after the applier has made it the only voter.
    pub(super) fn restart_as_only_voter(&mut self, now: MonoTime, region: Region, fx: &mut Effects) {
        let nothing = LogCache::new(&Found::default(), &Region::default(), Vec::new());
        let mut log = std::mem::replace(self.node.mut_store(), nothing);
        log.set_hard_state(HardState {
            term: log.hard_state().term + RAISE,
            vote: INVALID_ID,
            commit: self.applied.index,
            ..HardState::default()
        });
        log.set_conf_state(region::conf_state(&region));
        log.drop_snapshot();
        let state = log.raft_state();
        let start = Start {
            peer: region::peer_of(&region, self.peer_id()).copied().unwrap_or(self.me),
            log,
            region,
            applied: self.applied,
            seed: rand::RngExt::random(&mut self.rng),
            now,
            is_new: false,
        };
        let mut next = Peer::new(self.config.clone(), start);
        self.support.end_sessions();
        next.support.sessions = self.support.sessions.take();
        next.fork.guard = std::mem::take(&mut self.fork.guard);
        let number = self.writes.reserve();
        next.writes = self.writes.take_for_replacement();
        (next.compaction.log_bytes, next.size) = (self.compaction.log_bytes, std::mem::take(&mut self.size));
        self.fail_all_requests(Error::Deadline, fx);
        if let Lifecycle::Recovering(reply) = std::mem::replace(self, next).lifecycle {
            fx.admin_results.push((reply, Ok(())));
        }
        fx.region_changed = Some(Arc::clone(&self.region));
        let write = RaftWrite {
            region: self.region_id(),
            ready: number,
            state: Some(state),
            sync: true,
            ..RaftWrite::default()
        };
        self.submit_write(write, fx);
        if self.is_forked() {
            self.fork.guard.release();
            self.save_fork(fx);
        }
        self.on_campaign();
    }
}
