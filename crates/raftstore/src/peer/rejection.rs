//! Protects a leader from append rejections that arrive out of order.
//!
//! `raft` 0.7 trusts a rejection even if the follower has since acknowledged later entries. It then moves the follower's next
//! index below its match index, and resends entries or sends a snapshot that the follower does not need.

use raft::eraftpb::{Message, MessageType};

use super::Peer;

impl Peer {
    /// Raises a rejection's hint to the follower's match index. Returns false if the message is stale and must be dropped.
    pub(super) fn correct_rejection(&self, message: &mut Message) -> bool {
        let is_rejection = message.msg_type == MessageType::MsgAppendResponse && message.reject;
        if !is_rejection || !self.is_leader() || message.term != self.term() {
            return true;
        }
        let Some(progress) = self.node.raft.prs().get(message.from) else {
            return true;
        };
        if progress.matched == 0 {
            return true;
        }
        if message.index <= progress.matched {
            return false;
        }
        if message.log_term > 0 {
            // The crate would do this search after our correction, and could lower the hint again.
            let log = &self.node.raft.raft_log;
            message.reject_hint = log.find_conflict_by_term(message.reject_hint, message.log_term).0;
            message.log_term = 0;
        }
        message.reject_hint = message.reject_hint.max(progress.matched);
        true
    }
}
