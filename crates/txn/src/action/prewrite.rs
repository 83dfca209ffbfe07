//! The first phase: locks keys and writes their values (Percolator, section 2.2). With 1PC, it writes commit records instead.
//!
//! A prewrite checks all its keys before it locks any, so it locks all of them or none.
//!
//! # Async commit
//!
//! **Problem.** In 2PC, the client must get a commit timestamp and commit the primary key before it can report success. That
//! costs a TSO request and a second replicated write.
//!
//! **Rule.** An async commit is committed as soon as all its keys are prewritten. Each prewrite stores a `min_commit_ts` in its
//! locks, and the commit timestamp is the greatest of them. The primary lock lists the secondary keys. A prewrite whose timestamp
//! would exceed `max_commit_ts`, or that has a shared lock, writes 2PC locks instead, and the client falls back to 2PC.
//!
//! **Why it is safe.** The locks alone determine the outcome, so the client and every resolver reach the same one. A resolver
//! that finds all keys locked computes the same timestamp, because readers and heartbeats never push an async commit's
//! `min_commit_ts`. If a key has no lock and no commit record, `CheckSecondaryLocks` writes a protected rollback record there, so
//! a late prewrite fails and the transaction cannot commit. [`crate::concurrency`] explains why no earlier read is invalidated.
//!
//! ```text
//! prewrite a (primary), max_ts 30   min_commit_ts = 31; secondaries = [b]
//! prewrite b, max_ts 40             min_commit_ts = 41; the transaction is committed at 41
//! the client crashes                a resolver finds both locks, and commits both keys at 41
//! ```

use base::Ts;

use super::Action;
use super::commit::record_kind;
use super::lock::already_exists;
use super::rollback::Protect;
use super::shared::NO_UPGRADE;
use crate::command::{Assertion, AssertionLevel, Mutation, Op, Output, PessimisticCheck, Prewrite, Prewritten};
use crate::error::{ConflictReason, Error, Result};
use crate::injected_bugs::{self, Bug};
use crate::key::Key;
use crate::lock::{Lock, LockKind, Locked};
use crate::mvcc::TxnCommitRecord;
use crate::write::Write;

/// A blocked prewrite reports locks until they have this size. Its client resolves them, and then meets the others.
const REPORTED_LOCK_BYTES: usize = 1 << 20;

/// What a prewrite does with a key that has passed its checks.
enum Step {
    /// Nothing, because an earlier request whose response was lost wrote this lock.
    Done(Lock),
    /// Writes a lock, replacing the transaction's pessimistic lock if there is one.
    Lock(Option<Lock>),
    /// Replaces the lock of an earlier flush.
    Replace(Lock),
    /// Nothing, because the key was only checked.
    Nothing,
}

/// The steps for all keys of a prewrite.
#[derive(Default)]
struct Plan<'a> {
    done: Vec<Lock>,
    locks: Vec<Planned<'a>>,
    /// The locks of earlier flushes, whose values must be deleted.
    replaced: Vec<(&'a Key, Lock)>,
}

struct Planned<'a> {
    mutation: &'a Mutation,
    /// The lock as 2PC writes it, without the value.
    lock: Lock,
    /// Whether it replaces a lock of the same transaction.
    held: bool,
}

impl<'a> Planned<'a> {
    fn new(prewrite: &Prewrite, mutation: &'a Mutation, held: Option<Lock>) -> Planned<'a> {
        let kind = match mutation.op {
            Op::Put(_) | Op::Insert(_) => LockKind::Put,
            Op::Delete | Op::Expire { .. } => LockKind::Delete,
            Op::Lock | Op::CheckNotExists => LockKind::Lock,
        };
        let mut lock = Lock::new(kind, prewrite.primary.clone(), prewrite.start_ts, prewrite.ttl_ms);
        lock.txn_size = prewrite.txn_size;
        lock.for_update_ts = prewrite.for_update_ts;
        lock.min_commit_ts = prewrite.min_commit_ts;
        lock.generation = prewrite.generation;
        lock.txn_source = prewrite.txn_source;
        lock.conflicts_after = prewrite.conflicts_after;
        lock.value_ttl = mutation.ttl;
        if let Some(held) = &held {
            lock.is_shared = held.is_shared;
            lock.ttl_ms = lock.ttl_ms.max(held.ttl_ms);
            lock.for_update_ts = lock.for_update_ts.max(held.for_update_ts);
            lock.min_commit_ts = lock.min_commit_ts.max(held.min_commit_ts);
        }
        let held = held.is_some();
        Planned { mutation, lock, held }
    }

    fn memory_lock(&self) -> (Key, Lock) {
        let mut lock = self.lock.clone();
        // A 1PC is committed as soon as it is written, so even a read of the latest version must wait for it.
        lock.use_async_commit = true;
        (self.mutation.key.clone(), lock)
    }
}

impl Prewrite {
    /// Returns true if the store computes the `commit_ts`, so that this request can commit the transaction.
    pub(crate) fn may_commit(&self) -> bool {
        self.secondaries.is_some() || self.one_phase
    }

    /// Returns the in-memory locks of a one-step commit.
    pub(crate) fn memory_locks(&self) -> Vec<(Key, Lock)> {
        self.mutations
            .iter()
            .map(|mutation| Planned::new(self, mutation, None).memory_lock())
            .collect()
    }

    /// Returns the timestamp of the transaction's latest read.
    fn read_ts(&self) -> Ts {
        self.start_ts.max(self.for_update_ts)
    }

    /// Returns true if the client has waived the checks for conflicts and existence. A computed `commit_ts` must be above the
    /// newest record, so async commit and 1PC always check.
    fn skips_constraints(&self) -> bool {
        self.skip_constraint_check && !self.is_pessimistic() && !self.may_commit()
    }

    /// Returns true if every record above `start_ts` is a conflict.
    pub fn rejects_newer_records(&self) -> bool {
        !self.is_pessimistic() && !self.skips_constraints()
    }

    /// Returns true if a pessimistic transaction protects the key by another lock, as TiDB does for the index entries of a row.
    fn ignores_other_writers(&self, mutation: &Mutation) -> bool {
        self.is_pessimistic() && mutation.check == PessimisticCheck::Skip && !self.is_retry && !mutation.op.must_not_exist()
    }

    /// Returns true if the mutation depends on the key's current value: as an insert, by an assertion, or by the value's expiry.
    fn needs_current_version(&self, mutation: &Mutation) -> bool {
        let has_assertion = self.assertion_level != AssertionLevel::Off && mutation.assertion != Assertion::None;
        mutation.op.must_not_exist() || has_assertion || mutation.read_ts.is_some()
    }

    /// Returns the reason why the record `write` at `ts` conflicts, if it does.
    fn conflict_reason(&self, mutation: &Mutation, ts: Ts, write: &Write) -> Option<ConflictReason> {
        let newer = ts > self.start_ts;
        // The transaction's own commit record means that the request is a late duplicate.
        let is_own = write.start_ts == self.start_ts;
        if !self.is_pessimistic() {
            return (newer && (is_own || !self.skips_constraints())).then_some(ConflictReason::Optimistic);
        }
        if newer && mutation.check == PessimisticCheck::Constraint {
            return Some(ConflictReason::LazyUniquenessCheck);
        }
        let conflicts = is_own || (ts > self.for_update_ts && !self.ignores_other_writers(mutation));
        conflicts.then_some(ConflictReason::NotLockedKeyConflict)
    }

    fn write_conflict(&self, key: &Key, ts: Ts, write: &Write, reason: ConflictReason) -> Error {
        Error::WriteConflict {
            start_ts: self.start_ts,
            conflict_start_ts: write.start_ts,
            conflict_commit_ts: ts,
            key: key.clone(),
            primary: self.primary.clone(),
            reason,
        }
    }
}

/// Checks that the prewrite may replace the transaction's pessimistic lock.
fn check_held(prewrite: &Prewrite, mutation: &Mutation, lock: &Lock) -> Result<()> {
    let (start_ts, key) = (prewrite.start_ts, mutation.key.clone());
    if !prewrite.is_pessimistic() {
        return Err(Error::LockKindMismatch { start_ts, key });
    }
    if lock.is_shared && mutation.op != Op::Lock {
        return Err(NO_UPGRADE);
    }
    match mutation.expected_for_update_ts {
        Some(expected) if expected != lock.for_update_ts => Err(Error::PessimisticLockNotFound { start_ts, key }),
        _ => Ok(()),
    }
}

impl Action<'_> {
    pub(super) fn prewrite(&mut self, prewrite: &Prewrite) -> Result<Output> {
        let mut plan = Plan::default();
        let (mut locked, mut locked_bytes, mut assertion) = (Vec::new(), 0, None);
        for mutation in &prewrite.mutations {
            // GC may have removed a newer record that conflicts with this prewrite.
            self.input.concurrency.check_safe_point(&mutation.key, prewrite.start_ts)?;
            match self.check_mutation(prewrite, mutation) {
                Ok(Step::Done(lock)) => {
                    self.keep(lock.bytes())?;
                    plan.done.push(lock);
                }
                Ok(Step::Lock(held)) => plan.locks.push(Planned::new(prewrite, mutation, held)),
                Ok(Step::Replace(flushed)) => {
                    self.keep(flushed.bytes())?;
                    plan.replaced.push((&mutation.key, flushed.clone()));
                    plan.locks.push(Planned::new(prewrite, mutation, Some(flushed)));
                }
                Ok(Step::Nothing) => {}
                Err(failed @ Error::AssertionFailed { .. }) => drop(assertion.get_or_insert(failed)),
                Err(error) => match self.check_already_committed(prewrite, mutation, error) {
                    Err(Error::Locked(_)) if locked_bytes >= REPORTED_LOCK_BYTES => break,
                    Err(Error::Locked(met)) => {
                        locked_bytes += met.lock.bytes();
                        self.keep(met.lock.bytes())?;
                        locked.push(*met);
                    }
                    Err(error) => return Err(self.roll_back_on_failure(prewrite, mutation, error)),
                    committed => return committed,
                },
            }
        }
        if !locked.is_empty() {
            return Ok(Output::Prewritten(Prewritten::blocked_by(locked)));
        }
        // A duplicate must not fail, because its locks may already amount to an async commit.
        if plan.done.is_empty() {
            self.check_history(prewrite)?;
        }
        match assertion.map_or_else(|| self.write_locks(prewrite, plan), Err) {
            Err(Error::Locked(on_read)) => Ok(Output::Prewritten(Prewritten::blocked_by(vec![*on_read]))),
            result => result.map(Output::Prewritten),
        }
    }

    /// Rolls the key back if a duplicate of the failed request could still succeed, for example after a late request has restored
    /// a lost lock. That would commit an async commit or 1PC whose client has already reported the failure.
    fn roll_back_on_failure(&mut self, prewrite: &Prewrite, mutation: &Mutation, error: Error) -> Error {
        let is_transient = matches!(
            error,
            Error::PessimisticLockNotFound { .. }
                | Error::WriteConflict {
                    reason: ConflictReason::NotLockedKeyConflict,
                    ..
                }
        );
        let is_written = mutation.op != Op::CheckNotExists;
        if is_transient && is_written && prewrite.may_commit() {
            match self.rollback_key(&mutation.key, prewrite.start_ts, Protect::Yes) {
                Ok(()) => self.writes_on_failure = true,
                Err(other) => return other,
            }
        }
        error
    }

    /// Returns success instead of `error` if the request is a duplicate and its transaction has committed, by 1PC or through a
    /// resolver that found all locks of its async commit. This holds even if another transaction has locked the key since.
    ///
    /// The records of the key `rejected` show the outcome. If that key was only checked and so has no record, a written key is
    /// used.
    fn check_already_committed(&self, prewrite: &Prewrite, rejected: &Mutation, error: Error) -> Result<Output> {
        let late = match &error {
            Error::WriteConflict { conflict_commit_ts, .. } => *conflict_commit_ts > prewrite.start_ts,
            Error::PessimisticLockNotFound { .. } | Error::Locked(_) => true,
            _ => false,
        };
        if !late {
            return Err(error);
        }
        let mut written = prewrite.mutations.iter().filter(|mutation| mutation.op != Op::CheckNotExists);
        let probe = match rejected.op {
            Op::CheckNotExists => written.next().unwrap_or(rejected),
            _ => rejected,
        };
        if self.has_no_record_from(&probe.key, prewrite.start_ts) {
            return Err(error);
        }
        match self.reader.txn_commit_record(&probe.key, prewrite.start_ts)? {
            TxnCommitRecord::Committed { commit_ts } => Ok(Output::Prewritten(Prewritten {
                locked: Vec::new(),
                commit_ts_limit: None,
                min_commit_ts: if prewrite.secondaries.is_some() {
                    commit_ts
                } else {
                    Ts::default()
                },
                one_phase_commit_ts: if prewrite.one_phase { commit_ts } else { Ts::default() },
            })),
            TxnCommitRecord::RolledBack | TxnCommitRecord::NotFound { .. } => Err(error),
        }
    }

    fn check_mutation(&mut self, prewrite: &Prewrite, mutation: &Mutation) -> Result<Step> {
        let start_ts = prewrite.start_ts;
        let key = &mutation.key;
        if let Op::Expire { commit_ts } = mutation.op {
            return self.check_expired(key, commit_ts, start_ts);
        }
        if mutation.op.must_not_exist() {
            // The existence check is a read, so later async commits must go above it.
            self.input.concurrency.raise_max_ts(start_ts);
        }
        let must_be_held = prewrite.is_pessimistic() && mutation.check == PessimisticCheck::Locked;
        let held = match self.lock_for(key, start_ts)? {
            Some(lock) if lock.start_ts != start_ts => {
                self.check_conflicting_lock(prewrite, key, lock, must_be_held)?;
                None
            }
            Some(lock) if (1..prewrite.generation).contains(&lock.generation) => return self.check_reflush(mutation, lock),
            Some(lock) if !lock.is_pessimistic() => return self.limit_by_expiry(mutation, None).map(|()| Step::Done(lock)),
            held => held,
        };
        let is_unchecked = prewrite.skips_constraints() || prewrite.ignores_other_writers(mutation);
        let newest = match &held {
            Some(lock) => {
                check_held(prewrite, mutation, lock)?;
                // A failed request left this lock, and the client does not know of it. Others may have written before it was
                // taken.
                if prewrite.is_pessimistic() && mutation.check == PessimisticCheck::Constraint {
                    Some(self.check_conflict(prewrite, mutation)?)
                } else {
                    None
                }
            }
            None if must_be_held => Some(self.check_lost_lock(prewrite, key)?),
            None if is_unchecked && !prewrite.may_commit() && injected_bugs::on(Bug::LatePrewriteLocksAgain) => None,
            // Even an unchecked key's records are read: only they show that the transaction has already ended.
            None => Some(self.check_conflict(prewrite, mutation)?),
        };
        if prewrite.assertion_level == AssertionLevel::Strict || !is_unchecked {
            self.check_assertion(prewrite, mutation, newest.as_ref(), held.is_some())?;
        }
        if mutation.op == Op::CheckNotExists {
            return Ok(Step::Nothing);
        }
        self.limit_by_expiry(mutation, newest.as_ref())?;
        Ok(Step::Lock(held))
    }

    /// Plans the delete of the put at `commit_ts`. The key is left to a later sweep if an ordinary delete would fail.
    fn check_expired(&self, key: &Key, commit_ts: Ts, start_ts: Ts) -> Result<Step> {
        let newest = self.reader.record(key, Ts::MAX)?;
        if self.reader.lock(key)?.is_some() || newest.as_ref().is_some_and(|(ts, _)| *ts >= start_ts) {
            return Ok(Step::Nothing);
        }
        Ok(match self.newest_version(key, newest.as_ref())? {
            Some((ts, write)) if ts == commit_ts && write.expires_at.has_passed(self.time_of(start_ts)) => Step::Lock(None),
            _ => Step::Nothing,
        })
    }

    /// Plans a key that an earlier flush has locked with `flushed`. No other transaction can have written the key since.
    /// Assertions describe the state before the transaction, so that flush has checked them. An insert checks the transaction's
    /// own write.
    fn check_reflush(&self, mutation: &Mutation, flushed: Lock) -> Result<Step> {
        let key_exists = || match flushed.kind {
            LockKind::Put => Ok(!flushed
                .value_ttl
                .fixed()
                .unwrap_or_default()
                .has_passed(self.time_of(flushed.start_ts))),
            LockKind::Delete => Ok(false),
            LockKind::Lock | LockKind::Pessimistic => self
                .reader
                .version(&mutation.key, Ts::MAX)
                .map(|found| self.exists(found.as_ref(), flushed.start_ts)),
        };
        if mutation.op.must_not_exist() && key_exists()? {
            return Err(already_exists(&mutation.key));
        }
        Ok(match mutation.op {
            // The key is already locked, and the earlier write must stay.
            Op::Lock | Op::CheckNotExists | Op::Expire { .. } => Step::Nothing,
            Op::Put(_) | Op::Insert(_) | Op::Delete => Step::Replace(flushed),
        })
    }

    /// Returns the error for another transaction's lock on `key`.
    fn check_conflicting_lock(&self, prewrite: &Prewrite, key: &Key, mut lock: Lock, must_be_held: bool) -> Result<()> {
        if injected_bugs::on(Bug::NoLockCheck) {
            return Ok(());
        }
        // The prewrite fails whatever becomes of the lock, so its client need not resolve it or wait for it.
        if prewrite.rejects_newer_records()
            && let Some((ts, write)) = self.reader.record(key, Ts::MAX)?
            && ts > prewrite.start_ts
        {
            return Err(prewrite.write_conflict(key, ts, &write, ConflictReason::Optimistic));
        }
        let key = key.clone();
        if must_be_held {
            let start_ts = prewrite.start_ts;
            return Err(Error::PessimisticLockNotFound { start_ts, key });
        }
        // A pessimistic transaction waits when it locks keys, and must not wait in prewrite. Report TTL 0, so that the client
        // resolves the lock immediately.
        if prewrite.is_pessimistic() {
            lock.ttl_ms = 0;
        }
        Err(Error::Locked(Box::new(Locked::new(key, lock))))
    }

    /// Checks a key whose pessimistic lock is missing, as happens to in-memory locks. If the key has no record since `start_ts`,
    /// the loss was harmless and the prewrite may lock it. A record between `start_ts` and `for_update_ts` also fails the check,
    /// because it may have been written before or after the lock was taken.
    fn check_lost_lock(&self, prewrite: &Prewrite, key: &Key) -> Result<Option<(Ts, Write)>> {
        match self.reader.record(key, Ts::MAX)? {
            Some((commit_ts, _)) if commit_ts >= prewrite.start_ts => Err(Error::PessimisticLockNotFound {
                start_ts: prewrite.start_ts,
                key: key.clone(),
            }),
            newest => Ok(newest),
        }
    }

    /// Checks a key that the transaction never locked for newer records and, for an insert, for existence. Returns the newest
    /// record that does not conflict. Records before `start_ts` are read only if [`Prewrite::needs_current_version`].
    fn check_conflict(&mut self, prewrite: &Prewrite, mutation: &Mutation) -> Result<Option<(Ts, Write)>> {
        let (key, start_ts) = (&mutation.key, prewrite.start_ts);
        let since = if prewrite.needs_current_version(mutation) {
            Ts(0)
        } else {
            start_ts
        };
        let mut versions = self.reader.versions_since(key, since)?;
        let conflict = |ts: Ts, write: &Write, reason| Err(prewrite.write_conflict(key, ts, write, reason));
        let (mut newest, mut newest_record_ts) = (None, None);
        while let Some((ts, write)) = versions.next()? {
            newest_record_ts = newest_record_ts.or(Some(ts));
            if ts == start_ts && write.rolls_back() {
                return conflict(ts, &write, ConflictReason::SelfRolledBack);
            }
            if let Some(reason) = prewrite.conflict_reason(mutation, ts, &write)
                && !injected_bugs::on(Bug::NoWriteConflictCheck)
            {
                // The rollback record of a newer transaction is no conflict for a pessimistic transaction.
                if reason != ConflictReason::NotLockedKeyConflict || !write.is_rollback() {
                    return conflict(ts, &write, reason);
                }
            } else {
                newest = newest.or(Some((ts, write)));
            }
            // Read down to `start_ts`: a pessimistic transaction's own rollback may be below records that do not conflict.
            if ts <= start_ts {
                break;
            }
        }
        self.newest_record_ts
            .insert(key.clone(), newest_record_ts.unwrap_or(Ts(since.0.saturating_sub(1))));
        if mutation.op.must_not_exist() && !prewrite.skips_constraints() {
            let version = self.newest_version(key, newest.as_ref())?;
            if self.exists(version.as_ref(), prewrite.read_ts()) {
                return Err(already_exists(key));
            }
        }
        Ok(newest)
    }

    /// Checks the mutation's assertion. `newest` is the newest record, if it was read. `is_held` is true if the transaction has a
    /// pessimistic lock on the key.
    fn check_assertion(
        &self,
        prewrite: &Prewrite,
        mutation: &Mutation,
        newest: Option<&Option<(Ts, Write)>>,
        is_held: bool,
    ) -> Result<()> {
        let must_exist = match (prewrite.assertion_level, mutation.assertion) {
            (AssertionLevel::Off, _) | (_, Assertion::None) => return Ok(()),
            (AssertionLevel::Fast, _) if newest.is_none() => return Ok(()),
            (_, Assertion::Exists) => true,
            (_, Assertion::NotExists) => false,
        };
        let version = match newest {
            Some(newest) => self.newest_version(&mutation.key, newest.as_ref())?,
            None => self.reader.version(&mutation.key, Ts::MAX)?,
        };
        // The client may have read the key at any of its timestamps, and the key may have expired in between.
        let read_ts = if must_exist { prewrite.start_ts } else { prewrite.read_ts() };
        if self.exists(version.as_ref(), read_ts) == must_exist {
            return Ok(());
        }
        // A failed assertion means corruption. A concurrent write means only that the lock which protected this key may be lost.
        if let Some((commit_ts, write)) = version.as_ref().filter(|(commit_ts, _)| *commit_ts > prewrite.start_ts)
            && !is_held
            && !injected_bugs::on(Bug::LostLockFailsAssertion)
        {
            let reason = if prewrite.is_pessimistic() {
                ConflictReason::NotLockedKeyConflict
            } else {
                ConflictReason::Optimistic
            };
            return Err(prewrite.write_conflict(&mutation.key, *commit_ts, write, reason));
        }
        let (existing_commit_ts, existing_start_ts) =
            version.map_or_else(Default::default, |(commit_ts, write)| (commit_ts, write.start_ts));
        Err(Error::AssertionFailed {
            start_ts: prewrite.start_ts,
            key: mutation.key.clone(),
            assertion: mutation.assertion,
            existing_start_ts,
            existing_commit_ts,
        })
    }

    /// Writes the plan with the fastest commit protocol that the client allows.
    fn write_locks(&mut self, prewrite: &Prewrite, mut plan: Plan) -> Result<Prewritten> {
        for (key, flushed) in &plan.replaced {
            self.drop_value(key, flushed);
        }
        let one_phase = prewrite.one_phase && plan.done.is_empty();
        // If an earlier request prewrote keys for 2PC, the transaction stays with 2PC.
        let async_commit = prewrite.secondaries.is_some()
            && plan.done.iter().all(|lock| lock.use_async_commit)
            && self.is_async_commit_within_limit(prewrite);
        let mut result = Prewritten {
            commit_ts_limit: self.commit_ts_limit.clone(),
            ..Prewritten::default()
        };
        // Two holders of a shared lock could compute the same `commit_ts`, so they fall back to 2PC.
        if (one_phase || async_commit)
            && !plan.locks.iter().any(|planned| planned.lock.is_shared)
            && let Some(commit_ts) = self.choose_commit_ts(prewrite, &mut plan, async_commit)?
        {
            if one_phase {
                result.one_phase_commit_ts = commit_ts;
                return self.commit_one_phase(plan, commit_ts).map(|()| result);
            }
            result.min_commit_ts = commit_ts;
        }
        for Planned { mutation, mut lock, .. } in plan.locks {
            lock.short_value = self.write_value(mutation, lock.start_ts);
            if lock.use_async_commit && mutation.key.is_of(&prewrite.primary) {
                lock.secondaries = prewrite.secondaries.clone().unwrap_or_default();
            }
            self.put_lock(&mutation.key, lock);
            self.check_size()?;
        }
        Ok(result)
    }

    /// Returns `None` to fall back to 2PC. A one-step commit has its timestamp from PD, and fails if a read does not hold there.
    fn choose_commit_ts(&mut self, prewrite: &Prewrite, plan: &mut Plan, async_commit: bool) -> Result<Option<Ts>> {
        let Some(reads) = &prewrite.reads else {
            return Ok(self.compute_commit_ts(prewrite, plan, async_commit));
        };
        let is_allowed =
            |ts: &Ts| *ts > reads.read_ts && *ts >= self.lowest_commit_ts(prewrite, plan) && !self.is_too_late(prewrite, *ts);
        let Some(commit_ts) = self.input.commit_ts.filter(is_allowed) else {
            return Ok(None);
        };
        Ok(self.validate(prewrite, reads, commit_ts)?.then_some(commit_ts))
    }

    /// Returns the lowest commit timestamp that the request, its new locks and the records of its keys allow.
    fn lowest_commit_ts(&self, prewrite: &Prewrite, plan: &Plan) -> Ts {
        // A key that skips the conflict check may have a record above the transaction's timestamps.
        let newest = self.newest_record_ts.values().copied().max().unwrap_or_default();
        let requested = plan.locks.iter().map(|planned| planned.lock.min_commit_ts).max();
        Ts(prewrite.read_ts().max(newest).0.saturating_add(1)).max(requested.unwrap_or(prewrite.min_commit_ts))
    }

    fn is_too_late(&self, prewrite: &Prewrite, commit_ts: Ts) -> bool {
        (prewrite.max_commit_ts.is_some() && commit_ts > prewrite.max_commit_ts) || !self.is_within_limit(commit_ts)
    }

    /// Returns the lowest timestamp at which the transaction may commit. It is above all earlier reads, and in-memory locks block
    /// later reads from here on. Returns `None` to fall back to 2PC if it exceeds the client's `max_commit_ts` or an expiry.
    fn compute_commit_ts(&mut self, prewrite: &Prewrite, plan: &mut Plan, async_commit: bool) -> Option<Ts> {
        let done = plan.done.iter().map(|lock| lock.min_commit_ts).max().unwrap_or_default();
        let mut commit_ts = done;
        // If all keys were prewritten before, their `min_commit_ts` must not change.
        if !plan.locks.is_empty() || plan.done.is_empty() {
            let lower_bound = self.lowest_commit_ts(prewrite, plan).max(done);
            let locks = plan.locks.iter().map(Planned::memory_lock);
            let (min_commit_ts, guard) = self.input.concurrency.lock_keys(locks.collect(), lower_bound);
            self.guard = Some(guard);
            commit_ts = min_commit_ts;
        }
        if self.is_too_late(prewrite, commit_ts) {
            self.guard = None;
            return None;
        }
        for Planned { lock, .. } in &mut plan.locks {
            lock.min_commit_ts = commit_ts;
            lock.use_async_commit = async_commit;
        }
        Some(commit_ts)
    }

    /// Commits with 1PC: writes commit records instead of locks.
    fn commit_one_phase(&mut self, plan: Plan, commit_ts: Ts) -> Result<()> {
        for Planned { mutation, lock, held } in plan.locks {
            let value = self.write_value(mutation, lock.start_ts);
            let write = Write {
                txn_source: lock.txn_source,
                expires_at: lock.value_ttl.expires_at(self.time_of(commit_ts)),
                is_expiry: matches!(mutation.op, Op::Expire { .. }),
                ..Write::new(record_kind(lock.kind), lock.start_ts, value)
            };
            self.put_commit(&mutation.key, commit_ts, write, true)?;
            if held {
                self.unlock(&mutation.key, lock.start_ts, Some(commit_ts));
            }
        }
        Ok(())
    }

    fn write_value(&mut self, mutation: &Mutation, start_ts: Ts) -> Option<bytes::Bytes> {
        self.put_value(&mutation.key, start_ts, mutation.op.value()?)
    }
}
