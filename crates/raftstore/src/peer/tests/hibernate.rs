//! Tests of when a peer hibernates and what wakes it.

mod quorum;
mod turn;

use super::*;
use crate::peer::Activity::{Awake, Hibernating, Queued};
use proto::ferrite_raft::Hibernate;
use raft::eraftpb::MessageType::MsgRequestPreVote;

fn tick() -> std::time::Duration {
    Config::default().tick.0
}

/// Slightly more than the idle ticks after which a leader starts to hibernate.
const LONG: u32 = 120;

/// Ticks the peer, and supplies the region's size if it requests a scan.
fn tick_once(peer: &mut Peer, now: MonoTime) -> Effects {
    let fx = peer.step(now, [Event::Tick]);
    if fx.measure.is_some() {
        let measured = Measured {
            version: 1,
            ..Measured::default()
        };
        let _nothing = peer.step(now, [Event::Measured(Some(measured))]);
    }
    fx
}

/// Ticks `peer` up to `count` times, until it hibernates or asks its followers to.
fn tick_until_hibernation(peer: &mut Peer, mut now: MonoTime, count: u32) -> (MonoTime, Option<Effects>) {
    for _ in 0..count {
        now = now + tick();
        let fx = tick_once(peer, now);
        if fx.activity.is_some() || fx.send.iter().any(|message| message.hibernate.is_some()) {
            return (now, Some(fx));
        }
    }
    (now, None)
}

/// Returns a hibernation message from the peer `from` to peer 1.
fn hibernate_message(peer: &Peer, from: u64, index: u64, agreed: bool) -> Event {
    let of = |id| {
        Some(metapb::Peer {
            id,
            store_id: id,
            ..Default::default()
        })
    };
    Event::Raft(Box::new(RaftMessage {
        region_id: 1,
        from: of(from),
        to: of(1),
        term: peer.term(),
        index,
        hibernate: Some(Hibernate {
            agreed,
            supports_partial: agreed,
            ..Hibernate::default()
        }),
        ..RaftMessage::default()
    }))
}

/// Returns a follower of peer 2 that has hibernated since `START`.
fn hibernated_follower() -> Peer {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(START, [message(MsgHeartbeat, 6)]);
    let _ = settle(&mut peer, START, fx);
    let ask = hibernate_message(&peer, 2, peer.last_index(), false);
    let fx = peer.step(START, [ask]);
    assert_eq!(fx.activity, Some(Hibernating));
    let [answer] = &fx.send[..] else { panic!("{fx:?}") };
    assert_eq!(answer.hibernate.map(|hibernate| hibernate.agreed), Some(true));
    peer
}

#[test]
fn a_hibernated_leader_reports_a_smaller_size_without_waking() {
    let mut peer = lead_alone();
    let (now, _) = tick_until_hibernation(&mut peer, START, LONG);
    let measured = |bytes| {
        Event::Measured(Some(Measured {
            version: 1,
            bytes,
            ..Measured::default()
        }))
    };
    let _report = peer.step(now, [measured(80 << 20)]);
    let measures = [(); 2].map(|()| peer.step(now, [Event::Shrunk { bytes: 15 << 20 }]).measure.is_some());
    assert_eq!(measures, [false, true]);
    assert_eq!(peer.step(now, [measured(0)]).report.map(|report| report.bytes), Some(1));
    assert!(peer.is_hibernating() && peer.step(now, [Event::HibernatedTick]).measure.is_none());
}

#[test]
fn sole_leader_hibernates_and_wakes_on_write() {
    let mut peer = lead_alone();
    let (now, fx) = tick_until_hibernation(&mut peer, START, LONG);
    assert_eq!(fx.and_then(|fx| fx.activity), Some(Hibernating));
    assert!(peer.is_hibernating());
    assert!(now.since(START) >= Config::default().hibernate_after.0);
    let effects = peer.step(now, [Event::HibernatedTick]);
    assert!(
        effects
            .report
            .is_some_and(|report| report.down.is_empty() && report.pending.is_empty())
    );
    assert!(peer.is_hibernating(), "a report is no reason to wake");
    let (done, reply) = slot();
    let deadline = now + tick();
    let write = Event::Write {
        ctx: ctx(),
        changes: put("k"),
        deadline,
        reply,
    };
    let fx = peer.step(now, [write]);
    assert_eq!(fx.activity, Some(Awake));
    for (reply, result) in settle(&mut peer, now, fx).write_results {
        reply(result);
    }
    assert_eq!(*done.lock(), Some(Ok(())));
}

/// Each log entry uses memory, and a hibernated region does not check its log again.
#[test]
fn hibernation_compacts_log() {
    let mut peer = lead_alone();
    for key in 0..2 * LONG {
        let (_, reply) = slot();
        let fx = peer.step(START, [write(&key.to_string(), reply)]);
        let _ = settle(&mut peer, START, fx);
    }
    let compacted = |fx: &Effects| fx.writes.iter().find_map(|write| write.compact_to);
    let half = peer.last_index() - u64::from(LONG);
    let _ = peer.step(START, [Event::Durable { applied: half }]);
    let (now, fx) = tick_until_hibernation(&mut peer, START, LONG);
    assert_eq!(fx.as_ref().and_then(compacted), Some(half), "{fx:?}");
    let applied = peer.last_index();
    let fx = peer.step(now, [Event::Durable { applied }]);
    assert_eq!(compacted(&fx), Some(applied));
    assert!(peer.is_hibernating());
}

/// A peer that restarts before it reapplies its promotion is a learner. It cannot wake the region by campaigning.
#[test]
fn membership_query_from_awake_peer_wakes_leader() {
    let mut peer = lead_alone();
    let (now, _) = tick_until_hibernation(&mut peer, START, LONG);
    let question = |hibernate| {
        Event::Raft(Box::new(RaftMessage {
            asks_membership: true,
            hibernate,
            ..RaftMessage::default()
        }))
    };
    let hibernated = Some(Hibernate {
        agreed: true,
        ..Hibernate::default()
    });
    assert_eq!(peer.step(now, [question(hibernated)]).activity, None);
    assert_eq!(peer.step(now, [question(None)]).activity, Some(Awake));
}

#[test]
fn demoted_leader_stays_awake() {
    let mut peer = lead_alone();
    let mut region = (*peer.region).clone();
    region.peers[0].set_role(metapb::PeerRole::Learner);
    peer.region = Arc::new(region);
    assert!(tick_until_hibernation(&mut peer, START, LONG).1.is_none());
}

#[test]
fn a_region_in_use_stays_awake() {
    let mut peer = lead_alone();
    let mut now = START;
    for _ in 0..5 {
        let (later, fx) = tick_until_hibernation(&mut peer, now, LONG / 2);
        assert!(fx.is_none(), "the region was not idle for long enough");
        now = later;
        let (_, reply) = slot();
        let fx = peer.step(
            now,
            [Event::Read {
                ctx: ctx(),
                at: None,
                reply,
            }],
        );
        let _ = settle(&mut peer, now, fx);
    }
}

#[test]
fn leader_resumes_unless_all_followers_agree() {
    let mut peer = lead_three();
    // Both followers have the whole log.
    let last = peer.last_index();
    let appended = |from: u64| {
        let Event::Raft(mut answer) = message(raft::eraftpb::MessageType::MsgAppendResponse, 6) else {
            unreachable!("a raft message")
        };
        answer.from = Some(metapb::Peer {
            id: from,
            store_id: from,
            ..Default::default()
        });
        answer.index = last;
        Event::Raft(answer)
    };
    let fx = peer.step(START, [appended(2), appended(3)]);
    let _ = settle(&mut peer, START, fx);
    let mut now = START;
    let mut asked = Vec::new();
    for _ in 0..LONG {
        now = now + tick();
        let _nothing = peer.step(now, [appended(2), appended(3)]);
        let fx = tick_once(&mut peer, now);
        asked.extend(fx.send.into_iter().filter(|message| message.hibernate.is_some()));
        if !asked.is_empty() {
            break;
        }
    }
    assert_eq!(asked.len(), 2, "both followers are asked");
    let agree = hibernate_message(&peer, 2, last, true);
    let fx = peer.step(now, [agree, message(MsgHeartbeatResponse, 6)]);
    assert_eq!(fx.activity, None, "one has not answered yet");
    let other = hibernate_message(&peer, 3, last + 1, true);
    assert_eq!(peer.step(now, [other]).activity, None, "that was about another log");
    let agree = hibernate_message(&peer, 3, last, true);
    let mut waited_ticks = 0;
    while !peer
        .step(now, [Event::Tick])
        .send
        .iter()
        .any(|message| message.kind == MsgHeartbeat as u32)
    {
        waited_ticks += 1;
        assert!(waited_ticks < 6, "the leader did not resume its heartbeats");
    }
    assert_eq!(peer.step(now, [agree]).activity, None, "too late: followers were woken");
}

#[test]
fn follower_ignores_mismatched_hibernate_request() {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(START, [message(MsgHeartbeat, 6)]);
    let _ = settle(&mut peer, START, fx);
    let last = peer.last_index();
    for (from, index) in [(2, last + 1), (3, last)] {
        let ask = hibernate_message(&peer, from, index, false);
        let fx = peer.step(START, [ask]);
        assert!(fx.activity.is_none() && fx.send.is_empty(), "asked by {from} at {index}");
    }
}

#[test]
fn hibernated_follower_grants_no_vote_and_waits_full_timeout() {
    let mut peer = hibernated_follower();
    let later = START + tick() * 1000;
    let fx = peer.step(later, [from_peer(3, MsgRequestPreVote, 7, |_| {})]);
    let [query] = &fx.send[..] else { panic!("{fx:?}") };
    assert!(query.asks_membership && query.hibernate.is_none(), "it only wakes its leader");
    assert_eq!(fx.activity, Some(Awake));
    for _ in 0..Config::default().election_ticks - 1 {
        let fx = peer.step(later, [Event::Tick]);
        assert!(fx.send.iter().all(|message| message.asks_membership), "{fx:?}");
    }
}

/// Returns the number of ticks until the peer requests votes.
fn ticks_to_campaign(peer: &mut Peer, now: MonoTime) -> u32 {
    let asks = |fx: &Effects| fx.send.iter().any(|message| crate::message::is_vote_request(message.kind));
    (1..100)
        .find(|_| asks(&peer.step(now, [Event::Tick])))
        .expect("the peer campaigns without a leader")
}

#[test]
fn unreachable_leader_store_counts_as_election_timeout() {
    let election = Config::default().election_ticks;
    let mut peer = hibernated_follower();
    let later = START + tick() * election;
    for store in [9, 3] {
        let fx = peer.step(later, [Event::StoreUnreachable(StoreId(store))]);
        assert_eq!(fx.activity, None, "the leader is not on store {store}");
    }
    let fx = peer.step(later, [Event::StoreUnreachable(StoreId(2))]);
    assert_eq!(fx.activity, Some(Queued));
    assert_eq!(peer.step(later, [Event::Turn]).activity, Some(Awake));
    assert!(ticks_to_campaign(&mut peer, later) <= election / 2 + 1);

    for waited in 0..election {
        let mut early = hibernated_follower();
        let now = START + tick() * waited;
        let _woke = early.step(now, [Event::StoreUnreachable(StoreId(2)), Event::Turn]);
        assert!(
            waited + ticks_to_campaign(&mut early, now) >= election,
            "the leader may still hold a lease"
        );
    }
}

#[test]
fn hibernated_follower_votes_for_its_restarted_leader_once_the_lease_is_over() {
    let grants = |waited: u32| {
        let fx = hibernated_follower().step(START + tick() * waited, [message(MsgRequestPreVote, 7)]);
        fx.send
            .iter()
            .any(|sent| sent.kind == MsgRequestPreVoteResponse as u32 && !sent.reject)
    };
    let election = Config::default().election_ticks;
    assert!(!grants(election - 1) && grants(election));
}

#[test]
fn hibernated_follower_wakes_if_its_leader_asks_to_be_removed() {
    let wakes = |from: u64| {
        let mut peer = hibernated_follower();
        let query = from_peer(from, raft::eraftpb::MessageType::MsgHup, 0, |it| {
            (it.asks_membership, it.reject) = (true, true)
        });
        drop(peer.step(START, [query]));
        !peer.is_hibernating()
    };
    assert_eq!([wakes(2), wakes(3)], [true, false]);
}

#[test]
fn hibernated_follower_queries_membership() {
    let mut peer = hibernated_follower();
    let fx = peer.step(START + tick() * 600, [Event::HibernatedTick]);
    let [question] = &fx.send[..] else { panic!("{fx:?}") };
    assert!(question.asks_membership && question.to.is_some_and(|to| to.id == 2));
    assert!(peer.is_hibernating());
}
