//! Runs a function in a transaction until it commits, at most once.
//!
//! [`Run`] has all decisions, and its caller only calls the function. [`TxnClient::run`] and the clients of other languages are
//! the same short loop around it.
//!
//! An attempt is followed by another one only if it can never commit: it did not start its commit, the commit failed with a
//! definite error, or `outcome` has made its rollback durable.

mod remote;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::{Ts, lease, runtime};
use bytes::Bytes;

pub use self::remote::{RemoteCommit, RemoteRun};
use super::advance::AdvanceLocks;
use super::commit::{Doubt, Failed};
use super::locks::FAIR_KEYS_MAX;
use super::outcome::unsettled;
use super::turns::{Seat, Subjects};
use super::{Outcome, Transaction, TxnClient, TxnOptions};
use crate::call::Call;
use crate::injected_bugs::{self, Bug};
use crate::retry::Cause;
use crate::{Error, Hint};

/// The settings of [`TxnClient::run_with`].
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The settings of each attempt.
    pub txn: TxnOptions,
    /// No attempt starts after this time. The last one can end later, because each of its calls has its own deadline, which is at
    /// most this long too. Default 30 s.
    pub deadline: Duration,
    /// After this many conflicts, optimistic attempts first lock the keys of the previous one, and so queue instead of failing.
    /// If the function hangs, those locks expire a few seconds after `deadline`. Default 3. With [`u32::MAX`], the
    /// run neither locks nor takes turns with the runs that it conflicts with.
    pub lock_after: u32,
}

impl Default for RunOptions {
    fn default() -> RunOptions {
        RunOptions {
            txn: TxnOptions::default(),
            deadline: Duration::from_secs(30),
            lock_after: 3,
        }
    }
}

/// The attempts of one function, for callers that cannot pass it to [`TxnClient::run`].
///
/// ```no_run
/// # async fn example(client: client::TxnClient) -> Result<(), client::Error> {
/// let mut run = client.start_run(client::RunOptions::default());
/// loop {
///     let mut txn = run.begin().await?;
///     match txn.put("key", "value").await {
///         Ok(()) => match run.commit(txn).await? {
///             client::RunStep::Committed(_) => return Ok(()),
///             client::RunStep::Retry => {}
///         },
///         Err(error) => {
///             if !run.abort(txn).await {
///                 return Err(error);
///             }
///         }
///     }
/// }
/// # }
/// ```
pub struct Run {
    /// Has the deadline of each call within an attempt.
    client: TxnClient,
    options: RunOptions,
    /// The deadline and the backoff of the whole run.
    call: Call,
    /// True if no earlier attempt can commit, and there is time for another.
    may_begin: bool,
    conflicts: u32,
    advance: AdvanceLocks,
    /// Absent if the run takes no turns.
    seat: Option<Arc<Seat>>,
}

/// What follows an attempt's commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum RunStep {
    /// The run is complete. There is no commit timestamp if there was nothing to commit.
    Committed(Option<Ts>),
    /// The attempt never commits, and the backoff has passed. Call [`Run::begin`] again.
    Retry,
}

impl TxnClient {
    /// Calls `function` in a transaction, commits it, and returns the function's result. After a conflict or a temporary failure,
    /// it calls the function again in a new transaction. At most one of them commits, so the function's effects on the cluster
    /// happen once. It should have no other effects. Runs that compete for a key, or for the head of a range, take turns.
    ///
    /// The compiler cannot prove that this future is `Send` if `function` captures a reference. In a spawned task, pass an
    /// `async move` closure that owns its captures, or write the loop of [`Run`].
    ///
    /// # Errors
    /// An error of the function rolls the transaction back, and is returned unless one of the transaction's calls had a retryable
    /// error. [`Error::Undetermined`] means that a commit could not be settled, and has a token for [`TxnClient::outcome`]. After
    /// any other error, no attempt commits.
    pub async fn run<T, E: From<Error>>(&self, function: impl AsyncFnMut(&mut Transaction) -> Result<T, E>) -> Result<T, E> {
        Ok(self.run_with(RunOptions::default(), function).await?.0)
    }

    /// Like [`TxnClient::run`], with options. Also returns the commit timestamp, or `None` if there was nothing to commit.
    pub async fn run_with<T, E: From<Error>>(
        &self,
        options: RunOptions,
        mut function: impl AsyncFnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<(T, Option<Ts>), E> {
        let mut run = self.start_run(options);
        loop {
            let mut txn = run.begin().await?;
            match function(&mut txn).await {
                Ok(result) => {
                    if let RunStep::Committed(commit_ts) = run.commit(txn).await? {
                        return Ok((result, commit_ts));
                    }
                }
                Err(error) => {
                    if !run.abort(txn).await {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Starts the deadline of a [`Run`], without contacting the cluster.
    pub fn start_run(&self, mut options: RunOptions) -> Run {
        let deadline = options.txn.deadline.take().unwrap_or(self.deadline).min(options.deadline);
        let takes_turns = !options.txn.pessimistic && options.lock_after != u32::MAX;
        Run {
            client: TxnClient {
                deadline,
                ..self.clone()
            },
            call: Call::begin(options.deadline, &self.core.router.jitter),
            options,
            may_begin: true,
            conflicts: 0,
            advance: AdvanceLocks::default(),
            seat: takes_turns.then(|| Arc::new(Seat::new(self.core.clone()))),
        }
    }
}

impl Run {
    /// Returns the transaction of the next attempt. Pass it to [`Run::commit`] or [`Run::abort`], or drop it to give up.
    ///
    /// # Errors
    /// The run has ended. [`Error::Refused`] means that the previous attempt did not ask for a retry.
    pub async fn begin(&mut self) -> Result<Transaction, Error> {
        if !std::mem::take(&mut self.may_begin) {
            let message = "the run has ended, or its previous attempt may still commit: start a new run";
            return Err(Error::invalid(message));
        }
        if let Some(seat) = &self.seat {
            seat.before_attempt(self.call.left()).await;
        }
        loop {
            self.call.on_try();
            let mut txn = self.client.begin(self.options.txn.clone());
            txn.seat.clone_from(&self.seat);
            if self.conflicts < self.options.lock_after {
                return Ok(txn);
            }
            match Box::pin(self.lock_in_advance(txn)).await {
                Ok(Some(txn)) => return Ok(txn),
                Ok(None) => {}
                Err(error) if error.hint() == Hint::Refused && self.advance.skip_read_keys() => {}
                Err(error) => self.back_off(error).await?,
            }
        }
    }

    /// Commits an attempt whose function has succeeded, and settles the commit if its outcome is unknown. A commit that has started
    /// continues if the future is dropped.
    ///
    /// # Errors
    /// The run has ended. Only after [`Error::Undetermined`] may it be committed.
    pub async fn commit(&mut self, txn: Transaction) -> Result<RunStep, Error> {
        let mut subjects = Subjects::default();
        if let Some(seat) = &self.seat {
            subjects = txn.subjects();
            if !seat.before_commit(&subjects, self.call.left()).await {
                self.may_begin = true;
                return Ok(RunStep::Retry);
            }
        }
        let step = self.commit_attempt(txn, &subjects).await;
        if let Some(seat) = &self.seat
            && !matches!(step, Ok(RunStep::Retry))
        {
            seat.leave().await;
        }
        step
    }

    /// Rolls back an attempt whose function has failed. Returns true, after a backoff, if one of the transaction's calls had a
    /// retryable error and there is time for another attempt. Otherwise the run has ended, and the caller reports the function's
    /// error.
    pub async fn abort(&mut self, txn: Transaction) -> bool {
        let is_retryable = txn.had_retryable_error();
        if let Err(error) = txn.rollback().await {
            tracing::debug!(error = %base::log::chain(&error), "release the locks of a failed attempt, which now expire");
        }
        if let Some(seat) = &self.seat {
            seat.leave().await;
        }
        // The caller reports its own error instead of this one.
        let cause = Error::RolledBack { start_ts: Ts(0) };
        is_retryable && self.retry_after(cause).await.is_ok()
    }

    /// Allows another attempt after one that has failed with `error`, and can never commit.
    pub(super) async fn retry_after(&mut self, error: Error) -> Result<(), Error> {
        self.back_off(error).await?;
        self.may_begin = true;
        Ok(())
    }

    /// Returns `None` if the keys must be chosen again.
    async fn lock_in_advance(&mut self, mut txn: Transaction) -> Result<Option<Transaction>, Error> {
        self.skip_leases().await?;
        let keys = self.advance.keys();
        if keys.is_empty() {
            return Ok(Some(txn));
        }
        runtime::reach("run_locked_in_advance");
        // This selects fair locking, which queues for the locks.
        for key in keys.iter().take(FAIR_KEYS_MAX) {
            self.client.core.contention.record(key, runtime::now());
        }
        txn.lock_in_advance(keys, Some(runtime::now() + self.call.left())).await?;
        // A lease may have been acquired during the wait.
        let has_locked_lease = self.skip_leases().await?;
        Ok((!has_locked_lease).then_some(txn))
    }

    /// Stops locking the leases among the keys that are only read. Returns true if there were any.
    async fn skip_leases(&mut self) -> Result<bool, Error> {
        let keys = BTreeSet::from_iter(self.advance.read_keys().cloned());
        if keys.is_empty() {
            return Ok(false);
        }
        let now = self.client.timestamp().await?;
        let mut pairs = self
            .client
            .snapshot(now)
            .batch_get_wire(&mut self.client.call(), keys)
            .await?;
        pairs.retain(|pair| lease::decode_record(&pair.value).is_some());
        pairs.iter().for_each(|pair| self.advance.skip_lease(pair.key.clone()));
        Ok(!pairs.is_empty())
    }

    async fn commit_attempt(&mut self, txn: Transaction, subjects: &Subjects) -> Result<RunStep, Error> {
        let keys = self.locks_soon().then(|| txn.wire_keys());
        let Failed { mut error, doubt } = match txn.try_commit().await {
            Ok(commit_ts) => return Ok(RunStep::Committed(commit_ts)),
            Err(failed) => failed,
        };
        if let Some(doubt) = doubt {
            match Box::pin(self.settle(&doubt)).await {
                Ok(Outcome::Committed(commit_ts)) => return Ok(RunStep::Committed(Some(commit_ts))),
                Ok(Outcome::RolledBack) => error = doubt.after_rollback(error),
                Ok(Outcome::TooOld) => return Err(unsettled(doubt.token.too_old(), doubt.token)),
                Err(cause) => return Err(unsettled(cause, doubt.token)),
            }
        }
        if error.hint() == Hint::RetryTransaction {
            self.on_conflict(&error, subjects, keys);
        }
        self.retry_after(error).await?;
        Ok(RunStep::Retry)
    }

    /// Returns true if the keys of this attempt matter for locks in advance, which depend on the last two attempts.
    fn locks_soon(&self) -> bool {
        !self.options.txn.pessimistic && self.conflicts.saturating_add(2) >= self.options.lock_after
    }

    fn on_conflict(&mut self, error: &Error, subjects: &Subjects, keys: Option<BTreeSet<Bytes>>) {
        self.conflicts = self.conflicts.saturating_add(1);
        let conflict = match error {
            Error::WriteConflict { key, .. } => Some(self.client.core.router.form.wire(key.clone())),
            _ => None,
        };
        if let Some(seat) = &self.seat {
            seat.on_conflict(subjects, conflict.as_ref());
        }
        if let Some(keys) = keys {
            self.advance
                .on_conflict(keys, conflict, self.conflicts > self.options.lock_after);
        }
    }

    /// Tries until the deadline of the run, and at least once. The commit has usually used up its own deadline.
    async fn settle(&mut self, doubt: &Doubt) -> Result<Outcome, Error> {
        if injected_bugs::on(Bug::UnknownCommitRetried) {
            return Ok(Outcome::RolledBack);
        }
        loop {
            let mut call = self.client.call();
            match self.client.core.settle(&mut call, &doubt.token, &doubt.keys).await {
                Err(error) if error.hint() == Hint::Retry => self.call.pause(Cause::Unreachable, 0, error).await?,
                settled => return settled,
            }
        }
    }

    /// Waits before the next attempt. Fails if `error` is final or the deadline comes first.
    async fn back_off(&mut self, error: Error) -> Result<(), Error> {
        match error.hint() {
            Hint::RetryTransaction => self.call.pause(Cause::Locked, 0, error).await,
            Hint::Retry => self.call.pause(Cause::Unreachable, 0, error).await,
            Hint::Undetermined | Hint::Configuration | Hint::Refused => Err(error),
        }
    }
}
