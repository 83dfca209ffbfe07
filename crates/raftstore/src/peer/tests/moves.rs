//! The steps of a replica's move follow each other without a tick.

use raft::eraftpb::MessageType::{MsgAppend, MsgTimeoutNow};

use super::*;
use crate::apply::{Change, ConfApplied};
use crate::command::{self, ConfKind, ConfOne};

fn add_learner() -> Vec<ConfOne> {
    vec![ConfOne {
        kind: ConfKind::AddLearner as i32,
        peer: Some(region(&[4]).peers[0]),
    }]
}

/// Persists the writes of `fx`, and applies the entry of term 6 at `index` as [`add_learner`].
fn apply_change(peer: &mut Peer, fx: Effects, index: u64) -> Effects {
    let mut writes = fx.writes;
    while let Some(last) = writes.last() {
        writes = peer.step(START, [Event::Persisted { ready: last.ready }]).writes;
    }
    let change = ConfApplied {
        region: command::apply_conf_change(peer.region(), ctx().epoch, &add_learner()).unwrap(),
        raft: command::raft_conf_change(&add_learner()),
    };
    let applied = Applied {
        position: LogPosition { index, term: 6 },
        changes: vec![Change::Conf(change)],
        ..Applied::default()
    };
    peer.step(START, [Event::Applied(applied)])
}

#[test]
fn a_learner_is_created_filled_and_reported_without_a_tick() {
    let mut peer = lead_alone();
    let (epoch, changes, reply) = (ctx().epoch, add_learner(), Box::new(drop));
    let fx = peer.step(START, [Event::ConfChange { epoch, changes, reply }]);
    let fx = apply_change(&mut peer, fx, 7);
    assert!(fx.send.iter().any(crate::message::may_create_peer));
    assert_eq!(fx.report.unwrap().pending.len(), 1);

    let fx = peer.step(START, [from_peer(4, MsgHeartbeatResponse, 6, |_| {})]);
    let probed = fx.send.iter().find(|sent| sent.kind == MsgAppend as u32).unwrap().index;
    let rejection = from_peer(4, MsgAppendResponse, 6, |it| {
        (it.index, it.log_term, it.reject) = (probed, 0, true)
    });
    let turn = turns(&peer.step(START, [rejection]));
    assert!(matches!(peer.step(START, turn).apply[..], [ApplyTask::Generate]));
    assert_eq!(peer.step(START, [generated(&peer)]).send_snapshot.len(), 1);

    let mut acknowledge = || {
        peer.step(START, [from_peer(4, MsgAppendResponse, 6, |it| it.index = 7)])
            .report
    };
    assert_eq!(acknowledge().unwrap().pending, []);
    assert_eq!(acknowledge(), None);
}

#[test]
fn the_target_of_a_transfer_campaigns_as_soon_as_it_has_applied_the_membership() {
    let mut peer = peer(&[1, 2, 3]);
    let append = from_peer(2, MsgAppend, 6, |append| {
        append.commit = 6;
        append.entries.push(proto::ferrite_raft::Entry {
            index: 6,
            term: 6,
            kind: raft::eraftpb::EntryType::EntryConfChangeV2 as u32,
            ..Default::default()
        });
    });
    let fx = peer.step(START, [append, message(MsgTimeoutNow, 6)]);
    assert_eq!(peer.term(), 6);
    assert!(
        apply_change(&mut peer, fx, 6)
            .transitions
            .contains(&Transition::Election { term: 7 })
    );
}
