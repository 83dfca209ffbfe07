//! Scenarios in which links stay broken. `cargo xtask test` runs all their states.

use std::time::Duration;

use base::RegionId;
use sim::network::Node;
use sim::options::Options;
use sim::world::World;

use crate::common::{must_put, world};

const MEMBERS: [Node; 3] = [Node::Member(1), Node::Member(2), Node::Member(3)];
const STORES: [Node; 3] = [Node::Store(1), Node::Store(2), Node::Store(3)];

fn leader_after(world: &mut World, seconds: u64) -> (u64, u64) {
    world.run_for(Duration::from_secs(seconds)).expect("no invariant is violated");
    world
        .leader(RegionId(1))
        .map(|(store, peer)| (store, peer.term()))
        .expect("a leader")
}

fn idle_world(seed: u64) -> World {
    let hibernate_after = Duration::from_secs(seed % 2);
    let mut world = world(
        seed,
        Options {
            members: 3,
            hibernate_after,
            ..Options::quiet()
        },
    );
    must_put(&mut world, "ar0", "1");
    world
}

#[test]
fn a_store_that_reaches_no_member_hands_over_its_leaderships() {
    for seed in 0..2 {
        let mut world = idle_world(seed);
        let (store, term) = leader_after(&mut world, 3);
        world.network.cut_one_way(&[Node::Store(store)], &MEMBERS);
        let successor = leader_after(&mut world, 13);
        assert!(successor.0 != store && successor.1 == term + 1, "{successor:?}");
        assert_eq!(leader_after(&mut world, 20), successor);
    }
}

#[test]
fn a_store_that_reaches_any_member_keeps_its_leaderships() {
    for reached in MEMBERS {
        let mut world = idle_world(0);
        let leader = leader_after(&mut world, 3);
        let others = Vec::from_iter(MEMBERS.into_iter().filter(|member| *member != reached));
        world.network.cut_both_ways(&[Node::Store(leader.0)], &others);
        assert_eq!(leader_after(&mut world, 20), leader);
    }
}

#[test]
fn an_outage_of_pd_moves_no_leader() {
    for seed in 0..4 {
        let mut world = idle_world(seed);
        let leader = leader_after(&mut world, 3);
        world.network.cut_both_ways(&STORES, &MEMBERS);
        assert_eq!(leader_after(&mut world, 20), leader);
        world.reconnect();
        assert_eq!(leader_after(&mut world, 10), leader);
    }
}
