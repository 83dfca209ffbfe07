//! Serves `KvApply`: converts an atomic batch to a command, runs it, and converts its verdict.

use std::sync::Arc;

use base::Ts;
use base::apply::{Condition, CounterError, CounterOp};
use base::expiry::Ttl;
use limits::ResponseQuota;
use proto::kvrpcpb::apply_failure::Reason;
use proto::kvrpcpb::{
    ApplyCheck, ApplyFailure, ApplyMutation, ApplyRequest, ApplyResponse, ApplyValue, apply_check, apply_mutation,
};
use txn::apply::{Apply, Batch, Check, Current, Update, UpdateOp, Verdict};
use txn::{Command, Error as TxnError, Output};

use super::keys::Keys;
use super::{Error, Result, Txn, read, wire};
use crate::call::Call;
use crate::{budget, throttle};

impl Txn {
    /// Runs an atomic batch on the call's region. It waits briefly for a commit in progress on one of its keys.
    pub async fn apply(&self, call: &Call, request: ApplyRequest) -> Result<ApplyResponse> {
        let (start_ts, is_spare) = (Ts(request.start_ts), request.is_spare);
        let apply = Apply::new(batch_of(request, self.keys(call)?)?)?;
        let command = Arc::new(Command::Apply(apply));
        self.check_issued(start_ts).await?;
        if let Some(targets) = self.closed_keys(call, &command) {
            Box::pin(self.check_fences(call, targets)).await.map_err(read::region)?;
        }
        let cost = || throttle::command_cost(&command);
        self.throttle.admit(call, cost).await.map_err(read::region)?;
        // Only a failure can exceed the budget. It is recorded by then, so the second run is a duplicate with the same verdict.
        let ended = budget::run(call.deadline, |quota| self.run_batch(call, &command, quota)).await;
        match ended.and_then(|(verdict, spare)| response_of(verdict, spare, start_ts)) {
            Err(Error::Txn(TxnError::BelowSafePoint { .. } | TxnError::BrokenHistory { .. })) if is_spare => {
                response_of(Verdict::Outdated, None, start_ts)
            }
            response => response,
        }
    }

    /// Returns the verdict and the spare timestamp.
    async fn run_batch(
        &self,
        call: &Call,
        command: &Arc<Command>,
        quota: fn() -> ResponseQuota,
    ) -> Result<(Verdict, Option<Ts>)> {
        let mut watch = (self.shell.contention).watch(call, command.keys().next().expect("a batch has a key"));
        loop {
            let locked = match self.submit(call.ctx.clone(), command.clone(), call.deadline).await {
                Ok(Output::Applied { verdict, spare }) => return Ok((admit(verdict, quota)?, spare)),
                Ok(other) => unreachable!("output of another command: {other:?}"),
                Err(TxnError::Locked(locked)) => locked,
                Err(error) => return Err(error.into()),
            };
            // A batch holds no lock while it waits, so these waits form no cycle.
            let next = Box::pin(watch.wait(&locked)).await;
            watch = next.ok_or(TxnError::Locked(locked))?;
        }
    }
}

/// Fails unless the response budget has capacity for the value that a failure returns.
fn admit(verdict: Verdict, quota: fn() -> ResponseQuota) -> Result<Verdict> {
    if let Verdict::Failed {
        current: Some(current), ..
    } = &verdict
    {
        quota().take(current.value.len())?;
    }
    Ok(verdict)
}

fn invalid(reason: &'static str) -> Error {
    Error::Txn(TxnError::Invalid { reason })
}

fn batch_of(request: ApplyRequest, keys: Keys) -> Result<Batch> {
    let checks = request.checks.into_iter().map(|check| check_of(check, keys));
    let updates = request.mutations.into_iter().map(|mutation| update_of(mutation, keys));
    let commit_ts_max = if request.max_commit_ts == 0 {
        Ts::MAX
    } else {
        Ts(request.max_commit_ts)
    };
    Ok(Batch {
        start_ts: Ts(request.start_ts),
        checks: checks.collect::<Result<_>>()?,
        updates: updates.collect::<Result<_>>()?,
        txn_source: request.context.map_or(0, |context| context.txn_source),
        commit_ts_range: Ts(request.min_commit_ts)..=commit_ts_max,
        is_spare: request.is_spare,
        spare_count: request.spare_count,
    })
}

pub(super) fn check_of(check: ApplyCheck, keys: Keys) -> Result<Check> {
    use apply_check::Kind;
    let condition = match Kind::try_from(check.kind) {
        Ok(Kind::Exists) => Condition::Exists,
        Ok(Kind::Absent) => Condition::Absent,
        Ok(Kind::Value) => Condition::Value(check.value),
        Ok(Kind::CommitTs) => Condition::CommitTs(Ts(check.commit_ts)),
        Ok(Kind::AtLeast) => Condition::AtLeast(check.bound),
        Ok(Kind::AtMost) => Condition::AtMost(check.bound),
        Err(_) => return Err(invalid("unknown kind of check in an atomic batch")),
    };
    let key = keys.key(&check.key)?;
    Ok(Check { key, condition })
}

fn update_of(mutation: ApplyMutation, keys: Keys) -> Result<Update> {
    use apply_mutation::Kind;
    let ttl = wire::ttl_of(mutation.ttl_ms, mutation.expires_at, mutation.exact_ttl)?;
    let keeps_ttl = mutation.keep_ttl;
    let op = match Kind::try_from(mutation.kind) {
        Ok(Kind::Put) => UpdateOp::Put(mutation.value),
        Ok(Kind::Delete) if ttl == Ttl::Never && !keeps_ttl => UpdateOp::Delete,
        Ok(Kind::Delete) => return Err(invalid("a delete cannot have a TTL")),
        Ok(Kind::Add) => UpdateOp::Counter(CounterOp::Add(mutation.operand)),
        Ok(Kind::Min) => UpdateOp::Counter(CounterOp::Min(mutation.operand)),
        Ok(Kind::Max) => UpdateOp::Counter(CounterOp::Max(mutation.operand)),
        Err(_) => return Err(invalid("unknown kind of mutation in an atomic batch")),
    };
    let key = keys.key(&mutation.key)?;
    Ok(Update { key, op, ttl, keeps_ttl })
}

fn response_of(verdict: Verdict, spare: Option<Ts>, start_ts: Ts) -> Result<ApplyResponse> {
    let mut response = ApplyResponse {
        spare_ts: spare.map_or(0, |ts| ts.0),
        ..ApplyResponse::default()
    };
    match verdict {
        Verdict::Committed { commit_ts, counters } => (response.commit_ts, response.counters) = (commit_ts.0, counters),
        Verdict::Failed { index, error, current } => response.failure = Some(failure_of(index, error, current)),
        Verdict::RolledBack => response.rolled_back = true,
        Verdict::Outdated => response.outdated = true,
        Verdict::Unknown { cause, at } => return Err(TxnError::BrokenHistory { ts: start_ts, cause, at }.into()),
    }
    Ok(response)
}

fn failure_of(index: usize, error: Option<CounterError>, current: Option<Current>) -> ApplyFailure {
    let reason = match error {
        None => Reason::Check,
        Some(CounterError::NotNumeric) => Reason::NotNumeric,
        Some(CounterError::Overflow) => Reason::Overflow,
    };
    ApplyFailure {
        reason: reason.into(),
        index: index as u32,
        current: current.map(|current| ApplyValue {
            value: current.value,
            commit_ts: current.commit_ts.0,
            expires_at: current.expires_at.seconds(),
            expires_at_ms: current.expires_at.to_wire().1,
        }),
    }
}
