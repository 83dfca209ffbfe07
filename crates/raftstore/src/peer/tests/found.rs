//! Faults that the simulator found, each as the shortest story that shows it.

use super::*;
use proto::ferrite_raft::{ConfState, SnapshotMeta};
use raft::eraftpb::MessageType::{MsgAppend, MsgReadIndex, MsgReadIndexResp, MsgSnapshot, MsgTimeoutNow};

/// A time at which no lease holds.
const LATER: MonoTime = MonoTime(START.0 + 60_000_000_000);

/// A raft snapshot that peer 2 sends.
fn snapshot(index: u64, term: u64) -> Event {
    from_peer(2, MsgSnapshot, term, |message| {
        message.snapshot = Some(Box::new(SnapshotMeta {
            index,
            term,
            conf_state: Some(ConfState {
                voters: vec![1, 2, 3],
                ..ConfState::default()
            }),
            region: Some(region(&[1, 2, 3])),
        }));
    })
}

/// It was put in place.
fn installed(index: u64, term: u64) -> Event {
    Event::Applied(Applied {
        position: LogPosition { index, term },
        installed: Some(region(&[1, 2, 3])),
        ..Applied::default()
    })
}

/// Asks for a read that needs a quorum's word; what the round is called on the wire.
fn ask(peer: &mut Peer) -> (Slot<Result<SnapshotRef, Error>>, bytes::Bytes) {
    let (answer, reply) = slot();
    let fx = peer.step(
        LATER,
        [Event::Read {
            ctx: ctx(),
            at: None,
            reply,
        }],
    );
    assert!(fx.serve.is_empty(), "no lease holds");
    let asked = fx.send.iter().find(|message| !message.context.is_empty());
    (answer, asked.expect("followers are asked").context.clone())
}

/// Peers 2 and 3 confirm the round of this context; how many reads are served.
fn served_after(peer: &mut Peer, context: &bytes::Bytes) -> usize {
    let confirm = |id| from_peer(id, MsgHeartbeatResponse, 6, |message| message.context = context.clone());
    let fx = peer.step(LATER, [confirm(2), confirm(3)]);
    settle(peer, LATER, fx).serve.len()
}

/// Found by reading: a leader that was deposed meanwhile served the read, and renewed its lease.
#[test]
fn a_late_confirmation_of_a_question_that_came_twice_serves_no_later_read() {
    let mut peer = lead_three_of_seed(1);
    let step = |peer: &mut Peer, event| {
        let fx = peer.step(LATER, [event]);
        settle(peer, LATER, fx)
    };
    let question = || {
        from_peer(2, MsgReadIndex, 0, |message| {
            message.entries.push(proto::ferrite_raft::Entry {
                data: "of the follower".into(),
                ..Default::default()
            });
        })
    };
    let first = step(&mut peer, question()).send.remove(0).context;
    let confirmation = |id| from_peer(id, MsgHeartbeatResponse, 6, |message| message.context = first.clone());
    let sent = step(&mut peer, confirmation(2)).send;
    let answer = sent.iter().find(|message| message.kind == MsgReadIndexResp as u32);
    assert_eq!(answer.expect("it is confirmed").entries[0].data, "of the follower");

    let (_waits, context) = ask(&mut peer);
    let _asked = step(&mut peer, question());
    assert_eq!(step(&mut peer, confirmation(3)).serve.len(), 0);
    assert!(!peer.lease.end().holds(LATER));
    assert_eq!(served_after(&mut peer, &context), 1);
}

/// Seed 198: rounds were told apart by a counter that began anew with each life, so a late confirmation fitted another's round.
#[test]
fn a_confirmation_for_another_life_serves_no_read() {
    let (mut former, mut peer) = (lead_three_of_seed(1), lead_three_of_seed(2));
    let (_lost, late) = ask(&mut former);
    let (_waits, context) = ask(&mut peer);
    assert_eq!(
        served_after(&mut peer, &late),
        0,
        "confirmed by what was said to another life"
    );
    assert_eq!(served_after(&mut peer, &context), 1);
}

/// Seed 2af: the leader served what it had applied, while a follower had applied, and shown, more.
#[test]
fn a_read_under_the_lease_waits_for_what_is_committed() {
    let mut peer = lead_three_of_seed(1);
    let (_written, reply) = slot();
    let mut fx = peer.step(START, [write("a", reply)]);
    let ready = fx.writes.remove(0).ready;
    let mut fx = peer.step(START, [Event::Persisted { ready }, acknowledged(7, 6)]);
    assert_eq!(
        (peer.committed_index(), peer.applied.index),
        (7, 6),
        "committed, and followers hear of it"
    );
    assert!(
        peer.lease.end().holds(START) && !peer.lease.end().is_current(),
        "other threads must not serve either"
    );
    let (_read, reply) = slot();
    let read = peer.step(
        START,
        [Event::Read {
            ctx: ctx(),
            at: None,
            reply,
        }],
    );
    assert!(
        read.serve.is_empty(),
        "served without the write that a follower may have shown"
    );
    fx.send.extend(read.send);
    assert_eq!(settle(&mut peer, START, fx).serve.len(), 1);
    assert!(peer.lease.end().is_current());
}

/// Seed 4: a raft snapshot made before a change of membership was kept, and sent for ever to the peer that it does not list.
#[test]
fn a_raft_snapshot_of_another_membership_is_not_kept() {
    let mut peer = lead_alone();
    let generated = |region: metapb::Region| {
        let key = crate::snapshot::Key {
            region: RegionId(1),
            position: LogPosition { index: 6, term: 6 },
        };
        Event::Generated(Some(Generated {
            key,
            region,
            data: std::sync::Arc::new(()),
        }))
    };
    let now = peer.region.as_ref().clone();
    let _ = peer.step(START, [generated(now.clone())]);
    assert!(
        peer.snapshots.generated.is_some(),
        "one of this membership is there to be sent"
    );
    let mut before = now;
    before.region_epoch = Some(metapb::RegionEpoch { conf_ver: 0, version: 1 });
    peer.snapshots.generated = None;
    let _ = peer.step(START, [generated(before)]);
    assert!(peer.snapshots.generated.is_none());
}

/// What a raft snapshot is read from holds back the whole engine.
#[test]
fn a_raft_snapshot_is_let_go_of_once_it_is_sent_or_nobody_comes_for_it() {
    let mut peer = lead_alone();
    let data: std::sync::Arc<dyn std::any::Any + Send + Sync> = std::sync::Arc::new(());
    let generate = |peer: &mut Peer| {
        let generated = Generated {
            key: crate::snapshot::Key {
                region: RegionId(1),
                position: LogPosition { index: 6, term: 6 },
            },
            region: peer.region.as_ref().clone(),
            data: data.clone(),
        };
        let _ = peer.step(START, [Event::Generated(Some(generated))]);
        assert_eq!(std::sync::Arc::strong_count(&data), 2);
    };
    generate(&mut peer);
    let _ = peer.step(START, [Event::SnapshotSent { to: PeerId(2), ok: true }]);
    assert!(peer.snapshots.generated.is_none());
    generate(&mut peer);
    let elections = |count: u32| (0..count * Config::default().election_ticks).map(|_| Event::Tick);
    let _ = peer.step(START, elections(2));
    assert!(peer.snapshots.generated.is_some());
    let _ = peer.step(START, elections(1));
    assert!(peer.snapshots.generated.is_none());
    assert_eq!(std::sync::Arc::strong_count(&data), 1);
}

/// Seed 27: a peer whose raft snapshot took the place of its log, but not of its data yet, campaigned; the crate answers with a panic.
#[test]
fn a_peer_that_installs_a_raft_snapshot_does_not_campaign() {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(LATER, [snapshot(20, 6)]);
    assert!(fx.writes.iter().any(|write| write.reset), "the log makes room for it");
    assert!(peer.is_installing());
    let ticks = (0..100).map(|_| Event::Tick);
    let told = [Event::Campaign, from_peer(2, MsgTimeoutNow, 6, |_| ())];
    for event in told.into_iter().chain(ticks) {
        let fx = peer.step(LATER, [event]);
        let sent = fx.send.iter().chain(fx.writes.iter().flat_map(|write| &write.send_after));
        let sent = sent.filter(|message| !message.asks_membership);
        assert_eq!(sent.count(), 0, "it asks for votes");
    }
}

/// Found by reading: the snapshot was told to be of the term of the new leader, so a store that led again a term later could write by
/// what it had read before the other led.
#[test]
fn a_read_that_outlives_its_leadership_keeps_its_term() {
    let mut peer = lead_three_of_seed(1);
    let (_written, reply) = slot();
    let mut fx = peer.step(START, [write("a", reply)]);
    let ready = fx.writes.remove(0).ready;
    // Committed, so the read index is beyond what is applied.
    let fx = peer.step(START, [Event::Persisted { ready }, acknowledged(7, 6)]);
    assert_eq!((peer.committed_index(), peer.applied.index), (7, 6));
    let (_read, context) = ask(&mut peer);
    let confirm = |id| from_peer(id, MsgHeartbeatResponse, 6, |message| message.context = context.clone());
    let confirmed = peer.step(LATER, [confirm(2), confirm(3)]);
    assert!(confirmed.serve.is_empty(), "not applied yet");
    let heard = peer.step(
        LATER,
        [from_peer(2, MsgAppend, 7, |message| {
            (message.index, message.log_term) = (7, 6)
        })],
    );
    assert!(!peer.is_leader() && peer.term() == 7);
    let mut served = settle(&mut peer, LATER, fx).serve;
    served.extend(settle(&mut peer, LATER, confirmed).serve);
    served.extend(settle(&mut peer, LATER, heard).serve);
    let terms: Vec<u64> = served.iter().map(|read| read.term).collect();
    assert_eq!(terms, [6]);
}

/// A store with a thousand regions at rest but one: a write that came together with the election was noted before the entry of the
/// leader's term, under the same index, and what was left of that kept the region awake until the next write.
#[test]
fn a_write_that_comes_with_the_election_leaves_nothing_behind() {
    let mut peer = peer(&[1]);
    let (written, reply) = slot();
    let fx = peer.step(START, [Event::Campaign, write("a", reply)]);
    assert!(peer.is_leader());
    let settled = settle(&mut peer, START, fx);
    settled.answers.into_iter().for_each(|(reply, outcome)| reply(outcome));
    assert_eq!(written.lock().take(), Some(Ok(())));
    assert!(peer.has_settled(), "{} proposals wait for ever", peer.proposals.pending.len());
}

/// Found by a test of placement under load: the placement driver had to wait a minute for its next chance.
#[test]
fn a_transfer_that_came_to_nothing_is_asked_for_again() {
    let mut peer = lead_three();
    let (config, mut now) = (Config::default(), START);
    let mut ticks_with_reports = |peer: &mut Peer, count: u32| {
        let mut reports = Vec::new();
        for tick in 0..count {
            now = now + config.tick.0;
            let fx = peer.step(now, [message(MsgHeartbeatResponse, 6), Event::Tick]);
            reports.extend(fx.report.is_some().then_some(tick));
            let _effects = settle(peer, now, fx);
        }
        reports
    };
    ticks_with_reports(&mut peer, 3);
    assert!(
        ticks_with_reports(&mut peer, 2 * config.election_ticks).is_empty(),
        "all is told"
    );

    let (_begun, reply) = slot();
    let fx = peer.step(START, [Event::TransferLeader { to: PeerId(2), reply }]);
    let _effects = settle(&mut peer, START, fx);
    let told = ticks_with_reports(&mut peer, 2 * config.election_ticks);
    assert!(
        peer.is_leader() && told.len() == 1 && told[0] <= config.election_ticks,
        "{told:?}"
    );
}

/// Found in a cluster of processes: the placement driver wanted a store to lead that nobody heard, and each try kept writes away for an
/// election timeout.
#[test]
fn leadership_is_not_handed_to_a_peer_that_does_not_answer() {
    let mut peer = lead_three_of_seed(1);
    let now = START + Config::default().election_timeout();
    let mut hand_over = |to, before: Option<Event>| {
        let (outcome, reply) = slot();
        let transfer = Event::TransferLeader { to: PeerId(to), reply };
        let mut fx = peer.step(now, before.into_iter().chain([transfer]));
        fx.admin_answers.drain(..).for_each(|(reply, outcome)| reply(outcome));
        let outcome = outcome.lock().take().expect("an answer");
        (outcome, peer.node.raft.lead_transferee)
    };
    let spoke = message(MsgHeartbeatResponse, 6);
    assert!(matches!(hand_over(3, Some(spoke)), (Err(AdminError::Refused { .. }), None)));
    assert!(matches!(hand_over(2, None), (Ok(()), Some(2))));
}

/// It kept writes away for an election timeout.
#[test]
fn a_successor_that_does_not_stand_for_election_is_soon_given_up() {
    let (mut peer, mut now, mut asked) = (lead_three_of_seed(1), START, 0);
    let (_begun, reply) = slot();
    let mut fx = peer.step(now, [Event::TransferLeader { to: PeerId(2), reply }]);
    loop {
        let sent = settle(&mut peer, now, fx).send;
        asked += sent.iter().filter(|message| message.kind == MsgTimeoutNow as u32).count();
        if peer.node.raft.lead_transferee.is_none() {
            break;
        }
        now = now + Config::default().tick.0;
        fx = peer.step(now, [message(MsgHeartbeatResponse, 6), Event::Tick]);
    }
    assert!(
        now.since(START) <= Config::default().election_timeout() / 3 && asked > 1,
        "{asked}"
    );
    let last = peer.last_index();
    let _proposed = peer.step(now, [write("a", Box::new(|_| ()))]);
    assert_eq!((peer.is_leader(), peer.last_index()), (true, last + 1));
}

/// Found by reading: a leader that heard nobody was heard by all, so that its followers waited for it for a timeout more.
#[test]
fn a_leader_that_no_quorum_answers_asks_another_to_stand_for_election() {
    let mut peer = lead_three_of_seed(1);
    let (config, mut now) = (Config::default(), START);
    let mut sent = Vec::new();
    while peer.is_leader() {
        now = now + config.tick.0;
        assert!(now.since(START) < 3 * config.tick.0 * config.election_ticks, "it leads on");
        let fx = peer.step(now, [Event::Tick]);
        sent = settle(&mut peer, now, fx).send;
    }
    assert!(sent.iter().any(|message| message.kind == MsgTimeoutNow as u32), "{sent:?}");
    assert!(!peer.lease.end().holds(now));
}

/// Seed 1c0 of `sim register`: a peer took the news of a write of the peer that the region had there before for its own, and told of a term that
/// was not durable.
#[test]
fn news_for_the_peer_before_is_none_for_this_one() {
    let mut peer = peer(&[1, 2, 3]);
    let told = peer.step(START, [from_peer(2, MsgHeartbeat, 6, |_| {})]);
    assert_eq!((told.send.len(), told.writes.len()), (0, 1), "the term must be durable first");
    let _ = peer.step(START, [Event::Persisted { ready: 9 }]);
    assert!(!peer.writes.pending.is_empty());
    let _ = peer.step(
        START,
        [Event::Persisted {
            ready: told.writes[0].ready,
        }],
    );
    assert!(peer.writes.pending.is_empty());
}

/// Found by reading: a leader that lost its place with writes under way and led again later answered new writes only once its log was as long
/// as the one that was lost.
#[test]
fn what_an_earlier_leadership_lost_holds_up_no_later_write() {
    let mut peer = lead_three_of_seed(1);
    let lost: Vec<_> = ["a", "b", "c", "d"]
        .map(|key| {
            let (lost, reply) = slot();
            let fx = peer.step(START, [write(key, reply)]);
            let _unheard = settle(&mut peer, START, fx);
            lost
        })
        .into();
    // Another leader writes one entry in their place.
    let replaced = from_peer(2, MsgAppend, 7, |message| {
        (message.index, message.log_term, message.commit) = (6, 6, 7);
        message.entries = vec![proto::ferrite_raft::Entry {
            index: 7,
            term: 7,
            ..Default::default()
        }];
    });
    let fx = peer.step(START, [replaced]);
    let mut answers = settle(&mut peer, START, fx).answers;
    for event in [
        Event::Campaign,
        message(MsgRequestPreVoteResponse, 8),
        message(MsgRequestVoteResponse, 8),
        acknowledged(8, 8),
    ] {
        let fx = peer.step(START, [event]);
        answers.append(&mut settle(&mut peer, START, fx).answers);
    }
    assert!(peer.is_leader() && peer.applied_in_term());
    let (written, reply) = slot();
    let fx = peer.step(START, [write("e", reply)]);
    answers.append(&mut settle(&mut peer, START, fx).answers);
    let fx = peer.step(START, [acknowledged(9, 8)]);
    answers.append(&mut settle(&mut peer, START, fx).answers);
    answers.into_iter().for_each(|(reply, outcome)| reply(outcome));
    assert_eq!(written.lock().take(), Some(Ok(())));
    for lost in lost {
        assert_eq!(lost.lock().take(), Some(Err(Error::StaleCommand)));
    }
}

/// Found by reading: of two raft snapshots in one step the second took the place of the first, which raft had taken already.
#[test]
fn of_two_raft_snapshots_in_one_step_the_first_is_taken() {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(LATER, [snapshot(20, 7), snapshot(15, 6)]);
    assert!(fx.writes.iter().any(|write| write.reset), "the log makes room for it");
    assert_eq!(fx.snapshots_unwanted, [LogPosition { index: 15, term: 6 }]);
    assert!(!fx.snapshot_refused, "its range stays taken");
}

/// Found by reading: a replica that knew at which index to read did so while its data was being replaced, and missed
/// keys.
#[test]
fn nothing_is_read_while_a_raft_snapshot_replaces_the_data() {
    let mut peer = peer(&[1, 2, 3]);
    let read = || Event::Read {
        ctx: Context {
            replica_read: true,
            ..ctx()
        },
        at: Some(5),
        reply: Box::new(|_| ()),
    };
    assert_eq!(peer.step(LATER, [read()]).serve.len(), 1, "5 is applied");
    let mut fx = peer.step(LATER, [snapshot(20, 6), read()]);
    let ready = fx.writes.remove(0).ready;
    assert!(fx.serve.is_empty());
    let fx = peer.step(LATER, [Event::Persisted { ready }, read()]);
    assert!(matches!(fx.apply[..], [ApplyTask::Install { .. }]) && fx.serve.is_empty());
    assert_eq!(peer.step(LATER, [installed(20, 6)]).serve.len(), 2);
}

/// Found by reading: such a write was answered as one that never will take place, though the raft snapshot may hold
/// it; and a leader that had asked for a raft snapshot to be made asked for none ever after.
#[test]
fn a_raft_snapshot_ends_what_an_earlier_leadership_waits_for() {
    let mut peer = lead_three_of_seed(1);
    let (written, reply) = slot();
    let _unheard = peer.step(START, [write("a", reply)]);
    peer.snapshots.is_generating = true;
    let fx = peer.step(START, [snapshot(20, 7)]);
    fx.answers.into_iter().for_each(|(reply, outcome)| reply(outcome));
    assert_eq!(written.lock().take(), Some(Err(Error::Deadline)));
    let ready = fx.writes.last().expect("the log makes room for it").ready;
    let _settled = peer.step(START, [Event::Persisted { ready }, installed(20, 7)]);
    assert!(!peer.snapshots.is_generating);
}

/// Found by reading: a leader that was elected at an unlucky tick looked at its log's length only when the crate had
/// just forgotten who is active.
#[test]
fn a_follower_that_lives_counts_at_every_tick() {
    let (mut peer, mut now) = (lead_three_of_seed(1), START);
    let config = Config::default();
    let answer = |id| from_peer(id, MsgHeartbeatResponse, 6, |_| {});
    for _ in 0..3 * config.election_ticks {
        now = now + config.tick.0;
        let fx = peer.step(now, [answer(2), answer(3), Event::Tick]);
        let _sent = settle(&mut peer, now, fx);
        assert_eq!(peer.matched_by_all(now), 0, "peer 3 has acknowledged nothing");
    }
    for _ in 0..config.election_ticks {
        now = now + config.tick.0;
        let _sent = peer.step(now, [answer(2), Event::Tick]);
    }
    assert_eq!(peer.matched_by_all(now), 6, "it fell silent");
}

/// Found by reading: a leader without a lease got a read and, in the same step, heard of its successor. The read went on as a replica's, without the
/// successor knowing of its timestamp: a transaction could still commit below it.
#[test]
fn a_read_that_a_leader_was_asked_is_refused_once_it_is_deposed() {
    let mut peer = lead_three_of_seed(1);
    let (_waits, reply) = slot();
    let read = Event::Read {
        ctx: ctx(),
        at: None,
        reply,
    };
    let fx = peer.step(LATER, [read, from_peer(2, MsgHeartbeat, 7, |_| ())]);
    assert!(!peer.is_leader());
    assert!(matches!(fx.read_errors[..], [(_, Error::NotLeader { .. })]));
    assert!(
        fx.send.iter().all(|message| message.context.is_empty()),
        "nobody is asked for an index"
    );
}

/// Found by reading: what a sole voter sent before its term was durable could come to a learner, and after a crash another entry in its place.
#[test]
fn a_sole_voter_tells_learners_of_its_term_once_that_is_durable() {
    let mut region = region(&[1, 2]);
    region.peers[1].role = metapb::PeerRole::Learner.into();
    let mut peer = peer_of_region(region, 1);
    let fx = peer.step(START, [Event::Campaign]);
    assert!(peer.is_leader());
    assert_eq!(fx.send.len(), 0);
    assert!(fx.writes[0].sync && !fx.writes[0].send_after.is_empty());
    // The disk is slow, and the learner ready for more.
    let term = peer.term();
    let heard = || from_peer(2, MsgHeartbeatResponse, term, |_| ());
    let later = peer.step(START, [heard()]);
    assert!(!later.writes.is_empty() && later.send.is_empty(), "{:?}", later.send);
    let ready = later.writes.last().expect("one at least").ready;
    let _ = peer.step(START, [Event::Persisted { ready }]);
    assert!(!peer.step(START, [heard()]).send.is_empty());
}

/// Found by reading: a split that came late let the new region's peer stand for election, and vote for a third, though it had just acknowledged a leader
/// that reads under its lease.
#[test]
fn a_new_region_that_is_led_already_needs_no_leader() {
    let mut peer = peer(&[1, 2, 3]);
    let heard = peer.step(START, [from_peer(2, MsgHeartbeat, 6, |_| ())]);
    let _ = settle(&mut peer, START, heard);
    let fx = peer.step(START, [Event::Lead]);
    assert!(fx.send.is_empty() && fx.writes.is_empty(), "it asks for votes");
    let fx = peer.step(START, [Event::Campaign]);
    assert!(!fx.send.is_empty() || !fx.writes.is_empty(), "told to, it does");
}

/// Found by reading: a region without a quorum left its last writes without an answer for days, and the latches of their keys held.
#[test]
fn whoever_waits_for_a_leader_of_the_past_is_told_that_the_outcome_is_not_known() {
    let mut peer = lead_three_of_seed(1);
    let (answer, reply) = slot();
    let _ = peer.step(START, [write("k", reply)]);
    let newer = peer.term() + 1;
    let _ = peer.step(START, [from_peer(2, MsgHeartbeat, newer, |_| ())]);
    assert!(!peer.is_leader() && answer.lock().is_none(), "the new leader may bring it");
    let late = START + peer.config.election_timeout() * 10;
    let fx = peer.step(late, [Event::Tick]);
    for (reply, result) in fx.answers {
        reply(result);
    }
    assert_eq!(answer.lock().take(), Some(Err(Error::Deadline)));
}

/// Found by reading: the leader's lease still held when another was elected by this vote.
#[test]
fn a_follower_that_hears_of_a_later_term_keeps_its_word_to_the_leader() {
    let mut peer = peer(&[1, 2, 3]);
    let mut grants = |events: Vec<Event>| {
        let fx = peer.step(LATER, events);
        let mut sent = fx.writes.iter().flat_map(|write| &write.send_after);
        sent.any(|message| message.kind == MsgRequestVoteResponse as u32 && !message.reject)
    };
    let refusal = from_peer(3, MsgRequestPreVoteResponse, 7, |message| message.reject = true);
    let request = || from_peer(3, MsgRequestVote, 8, |_| {});
    assert!(!grants(vec![message(MsgHeartbeat, 6), refusal, request()]));
    let ticks = (0..Config::default().election_ticks).map(|_| Event::Tick);
    assert!(grants(ticks.chain([request()]).collect()));
}

/// Found by reading: it had always begun the next campaign when the vote came.
#[test]
fn a_candidate_learns_to_wait_for_a_voter_with_a_slow_disk() {
    const SYNC_TICKS: u64 = 20;
    let (mut peer, mut votes) = (peer(&[1, 2, 3]), BTreeMap::new());
    for tick in 0..400 {
        let vote = votes.remove(&tick).map(|term| message(MsgRequestVoteResponse, term));
        let fx = peer.step(LATER, vote.into_iter().chain([Event::Tick]));
        let _sent = settle(&mut peer, LATER, fx);
        match peer.node.raft.state {
            StateRole::Leader => return,
            StateRole::PreCandidate => {
                let term = peer.term() + 1;
                let fx = peer.step(LATER, [message(MsgRequestPreVoteResponse, term)]);
                let _sent = settle(&mut peer, LATER, fx);
                votes.insert(tick + SYNC_TICKS, term);
            }
            StateRole::Follower | StateRole::Candidate => {}
        }
    }
    panic!("never elected");
}

/// Found by reading: under load a region's log was cut behind each raft snapshot before that had arrived.
#[test]
fn the_log_behind_a_raft_snapshot_is_kept_for_its_receiver_but_not_for_ever() {
    let mut peer = lead_three_of_seed(1);
    peer.config = Arc::new(Config {
        log_entries_max: 10,
        ..Config::default()
    });
    let alive = || from_peer(3, MsgHeartbeatResponse, 6, |_| {});
    let write_and_compact = |peer: &mut Peer, entries| {
        let mut step = |event: fn(&Peer) -> Event| {
            let fx = peer.step(START, [event(peer)]);
            let _sent = settle(peer, START, fx);
        };
        for _ in 0..entries {
            step(|_| write("k", Box::new(|_| ())));
            step(|peer| acknowledged(peer.last_index(), 6));
        }
        step(|peer| Event::Durable {
            applied: peer.applied.index,
        });
        for _ in 0..maintain::COMPACT_TICKS {
            step(|peer| acknowledged(peer.last_index(), 6));
            step(|_| Event::Tick);
        }
    };
    write_and_compact(&mut peer, 50);
    let position = peer.applied;
    assert_eq!(peer.first_index(), position.index + 1, "peer 3 needs a raft snapshot");
    let generated = Generated {
        key: crate::snapshot::Key {
            region: RegionId(1),
            position,
        },
        region: region(&[1, 2, 3]),
        data: Arc::new(()),
    };
    let fx = peer.step(START, [Event::Generated(Some(generated)), alive()]);
    assert_eq!(fx.send_snapshot.len(), 1);
    write_and_compact(&mut peer, 100);
    assert_eq!(peer.first_index(), position.index + 1);
    write_and_compact(&mut peer, 100);
    assert_eq!(peer.first_index(), peer.applied.index + 1);
}
