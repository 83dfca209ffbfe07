//! Conditional batches (RFC 28): checks and mutations that take effect at one timestamp.
//!
//! A batch has three ways to run, with the same meaning ([`base::apply`]). If one region has all its keys, the store evaluates it
//! (`in_store`). If it has a counter, that counter's store evaluates a part, and decides the outcome (`hot_counter`). Otherwise the
//! client evaluates it, in a transaction that locks the mutated keys (`in_transaction`). That can also depend on earlier reads
//! (`after_reads`).

mod after_reads;
mod batch;
mod hot_counter;
mod in_store;
mod in_transaction;

use base::apply::CounterError;
use base::{ClusterLevel, Ts};

use self::batch::Batch;
pub use self::batch::{Check, Mutation};
use super::{Entry, Isolation, TxnClient};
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
    /// batches that wait for a key with one write. Otherwise it is a transaction, whose last attempt may end after the deadline,
    /// as in [`TxnClient::write`]. That does not lock the first counter, so list the busiest one first.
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
        if let Some(requirement) = batch.mutations.iter().map(|mutation| mutation.ttl.requirement()).max() {
            core.require(&mut call, requirement).await?;
        }
        let (is_small, level) = (batch.fits_one_request(), batch.level_in_store());
        if is_small
            && core.level(&mut call, level).await? >= level
            && let Some(applied) = core.apply_in_store(&mut call, &batch).await?
        {
            return Ok(applied);
        }
        let client = TxnClient {
            isolation: Isolation::Snapshot,
            ..self.clone()
        };
        let has_counter = is_small && !batch.counter_keys().is_empty();
        let is_upgraded = (has_counter || !batch.only_checked().is_empty())
            && core.level(&mut call, ClusterLevel::V0_5).await? >= ClusterLevel::V0_5;
        if has_counter
            && is_upgraded
            && let Some(applied) = Box::pin(client.apply_with_hot_counter(&mut call, &batch)).await?
        {
            return Ok(applied);
        }
        Box::pin(client.apply_in_transaction(&batch, call.left(), is_upgraded, None)).await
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
