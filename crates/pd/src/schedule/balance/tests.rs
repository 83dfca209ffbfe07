use base::{MonoTime, PeerId, WallTime};
use proto::pdpb::StoreStats;

use super::*;
use crate::cluster::regions::{RegionInfo, StoreLoad};
use crate::cluster::rules::RuleSet;
use crate::cluster::stores::StoreHeartbeats;
use crate::schedule::checker::{Verdict, check};
use crate::schedule::fleet::{Candidate, DiskSpace, Fleet};
use crate::schedule::operator::{Operator, Operators};
use crate::schedule::testkit::{region, rules, stores};

/// A cluster that executes operators immediately.
struct World {
    regions: Vec<RegionInfo>,
    stores: Vec<Candidate>,
    operators: Operators,
    rules: RuleSet,
    /// The id of the next new peer.
    peer_id: u64,
    moves: usize,
}

impl World {
    fn new(count: u64, of: &str, on: &str) -> World {
        let numbered = |id| {
            let mut info = region("1 2 3");
            info.region.id = id;
            info
        };
        let mut world = World {
            regions: (1..=count).map(numbered).collect(),
            stores: stores(on),
            operators: Operators::default(),
            rules: rules(of),
            peer_id: 1_000,
            moves: 0,
        };
        world.count();
        world
    }

    fn count(&mut self) {
        for store in &mut self.stores {
            let on = |info: &&RegionInfo| info.region.peers.iter().any(|peer| peer.store_id == store.store.0);
            let held = self.regions.iter().filter(on);
            let (count, bytes) = held.fold((0, 0), |(count, bytes), info| (count + 1, bytes + info.approximate_bytes));
            let departing = self.operators.moving(store.store);
            store.regions = count - departing.departing;
            store.weight = count * REGION_WEIGHT + bytes - departing.departing_weight;
            store.leaders = self
                .regions
                .iter()
                .filter(|info| info.leader.store_id == store.store.0)
                .count() as u64;
        }
    }

    /// Sends one heartbeat per region, and returns the number of operators issued.
    fn round(&mut self) -> usize {
        let (mut orders, now, rules) = (0, MonoTime(1), self.rules.at(b"").clone());
        for at in 0..self.regions.len() {
            let info = &mut self.regions[at];
            self.operators.review(now, info);
            let fleet = Fleet::of(self.stores.clone());
            let fit = Fit::new(info, &fleet, &rules, self.operators.moves_from(info.id()));
            if fit.is_exact() {
                self.operators.end_move(info.id());
            }
            let due = match check(&fit) {
                Verdict::Do(plan, kind) => Some((plan, kind)),
                Verdict::Wait => None,
                Verdict::Fine => balance_leader(&fit)
                    .or_else(|| balance_region(&fit))
                    .map(|plan| (plan, OperatorKind::BalanceRegion)),
            };
            let Some(plan) = due else { continue };
            orders += 1;
            self.peer_id += 1;
            let order = self.operators.issue(now, info, plan, || Some(PeerId(self.peer_id)));
            let epoch = info.region.region_epoch.as_mut().expect("every region has one");
            epoch.conf_ver += 1;
            match order.expect("ids are there") {
                Operator::AddLearner(peer) => {
                    self.moves += 1;
                    info.region.peers.push(peer);
                }
                Operator::Promote { peer, instead_of } => {
                    for changed in [peer].into_iter().chain(instead_of) {
                        let found = info.region.peers.iter_mut().find(|peer| peer.id == changed.id);
                        *found.expect("it is a peer") = changed;
                    }
                }
                Operator::Remove(gone) => info.region.peers.retain(|peer| peer.id != gone.id),
                Operator::TransferLeader(to) => {
                    info.leader = to;
                }
                other => unreachable!("no plan becomes {other:?}"),
            }
            // The leader reports the result.
            let info = &self.regions[at];
            self.operators.review(now, info);
            if Fit::new(info, &fleet, &rules, None).is_exact() {
                self.operators.end_move(info.id());
            }
            self.count();
        }
        orders
    }
}

#[test]
fn balancing_converges() {
    for (count, on, added) in [
        (90, "1:0/0 2:0/0 3:0/0 4:0/0", 1),
        (300, "1:0/0 2:0/0 3:0/0 4:0/0 5:0/0", 2),
        (100, "1:0/0 2:0/0 3:0/0 4:0/0 5:0/0 6:0/0 7:0/0 8:0/0", 5),
    ] {
        let mut world = World::new(count, "", on);
        let rounds = (1..200).find(|_| world.round() == 0).expect("it converges");
        let held: Vec<u64> = world.stores.iter().map(|store| store.regions).collect();
        let led: Vec<u64> = world.stores.iter().map(|store| store.leaders).collect();
        let (even, fair) = (3 * count / (3 + added), count / (3 + added));
        assert!(held.iter().all(|held| held.abs_diff(even) <= 2 + even / 10), "{held:?}");
        assert!(led.iter().all(|led| led.abs_diff(fair) <= 2 + fair / 5), "{led:?}");
        // The peers on the new stores had to move. At most 10% more moves are allowed.
        let due = held[3..].iter().sum::<u64>() as usize;
        assert!(world.moves <= due + due / 10, "{} moves where {due} were due", world.moves);
        assert!(rounds <= 15, "{count} regions, {added} stores added: {rounds} rounds");
    }
}

#[test]
fn stores_hold_leaders_and_regions_in_proportion_to_their_shares() {
    let mut world = World::new(200, "", "1:0/0 2:0/0 3:0/0 4:0/0 5:0/0 6:0/0");
    let shares = [(0, 1000), (1000, 0), (1000, 1000), (1000, 1000), (1000, 1000), (2000, 2000)];
    for (store, (leaders, regions)) in world.stores.iter_mut().zip(shares) {
        store.shares = proto::ferrite_pd::StoreShares { leaders, regions };
    }
    assert!((1..100).any(|_| world.round() == 0), "{} moves and no end", world.moves);
    let held: Vec<_> = world.stores.iter().map(|store| (store.leaders, store.regions)).collect();
    for (found, due) in held
        .iter()
        .zip([(0, 100), (0, 0), (40, 100), (40, 100), (40, 100), (80, 200)])
    {
        assert!(
            found.0.abs_diff(due.0) <= due.0 / 5 && found.1.abs_diff(due.1) <= due.1 / 10,
            "{held:?}"
        );
    }
}

/// If the old replica keeps the leadership, each new one is removed again and the same regions move forever.
#[test]
fn replicas_of_a_leader_rule_are_balanced() {
    let mut world = World::new(
        60,
        "1 leader zone=z1; 2 follower zone!=z1",
        "1:0/0@z1 2:0/0@z2 3:0/0@z3 4:0/0@z1",
    );
    assert!((1..100).any(|_| world.round() == 0), "{} moves and no end", world.moves);
    let led = [0, 3].map(|at| world.stores[at].leaders);
    assert!(led.iter().all(|led| led.abs_diff(30) <= 3), "{led:?}");
    assert!(world.moves <= 33, "{} moves", world.moves);
}

#[test]
fn a_leader_replica_does_not_move_to_a_store_that_evicts_leaders() {
    let mut world = World::new(
        60,
        "1 leader zone=z1; 2 follower zone!=z1",
        "1:0/0@z1 2:0/0@z2 3:0/0@z3 4:0/0@z1",
    );
    world.stores[3].evicts = true;
    assert!((1..100).any(|_| world.round() == 0), "{} moves and no end", world.moves);
    assert_eq!((world.moves, world.stores[3].regions), (0, 0));
}

impl World {
    /// Sets the disk sizes, in GiB.
    fn with_disks(mut self, gib: [u64; 4]) -> World {
        for (store, gib) in self.stores.iter_mut().zip(gib) {
            let (capacity, available) = (gib << 30, gib << 30);
            store.space = Some(DiskSpace {
                capacity,
                available,
                held: 0,
            });
        }
        self
    }

    /// Resizes all regions to `mib` and runs until stable. Returns the number of moves and the number of peers on store 4.
    fn grow(&mut self, mib: u64) -> (usize, u64) {
        self.regions.iter_mut().for_each(|info| info.approximate_bytes = mib << 20);
        self.count();
        let moves = self.moves;
        assert!((1..200).any(|_| self.round() == 0), "{} moves and no end", self.moves - moves);
        (self.moves - moves, self.stores[3].regions)
    }
}

/// Balancing by weight alone would fill the small disk.
#[test]
fn a_store_with_a_small_disk_keeps_free_space() {
    let mut world = World::new(200, "", "1:0/0 2:0/0 3:0/0 4:0/0").with_disks([100, 100, 100, 10]);
    let (_, even) = world.grow(1);
    assert!(even >= 140, "{even}: all stores have space");
    // With 124 regions, 15% of the disk is free.
    assert_eq!(world.grow(70), ((even - 124) as usize, 124));
    assert_eq!(world.grow(66), (0, 124), "a little free space does not bring regions back");
    assert!(world.grow(40).1 >= 140, "ample space does");
}

/// Deleted data frees disk space late or never. The store must not give up all its regions while it waits.
#[test]
fn removed_regions_count_as_freed_before_compaction() {
    let mut world = World::new(200, "", "1:0/0 2:0/0 3:0/0 4:0/0").with_disks([100, 100, 100, 10]);
    let (_, even) = world.grow(1);
    // Compression reduces a region to 40% on disk.
    let (mut heartbeats, capacity, size) = (StoreHeartbeats::default(), 4 << 30, 65 << 20);
    world.regions.iter_mut().for_each(|info| info.approximate_bytes = size);
    world.count();
    let mut before = even;
    let mut beat_and_move = |on_disk: u64| {
        let used = on_disk * size * 2 / 5;
        let on = |info: &&RegionInfo| info.region.peers.iter().any(|peer| peer.store_id == 4);
        let now = world.regions.iter().filter(on).count() as u64;
        let known = StoreLoad {
            bytes: now * size,
            ..StoreLoad::default()
        };
        let left = (before - now) * size;
        before = now;
        let stats = StoreStats {
            store_id: 4,
            capacity,
            available: capacity - used,
            used_size: used,
            ..StoreStats::default()
        };
        heartbeats.put(MonoTime(1), WallTime(1), stats, known, left);
        world.stores[3].space = heartbeats.last(StoreId(4)).map(DiskSpace::of);
        world.round();
        world.stores[3].regions
    };
    let held: Vec<u64> = (0..20).map(|_| beat_and_move(even)).collect();
    // With 133 regions, 15% of the disk will be free.
    assert_eq!(held[19], 133, "{held:?}");
    assert_eq!(beat_and_move(133), 133, "the disk is free of the others at last");
    assert_eq!(beat_and_move(134), 132, "it is short again");
}

/// The store would otherwise become almost full, give up its peers, and get them back without end.
#[test]
fn balancing_leaves_a_large_reserve_free() {
    for (reserve_gib, expected) in [(0_u64, 76), (5, 38), (20, 0)] {
        let mut world = World::new(200, "", "1:0/0 2:0/0 3:0/0 4:0/0").with_disks([1000, 1000, 1000, 10]);
        let stats = StoreStats {
            store_id: 4,
            capacity: 10 << 30,
            available: 10 << 30,
            ferrite_reserve: reserve_gib << 30,
            ..StoreStats::default()
        };
        let mut heartbeats = StoreHeartbeats::default();
        heartbeats.put(MonoTime(1), WallTime(1), stats, StoreLoad::default(), 0);
        world.stores[3].space = heartbeats.last(StoreId(4)).map(DiskSpace::of);
        // The regions fill three quarters of the space outside the reserve.
        assert_eq!(world.grow(100).1, expected, "{reserve_gib} GiB");
    }
}

#[test]
fn nearly_full_equal_disks_are_balanced() {
    let mut world = World::new(110, "", "1:0/0 2:0/0 3:0/0 4:0/0").with_disks([10; 4]);
    let (moves, held) = world.grow(80);
    assert!(held.abs_diff(82) <= 6, "{held}");
    assert_eq!((moves as u64, world.grow(80)), (held, (0, held)));
}

#[test]
fn a_drained_store_empties() {
    let mut world = World::new(60, "", "1:0/0 2:0/0l 3:0/0 4:0/0");
    assert!((1..100).any(|_| world.round() == 0));
    assert_eq!((world.stores[1].regions, world.stores[1].leaders), (0, 0));
    assert_eq!(world.stores[3].regions, 60);
}

#[test]
fn size_counts_rather_than_number() {
    let plan_for = |bytes: u64, on: &str, weights: [u64; 4]| {
        let mut info = region("1 2 3");
        info.approximate_bytes = bytes;
        let mut all = stores(on);
        all.iter_mut().zip(weights).for_each(|(store, weight)| store.weight = weight);
        let (fleet, rules) = (Fleet::of(all), rules(""));
        balance_region(&Fit::new(&info, &fleet, rules.at(b""), None))
    };
    let (even, mib) = ("1:9/1 2:9/1 3:9/1 4:9/1", 1 << 20);
    let weights = |last: u64| [1000, 1000, 1000, last].map(|weight| weight * mib);
    assert!(plan_for(80 * mib, even, weights(700)).is_some());
    assert_eq!(
        plan_for(80 * mib, "1:90/1 2:90/1 3:90/1 4:0/1", weights(1000)),
        None,
        "the same bytes in fewer regions"
    );
    assert_eq!(
        plan_for(180 * mib, even, weights(700)),
        None,
        "it would be as uneven as before"
    );
}
