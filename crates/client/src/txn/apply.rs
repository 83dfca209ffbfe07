//! Conditional batches (RFC 28): checks and mutations that take effect at one timestamp.
//!
//! A batch has three ways to run, with the same meaning ([`base::apply`]). If one region has all its keys, the store evaluates it
//! (`in_store`). If it has a counter, that counter's store evaluates a part, and decides the outcome (`hot_counter`). Otherwise the
//! client evaluates it, in a transaction that locks the mutated keys (`in_transaction`). A batch can depend on earlier reads
//! (`after_reads`). Each way can take its start timestamps from a commit token that the caller already has (`reserved`).
//! `in_store` otherwise takes one of the `spares`.

mod after_reads;
mod batch;
mod hold;
mod hot_counter;
mod in_store;
mod in_transaction;
mod reserved;
mod spares;

use base::Ts;
use base::apply::CounterError;

use self::after_reads::{EarlierReads, with_overwritten_keys};
use self::batch::Batch;
pub use self::batch::{Check, Mutation};
pub(super) use self::hold::Hold;
pub(super) use self::in_store::wire_check;
use self::in_transaction::Attempts;
use self::reserved::Starts;
pub(super) use self::spares::Spares;
use super::TxnClient;
use super::lease::is_guard;
use crate::call::Call;
use crate::{CommitToken, Entry, Error, ErrorCode, Isolation, KeyRange};

/// The result of [`TxnClient::apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Without mutations, this is the timestamp at which the checks held.
    pub commit_ts: Ts,
    /// The new value for each add, min and max, in the order of the mutations.
    pub counters: Vec<i64>,
}

/// The result of [`TxnClient::try_apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a check may have failed"]
pub enum Applied {
    /// All checks held, and all mutations are committed; see [`Committed`].
    Committed { commit_ts: Ts, counters: Vec<i64> },
    /// Nothing was changed, and the batch never applies.
    CheckFailed {
        /// The position of the first check that failed.
        index: usize,
        /// What its key held instead, or `None` if it was absent.
        current: Option<Entry>,
    },
}

impl TxnClient {
    /// Commits all `mutations` if all `checks` hold, atomically and at most once. The checks see the state before the mutations.
    /// A key can have several checks, and one mutation.
    ///
    /// Concurrent batches do not conflict. If one region has all keys, this takes one request to a store, which serves all
    /// batches that wait for a key with one write. Otherwise it is a transaction, whose last attempt may end after the deadline,
    /// as in [`TxnClient::write`]. That does not lock the first counter, so list the busiest one first.
    ///
    /// # Errors
    /// After [`Error::Undetermined`], pass [`Error::token`] to [`TxnClient::outcome`]. After any other error, the batch never
    /// applies. A failed check gives [`Error::CheckFailed`], or [`ErrorCode::GuardFailed`] if it is the guard of a lock. A counter
    /// can give [`ErrorCode::NotNumeric`] or [`ErrorCode::Overflow`].
    pub async fn apply(&self, checks: Vec<Check>, mutations: Vec<Mutation>) -> Result<Committed, Error> {
        let guards = Vec::from_iter((0..checks.len()).filter(|index| is_guard(&checks[*index])));
        match self.try_apply(checks, mutations).await? {
            Applied::Committed { commit_ts, counters } => Ok(Committed { commit_ts, counters }),
            Applied::CheckFailed { index, .. } if guards.contains(&index) => {
                let message = format!("the lock that check {index} guards is not held, so nothing was written");
                Err(Error::refused(ErrorCode::GuardFailed, message))
            }
            Applied::CheckFailed { index, current } => Err(Error::CheckFailed { index, current }),
        }
    }

    /// Like [`TxnClient::apply`], but a failed check is a result.
    pub async fn try_apply(&self, checks: Vec<Check>, mutations: Vec<Mutation>) -> Result<Applied, Error> {
        self.apply_with(checks, mutations, None, None).await
    }

    /// For Ferrite's HTTP API: like [`TxnClient::try_apply`], with two additions.
    ///
    /// It fails with [`Error::WriteConflict`] unless the ranges of `reads` hold the same at the commit timestamp as at theirs,
    /// which must be in the past. Mutated keys count as read, except for counters. A failed check takes precedence. Without mutations, the ranges do not matter.
    ///
    /// At most one call commits with a `token` from [`TxnClient::reserve_token`], and [`TxnClient::outcome`] settles all of them.
    #[doc(hidden)]
    pub async fn apply_with(
        &self,
        checks: Vec<Check>,
        mutations: Vec<Mutation>,
        reads: Option<(Ts, Vec<KeyRange>)>,
        token: Option<&CommitToken>,
    ) -> Result<Applied, Error> {
        let (core, mut call) = (&self.core, self.call());
        let batch = Batch::new(checks, mutations)?;
        if let Some(token) = token {
            core.check_token(token)?;
            batch.position_of(token)?;
        }
        if batch.mutations.is_empty() {
            return Box::pin(self.check_only(&mut call, &batch)).await;
        }
        let earlier = self.prepare(&mut call, &batch, reads).await?;
        let in_store = match &earlier {
            Some(earlier) => Box::pin(earlier.apply_in_store(core, &mut call, &batch, token)).await?,
            None => core.apply_in_store(&mut call, &batch, token).await?,
        };
        match in_store {
            Some(applied) => Ok(applied),
            None => Box::pin(self.apply_with_locks(&mut call, &batch, earlier, token)).await,
        }
    }

    /// Checks that the cluster supports a batch, and finds out what its caller has read.
    async fn prepare(
        &self,
        call: &mut Call,
        batch: &Batch,
        reads: Option<(Ts, Vec<KeyRange>)>,
    ) -> Result<Option<EarlierReads>, Error> {
        for mutation in &batch.mutations {
            self.core.check_ttl_support(mutation.ttl)?;
        }
        let Some((ts, ranges)) = reads else { return Ok(None) };
        let ranges = with_overwritten_keys(ranges, batch);
        if ranges.is_empty() {
            return Ok(None);
        }
        Box::pin(self.repeat_reads(call, batch, ts, ranges)).await.map(Some)
    }

    /// Runs a batch that no single request has applied.
    async fn apply_with_locks(
        &self,
        call: &mut Call,
        batch: &Batch,
        earlier: Option<EarlierReads>,
        token: Option<&CommitToken>,
    ) -> Result<Applied, Error> {
        let (core, client) = (&self.core, self.with_isolation(Isolation::Snapshot));
        let mut starts = match token {
            None => Starts::FromPd,
            Some(token) => match core.claim(call, token).await? {
                Some(claimed) => claimed,
                None => return core.result_of_other_request(call, batch, token).await,
            },
        };
        let has_counter = earlier.is_none() && batch.fits_one_request() && !batch.counter_keys().is_empty();
        if has_counter
            && !core.router.pd.is_tikv()
            && let Some(applied) = Box::pin(client.apply_with_hot_counter(call, batch, &mut starts)).await?
        {
            return Ok(applied);
        }
        Box::pin(client.apply_in_transaction(batch, call.left(), earlier, Attempts::New(starts))).await
    }
}

/// Reports that the mutation at `index` cannot be combined with its key's value.
fn counter_error(index: usize, error: CounterError) -> Error {
    let (code, what) = match error {
        CounterError::NotNumeric => (ErrorCode::NotNumeric, "met a value that is not a counter"),
        CounterError::Overflow => (ErrorCode::Overflow, "would overflow its counter"),
    };
    Error::refused(code, format!("mutation {index} {what}: {error}"))
}
