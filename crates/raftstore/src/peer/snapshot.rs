//! Raft snapshots: a follower admits the one it receives, and a leader generates one for a follower that needs it.

use std::collections::BTreeSet;

use base::PeerId;
use bytes::Bytes;
use proto::metapb;
use raft::eraftpb;

use super::{Effects, Peer, Transition};
use crate::snapshot::Generated;
use crate::storage::LogPosition;
use crate::{RaftMessage, region};

/// A raft snapshot is kept for the peer that needs it for so many election timeouts.
const UNSENT_ELECTIONS: u64 = 3;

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
    /// Followers that were sent a snapshot and have not caught up yet.
    pub catching_up: BTreeSet<u64>,
}

/// A received snapshot that has not been passed to the applier yet.
pub(super) struct Incoming {
    pub position: LogPosition,
    pub region: metapb::Region,
    /// The number of the write that resets the log. The snapshot is installed when that write is durable.
    pub ready: Option<u64>,
}

impl Peer {
    /// Whether a raft snapshot took the place of the log, but not of the data yet. Meanwhile the crate must not campaign: it would
    /// look for entries between the two.
    pub(super) fn is_installing(&self) -> bool {
        self.snapshots.is_replacing || self.applied.index < self.node.store().truncated().index
    }

    /// Takes in a raft snapshot's message if it fits; its file is on this store already.
    pub(super) fn admit_snapshot(&mut self, message: &mut RaftMessage) -> bool {
        let Some(meta) = message.snapshot.as_mut() else { return false };
        let Some(mut region) = meta.region.take() else { return false };
        // Keys of a message hold on to all of it.
        for key in [&mut region.start_key, &mut region.end_key] {
            *key = Bytes::copy_from_slice(key);
        }
        let is_member = region::peer_of(&region, self.peer_id()).is_some();
        // One is on its way into place, or raft has just taken it.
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

    /// One that came will not be put in place. Another that is about to be keeps its range, and its file, which may be the same.
    pub(super) fn refuse_snapshot(&self, position: LogPosition, fx: &mut Effects) {
        let kept = match &self.snapshots.incoming {
            Some(incoming) => Some(incoming.position),
            None => self.is_installing().then(|| self.node.store().truncated()),
        };
        fx.snapshot_refused |= kept.is_none();
        if kept != Some(position) {
            fx.snapshots_unwanted.push(position);
        }
    }

    /// Forgets a raft snapshot that was admitted if raft does not take it, as one of an older term; whether it did.
    pub(super) fn forget_unwanted_snapshot(&mut self) -> bool {
        let is_taken = self.node.raft.raft_log.unstable.snapshot.is_some();
        let unwanted = self
            .snapshots
            .incoming
            .take_if(|incoming| incoming.ready.is_none() && !is_taken);
        unwanted.is_some()
    }

    pub(super) fn on_generated(&mut self, generated: Option<Generated>) {
        self.snapshots.is_generating = false;
        // A snapshot of another membership may not list the peer that needs it, which then refuses it for ever.
        let is_current = |generated: &Generated| region::epoch(&generated.region) == region::epoch(&self.region);
        // Nor does one tell that the region stands still.
        let Some(generated) = generated.filter(|generated| is_current(generated) && self.merge.prepared.is_none()) else {
            return;
        };
        let mut snapshot = eraftpb::Snapshot::default();
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = (generated.key.position.index, generated.key.position.term);
        meta.set_conf_state(region::conf_state(&generated.region));
        self.node.mut_store().put_snapshot(snapshot);
        (self.snapshots.generated, self.snapshots.generated_tick) = (Some(generated), self.ticks);
        // Peers that waited for it are asked again with the next heartbeat's answer.
    }

    /// The raft snapshot at hand is not to be sent any more; raft asks for another one when it needs it.
    pub(super) fn drop_generated(&mut self) {
        self.snapshots.generated = None;
        self.node.mut_store().drop_snapshot();
    }

    pub(super) fn on_snapshot_sent(&mut self, to: PeerId, ok: bool, fx: &mut Effects) {
        let to_store = self.store_of(to.0);
        fx.transitions.push(Transition::SnapshotSent { to_store, ok });
        let status = match ok {
            true => raft::SnapshotStatus::Finish,
            false => raft::SnapshotStatus::Failure,
        };
        self.node.report_snapshot(to.0, status);
        self.on_rebuild_sent(to.0, ok);
        self.drop_generated();
    }

    /// Nobody may ever come for it, as when the peer that needed it is away, and the engine keeps all that it holds.
    pub(super) fn tick_generated(&mut self) {
        let patience = UNSENT_ELECTIONS * u64::from(self.config.election_ticks);
        if self.snapshots.generated.is_some() && self.ticks >= self.snapshots.generated_tick + patience {
            self.drop_generated();
        }
    }
}
