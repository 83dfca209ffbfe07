//! Builds the requests of a commit and decides its next step, without I/O. `commit` explains the protocols.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use proto::kvrpcpb::{self, prewrite_request::PessimisticAction};

use super::reads::Validation;
use crate::route::{PART_BYTES_MAX, PART_ITEMS_MAX};

/// The limits of async commit, whose primary lock lists all keys.
const ASYNC_KEYS_MAX: usize = 256;
const ASYNC_KEY_BYTES_MAX: usize = 4096;
/// A transaction that fills this many requests has a lock TTL of at least the default deadline. Readers must be able to bypass
/// its locks, which requires a primary lock that does not use async commit.
const LARGE_PARTS: usize = 4;
/// How far ahead of the current time an async commit or 1PC may commit.
const COMMIT_WINDOW: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub start_ts: Ts,
    /// Above zero in pessimistic transactions.
    pub for_update_ts: Ts,
    /// The key whose state decides the transaction's outcome.
    pub primary: Bytes,
    pub steps: Vec<Step>,
    pub async_commit: bool,
    pub one_phase: bool,
    /// In one phase, the store takes the commit timestamp from PD even if there is nothing to validate.
    pub needs_new_ts: bool,
    /// Async commit and 1PC fall back to 2PC above this.
    pub commit_ts_max: Ts,
    /// 2PC aborts above this.
    pub commit_ts_limit: Ts,
    /// The minimum commit timestamp.
    pub commit_ts_min: Ts,
    /// The `for_update_ts` that each fair lock must still have.
    pub fair_locks: BTreeMap<Bytes, Ts>,
    pub allow_almost_full: bool,
    /// It never commits a key after another transaction has committed that key above this timestamp.
    pub conflicts_after: Ts,
    /// Unless it is empty, the commit takes one step or uses 2PC.
    pub validation: Validation,
}

/// One key of a plan.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Step {
    pub mutation: kvrpcpb::Mutation,
    pub check: PessimisticAction,
}

impl Step {
    pub fn bytes(&self) -> usize {
        self.mutation.key.len() + self.mutation.value.len()
    }
}

/// The next step after all keys are prewritten.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Committed, and no lock is left.
    Done(Ts),
    /// Committed by async commit. The locks become commit records in the background.
    Committed(Ts),
    /// Commit the primary, at a timestamp taken now.
    CommitPrimary,
}

impl Plan {
    /// Creates a plan for `mutations`, which are in key order. `locked` holds the pessimistically locked keys. Returns `None` if
    /// there is nothing to commit.
    pub fn new(
        start_ts: Ts,
        for_update_ts: Ts,
        primary: Option<Bytes>,
        mut mutations: Vec<kvrpcpb::Mutation>,
        locked: &BTreeSet<Bytes>,
    ) -> Option<Plan> {
        // A pessimistic lock must become a commit record. The key's absence was checked when it was locked.
        let is_locked = |mutation: &&mut kvrpcpb::Mutation| locked.contains(&mutation.key);
        for mutation in mutations.iter_mut().filter(is_locked) {
            if mutation.op() == kvrpcpb::Op::CheckNotExists {
                mutation.set_op(kvrpcpb::Op::Lock);
            }
        }
        let is_written = |mutation: &&kvrpcpb::Mutation| mutation.op() != kvrpcpb::Op::CheckNotExists;
        let primary = primary.or_else(|| {
            mutations
                .iter()
                .find(is_written)
                .or(mutations.first())
                .map(|first| first.key.clone())
        })?;
        let check = |key: &Bytes| match (for_update_ts.is_some(), locked.contains(key)) {
            (false, _) => PessimisticAction::SkipPessimisticCheck,
            (true, true) => PessimisticAction::DoPessimisticCheck,
            (true, false) => PessimisticAction::DoConstraintCheck,
        };
        let step = |mutation: kvrpcpb::Mutation| Step {
            check: check(&mutation.key),
            mutation,
        };
        Some(Plan {
            start_ts,
            for_update_ts,
            primary,
            steps: mutations.into_iter().map(step).collect(),
            async_commit: false,
            one_phase: false,
            needs_new_ts: false,
            commit_ts_max: Ts(0),
            commit_ts_limit: Ts::MAX,
            commit_ts_min: Ts(start_ts.max(for_update_ts).0 + 1),
            fair_locks: BTreeMap::new(),
            allow_almost_full: false,
            conflicts_after: start_ts.max(for_update_ts),
            validation: Validation::default(),
        })
    }

    /// The bound above which async commit and 1PC fall back to 2PC, for a transaction that started `age` ago. A store computes a
    /// greater commit timestamp only after a read from the future, and later snapshots would miss such a commit.
    pub fn default_commit_ts_max(&self, age: Duration) -> Ts {
        self.ts_after(age, COMMIT_WINDOW)
    }

    /// Estimates the timestamp after `wait`, in a transaction that started `age` ago.
    pub fn ts_after(&self, age: Duration, wait: Duration) -> Ts {
        let now_ms = self.start_ts.physical_ms() + age.as_millis() as u64;
        Ts::compose(now_ms.max(self.commit_ts_min.physical_ms()) + wait.as_millis() as u64, 0)
    }

    /// Returns true if the store is asked to take a timestamp, validate and commit.
    pub fn is_one_step(&self) -> bool {
        self.one_phase && (self.needs_new_ts || !self.validation.is_empty())
    }

    /// Sets the bound of async commit and 1PC, where zero is none, and the limit of all protocols.
    pub fn limit_commit_ts(&mut self, bound: Ts, limit: Ts) {
        (self.commit_ts_max, self.commit_ts_limit) = (bound, limit);
        if limit < Ts::MAX && (bound == Ts(0) || bound > limit) {
            self.commit_ts_max = limit.max(Ts(1));
        }
    }

    /// Panics if a resolver could not determine the transaction's outcome from the plan's locks.
    pub fn assert_invariants(&self) {
        let has_locks = self.keys().next().is_some();
        assert!(
            !has_locks || self.keys().any(|key| *key == self.primary),
            "the primary must be locked"
        );
        assert!(
            !self.async_commit || self.may_commit_async(),
            "the primary lock must be able to list every key"
        );
        assert!(
            self.validation.is_empty() || !self.async_commit,
            "validation must precede the commit point"
        );
        debug_assert!(
            self.steps.is_sorted_by(|a, b| a.mutation.key < b.mutation.key),
            "keys must be sorted and unique"
        );
    }

    /// Returns the keys that the prewrite locks.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let written = self
            .steps
            .iter()
            .filter(|step| step.mutation.op() != kvrpcpb::Op::CheckNotExists);
        written.map(|step| &step.mutation.key)
    }

    /// Returns true if `key` is one of [`Plan::keys`].
    pub fn locks(&self, key: &Bytes) -> bool {
        let at = self.steps.binary_search_by(|step| step.mutation.key.cmp(key));
        at.is_ok_and(|at| self.steps[at].mutation.op() != kvrpcpb::Op::CheckNotExists)
    }

    /// Returns the number of full requests that the steps need, by size or by count.
    pub fn parts(&self) -> usize {
        let bytes: usize = self.steps.iter().map(Step::bytes).sum();
        (bytes / PART_BYTES_MAX).max(self.steps.len() / PART_ITEMS_MAX)
    }

    /// Returns the steps to prewrite first, and those to prewrite afterwards. A large transaction prewrites its primary first,
    /// because heartbeats extend only that lock. Without it, a client that finds an expired secondary would roll the transaction
    /// back.
    pub fn order(&self) -> (Vec<Step>, Vec<Step>) {
        if self.parts() < LARGE_PARTS {
            return (self.steps.clone(), Vec::new());
        }
        self.steps.iter().cloned().partition(|step| step.mutation.key == self.primary)
    }

    /// Returns true if the transaction must abort rather than wait for `holder`. `holds` is true if it has prewritten keys.
    pub fn must_yield_to(&self, holder: &kvrpcpb::LockInfo, holds: bool) -> bool {
        // A one-step commit that waits for a read has only pessimistic locks, to which the holder yields.
        if self.is_one_step() && !holds && !self.locks(&holder.key) {
            return false;
        }
        // Locks that were taken in advance do not cover every key, so such a transaction can wait in a prewrite too.
        let is_all_locked = self
            .steps
            .iter()
            .all(|step| step.check == PessimisticAction::DoPessimisticCheck);
        let holds = holds || self.for_update_ts.is_some();
        !is_all_locked && holds && (holder.lock_version < self.start_ts.0 || holder.lock_for_update_ts != 0)
    }

    /// Returns true if the keys are few and short enough for async commit. A resolver decides from the locks alone, so existence
    /// checks, which leave no lock, rule it out.
    pub fn may_commit_async(&self) -> bool {
        let bytes: usize = self.keys().map(Bytes::len).sum();
        let all_are_locked = self.keys().count() == self.steps.len();
        let is_small = self.steps.len() <= ASYNC_KEYS_MAX && bytes <= ASYNC_KEY_BYTES_MAX && self.parts() < LARGE_PARTS;
        all_are_locked && is_small
    }

    /// Builds the prewrite request for a subset of the steps.
    pub fn prewrite(&self, steps: &[Step], ttl_ms: u64) -> kvrpcpb::PrewriteRequest {
        // 1PC and a one-step commit require that one request contains all keys.
        let is_whole = steps.len() == self.steps.len();
        let holds_primary = steps.iter().any(|step| step.mutation.key == self.primary);
        let secondaries = || self.keys().filter(|key| **key != self.primary).cloned().collect();
        let pessimistic_actions = if self.for_update_ts.is_some() {
            steps.iter().map(|step| step.check.into()).collect()
        } else {
            Vec::new()
        };
        let constraint = |(step, index): (&Step, u32)| {
            Some(kvrpcpb::prewrite_request::ForUpdateTsConstraint {
                index,
                expected_for_update_ts: self.fair_locks.get(&step.mutation.key)?.0,
            })
        };
        let on_almost_full = || kvrpcpb::Context {
            disk_full_opt: kvrpcpb::DiskFullOpt::AllowedOnAlmostFull.into(),
            ..Default::default()
        };
        kvrpcpb::PrewriteRequest {
            context: self.allow_almost_full.then(|| on_almost_full().into()),
            mutations: steps.iter().map(|step| step.mutation.clone()).collect(),
            primary_lock: self.primary.clone(),
            start_version: self.start_ts.0,
            lock_ttl: ttl_ms,
            pessimistic_actions,
            txn_size: steps.len() as u64,
            for_update_ts: self.for_update_ts.0,
            for_update_ts_constraints: steps.iter().zip(0..).filter_map(constraint).collect(),
            min_commit_ts: self.commit_ts_min.0,
            max_commit_ts: self.commit_ts_max.0,
            use_async_commit: self.async_commit,
            secondaries: if self.async_commit && holds_primary {
                secondaries()
            } else {
                Vec::new()
            },
            try_one_pc: is_whole && self.one_phase && !self.is_one_step(),
            ferrite_reads: (is_whole && self.is_one_step()).then(|| Box::new(self.validation.to_wire())),
            // If all keys are locked at once, each ends with a record at which a search stops.
            ferrite_conflicts_after: if is_whole && holds_primary {
                0
            } else {
                self.conflicts_after.0
            },
            ..Default::default()
        }
    }

    /// Returns the next step, given the successful responses of all prewrite requests.
    pub fn next(&self, responses: &[kvrpcpb::PrewriteResponse]) -> Next {
        if let [only] = responses
            && only.one_pc_commit_ts != 0
        {
            return Next::Done(Ts(only.one_pc_commit_ts));
        }
        let lowest = responses.iter().map(|response| response.min_commit_ts).min().unwrap_or(0);
        let highest = responses.iter().map(|response| response.min_commit_ts).max().unwrap_or(0);
        if self.async_commit && lowest != 0 {
            Next::Committed(Ts(highest))
        } else {
            // One store that declines async commit forces 2PC.
            Next::CommitPrimary
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mutation(op: kvrpcpb::Op, key: &'static str) -> kvrpcpb::Mutation {
        kvrpcpb::Mutation {
            op: op.into(),
            key: key.into(),
            ..Default::default()
        }
    }

    fn plan(for_update_ts: u64, locked: &[&'static str]) -> Plan {
        let mutations = vec![
            mutation(kvrpcpb::Op::CheckNotExists, "a"),
            mutation(kvrpcpb::Op::Put, "b"),
            mutation(kvrpcpb::Op::Del, "c"),
        ];
        let locked = locked.iter().map(|key| Bytes::from(*key)).collect();
        Plan::new(Ts(10), Ts(for_update_ts), None, mutations, &locked).expect("there are keys")
    }

    fn response(min_commit_ts: u64, one_pc_commit_ts: u64) -> kvrpcpb::PrewriteResponse {
        kvrpcpb::PrewriteResponse {
            min_commit_ts,
            one_pc_commit_ts,
            ..Default::default()
        }
    }

    #[test]
    fn a_key_without_lock_is_neither_primary_nor_committed() {
        let plan = plan(0, &[]);
        assert_eq!(plan.primary, "b");
        assert_eq!(plan.keys().collect::<Vec<_>>(), ["b", "c"]);
        assert!(Plan::new(Ts(10), Ts(0), None, vec![], &BTreeSet::new()).is_none());
    }

    #[test]
    fn a_key_that_was_locked_gets_a_record() {
        let mutations = vec![mutation(kvrpcpb::Op::CheckNotExists, "a"), mutation(kvrpcpb::Op::Put, "b")];
        let locked = ["a", "b"].into_iter().map(Bytes::from).collect();
        let plan = Plan::new(Ts(10), Ts(20), Some("a".into()), mutations, &locked).expect("there are keys");
        assert_eq!(plan.keys().collect::<Vec<_>>(), ["a", "b"], "the primary must be committed");
    }

    #[test]
    fn the_primary_names_the_others_and_one_phase_needs_all() {
        let mut plan = plan(0, &[]);
        (plan.async_commit, plan.one_phase) = (true, true);
        let all = plan.prewrite(&plan.steps, 100);
        assert_eq!((all.try_one_pc, all.use_async_commit, all.min_commit_ts), (true, true, 11));
        assert_eq!(all.secondaries, ["c"]);
        assert!(all.pessimistic_actions.is_empty());
        let part = plan.prewrite(&plan.steps[2..], 100);
        assert_eq!((part.try_one_pc, part.use_async_commit, part.txn_size), (false, true, 1));
        assert!(part.secondaries.is_empty(), "the primary is elsewhere");
    }

    #[test]
    fn keys_locked_before_are_checked_for_their_locks() {
        let plan = plan(20, &["b"]);
        let request = plan.prewrite(&plan.steps, 100);
        let check: i32 = PessimisticAction::DoConstraintCheck.into();
        assert_eq!(
            request.pessimistic_actions,
            [check, PessimisticAction::DoPessimisticCheck.into(), check]
        );
        assert_eq!((request.for_update_ts, request.min_commit_ts), (20, 21));
    }

    #[test]
    fn only_a_transaction_that_has_locked_all_keys_never_yields() {
        let older = kvrpcpb::LockInfo {
            lock_version: 5,
            ..Default::default()
        };
        assert!(!plan(0, &[]).must_yield_to(&older, false) && plan(0, &[]).must_yield_to(&older, true));
        assert!(plan(20, &["b"]).must_yield_to(&older, false));
        assert!(!plan(20, &["a", "b", "c"]).must_yield_to(&older, true));
    }

    #[test]
    fn a_prewrite_can_use_the_disk_reserve() {
        let mut plan = plan(0, &[]);
        assert_eq!(plan.prewrite(&plan.steps, 100).context, None);
        plan.allow_almost_full = true;
        let context = plan.prewrite(&plan.steps, 100).context.expect("has a context");
        assert_eq!(context.disk_full_opt(), kvrpcpb::DiskFullOpt::AllowedOnAlmostFull);
    }

    #[test]
    fn next_step_after_prewrite() {
        let mut plan = plan(0, &[]);
        assert_eq!(plan.next(&[response(0, 0), response(0, 0)]), Next::CommitPrimary);
        plan.async_commit = true;
        assert_eq!(plan.next(&[response(15, 0), response(17, 0)]), Next::Committed(Ts(17)));
        assert_eq!(
            plan.next(&[response(15, 0), response(0, 0)]),
            Next::CommitPrimary,
            "one store fell back"
        );
        plan.one_phase = true;
        assert_eq!(plan.next(&[response(0, 19)]), Next::Done(Ts(19)));
        assert_eq!(plan.next(&[response(15, 0)]), Next::Committed(Ts(15)), "fell back to async");
        assert_eq!(plan.next(&[response(0, 0)]), Next::CommitPrimary, "fell back to two phases");
    }

    #[test]
    fn a_large_transaction_locks_its_primary_first_and_does_not_commit_async() {
        let mut plan = plan(20, &["a"]);
        assert!(plan.order().1.is_empty() && plan.may_commit_async());
        plan.steps[1].mutation.value = vec![0; LARGE_PARTS * PART_BYTES_MAX].into();
        assert_eq!(plan.order(), (plan.steps[..1].to_vec(), plan.steps[1..].to_vec()));
        assert!(!plan.may_commit_async());
    }

    #[test]
    fn many_or_long_keys_do_not_commit_async() {
        let many = |count: usize, len: usize| {
            let mutations = (0..count).map(|n| kvrpcpb::Mutation {
                key: format!("{n:0len$}").into(),
                ..Default::default()
            });
            Plan::new(Ts(1), Ts(0), None, mutations.collect(), &BTreeSet::new()).expect("there are keys")
        };
        assert!(many(256, 16).may_commit_async());
        assert!(!many(257, 8).may_commit_async());
        assert!(!many(64, 65).may_commit_async());
    }
}
