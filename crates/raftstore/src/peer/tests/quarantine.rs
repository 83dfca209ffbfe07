//! A peer of a rolled-back store takes no part in Raft, and is removed or recovered.

use raft::eraftpb::MessageType::{MsgAppend, MsgRequestPreVote, MsgTimeoutNow};

use super::*;
use crate::region::quarantine::Quarantine;
use crate::region::recovery::RecoveryStep;

fn quarantined(voters: &[u64]) -> Peer {
    let mut peer = peer(voters);
    peer.set_quarantine(Quarantine(100));
    peer
}

#[test]
fn a_quarantined_peer_neither_votes_nor_acknowledges_nor_campaigns() {
    let later = START + Duration::from_secs(60);
    for voters in [&[1][..], &[1, 2, 3]] {
        let mut peer = quarantined(voters);
        let messages = [MsgRequestPreVote, MsgRequestVote, MsgAppend, MsgHeartbeat, MsgTimeoutNow].map(|kind| message(kind, 6));
        let ticks = (0..100).map(|_| Event::Tick);
        for event in messages.into_iter().chain([Event::Campaign, Event::Lead]).chain(ticks) {
            let fx = peer.step(later, [event]);
            assert!(fx.writes.iter().all(|write| write.send_after.is_empty()));
            assert!(fx.send.iter().all(|message| message.asks_membership));
            assert_eq!((peer.term(), peer.leader()), (5, None));
        }
    }
}

#[test]
fn a_quarantined_peer_uses_its_turn_to_ask_for_its_removal() {
    let fx = quarantined(&[1, 2, 3]).step(START, [Event::Turn]);
    assert_eq!(fx.send.len(), 2);
    assert!(fx.send.iter().all(|query| query.asks_membership && query.reject));
}

#[test]
fn a_leader_removes_a_quarantined_peer_once() {
    let mut leader = lead_three_of_seed(1);
    let [first, _, third] = region(&[1, 2, 3]).peers[..] else {
        unreachable!("there are three peers")
    };
    let heartbeat = from_peer(1, MsgHeartbeat, 6, |message| message.to = Some(third));
    let request = quarantined(&[3, 1, 2]).step(START, [heartbeat]).send.remove(0);
    assert_eq!((request.from, request.to), (Some(third), Some(first)));
    let last = leader.last_index();
    for (reject, proposed) in [(false, 0), (true, 1), (true, 1)] {
        let query = RaftMessage {
            reject,
            ..request.clone()
        };
        let _ = leader.step(START, [Event::Raft(Box::new(query))]);
        assert_eq!(leader.last_index(), last + proposed);
    }
    assert!(leader.node.raft.has_pending_conf());
}

#[test]
fn unsafe_recovery_releases_a_quarantined_peer() {
    let order = RecoveryStep::OnlyVoter {
        above: metapb::RegionEpoch::default(),
        rolls_back: false,
    };
    let reply = Box::new(drop);
    let fx = quarantined(&[1, 2, 3]).step(START, [Event::UnsafeRecovery { order, reply }]);
    let [ApplyTask::OnlyVoter { region }] = &fx.apply[..] else {
        panic!("the peer rejected the recovery")
    };
    assert!(!Quarantine(100).covers(PeerId(1), crate::region::epoch(region)));
}
