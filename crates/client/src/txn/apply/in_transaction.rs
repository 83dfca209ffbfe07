//! Evaluates a batch in the client. A transaction locks all its keys before it reads them, so they cannot change until the
//! commit.

use std::collections::BTreeSet;
use std::time::Duration;

use base::expiry::Ttl;
use base::runtime;
use bytes::Bytes;

use super::Applied;
use super::batch::{Batch, Verdict};
use crate::Error;
use crate::call::Call;
use crate::txn::{RunOptions, RunStep, Transaction, TxnClient};

impl TxnClient {
    /// Evaluates a batch without mutations on one snapshot.
    pub(super) async fn check_only(&self, call: &mut Call, batch: &Batch) -> Result<Applied, Error> {
        let commit_ts = self.core.router.pd.timestamp_within(call).await?;
        let keys = self.wire_keys(batch.read_keys());
        let entries = self.snapshot(commit_ts).entries_wire(call, keys).await?;
        Ok(match batch.evaluate(&entries)? {
            Verdict::Passed { counters, .. } => Applied::Committed { commit_ts, counters },
            Verdict::CheckFailed { index, current } => Applied::CheckFailed { index, current },
        })
    }

    pub(super) async fn apply_in_transaction(&self, batch: &Batch, deadline: Duration) -> Result<Applied, Error> {
        runtime::reach("batch_in_transaction");
        let mut run = self.start_run(RunOptions {
            deadline,
            lock_after: u32::MAX,
            ..RunOptions::default()
        });
        loop {
            let mut txn = run.begin().await?;
            match self.lock_and_write(&mut txn, batch).await {
                Ok(Verdict::Passed { counters, .. }) => {
                    if let RunStep::Committed(commit_ts) = run.commit(txn).await? {
                        let commit_ts = commit_ts.expect("the batch has a mutation");
                        return Ok(Applied::Committed { commit_ts, counters });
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
        txn.lock_in_advance(self.wire_keys(batch.keys())).await?;
        let (snapshot, keys) = (self.snapshot(txn.read_ts().await?), self.wire_keys(batch.read_keys()));
        let mut call = Call::begin(txn.deadline(), &self.core.router.jitter);
        let entries = snapshot.entries_wire(&mut call, keys).await?;
        let verdict = batch.evaluate(&entries)?;
        if let Verdict::Passed { writes, .. } = &verdict {
            for (mutation, write) in batch.mutations.iter().zip(writes) {
                let key = mutation.key.clone();
                match write.clone() {
                    None => txn.delete(key).await?,
                    Some((value, Ttl::Never)) => txn.put(key, value).await?,
                    Some((value, ttl)) => txn.put_expiring(key, value, ttl).await?,
                }
            }
        }
        Ok(verdict)
    }

    fn wire_keys(&self, keys: Vec<&Bytes>) -> BTreeSet<Bytes> {
        keys.into_iter().map(|key| self.core.router.form.wire(key.clone())).collect()
    }
}
