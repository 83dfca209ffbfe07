//! Keeps a member whose directory is a copy from helping to elect a leader that lacks committed entries.
//!
//! The copy may have forgotten entries and votes. Every committed entry is on some other member too, and every term in which it has
//! voted is known to the candidate. So the latest log and term of all members are a floor for what it once had.

use super::*;

/// The default restricts nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VoteFloor {
    /// The member votes only in later terms.
    pub term: u64,
    /// It votes only for a log that reaches this entry.
    pub log_end: LogPosition,
}

impl VoteFloor {
    /// Returns the higher term and the later log of both.
    pub fn max(self, other: VoteFloor) -> VoteFloor {
        VoteFloor {
            term: self.term.max(other.term),
            log_end: if other.is_reached_by(self.log_end) {
                self.log_end
            } else {
                other.log_end
            },
        }
    }

    pub fn is_reached_by(self, log_end: LogPosition) -> bool {
        (log_end.term, log_end.index) >= (self.log_end.term, self.log_end.index)
    }
}

impl Group {
    /// Call it before the first step.
    pub fn with_vote_floor(mut self, floor: VoteFloor) -> Group {
        if self.term() < floor.term {
            self.node.raft.become_follower(floor.term, INVALID_ID);
        }
        self.vote_floor = floor;
        self
    }

    /// Returns this member's term and the end of its log.
    pub fn progress(&self) -> VoteFloor {
        let (index, term) = (self.last_index(), self.node.raft.raft_log.last_term());
        VoteFloor {
            term: self.term(),
            log_end: LogPosition { index, term },
        }
    }

    /// Returns true for a request for votes that this member must neither grant nor send.
    pub(super) fn is_below_vote_floor(&self, message: &eraftpb::Message) -> bool {
        let (index, term) = (message.index, message.log_term);
        message::is_vote_request(message.msg_type as u32)
            && (message.term <= self.vote_floor.term || !self.vote_floor.is_reached_by(LogPosition { index, term }))
    }
}
