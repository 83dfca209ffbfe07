//! A replica whose data is unusable is rebuilt without losing a vote, an acknowledged entry or the last good copy.

use proto::ferrite_raft::{Entry, SnapshotMeta};
use raft::eraftpb::MessageType::{MsgAppend, MsgSnapshot, MsgTimeoutNow};

use super::*;
use crate::command::{ConfKind, ConfOne};
use crate::message::{conf_state_to_wire, is_snapshot_request};

/// Returns the messages of a step, including those that wait for a sync, and whether it replaces the log.
fn run(peer: &mut Peer, event: Event) -> (Vec<RaftMessage>, bool) {
    let mut fx = peer.step(START, [event]);
    let resets = fx.writes.iter().any(|write| write.reset);
    let mut sent: Vec<_> = fx.writes.iter_mut().flat_map(|write| write.send_after.drain(..)).collect();
    sent.extend(settle(peer, START, fx).send);
    (sent, resets)
}

/// Leader 2 of term 6 appends the entry `index`, and has committed up to `commit`.
fn append(index: u64, commit: u64) -> Event {
    from_peer(2, MsgAppend, 6, |message| {
        (message.index, message.log_term, message.commit) = (index - 1, if index == 6 { 5 } else { 6 }, commit);
        message.entries = vec![Entry {
            index,
            term: 6,
            ..Entry::default()
        }];
    })
}

fn snapshot(index: u64) -> Event {
    let region = region(&[1, 2, 3]);
    let meta = SnapshotMeta {
        index,
        term: 6,
        conf_state: Some(conf_state_to_wire(&crate::region::conf_state(&region))),
        region: Some(region),
    };
    from_peer(2, MsgSnapshot, 6, |message| message.snapshot = Some(Box::new(meta)))
}

fn request(from: u64) -> Event {
    from_peer(from, MsgAppendResponse, 6, |message| {
        (message.reject, message.index, message.request_snapshot) = (true, 6, 6);
    })
}

/// Has applied its whole log, which ends at 6.
fn corrupt_follower() -> Peer {
    let mut peer = peer(&[1, 2, 3]);
    run(&mut peer, append(6, 6));
    let (sent, _) = run(&mut peer, Event::Corrupt(true));
    assert!(sent.iter().any(is_snapshot_request));
    peer
}

fn leader_with_two_followers() -> Peer {
    let mut peer = lead_three_of_seed(1);
    run(&mut peer, from_peer(3, MsgAppendResponse, 6, |message| message.index = 6));
    peer
}

fn successors(sent: &[RaftMessage]) -> Vec<u64> {
    let offers = sent.iter().filter(|message| message.kind == MsgTimeoutNow as u32);
    offers.filter_map(|message| Some(message.to?.id)).collect()
}

#[test]
fn an_idle_replica_installs_a_snapshot_at_its_applied_index_only_if_it_is_corrupt() {
    let mut peer = corrupt_follower();
    assert!(run(&mut peer, snapshot(6)).1);
    assert!(peer.is_installing() && peer.term() == 6);
    let installed = Applied {
        position: LogPosition { index: 6, term: 6 },
        installed: Some(region(&[1, 2, 3])),
        ..Applied::default()
    };
    run(&mut peer, Event::Applied(installed));
    assert!(!peer.is_installing() && !peer.needs_rebuild());
    assert!(!run(&mut peer, snapshot(6)).1);
}

#[test]
fn a_corrupt_follower_acknowledges_entries_and_keeps_them() {
    let mut peer = corrupt_follower();
    for index in [7, 8] {
        let (sent, _) = run(&mut peer, append(index, 6));
        assert!(sent.iter().any(|message| !message.reject && message.index == index));
    }
    assert!(!run(&mut peer, snapshot(7)).1, "the snapshot lacks entry 8");
    assert_eq!(peer.last_index(), 8);
    assert!(run(&mut peer, snapshot(8)).1);
}

#[test]
fn a_corrupt_follower_declines_the_leadership() {
    let mut peer = corrupt_follower();
    run(&mut peer, message(MsgTimeoutNow, 6));
    assert_eq!(peer.term(), 6);
}

#[test]
fn a_corrupt_leader_transfers_to_a_follower_that_is_not_corrupt() {
    for (corrupt, expected) in [(&[2][..], &[3][..]), (&[3], &[2]), (&[2, 3], &[])] {
        let mut peer = leader_with_two_followers();
        for follower in corrupt {
            run(&mut peer, request(*follower));
        }
        run(&mut peer, Event::Corrupt(true));
        let sent = [2, 3].map(|from| run(&mut peer, from_peer(from, MsgHeartbeatResponse, 6, |_| {})).0);
        assert_eq!(successors(&sent.concat()), expected);
    }
}

#[test]
fn only_a_leader_with_good_data_serves_a_request() {
    for is_corrupt in [false, true] {
        let mut peer = leader_with_two_followers();
        run(&mut peer, Event::Corrupt(is_corrupt));
        let turn = turns(&peer.step(START, [request(2)]));
        let fx = peer.step(START, turn);
        assert_eq!(matches!(fx.apply[..], [ApplyTask::Generate]), !is_corrupt);
    }
}

#[test]
fn replication_resumes_if_the_snapshot_waits_for_the_followers_acknowledgement() {
    let mut peer = leader_with_two_followers();
    run(&mut peer, write("a", Box::new(drop)));
    let pending = |peer: &Peer| peer.node.raft.prs().get(2).expect("a member").pending_request_snapshot;
    run(&mut peer, request(2));
    assert_eq!(pending(&peer), 7);
    run(&mut peer, request(2));
    assert_eq!(pending(&peer), 6, "entry 7 cannot commit");
}

#[test]
fn a_rejected_offer_of_a_snapshot_is_not_logged_as_a_failure() {
    let (mut peer, to) = (lead_three_of_seed(1), base::PeerId(3));
    run(&mut peer, Event::OfferSnapshot { to });
    for expected in [0, 1] {
        let fx = peer.step(START, [Event::SnapshotSent { to, ok: false }]);
        assert_eq!(fx.transitions.len(), expected);
    }
}

#[test]
fn the_last_good_replica_is_not_removed() {
    for (removed, is_rejected) in [(1, true), (2, false)] {
        let mut peer = leader_with_two_followers();
        run(&mut peer, request(2));
        run(&mut peer, request(3));
        let change = Event::ConfChange {
            epoch: ctx().epoch,
            changes: vec![ConfOne {
                kind: ConfKind::Remove as i32,
                peer: Some(region(&[removed]).peers[0]),
            }],
            reply: Box::new(drop),
        };
        let fx = peer.step(START, [change]);
        let rejection = matches!(&fx.admin_results[..], [(_, Err(error))] if error.to_string().contains("rebuilt"));
        assert_eq!(rejection, is_rejected);
    }
}

#[test]
fn a_paused_ingestion_is_retried_and_requests_a_snapshot() {
    let mut peer = peer(&[1, 2, 3]);
    run(&mut peer, append(6, 6));
    let paused = Applied {
        position: peer.applied(),
        is_ingest_paused: true,
        ..Applied::default()
    };
    run(&mut peer, Event::Applied(paused));
    assert!(run(&mut peer, Event::Tick).0.iter().any(is_snapshot_request));
    let tasks: Vec<_> = (0..12).flat_map(|_| peer.step(START, [Event::Tick]).apply).collect();
    assert!(matches!(tasks[..], [ApplyTask::Resume]));
}
