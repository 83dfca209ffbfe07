//! The writes of a transaction that are more than a buffered value: puts that expire, and range deletions.

use std::collections::BTreeSet;
use std::time::Duration;

use base::expiry::Ttl;
use bytes::Bytes;
use futures::TryStreamExt;

use super::Transaction;
use crate::Error;
use crate::keys::KeyRange;
use crate::scan::ScanOptions;
use crate::txn::buffer::ttl_fields;
use crate::txn::losses::Write;

impl Transaction {
    /// Like [`Transaction::put`], for a value that expires `ttl` after the transaction's start, rounded up to a whole second
    /// of the clock. The key is absent in every snapshot from then on. A later put without a TTL makes it permanent.
    ///
    /// # Errors
    /// [`Error::Refused`] if `ttl` is zero or out of range, or the cluster does not support a TTL on transactional keys.
    pub fn put_with_ttl(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> impl Future<Output = Result<(), Error>> {
        self.put_expiring(key.into(), value.into(), ttl_of(ttl))
    }

    /// Like [`Transaction::put_with_ttl`], with a time in seconds since the Unix epoch. Pass
    /// [`Entry::expires_at`](crate::Entry::expires_at) to change a value and keep its expiry.
    pub fn put_until(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expires_at: u64,
    ) -> impl Future<Output = Result<(), Error>> {
        self.put_expiring(key.into(), value.into(), Ttl::Until(expires_at))
    }

    /// Deletes the keys of a range that the transaction sees, including its own writes, and returns their number. A pessimistic
    /// transaction locks them now.
    ///
    /// These are ordinary deletes: they commit atomically with the other writes, older snapshots keep the values, and a watch
    /// reports each key. All keys are kept in memory until the commit. A key that another transaction adds after this one's
    /// snapshot is not deleted, and is no conflict.
    pub fn delete_range(&mut self, range: impl Into<KeyRange>) -> impl Future<Output = Result<usize, Error>> {
        let range: KeyRange = range.into();
        self.losses.on_start(Write::DeleteRange(range.clone()));
        async move {
            let deleted = self.run_delete_range(range).await;
            self.losses.on_outcome(deleted)
        }
    }

    pub(in crate::txn) fn put_expiring(&mut self, key: Bytes, value: Bytes, ttl: Ttl) -> impl Future<Output = Result<(), Error>> {
        let key = self.wire(key);
        self.losses.on_start(Write::Put(key.clone(), value.clone()));
        async move {
            let prepared = self.prepare_expiring(key.clone(), ttl).await;
            self.losses.on_outcome(prepared)?;
            self.buffer.put(key.clone(), value);
            self.buffer.set_ttl(key, ttl);
            Ok(())
        }
    }

    async fn prepare_expiring(&mut self, key: Bytes, ttl: Ttl) -> Result<(), Error> {
        check_ttl(ttl)?;
        self.core.require_ttl(&mut self.begin()).await?;
        self.lock_to_write([key].into(), false).await
    }

    /// Changes the buffer only after all keys are read and locked.
    async fn run_delete_range(&mut self, range: KeyRange) -> Result<usize, Error> {
        let options = ScanOptions {
            keys_only: true,
            ..ScanOptions::default()
        };
        let (mut pairs, mut keys) = (self.scan(range, options), BTreeSet::new());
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

/// Rounds up to whole milliseconds.
pub(in crate::txn) fn ttl_of(ttl: Duration) -> Ttl {
    Ttl::For(u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

/// Rejects what a store would reject, and zero, which on the wire means that a value never expires.
pub(in crate::txn) fn check_ttl(ttl: Ttl) -> Result<(), Error> {
    let (ttl_ms, expires_at) = ttl_fields(ttl);
    if Ttl::from_wire(ttl_ms, expires_at) == Some(ttl) {
        return Ok(());
    }
    let what = match ttl {
        Ttl::Until(_) => format!("the expiry {expires_at}"),
        Ttl::Never | Ttl::For(_) => format!("a TTL of {ttl_ms} ms"),
    };
    let message = format!("{what} is out of range: expected more than zero, and at most 2^36 seconds");
    Err(Error::Refused { message })
}
