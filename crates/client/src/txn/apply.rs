//! Conditional batches (RFC 28): checks and mutations that take effect at one timestamp.
//!
//! A batch has three ways to run, with the same meaning ([`base::apply`]). If one region has all its keys, the store evaluates it
//! (`in_store`). If it has a counter, that counter's store evaluates a part, and decides the outcome (`hot_counter`). Otherwise the
//! client evaluates it, in a transaction that locks the mutated keys (`in_transaction`). A batch can depend on earlier reads
//! (`after_reads`). Each way can take its start timestamps from a commit token that the caller already has (`reserved`).

mod after_reads;
mod batch;
mod hot_counter;
mod in_store;
mod in_transaction;
mod reserved;

use base::Ts;
use base::apply::CounterError;

use self::after_reads::EarlierReads;
use self::batch::Batch;
pub use self::batch::{Check, Mutation};
pub(super) use self::in_store::wire_check;
use self::reserved::Starts;
use super::{Entry, Isolation, TxnClient};
use crate::call::Call;
use crate::{CommitToken, Error, ErrorCode, KeyRange};

/// The result of [`TxnClient::apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a check may have failed"]
pub enum Applied {
    /// All checks held, and all mutations are committed.
    Committed {
        /// Without mutations, this is the timestamp at which the checks held.
        commit_ts: Ts,
        /// The new value for each add, min and max, in the order of the mutations.
        counters: Vec<i64>,
    },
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
    /// applies. A counter that is not numeric or would overflow gives [`Error::Refused`] with
    /// [`AbortKind::NotNumeric`](crate::AbortKind::NotNumeric) or [`AbortKind::Overflow`](crate::AbortKind::Overflow).
    pub async fn apply(&self, checks: Vec<Check>, mutations: Vec<Mutation>) -> Result<Applied, Error> {
        self.apply_with(checks, mutations, None, None).await
    }

    /// For Ferrite's HTTP API: like [`TxnClient::apply`], with two additions.
    ///
    /// It fails with [`Error::WriteConflict`] unless the ranges of `reads` hold the same at the commit timestamp as at theirs,
    /// which must be in the past. A failed check takes precedence. Without mutations, the ranges do not matter.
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
        for mutation in &batch.mutations {
            core.check_ttl_support(mutation.ttl)?;
        }
        let earlier = match reads.filter(|(_, ranges)| !ranges.is_empty()) {
            Some((ts, ranges)) => Some(Box::pin(self.repeat_reads(&mut call, &batch, ts, ranges)).await?),
            None => None,
        };
        let in_store = match &earlier {
            Some(earlier) => Box::pin(earlier.apply_in_store(core, &mut call, &batch, token)).await?,
            None => core.apply_in_store(&mut call, &batch, token).await?,
        };
        match in_store {
            Some(applied) => Ok(applied),
            None => Box::pin(self.apply_with_locks(&mut call, &batch, earlier, token)).await,
        }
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
        Box::pin(client.apply_in_transaction(batch, call.left(), earlier, starts)).await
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
