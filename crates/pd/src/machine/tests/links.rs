//! Broken links between stores: how PD learns of them, and how the schedulers avoid them.

use proto::pdpb::StoreLink;

use super::placement::four_stores;
use super::*;
use crate::links::{CONFIRM_AFTER, REMEMBER_FOR};
use crate::{Fault, ManualRequest};

/// Returns the heartbeat of a store that exchanges heartbeats with `neighbours`, while the links in `broken` lose all messages.
fn stats(store_id: u64, neighbours: &[u64], broken: &[(u64, u64)]) -> StoreStats {
    let link = |&other: &u64| StoreLink {
        store_id: other,
        is_inbound_broken: broken.contains(&(other, store_id)),
        is_outbound_broken: broken.contains(&(store_id, other)) && !broken.contains(&(other, store_id)),
    };
    StoreStats {
        store_id,
        ferrite_links: neighbours.iter().filter(|other| **other != store_id).map(link).collect(),
        ..StoreStats::default()
    }
}

/// Sends these heartbeats now, and again once a break would be confirmed.
fn report(bench: &mut Bench, all: &[StoreStats]) {
    for pause in [Duration::ZERO, Duration::ZERO, CONFIRM_AFTER] {
        bench.now = bench.now + pause;
        for stats in all {
            bench.must_ask(ClusterRequest::StoreHeartbeat(stats.clone()));
        }
    }
}

fn break_links(bench: &mut Bench, broken: &[(u64, u64)]) {
    report(bench, &[1, 2, 3, 4].map(|store| stats(store, &[1, 2, 3, 4], broken)));
}

fn confirmed(bench: &mut Bench) -> Vec<(u64, u64)> {
    match bench.must_ask(ClusterRequest::Links) {
        Reply::Links(report) => report.confirmed.iter().collect(),
        other => panic!("{other:?}"),
    }
}

fn request(bench: &mut Bench, request: ManualRequest) -> Result<Reply, Error> {
    bench.ask(ClusterRequest::ManualRequest(RegionId(10), request))
}

#[test]
fn in_all_states_of_three_stores_links_are_named_and_the_leader_settles() {
    let links = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];
    for state in 0..64 {
        let broken = Vec::from_iter((0..6).filter(|bit| state & (1 << bit) != 0).map(|bit| links[bit]));
        let connects = |a, b| !broken.contains(&(a, b)) && !broken.contains(&(b, a));
        let reached = |store| (1..=3).filter(|other| connects(store, *other)).count();
        let (mut bench, mut info) = four_stores();
        break_links(&mut bench, &broken);
        assert_eq!(confirmed(&mut bench), broken);

        let (start, limit) = (Bytes::new(), 1);
        let Reply::RulesChecked(checked) = bench.must_ask(ClusterRequest::CheckRules { start, limit }) else {
            panic!("another reply");
        };
        let most = (1..=3).map(reached).max().unwrap();
        assert_eq!(
            checked.faults == [(RegionId(10), Fault::Partitioned)],
            most == 1,
            "{broken:?}"
        );

        if let Some(Operator::TransferLeader(to)) = bench.beat(info.clone()).unwrap() {
            assert!(connects(1, to.store_id), "{broken:?}");
            (info.leader, info.term) = (to, info.term + 1);
        }
        assert_eq!(bench.beat(info.clone()), Ok(None), "{broken:?}");
        let leader = info.leader.store_id;
        assert!(reached(1) == 1 || reached(leader) == most, "{broken:?}");
        for to in (1..=3).filter(|to| *to != leader) {
            let outcome = request(&mut bench, ManualRequest::Leader(StoreId(to)));
            assert_eq!(outcome.is_ok(), connects(leader, to), "{broken:?}");
        }
    }
}

#[test]
fn a_store_that_dies_stops_or_restarts_is_no_broken_link() {
    let (mut bench, info) = four_stores();
    break_links(&mut bench, &[]);
    let without_third = [1, 2].map(|store| stats(store, &[1, 2, 3], &[(3, 1), (3, 2)]));
    report(&mut bench, &without_third);
    assert_eq!((confirmed(&mut bench), bench.beat(info)), (vec![], Ok(None)));
    request(&mut bench, ManualRequest::Leader(StoreId(3))).expect_err("a suspicion is enough");

    let mut third = stats(3, &[1, 2], &[]);
    third.is_stopping = true;
    report(&mut bench, std::slice::from_ref(&third));
    assert_eq!(confirmed(&mut bench), []);
    (third.is_stopping, third.start_time) = (false, 7);
    bench.must_ask(ClusterRequest::StoreHeartbeat(third));
    assert_eq!(confirmed(&mut bench), []);
    report(&mut bench, &without_third);
    assert_eq!(confirmed(&mut bench), [(3, 1), (3, 2)], "it runs, and is still not heard");
}

#[test]
fn a_running_transfer_ends_when_its_link_breaks() {
    let (mut bench, info) = four_stores();
    request(&mut bench, ManualRequest::Leader(StoreId(3))).unwrap();
    assert!(matches!(bench.beat(info.clone()), Ok(Some(Operator::TransferLeader(_)))));
    break_links(&mut bench, &[(1, 3), (2, 3), (1, 4)]);
    assert_eq!(bench.beat(info), Ok(None));
    let error = request(&mut bench, ManualRequest::Move(StoreId(3), StoreId(4))).unwrap_err();
    assert!(error.to_string().contains("broken link"), "{error}");
}

#[test]
fn a_repair_gives_up_an_unreachable_store_and_does_not_return_to_it_soon() {
    let (mut bench, mut info) = four_stores();
    let mut beat_with = |bench: &mut Bench, learner: Option<Peer>| {
        info.region.peers.truncate(2);
        info.region.peers.extend(learner);
        info.pending_peers = Vec::from_iter(learner);
        info.region.region_epoch.as_mut().unwrap().conf_ver += 1;
        bench.beat(info.clone()).unwrap()
    };
    let added = |operator| match operator {
        Some(Operator::AddLearner(peer)) => peer,
        other => panic!("{other:?}"),
    };
    let learner = added(beat_with(&mut bench, None));
    let deaf = learner.store_id;
    report(&mut bench, &[stats(1, &[deaf], &[(deaf, 1)]), stats(deaf, &[], &[])]);
    assert_eq!(confirmed(&mut bench), [(1, deaf)]);
    assert_eq!(beat_with(&mut bench, Some(learner)), Some(Operator::Remove(learner)));

    let unlisted = [1, 2, 3, 4].map(|store| stats(store, &[], &[]));
    report(&mut bench, &unlisted);
    assert_eq!(confirmed(&mut bench), []);
    assert_ne!(added(beat_with(&mut bench, None)).store_id, deaf);
    for _ in 0..REMEMBER_FOR.as_secs() / CONFIRM_AFTER.as_secs() {
        report(&mut bench, &unlisted);
    }
    assert_eq!(added(beat_with(&mut bench, None)).store_id, deaf);
}
