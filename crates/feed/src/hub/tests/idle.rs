//! Idle regions, on store 1 of a made-up cluster. Region `n` has the keys that start with `n`, in four digits.

use std::ops::RangeInclusive;

use proto::cdcpb::Follower;
use proto::ferrite_read::{ProgressRequest, ProgressResponse, ReplicaProgress, WakeCursor, WokenRegions};
use proto::metapb::Peer;

use super::*;
use crate::InFlight;

struct Cluster {
    fixture: Fixture,
    /// A standby's rounds wait for the clock, so a test sees each step. Those of a watch start at once.
    follower: Follower,
    regions: BTreeMap<u64, Arc<Region>>,
    /// The wake log of each store.
    wakes: [Vec<u64>; 6],
    /// The replicas that do not hibernate, by region and store.
    awake: BTreeSet<(u64, u64)>,
    down: Vec<u64>,
    /// Whether a read confirms a leader.
    has_quorum: bool,
    in_flight: InFlight,
    /// What the consumer knows.
    idle_set: BTreeSet<u64>,
    resolved: BTreeMap<u64, u64>,
    is_offered: bool,
    cost: Cost,
}

#[derive(Debug, Default, PartialEq)]
struct Cost {
    checks: usize,
    requests: usize,
    bytes_between_stores: usize,
    bytes_to_consumer: usize,
}

fn key(region: u64) -> Key {
    Key::from_user(format!("{region:04}").as_bytes())
}

fn peers(stores: RangeInclusive<u64>) -> Vec<Peer> {
    let peer = |store_id| Peer {
        store_id,
        ..Peer::default()
    };
    stores.map(peer).collect()
}

impl Cluster {
    /// All regions are idle and resolved up to 10.
    fn with(regions: u64, dialect: Dialect, accepts_idle_set: bool) -> Cluster {
        let mut cluster = Cluster {
            fixture: Fixture::new(dialect),
            follower: Follower::Standby,
            regions: BTreeMap::new(),
            wakes: Default::default(),
            awake: BTreeSet::new(),
            down: Vec::new(),
            has_quorum: true,
            in_flight: InFlight::default(),
            idle_set: BTreeSet::new(),
            resolved: BTreeMap::new(),
            is_offered: false,
            cost: Cost::default(),
        };
        if accepts_idle_set {
            cluster.fixture.step(Event::AcceptsIdleSet(STREAM));
        }
        for id in 1..=regions {
            let (mut region, mut batch) = (memory::region(id, key(id).encoded(), key(id + 1).encoded()), Batch::new());
            region.peers = peers(1..=3);
            cluster.regions.insert(id, Arc::new(region.clone()));
            let state = RegionState {
                region: Some(region),
                ..RegionState::default()
            };
            batch.put(Cf::Local, keys::region_state(RegionId(id)), state.encode_to_vec());
            cluster.fixture.hub.parts.engine.write(batch).expect("memory");
            cluster.subscribe(id, 1);
        }
        assert_eq!(cluster.round(10), vec![10; regions as usize]);
        cluster
    }

    fn new(regions: u64) -> Cluster {
        Cluster::with(regions, FERRITE, true)
    }

    fn leadership(&self, region: u64) -> Leadership {
        let region = self.regions[&region].clone();
        Leadership { region, term: 1 }
    }

    fn subscribe(&mut self, region: u64, request_id: u64) {
        self.fixture.step(Event::Register {
            stream: STREAM,
            registration: Registration {
                region: RegionId(region),
                follower: self.follower,
                ..from(request_id, 5)
            },
            leadership: Ok(self.leadership(region)),
        });
        self.fixture.finish_scans();
        self.receive();
        // Nothing that was sent so far applies to the new subscription.
        self.idle_set.remove(&region);
        self.resolved.insert(region, 5);
    }

    fn wake(&mut self, region: u64, stores: RangeInclusive<u64>) {
        for store in stores {
            self.awake.insert((region, store));
            self.wakes[store as usize].push(region);
        }
    }

    /// Adds voters on the stores 4 and 5 to region 1, which then hibernates again.
    fn add_voters(&mut self) {
        let region = Arc::make_mut(self.regions.get_mut(&1).expect("it exists"));
        region.peers = peers(1..=5);
        region.region_epoch.get_or_insert_default().conf_ver += 2;
        self.wakes.iter_mut().for_each(|log| log.push(1));
    }

    /// Runs a round at `now` for a consumer that waits for it. Returns each region's resolved timestamp.
    fn round(&mut self, now: u64) -> Vec<u64> {
        self.start_round(now);
        self.finish_round()
    }

    fn start_round(&mut self, now: u64) {
        (self.in_flight.now, self.cost) = (Ts(now), Cost::default());
        self.fixture.now = self.fixture.now + RESOLVE_INTERVAL_MIN;
        let (stream, ts) = (STREAM, Ts(now));
        self.fixture.step(Event::Awaits {
            stream,
            ts,
            regions: Vec::new(),
        });
    }

    fn finish_round(&mut self) -> Vec<u64> {
        while !self.fixture.checks.is_empty() || !self.fixture.passes.is_empty() {
            self.run_checks();
            if let Some(passed) = self.run_pass() {
                self.fixture.step(Event::Passed(Some(passed)));
            }
        }
        self.receive();
        self.resolved.values().copied().collect()
    }

    fn run_checks(&mut self) {
        let targets = std::mem::take(&mut self.fixture.checks);
        self.cost.checks += targets.len();
        let check = |target: Target| {
            let region = self.regions[&target.region().0].clone();
            if !target.needs_read && !self.awake.contains(&(region.id, 1)) {
                (target, Check::Hibernating(region))
            } else if self.has_quorum {
                (target, Check::Confirmed(self.in_flight.limits_of(&region)))
            } else {
                (target, Check::Inconclusive)
            }
        };
        self.fixture.step(Event::Checked(targets.into_iter().map(check).collect()));
    }

    fn run_pass(&mut self) -> Option<Passed> {
        let (pass, mut responses) = (self.fixture.passes.pop()?, BTreeMap::new());
        for request in pass.requests {
            let response = self.respond(&request);
            self.cost.requests += 1;
            self.cost.bytes_between_stores += request.encoded_len() + response.encoded_len();
            responses.insert(request.store_id, response);
        }
        Some(Passed {
            in_flight: self.in_flight.clone(),
            responses,
            leaders: pass.candidates.iter().map(|id| Some(self.leadership(id.0))).collect(),
        })
    }

    fn respond(&self, request: &ProgressRequest) -> ProgressResponse {
        let (store, log) = (request.store_id, &self.wakes[request.store_id as usize]);
        if self.down.contains(&store) {
            return ProgressResponse::default();
        }
        let report = |region_id: &u64| ReplicaProgress {
            region_id: *region_id,
            applied: 5,
            is_leader: store == 1,
            is_hibernating: !self.awake.contains(&(*region_id, store)),
        };
        ProgressResponse {
            replicas: request.regions.iter().map(report).collect(),
            cursor: Some(WakeCursor {
                incarnation: store,
                sequence: log.len() as u64,
            }),
            woken: request.woken_since.map(|since| WokenRegions {
                regions: log[since.sequence as usize..].to_vec(),
            }),
            resolved: Vec::new(),
        }
    }

    fn receive(&mut self) {
        while let Poll::Ready(Ok(message)) = self.fixture.outbox.poll_next(&Context::from_waker(Waker::noop())) {
            self.cost.bytes_to_consumer += message.encoded_len();
            let Some(mut resolved) = message.resolved_ts else { continue };
            self.is_offered = resolved.offers_idle_set;
            self.idle_set.retain(|region| !resolved.regions.contains(region));
            if let Some(change) = resolved.idle_set {
                self.idle_set.retain(|region| !change.left.contains(region));
                self.idle_set.extend(change.joined);
                resolved.regions.extend(&self.idle_set);
            }
            (self.resolved).extend(resolved.regions.iter().map(|region| (*region, resolved.ts)));
        }
    }
}

#[test]
fn a_round_costs_the_same_with_ten_times_the_idle_regions() {
    let costs = |regions: u64| {
        let mut cluster = Cluster::new(regions);
        let cost_of_round = |cluster: &mut Cluster, now| {
            assert_eq!(cluster.round(now), vec![now; regions as usize]);
            std::mem::take(&mut cluster.cost)
        };
        let without_changes = cost_of_round(&mut cluster, 20);
        cluster.wake(1, 1..=3);
        cluster.fixture.apply(commit("0001", Some("v"), 25));
        let after_a_write = cost_of_round(&mut cluster, 30);
        cluster.awake.clear();
        let on_hibernation = cost_of_round(&mut cluster, 40);
        cluster.down = vec![3];
        [
            without_changes,
            after_a_write,
            on_hibernation,
            cost_of_round(&mut cluster, 50),
            cost_of_round(&mut cluster, 60),
        ]
    };
    let few = costs(50);
    assert_eq!(
        few.each_ref().map(|cost| (cost.checks, cost.requests)),
        [(0, 3), (1, 3), (1, 6), (0, 3), (0, 2)]
    );
    assert_eq!(costs(500), few);
}

#[test]
fn a_commit_is_resolved_for_a_watch_while_the_clock_stands_still() {
    for (follower, resolved) in [(Follower::None, [31, 41, 51]), (Follower::Standby, [20; 3])] {
        let mut cluster = Cluster::new(2);
        cluster.follower = follower;
        cluster.subscribe(2, 2);
        cluster.round(20);
        cluster.wake(1, 1..=3);
        let after_commit = |ts| {
            cluster.in_flight.now = Ts(ts + 1);
            cluster.fixture.apply(commit("0001", Some("v"), ts));
            cluster.finish_round()[0]
        };
        assert_eq!([30, 40, 50].map(after_commit), resolved);
    }
}

#[test]
fn a_watch_catches_up_with_a_woken_region_in_the_same_round() {
    let mut cluster = Cluster::new(2);
    cluster.follower = Follower::None;
    cluster.subscribe(2, 2);
    cluster.start_round(20);
    cluster.fixture.apply(lock("0001", Ts(15)));
    assert_eq!(cluster.finish_round(), [14, 20]);
}

#[test]
fn other_consumers_get_lists_without_any_check() {
    let ticdc = Dialect {
        is_multiplexed: true,
        ..Dialect::default()
    };
    for dialect in [ticdc, Dialect::default()] {
        let mut cluster = Cluster::with(3, dialect, true);
        assert_eq!((cluster.round(20), cluster.cost.checks), (vec![20; 3], 0));
        assert!(cluster.idle_set.is_empty() && !cluster.is_offered);
    }
}

#[test]
fn a_stream_is_offered_the_idle_set_until_it_accepts() {
    let mut cluster = Cluster::with(3, FERRITE, false);
    assert_eq!(cluster.round(20), [20; 3]);
    assert!(cluster.idle_set.is_empty() && cluster.is_offered);
    cluster.fixture.step(Event::AcceptsIdleSet(STREAM));
    assert_eq!((cluster.round(30), cluster.idle_set.len()), (vec![30; 3], 3));
}

#[test]
fn an_election_elsewhere_stops_only_its_region() {
    let mut cluster = Cluster::new(3);
    cluster.has_quorum = false;
    cluster.wake(2, 3..=3);
    assert_eq!(cluster.round(20), [20; 3], "a majority still hibernates");
    cluster.wake(2, 2..=2);
    assert_eq!([cluster.round(30), cluster.round(40)], [[30, 20, 30], [40, 20, 40]]);
    assert_eq!(cluster.fixture.hub.list(WallTime(0))[0].resolved_ts, 20);
}

#[test]
fn followers_that_hibernate_under_a_new_leader_are_no_witnesses() {
    let mut cluster = Cluster::new(1);
    cluster.has_quorum = false;
    cluster.wakes[2..].iter_mut().for_each(|log| log.push(1));
    assert_eq!(cluster.round(20), [10]);
    cluster.start_round(30);
    cluster.run_checks();
    let mut passed = cluster.run_pass().expect("the region is a candidate");
    (passed.responses.range_mut(2..)).for_each(|(_, response)| response.replicas[0].applied += 1);
    cluster.fixture.step(Event::Passed(Some(passed)));
    assert_eq!(cluster.finish_round(), [10]);
}

#[test]
fn a_store_that_has_missed_a_pass_must_report_again() {
    let mut cluster = Cluster::new(2);
    (cluster.has_quorum, cluster.down) = (false, vec![3]);
    assert_eq!(cluster.round(20), [20, 20]);
    cluster.wake(1, 2..=3);
    cluster.down = vec![2];
    assert_eq!([cluster.round(30), cluster.round(40)], [[20, 20], [20, 40]]);
}

#[test]
fn witnesses_are_a_majority_of_the_current_members() {
    for is_during_pass in [false, true] {
        let mut cluster = Cluster::new(1);
        cluster.wakes[1].push(1);
        assert_eq!(cluster.round(20), [10]);
        (cluster.has_quorum, cluster.down) = (false, vec![3, 4, 5]);
        cluster.start_round(30);
        if is_during_pass {
            cluster.run_checks();
        }
        cluster.add_voters();
        assert_eq!(cluster.finish_round(), [10]);
        cluster.down = vec![3, 4];
        assert_eq!(cluster.round(40), [40]);
    }
}

#[test]
fn a_write_in_flight_holds_back_its_region_before_that_wakes() {
    let mut cluster = Cluster::new(3);
    cluster.in_flight.commits = vec![(key(1), Ts(15)), (key(9), Ts(11))];
    cluster.in_flight.stamps = vec![(RegionId(2), Ts(12))];
    assert_eq!([cluster.round(20), cluster.round(30)], [[10, 10, 20], [14, 12, 30]]);
    (cluster.in_flight.commits, cluster.in_flight.stamps) = (Vec::new(), vec![(kv::feed_state::STORE, Ts(35))]);
    assert_eq!(cluster.round(40), [35; 3]);
}

#[test]
fn a_lock_that_overtakes_a_pass_holds_back_its_hibernated_region() {
    let mut cluster = Cluster::new(2);
    cluster.start_round(20);
    cluster.fixture.apply(lock("0001", Ts(15)));
    assert_eq!(
        [cluster.finish_round(), cluster.round(30), cluster.round(40)],
        [[10, 20], [14, 30], [14, 40]]
    );
    cluster.fixture.apply(commit("0001", None, 16));
    assert_eq!((cluster.round(50), cluster.idle_set.len()), (vec![50; 2], 2));
}

#[test]
fn a_commit_below_the_shared_timestamp_ends_the_subscription() {
    let mut cluster = Cluster::new(1);
    cluster.round(20);
    cluster.fixture.apply(commit("0001", None, 15));
    assert_eq!(cluster.fixture.received(), ["1 too old, oldest 20"]);
}

#[test]
fn subscriptions_come_and_go_and_the_tso_fails_during_passes() {
    let mut cluster = Cluster::new(2);
    cluster.subscribe(2, 2);
    assert_eq!((cluster.round(20), cluster.cost.checks), (vec![20; 2], 0));
    cluster.fixture.step(Event::Reset(REGION));
    cluster.subscribe(1, 3);
    cluster.start_round(30);
    cluster.run_checks();
    while cluster.fixture.passes.pop().is_some() {
        cluster.fixture.step(Event::Passed(None));
    }
    assert_eq!([cluster.finish_round(), cluster.round(40)], [[5, 20], [40, 40]]);
    cluster.start_round(50);
    cluster.fixture.step(Event::Closed(STREAM));
    cluster.finish_round();
    assert!(cluster.fixture.hub.idle.regions.requests(std::iter::empty()).is_empty());
}
