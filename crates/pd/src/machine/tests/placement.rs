//! Placement rules, manual operators and schedulers in the machine.

use proto::ferrite_pd::placement_rule::Role;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{PlacementRule, Schedule, Scheduler, SchedulerPause};

use super::*;
use crate::request::ManualRequest;
use crate::stores::{SCORE_HEALTHY, SCORE_HUNG, SCORE_SLOW};
use crate::{OperatorKind, Progress};

/// Creates four stores that have sent heartbeats. Region 10 covers all keys, and has peers on the first three.
pub(super) fn four_stores() -> (Bench, RegionInfo) {
    let mut bench = Bench::new();
    bench.must_ask(bootstrap(&[]));
    (2..=4).for_each(|id| drop(bench.must_ask(Request::PutStore(store(id)))));
    let peers = [peer(110, 1), peer(210, 2), peer(310, 3)];
    let info = heartbeat(region(10, b"", b"", 2, &peers), 6);
    assert_eq!(bench.beat(info.clone()), Ok(None));
    for id in 1..=4 {
        let region_count = u32::from(id < 4);
        beat_of_store(&mut bench, id, region_count);
    }
    (bench, info)
}

pub(super) fn beat_of_store(bench: &mut Bench, store_id: u64, region_count: u32) {
    bench.must_ask(ClusterRequest::StoreHeartbeat(StoreStats {
        store_id,
        region_count,
        ..StoreStats::default()
    }));
}

pub(super) fn schedule(bench: &mut Bench, kind: Kind) -> Result<Reply, Error> {
    bench.ask(ClusterRequest::Schedule(Schedule { kind: Some(kind) }))
}

fn rule(id: &str, start: &'static str, end: &'static str, role: Role, count: u32) -> Kind {
    Kind::PutRule(PlacementRule {
        group: "test".to_owned(),
        id: id.to_owned(),
        start_key: start.into(),
        end_key: end.into(),
        role: role as i32,
        count,
        ..PlacementRule::default()
    })
}

fn order(bench: &mut Bench) -> Option<(OperatorKind, Progress)> {
    match bench.must_ask(ClusterRequest::OperatorOf(RegionId(10))) {
        Reply::OperatorOf(order) => order,
        other => panic!("{other:?}"),
    }
}

fn faults(bench: &mut Bench) -> Vec<String> {
    let request = ClusterRequest::CheckRules {
        start: Bytes::new(),
        limit: 100,
    };
    match bench.must_ask(request) {
        Reply::RulesChecked(report) => report.faults.into_iter().map(|(_, fault)| fault.to_string()).collect(),
        other => panic!("{other:?}"),
    }
}

/// A region without a leader sends no heartbeats, and must not be reported as healthy.
#[test]
fn unreported_key_ranges_are_a_fault() {
    let (mut bench, info) = four_stores();
    let unreported = |start: &str, end: &str| format!("no region leader reports the keys from \"{start}\" to \"{end}\"");
    bench.settle();
    bench.snapshot();
    bench.crash(0);
    assert_eq!(faults(&mut bench), [unreported("", "")]);
    let reported = |id, start, end| heartbeat(region(id, start, end, 4, &info.region.peers), 6);
    bench.beat(reported(11, b"c", b"f")).expect("a good report");
    bench.beat(reported(12, b"g", b"m")).expect("a good report");
    let found = faults(&mut bench);
    for gap in [unreported("", "c"), unreported("f", "g"), unreported("m", "")] {
        assert!(found.contains(&gap), "{found:?}");
    }
}

#[test]
fn a_drain_that_cannot_finish_is_rejected() {
    let (mut bench, _) = four_stores();
    schedule(&mut bench, Kind::DrainStore(1)).expect("store 4 can take the replica");
    let error = schedule(&mut bench, Kind::DrainStore(2)).expect_err("only two stores would remain");
    assert!(error.to_string().contains("2 of the 3 stores"), "{error}");
    schedule(&mut bench, Kind::DrainStore(1)).expect("a drain can be repeated");
    schedule(&mut bench, Kind::KeepStore(1)).expect("a drain can be cancelled");

    bench.now = bench.now + Duration::from_secs(21);
    (1..=3).for_each(|id| beat_of_store(&mut bench, id, 1));
    schedule(&mut bench, Kind::DrainStore(1)).expect_err("store 4 is down");
    schedule(&mut bench, Kind::DrainStore(4)).expect("no rule depends on store 4");
}

#[test]
fn the_drain_of_a_dead_store_ends_once_all_regions_have_reported_without_it() {
    let (mut bench, info) = four_stores();
    schedule(&mut bench, Kind::DrainStore(3)).expect("store 4 can take the replica");
    bench.now = bench.now + Duration::from_secs(21);
    let moved = [info.region.peers[0], info.region.peers[1], peer(410, 4)];
    for (reported, state) in [
        (info.region, StoreState::Offline),
        // The keys from `m` on may still be on store 3.
        (region(10, b"", b"m", 4, &moved), StoreState::Offline),
        (region(12, b"t", b"", 4, &moved), StoreState::Offline),
        (region(11, b"m", b"t", 4, &moved), StoreState::Tombstone),
    ] {
        bench.beat(heartbeat(reported, 6)).expect("a good report");
        beat_of_store(&mut bench, 1, 3);
        bench.settle();
        assert_eq!(bench.must_store(3).store.state(), state);
    }
}

#[test]
fn a_rule_splits_regions_and_survives_a_restart() {
    let (mut bench, info) = four_stores();
    assert_eq!(faults(&mut bench), [] as [String; 0]);
    schedule(&mut bench, rule("one", "c", "f", Role::Voter, 1)).expect("a good rule");
    let cuts = Operator::Split(vec!["c".into(), "f".into()]);
    assert_eq!(bench.beat(info.clone()), Ok(Some(cuts)));
    assert_eq!(faults(&mut bench), ["it spans a rule boundary and must be split"]);
    bench.settle();
    bench.snapshot();
    bench.crash(0);
    let inside = heartbeat(region(10, b"c", b"f", 4, &info.region.peers), 6);
    assert!(
        matches!(bench.beat(inside), Ok(Some(Operator::Remove(_)))),
        "one is enough there"
    );
    assert!(
        schedule(&mut bench, rule("two", "d", "f", Role::Follower, 3)).is_ok(),
        "the other rule provides a voter"
    );
    assert!(
        schedule(&mut bench, rule("one", "c", "f", Role::Follower, 1)).is_err(),
        "no peer could lead from c to d"
    );
}

/// One more store failure would make the region unavailable.
#[test]
fn a_lagging_or_unreachable_replica_is_a_fault() {
    let (mut bench, mut info) = four_stores();
    info.pending_peers = vec![info.region.peers[1]];
    bench.beat(info.clone()).expect("it is taken");
    assert_eq!(faults(&mut bench), ["the peer on store 2 is down or lagging"]);
    info.pending_peers.clear();
    bench.beat(info).expect("it is taken");
    assert_eq!(faults(&mut bench), [] as [String; 0]);
    bench.now = bench.now + Duration::from_secs(21);
    [1, 2, 4].into_iter().for_each(|id| beat_of_store(&mut bench, id, 1));
    assert_eq!(faults(&mut bench), ["the peer on store 3 is down or lagging"]);
    bench.now = bench.now + Duration::from_secs(21);
    [1, 4].into_iter().for_each(|id| beat_of_store(&mut bench, id, 1));
    assert_eq!(
        faults(&mut bench),
        ["most of its voters are on stores that are down: it cannot serve reads or writes"]
    );
}

/// Peers that arrived after a store's last heartbeat must not pause balancing until its next one.
#[test]
fn a_store_that_fills_up_pauses_nothing() {
    let (mut bench, _) = four_stores();
    for (id, start, end) in [(11, "", "b"), (12, "b", "c"), (13, "c", "d"), (14, "d", "e")] {
        let region = region(id, start.as_bytes(), end.as_bytes(), 3, &[peer(id * 10, 4)]);
        bench.beat(heartbeat(region, 6)).expect("a good report");
        assert!(bench.machine.knows_regions, "region {id}");
    }
}

pub(super) fn become_leader_again(bench: &mut Bench) {
    let until = MonoTime(u64::MAX);
    bench.step(vec![Event::Log(LogEvent::Leads), Event::Log(LogEvent::Lease { until })]);
}

/// A store may be full, and a new PD leader does not know that before its first heartbeat.
#[test]
fn no_peer_moves_to_a_store_with_unknown_free_space() {
    let (mut bench, mut info) = four_stores();
    become_leader_again(&mut bench);
    info.region.peers.pop();
    info.region.region_epoch = Some(RegionEpoch { conf_ver: 2, version: 2 });
    assert_eq!(bench.beat(info.clone()), Ok(None));
    beat_of_store(&mut bench, 4, 0);
    assert!(matches!(bench.beat(info), Ok(Some(Operator::AddLearner(peer))) if peer.store_id == 4));
}

/// Regions that were split by load must not merge again while the load lasts.
#[test]
fn busy_regions_do_not_merge() {
    let (mut bench, info) = four_stores();
    schedule(&mut bench, Kind::Balance(false)).expect("it can be switched");
    bench.machine.merge_after = Duration::from_secs(1);
    let mut infos = [(10, "m", ""), (11, "", "m")].map(|(id, start, end)| RegionInfo {
        approximate_bytes: 1 << 20,
        ..heartbeat(region(id, start.as_bytes(), end.as_bytes(), 3, &info.region.peers), 6)
    });
    let mut merges = |bench: &mut Bench, busy: usize| {
        let reported = (0..10).map(|_| {
            bench.now = bench.now + Duration::from_secs(60);
            (1..=4).for_each(|id| beat_of_store(bench, id, if id < 4 { 2 } else { 0 }));
            for (at, info) in infos.iter_mut().enumerate() {
                info.flow.millis = 60_000;
                info.flow.read_keys = if at == busy { 60 * 1000 } else { 0 };
            }
            infos.each_ref().map(|info| bench.beat(info.clone()).expect("a good report"))
        });
        reported
            .flatten()
            .flatten()
            .any(|operator| matches!(operator, Operator::Merge(_)))
    };
    assert!(!merges(&mut bench, 0) && !merges(&mut bench, 1));
    assert!(merges(&mut bench, usize::MAX));
}

/// A new store is unusable until its first heartbeat. Regions that lack a replica must then not wait for their regular one.
#[test]
fn heartbeats_are_requested_after_the_first_heartbeat_of_a_new_store() {
    let (mut bench, _) = four_stores();
    bench.now = bench.now + Duration::from_secs(21);
    (1..=4).for_each(|id| beat_of_store(&mut bench, id, u32::from(id < 4)));
    bench.must_ask(Request::PutStore(store(5)));
    bench.heartbeat_requests.clear();
    for expected in [&[HeartbeatRequest::AllRegions][..], &[]] {
        beat_of_store(&mut bench, 5, 0);
        assert_eq!(std::mem::take(&mut bench.heartbeat_requests), expected);
    }
}

#[test]
fn a_manual_operator_is_repeated_until_it_is_done() {
    let (mut bench, mut info) = four_stores();
    assert_eq!(order(&mut bench), None);
    assert!(
        bench
            .ask(ClusterRequest::ManualRequest(RegionId(10), ManualRequest::Leader(StoreId(4))))
            .is_err()
    );
    bench.must_ask(ClusterRequest::ManualRequest(RegionId(10), ManualRequest::Leader(StoreId(3))));
    assert_eq!(order(&mut bench), Some((OperatorKind::Manual, Progress::Running)));
    let to = info.region.peers[2];
    for _ in 0..2 {
        assert_eq!(bench.beat(info.clone()), Ok(Some(Operator::TransferLeader(to))));
    }
    info.leader = to;
    assert_eq!(bench.beat(info.clone()), Ok(None));
    assert_eq!(order(&mut bench), Some((OperatorKind::Manual, Progress::Done)));

    bench.must_ask(ClusterRequest::ManualRequest(
        RegionId(10),
        ManualRequest::Move(StoreId(1), StoreId(4)),
    ));
    assert!(matches!(bench.beat(info.clone()), Ok(Some(Operator::AddLearner(peer))) if peer.store_id == 4));
    bench.must_ask(ClusterRequest::CancelOperator(RegionId(10)));
    assert_eq!(order(&mut bench), Some((OperatorKind::Manual, Progress::Cancelled)));
    assert_eq!(bench.beat(info), Ok(None));
    assert!(
        bench.ask(ClusterRequest::CancelOperator(RegionId(10))).is_err(),
        "the operator is already cancelled"
    );
}

/// The store has transferred its leaders away. It must not get them back for having the fewest.
#[test]
fn a_store_that_is_about_to_stop_leads_no_more() {
    let (mut bench, mut info) = four_stores();
    let to = info.region.peers[2];
    let manual_request = ClusterRequest::ManualRequest(RegionId(10), ManualRequest::Leader(StoreId(3)));
    let beat = |is_busy| {
        ClusterRequest::StoreHeartbeat(StoreStats {
            store_id: 3,
            region_count: 1,
            is_busy,
            ..StoreStats::default()
        })
    };
    bench.must_ask(manual_request.clone());
    assert_eq!(bench.beat(info.clone()), Ok(Some(Operator::TransferLeader(to))));
    bench.must_ask(beat(true));
    assert_eq!(bench.beat(info.clone()), Ok(None), "the transfer to it is cancelled");
    assert!(bench.ask(manual_request.clone()).is_err());
    info.leader = to;
    info.term += 1;
    assert!(matches!(bench.beat(info.clone()), Ok(Some(Operator::TransferLeader(_)))));
    bench.now = bench.now + Duration::from_secs(10);
    bench.must_ask(beat(false));
    assert_eq!(bench.beat(info), Ok(None), "it has started again");
}

#[test]
fn a_store_with_a_sick_disk_loses_its_leaders_at_once_and_may_lead_after_it_recovers() {
    for (slow_score, is_busy) in [(SCORE_SLOW, false), (SCORE_HUNG, false), (SCORE_HEALTHY, true)] {
        let (mut bench, mut info) = four_stores();
        (1..=4).for_each(|id| beat_of_store(&mut bench, id, u32::from(id < 4)));
        let report = |bench: &mut Bench, slow_score, is_busy| {
            bench.heartbeat_requests.clear();
            bench.must_ask(ClusterRequest::StoreHeartbeat(StoreStats {
                store_id: 1,
                region_count: 1,
                slow_score,
                is_busy,
                ..StoreStats::default()
            }));
            assert_eq!(bench.heartbeat_requests, [HeartbeatRequest::AllRegions]);
        };
        report(&mut bench, slow_score, is_busy);
        let to = info.region.peers[1];
        assert_eq!(bench.beat(info.clone()), Ok(Some(Operator::TransferLeader(to))));
        (info.leader, info.term) = (to, info.term + 1);
        let next = bench.beat(info).expect("a good report");
        assert_eq!(matches!(next, Some(Operator::AddLearner(_))), is_busy, "{next:?}");
        let lead_on_first = ClusterRequest::ManualRequest(RegionId(10), ManualRequest::Leader(StoreId(1)));
        assert!(bench.ask(lead_on_first.clone()).is_err());
        report(&mut bench, SCORE_HEALTHY, false);
        assert!(is_busy || bench.ask(lead_on_first).is_ok());
    }
}

/// It never counted as disconnected. Its leaders must still return before the regions' regular heartbeats.
#[test]
fn heartbeats_are_requested_after_a_quick_restart_of_a_store() {
    let (mut bench, _) = four_stores();
    (1..=4).for_each(|id| beat_of_store(&mut bench, id, u32::from(id < 4)));
    bench.must_ask(ClusterRequest::StoreHeartbeat(StoreStats {
        store_id: 3,
        region_count: 1,
        is_busy: true,
        ..StoreStats::default()
    }));
    bench.heartbeat_requests.clear();
    for expected in [&[HeartbeatRequest::AllRegions][..], &[]] {
        beat_of_store(&mut bench, 3, 1);
        assert_eq!(std::mem::take(&mut bench.heartbeat_requests), expected);
    }
}

#[test]
fn undecodable_boundaries_are_rejected() {
    let (mut bench, _) = four_stores();
    let encoded = |key: &str| Bytes::from(base::codec::encode_bytes(key.as_bytes()));
    let rule = |end_key| {
        Kind::PutRule(PlacementRule {
            group: "test".to_owned(),
            id: "five".to_owned(),
            end_key,
            count: 5,
            ..PlacementRule::default()
        })
    };
    bench.must_ask(ClusterRequest::SplitAt(vec!["m".into()]));
    bench.must_ask(Request::PutStore(super::tenants::current_store(2, "v2")));
    for (boundary, is_good) in [
        ("m".into(), false),
        (encoded("m"), true),
        ([encoded("m"), "m".into()].concat().into(), false),
    ] {
        assert_eq!(
            bench.ask(ClusterRequest::SplitAt(vec![boundary.clone()])).is_ok(),
            is_good,
            "{boundary:?}"
        );
        assert_eq!(schedule(&mut bench, rule(boundary.clone())).is_ok(), is_good, "{boundary:?}");
    }
}

/// A PD leader change must not restart the 30 minutes.
#[test]
fn a_dead_store_is_replaced_despite_a_pd_leader_change() {
    let (mut bench, mut info) = four_stores();
    let dead = info.region.peers[2];
    bench.now = bench.now + Duration::from_secs(29 * 60);
    become_leader_again(&mut bench);
    bench.now = bench.now + Duration::from_secs(60);
    [1, 2, 4]
        .into_iter()
        .for_each(|id| beat_of_store(&mut bench, id, u32::from(id < 4)));
    let mut silent_for = |down_seconds| {
        info.down_peers = vec![crate::DownPeer {
            peer: dead,
            down_seconds,
        }];
        bench.beat(info.clone())
    };
    assert_eq!(silent_for(1799), Ok(None));
    let Ok(Some(Operator::AddLearner(mut fourth))) = silent_for(1800) else {
        panic!("expected a learner");
    };
    assert_eq!(fourth.store_id, 4);
    fourth.set_role(PeerRole::Voter);
    info.region.peers.push(fourth);
    info.region.region_epoch = Some(RegionEpoch { conf_ver: 3, version: 2 });
    assert_eq!(bench.beat(info), Ok(Some(Operator::Remove(dead))));
}

#[test]
fn a_paused_scheduler_resumes_after_its_pause() {
    let (mut bench, mut info) = four_stores();
    info.approximate_bytes = 90 << 20;
    let mut others: Vec<RegionInfo> = Vec::new();
    // With three more regions on the same stores, one of the four should move to store 4.
    for (id, boundaries) in (11..).zip([["b", "c"], ["c", "d"], ["d", ""]]) {
        let region = Region {
            id,
            start_key: boundaries[0].into(),
            end_key: boundaries[1].into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 3 }),
            peers: info
                .region
                .peers
                .iter()
                .map(|peer| Peer {
                    id: peer.id + id,
                    ..*peer
                })
                .collect(),
            ..Region::default()
        };
        others.push(RegionInfo {
            approximate_bytes: 90 << 20,
            ..heartbeat(region, 6)
        });
    }
    let pause = |for_seconds| {
        Kind::Pause(SchedulerPause {
            scheduler: Scheduler::BalanceRegion as i32,
            for_seconds,
            until_seconds: 0,
        })
    };
    schedule(&mut bench, pause(60)).expect("it can be paused");
    schedule(
        &mut bench,
        Kind::Scheduler(proto::ferrite_pd::SchedulerSwitch {
            scheduler: Scheduler::BalanceLeader as i32,
            on: false,
        }),
    )
    .expect("it can be switched");
    info.region.end_key = "b".into();
    info.region.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 3 });
    let all: Vec<RegionInfo> = std::iter::once(info).chain(others).collect();
    all.iter().for_each(|info| assert_eq!(bench.beat(info.clone()), Ok(None)));
    (1..=4).for_each(|id| beat_of_store(&mut bench, id, if id < 4 { 4 } else { 0 }));
    assert_eq!(bench.beat(all[0].clone()), Ok(None), "the scheduler is paused");
    bench.wall = WallTime(bench.wall.0 + 61_000);
    assert!(matches!(bench.beat(all[0].clone()), Ok(Some(Operator::AddLearner(peer))) if peer.store_id == 4));
}

#[test]
fn only_affected_regions_are_asked_for_heartbeats() {
    let (mut bench, _) = four_stores();
    let region = RegionId(10);
    for request in [
        ClusterRequest::SplitAt(vec!["m".into()]),
        ClusterRequest::ManualRequest(region, ManualRequest::Leader(StoreId(3))),
        ClusterRequest::Scatter {
            regions: vec![region],
            group: String::new(),
        },
    ] {
        bench.heartbeat_requests.clear();
        bench.must_ask(request);
        assert_eq!(bench.heartbeat_requests, [HeartbeatRequest::Region(region)]);
    }
}

#[test]
fn regions_that_wait_for_their_turn_are_asked_soon() {
    let (mut bench, _) = four_stores();
    bench.machine.reports_due = true;
    bench.machine.reports_asked = bench.now;
    let mut asked_after = |span: Duration| {
        bench.heartbeat_requests.clear();
        bench.now = bench.now + span;
        bench.must_ask(ClusterRequest::AllStores);
        bench.heartbeat_requests.len()
    };
    assert_eq!(asked_after(Duration::from_millis(400)), 0);
    assert_eq!(asked_after(Duration::from_millis(100)), 1);
    assert_eq!(asked_after(Duration::from_secs(9)), 0, "no region is waiting");
}

#[test]
fn many_regions_are_not_asked_for_all_the_time() {
    let (mut bench, _) = four_stores();
    let grow = |bench: &mut Bench, regions: std::ops::Range<u64>| {
        for at in regions {
            let key = |at: u64| Bytes::copy_from_slice(&(at + 1).to_be_bytes());
            let region = Region {
                id: 100 + at,
                start_key: key(at),
                end_key: key(at + 1),
                region_epoch: Some(RegionEpoch { conf_ver: 1, version: 5 }),
                peers: vec![peer(1_000_000 + at, 1)],
                ..Region::default()
            };
            bench.machine.regions.put(heartbeat(region, 6)).expect("a good heartbeat");
        }
    };
    let join = |bench: &mut Bench, id: u64| {
        bench.heartbeat_requests.clear();
        bench.must_ask(Request::PutStore(store(id)));
        !bench.heartbeat_requests.is_empty()
    };
    grow(&mut bench, 0..3000);
    bench.now = bench.now + Duration::from_secs(60);
    assert!(join(&mut bench, 5));
    assert!(!join(&mut bench, 6), "heartbeats were just requested");
    bench.now = bench.now + Duration::from_secs(4);
    beat_of_store(&mut bench, 1, 3000);
    assert_eq!(
        bench.heartbeat_requests,
        [HeartbeatRequest::AllRegions],
        "heartbeats are requested again after the interval"
    );
    grow(&mut bench, 3000..21_000);
    bench.now = bench.now + Duration::from_secs(60);
    assert!(!join(&mut bench, 7), "enough of them report anyway");
}

#[test]
fn a_lost_store_is_replaced_at_once_and_never_comes_back() {
    let (mut bench, mut info) = four_stores();
    let lose = |bench: &mut Bench| schedule(bench, Kind::LoseStore(3));
    assert!(
        matches!(lose(&mut bench), Err(Error::Invalid { .. })),
        "the store is connected"
    );
    bench.now = bench.now + Duration::from_secs(21);
    for id in [1, 2, 4] {
        beat_of_store(&mut bench, id, u32::from(id < 4));
    }
    assert_eq!(bench.beat(info.clone()), Ok(None), "a disconnected store may return");
    assert_eq!(lose(&mut bench), Ok(Reply::Done));
    let view = bench.must_store(3);
    assert_eq!(
        (view.store.state(), view.store.physically_destroyed),
        (StoreState::Tombstone, true)
    );
    assert_eq!(
        lose(&mut bench),
        Err(Error::StoreTombstone { store: StoreId(3) }),
        "it may be repeated"
    );
    assert_eq!(
        bench.ask(Request::PutStore(store(3))),
        Err(Error::StoreTombstone { store: StoreId(3) })
    );
    let Ok(Some(Operator::AddLearner(learner))) = bench.beat(info.clone()) else {
        panic!("two replicas are left");
    };
    assert_eq!(learner.store_id, 4);
    // Unsafe recovery leaves one voter, and a much higher epoch and term.
    info.region.peers.truncate(1);
    info.region.region_epoch = Some(RegionEpoch {
        conf_ver: 70_000,
        version: 70_000,
    });
    info.term = 70_000;
    let reported = bench.beat(info);
    assert!(matches!(reported, Ok(Some(Operator::AddLearner(_)))), "{reported:?}");
}

/// Executes an operator as the region's leader would.
pub(super) fn execute(info: &mut RegionInfo, operator: Operator) {
    let peers = &mut info.region.peers;
    match operator {
        Operator::AddLearner(peer) => peers.push(peer),
        Operator::Promote { peer, instead_of } => {
            for changed in [peer].into_iter().chain(instead_of) {
                let found = peers.iter_mut().find(|one| one.id == changed.id);
                *found.expect("it is a peer") = changed;
            }
        }
        Operator::Remove(peer) => peers.retain(|one| one.id != peer.id),
        Operator::TransferLeader(peer) => return info.leader = peer,
        other => panic!("{other:?}"),
    }
    if let Some(epoch) = &mut info.region.region_epoch {
        epoch.conf_ver += 1;
    }
}

/// A small region that moves to its neighbour's stores makes them heavier. Balancing must not move it back before the merge.
#[test]
fn balancing_does_not_undo_the_move_for_a_merge() {
    let (mut bench, _) = four_stores();
    bench.machine.merge_after = Duration::from_secs(1);
    let large = region(10, b"m", b"", 3, &[peer(110, 1), peer(210, 2), peer(310, 3)]);
    let small = region(11, b"", b"m", 3, &[peer(111, 1), peer(211, 2), peer(411, 4)]);
    let mut infos = [(large, 30), (small, 1)].map(|(region, mib)| RegionInfo {
        approximate_bytes: mib << 20,
        approximate_keys: 10,
        ..heartbeat(region, 6)
    });
    for _ in 0..20 {
        bench.now = bench.now + Duration::from_secs(2);
        for store in 1..=4 {
            let is_on_store = |info: &&RegionInfo| info.region.peers.iter().any(|peer| peer.store_id == store);
            beat_of_store(&mut bench, store, infos.iter().filter(is_on_store).count() as u32);
        }
        for info in &mut infos {
            match bench.beat(info.clone()).expect("a good heartbeat") {
                Some(Operator::Merge(target)) => return assert_eq!((info.id(), target.id), (RegionId(11), 10)),
                Some(operator) => execute(info, operator),
                None => {}
            }
        }
    }
    panic!("they do not merge: {:?}", infos.map(|info| info.region));
}
