//! Pessimistic locks: exclusive and shared, fair, and conditional on the key's existence.

use base::Ts;
use bytes::Bytes;
use history::Write;
use txn::command::{LockKey, LockResult, PessimisticLock};
use txn::{Command, Error, Key, Output};

use super::read::note;
use super::{INTERLEAVE_MEAN, Stop, Transaction, output, pessimistic_rollback};
use crate::message::TxnAction;
use crate::txn_client::script::Script;
use crate::txn_client::session::CallError;

impl Transaction {
    /// Locks the script's keys one after the other, reading each as it is locked.
    pub(super) async fn read_locking(&mut self, script: &Script) -> Result<(), Stop> {
        for (at, name) in script.reads.iter().enumerate() {
            let target = LockKey {
                key: self.mode.key(name),
                should_not_exist: script.is_insert(),
                is_shared: self.mode.shared_locks && script.only_reads(at),
            };
            let only_if_exists = self.mode.lock_only_if_exists && script.needs_existing_key();
            let (found, ts) = self.lock(target, only_if_exists).await?;
            // An insert does not look at the value: it relies on the store's check.
            let value = found.value.filter(|_| !script.is_insert());
            note(&mut self.progress.borrow_mut().txn.reads[at], value.as_ref(), Some(ts));
            self.session.pause(self.mode.pause).await;
        }
        Ok(())
    }

    /// Locks the written keys that are not locked yet, except for index entries.
    pub(super) async fn lock_for_writes(&mut self, script: &Script, writes: &[Write]) -> Result<(), Stop> {
        for write in writes.iter().filter(|write| !script.is_index(&write.key)) {
            let target = LockKey {
                key: self.mode.key(&write.key),
                should_not_exist: false,
                is_shared: false,
            };
            if !self.locked.contains(&target.key) {
                self.lock(target, false).await?;
            }
        }
        Ok(())
    }

    /// Releases one lock but continues as if it were held, like a transaction whose lock was lost with a leader's memory.
    pub(super) async fn maybe_lose_lock(&self) -> Result<(), Stop> {
        if !self.mode.loses_lock {
            return Ok(());
        }
        let key = self.session.draw(|rng| rng.pick(&self.locked).clone());
        let action = || TxnAction::Command(pessimistic_rollback(vec![key.clone()], self.start_ts, self.for_update_ts));
        self.session.call(&key, action).await?;
        self.session.pause(INTERLEAVE_MEAN / 4).await;
        Ok(())
    }

    /// Locks a key. Returns what is stored there, and the timestamp at which that is the latest version.
    async fn lock(&mut self, target: LockKey, lock_only_if_exists: bool) -> Result<(LockResult, Ts), Stop> {
        let (key, is_first_lock) = (target.key.clone(), self.locked.is_empty());
        self.locked.push(key.clone());
        let primary = self.primary.get_or_insert_with(|| key.clone()).clone();
        let mut request = PessimisticLock {
            keys: vec![target],
            primary: primary.user().expect("encoded here"),
            start_ts: self.start_ts,
            ttl_ms: 0,
            for_update_ts: self.start_ts.max(self.for_update_ts),
            is_first_lock,
            wait: self.mode.wait,
            return_values: true,
            check_existence: false,
            lock_only_if_exists,
            min_commit_ts: Ts(0),
            allow_conflict: self.mode.allow_conflict,
            expiry_time: base::WallTime(0),
            resource_group_tag: Bytes::new(),
        };
        if self.mode.retries_statement {
            // The next request reuses the timestamp, so the store cannot tell it from one that this rollback has overtaken.
            let (_, ts) = self.acquire(&key, &mut request).await?;
            let action = || TxnAction::Command(pessimistic_rollback(vec![key.clone()], self.start_ts, ts));
            self.session.call(&key, action).await?;
        }
        let (found, ts) = self.acquire(&key, &mut request).await?;
        if request.allow_conflict {
            self.fair_locks.insert(key, ts);
        }
        if is_first_lock {
            self.begin_heartbeats(primary);
        }
        // The conflicting record may be of an async commit, one above a timestamp from PD. A chain of such commits would
        // otherwise overtake the TSO.
        if found.conflict_ts.is_some() {
            self.session.timestamp().await?;
        }
        Ok((found, ts))
    }

    /// Repeats `request` until it succeeds, resolving locks and advancing its `for_update_ts`.
    async fn acquire(&mut self, key: &Key, request: &mut PessimisticLock) -> Result<(LockResult, Ts), Stop> {
        let mut failures = 0;
        let found = loop {
            (request.ttl_ms, request.min_commit_ts) = (self.ttl_from_start(), Ts(request.for_update_ts.0 + 1));
            let action = || TxnAction::Command(Command::PessimisticLock(request.clone()));
            let error = match self.session.call(key, action).await.map(output) {
                Ok(Output::PessimisticLocked(mut results)) => break results.pop().expect("one result for one key"),
                Ok(other) => panic!("a pessimistic lock returned {other:?}"),
                Err(CallError::Rejected(error)) => error,
                Err(call_error) => return Err(call_error.into()),
            };
            failures += 1;
            match &*error {
                Error::WriteConflict { .. } => {
                    self.session.back_off(0, "repeated write conflicts").await?;
                    request.for_update_ts = self.session.timestamp().await?;
                }
                Error::Locked(locked) => self.clear(locked, failures).await?,
                _ => return Err(self.fail(&error, request.for_update_ts).await),
            }
        };
        if request.lock_only_if_exists && !found.exists && found.conflict_ts.is_some() {
            return Err(self.report_violation(format!("{key:?} is reported as locked with a conflict, but does not exist")));
        }
        let ts = request.for_update_ts.max(found.conflict_ts);
        self.for_update_ts = self.for_update_ts.max(ts);
        Ok((found, ts))
    }
}
