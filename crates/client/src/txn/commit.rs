//! Commits a transaction with two-phase commit (2PC), async commit or one-phase commit (1PC).
//!
//! **Problem.** A transaction's keys span regions, and the client can crash between any two requests. There is no coordinator
//! log, so any other client must be able to determine the outcome from the stores alone.
//!
//! **Rule.** The client first prewrites (locks) every key. Each lock names the primary key. Each protocol has one commit point:
//!
//! | Protocol | Commit point | Commit timestamp |
//! |---|---|---|
//! | 2PC | The primary's commit record is written | From PD, after all prewrites |
//! | Async commit | The last prewrite succeeds | The highest `min_commit_ts` of all locks |
//! | 1PC | The only prewrite succeeds, and writes commit records | Chosen by the store |
//! | One step | The same, after the store has validated the reads | From PD, by the store |
//!
//! A store may decline the last three, and the client then falls back ([`Plan::next`]). The remaining locks are committed in
//! the background. After a failure, the client rolls back only if the commit point was certainly not reached. Otherwise it
//! returns [`Error::Undetermined`] and leaves the locks to `outcome` or `resolve`.
//!
//! **Why it is safe.** In 2PC, a commit and a rollback both need the primary's lock, so only one succeeds. In async commit, the
//! primary's lock lists all secondaries. A resolver that finds them all locked computes the same commit timestamp. If a key is
//! neither locked nor committed, the resolver writes a rollback record there, so a late prewrite fails. A store sets
//! `min_commit_ts` above every read that it has served, so the commit changes no earlier snapshot.
//!
//! **Example.** An async commit with `start_ts` 10 prewrites `a` and `z`. The stores return `min_commit_ts` 14 and 17, and the
//! client reports a commit at 17 and crashes. A reader finds the expired lock on `z`, reads the key list from `a`, sees both
//! locks, and commits both at 17. If the prewrite of `z` had been lost, a reader of `a` would roll both back.

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::{self, LockInfo};

use super::Core;
use super::background::CLEAN_UP;
use super::heartbeat::{CommitHeartbeat, LockTtl};
use super::key_error::{KeyFailure, check, locked, yielded};
use super::plan::{Next, Plan, Step};
use super::resolve::Purpose;
use super::txn_status::TxnOutcome;
use super::validate::Validated;
use crate::call::Call;
use crate::error::CommitToken;
use crate::injected_bugs::{self, Bug};
use crate::retry::Cause;
use crate::route::{PART_BYTES_MAX, PART_ITEMS_MAX};
use crate::{Error, ErrorCode};

/// A validated commit that was pushed this often makes readers wait, so that they cannot starve it.
const PUSHES_MAX: u32 = 2;
/// Readers wait only for a few seconds. The commit fails after this many validations that took longer.
const STOPS_MAX: u32 = 3;

/// What a prewrite has learned besides its result.
#[derive(Default)]
struct Findings {
    /// The lock to which the transaction has yielded.
    winner: Option<LockInfo>,
    /// The last timestamp at which all values that the transaction relies on are alive, and the key that expires first.
    expiry: Option<(Ts, Bytes)>,
    /// The store has rejected the only request of an optimistic one-step commit, so there is nothing to roll back.
    has_no_locks: bool,
}

/// The failure of a commit.
pub(crate) struct Failed {
    pub error: Error,
    /// Set if a request that could commit got no response. That can precede a definite error, which is wrong if a break in
    /// history has erased the commit in between.
    pub doubt: Option<Box<Doubt>>,
}

/// A transaction that may be committed.
pub(crate) struct Doubt {
    pub token: CommitToken,
    /// The keys that it may have locked.
    pub keys: Vec<Bytes>,
}

impl From<Error> for Failed {
    fn from(error: Error) -> Failed {
        Failed { error, doubt: None }
    }
}

impl Failed {
    pub fn into_error(self) -> Error {
        match self.doubt {
            Some(doubt) => self.error.with_token(doubt.token),
            None => self.error,
        }
    }
}

impl Doubt {
    /// Returns what the commit's `error` means now that the transaction is rolled back.
    pub fn after_rollback(&self, error: Error) -> Error {
        let start_ts = self.token.start_ts();
        match error {
            Error::Undetermined { .. } => Error::RolledBack { start_ts },
            definite => definite,
        }
    }
}

/// Executes `plan` and returns the commit timestamp. After an error other than [`Error::Undetermined`], the transaction never
/// commits.
pub(crate) async fn commit(core: Arc<Core>, plan: Plan, begun: MonoTime, mut call: Call) -> Result<Ts, Failed> {
    plan.assert_invariants();
    let (heartbeat, ttl) = (CommitHeartbeat::new(), LockTtl::new(begun, plan.parts()));
    let mut findings = Findings::default();
    let decide = async {
        match core.prewrite(&plan, ttl, &heartbeat, &mut findings, &mut call).await {
            Ok(Next::CommitPrimary) => {
                // A lost one-step commit may have succeeded before a split. Its own writes can then fail the validation.
                let is_in_doubt = plan.is_one_step() && call.is_undetermined();
                let committed = Box::pin(core.commit_primary(&plan, findings.expiry.take(), &mut call)).await;
                committed.map_err(|error| if is_in_doubt { call.failed(error) } else { error })
            }
            Ok(Next::Committed(ts)) => Ok((ts, plan.keys().cloned().collect())),
            Ok(Next::Done(ts)) => {
                if plan.is_one_step() {
                    runtime::reach("committed_in_one_step");
                }
                Ok((ts, Vec::new()))
            }
            Err(error) => Err(error),
        }
    };
    let decided = tokio::select! {
        biased;
        decided = decide => decided,
        never = heartbeat.beat(&core, &plan.primary, plan.start_ts, ttl) => match never {},
    };
    match decided {
        Ok((commit_ts, rest)) => {
            core.commit_later(plan.start_ts, &plan.primary, commit_ts, rest, call.left())
                .await;
            Ok(commit_ts)
        }
        Err(error) => {
            let error = match error {
                // A store never returns these errors for a committed transaction.
                Error::WriteConflict { .. } | Error::AlreadyExists { .. } | Error::RolledBack { .. } => error,
                error => call.failed(error),
            };
            let is_undetermined = matches!(error, Error::Undetermined { .. });
            let keys: Vec<Bytes> = plan.keys().cloned().collect();
            let doubt = (is_undetermined || call.is_undetermined()).then(|| {
                let (token, keys) = (core.token(plan.start_ts, plan.primary.clone()), keys.clone());
                Box::new(Doubt { token, keys })
            });
            if !is_undetermined && !findings.has_no_locks {
                Box::pin(core.roll_back_later(plan.start_ts, keys, call.left())).await;
            }
            // An immediate retry of the transaction would hit the same lock.
            if let Some(winner) = findings.winner {
                Box::pin(core.await_lock(&mut call, winner)).await;
            }
            Err(Failed { error, doubt })
        }
    }
}

impl Core {
    /// Prewrites all keys, and retries those that were blocked by other transactions' locks.
    ///
    /// Stores do not detect deadlocks between prewrites, so a cycle would last until a lock expires. An optimistic transaction
    /// that holds locks therefore waits only for younger optimistic ones (wait-die: Rosenkrantz, Stearns and Lewis, TODS 1978).
    /// It aborts if it meets an older one, or a pessimistic one, which may wait, and stores that lock in `findings`. This costs
    /// little, because the other transaction's commit would conflict anyway. Other clients may not follow this rule, so heartbeats
    /// pause during a wait, which lets the locks expire.
    async fn prewrite(
        self: &Arc<Self>,
        plan: &Plan,
        ttl: LockTtl,
        heartbeat: &CommitHeartbeat,
        findings: &mut Findings,
        call: &mut Call,
    ) -> Result<Next, Error> {
        let (mut unlocked, mut later) = plan.order();
        let mut responses = Vec::new();
        let mut prewritten = 0;
        loop {
            let make = |steps: &[Step]| plan.prewrite(steps, ttl.ttl_ms());
            let parts = self
                .router
                .many(call, unlocked, |step| (&step.mutation.key, step.bytes()), make)
                .await?;
            let (mut again, mut locks) = (Vec::new(), Vec::new());
            for (steps, mut response) in parts {
                if response.errors.is_empty() {
                    prewritten += steps.len();
                    if response.ferrite_commit_ts_limit > 0 {
                        let expiry = (Ts(response.ferrite_commit_ts_limit), response.ferrite_expiring_key.clone());
                        findings.expiry = findings.expiry.take().into_iter().chain([expiry]).min();
                    }
                    responses.push(response);
                    continue;
                }
                for error in response.errors.drain(..) {
                    match KeyFailure::of(error) {
                        KeyFailure::Locked(lock) => locks.push(*lock),
                        failure => {
                            findings.has_no_locks =
                                plan.is_one_step() && !plan.for_update_ts.is_some() && steps.len() == plan.steps.len();
                            return self.on_key_failure(plan, call, failure);
                        }
                    }
                }
                again.extend(steps);
            }
            if again.is_empty() {
                heartbeat.set(true);
                if later.is_empty() {
                    assert_eq!(prewritten, plan.steps.len(), "every key must be prewritten before the commit");
                    return Ok(plan.next(&responses));
                }
                unlocked = std::mem::take(&mut later);
                continue;
            }
            let last = locked(&locks[0], &self.router.form);
            match Box::pin(self.resolve(call, locks, Purpose::Write)).await?.waiting {
                Some(lock) if plan.must_yield_to(&lock, !responses.is_empty()) && !call.is_undetermined() => {
                    return Err(yielded(plan.start_ts, findings.winner.insert(lock)));
                }
                Some(lock) => {
                    heartbeat.set(false);
                    call.pause(Cause::Locked, 0, locked(&lock, &self.router.form)).await?
                }
                None => call.again(last).await?,
            }
            unlocked = again;
        }
    }

    /// Prewrites a plan that lacks its primary key. Returns the last timestamp at which it may commit.
    pub(super) async fn prewrite_secondaries(
        self: &Arc<Self>,
        plan: &Plan,
        begun: MonoTime,
        call: &mut Call,
    ) -> Result<Ts, Error> {
        let (ttl, mut findings) = (LockTtl::new(begun, plan.parts()), Findings::default());
        self.prewrite(plan, ttl, &CommitHeartbeat::new(), &mut findings, call).await?;
        Ok(findings.expiry.map_or(Ts::MAX, |(limit, _)| limit).min(plan.commit_ts_limit))
    }

    /// Waits until a lock is released or the deadline passes. The caller no longer needs its own locks.
    async fn await_lock(&self, call: &mut Call, lock: LockInfo) {
        let last = || locked(&lock, &self.router.form);
        loop {
            match self.resolve(call, vec![lock.clone()], Purpose::Write).await {
                Ok(resolved) if resolved.waiting.is_none() => return,
                Ok(_) | Err(_) => {}
            }
            if call.pause(Cause::Locked, 0, last()).await.is_err() {
                return;
            }
        }
    }

    /// Handles a permanent prewrite error. The transaction fails, unless the error shows that it is already committed.
    fn on_key_failure(&self, plan: &Plan, call: &Call, failure: KeyFailure) -> Result<Next, Error> {
        if let KeyFailure::Conflict(conflict) = &failure
            && conflict.conflict_ts == plan.start_ts.0
            && conflict.conflict_commit_ts > plan.start_ts.0
        {
            return Ok(Next::Done(Ts(conflict.conflict_commit_ts)));
        }
        let error = failure.into_error(plan.start_ts, &self.router.form);
        // A 1PC attempt whose response was lost may have committed, and caused this error in the retry.
        if plan.one_phase && call.is_undetermined() {
            Err(call.deadline_error(Some(error)))
        } else {
            Err(error)
        }
    }

    /// Commits the primary together with the keys in its region. Returns the commit timestamp and the remaining keys.
    async fn commit_primary(
        self: &Arc<Self>,
        plan: &Plan,
        expiry: Option<(Ts, Bytes)>,
        call: &mut Call,
    ) -> Result<(Ts, Vec<Bytes>), Error> {
        if plan.keys().next().is_none() {
            return Ok((plan.commit_ts_min, Vec::new()));
        }
        let (mut pushes, mut validated) = (0, Validated::default());
        let mut commit_ts = self
            .take_commit_ts(plan, expiry.as_ref(), pushes, &mut validated, call)
            .await?;
        let boundary = self.router.form.boundary(&plan.primary);
        loop {
            let region = self.router.region(call, &boundary).await?;
            let is_near = |key: &Bytes| *key == plan.primary || region.contains(&self.router.form.boundary(key));
            let (mut near, mut rest): (Vec<_>, Vec<_>) = plan.keys().cloned().partition(is_near);
            rest.extend(split_off_excess(&mut near, &plan.primary));
            assert!(
                near.contains(&plan.primary),
                "the first commit request must contain the primary"
            );
            let request = kvrpcpb::CommitRequest {
                start_version: plan.start_ts.0,
                keys: near,
                commit_version: commit_ts.0,
                commit_role: kvrpcpb::CommitRole::Primary.into(),
                primary_key: plan.primary.clone(),
                ..Default::default()
            };
            let Some(response) = self.router.one_try(call, &region, request).await? else {
                continue;
            };
            match check(response.error) {
                // The timestamp differs if an earlier 1PC attempt committed and its response was lost.
                Ok(()) if response.commit_version != 0 => return Ok((Ts(response.commit_version), rest)),
                Ok(()) => return Ok((commit_ts, rest)),
                // A reader has pushed `min_commit_ts` forward.
                Err(KeyFailure::CommitTsExpired) => {
                    pushes += 1;
                    commit_ts = self
                        .take_commit_ts(plan, expiry.as_ref(), pushes, &mut validated, call)
                        .await?;
                }
                Err(failure) => return Err(failure.into_error(plan.start_ts, &self.router.form)),
            }
        }
    }

    /// Returns a new timestamp, if the prewritten transaction may commit at it.
    async fn take_commit_ts(
        self: &Arc<Self>,
        plan: &Plan,
        expiry: Option<&(Ts, Bytes)>,
        pushes: u32,
        validated: &mut Validated,
        call: &mut Call,
    ) -> Result<Ts, Error> {
        let is_skipped = plan.validation.is_empty() || (pushes > 0 && injected_bugs::on(Bug::PushedCommitNotValidated));
        if !is_skipped && pushes >= PUSHES_MAX + STOPS_MAX {
            let text = "validating its reads takes longer than the readers of its writes can wait: read less, or from a snapshot";
            return Err(Error::aborted(plan.start_ts, ErrorCode::Conflict, text));
        }
        if !is_skipped && pushes >= PUSHES_MAX {
            Box::pin(self.stop_pushes(call, &plan.primary, plan.start_ts)).await?;
        }
        let commit_ts = self.router.pd.timestamp_within(call).await?;
        if commit_ts > plan.commit_ts_limit {
            return Err(Error::Aborted {
                start_ts: plan.start_ts,
                code: ErrorCode::Other,
                message: format!("commit timestamp {commit_ts} is above the limit {}", plan.commit_ts_limit),
            });
        }
        if let Some((limit, key)) = expiry
            && commit_ts > *limit
        {
            runtime::reach("commit_missed_expiry");
            return Err(self.stale_read(plan.start_ts, key, commit_ts));
        }
        if !is_skipped {
            Box::pin(self.validate_after(call, &plan.validation, validated, plan.start_ts, commit_ts)).await?;
            if plan.validation.is_paged() {
                call.renew();
            }
        }
        Ok(commit_ts)
    }

    /// Commits the remaining keys of a committed transaction in the background.
    pub(super) async fn commit_later(
        self: &Arc<Self>,
        start_ts: Ts,
        primary: &[u8],
        commit_ts: Ts,
        keys: Vec<Bytes>,
        timeout: Duration,
    ) {
        if keys.is_empty() {
            return;
        }
        // This client's next transaction can then resolve the locks without waiting for the background.
        self.statuses.put(start_ts.0, primary, TxnOutcome::Committed(commit_ts));
        if self.enqueue_secondary_commit(start_ts, commit_ts, &keys) {
            return;
        }
        let core = self.clone();
        let work = async move {
            let make = |keys: &[Bytes]| kvrpcpb::CommitRequest {
                start_version: start_ts.0,
                keys: keys.to_vec(),
                commit_version: commit_ts.0,
                commit_role: kvrpcpb::CommitRole::Secondary.into(),
                ..Default::default()
            };
            let mut call = Call::begin(CLEAN_UP, &core.router.jitter);
            match core.router.many(&mut call, keys, |key| (key, key.len()), make).await {
                Ok(responses) => {
                    for failure in responses.into_iter().filter_map(|(_, response)| check(response.error).err()) {
                        tracing::error!(%start_ts, %commit_ts, ?failure, "commit a key of a committed transaction");
                    }
                }
                Err(error) => tracing::debug!(%start_ts, error = %base::log::chain(&error), "commit in the background"),
            }
        };
        self.background.run(Box::pin(work), timeout).await;
    }

    /// Rolls back the keys of a transaction that can no longer commit, in the background.
    pub(super) async fn roll_back_later(self: &Arc<Self>, start_ts: Ts, keys: Vec<Bytes>, timeout: Duration) {
        let core = self.clone();
        let work = async move {
            let make = |keys: &[Bytes]| kvrpcpb::BatchRollbackRequest {
                start_version: start_ts.0,
                keys: keys.to_vec(),
                ..Default::default()
            };
            let mut call = Call::begin(CLEAN_UP, &core.router.jitter);
            match core.router.many(&mut call, keys, |key| (key, key.len()), make).await {
                Ok(responses) => {
                    for failure in responses.into_iter().filter_map(|(_, response)| check(response.error).err()) {
                        tracing::warn!(%start_ts, ?failure, "roll back a failed transaction");
                    }
                }
                Err(error) => {
                    tracing::debug!(%start_ts, error = %base::log::chain(&error), "roll back in the background")
                }
            }
        };
        self.background.run(Box::pin(work), timeout).await;
    }
}

/// Truncates `near` to the size of one request, keeps the primary in it, and returns the excess.
fn split_off_excess(near: &mut Vec<Bytes>, primary: &Bytes) -> Vec<Bytes> {
    let mut bytes = 0;
    let fits = near.iter().take_while(|key| {
        bytes += key.len();
        bytes <= PART_BYTES_MAX
    });
    let fits = fits.count().min(PART_ITEMS_MAX);
    if fits >= near.len() {
        return Vec::new();
    }
    let at = near
        .iter()
        .position(|key| key == primary)
        .expect("the primary is in its own region");
    near.swap(0, at);
    near.split_off(fits.max(1))
}
