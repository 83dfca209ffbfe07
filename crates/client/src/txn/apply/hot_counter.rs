//! Runs a batch across regions without locking its first counter.
//!
//! **Problem.** A transaction holds its locks for several round trips, so batches that share a counter would run one at a time.
//!
//! **Rule.** The *near* part of a batch has the keys of the counter's region, and the *far* part has the others.
//!
//! 1. The client evaluates the far part, and prewrites it with 2PC. The locks name the counter as their primary key.
//! 2. It sends the near part to the store, with the same start timestamp. The counter's record decides the outcome.
//! 3. It commits the far keys at the timestamp of that record, or rolls them back.
//!
//! **Why it is safe.** The store gets the commit timestamp from PD after all prewrites, as the client of a 2PC would. The far
//! keys are locked by then, and the request bounds the timestamp by their expiries. A resolver that finds no record on the counter
//! waits until the lock expires. It then writes a rollback record, which rejects the near part. The request also has a deadline
//! for its timestamp, which the locks repeat, so the resolver need not search the counter's later versions.
//!
//! A batch that locks the counter makes the others fail and do the same. So a conflict on another key only makes the next attempt
//! queue for the far keys. No attempt waits for a near key, because the deadlock detector would not see that wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::apply_failure::Reason;
use proto::kvrpcpb::{ApplyFailure, ApplyResponse, ApplyValue, LockInfo};

use super::Applied;
use super::batch::{Batch, Verdict};
use super::in_store::{Patience, Sent, request_of};
use super::in_transaction::buffer;
use super::reserved::Starts;
use crate::call::Call;
use crate::retry::Cause;
use crate::txn::background::{CLEAN_UP, SpawnOnDrop};
use crate::txn::key_error::locked;
use crate::txn::lease::is_guard;
use crate::txn::locks::FAIR_KEYS_MAX;
use crate::txn::plan::Plan;
use crate::txn::resolve::Purpose;
use crate::txn::{Core, Transaction, TxnClient, TxnOptions};
use crate::{Entry, Error, ErrorCode, Hint};

/// A batch locks the counter after this many transactions have held it or have rolled the batch back.
const SETBACKS_MAX: usize = 8;
/// It keeps this many timestamps of a commit token for that.
const LOCKING_ATTEMPTS: u64 = 3;
/// How long the first attempt has for its commit, besides a multiple of the time that its reads took. Each setback doubles it.
const COMMIT_WINDOW: Duration = Duration::from_millis(500);

/// The parts of a batch in one attempt.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    near: &'a Part,
    far: &'a Part,
    /// It waits for pessimistic locks on the far keys before it reads.
    queues: bool,
    commit_window: Duration,
}

/// Some checks and mutations of a batch, with their positions in it.
struct Part {
    batch: Batch,
    checks: Vec<usize>,
    mutations: Vec<usize>,
}

impl TxnClient {
    /// Returns `None` if the batch has not applied and must lock its counter.
    pub(super) async fn apply_with_hot_counter(
        &self,
        call: &mut Call,
        batch: &Batch,
        starts: &mut Starts,
    ) -> Result<Option<Applied>, Error> {
        let (core, form) = (&self.core, &self.core.router.form);
        let counter = form.wire(batch.counter_keys()[0].clone());
        // `contended` has the keys of the counter's region that others have locked. They count as far.
        let (mut contended, mut setbacks, mut queues) = (BTreeSet::new(), BTreeSet::new(), false);
        while setbacks.len() < SETBACKS_MAX && starts.left() > LOCKING_ATTEMPTS {
            let region = core.router.region(call, &form.boundary(&counter)).await?;
            let is_near = |key: &Bytes| {
                let key = form.wire(key.clone());
                // The store looks for a rollback record only on the primary key of the near part.
                let needs_prewrite = contended.contains(&key) || starts.is_settled_on(&key);
                key == counter || (region.contains(&form.boundary(&key)) && !needs_prewrite)
            };
            let (near, far) = (Part::of(batch, is_near), Part::of(batch, |key| !is_near(key)));
            let (far_keys, checked) = (self.wire_keys(far.batch.keys()), far.batch.only_checked());
            if checked
                .iter()
                .any(|check| core.unlockable.contains(&check.key, runtime::now()))
            {
                break;
            }
            queues |= !contended.is_empty() || far_keys.iter().any(|key| core.contention.contains(key, runtime::now()));
            // A lease's renewals would wait for the lock on its key, so the batch locks the counter instead.
            if checked.iter().any(|check| is_guard(check)) {
                break;
            }
            let mut txn = self.begin(TxnOptions {
                deadline: Some(call.left()),
                ..TxnOptions::two_phase()
            });
            starts.assign(&mut txn)?;
            let attempt = Attempt {
                near: &near,
                far: &far,
                queues: queues && !far_keys.is_empty(),
                commit_window: COMMIT_WINDOW * (1 << setbacks.len()),
            };
            match self.attempt(call, txn, batch, attempt).await {
                Ok(Sent::Response(response)) => return core.applied(batch, response).map(Some),
                Ok(Sent::Locked(lock)) if lock.key != counter => _ = contended.insert(lock.key),
                Ok(Sent::Locked(lock)) if !far_keys.is_empty() => {
                    setbacks.insert(Ts(lock.lock_version));
                    call.pause(Cause::Locked, 0, locked(&lock, form)).await?;
                }
                // Without far keys, `in_store` has already waited for the counter.
                Ok(Sent::Locked(_)) => break,
                Ok(Sent::RolledBack(start_ts)) => {
                    setbacks.insert(start_ts);
                    call.again(Error::RolledBack { start_ts }).await?;
                }
                Ok(Sent::Split | Sent::Outdated) => {}
                Err(error) if error.hint() == Hint::RetryTransaction => {
                    queues = true;
                    far_keys
                        .iter()
                        .take(FAIR_KEYS_MAX)
                        .for_each(|key| core.contention.record(key, runtime::now()));
                    call.pause(Cause::Locked, 0, error).await?;
                }
                // The client may only be allowed to read the keys that it checks.
                Err(error) if forbids_locks(&error) && !checked.is_empty() => {
                    checked
                        .iter()
                        .for_each(|check| core.unlockable.record(&check.key, runtime::now()));
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Responds as a store with all keys would.
    async fn attempt(&self, call: &mut Call, mut txn: Transaction, batch: &Batch, attempt: Attempt<'_>) -> Result<Sent, Error> {
        let (Attempt { near, far, queues, .. }, started) = (attempt, runtime::now());
        runtime::reach("batch_with_hot_counter");
        txn.delegate_commit(self.core.router.form.wire(near.batch.mutations[0].key.clone()));
        if queues {
            // There is no primary lock that heartbeats could extend.
            txn.lock_in_advance(self.wire_keys(far.batch.keys()), Some(runtime::now()))
                .await?;
        }
        let mut entries = txn.stored_entries(self.wire_keys(far.batch.read_keys())).await?;
        let Ok(Verdict::Passed { writes, counters }) = far.batch.evaluate(&entries) else {
            // The first failure may be in the near part.
            entries.extend(txn.stored_entries(self.wire_keys(near.batch.read_keys())).await?);
            let Verdict::CheckFailed { index, current } = batch.evaluate(&entries)? else {
                unreachable!("a part of the batch fails")
            };
            return Ok(Sent::Response(failed_check(index, current)));
        };
        buffer(&mut txn, &far.batch, &writes).await?;
        let checked = Vec::from_iter(far.batch.only_checked().iter().map(|check| check.key.clone()));
        txn.lock_keys(checked).await?;
        let (plan, begun) = txn.into_plan(call).await?;
        let mut plan = plan.expect("the transaction has a primary key");
        if !plan.steps.is_empty() {
            let now = runtime::now();
            plan.commit_ts_limit = plan.ts_after(now.since(begun), attempt.commit_window + now.since(started) * 4);
            plan.conflicts_after = plan.commit_ts_limit;
        }
        let commit = commit(self.core.clone(), plan, begun, near.batch.clone(), self.call());
        Ok(match SpawnOnDrop::new(commit).await? {
            Sent::Response(response) => Sent::Response(of_whole_batch(response, near, far, counters)),
            unapplied => unapplied,
        })
    }
}

impl Part {
    /// The first counter becomes the first mutation, which has the primary key.
    fn of(batch: &Batch, has_key: impl Fn(&Bytes) -> bool) -> Part {
        let checks = Vec::from_iter((0..batch.checks.len()).filter(|at| has_key(&batch.checks[*at].key)));
        let mut mutations = Vec::from_iter((0..batch.mutations.len()).filter(|at| has_key(&batch.mutations[*at].key)));
        mutations.sort_by_key(|at| !batch.mutations[*at].is_counter());
        let batch = Batch {
            checks: checks.iter().map(|at| batch.checks[*at].clone()).collect(),
            mutations: mutations.iter().map(|at| batch.mutations[*at].clone()).collect(),
        };
        Part {
            batch,
            checks,
            mutations,
        }
    }
}

/// Prewrites the far part, sends the near part, and ends the locks in the background unless the outcome is unknown.
async fn commit(core: Arc<Core>, far: Plan, begun: MonoTime, near: Batch, mut call: Call) -> Result<Sent, Error> {
    let patience = Patience {
        lock_waits: 0,
        settling: call.left(),
    };
    let sent = match core.prewrite_secondaries(&far, begun, &mut call).await {
        Ok(limit) => {
            let (mut request, bounds) = request_of(&core.router.form, &near);
            (request.start_ts, request.min_commit_ts, request.max_commit_ts) = (far.start_ts.0, far.commit_ts_min.0, limit.0);
            core.decide_batch(&call, &near, &request, &bounds, patience).await
        }
        Err(error) => Err(error),
    };
    let keys = Vec::from_iter(far.keys().cloned());
    match &sent {
        _ if keys.is_empty() => {}
        Err(Error::Undetermined { .. }) => {}
        Ok(Sent::Response(response)) if response.commit_ts > 0 => {
            core.commit_later(far.start_ts, &far.primary, Ts(response.commit_ts), keys, call.left())
                .await;
        }
        Ok(Sent::Response(_) | Sent::RolledBack(_)) => core.roll_back_later(far.start_ts, keys, call.left()).await,
        Ok(Sent::Locked(_) | Sent::Split | Sent::Outdated) | Err(_) => {
            core.roll_back_later(far.start_ts, keys, call.left()).await;
            core.background
                .run(Box::pin(record_rollback(core.clone(), far)), call.left())
                .await;
        }
    }
    sent
}

/// Leaves a rollback record on the counter. A client that has met one of the locks would otherwise wait for its TTL.
async fn record_rollback(core: Arc<Core>, plan: Plan) {
    let lock = LockInfo {
        primary_lock: plan.primary,
        lock_version: plan.start_ts.0,
        ..Default::default()
    };
    let mut call = Call::begin(CLEAN_UP, &core.router.jitter);
    if let Err(error) = core.check_primary(&mut call, &lock, Purpose::Collect, false).await {
        tracing::debug!(start_ts = %plan.start_ts, error = %base::log::chain(&error), "roll back a batch");
    }
}

fn forbids_locks(error: &Error) -> bool {
    error.is_rejection() && !matches!(error.last_code(), Some(ErrorCode::NotNumeric | ErrorCode::Overflow))
}

fn failed_check(index: usize, current: Option<Entry>) -> ApplyResponse {
    let failure = ApplyFailure {
        reason: Reason::Check.into(),
        index: index as u32,
        current: current.map(|entry| ApplyValue {
            expires_at: 0,
            expires_at_ms: entry.expires_at_ms().unwrap_or(0),
            value: entry.value,
            commit_ts: entry.commit_ts.0,
        }),
    };
    ApplyResponse {
        failure: Some(failure),
        ..Default::default()
    }
}

/// Converts the response to the near part. In both parts, the counters precede the other mutations.
fn of_whole_batch(mut response: ApplyResponse, near: &Part, far: &Part, far_counters: Vec<i64>) -> ApplyResponse {
    if let Some(failure) = &mut response.failure {
        let positions = if failure.reason() == Reason::Check {
            &near.checks
        } else {
            &near.mutations
        };
        failure.index = positions.get(failure.index as usize).map_or(u32::MAX, |at| *at as u32);
    }
    let near_counters = near.mutations.iter().zip(response.counters);
    let counters = BTreeMap::from_iter(near_counters.chain(far.mutations.iter().zip(far_counters)));
    response.counters = counters.into_values().collect();
    response
}
