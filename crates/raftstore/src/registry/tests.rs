//! Tests of the registry.

use std::time::Duration;

use super::*;

const AT: LogPosition = LogPosition { index: 7, term: 5 };

fn range(id: u64, start: &str, end: &str, version: u64) -> Region {
    Region {
        id,
        start_key: start.to_owned().into(),
        end_key: end.to_owned().into(),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
        peers: vec![peer(10 * id)],
        ..Region::default()
    }
}

fn peer(id: u64) -> Peer {
    Peer {
        id,
        store_id: 1,
        ..Peer::default()
    }
}

fn parts() -> Parts {
    Parts {
        region: range(1, "m", "", 2),
        children: vec![range(2, "", "f", 2), range(3, "f", "m", 2)],
    }
}

fn whole() -> Registry {
    let registry = Registry::default();
    registry.hold(RegionId(1), PeerId(10), Some(range(1, "", "", 1)));
    registry
}

#[test]
fn range_has_one_owner() {
    let registry = whole();
    registry.hold(RegionId(2), PeerId(20), None);
    assert!(
        !registry.reserve(&range(2, "", "f", 2), AT),
        "the old region is still whole here"
    );
    let (created, ()) = registry.split(&parts(), &peer(10), |_| ());
    let made: Vec<_> = created.iter().map(|b| (b.region.id, b.me.id, b.was_waiting)).collect();
    assert_eq!(made, [(2, 20, true), (3, 30, false)]);
    registry.on_peer_updated(&parts().region);
    registry.on_region_changed(&range(1, "", "", 1));
    assert!(
        !registry.reserve(&range(2, "", "f", 2), AT),
        "the peer has not been notified of the split"
    );
    registry.on_region_changed(&range(2, "", "f", 2));
    assert!(
        registry.reserve(&range(2, "", "f", 2), AT),
        "a late update with the old range is ignored"
    );
    assert!(!registry.is_taken(&range(1, "m", "", 2)));
    assert!(registry.is_taken(&range(9, "e", "g", 1)));
}

/// The applier has split the region, and the peer has not learned of it yet. The second part gets no peer from the split.
#[test]
fn no_snapshot_replaces_a_range_that_the_parent_of_a_split_may_still_read() {
    let (registry, parts) = (whole(), parts());
    registry.hold(RegionId(3), PeerId(35), None);
    registry.split(&parts, &peer(10), |_| ());
    registry.on_region_changed(&parts.region);
    assert!(parts.children.iter().all(|child| !registry.reserve(child, AT)));
    assert!(!registry.is_taken(&parts.region), "a peer knows of its own snapshot");
    registry.on_peer_updated(&parts.region);
    assert!(parts.children.iter().all(|child| registry.reserve(child, AT)));
}

#[test]
fn a_destroyed_parent_reads_nothing() {
    let registry = whole();
    registry.split(&parts(), &peer(10), |_| ());
    registry.mark_destroyed(RegionId(1), PeerId(10), AT);
    registry.free(RegionId(1));
    assert!(registry.reserve(&range(2, "", "f", 2), AT));
}

#[test]
fn no_snapshot_replaces_a_range_that_the_source_of_a_merge_may_still_read() {
    let (registry, merged) = (Registry::default(), range(1, "", "", 3));
    registry.hold(RegionId(1), PeerId(10), Some(range(1, "", "m", 1)));
    registry.hold(RegionId(2), PeerId(20), Some(range(2, "m", "", 1)));
    registry.set_merging(RegionId(2), Some(Merging::default()));
    assert_eq!(registry.merge(RegionId(2), &merged, |_| ()), Some(()));
    assert!(!registry.reserve(&merged, AT));
    registry.on_peer_updated(&range(2, "m", "", 2));
    assert!(registry.reserve(&merged, AT));
}

/// A snapshot can move the target past the merge, and past a later split that separates it from the source's range.
#[test]
fn merged_source_stays_while_target_needs_it() {
    let (source, target) = (RegionId(2), RegionId(1));
    let registry = Registry::default();
    registry.hold(source, PeerId(20), Some(range(2, "m", "", 4)));
    assert!(registry.on_merged_away(source, target, 6), "no peer of the target is here");
    registry.hold(target, PeerId(10), Some(range(1, "", "m", 5)));
    assert!(
        !registry.on_merged_away(source, target, 6),
        "the target has not applied the merge"
    );
    registry.hold(target, PeerId(10), Some(range(1, "", "f", 7)));
    assert!(
        !registry.on_merged_away(source, target, 0),
        "a stored tombstone can lack the merged version"
    );
    assert!(registry.on_merged_away(source, target, 6), "the target is past the merge");
}

#[test]
fn region_created_by_split_is_not_registered_twice() {
    let registry = whole();
    let asked = range(2, "", "f", 2);
    assert!(
        !registry.try_register(PeerId(20), &asked),
        "the range still belongs to the parent"
    );
    let (created, ()) = registry.split(&parts(), &peer(10), |_| ());
    assert!(created.iter().all(|created| !created.was_waiting));
    registry.on_peer_updated(&parts().region);
    assert!(!registry.is_taken(&asked), "its range is its own");
    assert!(!registry.try_register(PeerId(20), &asked));
    assert_eq!(registry.held(RegionId(2)), Some((PeerId(20), Some(asked))));
    let registry = Registry::default();
    assert!(registry.try_register(PeerId(20), &range(2, "", "f", 2)));
    assert_eq!(registry.held(RegionId(2)), Some((PeerId(20), None)));
}

#[test]
fn incoming_snapshot_reserves_its_range() {
    let registry = Registry::default();
    registry.hold(RegionId(1), PeerId(10), None);
    registry.hold(RegionId(2), PeerId(20), None);
    assert!(registry.reserve(&range(1, "", "", 1), AT));
    assert!(!registry.reserve(&range(2, "", "f", 2), AT));
    // The next snapshot arrives while the first is being rejected.
    let next = LogPosition { index: 9, term: 5 };
    assert!(registry.reserve(&range(1, "", "", 1), next));
    registry.release(RegionId(1), AT);
    assert!(!registry.reserve(&range(2, "", "f", 2), AT));
    registry.release(RegionId(1), next);
    assert!(registry.reserve(&range(2, "", "f", 2), AT));
    registry.on_region_changed(&range(2, "", "f", 2));
    assert!(!registry.reserve(&range(1, "", "", 1), AT));
}

#[test]
fn split_skips_destroyed_and_replaced_peers() {
    let registry = whole();
    registry.mark_destroyed(RegionId(2), PeerId(20), LogPosition::default());
    registry.hold(RegionId(3), PeerId(35), None);
    let (created, ()) = registry.split(&parts(), &peer(10), |_| ());
    assert_eq!(created, []);
    assert_eq!(registry.held(RegionId(3)), Some((PeerId(35), None)));
}

/// The data is deleted key by key, while messages arrive and other regions change.
#[test]
fn destroyed_peers_range_stays_taken_until_freed() {
    let registry = whole();
    registry.mark_destroyed(RegionId(1), PeerId(10), LogPosition::default());
    let other = range(2, "", "f", 1);
    assert!(registry.is_destroying(RegionId(1)) && !registry.try_register(PeerId(20), &other));
    assert!(
        !registry.try_register(PeerId(11), &range(1, "", "", 1)),
        "nor is there a new peer of its region"
    );
    assert_eq!(registry.claim(RegionId(1), LogPosition::default()), Source::Gone);
    registry.free(RegionId(1));
    assert!(registry.try_register(PeerId(20), &other));
}

#[test]
fn only_unowned_ranges_are_cleared_and_reserved() {
    let registry = Registry::default();
    registry.hold(RegionId(1), PeerId(10), Some(range(1, "c", "e", 1)));
    registry.hold(RegionId(2), PeerId(20), None);
    assert!(registry.reserve(&range(2, "g", "", 1), AT));
    let (start, end, mut cleared) = (keys::data_key(b"a"), keys::data_key(b"k"), Vec::new());
    assert_eq!(registry.overlapping(&start, &end), [RegionId(1)]);
    let clear = |start: &[u8], end: &[u8]| {
        assert!(registry.is_taken(&range(3, "e", "f", 1)));
        cleared.push([start, end].concat());
        Ok::<(), ()>(())
    };
    assert_eq!(registry.with_unowned(&start, &end, clear), Ok(()));
    assert_eq!(cleared, [b"zazc", b"zezg"]);
    assert!(!registry.is_taken(&range(3, "e", "f", 1)));
}

#[test]
fn a_merge_target_does_not_wait_for_a_paused_source() {
    let registry = whole();
    registry.await_source(RegionId(1), RegionId(2));
    assert_eq!(registry.claim(RegionId(1), AT), Source::Lags);
    assert_eq!(registry.set_paused(RegionId(1), true), Some(RegionId(2)));
    assert_eq!(registry.claim(RegionId(1), AT), Source::Gone);
}

#[test]
fn early_messages_wait_for_their_peer() {
    let registry = whole();
    let message = |region_id, from: u64, term| RaftMessage {
        region_id,
        from: Some(peer(from)),
        term,
        ..RaftMessage::default()
    };
    registry.buffer_early_message(message(2, 21, 6));
    registry.buffer_early_message(message(2, 21, 7));
    registry.buffer_early_message(message(3, 31, 6));
    assert_eq!(registry.take_early(RegionId(2)), [message(2, 21, 7)]);
    assert_eq!(registry.take_early(RegionId(2)), []);
}

#[test]
fn peers_and_boundaries_follow_splits_merges_and_removals() {
    let registry = whole();
    let mut version = registry.version();
    let mut check = |peers: &[u64], starts: &[&str]| {
        let held: Vec<u64> = (1..=3).filter(|id| registry.holds(RegionId(*id), PeerId(10 * id))).collect();
        let starts = starts.iter().map(|key| keys::data_key(key.as_bytes()));
        assert_eq!(held, peers);
        assert_eq!(
            registry.boundaries(),
            starts.chain([keys::data_end_key(b"")]).collect::<Vec<_>>()
        );
        assert_ne!(std::mem::replace(&mut version, registry.version()), registry.version());
    };
    registry.split(&parts(), &peer(10), |_| ());
    check(&[1, 2, 3], &["", "f", "m"]);
    registry.merge(RegionId(3), &range(1, "f", "", 3), |_| ());
    check(&[1, 2], &["", "f"]);
    registry.free(RegionId(2));
    check(&[1], &["f"]);
}

/// Makes the calls of message routing and of a step on another thread, and asserts that they return.
fn must_serve_raft_threads(registry: &Arc<Registry>) {
    let (registry, (sender, served)) = (registry.clone(), crossbeam_channel::bounded(1));
    base::thread::spawn("raft-test", move || {
        registry.buffer_early_message(RaftMessage::default());
        registry.release(RegionId(1), AT);
        registry.on_peer_updated(&range(1, "", "", 1));
        let _gone = sender.send(registry.held(RegionId(1)).is_some());
    });
    assert_eq!(served.recv_timeout(Duration::from_secs(30)), Ok(true));
}

#[test]
fn raft_threads_do_not_wait_for_the_write_of_a_split_or_merge() {
    let registry = Arc::new(whole());
    registry.split(&parts(), &peer(10), |_| must_serve_raft_threads(&registry));
    let merged = registry.merge(RegionId(3), &range(1, "f", "", 3), |_| must_serve_raft_threads(&registry));
    assert_eq!(merged, Some(()));
}

/// The split's batch would otherwise overwrite the tombstone.
#[test]
fn new_peer_is_not_destroyed_before_its_split_is_written() {
    let (registry, (sender, destroyed)) = (Arc::new(whole()), crossbeam_channel::bounded(1));
    registry.split(&parts(), &peer(10), |_| {
        let registry = registry.clone();
        base::thread::spawn("control-test", move || {
            let _gone = sender.send(registry.mark_destroyed(RegionId(2), PeerId(20), AT).is_some());
        });
        assert!(destroyed.recv_timeout(Duration::from_millis(50)).is_err());
    });
    assert_eq!(destroyed.recv_timeout(Duration::from_secs(30)), Ok(true));
}
