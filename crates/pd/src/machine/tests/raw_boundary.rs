//! The boundary that PD keeps after the raw keys of API V2.

use base::codec::encode_bytes;

use super::placement::beat_of_store;
use super::tenants::current_store;
use super::*;
use crate::cluster::raw_boundary;
use crate::request::ManualRequest;

/// Returns a cluster whose regions are split at `keys`, and are small and old enough to merge.
fn cluster(api: &str, keys: &[&str]) -> (Bench, Vec<RegionInfo>) {
    let mut bench = Bench::bootstrapped();
    bench.machine.merge_after = Duration::from_secs(1);
    bench.must_ask(ClusterRequest::PutMaxPeerCount(1));
    bench.must_ask(Request::PutStore(current_store(1, api)));
    let mut boundaries = vec![Vec::new()];
    boundaries.extend(keys.iter().map(|key| encode_bytes(key.as_bytes())));
    boundaries.push(Vec::new());
    let mut regions = Vec::new();
    for (id, bounds) in (10..).zip(boundaries.windows(2)) {
        let mut info = RegionInfo {
            approximate_bytes: 1 << 20,
            ..heartbeat(region(id, b"", b"", 1, &[peer(100 + id, 1)]), 6)
        };
        (info.region.start_key, info.region.end_key) = (bounds[0].clone().into(), bounds[1].clone().into());
        bench.beat(info.clone()).unwrap();
        regions.push(info);
    }
    bench.now = bench.now + Duration::from_secs(2);
    beat_of_store(&mut bench, 1, regions.len() as u32);
    (bench, regions)
}

#[test]
fn a_last_region_with_raw_keys_is_split() {
    for (api, keys, splits) in [
        ("v2", &[][..], true),
        ("v2", &["r\0\0\0m"], true),
        ("v2", &["x\0\0\0"], false),
        ("v2", &["x\0\0\0m"], false),
        ("v1", &[], false),
    ] {
        let (mut bench, mut regions) = cluster(api, keys);
        let expected = splits.then(|| Operator::Split(vec![raw_boundary::key()]));
        assert_eq!(bench.beat(regions.pop().unwrap()), Ok(expected), "{api} {keys:?}");
    }
}

#[test]
fn the_only_boundary_after_the_raw_keys_is_not_merged_away() {
    for (api, keys, merges) in [
        ("v2", &["x\0\0\0"][..], false),
        ("v2", &["x\0\0\0m"], false),
        ("v2", &["x\0\0\0", "x\0\0\0m"], true),
        ("v2", &["r\0\0\0m", "x\0\0\0"], true),
        ("v1", &["x\0\0\0"], true),
    ] {
        for (source, target) in [(0, 1), (1, 0)] {
            let (mut bench, regions) = cluster(api, keys);
            let operator = bench.beat(regions[source].clone());
            assert_eq!(matches!(operator, Ok(Some(Operator::Merge(_)))), merges, "{api} {keys:?}");
            let by_hand = ClusterRequest::ManualRequest(regions[source].id(), ManualRequest::Merge(regions[target].id()));
            assert_eq!(bench.ask(by_hand).is_ok(), merges, "{api} {keys:?}");
        }
    }
}
