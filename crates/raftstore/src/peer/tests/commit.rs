//! When and how followers learn the commit index.

use proto::ferrite_raft::Entry;
use raft::eraftpb::MessageType::{MsgAppend, MsgReadIndex, MsgReadIndexResp};

use super::*;

/// Returns the commit indexes that an event makes the leader send to peer 2.
fn commits_sent(peer: &mut Peer, event: Event) -> Vec<u64> {
    let fx = peer.step(START, [event]);
    let sent = settle(peer, START, fx).send.into_iter();
    let to_follower = sent.filter(|message| message.to.is_some_and(|to| to.id == 2));
    to_follower.map(|message| message.commit).collect()
}

/// Returns a follower of peer 2 that has synced its log up to `last`, and knows only index 5 to be committed.
fn follower(last: u64) -> Peer {
    let mut peer = peer(&[1, 2, 3]);
    let entry = |index| Entry {
        term: 5,
        index,
        ..Entry::default()
    };
    let append = from_peer(2, MsgAppend, 5, |message| message.entries.extend((6..=last).map(entry)));
    let fx = peer.step(START, [append]);
    let _ = settle(&mut peer, START, fx);
    assert_eq!((peer.committed_index(), peer.last_index()), (5, last));
    peer
}

#[test]
fn commit_of_a_write_travels_with_the_next_append_or_heartbeat() {
    let peer = &mut lead_three_of_seed(1);
    for index in [7, 8] {
        assert_eq!(commits_sent(peer, write("k", Box::new(|_| ()))), [index - 1]);
        assert!(commits_sent(peer, acknowledged(index, 6)).is_empty());
        assert_eq!(peer.applied().index, index);
    }
    let ticks = 0..Config::default().heartbeat_ticks;
    assert_eq!(Vec::from_iter(ticks.flat_map(|_| commits_sent(peer, Event::Tick))), [8]);
}

#[test]
fn commit_of_an_admin_entry_is_broadcast_at_once() {
    let peer = &mut lead_three_of_seed(1);
    let wanted = crate::data::digest::Request {
        number: 1,
        safe_point: base::Ts(0),
    };
    let reply = Box::new(|_| ());
    assert_eq!(commits_sent(peer, Event::Digest { wanted, reply }), [6]);
    assert_eq!(commits_sent(peer, write("k", Box::new(|_| ()))), [6]);
    assert_eq!(commits_sent(peer, acknowledged(7, 6)), [7]);
    assert!(commits_sent(peer, acknowledged(8, 6)).is_empty());
}

#[test]
fn busy_follower_applies_a_broadcast_commit_at_once() {
    let broadcast = from_peer(2, MsgAppend, 5, |message| (message.index, message.commit) = (7, 6));
    assert_eq!(follower(7).step(START, [broadcast]).apply.len(), 1);
}

#[test]
fn follower_asks_once_for_the_commit_that_its_reads_wait_for() {
    let mut peer = follower(6);
    let read = |index| Event::Read {
        ctx: Context {
            replica_read: true,
            ..ctx()
        },
        at: Some(index),
        reply: Box::new(|_| ()),
    };
    let fx = peer.step(START, [read(5)]);
    assert_eq!((fx.send.len(), fx.serve.len()), (0, 1));

    let mut sent = peer.step(START, [read(6)]).send;
    sent.append(&mut peer.step(START, [read(6)]).send);
    let [request] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!(request.kind, MsgReadIndex as u32);

    let response = from_peer(2, MsgReadIndexResp, 5, |message| {
        (message.index, message.entries) = (6, request.entries.clone());
    });
    let fx = peer.step(START, [response]);
    assert_eq!(settle(&mut peer, START, fx).serve.len(), 2);
}
