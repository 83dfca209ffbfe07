//! Store sessions save a region's heartbeats, and must not delay its failover.

use std::time::Duration;

use base::RegionId;
use pd::ClusterRequest;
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
#[ignore = "slow: an average over many seeds"]
fn failover_after_a_quick_restart_is_no_slower() {
    must_fail_over_as_fast(|world, store| {
        world.crash(store);
        world.restart(store);
    });
}

#[test]
#[ignore = "slow: an average over many seeds"]
fn failover_of_one_stuck_region_is_no_slower() {
    must_fail_over_as_fast(|world, store| world.stall_peer(store, REGION));
}

#[test]
fn failover_from_a_store_that_cannot_send_is_no_slower() {
    must_fail_over_as_fast(|world, store| world.network.cut_one_way(&[Node::Store(store)], &others(store)));
}

#[test]
#[ignore = "slow: an average over many seeds"]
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

    run_millis(&mut world, 7000);
    assert!(hibernates(&world));
    let before = heartbeats(&world);
    for _ in 0..3 {
        assert_eq!(must_get(&mut world, "ar0").as_deref(), Some("4"));
        assert!(hibernates(&world));
        run_millis(&mut world, 2000);
    }
    assert_eq!(heartbeats(&world), before);
}

/// Returns true if every region has a leader, and it hibernates.
fn hibernates(world: &World) -> bool {
    let hibernates = |region| world.leader(region).is_some_and(|(_, peer)| peer.is_hibernating());
    world.region_ids().into_iter().all(hibernates)
}

/// Returns a cluster of hibernated regions with one turn per store, and the store that leads the key "ar0".
fn idle_world(regions: usize) -> (World, u64) {
    let options = Options {
        hibernate_after: Duration::from_secs(3),
        region_heartbeat: Duration::from_secs(60),
        turns_max: 1,
        executes_operators: true,
        ..Options::quiet()
    };
    let mut world = world(0, options);
    run_millis(&mut world, 3000);
    world.ask_pd(ClusterRequest::SplitAt(
        (1..regions)
            .map(|at| format!("a{at:03}").into())
            .chain(["z".into()])
            .collect(),
    ));
    let is_ready = |world: &World| world.region_ids().len() > regions && hibernates(world);
    assert!(world.run_until(Duration::from_secs(30), is_ready).unwrap());
    // The key is in the newest region, which is the last to queue.
    must_put(&mut world, "ar0", "1");
    assert!(world.run_until(Duration::from_secs(10), hibernates).unwrap());
    let newest = world.region_ids().pop_last().unwrap();
    let (store, _) = world.leader(newest).unwrap();
    (world, store)
}

#[test]
fn after_the_end_of_sessions_only_a_region_that_is_read_wakes_and_only_once() {
    let (mut world, store) = idle_world(20);
    let wakes = |world: &World| world.all_counts().get("hibernation_ended");
    let before = wakes(&world);
    world.pause(store);
    run_millis(&mut world, 650);
    world.resume(store).unwrap();
    run_millis(&mut world, 3000);
    assert_eq!(wakes(&world), before);
    for _ in 0..3 {
        assert_eq!(must_get(&mut world, "ar0").as_deref(), Some("1"));
        run_millis(&mut world, 1000);
        assert!(hibernates(&world));
        assert_eq!(wakes(&world), before + 1);
    }
}

#[test]
fn a_request_does_not_wait_for_the_elections_of_idle_regions() {
    for regions in [6, 60] {
        let (mut world, store) = idle_world(regions);
        let is_lost = |region: &RegionId| world.leader(*region).unwrap().0 == store;
        let (start, lost) = (world.now(), world.region_ids().into_iter().filter(is_lost).count());
        world.crash(store);
        must_put(&mut world, "ar0", "2");
        let request = world.now().since(start);
        let is_led = |world: &World| world.region_ids().into_iter().all(|region| world.leader(region).is_some());
        assert!(world.run_until(Duration::from_secs(60), is_led).unwrap());
        let all = world.now().since(start);
        println!("{lost} leaders were lost: {request:?} for the request, {all:?} for all");
        assert!(request < Duration::from_secs(2));
        // A turn takes three ticks, and the two stores use theirs for different regions.
        assert!(all < Duration::from_millis(1500 + 200 * lost as u64));
    }
}

#[test]
fn a_hibernated_region_fails_over_as_soon_as_its_followers_notice_the_crash() {
    for seed in 0..6 {
        let mut world = settled_world(seed, true);
        assert!(world.run_until(Duration::from_secs(15), hibernates).unwrap());
        run_millis(&mut world, 1000);
        world.crash(world.leader(REGION).unwrap().0);
        run_millis(&mut world, 1150);
        assert!(world.leader(REGION).is_some(), "seed {seed}");
    }
}
