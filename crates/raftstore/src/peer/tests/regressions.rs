//! Minimal regression tests for bugs that the simulator or code review found.

use super::*;
use proto::ferrite_raft::{ConfState, SnapshotMeta};
use raft::eraftpb::MessageType::{MsgAppend, MsgReadIndex, MsgReadIndexResp, MsgSnapshot, MsgTimeoutNow};

/// A time at which every lease has expired.
const LATER: MonoTime = MonoTime(START.0 + 60_000_000_000);

/// Returns a Raft snapshot from peer 2.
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

/// Returns the event that reports the snapshot's installation.
fn installed(index: u64, term: u64) -> Event {
    Event::Applied(Applied {
        position: LogPosition { index, term },
        installed: Some(region(&[1, 2, 3])),
        ..Applied::default()
    })
}

/// Starts a read that needs a read index. Returns its result slot and the round's context.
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

/// Peers 2 and 3 confirm the round with this context. Returns the number of reads served.
fn served_after(peer: &mut Peer, context: &bytes::Bytes) -> usize {
    let confirm = |id| from_peer(id, MsgHeartbeatResponse, 6, |message| message.context = context.clone());
    let fx = peer.step(LATER, [confirm(2), confirm(3)]);
    settle(peer, LATER, fx).serve.len()
}

/// A deposed leader could otherwise serve the read and renew its lease.
#[test]
fn late_confirmation_of_duplicate_read_index_serves_no_later_read() {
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

/// Round numbers restart with the peer, so a late confirmation must not match a round of a later incarnation.
#[test]
fn confirmation_from_before_restart_serves_no_read() {
    let (mut former, mut peer) = (lead_three_of_seed(1), lead_three_of_seed(2));
    let (_lost, late) = ask(&mut former);
    let (_waits, context) = ask(&mut peer);
    assert_eq!(
        served_after(&mut peer, &late),
        0,
        "a confirmation for an earlier incarnation served the read"
    );
    assert_eq!(served_after(&mut peer, &context), 1);
}

/// A follower may already have applied and served entries that the leader has not applied.
#[test]
fn lease_read_waits_for_committed_entries() {
    let mut peer = lead_three_of_seed(1);
    let (_written, reply) = slot();
    let mut fx = peer.step(START, [write("a", reply)]);
    let ready = fx.writes.remove(0).ready;
    let mut fx = peer.step(START, [Event::Persisted { ready }, acknowledged(7, 6)]);
    assert_eq!(
        (peer.committed_index(), peer.applied.index),
        (7, 6),
        "the entry is committed but not applied"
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

/// A snapshot from before a membership change would be sent forever to a peer that it does not list.
#[test]
fn snapshot_with_stale_membership_is_dropped() {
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

/// A generated snapshot pins data in the whole engine.
#[test]
fn snapshot_is_released_when_sent_or_expired() {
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
    let wait_elections = |peer: &mut Peer, count: u32| {
        (0..count * Config::default().election_ticks).for_each(|_| drop(peer.step(START, [Event::Tick])));
    };
    wait_elections(&mut peer, 2);
    assert!(peer.snapshots.generated.is_some());
    wait_elections(&mut peer, 1);
    assert!(peer.snapshots.generated.is_none());
    assert_eq!(std::sync::Arc::strong_count(&data), 1);
}

/// The crate panics if a peer campaigns after a snapshot has replaced its log but not its data.
#[test]
fn a_peer_that_installs_a_raft_snapshot_does_not_campaign() {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(LATER, [snapshot(20, 6)]);
    assert!(fx.writes.iter().any(|write| write.reset), "the snapshot resets the log");
    assert!(peer.is_installing());
    let ticks = (0..100).map(|_| Event::Tick);
    let events = [Event::Campaign, from_peer(2, MsgTimeoutNow, 6, |_| ())];
    for event in events.into_iter().chain(ticks) {
        let fx = peer.step(LATER, [event]);
        let sent = fx.send.iter().chain(fx.writes.iter().flat_map(|write| &write.send_after));
        let sent = sent.filter(|message| !message.asks_membership);
        assert_eq!(sent.count(), 0, "it asks for votes");
    }
}

/// If the read reported the new term, a store that leads again later could write based on data from before the other leader's
/// term.
#[test]
fn read_served_after_step_down_keeps_its_term() {
    let mut peer = lead_three_of_seed(1);
    let (_written, reply) = slot();
    let mut fx = peer.step(START, [write("a", reply)]);
    let ready = fx.writes.remove(0).ready;
    // The entry is committed, so the read index is above the applied index.
    let fx = peer.step(START, [Event::Persisted { ready }, acknowledged(7, 6)]);
    assert_eq!((peer.committed_index(), peer.applied.index), (7, 6));
    let (_read, context) = ask(&mut peer);
    let confirm = |id| from_peer(id, MsgHeartbeatResponse, 6, |message| message.context = context.clone());
    let confirmed = peer.step(LATER, [confirm(2), confirm(3)]);
    assert!(confirmed.serve.is_empty(), "not applied yet");
    let stepped_down = peer.step(
        LATER,
        [from_peer(2, MsgAppend, 7, |message| {
            (message.index, message.log_term) = (7, 6)
        })],
    );
    assert!(!peer.is_leader() && peer.term() == 7);
    let mut served = settle(&mut peer, LATER, fx).serve;
    served.extend(settle(&mut peer, LATER, confirmed).serve);
    served.extend(settle(&mut peer, LATER, stepped_down).serve);
    let terms: Vec<u64> = served.iter().map(|read| read.term).collect();
    assert_eq!(terms, [6]);
}

/// The write must follow the leader's empty entry. With the same index, one proposal would stay pending and prevent hibernation.
#[test]
fn write_in_election_step_leaves_no_pending_proposal() {
    let mut peer = peer(&[1]);
    let (written, reply) = slot();
    let fx = peer.step(START, [Event::Campaign, write("a", reply)]);
    assert!(peer.is_leader());
    let settled = settle(&mut peer, START, fx);
    settled.write_results.into_iter().for_each(|(reply, outcome)| reply(outcome));
    assert_eq!(written.lock().take(), Some(Ok(())));
    assert!(
        peer.has_settled(),
        "{} proposals are still pending",
        peer.proposals.pending.len()
    );
}

/// PD could otherwise retry only at the next region heartbeat, a minute later.
#[test]
fn aborted_leader_transfer_triggers_report() {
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
        "there is nothing new to report"
    );

    let (_begun, reply) = slot();
    let fx = peer.step(
        START,
        [
            Event::TransferLeader { to: PeerId(2), reply },
            message(MsgHeartbeatResponse, 6),
        ],
    );
    let _effects = settle(&mut peer, START, fx);
    let reports = ticks_with_reports(&mut peer, 2 * config.election_ticks);
    assert!(
        peer.is_leader() && reports.len() == 1 && reports[0] <= config.election_ticks,
        "{reports:?}"
    );
}

/// Each such attempt would block writes for an election timeout.
#[test]
fn transfer_to_unresponsive_peer_is_rejected() {
    let mut peer = lead_three_of_seed(1);
    let now = START + Config::default().election_timeout();
    let mut transfer_to = |to, before: Option<Event>| {
        let (outcome, reply) = slot();
        let transfer = Event::TransferLeader { to: PeerId(to), reply };
        let mut fx = peer.step(now, before.into_iter().chain([transfer, message(MsgHeartbeatResponse, 6)]));
        fx.admin_results.drain(..).for_each(|(reply, outcome)| reply(outcome));
        let outcome = outcome.lock().take().expect("an answer");
        (outcome, peer.node.raft.lead_transferee)
    };
    let response = message(MsgHeartbeatResponse, 6);
    assert!(matches!(
        transfer_to(3, Some(response)),
        (Err(AdminError::Rejected { .. }), None)
    ));
    assert!(matches!(transfer_to(2, None), (Ok(()), Some(2))));
}

/// The transfer would otherwise block writes for an election timeout.
#[test]
fn transfer_is_aborted_early_if_target_does_not_campaign() {
    let (mut peer, mut now, mut asked) = (lead_three_of_seed(1), START, 0);
    let (_begun, reply) = slot();
    let mut fx = peer.step(
        now,
        [
            Event::TransferLeader { to: PeerId(2), reply },
            message(MsgHeartbeatResponse, 6),
        ],
    );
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

/// A leader that receives nothing may still reach its followers, which would then wait another election timeout.
#[test]
fn leader_without_quorum_prompts_follower_to_campaign() {
    let mut peer = lead_three_of_seed(1);
    let (config, mut now) = (Config::default(), START);
    let mut sent = Vec::new();
    while peer.is_leader() {
        now = now + config.tick.0;
        assert!(
            now.since(START) < 3 * config.tick.0 * config.election_ticks,
            "the leader did not step down"
        );
        let fx = peer.step(now, [Event::Tick]);
        sent = settle(&mut peer, now, fx).send;
    }
    assert!(sent.iter().any(|message| message.kind == MsgTimeoutNow as u32), "{sent:?}");
    assert!(!peer.lease.end().holds(now));
}

/// A peer must not mistake the completion of its predecessor's write for its own, and announce a term that is not durable.
#[test]
fn persisted_event_for_earlier_peer_is_ignored() {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(START, [from_peer(2, MsgHeartbeat, 6, |_| {})]);
    assert_eq!((fx.send.len(), fx.writes.len()), (0, 1), "the term must be durable first");
    let _ = peer.step(START, [Event::Persisted { ready: 9 }]);
    assert!(!peer.writes.pending.is_empty());
    let _ = peer.step(
        START,
        [Event::Persisted {
            ready: fx.writes[0].ready,
        }],
    );
    assert!(peer.writes.pending.is_empty());
}

/// After re-election, new writes must complete even if the log is still shorter than the one that was overwritten.
#[test]
fn lost_proposals_of_earlier_term_do_not_block_writes() {
    let mut peer = lead_three_of_seed(1);
    let lost: Vec<_> = ["a", "b", "c", "d"]
        .map(|key| {
            let (lost, reply) = slot();
            let fx = peer.step(START, [write(key, reply)]);
            let _unacknowledged = settle(&mut peer, START, fx);
            lost
        })
        .into();
    // Another leader replaces them with one entry.
    let replaced = from_peer(2, MsgAppend, 7, |message| {
        (message.index, message.log_term, message.commit) = (6, 6, 7);
        message.entries = vec![proto::ferrite_raft::Entry {
            index: 7,
            term: 7,
            ..Default::default()
        }];
    });
    let fx = peer.step(START, [replaced]);
    let mut answers = settle(&mut peer, START, fx).write_results;
    for event in [
        Event::Campaign,
        message(MsgRequestPreVoteResponse, 8),
        message(MsgRequestVoteResponse, 8),
        acknowledged(8, 8),
    ] {
        let fx = peer.step(START, [event]);
        answers.append(&mut settle(&mut peer, START, fx).write_results);
    }
    assert!(peer.is_leader() && peer.applied_in_term());
    let (written, reply) = slot();
    let fx = peer.step(START, [write("e", reply)]);
    answers.append(&mut settle(&mut peer, START, fx).write_results);
    let fx = peer.step(START, [acknowledged(9, 8)]);
    answers.append(&mut settle(&mut peer, START, fx).write_results);
    answers.into_iter().for_each(|(reply, outcome)| reply(outcome));
    assert_eq!(written.lock().take(), Some(Ok(())));
    for lost in lost {
        assert_eq!(lost.lock().take(), Some(Err(Error::StaleCommand)));
    }
}

/// The second snapshot must not replace the first, which Raft has already accepted.
#[test]
fn first_of_two_snapshots_in_one_step_is_accepted() {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(LATER, [snapshot(20, 7), snapshot(15, 6)]);
    assert!(fx.writes.iter().any(|write| write.reset), "the snapshot resets the log");
    assert_eq!(fx.snapshots_unwanted, [LogPosition { index: 15, term: 6 }]);
    assert!(!fx.snapshot_rejected, "its range stays taken");
}

/// A read with a known index would miss keys while the data is being replaced.
#[test]
fn reads_wait_for_snapshot_installation() {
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

/// The snapshot may include a pending write, so its outcome is unknown. The peer must also be able to generate snapshots again.
#[test]
fn snapshot_clears_pending_work_of_former_leader() {
    let mut peer = lead_three_of_seed(1);
    let (written, reply) = slot();
    let _unacknowledged = peer.step(START, [write("a", reply)]);
    peer.snapshots.is_generating = true;
    let fx = peer.step(START, [snapshot(20, 7)]);
    fx.write_results.into_iter().for_each(|(reply, outcome)| reply(outcome));
    assert_eq!(written.lock().take(), Some(Err(Error::Deadline)));
    let ready = fx.writes.last().expect("the snapshot resets the log").ready;
    let _settled = peer.step(START, [Event::Persisted { ready }, installed(20, 7)]);
    assert!(!peer.snapshots.is_generating);
}

/// A compaction check can fall on the tick at which the crate has just cleared `recent_active`.
#[test]
fn reachable_follower_limits_compaction_at_every_tick() {
    let (mut peer, mut now) = (lead_three_of_seed(1), START);
    let config = Config::default();
    let answer = |id| from_peer(id, MsgHeartbeatResponse, 6, |_| {});
    for _ in 0..3 * config.election_ticks {
        now = now + config.tick.0;
        let fx = peer.step(now, [answer(2), answer(3), Event::Tick]);
        let _sent = settle(&mut peer, now, fx);
        assert_eq!(
            peer.unneeded_index(now, super::super::lag::Keep::Present),
            0,
            "peer 3 has acknowledged nothing"
        );
    }
    for _ in 0..config.election_ticks {
        now = now + config.tick.0;
        let _sent = peer.step(now, [answer(2), Event::Tick]);
    }
    assert_eq!(
        peer.unneeded_index(now, super::super::lag::Keep::Present),
        6,
        "peer 3 is unreachable"
    );
}

/// A leader without a lease gets a read and steps down in the same step. As a replica read, its timestamp would be unknown to the
/// new leader, and a transaction could still commit below it.
#[test]
fn leader_read_is_rejected_after_step_down() {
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
        "no read index is requested"
    );
}

/// After a crash the voter could otherwise send a learner a different entry with the same index and term.
#[test]
fn sole_voter_sends_only_after_term_is_durable() {
    let mut region = region(&[1, 2]);
    region.peers[1].role = metapb::PeerRole::Learner.into();
    let mut peer = peer_of_region(region, 1);
    let fx = peer.step(START, [Event::Campaign]);
    assert!(peer.is_leader());
    assert_eq!(fx.send.len(), 0);
    assert!(fx.writes[0].sync && !fx.writes[0].send_after.is_empty());
    // The sync is still pending when the learner responds.
    let term = peer.term();
    let response = || from_peer(2, MsgHeartbeatResponse, term, |_| ());
    let later = peer.step(START, [response()]);
    assert!(!later.writes.is_empty() && later.send.is_empty(), "{:?}", later.send);
    let ready = later.writes.last().expect("one at least").ready;
    let _ = peer.step(START, [Event::Persisted { ready }]);
    assert!(!peer.step(START, [response()]).send.is_empty());
}

/// A split can be applied late, when the new peer has already acknowledged a leader that serves lease reads.
#[test]
fn split_peer_with_known_leader_does_not_campaign() {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(START, [from_peer(2, MsgHeartbeat, 6, |_| ())]);
    let _ = settle(&mut peer, START, fx);
    let fx = peer.step(START, [Event::Lead]);
    assert!(fx.send.is_empty() && fx.writes.is_empty(), "it asks for votes");
    let fx = peer.step(START, [Event::Campaign]);
    assert!(
        !fx.send.is_empty() || !fx.writes.is_empty(),
        "an explicit campaign starts an election"
    );
}

/// Without a quorum, the last writes would otherwise stay pending for days and hold the latches of their keys.
#[test]
fn former_leaders_proposals_time_out_with_unknown_outcome() {
    let mut peer = lead_three_of_seed(1);
    let (answer, reply) = slot();
    let _ = peer.step(START, [write("k", reply)]);
    let newer = peer.term() + 1;
    let _ = peer.step(START, [from_peer(2, MsgHeartbeat, newer, |_| ())]);
    assert!(
        !peer.is_leader() && answer.lock().is_none(),
        "the new leader may still commit it"
    );
    let late = START + peer.config.election_timeout() * 10;
    let fx = peer.step(late, [Event::Tick]);
    for (reply, result) in fx.write_results {
        reply(result);
    }
    assert_eq!(answer.lock().take(), Some(Err(Error::Deadline)));
}

/// The vote could otherwise elect another leader while the old leader's lease is valid.
#[test]
fn follower_withholds_vote_during_lease_despite_later_term() {
    let mut peer = peer(&[1, 2, 3]);
    let mut grants = |events: Vec<Event>| {
        let fx = peer.step(LATER, events);
        let mut sent = fx.writes.iter().flat_map(|write| &write.send_after);
        sent.any(|message| message.kind == MsgRequestVoteResponse as u32 && !message.reject)
    };
    let rejection = from_peer(3, MsgRequestPreVoteResponse, 7, |message| message.reject = true);
    let request = || from_peer(3, MsgRequestVote, 8, |_| {});
    assert!(!grants(vec![message(MsgHeartbeat, 6), rejection, request()]));
    assert!((0..Config::default().election_ticks).all(|_| !grants(vec![Event::Tick])));
    assert!(grants(vec![request()]));
}

/// Without backoff, each vote would arrive after the next campaign has started.
#[test]
fn candidate_backs_off_for_voter_with_slow_disk() {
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
