//! Tests of a hibernated follower whose leader's store fails at 60 s.

use super::*;

const UNREACHABLE: Event = Event::StoreUnreachable(StoreId(2));

fn follower(is_successor: bool) -> Peer {
    let (mut peer, stores) = hibernated_supporter();
    // The ID of region 1 picks the second candidate.
    if is_successor {
        Arc::make_mut(&mut peer.region).peers.reverse();
    }
    stores.beat(2, at(60_000));
    stores.session(2).end();
    peer
}

fn campaigns(sent: &[RaftMessage]) -> bool {
    sent.iter().any(|message| message.kind == MsgRequestPreVote as u32)
}

fn query() -> Event {
    from_peer(3, MsgHeartbeat, 0, |query| query.asks_membership = true)
}

#[test]
fn only_the_successor_goes_first_and_campaigns_without_a_tick() {
    for is_successor in [false, true] {
        let mut peer = follower(is_successor);
        let fx = peer.step(at(61_000), [UNREACHABLE]);
        assert_eq!((fx.activity, fx.goes_first), (Some(Activity::Queued), is_successor));
        assert_eq!(campaigns(&run(&mut peer, at(61_000), Event::Turn)), is_successor);
        assert_eq!(
            [0, 1].map(|_| peer.step(at(61_100), [Event::Tick]).ends_campaign),
            [true, false]
        );
    }
}

#[test]
fn a_wanted_region_needs_no_turn_but_waits_for_the_lease() {
    for want in [leader_read, query, || Event::Wanted] {
        let mut peer = follower(true);
        assert_eq!(run(&mut peer, at(60_899), want()), []);
        assert!(peer.is_hibernating());
        assert!(campaigns(&run(&mut peer, at(61_000), UNREACHABLE)));

        assert!(campaigns(&run(&mut follower(true), at(60_900), want())));

        let mut peer = follower(true);
        run(&mut peer, at(50_000), want());
        assert_eq!(run(&mut peer, at(61_000), UNREACHABLE), [], "that client has left");
        assert!(campaigns(&run(&mut peer, at(65_000), want())));
    }
}

#[test]
fn another_follower_wakes_the_successor_and_campaigns_if_that_fails() {
    let mut peer = follower(false);
    let sent = run(&mut peer, at(61_000), leader_read());
    assert!(
        matches!(&sent[..], [query] if query.asks_membership && query.to.unwrap().id == 3),
        "{sent:?}"
    );
    assert!((0..6).any(|_| campaigns(&run(&mut peer, at(61_100), Event::BusyTick))));
}

#[test]
fn a_follower_grants_a_pre_vote_before_its_store_has_declared_the_failure() {
    let sent = run(&mut follower(false), at(60_900), from_peer(3, MsgRequestPreVote, 7, |_| {}));
    assert!(
        sent.iter()
            .any(|sent| sent.kind == MsgRequestPreVoteResponse as u32 && !sent.reject)
    );
}
