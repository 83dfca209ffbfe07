//! Checks counters: every increment counts once, and no acknowledged increment is lost.

use std::collections::{BTreeMap, BTreeSet};

use super::{Violation, is_ok, number, txns};
use crate::{Operation, Txn};

/// The second letter of a counter's key.
pub const KIND: u8 = b'n';

/// An increment that wrote `count`, or a read that returned it.
struct Observation {
    count: i64,
    called: u64,
    returned: u64,
}

#[derive(Default)]
struct Counter {
    increments: Vec<Observation>,
    reads: Vec<Observation>,
    /// The invocation times of all increments that may have taken effect.
    invocations: Vec<u64>,
}

pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    let mut counters: BTreeMap<&str, Counter> = BTreeMap::new();
    for (operation, txn) in txns(operations, KIND) {
        add(&mut counters, operation, txn);
    }
    counters.into_iter().try_for_each(|(key, counter)| counter.check(key))
}

fn add<'a>(counters: &mut BTreeMap<&'a str, Counter>, operation: &Operation, txn: &'a Txn) {
    let observation = |value: Option<&str>| Observation {
        count: value.and_then(number).unwrap_or(0),
        called: operation.called,
        returned: operation.returned,
    };
    for write in &txn.writes {
        let counter = counters.entry(&write.key).or_default();
        counter.invocations.push(operation.called);
        if is_ok(operation) {
            counter.increments.push(observation(write.value.as_deref()));
        }
    }
    let reads_only = txn.writes.is_empty() && is_ok(operation);
    for read in txn.reads.iter().filter(|_| reads_only) {
        counters
            .entry(&read.key)
            .or_default()
            .reads
            .push(observation(read.value.as_deref()));
    }
}

impl Counter {
    fn check(&self, key: &str) -> Result<(), Violation> {
        let mut counts = BTreeSet::new();
        if let Some(twice) = self.increments.iter().find(|increment| !counts.insert(increment.count)) {
            let (key, count) = (key.into(), twice.count);
            return Err(Violation::DuplicateCount { key, count });
        }
        self.increments
            .iter()
            .try_for_each(|observation| self.check_bounds(key, observation, 1))?;
        self.reads
            .iter()
            .try_for_each(|observation| self.check_bounds(key, observation, 0))
    }

    /// Checks the bounds of a count. It must exceed every count that was acknowledged before its invocation by at least `step`.
    fn check_bounds(&self, key: &str, observation: &Observation, step: i64) -> Result<(), Violation> {
        let observations = self.increments.iter().chain(&self.reads);
        let before = observations
            .filter(|other| other.returned < observation.called)
            .map(|other| other.count);
        let (key, count, earlier) = (key.to_owned(), observation.count, before.max().unwrap_or(0));
        if count < earlier + step {
            return Err(Violation::CountTooLow { key, count, earlier });
        }
        let started = self
            .invocations
            .iter()
            .filter(|called| **called < observation.returned)
            .count() as i64;
        if count > started {
            return Err(Violation::CountTooHigh { key, count, started });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{concurrent, operation, sequential, txn};
    use super::*;
    use crate::Outcome;

    fn increment(to: &str) -> Txn {
        txn(&[], &[("an0", to)], 1, 2)
    }

    fn read(value: &str) -> Txn {
        txn(&[("an0", value, 1)], &[], 1, 0)
    }

    #[test]
    fn sequential_increments_pass() {
        let good = vec![read(""), increment("1 #a"), read("1 #a"), increment("2 #b"), read("2 #b")];
        assert_eq!(check(&sequential(good)), Ok(()));
    }

    #[test]
    fn lost_counts_are_caught() {
        let twice = concurrent(vec![increment("1 #a"), increment("1 #b")]);
        assert!(matches!(check(&twice), Err(Violation::DuplicateCount { count: 1, .. })));
        let stale = sequential(vec![increment("1 #a"), read("")]);
        assert!(matches!(check(&stale), Err(Violation::CountTooLow { earlier: 1, .. })));
        let back = sequential(vec![increment("2 #a"), increment("1 #b")]);
        assert!(check(&back).is_err());
    }

    #[test]
    fn counts_without_an_increment_are_caught() {
        let far = sequential(vec![increment("1 #a"), read("2 #b")]);
        assert!(matches!(check(&far), Err(Violation::CountTooHigh { started: 1, .. })));
        let mut unknown = far;
        unknown.push(operation(increment("2 #b"), 3, 4, Outcome::Unknown));
        assert_eq!(check(&unknown), Ok(()));
    }
}
