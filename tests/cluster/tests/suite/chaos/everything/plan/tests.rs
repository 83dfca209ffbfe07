//! The properties of plans, over many seeds.

use super::*;

const THREE: Shape = Shape {
    stores: 4,
    replicas: 3,
    members: 3,
};
const FIVE: Shape = Shape {
    stores: 6,
    replicas: 5,
    members: 3,
};

fn rounds(seed: u64, shape: Shape, count: usize) -> Vec<Round> {
    let mut plan = Plan::new(seed, shape, Fault::TRANSIENT.to_vec());
    (0..count).map(|_| plan.long_round()).collect()
}

fn faults(rounds: &[Round]) -> BTreeSet<Fault> {
    rounds.iter().flat_map(|round| &round.0).map(|it| it.fault).collect()
}

#[test]
fn the_seed_decides_the_plan() {
    assert_eq!(rounds(1, THREE, 20), rounds(1, THREE, 20));
    assert_ne!(rounds(1, THREE, 20), rounds(2, THREE, 20));
}

#[test]
fn a_majority_needs_pd_and_enough_healthy_stores() {
    let one = Active::from([(1, Fault::HungLog), (1, Fault::Partition)]);
    let two = Active::from([(1, Fault::AlmostFull), (2, Fault::Kill)]);
    assert!(THREE.has_majority(&one) && !THREE.has_majority(&two));
    assert!(FIVE.has_majority(&two));
    assert!(!FIVE.has_majority(&Active::from([(PD, Fault::Pause)])));
}

#[test]
fn a_round_damages_only_a_minority_and_ends_without_faults() {
    for shape in [THREE, FIVE] {
        for round in rounds(1, shape, 500) {
            let damaged = [round.nodes_with(Fault::BitFlip), round.nodes_with(Fault::OldCopy)].concat();
            assert!(damaged.len() <= shape.victims() && !damaged.contains(&PD), "{round:?}");
            assert_eq!(BTreeSet::from_iter(&damaged).len(), damaged.len(), "{round:?}");

            let changes = round.changes();
            let (end, last) = changes.last().expect("a round has faults");
            assert!(LONG_ROUND_MS.contains(end) && last.is_empty(), "{round:?}");
            // A damaged store stays sick until the end, so it never counts towards a healthy majority.
            let sick: Vec<usize> = round.active_at(end - 1).into_iter().map(|(node, _)| node).collect();
            assert!(damaged.iter().all(|node| sick.contains(node)), "{round:?}");
        }
    }
}

#[test]
fn faults_overlap_while_a_majority_exists() {
    for shape in [THREE, FIVE] {
        let rounds = rounds(1, shape, 200);
        assert_eq!(faults(&rounds).len(), Fault::TRANSIENT.len() + 3);
        let states: Vec<Active> = rounds.iter().flat_map(Round::changes).map(|(_, active)| active).collect();
        let (survivable, outages): (Vec<_>, Vec<_>) = states.into_iter().partition(|active| shape.has_majority(active));
        assert!(!outages.is_empty() && survivable.len() > 2 * outages.len());
        assert!(survivable.iter().any(|active| active.len() > 2 * shape.victims()));
    }
}

#[test]
fn some_victims_are_killed_while_they_lead_ahead_of_a_hung_log() {
    let faults_at = |round: &Round, ms| Vec::from_iter(round.active_at(ms).into_iter().map(|(_, fault)| fault));
    let is_killed_ahead = |round: &&Round| {
        faults_at(round, EARLY_KILL_MS.start - 1) == [Fault::HungLog]
            && faults_at(round, EARLY_KILL_MS.start) == [Fault::Kill, Fault::HungLog]
    };
    assert!(rounds(1, THREE, 200).iter().filter(is_killed_ahead).count() > 15);
}

#[test]
fn every_fault_lasts_once_before_any_repeats() {
    let rounds = rounds(1, THREE, Fault::TRANSIENT.len() + 1);
    let lasting = rounds.iter().map(|round| &round.0[0]);
    assert!(lasting.clone().all(|it| it.span_ms.end - it.span_ms.start > ALONE_MS));
    assert_eq!(
        BTreeSet::from_iter(lasting.map(|it| it.fault)),
        BTreeSet::from_iter(Fault::TRANSIENT.into_iter().chain([Fault::LongOutage]))
    );
}

#[test]
fn many_rounds_leave_their_lasting_faults_alone_for_longer_than_the_limit() {
    for shape in [THREE, FIVE] {
        let count = rounds(1, shape, 200).iter().filter_map(Round::alone_until).count();
        assert!((60..140).contains(&count), "{count}");
    }
}

#[test]
fn the_short_round_keeps_a_majority_at_first_and_has_only_supported_faults() {
    for supported in [Fault::TRANSIENT.to_vec(), vec![Fault::Kill, Fault::HungLog]] {
        for seed in 0..50 {
            let round = Plan::new(seed, THREE, supported.clone()).short_round();
            assert_eq!(round.alone_until(), Some(ALONE_MS));
            for (ms, active) in round.changes() {
                assert!(
                    ms <= SHORT_ROUND_MS && (ms >= ALONE_MS || THREE.has_majority(&active)),
                    "{round:?}"
                );
            }
            let expected: BTreeSet<Fault> = supported.iter().copied().chain([Fault::BitFlip]).collect();
            assert_eq!(faults(&[round]), expected);
        }
    }
}
