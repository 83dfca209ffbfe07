//! The transaction API.

mod finish;
mod retry;
pub(super) mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use proto::kvrpcpb::KvPair;

use super::buffer::Buffer;
use super::heartbeat::LockTtl;
use super::locks::{Attempt, LockOptions, Locks, Values};
use super::losses::{Losses, Write};
use super::merge::{Merge, Own};
use super::start::{Begun, Start};
use super::{Core, Entry, Snapshot, TxnOptions};
use crate::Error;
use crate::call::Call;
use crate::keys::{KeyForm, KeyRange, Pair};
use crate::scan::{self, Cursor, ScanOptions};

/// A saved state of a transaction's writes; see [`Transaction::savepoint`].
#[derive(Clone)]
pub struct Savepoint {
    buffer: Buffer,
    losses: Losses,
}

/// A transaction with snapshot isolation. Reads see the data committed before its start timestamp, plus its own writes.
/// Dropping it without a commit rolls it back.
///
/// An optimistic transaction detects write conflicts at commit. A pessimistic one locks keys as it writes them. To avoid
/// lost updates, it must read those keys with [`Transaction::get_for_update`] or after locking them; both return the latest
/// value.
///
/// # Lost writes
///
/// The commit fails if a write or a lock timed out, failed, or was dropped before it completed. To continue instead, repeat that
/// call, or roll back to an earlier savepoint. A rejection ([`Error::is_rejection`]) needs neither. After an error with
/// [`crate::Hint::RetryTransaction`], the commit always fails.
pub struct Transaction {
    core: Arc<Core>,
    start: Start,
    options: TxnOptions,
    deadline: Duration,
    buffer: Buffer,
    locks: Locks,
    losses: Losses,
    allow_almost_full: bool,
    commit_ts_limit: Ts,
}

impl Transaction {
    /// Creates a transaction in which each call is limited to `deadline`.
    pub(crate) fn new(core: Arc<Core>, options: TxnOptions, deadline: Duration) -> Transaction {
        Transaction {
            start: Start::new(core.clone(), deadline),
            core,
            options,
            deadline,
            buffer: Buffer::default(),
            locks: Locks::default(),
            losses: Losses::default(),
            allow_almost_full: false,
            commit_ts_limit: Ts::MAX,
        }
    }

    /// Returns the start timestamp, and takes one now if the transaction has none yet.
    pub async fn start_ts(&self) -> Result<Ts, Error> {
        Ok(self.begun().await?.start_ts)
    }

    /// Returns the timestamp of the transaction's snapshot. It is the start timestamp, unless
    /// [`TxnClient::run`](crate::TxnClient::run) has locked keys in advance.
    pub async fn read_ts(&self) -> Result<Ts, Error> {
        Ok(self.begun().await?.snapshot.ts())
    }

    async fn begun(&self) -> Result<&Begun, Error> {
        let mut call = self.begin();
        let begun = self.start.take(&mut call).await;
        begun.inspect_err(|error| self.losses.end.on_error(error))
    }

    /// Returns the time limit for each call.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Returns the number of keys written or locked.
    pub fn len(&self) -> usize {
        self.buffer.len()
    }

    pub fn is_empty(&self) -> bool {
        self.buffer.len() == 0
    }

    /// Returns the value of `key`, or `None` if it does not exist.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let key = self.wire(key);
        match self.buffer.get(&key) {
            Some(own) => Ok(own),
            None => {
                let mut call = self.begin();
                let value = match self.start.take(&mut call).await {
                    Ok(_) if self.locks.keys.contains(&key) => self.under_locks().get_wire(&mut call, key).await,
                    Ok(begun) => begun.snapshot.get_wire(&mut call, key).await,
                    Err(error) => Err(error),
                };
                value.inspect_err(|error| self.losses.end.on_error(error))
            }
        }
    }

    /// Like [`Transaction::get`], with the commit timestamp and the expiry. The transaction's own write has a zero commit
    /// timestamp, and an expiry only after [`Transaction::put_until`].
    pub async fn get_entry(&self, key: impl Into<Bytes>) -> Result<Option<Entry>, Error> {
        let key: Bytes = key.into();
        let wire = self.wire(key.clone());
        if let Some(own) = self.buffer.get(&wire) {
            return Ok(own.map(|value| Entry {
                key,
                value,
                commit_ts: Ts(0),
                expires_at: self.buffer.expires_at(&wire),
            }));
        }
        let mut call = self.begin();
        let entries = match self.start.take(&mut call).await {
            Ok(_) if self.locks.keys.contains(&wire) => self.under_locks().entries_wire(&mut call, [wire].into()).await,
            Ok(begun) => begun.snapshot.entries_wire(&mut call, [wire].into()).await,
            Err(error) => Err(error),
        };
        Ok(entries.inspect_err(|error| self.losses.end.on_error(error))?.pop())
    }

    /// Whether `key` has a value.
    pub async fn exists(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        Ok(self.get(key).await?.is_some())
    }

    /// Returns a snapshot at `for_update_ts`. It has the latest values of the locked keys, because no other transaction can write
    /// them.
    fn under_locks(&self) -> Snapshot {
        Snapshot::new(self.core.clone(), self.locks.for_update_ts, self.deadline)
    }

    /// Returns the pairs that exist, in key order.
    pub async fn batch_get(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<Vec<Pair>, Error> {
        let (mut own, mut others) = (Vec::new(), BTreeSet::new());
        for key in keys {
            let key = self.wire(key);
            match self.buffer.get(&key) {
                Some(value) => own.extend(value.map(|value| (key, value))),
                None => drop(others.insert(key)),
            }
        }
        let stored = self.stored(others).await;
        let stored = stored.inspect_err(|error| self.losses.end.on_error(error))?;
        own.extend(stored.into_iter().map(|pair| (pair.key, pair.value)));
        own.sort();
        own.dedup();
        Ok(own
            .into_iter()
            .filter_map(|(key, value)| Some((self.form().user(&key)?, value)))
            .collect())
    }

    async fn stored(&self, keys: BTreeSet<Bytes>) -> Result<Vec<KvPair>, Error> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let mut call = self.begin();
        let begun = self.start.take(&mut call).await?;
        let (locked, others): (BTreeSet<Bytes>, _) = keys.into_iter().partition(|key| self.locks.keys.contains(key));
        let mut pairs = begun.snapshot.batch_get_wire(&mut call, others).await?;
        if !locked.is_empty() {
            pairs.extend(self.under_locks().batch_get_wire(&mut call, locked).await?);
        }
        Ok(pairs)
    }

    /// Streams the pairs of a range in order. Includes the transaction's writes so far and the latest values of the keys it
    /// has locked.
    pub fn scan(&self, range: impl Into<KeyRange>, options: ScanOptions) -> BoxStream<'static, Result<Pair, Error>> {
        let form = self.form();
        let wire_range = form.wire_range(range.into());
        let own = self.buffer.range(&wire_range).into_iter();
        let own: Own = own.filter_map(|(key, value)| Some((form.user(&key)?, value))).collect();
        let is_within = |key: &&Bytes| wire_range.end.is_empty() || **key < wire_range.end;
        let locked = self.locks.keys.range::<Bytes, _>(&wire_range.start..).take_while(is_within);
        let locked = locked.filter_map(|key| form.user(key)).filter(|key| !own.contains_key(key));
        let locked: Vec<Bytes> = locked.collect();
        // Stored pairs that turn out to be deleted must not count towards the limit.
        let may_be_deleted = own.values().filter(|value| value.is_none()).count() + locked.len();
        let limit = options.limit.saturating_add(may_be_deleted);
        let stored = scan::pairs(self.start.clone(), Cursor::new(wire_range, ScanOptions { limit, ..options }));
        let locked = (!locked.is_empty()).then(|| (locked, self.under_locks()));
        let merge = Merge::new(own, locked, stored, options);
        let end = self.losses.end.clone();
        // An error does not count towards the limit, because the scan can resume.
        stream::unfold((merge, options.limit), |(mut merge, left)| async move {
            let pair = if left > 0 { merge.next().await? } else { return None };
            let left = left - usize::from(pair.is_ok());
            Some((pair, (merge, left)))
        })
        .inspect_err(move |error| end.on_error(error))
        .boxed()
    }

    /// Sets `key` to `value`. A pessimistic transaction locks it now.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> impl Future<Output = Result<(), Error>> {
        let (key, value) = (self.wire(key), value.into());
        self.losses.on_start(Write::Put(key.clone(), value.clone()));
        async move {
            let locked = self.lock_to_write([key.clone()].into(), false).await;
            self.losses.on_outcome(locked).map(|()| self.buffer.put(key, value))
        }
    }

    /// Sets all `pairs`. A pessimistic transaction locks them now, all at once.
    pub fn batch_put(
        &mut self,
        pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
    ) -> impl Future<Output = Result<(), Error>> {
        let pairs: Vec<Pair> = pairs.into_iter().map(|(key, value)| (self.wire(key), value.into())).collect();
        self.losses.on_start(Write::BatchPut(pairs.clone()));
        async move {
            let to_lock = if self.options.pessimistic { &pairs[..] } else { &[] };
            let keys = to_lock.iter().map(|(key, _)| key.clone()).collect();
            let locked = self.lock_to_write(keys, false).await;
            self.losses.on_outcome(locked)?;
            pairs.into_iter().for_each(|(key, value)| self.buffer.put(key, value));
            Ok(())
        }
    }

    /// Inserts a new key. If it exists, [`Error::AlreadyExists`] is returned now, or by the commit of an optimistic
    /// transaction.
    pub fn insert(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> impl Future<Output = Result<(), Error>> {
        let (key, value) = (self.wire(key), value.into());
        self.losses.on_start(Write::Insert(key.clone(), value.clone()));
        async move {
            let inserted = self.run_insert(key, value).await;
            self.losses.on_outcome(inserted)
        }
    }

    /// Deletes `key` if it exists. A pessimistic transaction locks it now.
    pub fn delete(&mut self, key: impl Into<Bytes>) -> impl Future<Output = Result<(), Error>> {
        let key = self.wire(key);
        self.losses.on_start(Write::Delete(key.clone()));
        async move {
            let locked = self.lock_to_write([key.clone()].into(), false).await;
            self.losses.on_outcome(locked).map(|()| self.buffer.delete(key))
        }
    }

    /// Protects `keys` from concurrent writes. A pessimistic transaction locks them now. An optimistic one fails at commit
    /// if another transaction wrote them.
    pub fn lock_keys(&mut self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> impl Future<Output = Result<(), Error>> {
        let keys: BTreeSet<Bytes> = keys.into_iter().map(|key| self.wire(key)).collect();
        self.losses.on_start(Write::Lock(keys.clone()));
        async move {
            let locked = if self.options.pessimistic {
                self.lock_to_write(keys.clone(), false).await
            } else {
                self.start_ts().await.map(drop)
            };
            self.losses.on_outcome(locked)?;
            keys.into_iter().for_each(|key| self.buffer.lock(key));
            Ok(())
        }
    }

    /// Locks and reads `key`. A pessimistic transaction gets the latest value, and an optimistic one the value in its
    /// snapshot.
    pub fn get_for_update(&mut self, key: impl Into<Bytes>) -> impl Future<Output = Result<Option<Bytes>, Error>> {
        let pairs = self.batch_get_for_update([key]);
        pairs.map_ok(|pairs| pairs.into_iter().next().map(|(_, value)| value))
    }

    /// Like [`Transaction::get_for_update`] for several keys. Returns the pairs that exist, in key order.
    pub fn batch_get_for_update(
        &mut self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> impl Future<Output = Result<Vec<Pair>, Error>> {
        let keys: BTreeSet<Bytes> = keys.into_iter().map(|key| self.wire(key)).collect();
        self.losses.on_start(Write::Lock(keys.clone()));
        async move {
            let pairs = self.lock_and_read(keys).await;
            self.losses.on_outcome(pairs)
        }
    }

    /// Saves the writes so far for [`Transaction::rollback_to`]. Copies the write buffer but shares its values.
    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            buffer: self.buffer.clone(),
            losses: self.losses.clone(),
        }
    }

    /// Undoes the writes since `savepoint`, including lost ones. It must be this transaction's. Locks that were taken since stay.
    pub fn rollback_to(&mut self, savepoint: &Savepoint) {
        self.buffer.return_to(&savepoint.buffer);
        self.losses.return_to(&savepoint.losses);
    }

    /// Lets the commit put values while a store's disk is almost full, when it otherwise accepts only deletes. This is meant for
    /// a transaction that frees more space than it takes. It does not apply to pessimistic locks.
    pub fn allow_almost_full(&mut self) {
        self.allow_almost_full = true;
    }

    /// Makes the commit fail with [`Error::Aborted`] rather than take a timestamp above `limit`. This fences a writer that holds a
    /// lease: however late its requests arrive, they change no key that was already read above `limit`.
    pub fn limit_commit_ts(&mut self, limit: Ts) {
        self.commit_ts_limit = limit;
    }

    async fn run_insert(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        let must_not_exist = self.buffer.get(&key).is_none();
        let is_there = if must_not_exist && self.locks.keys.contains(&key) {
            !self.stored([key.clone()].into()).await?.is_empty()
        } else {
            self.lock_to_write([key.clone()].into(), must_not_exist).await?;
            false
        };
        let inserted = if is_there {
            Err(Error::AlreadyExists { key })
        } else {
            self.buffer.insert(key, value)
        };
        inserted.map_err(|error| match error {
            Error::AlreadyExists { key } => Error::AlreadyExists {
                key: self.form().user(&key).unwrap_or(key),
            },
            other => other,
        })
    }

    async fn lock_and_read(&mut self, keys: BTreeSet<Bytes>) -> Result<Vec<Pair>, Error> {
        let mut values = Values::new();
        let mut read = keys.clone();
        if self.options.pessimistic {
            // Do not lock a key twice. That would silently replace a lost lock, and hide other transactions' writes in between.
            let free: BTreeSet<Bytes> = keys.difference(&self.locks.keys).cloned().collect();
            read.retain(|key| !free.contains(key));
            values = self.lock(free, true, false).await?;
        }
        let stored = self.stored(read).await?;
        values.extend(stored.into_iter().map(|pair| (pair.key, Some(pair.value))));
        let mut pairs = Vec::new();
        for key in keys {
            let value = self.buffer.get(&key).unwrap_or_else(|| values.get(&key).cloned().flatten());
            pairs.extend(value.and_then(|value| Some((self.form().user(&key)?, value))));
            self.buffer.lock(key);
        }
        Ok(pairs)
    }

    async fn lock_to_write(&mut self, mut keys: BTreeSet<Bytes>, must_not_exist: bool) -> Result<(), Error> {
        if !self.options.pessimistic {
            return Ok(());
        }
        keys.retain(|key| !self.locks.keys.contains(key));
        Box::pin(self.lock(keys, false, must_not_exist)).await.map(drop)
    }

    async fn lock(&mut self, keys: BTreeSet<Bytes>, values: bool, must_not_exist: bool) -> Result<Values, Error> {
        let mut call = self.begin();
        let is_fresh = self.start.begun().is_none();
        let begun = self.start.take(&mut call).await?;
        let start_ts = begun.start_ts;
        if is_fresh {
            self.locks.for_update_ts = start_ts;
        }
        let attempt = Attempt {
            core: &self.core,
            start_ts,
            ttl: LockTtl::new(begun.at, 0),
            is_fresh,
            is_fair: false,
            is_first: self.locks.primary.is_none() && self.locks.asked.is_empty(),
            options: LockOptions {
                values,
                must_not_exist,
                wait: self.options.lock_wait,
            },
        };
        let values = self.locks.acquire(attempt, keys.clone(), call).await?;
        // Every locked key is part of the commit, even if it is never written.
        keys.into_iter().for_each(|key| self.buffer.lock(key));
        Ok(values)
    }

    fn begin(&self) -> Call {
        Call::begin(self.deadline, &self.core.router.jitter)
    }

    fn form(&self) -> &KeyForm {
        &self.core.router.form
    }

    fn wire(&self, key: impl Into<Bytes>) -> Bytes {
        self.form().wire(key.into())
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        let (held, asked) = (std::mem::take(&mut self.locks.keys), std::mem::take(&mut self.locks.asked));
        let keys: Vec<Bytes> = held.into_iter().chain(asked).collect();
        if let Some(begun) = self.start.begun()
            && !keys.is_empty()
        {
            self.core.try_release(keys, begun.start_ts);
        }
    }
}
