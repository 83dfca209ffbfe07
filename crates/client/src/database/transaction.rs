//! The transactions of a database.
//!
//! A write is not an `async fn`, so that the transaction also knows of one whose future is never polled.

use base::Ts;
use bytes::Bytes;

use super::snapshot::values_of;
use super::{Entry, Expiry, Key, Keys, Scan};
use crate::{Error, Lease, Savepoint, ScanOptions};

/// A transaction of [`Database::run`](super::Database::run) or [`Database::begin`](super::Database::begin). Its reads see its own
/// writes. Dropping it rolls it back.
///
/// If a write fails, or its future is dropped before it completes, the commit fails too. To continue without that write, roll back
/// to a [savepoint](Transaction::savepoint) before it.
pub struct Transaction(crate::Transaction);

impl Transaction {
    pub(super) fn new(mut inner: crate::Transaction) -> Transaction {
        inner.require_all_writes();
        Transaction(inner)
    }

    pub(super) fn into_inner(self) -> crate::Transaction {
        self.0
    }

    /// Returns the value of `key`, or `None` if there is none.
    pub async fn get(&self, key: impl Key) -> Result<Option<Bytes>, Error> {
        self.0.get(key.into_key()).await
    }

    /// Like [`Transaction::get`], with the commit timestamp and the expiry.
    pub async fn get_entry(&self, key: impl Key) -> Result<Option<Entry>, Error> {
        Ok(self.0.get_exact_entry(key.into_key()).await?.map(Entry::new))
    }

    /// Returns the values of `keys` in the same order.
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl Key>) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = Vec::from_iter(keys.into_iter().map(Key::into_key));
        Ok(values_of(&keys, &self.0.batch_get(keys.clone()).await?))
    }

    /// Locks `key` and reads it. A pessimistic transaction reads the latest value.
    pub fn get_for_update(&mut self, key: impl Key) -> impl Future<Output = Result<Option<Bytes>, Error>> {
        self.0.get_for_update(key.into_key())
    }

    /// Streams the pairs of a prefix or a range in key order. The commit validates the part that has been read by then.
    pub fn scan(&self, keys: impl Keys) -> Scan {
        self.scan_with(keys, ScanOptions::default())
    }

    /// Like [`Transaction::scan`], with a limit, in reverse or without values.
    pub fn scan_with(&self, keys: impl Keys, options: ScanOptions) -> Scan {
        self.0.scan(keys.into_range(), options)
    }

    /// Sets `key`, and makes it permanent.
    pub fn put(&mut self, key: impl Key, value: impl AsRef<[u8]>) -> impl Future<Output = Result<(), Error>> {
        self.0.put(key.into_key(), Bytes::copy_from_slice(value.as_ref()))
    }

    /// Sets `key` to a value that expires a [`Duration`](std::time::Duration) after the commit, or as another [`Expiry`] says.
    pub fn put_with_ttl(
        &mut self,
        key: impl Key,
        value: impl AsRef<[u8]>,
        ttl: impl Into<Expiry>,
    ) -> impl Future<Output = Result<(), Error>> {
        let value = Bytes::copy_from_slice(value.as_ref());
        self.0.put_expiring(key.into_key(), value, Expiry::ttl(ttl.into()))
    }

    /// Deletes `key` if it exists.
    pub fn delete(&mut self, key: impl Key) -> impl Future<Output = Result<(), Error>> {
        self.0.delete(key.into_key())
    }

    /// Deletes the keys that [`Transaction::scan`] would return, and returns their number. They are kept in memory until the
    /// commit.
    pub fn delete_range(&mut self, keys: impl Keys) -> impl Future<Output = Result<usize, Error>> {
        self.0.delete_range(keys.into_range())
    }

    /// Lets the transaction commit only while `lock` is held. Otherwise the commit fails with
    /// [`ErrorCode::GuardFailed`](crate::ErrorCode::GuardFailed).
    pub fn guard(&mut self, lock: &Lease) {
        self.0.guard(lock.guard());
    }

    /// Saves the writes so far for [`Transaction::rollback_to`].
    pub fn savepoint(&self) -> Savepoint {
        self.0.savepoint()
    }

    /// Undoes the writes since one of this transaction's savepoints, including those that failed. Locks and guards stay.
    pub fn rollback_to(&mut self, savepoint: &Savepoint) {
        self.0.rollback_to(savepoint);
    }

    /// Commits, and returns the commit timestamp, or `None` if there was nothing to commit. It continues if the future is dropped.
    ///
    /// # Errors
    /// After [`Error::Undetermined`], pass [`Error::token`] to [`Database::outcome`](super::Database::outcome). After any other
    /// error, the transaction never commits.
    pub async fn commit(self) -> Result<Option<Ts>, Error> {
        self.0.commit().await
    }

    /// Discards the writes, and waits until the locks are released.
    pub async fn rollback(self) -> Result<(), Error> {
        self.0.rollback().await
    }
}
