//! Store sessions save a region's heartbeats, and must not delay its failover.

use std::time::Duration;

use base::RegionId;
use sim::network::Node;
use sim::options::Options;
use sim::world::World;

use crate::common::{must_get, must_put, world};

const REGION: RegionId = RegionId(1);
const SEEDS: u32 = 24;

fn run_millis(world: &mut World, millis: u64) {
    world
        .run_for(Duration::from_millis(millis))
        .expect("no invariant is violated");
}

fn settled_world(seed: u64, has_sessions: bool) -> World {
    let options = Options {
        has_sessions,
        hibernate_after: Duration::from_secs(10),
        region_heartbeat: Duration::from_secs(60),
        ..Options::quiet()
    };
    let mut world = world(seed, options);
    must_put(&mut world, "ar0", "1");
    run_millis(&mut world, 1000 + seed * 37);
    world
}

/// Requires that the mean time from `fault` to another leader is no longer with sessions, up to the 50 ms of its measurement.
fn must_fail_over_as_fast(fault: fn(&mut World, u64)) {
    let [without, with] = [false, true].map(|has_sessions| {
        let failover = |seed: u32| {
            let mut world = settled_world(seed.into(), has_sessions);
            let (old, term) = world.leader(REGION).map(|(store, peer)| (store, peer.term())).unwrap();
            let start = world.now();
            fault(&mut world, old);
            let is_replaced = |world: &World| world.leader(REGION).is_some_and(|(_, peer)| peer.term() > term);
            assert!(world.run_until(Duration::from_secs(3), is_replaced).unwrap(), "seed {seed}");
            world.now().since(start)
        };
        (0..SEEDS).map(failover).sum::<Duration>() / SEEDS
    });
    println!("{without:?} without sessions, {with:?} with them");
    assert!(with <= without + Duration::from_millis(50));
}

fn others(store: u64) -> Vec<Node> {
    (1..=3).filter(|other| *other != store).map(Node::Store).collect()
}

#[test]
fn failover_after_a_crash_is_no_slower() {
    must_fail_over_as_fast(World::crash);
}

#[test]
fn failover_after_a_quick_restart_is_no_slower() {
    must_fail_over_as_fast(|world, store| {
        world.crash(store);
        world.restart(store);
    });
}

#[test]
fn failover_of_one_stuck_region_is_no_slower() {
    must_fail_over_as_fast(|world, store| world.stall_peer(store, REGION));
}

#[test]
fn failover_from_a_store_that_cannot_send_is_no_slower() {
    must_fail_over_as_fast(|world, store| world.network.cut_one_way(&[Node::Store(store)], &others(store)));
}

#[test]
fn failover_from_a_store_that_cannot_receive_is_no_slower() {
    must_fail_over_as_fast(|world, store| world.network.cut_one_way(&others(store), &[Node::Store(store)]));
}

#[test]
fn a_lightly_used_region_sends_one_heartbeat_per_write_and_none_for_reads() {
    let mut world = settled_world(0, true);
    let heartbeats = |world: &World| world.all_counts().get("raft_heartbeat_sent");
    let before = heartbeats(&world);
    for value in ["2", "3", "4"] {
        must_put(&mut world, "ar0", value);
        run_millis(&mut world, 4000);
    }
    assert_eq!(heartbeats(&world) - before, 3 * 2, "one for each write and follower");
    let before = heartbeats(&world);
    assert_eq!(must_get(&mut world, "ar0").as_deref(), Some("4"));
    assert_eq!(heartbeats(&world), before);

    // A hibernated region fails over more slowly, so one that is read must not stay that way.
    run_millis(&mut world, 7000);
    assert!(world.leader(REGION).unwrap().1.is_hibernating());
    assert_eq!(must_get(&mut world, "ar0").as_deref(), Some("4"));
    assert!(!world.leader(REGION).unwrap().1.is_hibernating());
}
