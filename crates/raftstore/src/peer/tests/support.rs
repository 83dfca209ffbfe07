//! Tests of a follower's support, and of the lease and the quiet that rest on it.

mod failover;

use raft::eraftpb::MessageType::{MsgAppend, MsgRequestPreVote};

use super::*;
use crate::session::tests::{connect, sessions_of};
use crate::session::{Session, Sessions};

/// The sessions of the peer's store with stores 2 and 3.
struct Stores {
    own: Arc<Sessions>,
    others: [Sessions; 2],
}

impl Stores {
    fn of(peer: &mut Peer) -> Stores {
        let stores = Stores {
            own: Arc::new(sessions_of(1, 0)),
            others: [2, 3].map(|store| sessions_of(store, 0)),
        };
        peer.set_sessions(stores.own.clone());
        [2, 3].into_iter().for_each(|store| stores.beat(store, START));
        stores
    }

    fn beat(&self, store: u64, now: MonoTime) {
        connect(&self.own, StoreId(store), &self.others[store as usize - 2], now);
    }

    fn session(&self, store: u64) -> Arc<Session> {
        self.own.with(StoreId(store)).expect("the session is open")
    }
}

fn at(millis: u64) -> MonoTime {
    START + Duration::from_millis(millis)
}

fn run(peer: &mut Peer, now: MonoTime, event: Event) -> Vec<RaftMessage> {
    let fx = peer.step(now, [event]);
    let delayed: Vec<_> = fx.writes.iter().flat_map(|write| write.send_after.clone()).collect();
    [settle(peer, now, fx).send, delayed].concat()
}

fn supporter() -> (Peer, Stores) {
    let mut peer = peer(&[1, 2, 3]);
    let stores = Stores::of(&mut peer);
    let id = stores.session(2).id();
    for (asked, agreed) in [(id + 1, 0), (id, id)] {
        let heartbeat = from_peer(2, MsgHeartbeat, 6, |message| message.session_id = asked);
        assert_eq!(run(&mut peer, START, heartbeat)[0].session_id, agreed);
    }
    (peer, stores)
}

fn acknowledge(peer: &mut Peer, now: MonoTime, from: u64) {
    let index = peer.last_index();
    run(
        peer,
        now,
        from_peer(from, MsgAppendResponse, 6, |message| message.index = index),
    );
}

fn supported_leader() -> (Peer, Stores) {
    let mut peer = lead_three();
    let stores = Stores::of(&mut peer);
    [2, 3].into_iter().for_each(|from| acknowledge(&mut peer, START, from));
    let heartbeats = [0, 1].map(|_| run(&mut peer, START, Event::Tick)).concat();
    for sent in heartbeats {
        let agree = |response: &mut RaftMessage| (response.session_id, response.commit) = (sent.session_id, sent.commit);
        run(
            &mut peer,
            START,
            from_peer(sent.to.unwrap().id, MsgHeartbeatResponse, 6, agree),
        );
    }
    let measured = Measured {
        version: 1,
        ..Measured::default()
    };
    run(&mut peer, START, Event::Measured(Some(measured)));
    run(&mut peer, START, Event::Report);
    (peer, stores)
}

/// Ticks the peer when it asks for it, from `millis` on. Returns the time of its first messages, and their number.
fn first_messages(peer: &mut Peer, millis: u64) -> (u64, usize) {
    let sent = (millis..millis + 20_000).step_by(100).find_map(|millis| {
        let sent = peer.needs_tick(at(millis)).then(|| run(peer, at(millis), Event::Tick))?;
        (!sent.is_empty()).then_some((millis, sent.len()))
    });
    sent.expect("the peer sends a message")
}

#[test]
fn a_supporter_neither_votes_nor_campaigns_until_its_last_echo_has_expired() {
    let (mut peer, stores) = supporter();
    stores.beat(2, at(3000));
    assert!(!peer.needs_tick(at(3000)));
    // A later term makes the crate forget its leader, and no number of ticks replaces the time.
    let session = stores.session(2);
    run(&mut peer, at(3000), from_peer(3, MsgAppendResponse, 7, |_| {}));
    assert!(!session.is_open());
    for _ in 0..30 {
        for event in [Event::Tick, Event::Lead, from_peer(3, MsgRequestVote, 8, |_| {})] {
            assert_eq!(run(&mut peer, at(3899), event), []);
        }
    }
    let vote = run(&mut peer, at(3900), from_peer(3, MsgRequestVote, 8, |_| {}));
    assert!(matches!(&vote[..], [vote] if !vote.reject), "{vote:?}");
}

#[test]
fn a_supporter_whose_leader_has_forgotten_it_campaigns() {
    let (mut peer, _stores) = supporter();
    assert!((7000..8000).contains(&first_messages(&mut peer, 100).0));
    let (mut peer, _stores) = supporter();
    let sent = run(&mut peer, START, from_peer(3, MsgRequestPreVote, 7, |_| {}));
    assert!(
        matches!(&sent[..], [query] if query.asks_membership && query.to.unwrap().id == 2),
        "{sent:?}"
    );
    assert!((900..=1500).contains(&first_messages(&mut peer, 100).0));
}

#[test]
fn a_leader_transfer_ends_no_session() {
    let (mut peer, stores) = supporter();
    let session = stores.session(2);
    let request = from_peer(3, MsgRequestVote, 7, |message| {
        message.context = raft::CAMPAIGN_TRANSFER.into()
    });
    assert!(!run(&mut peer, START, request)[0].reject);
    run(&mut peer, at(100), Event::Tick);
    run(&mut peer, at(100), from_peer(3, MsgAppend, 7, |_| {}));
    assert!(session.is_open() && peer.needs_tick(at(200)));
}

#[test]
fn only_the_sessions_that_followers_have_agreed_to_extend_a_lease() {
    let (mut peer, stores) = supported_leader();
    let lease = peer.lease.end().clone();
    stores.beat(2, at(3000));
    assert!(lease.holds(at(3799)) && !lease.holds(at(3800)));
    stores.session(2).end();
    stores.beat(2, at(4000));
    assert_eq!(first_messages(&mut peer, 4000), (4000, 1), "it asks that follower again");
    assert!(!lease.holds(at(4000)));
    stores.beat(3, at(4000));
    assert!(lease.holds(at(4500)));
    let (to, reply) = (PeerId(3), Box::new(drop));
    let _fx = peer.step(at(4200), [Event::Tick, Event::TransferLeader { to, reply }]);
    acknowledge(&mut peer, at(4200), 3);
    assert!(!lease.holds(at(4200)));
}

#[test]
fn a_leader_that_steps_down_or_is_destroyed_ends_its_sessions() {
    for is_destroyed in [false, true] {
        let (mut peer, stores) = supported_leader();
        let sessions = [2, 3].map(|store| stores.session(store));
        if is_destroyed {
            peer.destroy(&mut Effects::default());
        } else {
            run(&mut peer, START, message(MsgAppendResponse, 7));
        }
        assert!(sessions.iter().all(|session| !session.is_open()));
    }
}

#[test]
fn a_quiet_leader_sends_heartbeats_only_for_a_commit_a_lost_message_or_after_a_long_time() {
    let (mut peer, _stores) = supported_leader();
    assert!(!peer.needs_tick(at(4999)));
    assert_eq!(first_messages(&mut peer, 100), (5000, 2));
    for (acknowledged, millis, count) in [(&[2, 3][..], 500..=500, 2), (&[2], 200..=300, 1)] {
        let (mut peer, _stores) = supported_leader();
        run(&mut peer, START, write("k", Box::new(drop)));
        acknowledged.iter().for_each(|from| acknowledge(&mut peer, START, *from));
        let sent = first_messages(&mut peer, 100);
        assert!(millis.contains(&sent.0) && sent.1 == count, "{sent:?}");
    }
}

/// Returns a leader that has hibernated at 11 s.
fn hibernated_leader() -> (Peer, Stores) {
    let ((mut peer, stores), now) = (supported_leader(), at(11_000));
    [2, 3].into_iter().for_each(|store| stores.beat(store, now));
    for mut message in run(&mut peer, now, Event::Tick) {
        std::mem::swap(&mut message.from, &mut message.to);
        message.hibernate.as_mut().expect("a request to hibernate").agreed = true;
        run(&mut peer, now, Event::Raft(Box::new(message)));
    }
    assert!(peer.is_hibernating());
    (peer, stores)
}

/// Returns a supporter of peer 2 that has hibernated since `START`.
fn hibernated_supporter() -> (Peer, Stores) {
    let (mut peer, stores) = supporter();
    let index = peer.last_index();
    let ask = |request: &mut RaftMessage| (request.index, request.hibernate) = (index, Some(Default::default()));
    run(&mut peer, START, from_peer(2, MsgHeartbeat, 6, ask));
    assert!(peer.is_hibernating());
    (peer, stores)
}

fn leader_read() -> Event {
    Event::Read {
        ctx: ctx(),
        at: None,
        reply: Box::new(drop),
    }
}

#[test]
fn a_hibernated_leader_serves_reads_only_under_the_sessions_of_its_supporters() {
    let (mut peer, stores) = hibernated_leader();
    let lease = peer.lease.end().clone();
    stores.session(2).end();
    stores.beat(3, at(60_000));
    assert!(lease.holds(at(60_799)) && !lease.holds(at(60_800)));
    let fx = peer.step(at(60_500), [leader_read()]);
    assert!(fx.serve.len() == 1 && fx.send.is_empty() && peer.is_hibernating(), "{fx:?}");

    stores.session(3).end();
    [2, 3].into_iter().for_each(|store| stores.beat(store, at(61_000)));
    assert_eq!(run(&mut peer, at(61_000), Event::HibernatedTick), []);
    assert!(peer.is_hibernating() && !lease.holds(at(61_000)));
    let fx = peer.step(at(61_000), [leader_read()]);
    assert!(fx.serve.is_empty() && fx.send.len() == 2, "it asks a quorum: {fx:?}");
}

#[test]
fn a_hibernated_supporter_withholds_its_vote_until_its_last_echo_has_expired() {
    for (has_ended, millis, grants) in [(false, 61_000, false), (true, 60_899, false), (true, 60_900, true)] {
        let (mut peer, stores) = hibernated_supporter();
        stores.beat(2, at(60_000));
        if has_ended {
            stores.session(2).end();
        }
        run(&mut peer, at(millis), Event::StoreUnreachable(StoreId(2)));
        let sent = run(&mut peer, at(millis), from_peer(3, MsgRequestVote, 7, |_| {}));
        assert_eq!(sent.iter().any(|vote| !vote.reject), grants, "at {millis} ms");
    }
}

#[test]
fn a_hibernated_follower_rarely_queries_its_membership_while_its_session_lasts() {
    let (mut peer, stores) = hibernated_supporter();
    let mut queries = |rounds| (0..rounds).flat_map(|_| run(&mut peer, START, Event::HibernatedTick)).count();
    assert_eq!([queries(32), queries(96)], [6, 3]);
    stores.session(2).end();
    assert_eq!(queries(3), 3);
}
