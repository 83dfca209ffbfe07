//! Tests of hibernation while a store is unreachable. Peer 1 leads, and store 3 fails.

use super::*;

const THIRD: StoreId = StoreId(3);

/// Ticks a leader whose `followers` acknowledge its log, until it asks them to hibernate. Returns the time and its requests.
fn run_until_request(peer: &mut Peer, mut now: MonoTime, followers: &[u64]) -> (MonoTime, Vec<RaftMessage>) {
    for _ in 0..LONG {
        now = now + tick();
        let last = peer.last_index();
        let responses = followers
            .iter()
            .map(|id| from_peer(*id, MsgAppendResponse, 6, |message| message.index = last));
        let fx = peer.step(now, responses);
        let _ = settle(peer, now, fx);
        let mut requests = tick_once(peer, now).send;
        requests.retain(|message| message.hibernate.is_some());
        if !requests.is_empty() {
            return (now, requests);
        }
    }
    (now, Vec::new())
}

fn agreement(peer: &Peer, from: u64) -> Event {
    hibernate_message(peer, from, peer.last_index(), true)
}

/// Returns a leader that has hibernated with both followers.
fn hibernated_leader() -> (Peer, MonoTime) {
    let mut peer = lead_three();
    let (now, _) = run_until_request(&mut peer, START, &[2, 3]);
    let agreements = [agreement(&peer, 2), agreement(&peer, 3)];
    assert_eq!(peer.step(now, agreements).activity, Some(Hibernating));
    (peer, now)
}

/// Returns a leader that has written 100 entries since store 3 failed, and has asked peer 2 to hibernate.
fn leader_without_third() -> (Peer, MonoTime) {
    let mut peer = lead_three_of_seed(1);
    let _ = peer.step(START, [Event::StoreUnreachable(THIRD)]);
    for key in 0..100 {
        let fx = peer.step(START, [write(&key.to_string(), Box::new(drop))]);
        let _ = settle(&mut peer, START, fx);
    }
    let (now, requests) = run_until_request(&mut peer, START, &[2]);
    let [request] = &requests[..] else { panic!("{requests:?}") };
    assert!(request.to.is_some_and(|to| to.id == 2) && request.hibernate.is_some_and(|request| request.is_partial));
    (peer, now)
}

/// Only a heartbeat brings the followers the commit of the last write.
#[test]
fn idle_time_includes_a_round_of_heartbeats() {
    let (mut peer, mut now) = (lead_three_of_seed(1), START);
    peer.config = Arc::new(Config {
        hibernate_after: base::TimeSpan(tick()),
        ..Config::default()
    });
    for _ in 0..2 {
        let write = Event::Write {
            ctx: ctx(),
            changes: put("k"),
            deadline: MonoTime(u64::MAX),
            reply: Box::new(drop),
        };
        let fx = peer.step(now, [write]);
        let _ = settle(&mut peer, now, fx);
        let (later, requests) = run_until_request(&mut peer, now, &[2, 3]);
        assert_eq!(requests.len(), 2);
        assert!(later.since(now) > tick() * peer.config.heartbeat_ticks);
        now = later;
    }
}

#[test]
fn leader_hibernates_on_a_quorum_and_keeps_the_log() {
    let (mut peer, now) = leader_without_third();
    let (agreed, applied) = (agreement(&peer, 2), peer.last_index());
    let fx = peer.step(now, [agreed, Event::Durable { applied }]);
    assert_eq!(fx.activity, Some(Hibernating));
    assert!(fx.writes.is_empty(), "peer 3 needs the entries");

    assert_eq!(peer.step(now, [Event::StoreReachable(THIRD)]).activity, Some(Queued));
    assert_eq!(peer.step(now, [Event::Turn]).activity, Some(Awake));
    let (now, requests) = run_until_request(&mut peer, now, &[2]);
    assert!(requests.is_empty(), "peer 3 has not caught up");
    let (later, requests) = run_until_request(&mut peer, now, &[2, 3]);
    assert_eq!(requests.len(), 2);
    assert!(later.since(now) < Config::default().election_timeout(), "it had no request");
}

#[test]
fn hibernated_leader_probes_an_absent_follower() {
    let (mut peer, now) = leader_without_third();
    let agreed = agreement(&peer, 2);
    let fx = peer.step(now, [agreed, Event::HibernatedTick]);
    let [probe] = &fx.send[..] else { panic!("{fx:?}") };
    assert!(probe.kind == MsgHeartbeat as u32 && probe.to.is_some_and(|to| to.id == 3));
    assert!(fx.report.is_some_and(|report| report.pending.len() == 1));
    let response = |from| [from_peer(from, MsgHeartbeatResponse, 6, |_| {})];
    assert_eq!(peer.step(now, response(2)).activity, None);
    assert_eq!(peer.step(now, response(3)).activity, Some(Awake));
}

#[test]
fn hibernated_leader_reports_a_down_peer_and_wakes_only_without_a_quorum() {
    let (mut peer, now) = hibernated_leader();
    let fx = peer.step(now + Duration::from_secs(100), [Event::StoreUnreachable(THIRD)]);
    assert!(fx.activity.is_none() && fx.report.is_none() && fx.send.is_empty());
    let now = now + Duration::from_secs(121);
    let fx = peer.step(now, [Event::StoreUnreachable(THIRD)]);
    let down = fx.report.expect("the peer is down now").down;
    assert!(matches!(down[..], [(peer, 22)] if peer.id == 3), "{down:?}");
    assert!(peer.is_hibernating());

    assert_eq!(peer.step(now, [Event::StoreUnreachable(StoreId(2))]).activity, Some(Queued));
    let _woke = peer.step(now, [Event::Turn]);
    assert!(tick_until_hibernation(&mut peer, now, LONG).1.is_none());
    assert!(!peer.is_leader());
}

#[test]
fn follower_stays_awake_without_heartbeats_from_the_leaders_store() {
    let mut peer = hibernated_follower();
    let _woke = peer.step(START, [Event::StoreUnreachable(StoreId(2)), message(MsgHeartbeat, 6)]);
    let request = hibernate_message(&peer, 2, peer.last_index(), false);
    assert_eq!(peer.step(START, [request]).activity, None);
}
