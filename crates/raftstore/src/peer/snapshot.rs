//! Raft snapshots: a follower admits the one it receives, and a leader generates one for a follower whose turn it is
//! ([`super::lag`]).

use std::collections::BTreeMap;

use base::{MonoTime, PeerId};
use bytes::Bytes;
use proto::metapb;
use raft::{INVALID_INDEX, ProgressState, eraftpb};

use super::lag::UNSENT_ELECTIONS;
use super::{Effects, Peer, Transition};
use crate::log::LogPosition;
use crate::snapshot::Generated;
use crate::{RaftMessage, region};

#[derive(Default)]
pub(super) struct Snapshots {
    pub incoming: Option<Incoming>,
    /// A snapshot has replaced the log, but not the data yet. The indexes do not show this if it rebuilds an idle replica.
    pub is_replacing: bool,
    /// The applier is generating a snapshot.
    pub is_generating: bool,
    /// The snapshot that is ready to send.
    pub generated: Option<Generated>,
    /// The tick at which `generated` became ready.
    generated_tick: u64,
    /// The tick at which the offer to each follower expires, unless its snapshot has left by then.
    offers: BTreeMap<u64, u64>,
}

/// A received snapshot that has not been passed to the applier yet.
pub(super) struct Incoming {
    pub position: LogPosition,
    pub region: metapb::Region,
    /// The number of the write that resets the log. The snapshot is installed when that write is durable.
    pub ready: Option<u64>,
}

impl Peer {
    /// Returns true if a snapshot has replaced the log but not the data yet. The crate must not campaign in this state, because
    /// it would read the missing entries after the applied index.
    pub(super) fn is_installing(&self) -> bool {
        self.snapshots.is_replacing || self.applied.index < self.node.store().truncated().index
    }

    /// Accepts a snapshot message if the peer can use it. The snapshot's file is already on this store.
    pub(super) fn admit_snapshot(&mut self, message: &mut RaftMessage) -> bool {
        let Some(meta) = message.snapshot.as_mut() else { return false };
        let Some(mut region) = meta.region.take() else { return false };
        // Copy the keys, because slices would keep the whole message in memory.
        for key in [&mut region.start_key, &mut region.end_key] {
            *key = Bytes::copy_from_slice(key);
        }
        let is_member = region::peer_of(&region, self.peer_id()).is_some();
        // Another snapshot is being installed, or Raft has just accepted one.
        let is_taken = self.node.raft.raft_log.unstable.snapshot.is_some();
        let installing = is_taken
            || self
                .snapshots
                .incoming
                .as_ref()
                .is_some_and(|incoming| incoming.ready.is_some());
        let position = LogPosition {
            index: meta.index,
            term: meta.term,
        };
        let is_needed = position.index > self.applied.index || self.is_rebuilt_by(position);
        if region.id != self.region.id || !is_member || installing || !is_needed {
            return false;
        }
        self.snapshots.incoming = Some(Incoming {
            position,
            region,
            ready: None,
        });
        true
    }

    /// Rejects a received snapshot. If another one is being installed, that one keeps its range and its file, which may be the
    /// same.
    pub(super) fn reject_snapshot(&self, position: LogPosition, fx: &mut Effects) {
        let kept = match &self.snapshots.incoming {
            Some(incoming) => Some(incoming.position),
            None => self.is_installing().then(|| self.node.store().truncated()),
        };
        fx.snapshot_rejected |= kept.is_none();
        if kept != Some(position) {
            fx.snapshots_unwanted.push(position);
        }
    }

    /// Drops an admitted snapshot that Raft did not accept, such as one from an older term. Returns true if there was one.
    pub(super) fn forget_unwanted_snapshot(&mut self) -> bool {
        let is_taken = self.node.raft.raft_log.unstable.snapshot.is_some();
        let unwanted = self
            .snapshots
            .incoming
            .take_if(|incoming| incoming.ready.is_none() && !is_taken);
        unwanted.is_some()
    }

    /// Sends a lagging follower a snapshot, although the log may still have the entries that it lacks.
    pub(super) fn on_offer_snapshot(&mut self, to: PeerId) {
        if !self.can_serve_rebuild() {
            return;
        }
        let (applied, expiry_tick) = (self.applied.index, self.ticks + self.unsent_ticks_max());
        let Some(progress) = self.node.raft.mut_prs().get_mut(to.0) else {
            return;
        };
        let is_requested = progress.state == ProgressState::Snapshot || progress.pending_request_snapshot != INVALID_INDEX;
        if progress.matched < applied && !is_requested {
            progress.pending_request_snapshot = applied;
            self.snapshots.offers.insert(to.0, expiry_tick);
        }
    }

    pub(super) fn on_generated(&mut self, generated: Option<Generated>) {
        self.snapshots.is_generating = false;
        // A snapshot with an older membership may not list the receiver, which would reject it every time.
        let epoch = match self.merge.prepared {
            Some(_) => region::epoch(&region::merge::unprepared(&self.region)),
            None => region::epoch(&self.region),
        };
        let Some(generated) = generated.filter(|generated| region::epoch(&generated.region) == epoch) else {
            return;
        };
        let mut snapshot = eraftpb::Snapshot::default();
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = (generated.key.position.index, generated.key.position.term);
        meta.set_conf_state(region::conf_state(&generated.region));
        self.node.mut_store().put_snapshot(snapshot);
        (self.snapshots.generated, self.snapshots.generated_tick) = (Some(generated), self.ticks);
        self.send_generated();
    }

    /// Sends the heartbeat that creates a new learner's peer. A move holds one of PD's few slots, so no step of it waits for a tick.
    pub(super) fn maybe_contact_new_learners(&mut self) {
        if self.has_new_learner() {
            self.node.ping();
        }
    }

    /// Reports at once if a learner has caught up since the last report, because PD waits for that to promote it.
    pub(super) fn maybe_report_caught_up(&mut self, now: MonoTime, fx: &mut Effects) {
        let learners = self.node.raft.prs().conf().learners();
        let has_caught_up = |id: u64| learners.contains(&id) && self.unhealthy(now).all(|still| still.peer != id);
        if self.is_leader() && !self.is_destroyed() && self.reporting.unhealthy.iter().any(|was| has_caught_up(was.peer)) {
            self.report(now, fx);
        }
    }

    /// Returns true if a learner has acknowledged nothing to this leader.
    fn has_new_learner(&self) -> bool {
        let followers = self.node.raft.prs();
        let is_new = |progress: &raft::Progress| progress.matched == 0 && progress.pending_request_snapshot == INVALID_INDEX;
        let mut learners = followers.conf().learners().iter();
        learners.any(|id| followers.get(*id).is_some_and(is_new))
    }

    /// Drops the generated snapshot. Raft requests a new one when it needs it.
    pub(super) fn drop_generated(&mut self) {
        self.snapshots.generated = None;
        self.node.mut_store().drop_snapshot();
    }

    pub(super) fn on_snapshot_sent(&mut self, to: PeerId, ok: bool, fx: &mut Effects) {
        // Most offers are rejected, for as long as the follower lacks space.
        let is_offer = self.snapshots.offers.remove(&to.0).is_some();
        if ok || !is_offer {
            let to_store = self.store_of(to.0);
            fx.transitions.push(Transition::SnapshotSent { to_store, ok });
        }
        self.end_sending(to.0, ok, !is_offer);
        let status = if ok {
            raft::SnapshotStatus::Finish
        } else {
            raft::SnapshotStatus::Failure
        };
        self.node.report_snapshot(to.0, status);
        self.on_rebuild_sent(to.0, ok);
        if self.node.store().receivers.is_empty() {
            self.drop_generated();
        }
    }

    /// Drops a snapshot that was not sent in time, for example because its receiver is down. It pins data in the engine.
    /// Also ends the offers that have expired.
    pub(super) fn tick_generated(&mut self) {
        if self.snapshots.generated.is_some() && self.ticks >= self.snapshots.generated_tick + self.unsent_ticks_max() {
            self.drop_generated();
        }
        // Raft sends a follower no entries while an offer is pending, so one whose snapshot cannot be generated must end.
        let ticks = self.ticks;
        for (follower, _) in self.snapshots.offers.extract_if(.., |_, expiry_tick| *expiry_tick <= ticks) {
            if let Some(progress) = self.node.raft.mut_prs().get_mut(follower) {
                progress.pending_request_snapshot = INVALID_INDEX;
            }
        }
    }

    fn unsent_ticks_max(&self) -> u64 {
        UNSENT_ELECTIONS * u64::from(self.config.election_ticks)
    }
}
