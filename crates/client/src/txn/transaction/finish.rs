//! Ends a transaction: turns it into the plan of its commit, or releases its locks.

use std::collections::BTreeSet;

use base::{Ts, runtime};
use bytes::Bytes;

use super::Transaction;
use crate::Error;
use crate::txn::LockWait;
use crate::txn::background::SpawnOnDrop;
use crate::txn::commit::{Failed, commit};
use crate::txn::locks::FAIR_KEYS_MAX;
use crate::txn::plan::Plan;

impl Transaction {
    /// Commits and returns the commit timestamp, or `None` if there was nothing to commit. The commit continues if the
    /// future is dropped.
    ///
    /// # Errors
    /// After [`Error::Undetermined`], the transaction may or may not be committed, and [`Error::token`] identifies it for
    /// [`TxnClient::outcome`](crate::TxnClient::outcome). After any other error, it never commits. If a write was lost, the
    /// transaction is rolled back with [`Error::Aborted`].
    pub async fn commit(self) -> Result<Option<Ts>, Error> {
        self.try_commit().await.map_err(Failed::into_error)
    }

    pub(in crate::txn) async fn try_commit(self) -> Result<Option<Ts>, Failed> {
        if let Some(message) = self.losses.obstacle() {
            let start_ts = self.start.begun().map_or(Ts(0), |begun| begun.start_ts);
            return Err(Error::Aborted { start_ts, message }.into());
        }
        if self.buffer.len() == 0 && self.start.begun().is_none() {
            return Ok(None);
        }
        SpawnOnDrop::new(self.run_commit()).await
    }

    async fn run_commit(mut self) -> Result<Option<Ts>, Failed> {
        let mut call = self.begin();
        // A start timestamp taken now is above all earlier commits, so `commit_ts_min` needs no second timestamp.
        let is_fresh = self.start.begun().is_none();
        let begun = self.start.take(&mut call).await?;
        let unproven = if self.options.pessimistic {
            BTreeSet::new()
        } else {
            self.buffer.prefer_locks_to_checks()
        };
        // Check these keys in the snapshot. The prewrite then detects any later write.
        if !unproven.is_empty()
            && let Some(there) = Box::pin(begun.snapshot.batch_get_wire(&mut call, unproven)).await?.pop()
        {
            let key = self.form().user(&there.key).unwrap_or(there.key);
            return Err(Error::AlreadyExists { key }.into());
        }
        let (start_ts, begun) = (begun.start_ts, begun.at);
        let mut locks = std::mem::take(&mut self.locks);
        if !locks.asked.is_empty() {
            // The lock requests for these keys were cancelled.
            let asked = std::mem::take(&mut locks.asked).into_iter().collect();
            self.core.try_release(asked, start_ts);
        }
        let mutations = std::mem::take(&mut self.buffer).mutations().collect();
        let plan = Plan::new(start_ts, locks.for_update_ts, locks.primary.clone(), mutations, &locks.keys);
        let Some(mut plan) = plan else { return Ok(None) };
        plan.fair_locks = std::mem::take(&mut locks.fair);
        plan.async_commit = self.options.async_commit && plan.may_commit_async();
        plan.one_phase = self.options.one_phase;
        plan.allow_almost_full = self.allow_almost_full;
        if (plan.async_commit || plan.one_phase) && !is_fresh && !self.options.causal {
            match self.core.router.pd.timestamp_within(&mut call).await {
                Ok(now) => plan.commit_ts_min = Ts(now.0 + 1),
                Err(error) => {
                    self.locks = locks;
                    return Err(error.into());
                }
            }
        }
        let age = runtime::now().since(begun);
        let bound = self.options.commit_ts_max.unwrap_or_else(|| plan.default_commit_ts_max(age));
        plan.limit_commit_ts(bound, self.commit_ts_limit);
        // `locks` stays alive, so its heartbeats overlap with those of the commit.
        commit(self.core.clone(), plan, begun, call).await.map(Some)
    }

    /// Applies `changes` and commits.
    pub(in crate::txn) async fn write(mut self, changes: &[(Bytes, Option<Bytes>)]) -> Result<Option<Ts>, Error> {
        let is_small = changes.len() <= FAIR_KEYS_MAX;
        let keys: BTreeSet<Bytes> = changes
            .iter()
            .take_while(|_| is_small)
            .map(|(key, _)| self.wire(key.clone()))
            .collect();
        let (core, now) = (self.core.clone(), runtime::now());
        // Among optimistic writers, only one wins each round. The others write a rollback and back off.
        if !self.options.pessimistic && keys.iter().any(|key| core.contention.contains(key, now)) {
            (self.options.pessimistic, self.options.lock_wait) = (true, LockWait::Deadline);
            self.lock_to_write(keys.clone(), false).await?;
        }
        for (key, value) in changes {
            match value {
                Some(value) => self.put(key.clone(), value.clone()).await?,
                None => self.delete(key.clone()).await?,
            }
        }
        let outcome = self.commit().await;
        if matches!(outcome, Err(Error::WriteConflict { .. })) {
            keys.iter().for_each(|key| core.contention.record(key, runtime::now()));
        }
        outcome
    }

    /// Discards the writes and releases the locks. The rollback continues if the future is dropped.
    pub async fn rollback(mut self) -> Result<(), Error> {
        let Some(start_ts) = self.start.begun().map(|begun| begun.start_ts) else {
            return Ok(());
        };
        let (core, mut call) = (self.core.clone(), self.begin());
        let locks = std::mem::take(&mut self.locks);
        let keys = locks.keys.into_iter().chain(locks.asked).collect();
        let release = async move { core.pessimistic_rollback(&mut call, keys, start_ts, Ts::MAX).await };
        SpawnOnDrop::new(release).await
    }
}
