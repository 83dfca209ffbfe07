//! Scenarios in which a fault stays in place: slow syncs, and a store that never returns.

use std::time::Duration;

use base::{PeerId, RegionId};
use raftstore::command::ConfKind;
use sim::network::Node;
use sim::options::Options;
use sim::world::{World, one};

use crate::common::{must_get, must_put, world};

const REGION: RegionId = RegionId(1);
const SYNC: Duration = Duration::from_secs(2);
/// An election on healthy disks takes less than this.
const FAILOVER: Duration = Duration::from_millis(2500);

/// Returns the store of the leader, which is also the ID of its peer, and its term.
fn leader(world: &World) -> Option<(u64, u64)> {
    world.leader(REGION).map(|(store, peer)| (store, peer.term()))
}

#[track_caller]
fn must_reach(world: &mut World, bound: Duration, done: impl Fn(&World) -> bool) {
    assert!(
        world.run_until(bound, done).expect("no invariant is violated"),
        "not within {bound:?}"
    );
}

/// Returns a cluster whose stores and PD members with these IDs have been slow for a while, without an election in the region.
fn slow_world(seed: u64, slow: &[u64]) -> World {
    let mut world = world(
        seed,
        Options {
            members: 3,
            think: Duration::from_millis(200),
            ..Options::quiet()
        },
    );
    must_put(&mut world, "z", "0");
    let before = leader(&world);
    for id in slow {
        world.throttle_disk(Node::Store(*id), SYNC);
        world.throttle_disk(Node::Member(*id), SYNC);
    }
    world.require_progress(&[1, 2, 3], SYNC * 6).expect("the cluster serves");
    assert_eq!(leader(&world), before, "seed {seed}");
    world
}

#[test]
fn a_failover_waits_only_for_the_slow_disks_that_it_needs() {
    for subset in 0..8 {
        let slow: Vec<u64> = (1..=3).filter(|id| subset & (1 << (id - 1)) != 0).collect();
        let mut world = slow_world(subset, &slow);
        world.run_for(SYNC * 2).expect("no invariant is violated");
        let (dead, _) = leader(&world).expect("a leader");
        world.crash(dead);
        let needed = slow.iter().filter(|id| **id != dead).count() as u32;
        must_reach(&mut world, FAILOVER + SYNC * 2 * needed, |world| leader(world).is_some());
        world.require_progress(&[1, 2, 3], SYNC * 8).expect("the cluster serves");
    }
}

#[test]
fn a_leader_transfer_succeeds_under_load_while_all_disks_are_slow() {
    for seed in 0..4 {
        let mut world = slow_world(seed, &[1, 2, 3]);
        world.resume_clients();
        world.run_for(SYNC * 2).expect("no invariant is violated");
        let (old, term) = leader(&world).expect("a leader");
        world.transfer(REGION, PeerId(old % 3 + 1));
        must_reach(&mut world, SYNC * 6, |world| leader(world) == Some((old % 3 + 1, term + 1)));
    }
}

#[test]
fn a_leader_transfer_waits_for_the_only_slow_voter_if_the_majority_needs_it() {
    for seed in 0..4 {
        let mut world = slow_world(seed, &[]);
        let (old, term) = leader(&world).expect("a leader");
        let (slow, dead) = (old % 3 + 1, (old + 1) % 3 + 1);
        world.crash(dead);
        world.throttle_disk(Node::Store(slow), SYNC);
        world.resume_clients();
        world.require_progress(&[old, slow], SYNC * 8).expect("the cluster serves");
        world.transfer(REGION, PeerId(slow));
        must_reach(&mut world, SYNC * 6, |world| leader(world) == Some((slow, term + 1)));
    }
}

#[test]
fn a_merge_is_rolled_back_with_a_follower_that_needs_a_snapshot() {
    for seed in 0..4 {
        let options = Options {
            regions: 2,
            log_entries_max: 2,
            flush_interval: Duration::from_millis(100),
            ..Options::quiet()
        };
        let mut world = world(seed, options);
        must_put(&mut world, "ar0", "old");
        let (dead, _) = leader(&world).expect("a leader");
        let (lagging, current) = (dead % 3 + 1, (dead + 1) % 3 + 1);
        world.throttle_disk(Node::Store(lagging), SYNC);
        (0..6).for_each(|number| must_put(&mut world, "ar0", &format!("new{number}")));
        let [source, target] = [0, 1].map(|at| world.regions()[at].clone());
        world.merge(dead, REGION, raftstore::region::epoch(&source), target);
        must_reach(&mut world, SYNC / 4, |world| {
            world.leader(REGION).is_some_and(|(_, peer)| peer.merging().is_some())
        });
        world.crash(lagging);
        world.throttle_disk(Node::Store(lagging), Duration::ZERO);
        world.run_for(SYNC / 2).expect("no invariant is violated");
        world.crash(dead);
        world.restart(lagging);
        let peer = |store| world.running(store).and_then(|store| store.peer(REGION)).expect("a peer");
        assert!(peer(lagging).last_index() + 1 < peer(current).first_index(), "seed {seed}");
        assert!(peer(current).merging().is_some(), "seed {seed}");

        world
            .require_progress(&[lagging, current], SYNC * 10)
            .expect("the cluster serves");
        assert_eq!(must_get(&mut world, "ar0").as_deref(), Some("new5"));
    }
}

#[test]
fn the_last_replica_needs_no_removed_store_after_a_crash() {
    for seed in 0..8 {
        let mut world = world(
            seed,
            Options {
                stores: 2,
                replicas: 2,
                ..Options::quiet()
            },
        );
        must_put(&mut world, "ar0", "kept");
        let (kept, peer) = world.leader(REGION).expect("a leader");
        let removed = *peer
            .region()
            .peers
            .iter()
            .find(|peer| peer.store_id != kept)
            .expect("two peers");
        let epoch = raftstore::region::epoch(peer.region());
        world.throttle_disk(Node::Store(kept), Duration::from_millis(300));
        world.change_membership(REGION, epoch, vec![one(ConfKind::Remove, &removed)]);
        must_reach(&mut world, FAILOVER, |world| {
            world.leader(REGION).is_some_and(|(_, peer)| peer.region().peers.len() == 1)
        });
        world.crash(removed.store_id);
        world.crash(kept);
        world.restart(kept);
        assert_eq!(must_get(&mut world, "ar0").as_deref(), Some("kept"), "seed {seed}");
    }
}
