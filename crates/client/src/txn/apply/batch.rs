//! The checks and mutations of a batch, and their evaluation without I/O. Keys are in user form.

use std::collections::{BTreeMap, BTreeSet};

use base::Ts;
use base::apply::{Condition, CounterOp, encode_counter};
use base::expiry::Ttl;
use bytes::Bytes;

use super::counter_error;
use crate::route::{PART_BYTES_MAX, PART_ITEMS_MAX};
use crate::txn::transaction::writes::check_ttl;
use crate::{CommitToken, Entry, Error, ErrorCode, Expiry};

/// A condition on one key, for [`TxnClient::apply`](crate::TxnClient::apply) and [`Transaction::guard`](crate::Transaction::guard).
/// An expired key is absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    pub(in crate::txn) key: Bytes,
    pub(in crate::txn) condition: Condition,
}

/// A change of one key, for [`TxnClient::apply`](crate::TxnClient::apply).
///
/// A counter is a signed 64-bit integer in decimal digits, such as `-12`. Any read or write can use it. If its key is absent,
/// add, min and max store their operand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    pub(in crate::txn) key: Bytes,
    pub(super) op: Op,
    pub(super) ttl: Ttl,
    pub(super) keeps_ttl: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Put(Bytes),
    Delete,
    Counter(CounterOp),
}

/// Valid checks and mutations.
#[derive(Clone)]
pub(super) struct Batch {
    pub checks: Vec<Check>,
    pub mutations: Vec<Mutation>,
}

/// What a batch does to the current state of its keys.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// `writes` has the value and the TTL for each mutation, where `None` deletes the key.
    Passed {
        writes: Vec<Option<(Bytes, Ttl)>>,
        counters: Vec<i64>,
    },
    CheckFailed {
        index: usize,
        current: Option<Entry>,
    },
}

impl Check {
    /// The key has a value.
    pub fn exists(key: impl Into<Bytes>) -> Check {
        Check::new(key, Condition::Exists)
    }

    /// The key has no value.
    pub fn absent(key: impl Into<Bytes>) -> Check {
        Check::new(key, Condition::Absent)
    }

    /// The key has this value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Check {
        Check::new(key, Condition::Value(value.into()))
    }

    /// The key exists, and has not been written since the [`Entry`] with this commit timestamp.
    pub fn commit_ts(key: impl Into<Bytes>, commit_ts: Ts) -> Check {
        Check::new(key, Condition::CommitTs(commit_ts))
    }

    /// The key is a counter of at least `bound`. An absent key counts as zero.
    pub fn at_least(key: impl Into<Bytes>, bound: i64) -> Check {
        Check::new(key, Condition::AtLeast(bound))
    }

    /// The key is a counter of at most `bound`. An absent key counts as zero.
    pub fn at_most(key: impl Into<Bytes>, bound: i64) -> Check {
        Check::new(key, Condition::AtMost(bound))
    }

    fn new(key: impl Into<Bytes>, condition: Condition) -> Check {
        let key = key.into();
        Check { key, condition }
    }
}

impl Mutation {
    /// Sets the key. Without a TTL, that makes it permanent.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Mutation {
        Mutation::new(key, Op::Put(value.into()))
    }

    /// Deletes the key if it exists.
    pub fn delete(key: impl Into<Bytes>) -> Mutation {
        Mutation::new(key, Op::Delete)
    }

    /// Adds `amount`, which may be negative, to a counter.
    pub fn add(key: impl Into<Bytes>, amount: i64) -> Mutation {
        Mutation::new(key, Op::Counter(CounterOp::Add(amount)))
    }

    /// Lowers a counter to `limit` if it is greater.
    pub fn min(key: impl Into<Bytes>, limit: i64) -> Mutation {
        Mutation::new(key, Op::Counter(CounterOp::Min(limit)))
    }

    /// Raises a counter to `limit` if it is less.
    pub fn max(key: impl Into<Bytes>, limit: i64) -> Mutation {
        Mutation::new(key, Op::Counter(CounterOp::Max(limit)))
    }

    /// Makes the value expire a [`Duration`](std::time::Duration) after the commit, or as another [`Expiry`] says. A counter takes
    /// that only when it is created, and otherwise keeps its expiry. A delete cannot have one.
    #[must_use]
    pub fn with_ttl(self, ttl: impl Into<Expiry>) -> Mutation {
        match Expiry::ttl(ttl.into()) {
            Some(ttl) => Mutation { ttl, ..self },
            None => self.keep_ttl(),
        }
    }

    /// Makes a put keep the expiry of an existing key, as a counter does. A TTL then applies only if the key is absent.
    #[must_use]
    pub fn keep_ttl(mut self) -> Mutation {
        self.keeps_ttl = true;
        self
    }

    fn new(key: impl Into<Bytes>, op: Op) -> Mutation {
        Mutation {
            key: key.into(),
            op,
            ttl: Ttl::Never,
            keeps_ttl: false,
        }
    }

    pub(super) fn is_counter(&self) -> bool {
        matches!(self.op, Op::Counter(_))
    }

    /// Returns true if the mutation depends on the key's current value.
    fn reads(&self) -> bool {
        self.is_counter() || self.keeps_ttl
    }
}

impl Batch {
    pub fn new(checks: Vec<Check>, mutations: Vec<Mutation>) -> Result<Batch, Error> {
        let mut keys = BTreeSet::new();
        for (index, mutation) in mutations.iter().enumerate() {
            check_ttl(mutation.ttl)?;
            let problem = if !keys.insert(&mutation.key) {
                "repeats the key of an earlier one: combine them"
            } else if mutation.op == Op::Delete && (mutation.ttl != Ttl::Never || mutation.keeps_ttl) {
                "is a delete, which cannot have a TTL"
            } else {
                continue;
            };
            let message = format!("mutation {index} {problem}");
            return Err(Error::invalid(message));
        }
        Ok(Batch { checks, mutations })
    }

    /// Returns the checked and the mutated keys. They can repeat.
    pub fn keys(&self) -> Vec<&Bytes> {
        let checked = self.checks.iter().map(|check| &check.key);
        checked.chain(self.mutations.iter().map(|mutation| &mutation.key)).collect()
    }

    /// Returns the keys whose current value matters.
    pub fn read_keys(&self) -> Vec<&Bytes> {
        let checked = self.checks.iter().map(|check| &check.key);
        let reading = self.mutations.iter().filter(|mutation| mutation.reads());
        checked.chain(reading.map(|mutation| &mutation.key)).collect()
    }

    /// Returns the keys of the adds, mins and maxes, in order.
    pub fn counter_keys(&self) -> Vec<&Bytes> {
        let counters = self.mutations.iter().filter(|mutation| mutation.is_counter());
        counters.map(|mutation| &mutation.key).collect()
    }

    pub fn mutated_keys(&self) -> Vec<&Bytes> {
        self.mutations.iter().map(|mutation| &mutation.key).collect()
    }

    /// Returns the position of the mutation for which `token` was reserved.
    pub fn position_of(&self, token: &CommitToken) -> Result<usize, Error> {
        let has_key = |mutation: &Mutation| token.reserved_for.as_ref() == Some(&mutation.key);
        self.mutations.iter().position(has_key).ok_or_else(|| {
            Error::invalid("the commit token was not issued for a key that this write changes: get a new token for one of them")
        })
    }

    /// Returns the checks of the keys that are not mutated.
    pub fn only_checked(&self) -> Vec<&Check> {
        let mutated = BTreeSet::from_iter(self.mutated_keys());
        self.checks.iter().filter(|check| !mutated.contains(&check.key)).collect()
    }

    pub fn fits_one_request(&self) -> bool {
        let compared = self
            .checks
            .iter()
            .map(|check| check.key.len() + check.condition.value_bytes());
        let written = self.mutations.iter().map(|mutation| match &mutation.op {
            Op::Put(value) => mutation.key.len() + value.len(),
            Op::Delete | Op::Counter(_) => mutation.key.len(),
        });
        self.checks.len() + self.mutations.len() <= PART_ITEMS_MAX && compared.chain(written).sum::<usize>() <= PART_BYTES_MAX
    }

    /// Evaluates the batch as a store does. `entries` are those of the [`Batch::read_keys`] that exist.
    pub fn evaluate(&self, entries: &[Entry]) -> Result<Verdict, Error> {
        let entries: BTreeMap<&Bytes, &Entry> = entries.iter().map(|entry| (&entry.key, entry)).collect();
        for (index, check) in self.checks.iter().enumerate() {
            let current = entries.get(&check.key).copied();
            if matches!(check.condition, Condition::CommitTs(_)) && current.is_some_and(|entry| entry.commit_ts == Ts(0)) {
                let message =
                    format!("check {index} needs a commit timestamp, which this store does not report: compare the value");
                return Err(Error::refused(ErrorCode::Unsupported, message));
            }
            if !check
                .condition
                .holds(current.map(|entry| (&entry.value[..], entry.commit_ts)))
            {
                let current = current.cloned();
                return Ok(Verdict::CheckFailed { index, current });
            }
        }
        let (mut writes, mut counters) = (Vec::new(), Vec::new());
        for (index, mutation) in self.mutations.iter().enumerate() {
            let current = entries.get(&mutation.key).filter(|_| mutation.reads());
            let ttl = current.map_or(mutation.ttl, |entry| entry.ttl());
            writes.push(match &mutation.op {
                Op::Put(value) => Some((value.clone(), ttl)),
                Op::Delete => None,
                Op::Counter(op) => {
                    let counter = op.apply(current.map(|entry| &entry.value[..]));
                    let counter = counter.map_err(|error| counter_error(index, error))?;
                    counters.push(counter);
                    Some((encode_counter(counter), ttl))
                }
            });
        }
        Ok(Verdict::Passed { writes, counters })
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn evaluate(checks: Vec<Check>, mutations: Vec<Mutation>) -> Result<Verdict, Error> {
        let entries = [entry("hits", "41", 9), entry("name", "ada", 0)];
        Batch::new(checks, mutations)?.evaluate(&entries)
    }

    fn entry(key: &'static str, value: &'static str, expires_at_ms: u64) -> Entry {
        Entry {
            key: key.into(),
            value: value.into(),
            commit_ts: Ts(7),
            expires_at: base::expiry::Expiry::from_ms(expires_at_ms).time(),
        }
    }

    #[test]
    fn a_counter_takes_a_ttl_only_when_it_is_created() {
        let mutations = ["hits", "new"].map(|key| Mutation::add(key, 1).with_ttl(MINUTE));
        let expected = Verdict::Passed {
            writes: vec![
                Some(("42".into(), Ttl::Until(base::expiry::Expiry::from_ms(9)))),
                Some(("1".into(), Ttl::Exactly(60_000))),
            ],
            counters: vec![42, 1],
        };
        assert_eq!(evaluate(vec![], mutations.into()).expect("valid"), expected);
    }

    #[test]
    fn the_first_failed_check_comes_before_a_counter_error() {
        let checks = vec![Check::commit_ts("name", Ts(7)), Check::absent("name"), Check::exists("new")];
        let expected = Verdict::CheckFailed {
            index: 1,
            current: Some(entry("name", "ada", 0)),
        };
        assert_eq!(evaluate(checks, vec![Mutation::add("name", 1)]).expect("valid"), expected);
    }

    #[test]
    fn invalid_mutations_are_rejected() {
        let cases = [
            (vec![Mutation::max("name", 1)], ErrorCode::NotNumeric),
            (vec![Mutation::add("hits", i64::MAX)], ErrorCode::Overflow),
            (vec![Mutation::add("hits", 1), Mutation::delete("hits")], ErrorCode::Invalid),
            (vec![Mutation::delete("hits").with_ttl(MINUTE)], ErrorCode::Invalid),
            (vec![Mutation::put("hits", "1").with_ttl(Duration::ZERO)], ErrorCode::Invalid),
            (vec![Mutation::delete("hits").keep_ttl()], ErrorCode::Invalid),
            (vec![Mutation::put("hits", "1").with_ttl(UNIX_EPOCH)], ErrorCode::Invalid),
        ];
        for (mutations, kind) in cases {
            assert_eq!(evaluate(vec![], mutations).expect_err("invalid").last_code(), Some(kind));
        }
    }
}
