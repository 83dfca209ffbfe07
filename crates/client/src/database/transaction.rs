//! The transactions of a database.
//!
//! A write is not an `async fn`, so that the transaction also knows of one whose future is never polled.

use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use futures::TryFutureExt;

use super::snapshot::values_of;
use super::{Key, Keys, Scan};
use crate::{Check, Entry, Error, Expiry, Savepoint, ScanOptions};

/// A transaction of [`Database::run`](super::Database::run) or [`Database::begin`](super::Database::begin). Its reads see its own
/// writes. Dropping it rolls it back.
///
/// If a write fails, or its future is dropped before it completes, the commit fails too. To continue without that write, roll back
/// to a [savepoint](Transaction::savepoint) before it.
pub struct Transaction(pub(super) crate::Transaction);

impl Transaction {
    /// Returns the value of `key`, or `None` if there is none.
    pub async fn get(&self, key: impl Key) -> Result<Option<Bytes>, Error> {
        self.0.get(key.into_key()).await
    }

    /// Like [`Transaction::get`], with the commit timestamp and the expiry.
    pub async fn get_entry(&self, key: impl Key) -> Result<Option<Entry>, Error> {
        self.0.get_entry(key.into_key()).await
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

    /// Like [`Transaction::get_for_update`] for several keys. Returns their values in the same order.
    pub fn get_many_for_update(
        &mut self,
        keys: impl IntoIterator<Item = impl Key>,
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, Error>> {
        let keys = Vec::from_iter(keys.into_iter().map(Key::into_key));
        self.0
            .batch_get_for_update(keys.clone())
            .map_ok(move |pairs| values_of(&keys, &pairs))
    }

    /// Protects `keys` from concurrent writes without reading them. A pessimistic transaction locks them now, and an optimistic
    /// one fails at its commit if another has written them.
    pub fn lock_keys(&mut self, keys: impl IntoIterator<Item = impl Key>) -> impl Future<Output = Result<(), Error>> {
        self.0.lock_keys(Vec::from_iter(keys.into_iter().map(Key::into_key)))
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

    /// Sets `key` to a value that expires a [`Duration`] after the commit, or as another [`Expiry`] says.
    pub fn put_with_ttl(
        &mut self,
        key: impl Key,
        value: impl AsRef<[u8]>,
        ttl: impl Into<Expiry>,
    ) -> impl Future<Output = Result<(), Error>> {
        let value = Bytes::copy_from_slice(value.as_ref());
        self.0.put_with_ttl(key.into_key(), value, ttl)
    }

    /// Sets all `pairs`. A pessimistic transaction locks their keys at once.
    pub fn put_many(
        &mut self,
        pairs: impl IntoIterator<Item = (impl Key, impl AsRef<[u8]>)>,
    ) -> impl Future<Output = Result<(), Error>> {
        let pairs = pairs
            .into_iter()
            .map(|(key, value)| (key.into_key(), Bytes::copy_from_slice(value.as_ref())));
        self.0.batch_put(Vec::from_iter(pairs))
    }

    /// Sets a key that must not exist. Otherwise this call fails with [`Error::AlreadyExists`], or the commit of an optimistic
    /// transaction does.
    pub fn insert(&mut self, key: impl Key, value: impl AsRef<[u8]>) -> impl Future<Output = Result<(), Error>> {
        self.0.insert(key.into_key(), Bytes::copy_from_slice(value.as_ref()))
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

    /// Lets the transaction commit only while a [`&Lease`](crate::Lease) is held, or another check holds. Otherwise it fails with
    /// [`ErrorCode::GuardFailed`](crate::ErrorCode::GuardFailed).
    pub fn guard(&mut self, lock: impl Into<Check>) {
        self.0.guard(lock.into());
    }

    /// Returns the start timestamp, and takes the snapshot now if nothing has been read yet.
    pub async fn start_ts(&self) -> Result<Ts, Error> {
        self.0.start_ts().await
    }

    /// Returns the time limit for each call.
    pub fn deadline(&self) -> Duration {
        self.0.deadline()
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
