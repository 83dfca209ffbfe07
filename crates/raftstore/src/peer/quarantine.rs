//! Replaces a peer whose store was rolled back. [`Quarantine`] decides which peers those are.
//!
//! A quarantined peer passes no message to Raft and never campaigns, so the region treats it as down. It answers a leader's
//! heartbeat with a request to be removed. The leader proposes that, and PD then adds a peer with a new ID.
//!
//! # Why this is safe
//!
//! Raft tolerates a peer that stays down, and the replacement is an ordinary membership change. A snapshot under the old ID,
//! as in `rebuild`, would not be enough: the peer could vote twice in a term, or follow a leader that it had helped to depose.

use base::MonoTime;
use proto::metapb;
use raft::eraftpb::MessageType;

use super::{Effects, Peer};
use crate::command::{ConfKind, ConfOne};
use crate::region::quarantine::Quarantine;
use crate::{RaftMessage, region};

/// Returns a quarantined peer's response to `message`. It is a membership query that asks for its removal.
pub(crate) fn removal_request(message: &RaftMessage) -> Option<RaftMessage> {
    (message.kind == MessageType::MsgHeartbeat as u32).then(|| RaftMessage {
        region_id: message.region_id,
        from: message.to,
        to: message.from,
        epoch: message.epoch,
        asks_membership: true,
        reject: true,
        ..RaftMessage::default()
    })
}

impl Peer {
    /// Call it before the first step.
    pub(crate) fn set_quarantine(&mut self, quarantine: Quarantine) {
        self.quarantine = quarantine;
    }

    /// Returns true if the peer takes no part in Raft. A [forked](super::fork) one does not either.
    pub(super) fn is_quarantined(&self) -> bool {
        self.is_forked() || self.asks_for_removal()
    }

    pub(super) fn asks_for_removal(&self) -> bool {
        !self.is_forked() && self.quarantine.covers(self.peer_id(), region::epoch(&self.region))
    }

    pub(super) fn on_message_in_quarantine(&self, message: &RaftMessage, fx: &mut Effects) {
        self.maybe_reject_snapshot(message, fx);
        fx.send.extend(removal_request(message));
    }

    /// Proposes the removal of a quarantined peer. If that fails, the next heartbeat causes another request.
    pub(super) fn on_removal_request(&mut self, now: MonoTime, from: metapb::Peer, fx: &mut Effects) {
        let listed = region::peer_of(&self.region, base::PeerId(from.id)).copied();
        let must_wait = self.node.raft.has_pending_conf() || self.has_forked_peer(now);
        if !self.is_leader() || listed.is_none() || from.id == self.me.id || must_wait {
            return;
        }
        let removal = ConfOne {
            kind: ConfKind::Remove as i32,
            peer: listed,
        };
        self.on_conf_change(now, region::epoch(&self.region), vec![removal], Box::new(drop), fx);
    }
}
