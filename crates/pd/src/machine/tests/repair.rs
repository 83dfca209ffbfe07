//! The repair queue, and scheduling while sizes are unknown.

use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{LocationLabels, Scheduler, SchedulerSwitch, StoreLimit};
use proto::metapb::StoreLabel;

use super::placement::{beat_of_store, become_leader_again, execute, schedule};
use super::*;
use crate::StoreLimits;
use crate::machine::repair::{PATROL_PAGE, STARTS_MAX};
use crate::schedule::repair::RepairProgress;

const MIB: u64 = 1 << 20;
/// Far above the ids that PD issues in these tests.
const FIRST_ID: u64 = 1_000_000;

/// Regions that report only when a test says so.
struct Cluster {
    bench: Bench,
    regions: Vec<RegionInfo>,
    running: Vec<u64>,
}

impl Cluster {
    /// Creates a region on each list of stores. No scheduler runs. Stores 1, 4, 7 and so on have the same zone label.
    fn new(stores: u64, mib: u64, placements: &[[u64; 3]]) -> Cluster {
        let mut bench = Bench::bootstrapped();
        for id in 1..=stores {
            let (key, value) = ("zone".to_owned(), (id % 3).to_string());
            let labels = vec![StoreLabel { key, value }];
            bench.must_ask(Request::PutStore(Store { labels, ..store(id) }));
        }
        let boundary = |at: usize| match at % placements.len() {
            0 => Bytes::new(),
            at => Bytes::copy_from_slice(&at.to_be_bytes()),
        };
        let regions = placements.iter().enumerate().map(|(at, stores)| {
            let id = FIRST_ID + at as u64;
            let mut info = heartbeat(
                region(id, b"", b"", 2, &stores.map(|store| peer(id * 1000 + store, store))),
                6,
            );
            (info.region.start_key, info.region.end_key) = (boundary(at), boundary(at + 1));
            info.approximate_bytes = mib * MIB;
            info
        });
        let (regions, running) = (regions.collect(), (1..=stores).collect());
        let mut cluster = Cluster { bench, regions, running };
        cluster.change(Kind::Balance(false));
        assert_eq!(cluster.report_all(), 0);
        cluster.pass(0);
        cluster
    }

    fn change(&mut self, kind: Kind) {
        schedule(&mut self.bench, kind).unwrap();
    }

    fn limit(&mut self, store: u64, arriving_max: u32) {
        self.change(Kind::StoreLimit(StoreLimit { store, arriving_max }));
    }

    fn balance_regions(&mut self) {
        let scheduler = Scheduler::BalanceRegion as i32;
        self.change(Kind::Scheduler(SchedulerSwitch { scheduler, on: true }));
    }

    /// Lets time pass, with heartbeats of the running stores at least every 10 s.
    fn pass(&mut self, seconds: u64) {
        self.bench.now = self.bench.now + Duration::from_secs(seconds.min(10));
        for &store in &self.running {
            let peers = self.regions.iter().flat_map(|info| &info.region.peers);
            beat_of_store(
                &mut self.bench,
                store,
                peers.filter(|peer| peer.store_id == store).count() as u32,
            );
        }
        if seconds > 10 {
            self.pass(seconds - 10);
        }
    }

    fn stop(&mut self, store: u64) {
        self.running.retain(|other| *other != store);
        self.pass(21);
    }

    fn report(&mut self, at: usize) -> Option<Operator> {
        self.bench.beat(self.regions[at].clone()).unwrap()
    }

    /// Returns the number of operators in the responses.
    fn report_all(&mut self) -> usize {
        (0..self.regions.len()).filter_map(|at| self.report(at)).count()
    }

    /// Returns the indexes of the regions whose pushed operators were not executed yet.
    fn pushed(&self) -> Vec<u64> {
        self.bench
            .pushed
            .iter()
            .map(|dispatch| dispatch.region.0 - FIRST_ID)
            .collect()
    }

    /// Executes the oldest pushed operator, and reports its learner as pending. Returns the region's index.
    fn add_learner(&mut self) -> usize {
        let dispatch = self.bench.pushed.remove(0);
        let at = (dispatch.region.0 - FIRST_ID) as usize;
        let info = &mut self.regions[at];
        assert_eq!(dispatch, Dispatch::new(info, dispatch.operator.clone()));
        execute(info, dispatch.operator);
        info.pending_peers = Vec::from_iter(info.region.peers.last().copied());
        assert_eq!(self.report(at), None);
        at
    }

    fn finish(&mut self, at: usize) {
        self.regions[at].pending_peers.clear();
        while let Some(operator) = self.report(at) {
            execute(&mut self.regions[at], operator);
        }
    }

    /// Returns the regions in the order of their repairs.
    fn repair_all(&mut self) -> Vec<usize> {
        let mut order = Vec::new();
        while !self.bench.pushed.is_empty() {
            let at = self.add_learner();
            self.finish(at);
            order.push(at);
        }
        order
    }

    fn progress(&mut self) -> RepairProgress {
        match self.bench.must_ask(ClusterRequest::RepairProgress) {
            Reply::RepairProgress(progress) => progress,
            other => panic!("{other:?}"),
        }
    }

    /// Merges the second region into the first, whose leader then does not know the size.
    fn merge_first_two(&mut self) {
        self.regions[0].region.end_key = self.regions.remove(1).region.end_key;
        self.regions[0].region.region_epoch.as_mut().unwrap().version += 1;
        self.regions[0].approximate_bytes = 0;
        self.report(0);
    }
}

#[test]
fn a_drain_needs_no_time_no_sizes_and_no_heartbeats_of_waiting_regions() {
    let mut cluster = Cluster::new(4, 0, &vec![[1, 2, 3]; 3000]);
    cluster.change(Kind::DrainStore(3));
    assert_eq!(cluster.pushed().len(), 4);
    let at = cluster.add_learner();
    assert_eq!(cluster.pushed().len(), 3, "the snapshot holds its slot");
    cluster.finish(at);
    assert_eq!(cluster.pushed().len(), 4);
    assert_eq!(cluster.repair_all().len(), 2999);
    assert_eq!(cluster.bench.must_store(3).load.regions, 0);
    assert_eq!(cluster.progress(), RepairProgress::default());
}

#[test]
fn regions_with_the_fewest_live_replicas_go_first() {
    let mut cluster = Cluster::new(5, 1, &[[1, 2, 3], [1, 2, 3], [1, 2, 4], [1, 2, 4]]);
    cluster.limit(0, 1);
    cluster.stop(4);
    assert!(cluster.pushed().is_empty(), "the store may return");
    cluster.change(Kind::DrainStore(3));
    cluster.change(Kind::LoseStore(4));
    assert_eq!(cluster.repair_all(), [0, 2, 3, 1]);
}

#[test]
fn a_store_that_stays_down_is_repaired_without_region_heartbeats() {
    let mut cluster = Cluster::new(4, 1, &[[1, 2, 3]; 6]);
    cluster.stop(3);
    cluster.pass(30 * 60 - 21);
    assert_eq!(cluster.repair_all().len(), 6);
}

#[test]
fn balancing_does_not_take_the_slot_of_a_repair() {
    let mut cluster = Cluster::new(5, 1, &[[[1, 2, 3]; 8], [[1, 2, 4]; 8]].concat());
    cluster.limit(0, 1);
    cluster.change(Kind::DrainStore(3));
    cluster.balance_regions();
    // One step frees both slots, and has the heartbeat of a region that should move to store 5.
    let repaired = [cluster.add_learner(), cluster.add_learner()];
    let events = repaired.into_iter().chain([15]).map(|at| {
        cluster.regions[at].pending_peers.clear();
        Event::Request(
            FIRST_ID + at as u64,
            ClusterRequest::RegionHeartbeat(cluster.regions[at].clone()).into(),
        )
    });
    cluster.bench.step(events.collect());
    assert_eq!(cluster.bench.take_reply(FIRST_ID + 15), Some(Ok(Reply::Operator(None))));
    assert_eq!(cluster.pushed(), [2, 3]);

    cluster.change(Kind::KeepStore(3));
    cluster.limit(0, 2);
    let reply = cluster
        .bench
        .must_ask(ClusterRequest::RegionHeartbeat(cluster.regions[15].clone()));
    assert!(matches!(reply, Reply::Operator(Some(Dispatch { is_balancing: true, .. }))));
}

#[test]
fn a_busy_zone_does_not_delay_another() {
    let mut cluster = Cluster::new(6, 1, &[vec![[1, 2, 3]; 400], vec![[1, 5, 6]; 20]].concat());
    let keys = vec!["zone".to_owned()];
    cluster.change(Kind::LocationLabels(LocationLabels { keys }));
    cluster.change(Kind::DrainStore(3));
    // These hold all slots of store 6.
    cluster.bench.pushed.clear();
    cluster.change(Kind::DrainStore(5));
    assert_eq!(cluster.repair_all(), Vec::from_iter(400..420));
}

#[test]
fn each_step_does_bounded_work_and_all_of_100_stores_get_some() {
    let mut cluster = Cluster::new(100, 1, &vec![[1, 2, 3]; 4 * PATROL_PAGE]);
    cluster.bench.machine.ids = 10_000..20_000;
    cluster.change(Kind::DrainStore(3));
    for step in 1..=8 {
        assert_eq!(cluster.pushed().len(), (step * STARTS_MAX).min(97 * 4));
        assert_eq!(cluster.progress().regions as usize, step.min(4) * PATROL_PAGE);
    }
}

#[test]
fn the_store_limit_is_the_only_limit() {
    let mut cluster = Cluster::new(4, 1, &vec![[1, 2, 3]; 2200]);
    cluster.limit(4, 2100);
    cluster.change(Kind::DrainStore(3));
    while !cluster.bench.pushed.is_empty() {
        cluster.add_learner();
    }
    assert_eq!(cluster.bench.must_store(4).load.pending, 2100);
    let stats = StoreStats {
        store_id: 1,
        ..StoreStats::default()
    };
    let limits = cluster.bench.must_ask(ClusterRequest::StoreHeartbeat(stats));
    assert_eq!(limits, Reply::StoreLimits(StoreLimits { own: 4, max: 2100 }));
}

#[test]
fn a_lost_push_is_repeated_and_a_silent_region_loses_its_slot() {
    let mut cluster = Cluster::new(4, 1, &[[1, 2, 3]; 2]);
    cluster.limit(0, 1);
    cluster.change(Kind::DrainStore(3));
    let lost = std::mem::take(&mut cluster.bench.pushed);
    cluster.pass(10);
    assert_eq!(cluster.bench.pushed, lost);
    cluster.pass(20);
    assert_eq!(cluster.pushed(), [0, 0, 1]);
    let request = HeartbeatRequest::Region(RegionId(FIRST_ID));
    assert!(cluster.bench.heartbeat_requests.contains(&request));
}

#[test]
fn a_reelected_leader_repairs_only_regions_that_have_reported_again() {
    let mut cluster = Cluster::new(4, 1, &[[1, 2, 3]; 2]);
    become_leader_again(&mut cluster.bench);
    cluster.pass(0);
    cluster.report(1);
    cluster.change(Kind::DrainStore(3));
    assert_eq!(cluster.pushed(), [1]);
}

#[test]
fn a_region_without_a_quorum_holds_no_slot() {
    let mut cluster = Cluster::new(6, 1, &[[4, 5, 3]; 2]);
    cluster.limit(0, 1);
    cluster.change(Kind::DrainStore(3));
    cluster.add_learner();
    cluster.add_learner();
    let slots = |cluster: &Cluster| {
        cluster
            .bench
            .machine
            .fleet
            .all()
            .iter()
            .map(|store| store.arriving)
            .sum::<u64>()
    };
    cluster.stop(5);
    assert_eq!((slots(&cluster), cluster.progress().regions_blocked), (2, 0));
    cluster.stop(4);
    assert_eq!((slots(&cluster), cluster.progress().regions_blocked), (0, 2));
}

#[test]
fn progress_follows_merges_a_new_store_and_the_rate() {
    let mut cluster = Cluster::new(3, 10, &[[1, 2, 3]; 6]);
    let mut expected = RepairProgress {
        regions: 5,
        bytes: 60 * MIB,
        regions_blocked: 5,
        seconds_left: None,
    };
    cluster.limit(0, 1);
    cluster.stop(3);
    cluster.change(Kind::LoseStore(3));
    cluster.merge_first_two();
    cluster.pass(100);
    assert_eq!(cluster.progress(), expected);

    cluster.bench.must_ask(Request::PutStore(store(4)));
    cluster.running.push(4);
    cluster.pass(0);
    let at = cluster.add_learner();
    cluster.pass(28);
    expected.regions_blocked = 0;
    assert_eq!(cluster.progress(), expected);
    // A weight of 28 MiB took 28 s, and four times 18 MiB are left.
    cluster.finish(at);
    (expected.regions, expected.bytes, expected.seconds_left) = (4, 40 * MIB, Some(72));
    assert_eq!(cluster.progress(), expected);
    for _ in 0..2 {
        cluster.pass(60);
        expected = cluster.progress();
    }
    assert_eq!(expected.seconds_left, None, "the repair has stalled");
}

#[test]
fn a_size_survives_elections_and_merges_but_not_splits() {
    let mut cluster = Cluster::new(3, 10, &[[1, 2, 3]; 3]);
    let sizes = |cluster: &mut Cluster| {
        let load = cluster.bench.must_store(1).load;
        (load.bytes / MIB, load.sizeless)
    };
    cluster.regions[2].approximate_bytes = 0;
    cluster.report(2);
    cluster.merge_first_two();
    assert_eq!(sizes(&mut cluster), (30, 0));
    cluster.regions[0].region.end_key = "\0".into();
    cluster.regions[0].region.region_epoch.as_mut().unwrap().version += 1;
    cluster.report(0);
    assert_eq!(sizes(&mut cluster), (10, 1));
}

/// All stores are equally full. Three would look lighter without some of their regions, or without those regions' sizes.
#[test]
fn restarts_of_stores_and_of_pd_move_no_replicas() {
    for (restarts_pd, reports_zero) in [(false, true), (true, true), (true, false)] {
        let mut cluster = Cluster::new(6, 96, &[[[1, 2, 3]; 100], [[4, 5, 6]; 100]].concat());
        cluster.balance_regions();
        if restarts_pd {
            cluster.bench.crash(0);
        }
        for region in &mut cluster.regions[190..200] {
            region.approximate_bytes = 0;
        }
        for _ in 0..2 {
            for at in 0..if reports_zero { 200 } else { 190 } {
                assert_eq!(cluster.report(at), None, "{restarts_pd} {reports_zero}");
            }
            cluster.pass(1);
        }
        for at in 190..200 {
            cluster.regions[at].approximate_bytes = 1;
            cluster.report(at);
        }
        assert!(cluster.report_all() > 0, "the regions are known to be empty");
    }
}
