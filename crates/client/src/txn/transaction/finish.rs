//! Ends a transaction: turns it into the plan of its commit, or releases its locks.

use std::collections::BTreeSet;

use base::level::gates;
use base::{MonoTime, Ts, runtime};
use bytes::Bytes;

use super::Transaction;
use crate::Error;
use crate::call::Call;
use crate::txn::LockWait;
use crate::txn::background::SpawnOnDrop;
use crate::txn::commit::{Failed, commit};
use crate::txn::locks::FAIR_KEYS_MAX;
use crate::txn::plan::Plan;
use crate::txn::reads::{Seen, Validation};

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
        if let Some(error) = self.losses.obstacle(self.start.begun().map_or(Ts(0), |begun| begun.start_ts)) {
            return Err(error.into());
        }
        if self.buffer.len() == 0 && self.start.begun().is_none() && self.guards.is_empty() {
            return Ok(None);
        }
        SpawnOnDrop::new(self.run_commit()).await
    }

    async fn run_commit(mut self) -> Result<Option<Ts>, Failed> {
        let mut call = self.begin();
        // A start timestamp taken now is above all earlier commits, so `commit_ts_min` needs no second timestamp.
        let is_fresh = self.start.begun().is_none();
        let (plan, begun) = self.plan(&mut call).await?;
        let mut validation = Validation::default();
        if self.reads.is_serializable || !self.guards.is_empty() || self.earlier_reads.is_some() {
            validation = Box::pin(self.validation(&mut call, plan.as_ref())).await?;
        }
        let Some(mut plan) = plan else { return Ok(None) };
        let (needs_new_ts, is_validated) = (!is_fresh && !self.options.causal, !validation.is_empty());
        if !is_validated {
            validation.read_ts = plan.start_ts;
        }
        plan.validation = validation;
        // In a one-step commit, the store takes the timestamp from PD, which saves a round trip.
        let saves_round_trip = needs_new_ts && plan.keys().next().is_some() && self.core.router.pd.has(gates::STORE_TIMESTAMPS);
        let is_one_step =
            self.options.one_phase && (is_validated || saves_round_trip) && self.core.fits_one_step(&mut call, &plan).await?;
        plan.needs_new_ts = is_one_step;
        plan.one_phase = is_one_step || (self.options.one_phase && !is_validated);
        plan.async_commit = self.options.async_commit && !is_validated && !is_one_step && plan.may_commit_async();
        if (plan.async_commit || plan.one_phase) && !is_one_step && needs_new_ts {
            plan.commit_ts_min = Ts(self.core.router.pd.timestamp_within(&mut call).await?.0 + 1);
        }
        let age = runtime::now().since(begun);
        let bound = self.options.commit_ts_max.unwrap_or_else(|| plan.default_commit_ts_max(age));
        plan.limit_commit_ts(bound, self.commit_ts_limit);
        // The commit takes the locks over. Their heartbeats continue, and overlap with its own.
        self.locks.keys.clear();
        commit(self.core.clone(), plan, begun, call).await.map(Some)
    }

    /// Returns a plan for 2PC, if there is anything to commit, and when the transaction began. The caller must end its locks.
    pub(in crate::txn) async fn into_plan(mut self, call: &mut Call) -> Result<(Option<Plan>, MonoTime), Error> {
        let planned = self.plan(call).await?;
        self.locks.keys.clear();
        Ok(planned)
    }

    async fn plan(&mut self, call: &mut Call) -> Result<(Option<Plan>, MonoTime), Error> {
        let begun = self.start.take(call).await?;
        let unproven = if self.options.pessimistic {
            BTreeSet::new()
        } else {
            self.locks.keys.iter().for_each(|key| self.buffer.lock(key.clone()));
            self.buffer.prefer_locks_to_checks()
        };
        // Check these keys in the snapshot. The prewrite then detects any later write.
        if !unproven.is_empty()
            && let Some(there) = Box::pin(begun.snapshot.batch_get_wire(call, unproven)).await?.pop()
        {
            let key = self.form().user(&there.key).unwrap_or(there.key);
            return Err(Error::AlreadyExists { key });
        }
        let (start_ts, begun) = (begun.start_ts, begun.at);
        let locks = &mut self.locks;
        if !locks.asked.is_empty() {
            // The lock requests for these keys were cancelled.
            let asked = std::mem::take(&mut locks.asked).into_iter().collect();
            self.core.try_release(asked, start_ts);
        }
        let mut mutations = Vec::from_iter(std::mem::take(&mut self.buffer).mutations());
        for mutation in &mut mutations {
            mutation.ferrite_read_ts = self.reads.relied_on_at(&mutation.key).0;
        }
        let mut plan = Plan::new(start_ts, locks.for_update_ts, locks.primary.clone(), mutations, &locks.keys);
        if let Some(plan) = &mut plan {
            plan.fair_locks = std::mem::take(&mut locks.fair);
            plan.allow_almost_full = self.allow_almost_full;
        }
        Ok((plan, begun))
    }

    /// Returns what the commit must validate. A transaction that changes nothing has its guards checked now.
    async fn validation(&mut self, call: &mut Call, plan: Option<&Plan>) -> Result<Validation, Error> {
        let (guards, begun) = (std::mem::take(&mut self.guards), self.start.take(call).await?);
        if !guards.is_empty() {
            self.core.require_ferrite("a guard")?;
        }
        let Some(plan) = plan.filter(|plan| plan.keys().next().is_some()) else {
            if !guards.is_empty() {
                let now = self.core.router.pd.timestamp_within(call).await?;
                let validation = Validation {
                    guards,
                    ..Validation::default()
                };
                self.core.validate(call, &validation, begun.start_ts, now).await?;
            }
            return Ok(Validation::default());
        };
        if let Some(earlier) = self.earlier_reads.take() {
            return Ok(Validation { guards, ..*earlier });
        }
        // An insert that was deleted again has found its key absent, and leaves no lock.
        for step in plan.steps.iter().filter(|step| !plan.locks(&step.mutation.key)) {
            self.reads.on_key(&step.mutation.key, Seen::Absent);
        }
        // A pessimistic lock does not notice a write between the snapshot and itself.
        let is_protected = |key: &Bytes| !self.options.pessimistic && plan.locks(key);
        let reads = self.reads.validation(self.form(), begun.snapshot.ts(), is_protected);
        if !reads.is_empty() {
            self.core.check_validation_support()?;
        }
        Ok(Validation { guards, ..reads })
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
