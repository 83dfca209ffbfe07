//! The Raft log on real files while a store is absent.

use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;

use super::*;

#[test]
fn an_absent_store_keeps_its_entries_only_within_the_budget() {
    let (file_size, purge_threshold) = (ByteSize(64 << 10), ByteSize(256 << 10));
    let log = LogConfig {
        file_size,
        purge_threshold,
    };
    let cluster = Cluster::on(Net { log, ..Net::default() }, 3, 3);
    cluster.must_put("a", "v");
    let leader = must("a leader", || cluster.leader_of(RegionId(1))).0;
    let absent = leader.store_id().0 % 3 + 1;
    must("the first put", || cluster.holds(absent, "a").then_some(()));
    // The budget counts disk space, so the value must not compress.
    let value = Alphanumeric.sample_string(&mut SmallRng::seed_from_u64(1), 256 << 10);
    let matched = leader.applied(RegionId(1));
    let truncated = || leader.raft_log().peek(RegionId(1)).unwrap().0.truncated_index;

    *cluster.net.cut.write() = Some(absent);
    (0..6).for_each(|_| cluster.must_put("b", &value));
    must("the outage", || leader.is_unreachable(StoreId(absent)).then_some(()));
    assert!(truncated() <= matched, "a short outage needs no snapshot");

    // These are fewer entries and bytes than the limits of a region.
    (0..32).for_each(|_| cluster.must_put("c", &value));
    let fits = |store: &RaftStore| store.raft_log().disk_bytes() < 20 * purge_threshold.0;
    must("logs within their budget", || cluster.stores().iter().all(fits).then_some(()));
    assert!(truncated() > matched);
    *cluster.net.cut.write() = None;
    must("a snapshot", || cluster.holds(absent, "c").then_some(()));
}
