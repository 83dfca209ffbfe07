//! Tests of store sessions on real threads.

use super::*;

/// Returns the first region's leader, once its lease outlasts what a region's own messages could have given it.
fn leader_with_session_lease(cluster: &Cluster) -> RaftStore {
    let ctx = cluster.ctx(&regions(3)[0]);
    must("a lease after hibernation", || {
        let leader = threads::small_leader(cluster);
        leader.snapshot(&ctx, MonoTime::now(), Box::new(drop));
        must("hibernation", || (leader.hibernating() == 2).then_some(()));
        let end = MonoTime::now() + leader.shared.config.lease.0;
        must("the end of the lease that the read has earned", || {
            (MonoTime::now() >= end).then_some(())
        });
        leader.local_snapshot(&ctx, MonoTime::now()).map(|_| leader)
    })
}

#[test]
fn a_stuck_raft_thread_ends_the_leases_of_its_store_before_another_leader_is_elected() {
    let cluster = Cluster::new(3, 3);
    let stuck = leader_with_session_lease(&cluster);
    let [first, second] = [0, 1].map(|at| cluster.ctx(&regions(3)[at]));
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let reply = move |_| assert!(released.recv().is_err(), "it waits until the other end is dropped");
    stuck.snapshot_at(&second, 1, Box::new(reply));
    must("another leader", || {
        cluster.stores()[1..].iter().find_map(|store| store.led(RegionId(1)))
    });
    assert!(stuck.local_snapshot(&first, MonoTime::now()).is_none());
    drop(release);
    cluster.must_put("b", "2");
}
