//! The transaction API.

mod finish;
mod reading;
mod retry;
pub(super) mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use base::apply::Condition;
use bytes::Bytes;
use futures::TryFutureExt;

use super::buffer::Buffer;
use super::heartbeat::LockTtl;
use super::locks::{Attempt, LockOptions, Locks, Values};
use super::losses::Losses;
use super::reads::{Reads, Seen, Validation};
use super::start::{Begun, Start};
use super::turns::Seat;
use super::{Check, Core, TxnOptions};
use crate::call::Call;
use crate::keys::{KeyForm, Pair};
use crate::{Error, Isolation};

/// A saved state of a transaction's writes; see [`Transaction::savepoint`].
#[derive(Clone)]
pub struct Savepoint {
    buffer: usize,
    losses: Losses,
}

/// A transaction, which is serializable by default. Reads see the data committed before its start timestamp, plus its own
/// writes. Dropping it without a commit rolls it back.
///
/// An optimistic transaction detects write conflicts at commit. A pessimistic one locks keys as it writes them. Under
/// [`Isolation::Snapshot`], it loses updates unless it reads those keys with [`Transaction::get_for_update`] or after locking them.
///
/// The commit fails with [`Error::WriteConflict`] after the expiry of a value that the transaction has locked, or has read and
/// then written.
///
/// # Lost writes
///
/// The commit fails if a write or a lock has failed, or was dropped before it completed. To continue without it, roll back to an
/// earlier savepoint. After an error with [`crate::Hint::RetryTransaction`], the commit always fails.
pub struct Transaction {
    core: Arc<Core>,
    start: Start,
    options: TxnOptions,
    deadline: Duration,
    buffer: Buffer,
    locks: Locks,
    losses: Losses,
    reads: Reads,
    /// With wire keys.
    guards: Vec<(Bytes, Condition)>,
    /// Reads from before the transaction, which its commit validates.
    earlier_reads: Option<Box<Validation>>,
    /// Set in the attempts of a run that takes turns.
    pub(super) seat: Option<Arc<Seat>>,
    allow_almost_full: bool,
    commit_ts_limit: Ts,
}

impl Transaction {
    /// Creates a transaction in which each call is limited to `deadline`.
    pub(crate) fn new(core: Arc<Core>, options: TxnOptions, isolation: Isolation, deadline: Duration) -> Transaction {
        Transaction {
            start: Start::new(core.clone(), deadline),
            core,
            options,
            deadline,
            buffer: Buffer::default(),
            locks: Locks::default(),
            losses: Losses::default(),
            reads: Reads::new(isolation),
            guards: Vec::new(),
            earlier_reads: None,
            seat: None,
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

    /// Sets `key` to `value`. A pessimistic transaction locks it now.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> impl Future<Output = Result<(), Error>> {
        let (key, value) = (self.wire(key), value.into());
        self.losses.on_start();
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
        self.losses.on_start();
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
        self.losses.on_start();
        async move {
            let inserted = self.run_insert(key, value).await;
            self.losses.on_outcome(inserted)
        }
    }

    /// Deletes `key` if it exists. A pessimistic transaction locks it now.
    pub fn delete(&mut self, key: impl Into<Bytes>) -> impl Future<Output = Result<(), Error>> {
        let key = self.wire(key);
        self.losses.on_start();
        async move {
            let locked = self.lock_to_write([key.clone()].into(), false).await;
            self.losses.on_outcome(locked).map(|()| self.buffer.delete(key))
        }
    }

    /// Protects `keys` from concurrent writes. A pessimistic transaction locks them now. An optimistic one fails at commit
    /// if another transaction wrote them.
    pub fn lock_keys(&mut self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> impl Future<Output = Result<(), Error>> {
        let keys: BTreeSet<Bytes> = keys.into_iter().map(|key| self.wire(key)).collect();
        self.losses.on_start();
        async move {
            let locked = if self.options.pessimistic {
                let locked = self.lock_to_write(keys.clone(), false).await;
                locked.map(|()| keys.iter().for_each(|key| self.rely_on_locked(key)))
            } else {
                let read_ts = self.read_ts().await;
                read_ts.map(|ts| keys.iter().for_each(|key| self.reads.rely_on(key, ts)))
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
        self.losses.on_start();
        async move {
            let pairs = self.lock_and_read(keys).await;
            self.losses.on_outcome(pairs)
        }
    }

    /// Saves the writes so far for [`Transaction::rollback_to`]. The transaction then keeps what each changed key was.
    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            buffer: self.buffer.savepoint(),
            losses: self.losses.clone(),
        }
    }

    /// Undoes the writes since `savepoint`, including lost ones. It must be this transaction's. Locks that were taken since stay.
    pub fn rollback_to(&mut self, savepoint: &Savepoint) {
        self.buffer.return_to(savepoint.buffer);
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

    /// Makes the commit depend on `check`, which must hold at the commit timestamp, apart from the transaction's own writes. A
    /// guard takes no lock, so it needs only a read grant and does not conflict with a write that leaves the check true. A
    /// rollback to a savepoint keeps it. TiKV has no guards.
    ///
    /// If it does not hold, the commit fails with [`Error::Refused`] and [`ErrorCode::GuardFailed`](crate::ErrorCode::GuardFailed).
    pub fn guard(&mut self, check: Check) {
        self.guards.push((self.wire(check.key), check.condition));
    }

    async fn run_insert(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        let must_not_exist = self.buffer.get(&key).is_none();
        let is_there = if must_not_exist && self.locks.keys.contains(&key) {
            !self.stored([key.clone()].into(), false).await?.is_empty()
        } else {
            let locked = self.lock_to_write([key.clone()].into(), must_not_exist).await;
            if matches!(locked, Err(Error::AlreadyExists { .. })) {
                self.reads.on_key(&key, Seen::Exists);
            }
            locked?;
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
            for key in values.keys() {
                self.reads.stop_relying_on(key);
                self.rely_on_locked(key);
            }
        }
        let stored = self.stored(read, false).await?;
        values.extend(stored.into_iter().map(|pair| (pair.key, Some(pair.value))));
        let mut pairs = Vec::new();
        for key in keys {
            let value = self.buffer.get(&key).unwrap_or_else(|| values.get(&key).cloned().flatten());
            pairs.extend(value.and_then(|value| Some((self.form().user(&key)?, value))));
            self.buffer.lock(key);
        }
        Ok(pairs)
    }

    /// Notes that the transaction relies on the value that `key` had when it was locked pessimistically.
    fn rely_on_locked(&self, key: &Bytes) {
        if let Some(locked_at) = self.locks.expiring.get(key) {
            self.reads.rely_on(key, *locked_at);
        }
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
            self.locks.for_update_ts = begun.snapshot.ts();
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
