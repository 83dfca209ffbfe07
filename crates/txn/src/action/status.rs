//! Heartbeats and status checks. A status check rolls back a transaction that its client has abandoned.

use base::Ts;

use super::Action;
use super::rollback::Protect;
use crate::command::{CheckTxnStatus, Output, SecondaryStatus, TxnStatus};
use crate::error::{Error, Result};
use crate::key::Key;
use crate::lock::{Lock, Locked};
use crate::mvcc::TxnCommitRecord;

/// How long readers wait for a transaction that has stopped pushes. It is below the clients' default deadline.
const PUSHES_STOPPED_MS: u64 = 3000;

impl Action<'_> {
    pub(super) fn heart_beat(
        &mut self,
        primary: &Key,
        start_ts: Ts,
        advise_ttl_ms: u64,
        min_commit_ts: Ts,
        stops_pushes: bool,
    ) -> Result<Output> {
        let Some(mut lock) = self.own_lock(primary, start_ts)? else {
            let key = primary.clone();
            return Err(Error::TxnNotFound { start_ts, key });
        };
        let ttl_ms = lock.ttl_ms.max(advise_ttl_ms);
        // The `min_commit_ts` of an async commit must not change, because its client may already have received it.
        let min_commit_ts = if lock.use_async_commit {
            lock.min_commit_ts
        } else if stops_pushes && !lock.stops_pushes {
            // The readers' wait counts from here. The client takes its commit timestamp afterwards.
            lock.min_commit_ts.max(min_commit_ts).max(self.input.concurrency.max_ts())
        } else {
            lock.min_commit_ts.max(min_commit_ts)
        };
        let stops_pushes = stops_pushes || lock.stops_pushes;
        if (ttl_ms, min_commit_ts, stops_pushes) != (lock.ttl_ms, lock.min_commit_ts, lock.stops_pushes) {
            (lock.ttl_ms, lock.min_commit_ts, lock.stops_pushes) = (ttl_ms, min_commit_ts, stops_pushes);
            self.put_lock(primary, lock);
        }
        Ok(Output::HeartBeat { ttl_ms })
    }

    pub(super) fn check_txn_status(&mut self, check: &CheckTxnStatus) -> Result<Output> {
        // The caller uses the response like a read. A later async commit of this transaction must go above the caller, even if
        // the lock whose `min_commit_ts` was pushed is lost.
        for ts in [check.start_ts, check.caller_start_ts, check.current_ts] {
            self.input.concurrency.raise_max_ts(ts);
        }
        let status = match self.own_lock(&check.primary, check.start_ts)? {
            Some(lock) => self.check_locked(check, lock)?,
            None => self.check_unlocked(check)?,
        };
        Ok(Output::Status(status))
    }

    fn check_locked(&mut self, check: &CheckTxnStatus, lock: Lock) -> Result<TxnStatus> {
        let key = &check.primary;
        if check.verify_is_primary && !key.is_of(&lock.primary) {
            if check.resolving_pessimistic_lock || !lock.is_pessimistic() {
                let key = key.clone();
                return Err(Error::PrimaryMismatch(Box::new(Locked::new(key, lock))));
            }
            // The caller met a prewritten lock that names this key as its primary. So the transaction has changed its primary
            // since it took this pessimistic lock, which is stale.
            self.unlock(key, lock.start_ts, None);
            return self.check_unlocked(check);
        }
        if lock.use_async_commit && !check.force_sync_commit {
            // The secondary locks decide the outcome.
            return Ok(still_locked(key, lock, false));
        }
        if !lock.is_expired(check.current_ts) {
            return Ok(self.push(check, lock));
        }
        if check.resolving_pessimistic_lock && lock.is_pessimistic() {
            self.unlock(key, lock.start_ts, None);
            return Ok(TxnStatus::PessimisticReleased);
        }
        self.rollback_key(key, check.start_ts, Protect::ByLock)?;
        Ok(TxnStatus::TtlExpired)
    }

    /// Pushes `min_commit_ts` above the calling reader, so that the reader need not wait. Three kinds of lock are not pushed:
    /// that of an async commit, one whose client has just stopped pushes, and one without `min_commit_ts`, whose client could not
    /// handle a rejected commit.
    fn push(&mut self, check: &CheckTxnStatus, mut lock: Lock) -> TxnStatus {
        let caller = check.caller_start_ts;
        if caller == Ts::MAX {
            return still_locked(&check.primary, lock, true);
        }
        let is_stopped =
            lock.stops_pushes && check.current_ts.physical_ms() < lock.min_commit_ts.physical_ms() + PUSHES_STOPPED_MS;
        let must_wait = lock.use_async_commit || (is_stopped && caller >= lock.min_commit_ts);
        let pushable = lock.min_commit_ts.is_some() && caller.is_some() && !must_wait;
        if pushable && caller >= lock.min_commit_ts {
            let now = if check.current_ts == Ts::MAX {
                Ts::default()
            } else {
                check.current_ts
            };
            (lock.min_commit_ts, lock.stops_pushes) = (Ts(caller.0 + 1).max(now), false);
            self.put_lock(&check.primary, lock.clone());
        }
        still_locked(&check.primary, lock, pushable)
    }

    fn check_unlocked(&mut self, check: &CheckTxnStatus) -> Result<TxnStatus> {
        let (key, start_ts) = (&check.primary, check.start_ts);
        match self.reader.bounded_commit_record(key, start_ts, check.conflicts_after)? {
            TxnCommitRecord::Committed { commit_ts } => Ok(TxnStatus::Committed { commit_ts }),
            TxnCommitRecord::RolledBack => Ok(TxnStatus::RolledBack),
            // A fenced primary gets no rollback record from its client, so the caller would wait for the whole TTL.
            TxnCommitRecord::NotFound { .. } if !check.rollback_if_not_exist && !self.is_fenced(key, start_ts)? => {
                let key = key.clone();
                Err(Error::TxnNotFound { start_ts, key })
            }
            TxnCommitRecord::NotFound { .. } if check.resolving_pessimistic_lock => Ok(TxnStatus::NotExistIgnored),
            missing @ TxnCommitRecord::NotFound { .. } => {
                self.rollback_with_record(key, start_ts, Protect::Yes, missing)?;
                Ok(TxnStatus::NotExistRolledBack)
            }
        }
    }

    pub(super) fn check_secondary_locks(&mut self, keys: &[Key], start_ts: Ts, conflicts_after: Ts) -> Result<Output> {
        self.input.concurrency.raise_max_ts(start_ts);
        let mut locks = Vec::with_capacity(keys.len());
        for key in keys {
            match self.own_lock(key, start_ts)? {
                Some(lock) if !lock.is_pessimistic() => {
                    self.keep(lock.bytes())?;
                    let key = key.clone();
                    locks.push(Locked::new(key, lock));
                    continue;
                }
                Some(_) | None => {}
            }
            // The key has no prewritten lock. Either the transaction has committed, or this rollback ensures that it never will.
            let record = self.reader.bounded_commit_record(key, start_ts, conflicts_after)?;
            let status = match self.rollback_with_record(key, start_ts, Protect::Yes, record) {
                Ok(()) => SecondaryStatus::RolledBack,
                Err(Error::Committed { commit_ts, .. }) => SecondaryStatus::Committed { commit_ts },
                Err(other) => return Err(other),
            };
            return Ok(Output::Secondaries(status));
        }
        Ok(Output::Secondaries(SecondaryStatus::Locked(locks)))
    }
}

fn still_locked(key: &Key, lock: Lock, pushed: bool) -> TxnStatus {
    let key = key.clone();
    TxnStatus::Locked {
        locked: Locked::new(key, lock),
        pushed,
    }
}
