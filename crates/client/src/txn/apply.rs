//! Conditional batches (RFC 28): checks and mutations that take effect at one timestamp.
//!
//! A batch has two ways to run, with the same meaning ([`base::apply`]). If one region has all its keys, the store evaluates it
//! (`in_store`). Otherwise the client does, in a transaction that locks all its keys (`in_transaction`).

mod batch;
mod in_store;
mod in_transaction;

use base::apply::CounterError;
use base::{ClusterLevel, Ts};

use self::batch::Batch;
pub use self::batch::{Check, Mutation};
use super::{Entry, TxnClient};
use crate::Error;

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
    /// batches that wait for a key with one write. Otherwise it is a pessimistic transaction, whose last attempt may end after
    /// the deadline, as in [`TxnClient::write`].
    ///
    /// # Errors
    /// After [`Error::Undetermined`], pass [`Error::token`] to [`TxnClient::outcome`]. After any other error, the batch never
    /// applies. A counter that is not numeric or would overflow gives [`Error::Refused`] with
    /// [`AbortKind::NotNumeric`](crate::AbortKind::NotNumeric) or [`AbortKind::Overflow`](crate::AbortKind::Overflow).
    pub async fn apply(&self, checks: Vec<Check>, mutations: Vec<Mutation>) -> Result<Applied, Error> {
        let (core, mut call) = (&self.core, self.call());
        let batch = Batch::new(checks, mutations)?;
        if batch.mutations.is_empty() {
            return Box::pin(self.check_only(&mut call, &batch)).await;
        }
        if batch.has_ttl() {
            core.require_ttl(&mut call).await?;
        }
        if batch.fits_one_request()
            && core.level(&mut call, ClusterLevel::V0_4).await? >= ClusterLevel::V0_4
            && let Some(applied) = core.apply_in_store(&mut call, &batch).await?
        {
            return Ok(applied);
        }
        Box::pin(self.apply_in_transaction(&batch, call.left())).await
    }
}

/// Reports that the mutation at `index` cannot be combined with its key's value. [`crate::AbortKind`] matches the text.
fn counter_error(index: usize, error: CounterError) -> Error {
    let message = match error {
        CounterError::NotNumeric => format!("mutation {index} met a value that is not a counter: {error}"),
        CounterError::Overflow => format!("mutation {index} would overflow its counter: {error}"),
    };
    Error::Refused { message }
}
