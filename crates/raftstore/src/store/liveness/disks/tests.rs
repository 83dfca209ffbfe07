//! Tests of the rules for full and hung disks. Store 1 decides, and each store holds the peer with its own ID.

use base::MonoTime;
use proto::ferrite_raft::{Ingest, SnapshotMeta};
use proto::metapb::RegionEpoch;
use raft::eraftpb::MessageType;

use super::*;
use crate::command;
use crate::config::Config;

/// Store 1's view of the stores, one letter each: `h` healthy, `a` almost full, `f` full, `s` hung, `u` unreachable,
/// `q` quarantined, `l` slow.
fn view(disks: &str) -> StoreLiveness {
    let mut liveness = StoreLiveness::new(StoreId(1), &Config::default());
    for (disk, store) in disks.chars().zip((1..).map(StoreId)) {
        match disk {
            's' => liveness.note_hung(store, true),
            'l' => liveness.note_slow(store, true),
            'a' => liveness.note_space(store, DiskSpace::AlmostFull),
            'f' => liveness.note_space(store, DiskSpace::Full),
            'u' => assert!(liveness.unreachable.insert(store)),
            'q' => liveness.note_quarantined(PeerId(store.0)),
            _ => {}
        }
    }
    liveness
}

fn peer(id: u64) -> Peer {
    Peer {
        id,
        store_id: id,
        ..Peer::default()
    }
}

fn region() -> Region {
    Region {
        id: 7,
        peers: (1..=3).map(peer).collect(),
        ..Region::default()
    }
}

fn append_to_3(data: Vec<u8>) -> RaftMessage {
    RaftMessage {
        kind: MessageType::MsgAppend as u32,
        to: Some(peer(3)),
        entries: vec![Entry {
            data: data.into(),
            ..Entry::default()
        }],
        ..RaftMessage::default()
    }
}

fn put() -> RaftMessage {
    let (cf, key, value) = (Cf::Default, "k".into(), "v".into());
    append_to_3(command::encode_changes(
        RegionEpoch::default(),
        vec![Modify::Put { cf, key, value }],
    ))
}

#[test]
fn a_compressed_entry_is_judged_by_its_changes() {
    let (cf, key, value) = (Cf::Default, || "k".repeat(3000).into(), "v".into());
    for (change, adds) in [
        (Modify::Delete { cf, key: key() }, false),
        (Modify::Put { cf, key: key(), value }, true),
    ] {
        let plain = command::encode_changes(RegionEpoch::default(), vec![change]);
        let data = engine::frame::Compressor::default().compress(&plain).unwrap().into();
        assert_eq!(
            entry_adds_data(&Entry {
                data,
                ..Entry::default()
            }),
            adds
        );
    }
}

#[test]
fn leaderships_move_only_to_the_best_reachable_voter_that_is_better() {
    for (disks, expected) in [
        ("hhh", [None, None]),
        ("sss", [None, None]),
        ("aaa", [None, None]),
        ("afs", [None, None]),
        ("aau", [None, None]),
        ("ahh", [Some(2), Some(3)]),
        ("shh", [Some(2), Some(3)]),
        ("ash", [Some(3), Some(3)]),
        ("sua", [Some(3), Some(3)]),
        ("aqh", [Some(3), Some(3)]),
        ("faf", [Some(2), Some(2)]),
    ] {
        let successors = [0, 1].map(|attempt| view(disks).successor(&region(), attempt).map(|peer| peer.0));
        assert_eq!(successors, expected, "{disks}");
    }
}

#[test]
fn transfers_to_worse_disks_are_rejected() {
    for (disks, is_allowed) in [
        ("hs", false),
        ("ha", false),
        ("as", false),
        ("sa", true),
        ("ss", true),
        ("aa", true),
    ] {
        let checked = view(disks).check_transfer(&region(), PeerId(2));
        assert_eq!(checked.is_ok(), is_allowed, "{disks}");
    }
}

#[test]
fn a_follower_gets_data_only_if_it_is_needed_and_always_gets_deletes() {
    let (cf, key) = (Cf::Default, "k".into());
    let delete = command::encode_changes(RegionEpoch::default(), vec![Modify::Delete { cf, key }]);
    let ingest = command::encode_ingest(&Context::default(), Ingest::default());
    let appends = [put(), append_to_3(ingest), append_to_3(delete), append_to_3(Vec::new())];
    for (disks, expected) in [
        ("hha", [true, true, false, false]),
        ("hhf", [true, true, false, false]),
        ("aaf", [false; 4]),
        ("hsa", [false; 4]),
        ("hua", [false; 4]),
        ("hqa", [false; 4]),
        ("aaa", [false; 4]),
    ] {
        let withheld = appends.each_ref().map(|append| view(disks).withholds(&region(), append));
        assert_eq!(withheld, expected, "{disks}");
    }
}

#[test]
fn a_follower_that_misses_entries_gets_one_offer_per_round() {
    let mut liveness = view("hha");
    let mut offers = Vec::new();
    for _ in 0..2 * OFFER_TICKS {
        assert!(liveness.withholds(&region(), &put()));
        offers.extend(liveness.on_tick(MonoTime(1), || (1..=3).map(StoreId).collect()).offer);
    }
    assert_eq!(offers, [(RegionId(7), PeerId(3)); 2]);
}

#[test]
fn a_peer_that_no_longer_asks_for_its_removal_counts_again() {
    let mut liveness = view("hqa");
    for _ in 0..2 * QUARANTINE_TICKS {
        liveness.on_tick(MonoTime(1), || (1..=3).map(StoreId).collect());
    }
    assert!(liveness.withholds(&region(), &put()));
}

#[test]
fn a_snapshot_without_a_description_keeps_the_reserve() {
    let admit = |space| admit_snapshot(space, &RaftMessage::default(), || 100);
    assert_eq!(admit(DiskSpace::Enough), Some(Reserve::Keep));
    assert_eq!(admit(DiskSpace::AlmostFull), None);
}

#[test]
fn a_snapshot_uses_the_reserve_only_if_it_frees_space_or_restores_a_majority() {
    for (disks, sent_bytes, expected) in [
        ("hhh", 100, Some(Reserve::Keep)),
        ("hha", 90, None),
        ("hha", 50, Some(Reserve::UseBallast)),
        ("hha", 0, Some(Reserve::UseBallast)),
        ("hua", 200, Some(Reserve::Use)),
        ("hqa", 200, Some(Reserve::Use)),
        ("huh", 200, Some(Reserve::Use)),
        ("aaa", 200, Some(Reserve::Use)),
        ("huf", 90, None),
        ("huf", 0, Some(Reserve::UseBallast)),
        ("hhf", 50, Some(Reserve::UseBallast)),
    ] {
        let mut message = RaftMessage {
            to: Some(peer(3)),
            snapshot: Some(Box::new(SnapshotMeta {
                region: Some(region()),
                ..SnapshotMeta::default()
            })),
            ..RaftMessage::default()
        };
        let liveness = view(disks);
        liveness.describe_snapshot(&mut message, |_| sent_bytes);
        let admitted = admit_snapshot(liveness.space(StoreId(3)), &message, || 100);
        assert_eq!(admitted, expected, "{disks}, {sent_bytes} bytes");
    }
}

#[test]
fn a_sick_followers_write_limit_is_ignored_only_while_the_others_form_a_majority() {
    let ignores = |disks, store| view(disks).ignores_write_limit(&region(), StoreId(store));
    for disks in ["hhl", "hhs", "lhl"] {
        assert_eq!([1, 2, 3].map(|store| ignores(disks, store)), [false, false, true], "{disks}");
    }
    for disks in ["hhh", "hll", "hsl", "hul", "hal", "hql"] {
        assert!(!ignores(disks, 3), "{disks}");
    }
}

#[test]
fn full_disks_stop_puts_first_then_deletes_and_never_range_deletions_or_gc() {
    let (cf, key) = (Cf::Default, || "k".into());
    let writes = [
        (
            Modify::Put {
                cf,
                key: key(),
                value: key(),
            },
            false,
        ),
        (Modify::Delete { cf, key: key() }, false),
        (Modify::Delete { cf, key: key() }, true),
        (
            Modify::DeleteRange {
                cf,
                start: key(),
                end: key(),
            },
            false,
        ),
    ];
    for (disks, rejected) in [
        ("hhf", 0),
        ("haa", 1),
        ("aau", 1),
        ("aaf", 2),
        ("haf", 2),
        ("fhh", 2),
        ("fff", 2),
    ] {
        for (number, (change, allow_full)) in writes.clone().into_iter().enumerate() {
            let ctx = Context {
                allow_full,
                ..Context::default()
            };
            let store = view(disks).rejects_write(&region(), &ctx, &[change]);
            assert_eq!(store.is_some(), number < rejected, "write {number} on {disks}");
        }
    }
}
