//! Locks keys for a caller of the HTTP API before its next attempt reads them.
//!
//! **Problem.** Such a caller keeps no transaction open, so it cannot lock in advance as a [`Run`](crate::Run) does. A writer that
//! takes no turns, such as a stream of batches, could then make each of its attempts conflict.
//!
//! **Rule.** A node claims a new commit token, and begins the token's first transaction by locking the keys. If the caller's commit
//! reaches that node in time, it continues in this transaction. Otherwise the caller settles the token.
//!
//! **Why it is safe.** The commit validates the caller's reads with or without the locks. Only that one transaction uses the token,
//! and it prewrites the token's key, which it has locked.

use std::time::Duration;

use base::{Ts, runtime};
use bytes::Bytes;

use super::batch::Batch;
use super::in_transaction::Attempts;
use super::{Applied, Check, Mutation};
use crate::txn::{Transaction, TxnClient, TxnOptions};
use crate::{CommitToken, Error, Isolation, KeyRange};

/// Locks that one commit can take over. Dropping it releases them.
pub(in crate::txn) struct Hold {
    pub token: CommitToken,
    txn: Transaction,
}

impl TxnClient {
    /// Waits for the locks of `keys`. They expire a few seconds after `term`.
    pub(in crate::txn) async fn hold(&self, keys: &[Bytes], term: Duration) -> Result<Hold, Error> {
        let first = keys.first().ok_or_else(|| Error::invalid("a hold needs a key"))?;
        let (token, mut call) = (self.reserve_token(first.clone()).await?, self.call());
        let start_ts = token.start_ts;
        let mut starts = self
            .core
            .claim(&mut call, &token)
            .await?
            .ok_or(Error::RolledBack { start_ts })?;
        let mut txn = self.with_isolation(Isolation::Snapshot).begin(TxnOptions::default());
        starts.assign(&mut txn)?;
        let keys = self.wire_keys(keys.iter().collect());
        // This selects fair locking, which queues for the locks.
        keys.iter().for_each(|key| self.core.contention.record(key, runtime::now()));
        txn.lock_in_advance(keys, Some(runtime::now() + call.left() + term)).await?;
        Ok(Hold { token, txn })
    }

    /// Like [`TxnClient::apply_with`], in the transaction of `hold` and with its token.
    pub(in crate::txn) async fn apply_held(
        &self,
        checks: Vec<Check>,
        mutations: Vec<Mutation>,
        reads: Option<(Ts, Vec<KeyRange>)>,
        hold: Hold,
    ) -> Result<Applied, Error> {
        let (batch, mut call) = (Batch::new(checks, mutations)?, self.call());
        if batch.mutations.is_empty() {
            return self.check_only(&mut call, &batch).await;
        }
        let earlier = self.prepare(&mut call, &batch, reads).await?;
        let client = self.with_isolation(Isolation::Snapshot);
        client
            .apply_in_transaction(&batch, call.left(), earlier, Attempts::Held(Some(Box::new(hold.txn))))
            .await
    }
}
