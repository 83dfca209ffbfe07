//! Pessimistic locks, which a transaction takes before it knows what it will write.

use base::Ts;
use bytes::Bytes;
use engine::Cf;
use engine::kv::Modify;

use super::Action;
use super::shared::{HOLDERS_MAX, NO_UPGRADE};
use crate::command::{Command, LockKey, LockResult, Output, PessimisticLock};
use crate::error::{ConflictReason, Error, Result};
use crate::injected_bugs::{self, Bug};
use crate::key::Key;
use crate::lock::{Lock, LockKind, Locked};
use crate::write::Write;

impl Action<'_> {
    pub(super) fn pessimistic_lock(&mut self, request: &PessimisticLock) -> Result<Output> {
        // The request reads at this timestamp, so later async commits must go above it.
        self.input.concurrency.raise_max_ts(request.for_update_ts);
        let results = request.keys.iter().map(|key| self.lock_key(request, key));
        Ok(Output::PessimisticLocked(results.collect::<Result<_>>()?))
    }

    fn lock_key(&mut self, request: &PessimisticLock, target: &LockKey) -> Result<LockResult> {
        let LockKey {
            key,
            should_not_exist,
            is_shared,
        } = target;
        self.input.concurrency.check_safe_point(key, request.start_ts)?;
        let held = self.held_lock(request, key, *is_shared)?;
        let needs_existence =
            request.return_values || request.check_existence || request.lock_only_if_exists || *should_not_exist;
        let newest = self.reader.record(key, Ts::MAX)?;
        let conflict_ts = match &held {
            // A repeated request for a lock that was granted despite a newer record.
            Some(lock) if lock.locked_with_conflict && lock.for_update_ts > request.for_update_ts => lock.for_update_ts,
            Some(_) => Ts::default(),
            None if *is_shared => self.check_shareable(request, key, newest.as_ref())?,
            None => self.check_lockable(request, key, newest.as_ref())?,
        };
        let needs_value = request.return_values || conflict_ts.is_some();
        let version = if needs_value || needs_existence {
            self.newest_version(key, newest.as_ref())?
        } else {
            None
        };
        let exists = self.exists(version.as_ref(), request.for_update_ts.max(conflict_ts));
        if let Some((_, write)) = version.as_ref().filter(|_| exists && held.is_none())
            && !write.is_live(request.expiry_time)
        {
            // TiDB reuses an earlier timestamp of its transaction. It would update the expired row, and so make it permanent.
            let expired_ts = self.input.concurrency.expiry_clock().last_ts_before(write.expires_at);
            return Err(write_conflict(request, key, Ts(expired_ts.0 + 1), write));
        }
        let is_duplicate = *should_not_exist && exists;
        let takes_lock = held.is_some() || exists || !request.lock_only_if_exists;
        if is_duplicate && !conflict_ts.is_some() {
            return Err(already_exists(key));
        }
        // A fair lock reports a conflict only together with a lock. Otherwise the statement must run again at a newer timestamp.
        let must_retry = (is_duplicate && !injected_bugs::on(Bug::FairInsertUnchecked))
            || (!takes_lock && !injected_bugs::on(Bug::FairLockNotTaken));
        if let Some((commit_ts, write)) = newest.as_ref().filter(|_| must_retry && conflict_ts.is_some()) {
            return Err(write_conflict(request, key, *commit_ts, write));
        }
        if takes_lock {
            self.grant(request, target, held, conflict_ts);
        }
        let has_expiry = exists && version.as_ref().is_some_and(|(_, write)| write.expires_at.is_some());
        let value = match version {
            Some((commit_ts, write)) if needs_value && exists => self.reader.value(key, commit_ts, write)?,
            _ => None,
        };
        self.keep(value.as_ref().map_or(0, Bytes::len))?;
        Ok(LockResult {
            value,
            exists,
            has_expiry,
            conflict_ts,
        })
    }

    /// Returns the pessimistic lock that the transaction already holds on `key`. Fails with `Error::Locked` if another
    /// transaction's lock blocks the request.
    fn held_lock(&mut self, request: &PessimisticLock, key: &Key, is_shared: bool) -> Result<Option<Lock>> {
        match self.lock_for(key, request.start_ts)? {
            Some(lock) if lock.start_ts != request.start_ts => {
                let can_join = is_shared && lock.is_shared && lock.holders().count() < HOLDERS_MAX;
                let locked = Locked::new(key.clone(), lock);
                if !can_join {
                    return Err(Error::Locked(Box::new(locked)));
                }
                self.keep(locked.lock.bytes())?;
                self.joined.push(locked);
                Ok(None)
            }
            Some(lock) if lock.is_shared && !is_shared => Err(NO_UPGRADE),
            Some(lock) if !lock.is_pessimistic() => Err(Error::LockKindMismatch {
                start_ts: request.start_ts,
                key: key.clone(),
            }),
            held => Ok(held),
        }
    }

    /// Checks that an unlocked key may be locked. Returns the timestamp of a conflicting record if the request allows conflicts,
    /// and zero if there is no conflict.
    fn check_lockable(&self, request: &PessimisticLock, key: &Key, newest: Option<&(Ts, Write)>) -> Result<Ts> {
        let Some((commit_ts, write)) = newest else {
            return Ok(Ts::default());
        };
        if *commit_ts >= request.start_ts {
            self.check_undecided(request, key, request.allow_conflict)?;
        }
        if *commit_ts <= request.for_update_ts {
            return Ok(Ts::default());
        }
        if request.allow_conflict {
            return Ok(*commit_ts);
        }
        Err(write_conflict(request, key, *commit_ts, write))
    }

    /// Like `check_lockable`, for a shared lock. It does not conflict with the records that other holders leave.
    fn check_shareable(&self, request: &PessimisticLock, key: &Key, newest: Option<&(Ts, Write)>) -> Result<Ts> {
        self.check_undecided(request, key, true)?;
        self.check_lockable(request, key, self.newest_version(key, newest)?.as_ref())
    }

    /// Fails if the transaction has already ended on `key`. Otherwise a late lock request would take the lock again, and a late
    /// prewrite would find it and commit a second time.
    fn check_undecided(&self, request: &PessimisticLock, key: &Key, allows_newer_records: bool) -> Result<()> {
        let start_ts = request.start_ts;
        if self.reader.is_rolled_back(key, start_ts)? {
            let key = key.clone();
            return Err(Error::PessimisticLockRolledBack { start_ts, key });
        }
        // A transaction's `for_update_ts` always precedes its commit, so only later records can be its own. If the request allows
        // no newer records, the ordinary conflict check rejects it.
        if !allows_newer_records {
            return Ok(());
        }
        match self.reader.commit_after(key, start_ts, request.for_update_ts)? {
            None => Ok(()),
            Some(commit_ts) => Err(Error::Committed {
                start_ts,
                commit_ts,
                key: key.clone(),
            }),
        }
    }

    /// Writes the lock, unless the transaction already holds it with at least this `for_update_ts`.
    fn grant(
        &mut self,
        request: &PessimisticLock,
        LockKey { key, is_shared, .. }: &LockKey,
        held: Option<Lock>,
        conflict_ts: Ts,
    ) {
        let for_update_ts = request.for_update_ts.max(conflict_ts);
        let fresh = held.is_none();
        if held.as_ref().is_some_and(|held| held.for_update_ts >= for_update_ts) {
            return;
        }
        let mut lock = held.unwrap_or_else(|| {
            let primary = request.primary.clone();
            Lock::new(LockKind::Pessimistic, primary, request.start_ts, request.ttl_ms)
        });
        // A retried statement may have chosen another primary.
        lock.primary = request.primary.clone();
        lock.ttl_ms = lock.ttl_ms.max(request.ttl_ms);
        lock.min_commit_ts = lock.min_commit_ts.max(request.min_commit_ts);
        lock.for_update_ts = for_update_ts;
        lock.locked_with_conflict = conflict_ts.is_some();
        lock.is_shared |= fresh && *is_shared;
        if fresh && !lock.is_shared && self.input.in_memory_pessimistic {
            // Copy the key, because a slice of the request would keep the whole message allocated.
            lock.primary = Bytes::copy_from_slice(&lock.primary);
            self.memory.push((key.clone(), Some(lock)));
        } else {
            self.put_lock(key, lock);
        }
    }

    /// Moves the in-memory locks of `keys` to the lock column family. Without keys, finds the locks for the next step.
    pub(super) fn persist_locks(&mut self, keys: &[Key]) -> Output {
        let memory = self.input.memory;
        for (key, lock) in keys.iter().filter_map(|key| memory.get_key_value(key)) {
            self.memory.push((key.clone(), None));
            self.changes.push(Modify::Put {
                cf: Cf::Lock,
                key: key.encoded().clone(),
                value: lock.encode(),
            });
        }
        // Search again after the write, because commands that were in flight may have added locks.
        let found: Vec<Key> = memory.keys().cloned().collect();
        if !keys.is_empty() || !found.is_empty() {
            let keys = if keys.is_empty() { found } else { Vec::new() };
            self.next = Some(Command::PersistLocks { keys });
        }
        Output::Done
    }

    /// Releases the transaction's pessimistic locks on `keys`, up to `for_update_ts`.
    pub(super) fn release_pessimistic(&mut self, keys: &[Key], start_ts: Ts, for_update_ts: Ts) -> Result<()> {
        for key in keys {
            if let Some(lock) = self.own_lock(key, start_ts)?
                && lock.is_pessimistic()
                && lock.for_update_ts <= for_update_ts
            {
                self.unlock(key, start_ts, None);
            }
        }
        Ok(())
    }
}

fn write_conflict(request: &PessimisticLock, key: &Key, commit_ts: Ts, write: &Write) -> Error {
    Error::WriteConflict {
        start_ts: request.start_ts,
        conflict_start_ts: write.start_ts,
        conflict_commit_ts: commit_ts,
        key: key.clone(),
        primary: request.primary.clone(),
        reason: ConflictReason::PessimisticRetry,
    }
}

/// Returns the error for a key that exists although it must not.
pub(super) fn already_exists(key: &Key) -> Error {
    Error::AlreadyExists { key: key.clone() }
}
