//! Checks Raft's safety properties on the messages between stores, including across crashes (Ongaro and Ousterhout, USENIX ATC
//! 2014, figure 3). A peer's term never decreases, a peer votes at most once per term, and a term has at most one leader.

use std::collections::BTreeMap;

use raftstore::RaftMessage;

/// A violation of a Raft safety property.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SafetyViolation {
    #[error("region {region}: peer {peer} sent a message in term {term} after one in term {before}")]
    TermDecreased { region: u64, peer: u64, term: u64, before: u64 },
    #[error("region {region}: peer {peer} voted for {first} and for {second} in term {term}")]
    VotedTwice {
        region: u64,
        peer: u64,
        term: u64,
        first: u64,
        second: u64,
    },
    #[error("region {region}: peers {first} and {second} both lead term {term}")]
    TwoLeaders {
        region: u64,
        term: u64,
        first: u64,
        second: u64,
    },
}

/// Kinds of raft messages, as the `raft` crate numbers them.
pub mod kind {
    pub const APPEND: u32 = 3;
    pub const APPEND_RESPONSE: u32 = 4;
    pub const VOTE: u32 = 6;
    pub const SNAPSHOT: u32 = 7;
    pub const HEARTBEAT: u32 = 8;
    pub const HEARTBEAT_RESPONSE: u32 = 9;
    pub const VOTE_REQUEST: u32 = 5;
    pub const TIMEOUT_NOW: u32 = 14;
}

#[derive(Default)]
pub struct Observer {
    /// The highest term seen, by region and peer.
    terms: BTreeMap<(u64, u64), u64>,
    /// The chosen candidate, by region, peer and term.
    votes: BTreeMap<(u64, u64, u64), u64>,
    /// Leader by region and term.
    leaders: BTreeMap<(u64, u64), u64>,
}

impl Observer {
    /// Checks a message as it leaves a store.
    pub fn observe(&mut self, message: &RaftMessage) -> Result<(), SafetyViolation> {
        let (Some(from), Some(to)) = (&message.from, &message.to) else {
            return Ok(());
        };
        let (region, peer, term) = (message.region_id, from.id, message.term);
        let carries_own_term = matches!(
            message.kind,
            kind::APPEND
                | kind::APPEND_RESPONSE
                | kind::VOTE
                | kind::SNAPSHOT
                | kind::HEARTBEAT
                | kind::HEARTBEAT_RESPONSE
                | kind::VOTE_REQUEST
        );
        if !carries_own_term || term == 0 {
            return Ok(());
        }
        let known = self.terms.entry((region, peer)).or_default();
        if term < *known {
            return Err(SafetyViolation::TermDecreased {
                region,
                peer,
                term,
                before: *known,
            });
        }
        *known = term;
        match message.kind {
            kind::VOTE if !message.reject => self.observe_vote(region, peer, term, to.id),
            // A candidate votes for itself.
            kind::VOTE_REQUEST => self.observe_vote(region, peer, term, peer),
            kind::APPEND | kind::HEARTBEAT | kind::SNAPSHOT => self.observe_leader(region, term, peer),
            _ => Ok(()),
        }
    }

    fn observe_vote(&mut self, region: u64, peer: u64, term: u64, candidate: u64) -> Result<(), SafetyViolation> {
        let first = *self.votes.entry((region, peer, term)).or_insert(candidate);
        if first != candidate {
            return Err(SafetyViolation::VotedTwice {
                region,
                peer,
                term,
                first,
                second: candidate,
            });
        }
        Ok(())
    }

    fn observe_leader(&mut self, region: u64, term: u64, peer: u64) -> Result<(), SafetyViolation> {
        let first = *self.leaders.entry((region, term)).or_insert(peer);
        if first != peer {
            return Err(SafetyViolation::TwoLeaders {
                region,
                term,
                first,
                second: peer,
            });
        }
        Ok(())
    }

    /// Returns the number of leaders seen in all regions and terms.
    pub fn leaders(&self) -> u64 {
        self.leaders.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::metapb::Peer;

    fn message(kind: u32, from: u64, to: u64, term: u64) -> RaftMessage {
        let peer = |id| {
            Some(Peer {
                id,
                store_id: id,
                ..Default::default()
            })
        };
        RaftMessage {
            region_id: 1,
            from: peer(from),
            to: peer(to),
            kind,
            term,
            ..Default::default()
        }
    }

    fn verdict(messages: &[(u32, u64, u64, u64)]) -> Result<(), SafetyViolation> {
        let mut observer = Observer::default();
        messages
            .iter()
            .try_for_each(|&(kind, from, to, term)| observer.observe(&message(kind, from, to, term)))
    }

    #[test]
    fn a_valid_election_passes() {
        let election = [
            (kind::VOTE_REQUEST, 1, 2, 5),
            (kind::VOTE, 2, 1, 5),
            (kind::VOTE, 2, 1, 5),
            (kind::HEARTBEAT, 1, 2, 5),
            (kind::VOTE, 2, 3, 6),
            (kind::HEARTBEAT, 3, 2, 6),
        ];
        assert_eq!(verdict(&election), Ok(()));
    }

    #[test]
    fn safety_violations_are_detected() {
        let two_votes = verdict(&[(kind::VOTE, 2, 1, 5), (kind::VOTE, 2, 3, 5)]);
        assert!(matches!(
            two_votes,
            Err(SafetyViolation::VotedTwice {
                peer: 2,
                first: 1,
                second: 3,
                ..
            })
        ));
        let own_vote = verdict(&[(kind::VOTE_REQUEST, 2, 1, 5), (kind::VOTE, 2, 3, 5)]);
        assert!(matches!(own_vote, Err(SafetyViolation::VotedTwice { .. })));
        let back = verdict(&[(kind::VOTE, 2, 1, 5), (kind::APPEND_RESPONSE, 2, 3, 4)]);
        assert!(matches!(back, Err(SafetyViolation::TermDecreased { before: 5, .. })));
        let leaders = verdict(&[(kind::HEARTBEAT, 1, 2, 5), (kind::APPEND, 3, 2, 5)]);
        assert!(matches!(leaders, Err(SafetyViolation::TwoLeaders { term: 5, .. })));
    }
}
