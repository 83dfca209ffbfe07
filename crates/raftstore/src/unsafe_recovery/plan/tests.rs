use super::*;
use crate::log::LogPosition;
use crate::offline::LogFacts;
use crate::region::merge::Merging;

fn peers(stores: &[u64]) -> Vec<Peer> {
    let peer = |&store_id: &u64| Peer {
        id: 10 + store_id,
        store_id,
        ..Peer::default()
    };
    stores.iter().map(peer).collect()
}

/// Returns a replica that has applied its whole log.
fn facts(store: u64, id: u64, range: (&str, &str), version: u64, stores: &[u64], last: (u64, u64)) -> Facts {
    let last = LogPosition {
        term: last.0,
        index: last.1,
    };
    let mut facts = Facts {
        store: StoreId(store),
        known: Region::default(),
        region: Region {
            id,
            start_key: range.0.to_owned().into(),
            end_key: range.1.to_owned().into(),
            region_epoch: Some(RegionEpoch { conf_ver: 3, version }),
            peers: peers(stores),
            ..Region::default()
        },
        peer: PeerId(10 + store),
        state: State::Normal,
        merging: None,
        merged_into: RegionId(0),
        since: RegionEpoch::default(),
        applied: last,
        log: LogFacts {
            term: last.term,
            commit: last.index,
            last,
            ..LogFacts::default()
        },
        later_terms: Vec::new(),
        lineage: Default::default(),
        idle_entries: 0,
    };
    facts.known = facts.region.clone();
    facts
}

fn whole(store: u64, stores: &[u64], last: (u64, u64)) -> Facts {
    facts(store, 1, ("", ""), 2, stores, last)
}

fn planned(all: Vec<Facts>, given: &[u64], lost: &[u64]) -> Plan {
    let of = |store: u64| all.iter().filter(|facts| facts.store.0 == store).cloned().collect();
    let stores: Vec<_> = given.iter().map(|&store| (StoreId(store), of(store))).collect();
    let lost = lost.iter().copied().map(StoreId).collect();
    plan(&stores, &lost, &Quarantines::new(), false).expect("a plan")
}

fn choices(plan: &Plan) -> Vec<(u64, Choice)> {
    plan.steps
        .iter()
        .map(|step| (step.best.region.id, step.choice.clone()))
        .collect()
}

#[test]
fn one_pass_finds_every_pair_of_overlapping_regions() {
    let ranges = [
        ("c", "d"),
        ("", "b"),
        ("a", "f"),
        ("b", "c"),
        ("e", ""),
        ("b", "d"),
        ("x", "y"),
    ];
    let all = Vec::from_iter((1..).zip(ranges).map(|(id, range)| facts(1, id, range, 2, &[1], (6, 8))));
    let found = overlaps(&all.iter().map(|facts| (facts.id(), facts)).collect());
    for one in &all {
        let others = all
            .iter()
            .filter(|other| *other != one && region::overlap(&one.region, &other.region));
        assert_eq!(found[&one.id()], others.map(Facts::id).collect());
    }
}

#[test]
fn quarantined_peers_count_as_lost_voters_but_can_have_the_best_log() {
    let replica = |store, index| (StoreId(store), vec![whole(store, &[1, 2, 3], (6, index))]);
    let stores = [replica(1, 8), replica(2, 9), replica(3, 7)];
    let planned = |first_trusted: [u64; 2]| {
        let quarantines = (1..).map(StoreId).zip(first_trusted.map(Quarantine)).collect();
        choices(&plan(&stores, &BTreeSet::new(), &quarantines, false).unwrap())
    };
    assert_eq!(planned([50, 50]), [(1, only_voter(2, 2))]);
    assert_eq!(planned([50, 5]), [], "the second store's peer is newer than its quarantine");
}

fn only_voter(store: u64, version: u64) -> Choice {
    Choice::OnlyVoter {
        store: StoreId(store),
        above: RegionEpoch { conf_ver: 3, version },
        rolls_back: false,
    }
}

fn rejection(plan: &Plan) -> &str {
    match &plan.steps[0].choice {
        Choice::Rejected(reason) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn most_up_to_date_replica_is_chosen() {
    let all = vec![whole(1, &[1, 2, 3, 4, 5], (6, 90)), whole(2, &[1, 2, 3, 4, 5], (7, 20))];
    let plan = planned(all, &[1, 2], &[3, 4, 5]);
    assert_eq!(choices(&plan), [(1, only_voter(2, 2))]);
    assert_eq!(
        (&plan.steps[0].lost[..], &plan.steps[0].others[..]),
        (&[StoreId(3), StoreId(4), StoreId(5)][..], &[StoreId(1)][..])
    );
    assert_eq!((plan.healthy, &plan.holes[..]), (0, &[][..]));
}

/// Store 1 has applied entry 20 of term 6, which the leader of term 8 committed. Store 2 has applied entry 10, and its log
/// continues with term 7 from `first` to `last`.
fn figure_8(first: u64, last: u64) -> Vec<Facts> {
    let stores = [1, 2, 3, 4, 5];
    let (mut applied, mut later) = (whole(1, &stores, (6, 20)), whole(2, &stores, (7, last)));
    applied.log.term = 8;
    (later.applied, later.log.commit) = (LogPosition { index: 10, term: 6 }, 10);
    later.later_terms = vec![LogPosition { index: first, term: 7 }];
    vec![applied, later]
}

fn chosen(all: Vec<Facts>) -> u64 {
    planned(all, &[1, 2], &[3, 4, 5]).steps[0].best.store.0
}

#[test]
fn a_log_that_lacks_a_committed_entry_is_not_chosen() {
    for (first, last, store) in [(11, 15, 1), (11, 20, 1), (20, 30, 1), (21, 30, 2)] {
        assert_eq!(chosen(figure_8(first, last)), store, "term 7 from {first} to {last}");
        let mut unapplied = figure_8(first, last);
        unapplied[0].applied.index = 10;
        assert_eq!(chosen(unapplied), store, "unapplied, and term 7 from {first} to {last}");
    }
}

#[test]
fn a_log_that_an_interrupted_recovery_applied_does_not_outrank_a_later_term() {
    let mut all = figure_8(11, 15);
    all[0].log.term = 7;
    assert_eq!(chosen(all), 2);
}

#[test]
fn a_report_without_terms_shows_no_conflict() {
    let mut all = figure_8(11, 30);
    all[1].later_terms.clear();
    assert_eq!(chosen(all), 2);
}

#[test]
fn previously_recovered_replica_is_preferred() {
    let mut saved = whole(2, &[1, 2, 3], (6, 9));
    saved.region = crate::unsafe_recovery::only_voter(&saved.region, &saved.region.peers[1], RegionEpoch::default());
    saved.known = saved.region.clone();
    // Store 1 was listed as lost in that recovery.
    let found_again = whole(1, &[1, 2, 3], (6, 12));
    let plan = planned(vec![found_again, saved], &[1, 2], &[3]);
    assert_eq!((plan.steps, plan.healthy), (vec![], 1));
}

#[test]
fn unapplied_log_is_applied_first() {
    let mut behind = whole(1, &[1, 2, 3], (6, 9));
    (behind.applied.index, behind.log.commit) = (7, 0);
    let plan = planned(vec![behind], &[1], &[2, 3]);
    assert_eq!(choices(&plan), [(1, Choice::ApplyLog { store: StoreId(1) })]);
    assert_eq!(plan.steps[0].doubtful_entries(), 2);
}

#[test]
fn regions_with_a_majority_are_left_alone() {
    let one_lost = || vec![whole(1, &[1, 2, 3], (6, 9))];
    assert_eq!(planned(one_lost(), &[1, 2], &[3]).healthy, 1);
    let mut joint = whole(1, &[1, 2, 3, 4], (6, 9));
    joint.region.peers[0].set_role(PeerRole::DemotingVoter);
    joint.region.peers[3].set_role(PeerRole::IncomingVoter);
    joint.known = joint.region.clone();
    // Two of the new voters 2, 3 and 4 are lost, but only one of the old voters.
    assert_eq!(
        choices(&planned(vec![joint.clone()], &[1, 2], &[3, 4])),
        [(1, only_voter(1, 2))]
    );
    assert_eq!(planned(vec![joint], &[1, 2, 3], &[4]).healthy, 1);
    let mut learner = whole(1, &[1, 2, 3], (6, 9));
    learner.region.peers[2].set_role(PeerRole::Learner);
    learner.known = learner.region.clone();
    assert_eq!(planned(vec![learner], &[1, 2], &[3]).healthy, 1, "learners do not vote");
}

#[test]
fn all_surviving_stores_must_be_given() {
    let all = vec![whole(1, &[1, 2, 3], (6, 9))];
    let plan = planned(all, &[1], &[3, 4]);
    assert_eq!(plan.healthy, 1, "store 2 is not lost");
    let plan = planned(vec![whole(1, &[1, 2, 3, 4], (6, 9))], &[1], &[3, 4]);
    assert_eq!(
        rejection(&plan),
        "store 2 also holds a peer: give its data or report, or list it as lost"
    );
    let lost: BTreeSet<_> = [StoreId(1)].into();
    assert_eq!(
        super::plan(&[(StoreId(1), Vec::new())], &lost, &Quarantines::new(), false),
        Err(PlanError::LostIsHere(StoreId(1)))
    );
    assert_eq!(
        super::plan(&[], &BTreeSet::new(), &Quarantines::new(), false),
        Err(PlanError::NothingLost)
    );
}

#[test]
fn replica_from_before_split_is_rejected() {
    // Store 2 has applied a split, and store 1 has not.
    let all = vec![whole(1, &[1, 4, 5], (6, 9)), facts(2, 2, ("", "m"), 3, &[2, 4, 5], (6, 9))];
    let plan = planned(all, &[1, 2], &[4, 5]);
    assert_eq!(
        rejection(&plan),
        "region 2 overlaps its range and is newer: the remaining replicas of this region are stale"
    );
    assert_eq!(choices(&plan)[1], (2, only_voter(2, 3)));
}

#[test]
fn merge_source_is_recovered_after_target() {
    let target = facts(1, 2, ("m", ""), 2, &[1, 2, 3], (6, 9));
    let mut source = facts(1, 1, ("", "m"), 3, &[1, 2, 3], (6, 9));
    (source.state, source.merging) = (
        State::Merging,
        Some(Merging {
            target: target.region.clone(),
            at: source.log.last,
        }),
    );
    let plan = planned(vec![source.clone(), target.clone()], &[1], &[2, 3]);
    assert!(
        rejection(&plan).starts_with("it is merging into region 2"),
        "{}",
        rejection(&plan)
    );
    assert_eq!(choices(&plan)[1], (2, only_voter(1, 2)));

    let mut saved = target;
    saved.region = crate::unsafe_recovery::only_voter(&saved.region, &saved.region.peers[0], RegionEpoch::default());
    saved.known = saved.region.clone();
    let plan = planned(vec![source, saved], &[1], &[2, 3]);
    let Choice::OnlyVoter { rolls_back, .. } = plan.steps[0].choice else {
        panic!("{plan:?}")
    };
    assert!(rolls_back);
    assert_eq!((plan.steps.len(), plan.healthy), (1, 1));
}

#[test]
fn uncovered_ranges_are_reported() {
    let all = vec![
        facts(1, 1, ("b", "d"), 2, &[1, 2, 3], (6, 9)),
        facts(1, 2, ("d", "f"), 2, &[1, 2, 3], (6, 9)),
        facts(1, 3, ("g", "h"), 2, &[1, 2, 3], (6, 9)),
    ];
    let holes = planned(all, &[1], &[2, 3]).holes;
    let text: Vec<_> = holes.iter().map(|(start, end)| (&start[..], &end[..])).collect();
    assert_eq!(text, [(&b""[..], &b"b"[..]), (b"f", b"g"), (b"h", b"")]);
    assert_eq!(planned(Vec::new(), &[1], &[2]).holes, [(Bytes::new(), Bytes::new())]);
}

#[test]
fn membership_includes_committed_changes() {
    // A crash lost the unsynced addition of stores 2 and 3 from the engine, but it is still in the log.
    let mut behind = whole(1, &[1], (6, 9));
    behind.known.peers = peers(&[1, 2, 3]);
    behind.applied.index = 6;
    let plan = planned(vec![behind], &[1], &[2, 3]);
    assert_eq!(choices(&plan), [(1, Choice::ApplyLog { store: StoreId(1) })]);
    assert_eq!(plan.steps[0].lost, [StoreId(2), StoreId(3)]);
}

/// Returns a replica that ends at `last`, in a term that follows entry 10 of term 6. The term's first entry is empty.
fn after_entry_ten(store: u64, last: (u64, u64)) -> Facts {
    let mut facts = whole(store, &[1, 2, 3], last);
    facts.lineage.starts.push(crate::log::lineage::TermStart {
        term: last.0,
        index: 11,
        previous_term: 6,
        leader_run: store,
    });
    facts.idle_entries = u64::from(last.1 == 11);
    facts
}

#[test]
fn a_fork_is_decided_only_if_one_side_has_no_writes_of_its_own() {
    let kept = |first: Facts, second: Facts, keep: &[StoreId]| {
        let plan = planned(vec![first, second, whole(3, &[1, 2, 3], (6, 9))], &[1, 2, 3], &[]);
        assert_eq!((plan.forks.len(), plan.steps.len(), plan.healthy), (1, 0, 0));
        plan.forks[0].choose(keep).ok().map(|side| side.best.store.0)
    };
    let intact = || whole(1, &[1, 2, 3], (6, 30));
    assert_eq!(kept(intact(), after_entry_ten(2, (7, 11)), &[]), Some(1));
    assert_eq!(kept(intact(), after_entry_ten(2, (7, 12)), &[]), None);
    assert_eq!(kept(intact(), after_entry_ten(2, (7, 12)), &[StoreId(3)]), None);
    assert_eq!(kept(intact(), after_entry_ten(2, (7, 12)), &[StoreId(2)]), Some(2));
    assert_eq!(kept(after_entry_ten(1, (9, 11)), after_entry_ten(2, (7, 12)), &[]), Some(2));
    assert_eq!(kept(after_entry_ten(1, (7, 12)), after_entry_ten(2, (7, 12)), &[]), None);
}

#[test]
fn a_split_proves_a_fork_that_is_older_than_the_lineages() {
    let forks = |version: u64, start: &str| {
        let mut long = after_entry_ten(1, (52, 62));
        (long.lineage.starts[0].index, long.lineage.starts[0].previous_term) = (62, 51);
        let short = facts(2, 1, (start, ""), version, &[1, 2, 3], (10, 22));
        planned(vec![long, short], &[1, 2], &[3]).forks.len()
    };
    assert_eq!([forks(1, ""), forks(2, ""), forks(2, "m"), forks(3, "m")], [0, 0, 1, 1]);
}

#[test]
fn a_rolled_back_majority_that_the_lineages_cannot_compare_needs_a_choice() {
    let forks = |previous_term: u64, rolled_back: &[u64]| {
        let mut long = after_entry_ten(1, (52, 62));
        (long.lineage.starts[0].index, long.lineage.starts[0].previous_term) = (62, previous_term);
        let short = |store| (StoreId(store), vec![whole(store, &[1, 2, 3], (10, 22))]);
        let quarantines = rolled_back.iter().map(|&store| (StoreId(store), Quarantine(50))).collect();
        let plan = plan(
            &[(StoreId(1), vec![long]), short(2), short(3)],
            &BTreeSet::new(),
            &quarantines,
            false,
        );
        plan.unwrap().forks
    };
    assert_eq!(forks(10, &[2, 3]), [], "the short logs are proved to be prefixes");
    assert_eq!(forks(51, &[2]), [], "the region has its majority");
    let kept = |keep: &[StoreId]| forks(51, &[2, 3])[0].choose(keep).ok().map(|side| side.stores.clone());
    assert_eq!([kept(&[]), kept(&[StoreId(3)])], [None, Some(vec![StoreId(2), StoreId(3)])]);
}

#[test]
fn sides_with_many_idle_terms_may_have_written_before_those() {
    let idle = |store: u64, last_term: u64| {
        let mut facts = whole(store, &[1, 2, 3], (last_term, last_term));
        let start = |term| crate::log::lineage::TermStart {
            term,
            index: term,
            previous_term: term - 1,
            leader_run: store,
        };
        facts.lineage.starts = (last_term - 31..=last_term).rev().map(start).collect();
        facts.idle_entries = 32;
        facts
    };
    let plan = planned(vec![idle(1, 50), idle(2, 54)], &[1, 2, 3], &[]);
    let kept = |keep: &[StoreId]| plan.forks[0].choose(keep).ok().map(|side| side.best.store.0);
    assert_eq!([kept(&[]), kept(&[StoreId(2)])], [None, Some(2)]);
}

#[test]
fn a_rolled_back_replica_without_a_lineage_does_not_win_by_its_term() {
    let replica = |store, last| (StoreId(store), vec![whole(store, &[1, 2, 3], last)]);
    let stores = [replica(1, (6, 30)), replica(2, (7, 11)), replica(3, (7, 11))];
    let quarantines = [2, 3].map(|store| (StoreId(store), Quarantine(50))).into();
    let steps = plan(&stores, &BTreeSet::new(), &quarantines, false).unwrap().next_round(&[]);
    assert!(matches!(&steps[..], [step] if step.order().is_err()), "{steps:?}");
}

#[test]
fn a_region_that_both_sides_have_split_off_may_hold_writes_from_its_parent() {
    let born = |store, last_index| {
        let mut facts = after_entry_ten(store, (6, last_index));
        (facts.lineage.starts[0].index, facts.lineage.starts[0].previous_term) = (6, 5);
        facts.idle_entries = u64::from(last_index == 6);
        facts
    };
    let plan = planned(vec![born(1, 9), born(2, 6)], &[1, 2, 3], &[]);
    let kept = |keep: &[StoreId]| plan.forks[0].choose(keep).ok().map(|side| side.best.store.0);
    assert_eq!([kept(&[]), kept(&[StoreId(2)])], [None, Some(2)]);
}

#[test]
fn the_operator_can_give_up_a_side_that_is_partly_discarded() {
    let mut rest = after_entry_ten(2, (8, 12));
    rest.region.start_key = "m".into();
    let plan = planned(vec![after_entry_ten(1, (7, 11)), rest], &[1, 2, 3], &[]);
    let kept = |keep: &[StoreId]| plan.forks[0].choose(keep).ok().map(|side| side.best.store.0);
    assert_eq!([kept(&[]), kept(&[StoreId(2)]), kept(&[StoreId(1)])], [None, None, Some(1)]);
}

#[test]
fn a_forked_region_and_the_target_of_its_merge_are_two_sides() {
    let forks = |contradicted_in| {
        let mut source = whole(2, &[1, 2, 3], (7, 12));
        source.lineage.contradicted_in = contradicted_in;
        planned(vec![facts(1, 9, ("", ""), 5, &[1, 2, 3], (6, 8)), source], &[1, 2], &[3]).forks
    };
    assert_eq!(forks(0), [], "the source only lags");
    let kept = |keep: &[StoreId]| forks(7)[0].choose(keep).ok().map(|side| side.best.region.id);
    assert_eq!(
        [kept(&[]), kept(&[StoreId(1)]), kept(&[StoreId(2)])],
        [None, Some(9), Some(1)]
    );
}
