use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// The term and the leader's run of each entry, from index zero on.
type Log = Vec<(u64, u64)>;

/// Returns the branch of a log whose owner knows only its latest `known` starts.
fn branch_of(log: &Log, known: usize) -> Branch {
    let firsts = (1..log.len()).rev().filter(|&index| log[index] != log[index - 1]);
    let starts = firsts.take(known).map(|index| TermStart {
        term: log[index].0,
        index: index as u64,
        previous_term: log[index - 1].0,
        leader_run: log[index].1,
    });
    let lineage = Lineage {
        starts: starts.collect(),
        ..Lineage::default()
    };
    let (index, term) = (log.len() as u64 - 1, log[log.len() - 1].0);
    branch(&lineage, LogPosition { index, term }, index)
}

#[test]
fn the_bounds_contain_the_shared_index_and_are_exact_with_all_starts() {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut logs: Vec<Log> = vec![vec![(1, 0); 3]];
    for term in 2..30 {
        let mut log = logs[rng.random_range(logs.len() / 2..logs.len())].clone();
        log.truncate(rng.random_range(log.len().div_ceil(2)..=log.len()));
        logs.push(log.clone());
        log.extend(vec![(term, term); rng.random_range(1..5)]);
        logs.push(log);
    }
    for (a, b) in logs.iter().flat_map(|a| logs.iter().map(move |b| (a, b))) {
        let equal = a.iter().zip(b).take_while(|(a, b)| a == b).count();
        let (index, is_fork) = (equal as u64 - 1, equal < a.len().min(b.len()));
        let (whole_a, whole_b) = (branch_of(a, 32), branch_of(b, 32));
        assert_eq!(
            (shared(&whole_a, &whole_b), contradict(&whole_a, &whole_b)),
            (index..=index, is_fork)
        );
        let (a, b) = (branch_of(a, rng.random_range(0..3)), branch_of(b, rng.random_range(0..3)));
        assert!(
            shared(&a, &b).contains(&index) && (is_fork || !contradict(&a, &b)),
            "{a:?} {b:?}"
        );
    }
}

#[test]
fn two_leaders_of_one_term_contradict_each_other() {
    let [a, b] = [1, 2].map(|run| branch_of(&vec![(5, 0), (5, 0), (6, run), (6, run)], 32));
    assert_eq!(shared(&a, &b), 1..=1);
    assert!(contradict(&Branch { commit: 0, ..a }, &b));
}
