//! The standard scenarios for a Raft store, under their usual names: unreliable networks, partitions, restarts, log compaction
//! and snapshots, leader transfer and membership changes.
//!
//! Every scenario ends with the same checks. After healing, every client must reach every region, and every key is read back. The
//! replicas must agree, and the history must be linearizable.

use std::time::Duration;

use base::{PeerId, RegionId, StoreId};
use history::{Kind, Op, Record};
use pd::{ClusterRequest, ManualRequest};
use proto::metapb::{Peer, PeerRole, Region};
use raftstore::command::ConfKind;
use sim::network::{Cut, Node};
use sim::options::Options;
use sim::run::finish;
use sim::world::{World, one};

use crate::common::{Chaos, must_get, must_put, world};

const REGION: RegionId = RegionId(1);

/// Returns options that compact logs early.
fn compacting() -> Options {
    Options {
        log_entries_max: 20,
        flush_interval: Duration::from_millis(300),
        ..Options::quiet()
    }
}

#[test]
fn basic() {
    Chaos {
        clients: 1,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn concurrent() {
    Chaos::none().run();
}

#[test]
fn unreliable() {
    Chaos {
        unreliable: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn one_partition() {
    let mut world = world(
        1,
        Options {
            stores: 5,
            replicas: 5,
            ..Options::quiet()
        },
    );
    must_put(&mut world, "ar0", "1");
    let (old, _) = world.leader(REGION).expect("the region has a leader");
    // Leave the leader with one follower, which is a minority.
    let other = world.store_ids().into_iter().find(|&id| id != old).expect("five stores");
    let (minority, majority): (Vec<_>, Vec<_>) = world
        .store_ids()
        .into_iter()
        .map(Node::Store)
        .partition(|&node| node == Node::Store(old) || node == Node::Store(other));
    world.network.cut_both_ways(&minority, &majority);
    must_put(&mut world, "ar0", "2");
    let (new, _) = world.leader(REGION).expect("the majority's leader");
    assert!(majority.contains(&Node::Store(new)), "store {new} leads from the minority");
    assert_eq!(must_get(&mut world, "ar0").as_deref(), Some("2"));
    // The minority could commit nothing, and must catch up after the partition heals.
    let applied = world.replica(other, REGION).expect("a follower of the minority").applied;
    world.network.reconnect_all();
    world.run_for(Duration::from_secs(3)).expect("no invariant is violated");
    assert!(
        world.replica(other, REGION).expect("it runs").applied > applied,
        "the minority does not catch up"
    );
    finish(&mut world).expect("the final checks pass");
}

#[test]
fn a_minority_serves_no_requests() {
    let mut world = world(
        2,
        Options {
            clients: 1,
            ..Options::quiet()
        },
    );
    must_put(&mut world, "ar0", "1");
    let (leader, _) = world.leader(REGION).expect("the region has a leader");
    for id in world.store_ids().into_iter().filter(|&id| id != leader) {
        world.crash(id);
    }
    for op in [
        Op::Put {
            key: "ar0".into(),
            value: "of the minority".into(),
        },
        Op::Get {
            key: "ar0".into(),
            value: None,
        },
    ] {
        // Longer than the lease and the quorum check.
        world.run_for(Duration::from_secs(4)).expect("no invariant is violated");
        let ended = world.perform(0, op).expect("no invariant is violated");
        assert_ne!(ended.kind, Kind::Ok, "one store of three answered {ended:?}");
    }
    world.heal();
    finish(&mut world).expect("the final checks pass");
}

#[test]
fn many_partitions_one_client() {
    Chaos {
        clients: 1,
        partitions: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn many_partitions_many_clients() {
    Chaos {
        partitions: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn persist_one_client() {
    Chaos {
        clients: 1,
        crashes: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn persist_concurrent() {
    Chaos {
        crashes: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn persist_concurrent_unreliable() {
    Chaos {
        crashes: true,
        unreliable: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn persist_partition() {
    Chaos {
        crashes: true,
        partitions: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn persist_partition_unreliable() {
    Chaos {
        crashes: true,
        partitions: true,
        unreliable: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn writes_that_skip_a_slow_leader_disk_survive_a_power_cut() {
    let mut continued_logs = 0;
    for seed in 0..16 {
        let mut world = world(seed, Options::quiet());
        must_put(&mut world, "ar0", "0");
        let (leader, _) = world.leader(REGION).expect("the region has a leader");
        // Each sync takes at least 900 ms.
        world.set_disk_slowness(leader, 3000);
        let start = world.now();
        for value in 1..=5 {
            must_put(&mut world, "ar0", &value.to_string());
        }
        let took = world.now().since(start);
        assert!(took < Duration::from_millis(900), "seed {seed}: five puts took {took:?}");

        for store in world.store_ids() {
            world.crash(store);
        }
        world.heal();
        assert_eq!(must_get(&mut world, "ar0").as_deref(), Some("5"), "seed {seed}");
        continued_logs += world.all_counts().get("log_continued_after_applied");
        finish(&mut world).expect("the final checks pass");
    }
    assert!(continued_logs > 0, "no engine kept more than its log");
}

#[test]
fn all_stores_crash_at_once() {
    let mut world = world(3, Options::quiet());
    for round in 0..5 {
        let value = format!("v{round}");
        must_put(&mut world, "ar0", &value);
        world.store_ids().into_iter().for_each(|id| world.crash(id));
        world.run_for(Duration::from_millis(500)).expect("no invariant is violated");
        world.store_ids().into_iter().for_each(|id| world.restart(id));
        assert_eq!(must_get(&mut world, "ar0"), Some(value), "an acknowledged write is gone");
    }
    finish(&mut world).expect("the final checks pass");
}

/// Partitions a follower, and writes until the leader has compacted its log past the follower's. Returns the follower, still
/// partitioned.
fn leave_behind(world: &mut World) -> u64 {
    must_put(world, "ar0", "first");
    let (leader, _) = world.leader(REGION).expect("the region has a leader");
    let lagging = world.store_ids().into_iter().find(|&id| id != leader).expect("three stores");
    let others: Vec<_> = world
        .store_ids()
        .into_iter()
        .filter(|&id| id != lagging)
        .map(Node::Store)
        .collect();
    world.network.cut_both_ways(&[Node::Store(lagging)], &others);
    let has = world.replica(lagging, REGION).expect("it runs").last_index;
    for n in 0..150 {
        must_put(world, &format!("ar{n}"), &format!("w{n}"));
    }
    let compacted = world.run_until(Duration::from_secs(30), |world| {
        world.replica(leader, REGION).is_some_and(|r| r.first_index > has + 1)
    });
    assert!(
        compacted.expect("no invariant is violated"),
        "the leader's log still reaches the follower cut off at {has}"
    );
    lagging
}

#[test]
fn one_snapshot() {
    let mut world = world(4, compacting());
    let lagging = leave_behind(&mut world);
    world.network.reconnect_all();
    finish(&mut world).expect("the final checks pass");
    assert!(
        world.all_counts().get("raft_snapshot_installed") > 0,
        "the follower caught up without a raft snapshot"
    );
    let replica = world.replica(lagging, REGION).expect("it runs");
    let holds = |key: String| {
        replica
            .pairs
            .iter()
            .any(|(_, held, _)| *held == engine::keys::data_key(key.as_bytes()))
    };
    let missing: Vec<_> = (0..150).filter(|n| !holds(format!("ar{n}"))).collect();
    assert_eq!(missing, Vec::<u32>::new(), "the snapshot did not bring these keys");
}

#[test]
fn snapshot_recover() {
    let mut world = world(5, compacting());
    leave_behind(&mut world);
    world.network.reconnect_all();
    let installed = world.run_until(Duration::from_secs(30), |world| {
        world.all_counts().get("raft_snapshot_installed") > 0
    });
    assert!(installed.expect("no invariant is violated"), "no raft snapshot came");
    world.store_ids().into_iter().for_each(|id| world.crash(id));
    world.store_ids().into_iter().for_each(|id| world.restart(id));
    assert_eq!(must_get(&mut world, "ar149").as_deref(), Some("w149"));
    finish(&mut world).expect("the final checks pass");
}

#[test]
fn log_stays_short() {
    let mut world = world(6, compacting());
    for n in 0..400 {
        must_put(&mut world, "ar0", &format!("w{n}"));
    }
    world.run_for(Duration::from_secs(5)).expect("no invariant is violated");
    for replica in world.replicas(REGION) {
        let entries = replica.last_index + 1 - replica.first_index;
        assert!(
            entries <= 100,
            "store {} keeps {entries} entries of {}",
            replica.store,
            replica.last_index
        );
    }
    finish(&mut world).expect("the final checks pass");
}

#[test]
fn snapshot_recover_many_clients() {
    Chaos {
        snapshots: true,
        crashes: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn snapshot_unreliable() {
    Chaos {
        snapshots: true,
        unreliable: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn snapshot_unreliable_recover() {
    Chaos {
        snapshots: true,
        unreliable: true,
        crashes: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn snapshot_unreliable_recover_concurrent_partition() {
    Chaos {
        snapshots: true,
        unreliable: true,
        crashes: true,
        partitions: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn transfer_leader() {
    let mut world = world(7, Options::quiet());
    must_put(&mut world, "ar0", "1");
    for store in world.store_ids() {
        let region = world.leader(REGION).expect("a leader").1.region().clone();
        let to = raftstore::region::peer_on(&region, base::StoreId(store))
            .expect("a peer on every store")
            .id;
        world.transfer(REGION, PeerId(to));
        let led = world.run_until(Duration::from_secs(5), |world| {
            world.leader(REGION).is_some_and(|(id, _)| id == store)
        });
        assert!(led.expect("no invariant is violated"), "store {store} does not lead");
        must_put(&mut world, "ar0", &format!("by {store}"));
    }
    finish(&mut world).expect("the final checks pass");
}

#[test]
fn lease_expires_during_a_pause() {
    let mut world = world(
        8,
        Options {
            clients: 2,
            ..Options::quiet()
        },
    );
    must_put(&mut world, "ar0", "old");
    let get = || Op::Get {
        key: "ar0".into(),
        value: None,
    };
    let value = |ended: Record| match ended.op {
        Op::Get { value: Some(value), .. } => value,
        op => panic!("{op:?} ended without a value"),
    };
    // This read makes the second client cache the store that is about to be paused.
    assert_eq!(value(world.perform(1, get()).expect("no invariant is violated")), "ar0 old");
    let (paused, _) = world.leader(REGION).expect("the region has a leader");
    world.pause(paused);
    must_put(&mut world, "ar0", "new");
    world.begin(1, get()).expect("no invariant is violated");
    world.run_for(Duration::from_millis(50)).expect("no invariant is violated");
    world.resume(paused).expect("no invariant is violated");
    assert!(value(world.end(1).expect("no invariant is violated")).starts_with("ar0 new"));
    finish(&mut world).expect("the final checks pass");
}

/// Retries a membership change until the leader has applied it, because an earlier change may still be in flight.
fn must_change(world: &mut World, region: RegionId, kind: ConfKind, peer: &Peer) {
    let wanted = match kind {
        ConfKind::AddVoter => Some(PeerRole::Voter),
        ConfKind::AddLearner => Some(PeerRole::Learner),
        ConfKind::Remove => None,
    };
    for _ in 0..20 {
        if let Some((_, leader)) = world.leader(region) {
            let current = leader.region().clone();
            if raftstore::region::peer_of(&current, PeerId(peer.id)).map(Peer::role) == wanted {
                return;
            }
            world.change_membership(region, raftstore::region::epoch(&current), vec![one(kind, peer)]);
        }
        world.run_for(Duration::from_millis(500)).expect("no invariant is violated");
    }
    panic!("the change {kind:?} of {peer:?} does not take place");
}

#[test]
fn basic_conf_change() {
    let mut world = world(
        9,
        Options {
            stores: 5,
            ..Options::quiet()
        },
    );
    must_put(&mut world, "ar0", "1");
    let added: Vec<_> = [4, 5].into_iter().map(|store| world.new_peer(store)).collect();
    for peer in &added {
        must_change(&mut world, REGION, ConfKind::AddLearner, peer);
        must_change(&mut world, REGION, ConfKind::AddVoter, peer);
    }
    let first = *raftstore::region::peer_on(&world.regions()[0], base::StoreId(2)).expect("bootstrapped there");
    if world.leader(REGION).is_some_and(|(store, _)| store == 2) {
        world.transfer(REGION, PeerId(added[0].id));
        world.run_for(Duration::from_secs(2)).expect("no invariant is violated");
    }
    must_change(&mut world, REGION, ConfKind::Remove, &first);
    let gone = world.run_until(Duration::from_secs(10), |world| world.replica(2, REGION).is_none());
    assert!(gone.expect("no invariant is violated"), "the removed peer is still there");
    must_put(&mut world, "ar0", "2");
    // Add the store again with a new peer. The old peer's id must not interfere.
    let again = world.new_peer(2);
    must_change(&mut world, REGION, ConfKind::AddVoter, &again);
    finish(&mut world).expect("the final checks pass");
    assert_eq!(world.replicas(REGION).len(), 5);
}

#[test]
fn conf_change_remove_leader() {
    let mut world = world(
        10,
        Options {
            stores: 4,
            ..Options::quiet()
        },
    );
    must_put(&mut world, "ar0", "1");
    let fourth = world.new_peer(4);
    must_change(&mut world, REGION, ConfKind::AddVoter, &fourth);
    let (store, leader) = world.leader(REGION).expect("a leader");
    let me = *raftstore::region::peer_on(leader.region(), base::StoreId(store)).expect("it lists itself");
    let epoch = raftstore::region::epoch(leader.region());
    world.change_membership(REGION, epoch, vec![one(ConfKind::Remove, &me)]);
    let moved = world.run_until(Duration::from_secs(20), |world| {
        world.leader(REGION).is_some_and(|(id, _)| id != store)
    });
    assert!(
        moved.expect("no invariant is violated"),
        "there is no leader after the leader removed itself"
    );
    must_put(&mut world, "ar0", "2");
    finish(&mut world).expect("the final checks pass");
    assert!(world.replica(store, REGION).is_none(), "the removed leader keeps its data");
}

/// A replica that moves within a zone must never be a voter on both stores. A zone failure would then leave only two of four
/// voters, which is not a majority.
#[test]
fn a_region_survives_losing_both_stores_of_a_move() {
    let mut world = world(
        12,
        Options {
            stores: 4,
            executes_operators: true,
            ..Options::quiet()
        },
    );
    must_put(&mut world, "ar0", "1");
    let want = ManualRequest::Move(StoreId(1), StoreId(4));
    let asked = world.ask_pd(ClusterRequest::ManualRequest(REGION, want));
    assert!(asked.is_some(), "PD has no leader");
    let has_moved = (0..30_000).any(|_| {
        world.run_for(Duration::from_millis(1)).expect("no invariant is violated");
        let led = world.leader(REGION);
        let new = led.and_then(|(_, leader)| raftstore::region::peer_on(leader.region(), StoreId(4)));
        new.is_some_and(|peer| peer.role() != PeerRole::Learner)
    });
    assert!(has_moved, "the new replica never became a voter");
    [1, 4].into_iter().for_each(|store| world.crash(store));
    must_put(&mut world, "ar0", "2");
    world.heal();
    finish(&mut world).expect("the final checks pass");
}

/// Waits until a region has a leader, and returns the leader's view of it.
fn must_be_led(world: &mut World, region: RegionId) -> Region {
    let led = world.run_until(Duration::from_secs(10), |world| world.leader(region).is_some());
    assert!(led.expect("no invariant is violated"), "region {region} has no leader");
    (**world.leader(region).expect("it has one").1.region()).clone()
}

/// Moves a region to these stores, one peer at a time.
fn must_move(world: &mut World, region: RegionId, stores: &[u64]) {
    let before = must_be_led(world, region).peers;
    for &store in stores {
        if before.iter().all(|peer| peer.store_id != store) {
            let peer = world.new_peer(store);
            must_change(world, region, ConfKind::AddLearner, &peer);
            must_change(world, region, ConfKind::AddVoter, &peer);
        }
    }
    for peer in before.iter().filter(|peer| !stores.contains(&peer.store_id)) {
        must_change(world, region, ConfKind::Remove, peer);
    }
}

/// Store 3 is down while its two regions move to three other stores and are merged. When it returns, none of the peers that it
/// knows still exists.
#[test]
fn stale_peers_are_removed_after_all_known_peers_moved() {
    let mut world = world(
        13,
        Options {
            stores: 6,
            regions: 2,
            members: 3,
            ..Options::quiet()
        },
    );
    let merged = RegionId(2);
    world.crash(3);
    for region in [REGION, merged] {
        must_move(&mut world, region, &[4, 5, 6]);
    }
    for _ in 0..20 {
        let target = must_be_led(&mut world, REGION);
        if let Some((store, leader)) = world.leader(merged) {
            let epoch = raftstore::region::epoch(leader.region());
            world.merge(store, merged, epoch, target);
        }
        world.run_for(Duration::from_millis(500)).expect("no invariant is violated");
    }
    assert_eq!(world.region_ids().into_iter().collect::<Vec<_>>(), [REGION]);
    world.restart(3);
    let has_replicas = |world: &World| [REGION, merged].map(|region| world.replica(3, region).is_some());
    assert_eq!(has_replicas(&world), [true, true], "store 3 missed the removals");
    let gone = world.run_until(Duration::from_secs(60), |world| has_replicas(world) == [false, false]);
    assert!(
        gone.expect("no invariant is violated"),
        "still there: {:?}",
        has_replicas(&world)
    );
    finish(&mut world).expect("the final checks pass");
}

#[test]
fn a_stale_epoch_changes_nothing() {
    let mut world = world(
        11,
        Options {
            stores: 4,
            ..Options::quiet()
        },
    );
    must_put(&mut world, "ar0", "1");
    let old = raftstore::region::epoch(&world.regions()[0]);
    let fourth = world.new_peer(4);
    must_change(&mut world, REGION, ConfKind::AddVoter, &fourth);
    world.change_membership(REGION, old, vec![one(ConfKind::Remove, &fourth)]);
    world.run_for(Duration::from_secs(3)).expect("no invariant is violated");
    assert_eq!(world.all_counts().get("admin_rejected"), 1);
    finish(&mut world).expect("the final checks pass");
    assert_eq!(world.replicas(REGION).len(), 4);
}

#[test]
fn conf_change_recover() {
    Chaos {
        conf_changes: true,
        crashes: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn conf_change_unreliable_recover() {
    Chaos {
        conf_changes: true,
        crashes: true,
        unreliable: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn conf_change_snapshot_unreliable_recover() {
    Chaos {
        conf_changes: true,
        snapshots: true,
        crashes: true,
        unreliable: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn conf_change_snapshot_unreliable_recover_concurrent_partition() {
    Chaos {
        conf_changes: true,
        snapshots: true,
        crashes: true,
        unreliable: true,
        partitions: true,
        ..Chaos::none()
    }
    .run();
}

#[test]
fn an_asymmetric_partition_does_not_stop_the_region() {
    let mut world = world(12, Options::quiet());
    must_put(&mut world, "ar0", "1");
    world.partition(Cut::Ring);
    let (leader, _) = world.leader(REGION).expect("the region has a leader");
    let follower = world.store_ids().into_iter().find(|&id| id != leader).expect("three stores");
    // One follower receives nothing from the leader, but can send to all. It must not cause repeated elections.
    world.network.cut_one_way(&[Node::Store(leader)], &[Node::Store(follower)]);
    let before = world.leaders();
    for n in 0..20 {
        must_put(&mut world, "ar0", &format!("w{n}"));
        world.run_for(Duration::from_millis(500)).expect("no invariant is violated");
    }
    assert!(
        world.leaders() <= before + 2,
        "{} elections in ten seconds",
        world.leaders() - before
    );
    world.heal();
    finish(&mut world).expect("the final checks pass");
}
