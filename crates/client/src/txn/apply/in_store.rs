//! Sends a batch to the store that has all its keys.
//!
//! A start timestamp identifies the batch, and the store answers a repeated request with the first result. The client therefore
//! keeps that timestamp after a lost response. It abandons the timestamp only if no request that has it can still apply: each one
//! was answered, or `outcome` has rolled it back. The primary key is that of the first mutation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::apply::{Condition, CounterError, CounterOp, SPARE_AGE_MAX, decode_counter};
use base::expiry::Expiry;
use base::level::gates;
use base::{Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::apply_failure::Reason;
use proto::kvrpcpb::{
    ApplyCheck, ApplyFailure, ApplyMutation, ApplyRequest, ApplyResponse, LockInfo, apply_check, apply_mutation,
};

use super::batch::{Batch, Check, Mutation, Op};
use super::reserved::TOKEN_TIMESTAMPS;
use super::{Applied, counter_error};
use crate::cache::Region;
use crate::call::Call;
use crate::injected_bugs::{self, Bug};
use crate::keys::KeyForm;
use crate::retry::Cause;
use crate::txn::key_error::{KeyFailure, locked};
use crate::txn::outcome::unsettled;
use crate::txn::resolve::Purpose;
use crate::txn::{Core, Outcome, Snapshot};
use crate::{CommitToken, Entry, Error, ErrorCode, Hint};

/// After this many backoffs for a lock, a batch queues for it in a transaction. They add up to a quarter of a second. With much
/// less, the transactions of waiting batches would keep a hot key locked, and no batch would return to the fast way.
const LOCK_WAITS_MAX: u32 = 8;
const PATIENCE: Patience = Patience {
    lock_waits: LOCK_WAITS_MAX,
    settling: Duration::ZERO,
};

/// How a batch has ended under one start timestamp. Only with a response can it have applied.
pub(super) enum Sent {
    /// It has a commit timestamp or a failure.
    Response(ApplyResponse),
    RolledBack(Ts),
    /// Its start timestamp was a spare, and too old.
    Outdated,
    Locked(LockInfo),
    /// Its keys are in several regions.
    Split,
}

/// How long a batch keeps its start timestamp.
#[derive(Clone, Copy)]
pub(super) struct Patience {
    /// The number of backoffs for locks.
    pub lock_waits: u32,
    /// The time for settling an unknown outcome, even after the deadline.
    pub settling: Duration,
}

impl Core {
    /// Returns `None` if the batch has not applied and needs a transaction.
    pub(super) async fn apply_in_store(
        self: &Arc<Self>,
        call: &mut Call,
        batch: &Batch,
        token: Option<&CommitToken>,
    ) -> Result<Option<Applied>, Error> {
        if !batch.fits_one_request() || self.router.pd.is_tikv() {
            return Ok(None);
        }
        if let Some(token) = token {
            return Box::pin(self.apply_with_token(call, batch, token)).await;
        }
        let (mut request, bounds) = request_of(&self.router.form, batch);
        request.spare_count = self.router.pd.has(gates::STORE_TIMESTAMPS).into();
        let mut may_be_outdated = true;
        while self.region_of(call, &bounds).await?.is_some() {
            let spare = self.spares.take(1, SPARE_AGE_MAX);
            request.is_spare = spare.is_some() && may_be_outdated;
            request.start_ts = match spare {
                Some(ts) => ts.0,
                None => self.router.pd.timestamp_within(call).await?.0,
            };
            match self.decide_batch(call, batch, &request, &bounds, PATIENCE).await {
                Ok(Sent::Response(response)) => return self.applied(batch, response).map(Some),
                Ok(Sent::RolledBack(start_ts)) => call.again(Error::RolledBack { start_ts }).await?,
                Ok(Sent::Outdated) => may_be_outdated = false,
                Ok(Sent::Locked(_) | Sent::Split) => break,
                Err(error) if error.hint() == Hint::RetryTransaction => call.pause(Cause::Stale, 0, error).await?,
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Makes one attempt, with the token's first timestamp, and its key as the primary.
    async fn apply_with_token(
        self: &Arc<Self>,
        call: &Call,
        batch: &Batch,
        token: &CommitToken,
    ) -> Result<Option<Applied>, Error> {
        let (at, mut reordered) = (batch.position_of(token)?, batch.clone());
        reordered.mutations[..=at].rotate_right(1);
        let (mut request, bounds) = request_of(&self.router.form, &reordered);
        request.start_ts = token.start_ts.0;
        if self.router.pd.has(gates::STORE_TIMESTAMPS) {
            (request.is_spare, request.spare_count) = (token.is_spare, TOKEN_TIMESTAMPS);
        }
        match self.decide_batch(call, &reordered, &request, &bounds, PATIENCE).await {
            Ok(Sent::Response(response)) => self.applied(batch, in_order_of(batch, at, response)).map(Some),
            Ok(Sent::Outdated) => Err(Error::refused(
                ErrorCode::BelowSafePoint,
                "the commit token is too old: use a new one",
            )),
            Ok(Sent::RolledBack(_) | Sent::Locked(_) | Sent::Split) | Err(Error::RolledBack { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Settles a token that this request could not claim, and returns the result of the one that has committed with it.
    pub(super) async fn result_of_other_request(
        self: &Arc<Self>,
        call: &mut Call,
        batch: &Batch,
        token: &CommitToken,
    ) -> Result<Applied, Error> {
        runtime::reach("token_already_claimed");
        let start_ts = token.start_ts;
        match self.settle_batch(call, batch, token).await {
            Ok(Some(response)) => self.applied(batch, response),
            Ok(None) => Err(Error::RolledBack { start_ts }),
            Err(cause) => Err(unsettled(cause, token.clone())),
        }
    }

    /// Sends the request of `batch`, and settles a lost response. After any error but [`Error::Undetermined`], it never applies.
    pub(super) async fn decide_batch(
        self: &Arc<Self>,
        call: &Call,
        batch: &Batch,
        request: &ApplyRequest,
        bounds: &[Bytes; 2],
        patience: Patience,
    ) -> Result<Sent, Error> {
        // It remembers only whether a request with this timestamp is unanswered.
        let mut attempts = call.part(&self.router.jitter);
        let sent = self.send_batch(&mut attempts, request, bounds, patience.lock_waits).await;
        if !attempts.is_undetermined() || matches!(sent, Ok(Sent::Response(_) | Sent::RolledBack(_))) {
            return sent;
        }
        let start_ts = Ts(request.start_ts);
        let token = self.token(start_ts, request.mutations[0].key.clone());
        let mut settling = Call::begin(call.left().max(patience.settling), &self.router.jitter);
        match Box::pin(self.settle_batch(&mut settling, batch, &token)).await {
            Ok(Some(response)) => Ok(Sent::Response(response)),
            Ok(None) => sent.or(Err(Error::RolledBack { start_ts })),
            Err(cause) => Err(unsettled(
                sent.err().filter(|_| call.left().is_zero()).unwrap_or(cause),
                token,
            )),
        }
    }

    /// Repeats the request until its response is final, or something prevents that. An unanswered attempt may still apply.
    async fn send_batch(
        self: &Arc<Self>,
        call: &mut Call,
        request: &ApplyRequest,
        bounds: &[Bytes; 2],
        mut lock_waits: u32,
    ) -> Result<Sent, Error> {
        let form = &self.router.form;
        while let Some(region) = self.region_of(call, bounds).await? {
            let (mut attempt, sent_at) = (request.clone(), runtime::now());
            attempt.is_spare &= !call.is_undetermined();
            let Some(mut response) = self.router.one_try(call, &region, attempt).await? else {
                if injected_bugs::on(Bug::UnsettledBatchReleased) && request.min_commit_ts > 0 {
                    return Ok(Sent::RolledBack(Ts(request.start_ts)));
                }
                continue;
            };
            if response.outdated {
                runtime::reach("spare_outdated");
                self.spares.clear();
            }
            if response.spare_ts > 0 && request.spare_count > 0 {
                self.add_spares(Ts(response.spare_ts), request.spare_count, sent_at);
            }
            let lock = match response.error.take().map(|error| KeyFailure::of(*error)) {
                None if response.outdated => return Ok(Sent::Outdated),
                None if response.rolled_back => return Ok(Sent::RolledBack(Ts(request.start_ts))),
                None => return Ok(Sent::Response(response)),
                Some(KeyFailure::Locked(lock)) => *lock,
                Some(failure) => return Err(failure.into_error(Ts(request.start_ts), form)),
            };
            let last = locked(&lock, form);
            let resolved = Box::pin(self.resolve(call, vec![lock], Purpose::Write)).await?;
            match resolved.waiting {
                None => call.again(last).await?,
                Some(lock) if lock_waits == 0 => return Ok(Sent::Locked(lock)),
                Some(_) => {
                    lock_waits -= 1;
                    call.pause(Cause::Locked, 0, last).await?;
                }
            }
        }
        Ok(Sent::Split)
    }

    /// Returns the region that contains both boundaries, if one does.
    async fn region_of(&self, call: &mut Call, [first, last]: &[Bytes; 2]) -> Result<Option<Arc<Region>>, Error> {
        let region = self.router.region(call, first).await?;
        Ok(region.contains(last).then_some(region))
    }

    /// Returns the result of a batch that has applied, or `None` if it never will. An error leaves that unknown to the caller.
    async fn settle_batch(
        self: &Arc<Self>,
        call: &mut Call,
        batch: &Batch,
        token: &CommitToken,
    ) -> Result<Option<ApplyResponse>, Error> {
        runtime::reach("batch_settled");
        let commit_ts = match self.settle_token(call, token).await? {
            Outcome::Committed(commit_ts) => commit_ts,
            Outcome::RolledBack => return Ok(None),
            Outcome::TooOld => return Err(token.too_old()),
        };
        let keys = batch.counter_keys();
        let wire_keys = keys.iter().map(|key| self.router.form.wire((*key).clone())).collect();
        let snapshot = Snapshot::new(self.clone(), commit_ts, call.left());
        let pairs = snapshot.batch_get_wire(call, wire_keys).await?;
        let values: BTreeMap<Bytes, Bytes> = self.router.user_pairs(pairs)?.into_iter().collect();
        let counters: Option<Vec<i64>> = keys.iter().map(|key| decode_counter(values.get(*key)?).ok()).collect();
        let message = || format!("the batch was committed at {commit_ts}, but one of its counters had already expired");
        let counters = counters.ok_or_else(|| Error::refused(ErrorCode::Other, message()))?;
        Ok(Some(ApplyResponse {
            commit_ts: commit_ts.0,
            counters,
            ..Default::default()
        }))
    }

    /// Converts a response that has a commit timestamp or a failure.
    pub(super) fn applied(&self, batch: &Batch, response: ApplyResponse) -> Result<Applied, Error> {
        let protocol = || Error::Protocol {
            address: self.router.pd.leader_url(),
            what: "the response to a batch does not match its checks and mutations".into(),
        };
        let Some(failure) = response.failure else {
            let (commit_ts, counters) = (Ts(response.commit_ts), response.counters);
            let is_valid = commit_ts > Ts(0) && counters.len() == batch.counter_keys().len();
            return is_valid
                .then_some(Applied::Committed { commit_ts, counters })
                .ok_or_else(protocol);
        };
        let (reason, index) = (failure.reason(), failure.index as usize);
        match reason {
            Reason::Check => Ok(check_failed(batch.checks.get(index).ok_or_else(protocol)?, failure)),
            Reason::NotNumeric => Err(counter_error(index, CounterError::NotNumeric)),
            Reason::Overflow => Err(counter_error(index, CounterError::Overflow)),
        }
    }
}

/// Converts the response to a request that had the mutation at `moved` first.
fn in_order_of(batch: &Batch, moved: usize, mut response: ApplyResponse) -> ApplyResponse {
    if let Some(failure) = &mut response.failure
        && failure.reason() != Reason::Check
        && failure.index as usize <= moved
    {
        failure.index = failure.index.checked_sub(1).unwrap_or(moved as u32);
    }
    let overtaken = batch.mutations[..moved]
        .iter()
        .filter(|mutation| mutation.is_counter())
        .count();
    if batch.mutations[moved].is_counter()
        && let Some(counters) = response.counters.get_mut(..=overtaken)
    {
        counters.rotate_left(1);
    }
    response
}

fn check_failed(check: &Check, failure: ApplyFailure) -> Applied {
    Applied::CheckFailed {
        index: failure.index as usize,
        current: failure.current.map(|current| Entry {
            key: check.key.clone(),
            value: current.value,
            commit_ts: Ts(current.commit_ts),
            expires_at: Expiry::from_wire(current.expires_at, current.expires_at_ms).time(),
        }),
    }
}

/// Returns the request without its timestamps, and the lowest and the highest key as region boundaries.
pub(super) fn request_of(form: &KeyForm, batch: &Batch) -> (ApplyRequest, [Bytes; 2]) {
    let request = ApplyRequest {
        checks: batch
            .checks
            .iter()
            .map(|check| wire_check(form.wire(check.key.clone()), &check.condition))
            .collect(),
        mutations: batch.mutations.iter().map(|mutation| wire_mutation(form, mutation)).collect(),
        ..Default::default()
    };
    let keys = batch.keys();
    let bounds = [keys.iter().min(), keys.iter().max()].map(|key| {
        let key: &Bytes = key.expect("the batch has a mutation");
        form.boundary(&form.wire(key.clone()))
    });
    (request, bounds)
}

pub(in crate::txn) fn wire_check(key: Bytes, condition: &Condition) -> ApplyCheck {
    let (kind, value, commit_ts, bound) = match condition {
        Condition::Exists => (apply_check::Kind::Exists, Bytes::new(), 0, 0),
        Condition::Absent => (apply_check::Kind::Absent, Bytes::new(), 0, 0),
        Condition::Value(value) => (apply_check::Kind::Value, value.clone(), 0, 0),
        Condition::CommitTs(commit_ts) => (apply_check::Kind::CommitTs, Bytes::new(), commit_ts.0, 0),
        Condition::AtLeast(bound) => (apply_check::Kind::AtLeast, Bytes::new(), 0, *bound),
        Condition::AtMost(bound) => (apply_check::Kind::AtMost, Bytes::new(), 0, *bound),
    };
    ApplyCheck {
        kind: kind.into(),
        key,
        value,
        commit_ts,
        bound,
    }
}

fn wire_mutation(form: &KeyForm, mutation: &Mutation) -> ApplyMutation {
    let (kind, value, operand) = match &mutation.op {
        Op::Put(value) => (apply_mutation::Kind::Put, value.clone(), 0),
        Op::Delete => (apply_mutation::Kind::Delete, Bytes::new(), 0),
        Op::Counter(CounterOp::Add(operand)) => (apply_mutation::Kind::Add, Bytes::new(), *operand),
        Op::Counter(CounterOp::Min(operand)) => (apply_mutation::Kind::Min, Bytes::new(), *operand),
        Op::Counter(CounterOp::Max(operand)) => (apply_mutation::Kind::Max, Bytes::new(), *operand),
    };
    let (ttl_ms, expires_at, exact_ttl) = mutation.ttl.to_wire();
    ApplyMutation {
        kind: kind.into(),
        key: form.wire(mutation.key.clone()),
        value,
        operand,
        ttl_ms,
        expires_at,
        exact_ttl,
        keep_ttl: mutation.keeps_ttl,
    }
}
