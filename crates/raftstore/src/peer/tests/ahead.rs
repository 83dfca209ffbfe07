//! A leader whose own syncs do not complete.

use rand::{Rng, SeedableRng};

use super::*;
use crate::peer::ahead::{BYTES_MAX, ENTRIES_MAX};

/// Returns a leader whose group has three peers. All three logs are synced up to index 6.
fn leader() -> Peer {
    let mut peer = lead_three_of_seed(1);
    assert!(acknowledge(&mut peer, 3).is_empty());
    peer
}

/// A follower acknowledges the whole log. Returns what the leader then applies.
fn acknowledge(peer: &mut Peer, follower: u64) -> Vec<(u64, Option<u64>)> {
    let last = peer.last_index();
    let response = from_peer(follower, MsgAppendResponse, 6, |message| message.index = last);
    applied_by(peer.step(START, [response]))
}

/// Returns the index and the synced index of each entry that is passed to the applier.
fn applied_by(fx: Effects) -> Vec<(u64, Option<u64>)> {
    let entries = fx.apply.into_iter().flat_map(|task| match task {
        ApplyTask::Entries(entries) => entries,
        _ => panic!("there are only entries"),
    });
    entries.map(|entry| (entry.index, entry.synced)).collect()
}

fn write_of(changes: Vec<Modify>) -> Event {
    Event::Write {
        ctx: ctx(),
        changes,
        deadline: MonoTime(u64::MAX),
        reply: Box::new(|_| ()),
    }
}

/// Proposes entries, which both followers acknowledge. Returns the event that ends the leader's sync, and what it has applied.
fn replicate(peer: &mut Peer, events: impl IntoIterator<Item = Event>) -> (Event, Vec<(u64, Option<u64>)>) {
    let ready = peer.step(START, events).writes.last().expect("an entry is proposed").ready;
    assert!(acknowledge(peer, 2).is_empty(), "one synced copy is no majority");
    (Event::Persisted { ready }, acknowledge(peer, 3))
}

#[test]
fn consecutive_writes_are_applied_once_both_followers_have_them() {
    let peer = &mut leader();
    let (first_sync, applied) = replicate(peer, [write_of(put("a"))]);
    assert_eq!(applied, [(7, Some(6))]);
    assert_eq!(replicate(peer, [write_of(put("b"))]).1, [(8, Some(6))]);
    assert!(applied_by(peer.step(START, [first_sync])).is_empty());
    assert_eq!(replicate(peer, [write_of(put("c"))]).1, [(9, Some(7))]);

    // The leader's sync counts again for later entries.
    let ready = peer.step(START, [write_of(put("d"))]).writes[0].ready;
    assert!(applied_by(peer.step(START, [Event::Persisted { ready }])).is_empty());
    assert_eq!(acknowledge(peer, 2), [(10, None)]);
}

#[test]
fn other_entries_and_the_writes_after_them_wait_for_the_leaders_sync() {
    let range = Modify::DeleteRange {
        cf: engine::Cf::Default,
        start: "a".into(),
        end: "b".into(),
    };
    let digest = Event::Digest {
        wanted: crate::data::digest::Request {
            number: 1,
            safe_point: base::Ts(0),
        },
        reply: Box::new(|_| ()),
    };
    let ingest = Event::Ingest {
        ctx: ctx(),
        ingest: proto::ferrite_raft::Ingest {
            term: 6,
            ..Default::default()
        },
        reply: Box::new(|_| ()),
    };
    let mixed = write_of([put("c"), vec![range.clone()]].concat());
    for event in [write_of(vec![range]), mixed, digest, ingest] {
        let peer = &mut leader();
        let (sync, applied) = replicate(peer, [write_of(put("a")), event, write_of(put("b"))]);
        assert_eq!(applied, [(7, Some(6))]);
        assert_eq!(applied_by(peer.step(START, [sync])), [(8, None), (9, None)]);
    }
}

#[test]
fn writes_wait_under_memory_pressure() {
    let peer = &mut leader();
    peer.set_memory_pressure(MemoryPressure::Low);
    let (sync, applied) = replicate(peer, [write_of(put("a"))]);
    assert!(applied.is_empty());
    assert_eq!(applied_by(peer.step(START, [sync])), [(7, None)]);
}

#[test]
fn unsynced_entries_are_limited_in_number_and_size() {
    const LARGE: usize = 3 << 20;
    for (bytes, count) in [(1, ENTRIES_MAX as usize), (LARGE, BYTES_MAX / LARGE)] {
        // The limit counts an entry as it is written, so the value must not compress.
        let (peer, mut value) = (&mut leader(), vec![0; bytes]);
        SmallRng::seed_from_u64(1).fill_bytes(&mut value);
        let change = Modify::Put {
            cf: engine::Cf::Default,
            key: "k".into(),
            value: value.into(),
        };
        let put = || [write_of(vec![change.clone()])];
        for _ in 0..count {
            assert_eq!(replicate(peer, put()).1.len(), 1);
        }
        let (sync, applied) = replicate(peer, put());
        assert!(applied.is_empty());
        assert_eq!(applied_by(peer.step(START, [sync])).len(), 1);
        assert_eq!(replicate(peer, put()).1.len(), 1, "the sync has reset the limits");
    }
}

#[test]
fn unsynced_entries_are_neither_evicted_nor_compacted() {
    let peer = &mut leader();
    let (sync, _) = replicate(peer, [write_of(put("a"))]);
    let applied = Event::Applied(Applied {
        position: LogPosition { index: 7, term: 6 },
        ..Applied::default()
    });
    let compacted = |fx: Effects| fx.writes.iter().find_map(|write| write.compact_to);
    let fx = peer.step(START, [applied, Event::Durable { applied: 7 }, Event::TrimLog]);
    assert_eq!(compacted(fx), Some(6));
    assert!(peer.cached_bytes() > 0);
    assert_eq!(compacted(peer.step(START, [sync, Event::TrimLog])), Some(7));
}
