use std::collections::BTreeSet;

use super::*;
use crate::cluster::regions::RegionInfo;
use crate::schedule::fleet::Fleet;
use crate::schedule::testkit::{fleet, peer, region, rules, short};

const NOW: MonoTime = MonoTime(1_000_000_000_000);

fn with_fit<R>(info: &RegionInfo, fleet: &Fleet, action: impl FnOnce(&Fit<'_>) -> R) -> R {
    let rules = rules("");
    action(&Fit::new(info, fleet, rules.at(b""), None))
}

/// Executes the region's request to its end, and returns the result.
fn execute(manual: &mut ManualOperators, info: &mut RegionInfo, fleet: &Fleet) -> Option<Progress> {
    for _ in 0..20 {
        match with_fit(info, fleet, |fit| manual.next(NOW, fit))? {
            Next::End(_, progress) => return Some(progress),
            Next::Do(Plan::TransferLeader(to), _) => info.leader = to,
            Next::Do(Plan::AddLearner { to, instead_of }, _) => {
                let from = instead_of.expect("the new peer replaces an old one");
                if info.leader.store_id == from.0 {
                    info.leader = *info
                        .region
                        .peers
                        .iter()
                        .find(|peer| peer.store_id != from.0)
                        .expect("there are others");
                }
                info.region.peers.retain(|peer| peer.store_id != from.0);
                info.region.peers.push(peer(to.0, PeerRole::Voter));
            }
            other => panic!("{other:?}"),
        }
    }
    panic!("the request never ends")
}

/// If two peers moved into one zone, the checker would move them back repeatedly.
#[test]
fn scattered_peers_stay_apart_from_each_other() {
    let (fleet, mut manual) = (
        fleet("1:0/0@z1 2:0/0@z2 3:0/0@z3 4:0/0@z4 5:0/0@z4"),
        ManualOperators::default(),
    );
    let mut went = 0;
    for id in 1..=8 {
        let mut info = region("1 2 3");
        info.region.id = id;
        with_fit(&info, &fleet, |fit| manual.scatter(NOW, fit, "table", Scattered::All)).expect("the request is accepted");
        execute(&mut manual, &mut info, &fleet);
        let zones: BTreeSet<u64> = info.region.peers.iter().map(|peer| peer.store_id.min(4)).collect();
        assert_eq!(zones.len(), 3, "{:?}", info.region.peers);
        went += info.region.peers.iter().filter(|peer| peer.store_id > 3).count();
    }
    assert!(went > 2, "{went}");
}

#[test]
fn scattering_avoids_stores_that_are_low_on_space() {
    let (fleet, mut manual) = (fleet("1:9/9 2:9/0 3:9/0 4:0/0r 5:0/0"), ManualOperators::default());
    let mut went = [0, 0];
    for id in 1..=8 {
        let mut info = region("1 2 3");
        info.region.id = id;
        with_fit(&info, &fleet, |fit| manual.scatter(NOW, fit, "table", Scattered::All)).expect("the request is accepted");
        execute(&mut manual, &mut info, &fleet);
        let on = |store| info.region.peers.iter().filter(|peer| peer.store_id == store).count();
        went = [went[0] + on(4), went[1] + on(5)];
    }
    assert!(went[0] == 0 && went[1] > 2, "{went:?}");
}

#[test]
fn regions_of_a_group_are_spread_evenly() {
    let stores = "1:60/60@z1 2:60/0@z1 3:60/0@z2 4:0/0@z2 5:0/0@z3 6:0/0@z3";
    let (fleet, mut manual) = (fleet(stores), ManualOperators::default());
    let mut regions: Vec<RegionInfo> = (1..=60)
        .map(|id| {
            let mut info = region("1 3 5");
            info.region.id = id;
            info
        })
        .collect();
    for info in &mut regions {
        with_fit(info, &fleet, |fit| manual.scatter(NOW, fit, "table", Scattered::All)).expect("the request is accepted");
        assert_eq!(manual.kind(info.id()), Some(OperatorKind::Scatter));
        assert_eq!(execute(&mut manual, info, &fleet), Some(Progress::Done));
        assert_eq!(manual.kind(info.id()), None);
    }
    let on = |store: u64| {
        regions
            .iter()
            .filter(|info| info.region.peers.iter().any(|peer| peer.store_id == store))
            .count()
    };
    let led = |store: u64| regions.iter().filter(|info| info.leader.store_id == store).count();
    assert_eq!([1, 2, 3, 4, 5, 6].map(on), [30; 6]);
    assert_eq!([1, 2, 3, 4, 5, 6].map(led), [10; 6]);
    for info in &regions {
        let zones: BTreeSet<u64> = info.region.peers.iter().map(|peer| peer.store_id.div_ceil(2)).collect();
        assert_eq!(zones.len(), 3, "replicas stay isolated: {:?}", info.region.peers);
    }
    // A second scatter finds the regions already well placed.
    let before = regions.clone();
    for info in &mut regions {
        with_fit(info, &fleet, |fit| manual.scatter(NOW, fit, "table", Scattered::All)).expect("the request is accepted");
        execute(&mut manual, info, &fleet);
    }
    let moved = regions
        .iter()
        .zip(&before)
        .filter(|(a, b)| a.region.peers != b.region.peers)
        .count();
    assert!(moved <= 6, "{moved} of 60 moved again");
}

#[test]
fn manual_operators_are_validated_and_executed() {
    let (fleet, mut manual, mut info) = (
        fleet("1:5/1 2:5/1 3:5/1e 4:5/1 5:5/1d"),
        ManualOperators::default(),
        region("1 2 3"),
    );
    let lead = |manual: &mut ManualOperators, to| with_fit(&region("1 2 3"), &fleet, |fit| manual.lead(NOW, fit, StoreId(to)));
    assert!(
        lead(&mut manual, 4).is_err() && lead(&mut manual, 3).is_err(),
        "no peer, and one that must not"
    );
    lead(&mut manual, 2).expect("it may");
    assert_eq!(execute(&mut manual, &mut info, &fleet), Some(Progress::Done));
    assert_eq!(info.leader.store_id, 2);

    let go = |manual: &mut ManualOperators, info: &RegionInfo, from, to| {
        with_fit(info, &fleet, |fit| manual.transfer(NOW, fit, StoreId(from), StoreId(to)))
    };
    for (from, to) in [(4, 1), (1, 2), (1, 5), (1, 9)] {
        assert!(go(&mut manual, &info, from, to).is_err(), "{from} to {to}");
    }
    go(&mut manual, &info, 1, 4).expect("it may");
    assert_eq!(execute(&mut manual, &mut info, &fleet), Some(Progress::Done));
    let on: BTreeSet<u64> = info.region.peers.iter().map(|peer| peer.store_id).collect();
    assert_eq!(on, BTreeSet::from([2, 3, 4]));
}

#[test]
fn a_manual_operator_ends_when_it_cannot_proceed() {
    let (open, info, mut manual) = (fleet("1:5/1 2:5/1 3:5/1 4:5/1"), region("1 2 3"), ManualOperators::default());
    let ask = |manual: &mut ManualOperators| with_fit(&info, &open, |fit| manual.transfer(NOW, fit, StoreId(1), StoreId(4)));
    let next = |manual: &mut ManualOperators, now: MonoTime, on: &str| with_fit(&info, &fleet(on), |fit| manual.next(now, fit));
    ask(&mut manual).expect("it may");
    assert_eq!(
        next(&mut manual, NOW, "1:5/1 2:5/1 3:5/1 4:5/1a"),
        Some(Next::Wait),
        "it takes no more now"
    );
    match next(&mut manual, NOW, "1:5/1 2:5/1 3:5/1 4:5/1") {
        Some(Next::Do(plan, OperatorKind::Manual)) => assert_eq!(short(&plan), "add 4"),
        other => panic!("{other:?}"),
    }
    let end = next(&mut manual, NOW, "1:5/1 2:5/1 3:5/1 4:5/1d");
    assert_eq!(end, Some(Next::End(OperatorKind::Manual, Progress::Cancelled)));
    assert_eq!(next(&mut manual, NOW, "1:5/1 2:5/1 3:5/1 4:5/1"), None);

    ask(&mut manual).expect("it may");
    let end = next(&mut manual, NOW + MOVE_TIMEOUT, "1:5/1 2:5/1 3:5/1 4:5/1");
    assert_eq!(end, Some(Next::End(OperatorKind::Manual, Progress::TimedOut)));
    ask(&mut manual).expect("it may");
    assert_eq!(
        manual.prune(NOW + MOVE_TIMEOUT, |_| true),
        [(info.id(), OperatorKind::Manual)]
    );
    ask(&mut manual).expect("it may");
    assert_eq!(manual.prune(NOW, |_| false), []);
    assert_eq!(manual.kind(info.id()), None);
}

fn stores_with_peers(info: &RegionInfo) -> Vec<u64> {
    stores_of(&info.region).into_iter().map(|store| store.0).collect()
}

#[test]
fn an_added_peer_replaces_the_worst_one() {
    for (peers, on, expected) in [
        ("1 2 3", "1:9/0 2:8/0 3:7/0 4:0/0", [1, 3, 4]),
        ("1 2 !3", "1:9/0 2:8/0 3:7/0s 4:0/0", [1, 2, 4]),
        ("1 2 3", "1:0/0@z1 2:9/0@z2 3:0/0@z3 4:0/0@z3", [1, 2, 4]),
    ] {
        let (fleet, mut info, mut manual) = (fleet(on), region(peers), ManualOperators::default());
        with_fit(&info, &fleet, |fit| manual.add(NOW, fit, StoreId(4), true)).expect("the request is accepted");
        assert_eq!(execute(&mut manual, &mut info, &fleet), Some(Progress::Done));
        assert_eq!(stores_with_peers(&info), expected, "{peers} on {on}");
        assert!(with_fit(&info, &fleet, |fit| manual.add(NOW, fit, StoreId(4), true)).is_err());
        assert!(with_fit(&info, &fleet, |fit| manual.add(NOW, fit, StoreId(2), false)).is_err());
    }
}

#[test]
fn leaders_and_peers_can_be_scattered_separately() {
    let fleet = fleet("1:9/9 2:9/0 3:9/0 4:0/0");
    let scatter = |what| {
        let (mut manual, mut leaders, mut peers) = (ManualOperators::default(), [0; 4], [0; 4]);
        for id in 1..=12 {
            let mut info = region("1 2 3");
            info.region.id = id;
            with_fit(&info, &fleet, |fit| manual.scatter(NOW, fit, "table", what)).expect("the request is accepted");
            assert_eq!(execute(&mut manual, &mut info, &fleet), Some(Progress::Done));
            leaders[info.leader.store_id as usize - 1] += 1;
            stores_with_peers(&info)
                .iter()
                .for_each(|store| peers[*store as usize - 1] += 1);
        }
        (leaders, peers)
    };
    assert_eq!(scatter(Scattered::Leaders), ([4, 4, 4, 0], [12, 12, 12, 0]));
    assert_eq!(scatter(Scattered::Peers).1, [9; 4]);
    assert_eq!(scatter(Scattered::Learners), ([12, 0, 0, 0], [12, 12, 12, 0]));
}
