//! A peer's part in a split: proposing it, reacting when it is applied, and initializing a peer that waited for it.
//! [`crate::region::split`] describes the rules.

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId};
use engine::kv::Error;
use proto::metapb::{Region, RegionEpoch};
use rand::RngExt;

use super::{Effects, Peer, Report, Start, Transition};
use crate::apply::ApplyTask;
use crate::log::{INITIAL, initial_log};
use crate::peer::log_cache::LogCache;
use crate::region::split::{self, Parts, SplitOne};
use crate::region::{self, AdminError, AdminReply};

impl Peer {
    pub(super) fn on_split(
        &mut self,
        now: MonoTime,
        epoch: RegionEpoch,
        parts: Vec<SplitOne>,
        reply: AdminReply,
        fx: &mut Effects,
    ) {
        // Propose earlier writes first, while they still match the range.
        self.flush_writes(now, fx);
        match self.propose_split(epoch, parts) {
            Ok(()) => self.track_proposal(now, Vec::new(), Some(reply)),
            Err(error) => fx.admin_results.push((reply, Err(error))),
        }
    }

    fn propose_split(&mut self, epoch: RegionEpoch, parts: Vec<SplitOne>) -> Result<(), AdminError> {
        self.check_may_change()?;
        if let Err(error) = split::split(&self.region, epoch, &parts) {
            return Err(match error {
                AdminError::Region(error) => self.with_siblings(error).into(),
                other => other,
            });
        }
        let data = split::encode(epoch, parts);
        self.node
            .propose(Vec::new(), data)
            .map_err(|_| self.dropped_proposal_error().into())
    }

    /// Adds the regions that the last split created to an `EpochNotMatch` error.
    pub(super) fn with_siblings(&self, error: Error) -> Error {
        region::with_siblings(error, &self.siblings)
    }

    /// Handles an applied split. The new regions' peers already exist on this store.
    pub(super) fn on_split_applied(&mut self, now: MonoTime, parts: Parts, fx: &mut Effects) {
        // This drops any snapshot of the old range, which would overlap data that the new regions now write.
        self.on_range(parts.region);
        let new_regions = parts.children.iter().map(|child| child.id).collect();
        fx.transitions.push(Transition::Split { new_regions });
        self.size.on_split_applied(parts.children.len() as u64 + 1);
        if self.is_leader() && !self.is_destroyed() {
            fx.campaign.extend(parts.children.iter().map(|child| RegionId(child.id)));
            // Without these reports, PD could not route the new regions' keys until their leaders are elected.
            fx.report_parts
                .extend(parts.children.iter().filter_map(|child| self.report_of_child(child)));
            self.report(now, fx);
        }
        self.siblings = Arc::new(parts.children);
        if self.is_published {
            self.publish(fx);
        }
    }

    /// Returns the heartbeat that a new region would send if its peer on this store were the leader.
    fn report_of_child(&self, child: &Region) -> Option<Report> {
        let leader = child.peers.iter().find(|peer| peer.store_id == self.me.store_id)?;
        let (bytes, keys) = self.size.estimate();
        Some(Report {
            region: child.clone(),
            leader: *leader,
            term: INITIAL.term,
            pending: Vec::new(),
            down: Vec::new(),
            bytes,
            keys,
            put_bytes: 0,
            put_keys: 0,
            since: Duration::ZERO,
        })
    }

    /// Initializes this peer with the range that a split created. Until now it could only vote. It keeps that vote, and its
    /// pending log writes precede all later ones.
    pub(super) fn on_begin(&mut self, now: MonoTime, region: Region, fx: &mut Effects) {
        assert!(
            !self.is_initialized() && self.snapshots.incoming.is_none(),
            "region {} is already initialized or is receiving a snapshot",
            region.id
        );
        let found = initial_log(&self.node.store().raft_state());
        let peer = region::peer_of(&region, self.peer_id()).copied().unwrap_or(self.me);
        let start = Start {
            peer,
            log: LogCache::new(&found, &region, Vec::new()),
            region: region.clone(),
            applied: INITIAL,
            seed: self.rng.random(),
            now,
            is_new: false,
        };
        let mut next = Peer::new(self.config.clone(), start);
        next.timers.succeed(&self.timers);
        next.support.sessions = self.support.sessions.take();
        next.fork = std::mem::take(&mut self.fork);
        next.writes = self.writes.take_for_replacement();
        let waiting = Error::RegionNotFound {
            region: self.region_id(),
        };
        self.fail_all_reads(&waiting, fx);
        *self = next;
        fx.region_changed = Some(self.region.clone());
        fx.apply.push(ApplyTask::Begin { region });
    }
}
