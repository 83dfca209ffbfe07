//! Tests of what a follower sends while its writes wait for a slow disk.

use proto::ferrite_raft::Entry;
use raft::eraftpb::EntryType;
use raft::eraftpb::MessageType::MsgAppend;

use super::*;

fn append(kind: EntryType) -> Event {
    let entry = Entry {
        kind: kind as u32,
        term: 6,
        index: 6,
        ..Entry::default()
    };
    from_peer(2, MsgAppend, 6, |append| append.entries = vec![entry])
}

fn kinds(messages: &[RaftMessage]) -> Vec<u32> {
    messages.iter().map(|message| message.kind).collect()
}

#[test]
fn a_heartbeat_response_waits_for_the_term_but_not_for_entries() {
    let mut peer = peer(&[1, 2, 3]);
    let first = peer.step(START, [message(MsgHeartbeat, 6)]);
    assert!(first.send.is_empty() && peer.step(START, [message(MsgHeartbeat, 6)]).send.is_empty());
    let _ = settle(&mut peer, START, first);

    let fx = peer.step(START, [append(EntryType::EntryNormal), message(MsgHeartbeat, 6)]);
    assert_eq!(kinds(&fx.send), [MsgHeartbeatResponse as u32]);
    assert_eq!(kinds(&fx.writes[0].send_after), [MsgAppendResponse as u32]);
    let mut next_round = || peer.step(START, [Event::Tick, message(MsgHeartbeat, 6), append(EntryType::EntryNormal)]);
    for ticks in 0..199 {
        let fx = next_round();
        assert_eq!(
            (kinds(&fx.send), fx.send[0].sync_ticks),
            (vec![MsgHeartbeatResponse as u32], ticks)
        );
        assert!(fx.writes.is_empty(), "nothing more waits for the log");
    }
    assert!(next_round().send.is_empty(), "the disk is hung");
}

#[test]
fn a_membership_change_is_applied_only_once_its_commit_is_durable() {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(START, [append(EntryType::EntryConfChangeV2)]);
    let _ = settle(&mut peer, START, fx);
    let fx = peer.step(START, [from_peer(2, MsgHeartbeat, 6, |heartbeat| heartbeat.commit = 6)]);
    let write = &fx.writes[0];
    assert!(write.sync && write.state.as_ref().is_some_and(|state| state.commit == 6));
    assert!(fx.apply.is_empty() && peer.step(START + Duration::from_secs(1), [Event::Tick]).apply.is_empty());
    assert_eq!(peer.step(START, [Event::Persisted { ready: write.ready }]).apply.len(), 1);
}
