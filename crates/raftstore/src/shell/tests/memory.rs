//! The memory of Raft entries on a store that cannot keep up.

use super::*;
use crate::peer::MemoryPressure;

/// The stores have a budget of 16 MiB, half of which is for queues.
#[test]
fn a_follower_with_a_hung_log_queues_a_bounded_amount_and_catches_up() {
    let (cluster, value) = (Cluster::new(3, 3), "v".repeat(1 << 20));
    cluster.must_put("a", "v");
    let leader = must("a leader", || cluster.leader_of(RegionId(1))).0.store_id();
    let follower = cluster.stores().into_iter().find(|store| store.store_id() != leader);
    let follower = follower.expect("there are three stores");
    let id = follower.store_id().0;
    must("the first put", || cluster.holds(id, "a").then_some(()));

    cluster.net.slow.store(slow::BLOCK_WRITES + id, Ordering::Relaxed);
    for number in 0..16 {
        cluster.must_put(&format!("a{number:02}"), &value);
    }
    let queued = follower.shared.queued_entry_bytes();
    cluster.net.slow.store(0, Ordering::Relaxed);
    assert!(queued < 12 << 20, "{queued} bytes wait");

    must("the last put", || cluster.holds(id, "a15").then_some(()));
    let is_free = |store: &RaftStore| {
        let shared = &store.shared;
        shared.queued_entry_bytes() == 0 && shared.memory.pressure() == MemoryPressure::None
    };
    must("free memory", || cluster.stores().iter().all(is_free).then_some(()));
}

/// A quarter of the budget is for writes.
#[test]
fn writes_beyond_the_budget_wait_for_earlier_ones() {
    let cluster = Cluster::new(1, 1);
    cluster.must_put("a", "v");
    let (store, region) = must("a leader", || cluster.leader_of(RegionId(1)));
    let (cf, key, value) = (Cf::Default, "a".into(), vec![0_u8; 1 << 20].into());
    let (put, (sender, outcomes)) = (Modify::Put { cf, key, value }, crossbeam_channel::unbounded());
    cluster.net.slow.store(slow::BLOCK_WRITES + 1, Ordering::Relaxed);
    for sender in std::iter::repeat_n(sender, 6) {
        let deadline = MonoTime::now() + Duration::from_secs(60);
        let reply = Box::new(move |outcome| drop(sender.send(outcome)));
        store.write(&cluster.ctx(&region), vec![put.clone()], deadline, reply);
    }
    cluster.net.slow.store(0, Ordering::Relaxed);
    assert_eq!(Vec::from_iter(outcomes), vec![Ok(()); 6]);
}
