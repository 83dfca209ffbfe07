//! A follower that receives nothing, but whose own messages arrive.

use raft::eraftpb::MessageType::MsgRequestPreVote;

use super::*;

/// Peer 2 responds, and peer 3 only asks for votes.
fn tick(peer: &mut Peer, now: MonoTime) -> Effects {
    peer.step(
        now,
        [
            message(MsgHeartbeatResponse, 6),
            from_peer(3, MsgRequestPreVote, 7, |_| {}),
            Event::Tick,
        ],
    )
}

#[test]
fn a_transfer_costs_no_write_and_no_lease_until_its_target_responds() {
    let mut peer = lead_three_of_seed(1);
    let (to, reply) = (PeerId(3), Box::new(drop));
    let mut results = peer.step(START, [Event::TransferLeader { to, reply }]).admin_results;
    for _ in 0..10 {
        let last = peer.last_index();
        let fx = peer.step(START, [write("a", Box::new(drop))]);
        let _sent = settle(&mut peer, START, fx);
        assert_eq!(peer.last_index(), last + 1);
        results.extend(tick(&mut peer, START).admin_results);
    }
    assert!(peer.lease.end().holds(START));
    assert!(matches!(&results[..], [(_, Err(error))] if error.to_string().contains("does not respond")));
}

#[test]
fn a_follower_that_only_asks_for_votes_is_reported_as_down() {
    let mut peer = lead_three_of_seed(1);
    let report = tick(&mut peer, START + Duration::from_secs(30)).report.expect("a report");
    assert_eq!(report.down, [(region(&[3]).peers[0], 30)]);
}
