//! A peer keeps what it has committed, whatever the other side of a fork sends.

use raft::eraftpb::MessageType::{self, MsgAppend, MsgSnapshot};

use super::*;
use crate::log::lineage::{Branch, TermStart};

/// A message of the leader of `term`, whose first entry follows the one with index and term `after`.
fn from_leader(kind: MessageType, term: u64, after: u64, fill: impl FnOnce(&mut RaftMessage)) -> Event {
    let start = TermStart {
        term,
        index: after + 1,
        previous_term: after,
        leader_run: 99,
    };
    from_peer(3, kind, term, |message| {
        message.branch = Some(Box::new(Branch {
            last_index: u64::MAX,
            last_term: term,
            commit: after + 1,
            starts: vec![start],
        }));
        fill(message);
    })
}

#[test]
fn a_contradicted_peer_stops_until_a_later_leader_has_its_entries() {
    let without_branch = from_peer(3, MsgAppend, 7, |message| (message.index, message.log_term) = (6, 7));
    let with_branch =
        [(MsgHeartbeat, 6), (MsgHeartbeat, 7), (MsgSnapshot, 7)].map(|(kind, term)| from_leader(kind, term, 5, |_| ()));
    for contradiction in with_branch.into_iter().chain([without_branch]) {
        let mut peer = lead_three_of_seed(1);
        let fx = peer.step(START, [contradiction]);
        assert!(fx.writes[0].lineage.as_ref().is_some_and(|saved| saved.contradicted_in > 0));
        assert!(fx.send.iter().all(|notice| notice.is_forked && !notice.reject));
        let _ = peer.step(START, [Event::Campaign, from_leader(MsgHeartbeat, 8, 5, |_| ())]);
        assert_eq!((peer.is_forked(), peer.term(), peer.leader()), (true, 6, None));
        let _ = peer.step(START, [from_leader(MsgHeartbeat, 9, 6, |_| ())]);
        assert_eq!((peer.is_forked(), peer.term()), (false, 9));
    }
}

#[test]
fn only_a_removal_in_the_same_history_destroys_a_peer() {
    for (after, is_destroyed) in [(5, false), (6, true)] {
        let notice = from_leader(MessageType::MsgHup, 7, after, |message| message.is_tombstone = true);
        assert_eq!(lead_three_of_seed(1).step(START, [notice]).destroy, is_destroyed);
    }
}

#[test]
fn a_leader_does_not_remove_a_forked_peer() {
    for (is_forked, last_index) in [(true, 6), (false, 7)] {
        let mut leader = lead_three_of_seed(1);
        let query = from_peer(3, MessageType::MsgHup, 0, |query| {
            (query.asks_membership, query.is_forked) = (true, is_forked)
        });
        let (kind, peer) = (crate::command::ConfKind::Remove as i32, Some(region(&[3]).peers[0]));
        let (epoch, changes, reply) = (ctx().epoch, vec![crate::command::ConfOne { kind, peer }], Box::new(drop));
        let _ = leader.step(START, [query, Event::ConfChange { epoch, changes, reply }]);
        assert_eq!(leader.last_index(), last_index);
    }
}

#[test]
fn a_leader_sends_its_branch_only_until_the_follower_has_an_entry_of_its_term() {
    let mut leader = lead_three_of_seed(1);
    let sent = (0..5).flat_map(|_| leader.step(START, [Event::Tick]).send);
    let has_branch = BTreeMap::from_iter(sent.map(|message| (message.to.unwrap().id, message.branch.is_some())));
    assert_eq!(has_branch, [(2, false), (3, true)].into());
}

#[test]
fn a_merge_in_another_history_forks_a_peer() {
    for (after, is_forked) in [(5, true), (6, false)] {
        let notice = from_leader(MessageType::MsgHup, 7, after, |message| {
            (message.is_tombstone, message.merged_into) = (true, 9)
        });
        let mut peer = lead_three_of_seed(1);
        assert!(!peer.step(START, [notice]).destroy);
        assert_eq!(peer.is_forked(), is_forked);
    }
}
