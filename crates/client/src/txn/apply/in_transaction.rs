//! Evaluates a batch in the client. A transaction locks the mutated keys before it reads them, so they cannot change until the
//! commit. The checks of other keys become guards. TiKV has no guards, so there those keys are locked too.

use std::collections::BTreeSet;
use std::time::Duration;

use base::expiry::Ttl;
use base::{Ts, runtime};
use bytes::Bytes;

use super::Applied;
use super::after_reads::EarlierReads;
use super::batch::{Batch, Verdict};
use super::reserved::Starts;
use crate::call::Call;
use crate::txn::start::Start;
use crate::txn::{RunOptions, RunStep, Transaction, TxnClient};
use crate::{Error, ErrorCode};

/// The transactions in which a batch can run.
pub(super) enum Attempts {
    New(Starts),
    /// That of a [`Hold`](super::Hold), until it has been used.
    Held(Option<Box<Transaction>>),
}

impl TxnClient {
    /// Evaluates a batch without mutations on one snapshot.
    pub(super) async fn check_only(&self, call: &mut Call, batch: &Batch) -> Result<Applied, Error> {
        let (start, keys) = (
            Start::new(self.core.clone(), self.deadline),
            self.wire_keys(batch.read_keys()),
        );
        let (commit_ts, pairs) = start.batch_get(call, keys, true).await?;
        let entries = self.core.router.user_entries(pairs)?;
        Ok(match batch.evaluate(&entries)? {
            Verdict::Passed { counters, .. } => Applied::Committed { commit_ts, counters },
            Verdict::CheckFailed { index, current } => Applied::CheckFailed { index, current },
        })
    }

    pub(super) async fn apply_in_transaction(
        &self,
        batch: &Batch,
        deadline: Duration,
        mut earlier: Option<EarlierReads>,
        mut attempts: Attempts,
    ) -> Result<Applied, Error> {
        runtime::reach("batch_in_transaction");
        let mut run = self.start_run(RunOptions {
            deadline,
            lock_after: u32::MAX,
            ..RunOptions::default()
        });
        loop {
            let mut txn = run.begin().await?;
            match &mut attempts {
                Attempts::New(starts) => starts.assign(&mut txn)?,
                Attempts::Held(held) => txn = *held.take().ok_or(Error::RolledBack { start_ts: Ts(0) })?,
            }
            let mut verdict = self.lock_and_write(&mut txn, batch).await;
            if let (Ok(Verdict::Passed { .. }), Some(earlier)) = (&verdict, &mut earlier) {
                match Box::pin(earlier.bind(self, &mut txn)).await {
                    Ok(()) => {}
                    Err(changed @ Error::WriteConflict { .. }) => return Err(changed),
                    Err(error) => verdict = Err(error),
                }
            }
            match verdict {
                Ok(Verdict::Passed { counters, .. }) => {
                    let start_ts = txn.start_ts().await?;
                    match run.commit(txn).await {
                        Ok(RunStep::Committed(commit_ts)) => {
                            let commit_ts = commit_ts.expect("the batch has a mutation");
                            return Ok(Applied::Committed { commit_ts, counters });
                        }
                        Ok(RunStep::Retry) => {}
                        // The next attempt finds the first check that fails, and its value.
                        Err(error) if error.is_rejection() && error.last_code() == Some(ErrorCode::GuardFailed) => {
                            run.retry_after(Error::RolledBack { start_ts }).await?;
                        }
                        Err(error) => return Err(error),
                    }
                }
                // Dropping the transaction releases its locks.
                Ok(Verdict::CheckFailed { index, current }) => return Ok(Applied::CheckFailed { index, current }),
                Err(error) => {
                    drop(txn);
                    run.retry_after(error).await?;
                }
            }
        }
    }

    /// Buffers the writes if the batch passes.
    async fn lock_and_write(&self, txn: &mut Transaction, batch: &Batch) -> Result<Verdict, Error> {
        let locked = if self.pd().is_tikv() {
            batch.keys()
        } else {
            batch.only_checked().into_iter().for_each(|check| txn.guard(check.clone()));
            batch.mutated_keys()
        };
        txn.lock_in_advance(self.wire_keys(locked), None).await?;
        let verdict = batch.evaluate(&txn.stored_entries(self.wire_keys(batch.read_keys())).await?)?;
        if let Verdict::Passed { writes, .. } = &verdict {
            buffer(txn, batch, writes).await?;
        }
        Ok(verdict)
    }

    pub(super) fn wire_keys(&self, keys: Vec<&Bytes>) -> BTreeSet<Bytes> {
        keys.into_iter().map(|key| self.core.router.form.wire(key.clone())).collect()
    }
}

/// Adds the `writes` of a batch that has passed to an optimistic transaction.
pub(super) async fn buffer(txn: &mut Transaction, batch: &Batch, writes: &[Option<(Bytes, Ttl)>]) -> Result<(), Error> {
    for (mutation, write) in batch.mutations.iter().zip(writes) {
        let key = mutation.key.clone();
        match write.clone() {
            None => txn.delete(key).await?,
            Some((value, ttl)) => txn.put_expiring(key, value, Some(ttl)).await?,
        }
    }
    Ok(())
}
