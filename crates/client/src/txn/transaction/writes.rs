//! The writes of a transaction that are more than a buffered value: puts that expire, and range deletions.

use std::collections::BTreeSet;

use base::expiry::{self, Ttl};
use bytes::Bytes;
use futures::TryStreamExt;

use super::Transaction;
use crate::keys::KeyRange;
use crate::scan::ScanOptions;
use crate::{Error, Expiry};

impl Transaction {
    /// Like [`Transaction::put`], for a value that expires a [`Duration`](std::time::Duration) after the commit, or as another
    /// [`Expiry`] says. The key is absent in every snapshot from then on. [`Expiry::Keep`] reads the key.
    ///
    /// # Errors
    /// [`Error::Refused`] if `ttl` is zero or out of range, or the cluster is TiKV.
    pub fn put_with_ttl(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: impl Into<Expiry>,
    ) -> impl Future<Output = Result<(), Error>> {
        self.put_expiring(key.into(), value.into(), Expiry::ttl(ttl.into()))
    }

    /// Deletes the keys of a range that the transaction sees, including its own writes, and returns their number. A pessimistic
    /// transaction locks them now.
    ///
    /// These are ordinary deletes: they commit atomically with the other writes, older snapshots keep the values, and a watch
    /// reports each key. All keys are kept in memory until the commit. A key that another transaction adds after this one's
    /// snapshot is not deleted, and is a conflict only for a serializable transaction.
    pub fn delete_range(&mut self, range: impl Into<KeyRange>) -> impl Future<Output = Result<usize, Error>> {
        let range: KeyRange = range.into();
        self.losses.on_start();
        async move {
            let deleted = self.run_delete_range(range).await;
            self.losses.on_outcome(deleted)
        }
    }

    /// Without `ttl`, the key keeps its own.
    pub(in crate::txn) fn put_expiring(
        &mut self,
        key: Bytes,
        value: Bytes,
        ttl: Option<Ttl>,
    ) -> impl Future<Output = Result<(), Error>> {
        let key = self.wire(key);
        self.losses.on_start();
        async move {
            let prepared = self.prepare_expiring(key.clone(), ttl).await;
            let ttl = self.losses.on_outcome(prepared)?;
            self.buffer.put(key.clone(), value);
            self.buffer.set_ttl(key, ttl);
            Ok(())
        }
    }

    async fn prepare_expiring(&mut self, key: Bytes, ttl: Option<Ttl>) -> Result<Ttl, Error> {
        if let Some(ttl) = ttl {
            check_ttl(ttl)?;
            self.core.check_ttl_support(ttl)?;
        }
        self.lock_to_write([key.clone()].into(), false).await?;
        if let Some(known) = ttl.or_else(|| self.buffer.get(&key).map(|_| self.buffer.ttl(&key))) {
            return Ok(known);
        }
        let current = self.stored_entries([key].into()).await?.pop();
        Ok(current.map_or(Ttl::Never, |entry| entry.ttl()))
    }

    /// Changes the buffer only after all keys are read and locked.
    async fn run_delete_range(&mut self, range: KeyRange) -> Result<usize, Error> {
        let options = ScanOptions {
            keys_only: true,
            ..ScanOptions::default()
        };
        let (mut pairs, mut keys) = (self.scan_range(range, options, false), BTreeSet::new());
        while let Some((key, _)) = pairs.try_next().await? {
            // A slice would keep the whole response allocated.
            keys.insert(self.wire(Bytes::copy_from_slice(&key)));
        }
        if self.options.pessimistic {
            self.lock_to_write(keys.clone(), false).await?;
        }
        let count = keys.len();
        keys.into_iter().for_each(|key| self.buffer.delete(key));
        Ok(count)
    }
}

/// Rejects what a store would reject, and zero, which on the wire means that a value never expires.
pub(in crate::txn) fn check_ttl(ttl: Ttl) -> Result<(), Error> {
    let (ttl_ms, expires_at, is_exact) = ttl.to_wire();
    if Ttl::from_wire(ttl_ms, expires_at, is_exact) == Some(ttl) {
        return Ok(());
    }
    let what = match ttl {
        Ttl::Until(expiry::Expiry::NEVER) => "the expiry".to_owned(),
        Ttl::Until(_) => format!("the expiry {expires_at}"),
        Ttl::Never | Ttl::For(_) | Ttl::Exactly(_) => format!("a TTL of {ttl_ms} ms"),
    };
    let message = format!("{what} is out of range: expected more than zero, and at most 2^36 seconds");
    Err(Error::invalid(message))
}
