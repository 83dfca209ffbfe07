//! How settings, store patches and manual operators affect scheduling.

use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{SettingsPatch, StorePatch};

use super::placement::{beat_of_store, four_stores, schedule};
use super::*;
use crate::{ManualRequest, OperatorKind, Progress};

fn set(bench: &mut Bench, name: &str, text: &str, ttl_seconds: Option<u64>) {
    let values = vec![crate::schedule::settings::parse(name, text).unwrap()];
    schedule(
        bench,
        Kind::Settings(SettingsPatch {
            values,
            ttl_seconds,
            ..SettingsPatch::default()
        }),
    )
    .unwrap();
}

/// Regions 10 and 11, of 2 MiB each, on the only store.
fn small_regions(replicas: u32) -> (Bench, [RegionInfo; 2]) {
    let mut bench = Bench::bootstrapped();
    bench.must_ask(ClusterRequest::PutMaxPeerCount(replicas));
    let regions = [
        region(10, b"", b"m", 1, &[peer(110, 1)]),
        region(11, b"m", b"", 1, &[peer(111, 1)]),
    ];
    let infos = regions.map(|region| RegionInfo {
        approximate_bytes: 2 << 20,
        approximate_keys: 2,
        ..heartbeat(region, 6)
    });
    for info in &infos {
        assert_eq!(bench.beat(info.clone()), Ok(None));
    }
    beat_of_store(&mut bench, 1, 2);
    (bench, infos)
}

fn new_peer_store(bench: &mut Bench, info: &RegionInfo) -> Option<u64> {
    bench.beat(info.clone()).unwrap().map(|operator| match operator {
        Operator::AddLearner(peer) => peer.store_id,
        other => panic!("{other:?}"),
    })
}

#[test]
fn temporary_settings_stop_merges_until_they_expire_or_are_deleted() {
    for (name, text) in [
        ("merge-schedule-limit", "0"),
        ("max-merge-region-size", "1"),
        ("max-merge-region-keys", "1"),
        ("split-merge-interval", "1h"),
    ] {
        let (mut bench, [source, _]) = small_regions(1);
        let merges = |bench: &mut Bench| matches!(bench.beat(source.clone()), Ok(Some(Operator::Merge(_))));
        set(&mut bench, name, text, Some(60));
        set(&mut bench, "merge-schedule-limit", "8", None);
        assert!(!merges(&mut bench), "{name}");
        assert_eq!(State::from_record(bench.machine.state.to_record()), bench.machine.state);
        bench.wall.0 += 60_000;
        assert!(merges(&mut bench), "{name} expires");
        set(&mut bench, name, text, Some(60));
        set(&mut bench, name, text, Some(0));
        assert!(merges(&mut bench), "{name} is deleted");
    }
}

#[test]
fn limits_bound_concurrent_repairs() {
    for name in ["replica-schedule-limit", "max-snapshot-count"] {
        let (mut bench, [first, second]) = small_regions(3);
        set(&mut bench, name, "1", None);
        bench.must_ask(Request::PutStore(store(2)));
        beat_of_store(&mut bench, 2, 0);
        assert_eq!(new_peer_store(&mut bench, &first), Some(2));
        assert_eq!(new_peer_store(&mut bench, &second), None, "{name}");
        set(&mut bench, name, "2", None);
        assert_eq!(new_peer_store(&mut bench, &second), Some(2), "{name}");
    }
}

#[test]
fn a_store_rate_limit_spaces_new_peers() {
    let (mut bench, [first, second]) = small_regions(3);
    bench.must_ask(Request::PutStore(store(2)));
    schedule(
        &mut bench,
        Kind::StorePatch(StorePatch {
            store: 2,
            add_peer_rate: Some(4),
            ..StorePatch::default()
        }),
    )
    .unwrap();
    beat_of_store(&mut bench, 2, 0);
    assert_eq!(new_peer_store(&mut bench, &first), Some(2));
    assert_eq!(new_peer_store(&mut bench, &second), None);
    bench.now = bench.now + Duration::from_secs(15);
    assert_eq!(new_peer_store(&mut bench, &second), Some(2));
}

#[test]
fn max_store_down_time_decides_when_replicas_are_replaced() {
    let (mut bench, info) = four_stores();
    bench.now = bench.now + Duration::from_secs(61);
    [1, 2, 4].into_iter().for_each(|id| beat_of_store(&mut bench, id, 1));
    assert_eq!(new_peer_store(&mut bench, &info), None);
    set(&mut bench, "max-store-down-time", "1m0s", None);
    assert_eq!(new_peer_store(&mut bench, &info), Some(4));
}

#[test]
fn manual_operators_move_merge_and_halve_regions() {
    for want in [
        ManualRequest::Evict(StoreId(3)),
        ManualRequest::Stores([1, 2, 4].map(StoreId).into()),
    ] {
        let (mut bench, info) = four_stores();
        bench.must_ask(ClusterRequest::ManualRequest(RegionId(10), want));
        assert_eq!(new_peer_store(&mut bench, &info), Some(4));
    }
    let (mut bench, [source, target]) = small_regions(3);
    bench.must_ask(ClusterRequest::ManualRequest(RegionId(10), ManualRequest::Halve));
    assert_eq!(bench.beat(source.clone()), Ok(Some(Operator::Split(Vec::new()))));
    assert_eq!(bench.beat(source.clone()), Ok(None));
    assert!(
        bench
            .ask(ClusterRequest::ManualRequest(
                RegionId(10),
                ManualRequest::Merge(RegionId(10))
            ))
            .is_err()
    );
    bench.must_ask(ClusterRequest::ManualRequest(
        RegionId(10),
        ManualRequest::Merge(RegionId(11)),
    ));
    assert_eq!(bench.beat(source), Ok(Some(Operator::Merge(target.region))));
}

#[test]
fn addresses_are_withheld_after_a_move_until_stores_confirm_them() {
    let (mut bench, _) = four_stores();
    bench.machine.state.unconfirmed_stores = (1..=4).map(StoreId).collect();
    assert_eq!(bench.must_store(1).store.address, "");
    beat_of_store(&mut bench, 1, 1);
    assert_eq!(bench.must_store(1).store.address, store(1).address);
    for (id, other) in [(2, 3), (3, 2)] {
        bench.must_ask(Request::PutStore(Store { id, ..store(other) }));
        assert_eq!(
            bench.must_store(id).store.address,
            store(other).address,
            "stores can swap addresses"
        );
    }
}

#[test]
fn a_scatter_finishes_with_fewer_stores_than_replicas() {
    let (mut bench, [info, _]) = small_regions(3);
    bench.must_ask(ClusterRequest::Scatter {
        regions: vec![info.id()],
        group: String::new(),
    });
    assert_eq!(bench.beat(info.clone()), Ok(None));
    assert_eq!(
        bench.must_ask(ClusterRequest::OperatorOf(info.id())),
        Reply::OperatorOf(Some((OperatorKind::Scatter, Progress::Done)))
    );
}

#[test]
fn a_store_that_is_too_full_or_too_far_behind_gets_no_peer() {
    let (mut bench, [first, mut second]) = small_regions(3);
    bench.must_ask(Request::PutStore(store(2)));
    bench.must_ask(ClusterRequest::StoreHeartbeat(StoreStats {
        store_id: 2,
        capacity: 100 << 30,
        available: 7 << 30,
        ..StoreStats::default()
    }));
    assert_eq!(new_peer_store(&mut bench, &first), None);
    set(&mut bench, "max-pending-peer-count", "1", None);
    second.region.end_key = "t".into();
    let third = heartbeat(region(12, b"t", b"", 1, &[peer(112, 1)]), 6);
    for mut lagging in [second, third] {
        lagging.pending_peers = vec![peer(200 + lagging.region.id, 2)];
        lagging.region.peers.push(lagging.pending_peers[0]);
        assert_eq!(bench.beat(lagging), Ok(None));
    }
    set(&mut bench, "low-space-ratio", "0.95", None);
    assert_eq!(new_peer_store(&mut bench, &first), None);
    set(&mut bench, "max-pending-peer-count", "2", None);
    assert_eq!(new_peer_store(&mut bench, &first), Some(2));
}

#[test]
fn a_missing_peer_can_be_added_while_repairs_are_off() {
    let (mut bench, [first, _]) = small_regions(3);
    set(&mut bench, "replica-schedule-limit", "0", None);
    for id in [2, 3] {
        bench.must_ask(Request::PutStore(store(id)));
        beat_of_store(&mut bench, id, 0);
    }
    assert_eq!(new_peer_store(&mut bench, &first), None);
    let (to, votes) = (StoreId(3), true);
    bench.must_ask(ClusterRequest::ManualRequest(RegionId(10), ManualRequest::Add { to, votes }));
    assert_eq!(new_peer_store(&mut bench, &first), Some(3));
}

#[test]
fn priorities_weights_and_ratios_are_part_of_a_snapshot() {
    let (mut bench, _) = small_regions(1);
    let changes = [
        Kind::LeaderPriority(proto::ferrite_pd::LeaderPriority { member: 1, priority: 5 }),
        Kind::StorePatch(StorePatch {
            store: 1,
            shares: Some(proto::ferrite_pd::StoreShares::default()),
            ..StorePatch::default()
        }),
        Kind::Settings(SettingsPatch {
            values: vec![crate::schedule::settings::parse("low-space-ratio", "0.8").unwrap()],
            ..SettingsPatch::default()
        }),
    ];
    for change in changes {
        schedule(&mut bench, change).unwrap();
    }
    let state = &bench.machine.state;
    assert_eq!(State::from_record(state.to_record()), *state);
}
