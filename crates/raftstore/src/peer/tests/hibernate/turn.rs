//! Tests of a peer on a busy store.

use super::*;

/// Returns the number of busy ticks until the peer queues.
fn ticks_to_queue(peer: &mut Peer) -> Option<u32> {
    (1..LONG).find(|_| peer.step(START, [Event::BusyTick]).activity == Some(Queued))
}

#[test]
fn leaderless_peer_campaigns_only_in_its_turn_or_after_a_request() {
    let turn = 2 * Config::default().election_ticks + 1;
    let mut peer = peer(&[1, 2, 3]);
    assert_eq!(ticks_to_queue(&mut peer), Some(1));
    let _woke = peer.step(START, [Event::Turn]);
    assert_eq!(ticks_to_queue(&mut peer), Some(turn));
    assert_eq!(peer.node.raft.state, StateRole::PreCandidate);

    let fx = peer.step(START, [write("a", Box::new(drop))]);
    assert_eq!(fx.activity, Some(Awake));
    assert_eq!(ticks_to_queue(&mut peer), Some(turn));
}

/// Otherwise two peers without a quorum would keep each other awake.
#[test]
fn pre_vote_keeps_a_queued_peer_awake_only_if_its_log_is_longer() {
    let mut peer = peer(&[1, 2, 3]);
    assert_eq!(ticks_to_queue(&mut peer), Some(1));
    let _woke = peer.step(START, [message(MsgRequestPreVote, 6)]);
    assert_eq!(ticks_to_queue(&mut peer), Some(1));
    let _woke = peer.step(START, [from_peer(2, MsgRequestPreVote, 6, |request| request.index = 4)]);
    assert!(ticks_to_queue(&mut peer) > Some(Config::default().election_ticks));
}

#[test]
fn turn_ends_with_a_request_or_after_two_election_timeouts() {
    let mut peer = peer(&[1, 2, 3]);
    assert!(peer.step(START, [Event::Turn, write("a", Box::new(drop))]).ends_turn);
    let _granted = peer.step(START, [Event::Turn]);
    let ticks = (1..LONG).find(|_| peer.step(START, [Event::Tick]).ends_turn);
    assert_eq!(ticks, Some(2 * Config::default().election_ticks + 1));
}

/// The step's only change of activity is then the waking, which does not end a turn.
#[test]
fn turn_ends_if_the_peer_hibernates_and_wakes_in_one_step() {
    let mut peer = hibernated_follower();
    assert!(peer.step(START, [Event::Turn, message(MsgHeartbeat, 6)]).ends_turn);
    let request = hibernate_message(&peer, 2, peer.last_index(), false);
    let fx = peer.step(START, [Event::Turn, request, message(MsgHeartbeat, 6)]);
    assert!(fx.ends_turn && fx.activity == Some(Awake));
}

#[test]
fn ticks_that_piled_up_count_once() {
    let mut peer = hibernated_follower();
    let ticks = (0..LONG).map(|_| Event::Tick);
    let fx = peer.step(START, [message(MsgHeartbeat, 6)].into_iter().chain(ticks));
    assert!(fx.transitions.is_empty() && peer.leader().is_some(), "{:?}", fx.transitions);
}

#[test]
fn leader_hibernates_sooner_on_a_busy_store() {
    let mut peer = lead_alone();
    let ticks = (1..LONG).find(|_| peer.step(START, [Event::BusyTick]).activity == Some(Hibernating));
    assert_eq!(ticks, Some(Config::default().election_ticks / 2 + 1));
}
