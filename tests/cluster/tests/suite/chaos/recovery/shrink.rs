//! Shortens a failing sequence. It is pure: the caller replays the candidates.
//!
//! A replay takes up to minutes, so the candidates that would gain the most come first. Any part of a sequence can be replayed,
//! because a world adds the steps that a later one depends on.

use std::collections::BTreeSet;

use super::step::{PRELUDE, Step};

/// Returns a sequence from which no step and no kill can be removed.
///
/// `replay` gets up to `at_once` candidates. If one of them fails, it returns that one, up to the step that has failed.
pub fn shrink(mut steps: Vec<Step>, at_once: usize, mut replay: impl FnMut(&[Vec<Step>]) -> Option<Vec<Step>>) -> Vec<Step> {
    let mut passed: BTreeSet<Vec<Step>> = BTreeSet::new();
    loop {
        let mut batch: Vec<Vec<Step>> = Vec::new();
        for candidate in candidates(&steps) {
            if batch.len() < at_once && !passed.contains(&candidate) && !batch.contains(&candidate) {
                batch.push(candidate);
            }
        }
        if batch.is_empty() {
            return steps;
        }
        match replay(&batch) {
            Some(shorter) => steps = shorter,
            None => passed.extend(batch),
        }
    }
}

/// Each candidate keeps the last step, and has fewer steps or fewer kills.
fn candidates(steps: &[Step]) -> Vec<Vec<Step>> {
    let last = steps.len().saturating_sub(1);
    let without = |start: usize, end: usize| [&steps[..start], &steps[end..]].concat();
    let mut candidates = Vec::new();
    // The cause is usually among the latest steps.
    for kept in [0, 1, 3, 7] {
        let end = last.saturating_sub(kept);
        let starts = [0, PRELUDE.len()].into_iter().filter(|start| *start < end);
        candidates.extend(starts.map(|start| without(start, end)));
    }
    let mut size = last;
    while size > 1 {
        size = size.div_ceil(2);
        candidates.extend((0..last).step_by(size).map(|start| without(start, last.min(start + size))));
    }
    for (index, _) in steps.iter().enumerate().filter(|(_, step)| step.kill.is_some()) {
        let mut calmer = steps.to_vec();
        calmer[index].kill = None;
        candidates.push(calmer);
    }
    candidates
}

#[test]
fn only_the_steps_and_kills_that_matter_remain() {
    use super::step::{format_sequence, parse_sequence};
    let noise = "import-raw:kill=spare@50,prune,backup,delete-raw";
    let text = format!("follow,{noise},restore:kill=tools@100,{noise},{noise},fail-over:kill=primary@30");
    let fails = |steps: &[Step]| {
        let text = format_sequence(steps);
        text.starts_with("follow") && text.contains("restore:kill") && text.contains("fail-over")
    };
    for at_once in [1, 4] {
        let shrunk = shrink(parse_sequence(&text).unwrap(), at_once, |batch| {
            assert!(batch.len() <= at_once);
            batch.iter().find(|steps| fails(steps.as_slice())).cloned()
        });
        assert_eq!(format_sequence(&shrunk), "follow,restore:kill=tools@100,fail-over");
    }
}

#[test]
fn a_failure_that_never_repeats_keeps_its_sequence() {
    let steps = super::step::parse_sequence("backup,prune,restore:kill=command@50").unwrap();
    assert_eq!(shrink(steps.clone(), 2, |_| None), steps);
    assert!(shrink(Vec::new(), 2, |_| None).is_empty());
}
