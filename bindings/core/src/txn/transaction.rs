//! A transaction as a handle.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use client::database::{Run, Transaction};
use client::{Check, Error, KeyRange, Pair, Savepoint};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tokio::sync::{RwLock, RwLockWriteGuard};

use super::queue::{Access, Queue, Turn, Write};
use super::{existing, sorted};
use crate::local::Local;
use crate::scan::Pages;
use crate::{Expiry, Failure, Outcome, Reply, Scan, ScanRequest};

/// A transaction, shared by its clones. Dropping the last one rolls it back if it is unfinished.
///
/// Its calls take effect in the order in which their methods were called, so each future must be started or dropped promptly.
/// The commit fails after a write has failed or was dropped, and while a call is in flight.
#[derive(Clone)]
pub struct Txn(Arc<Local<Shared>>);

struct Shared {
    queue: Queue,
    /// The queue decides which calls may run, so this lock is not contended.
    state: RwLock<State>,
    deadline: Duration,
    /// True if it belongs to a run, which alone may end it.
    is_attempt: bool,
    /// Each page read of a scan holds a clone, because it takes no turn in the queue.
    page_reads: Arc<()>,
    /// See [`Txn::report_idle`].
    is_idle: AtomicBool,
}

struct State {
    /// `None` after commit or rollback.
    transaction: Option<Transaction>,
    /// Each savepoint, and the number of the turn that created it.
    savepoints: Vec<(Savepoint, u64)>,
    /// The run of an attempt, until the attempt ends.
    run: Option<Box<Run>>,
}

/// What a transaction's last call takes from its handle.
pub(super) struct Ended {
    pub transaction: Transaction,
    pub run: Option<Box<Run>>,
    /// Why it must not commit.
    pub obstacle: Option<Failure>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Commit,
    Rollback,
}

impl Drop for State {
    fn drop(&mut self) {
        // The rollback spawns a task, and the last handle may be dropped on any thread.
        if let Some(transaction) = self.transaction.take() {
            crate::call::in_runtime(|| drop(transaction));
        }
    }
}

impl Txn {
    pub(super) fn new(transaction: Transaction, run: Option<Box<Run>>) -> Txn {
        Txn(Local::new(Ok(Shared {
            queue: Queue::default(),
            deadline: transaction.deadline(),
            is_attempt: run.is_some(),
            page_reads: Arc::default(),
            is_idle: AtomicBool::new(false),
            state: RwLock::new(State {
                transaction: Some(transaction),
                savepoints: Vec::new(),
                run,
            }),
        })))
    }

    /// Returns the start timestamp as [`Reply::Ts`], and gets one now if nothing was read or locked yet.
    pub fn start_ts(&self) -> impl Future<Output = Outcome> + Send + use<> {
        self.read(|txn| txn.start_ts().map_ok(|ts| Reply::Ts(Some(ts.0))).boxed())
    }

    /// Returns [`Reply::Value`].
    pub fn get(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.read(|txn| txn.get(key).map_ok(Reply::Value).boxed())
    }

    /// Returns [`Reply::Entries`] with at most one entry.
    pub fn get_entry(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.read(|txn| {
            txn.get_entry(key)
                .map_ok(|entry| Reply::Entries(Vec::from_iter(entry)))
                .boxed()
        })
    }

    /// Returns [`Reply::Pairs`].
    pub fn batch_get(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        let keys = sorted(keys);
        self.read(|txn| txn.get_many(keys.clone()).map_ok(|values| existing(keys, values)).boxed())
    }

    /// Creates a scan that includes the writes that were started before its first page read. It does not keep the transaction or
    /// its locks alive.
    pub fn scan(&self, request: ScanRequest) -> Scan {
        let page_reads = match self.0.get() {
            Ok(shared) => Arc::downgrade(&shared.page_reads),
            Err(failure) => return Scan::failed(failure),
        };
        let shared = Arc::downgrade(&self.0);
        let owner = shared.clone();
        let scan = Scan::unopened(move || {
            let request = request.clone();
            let txn = shared.upgrade().map(Txn).ok_or_else(Failure::closed);
            let opened = txn.map(|txn| {
                txn.read(move |txn| async move { Ok(Pages::pairs(txn.scan_with(request.range, request.options))) }.boxed())
            });
            async move { opened?.await }.boxed()
        });
        scan.owned_by(owner, page_reads)
    }

    /// Returns [`Reply::Value`].
    pub fn get_for_update(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.write(Box::new(|txn| txn.get_for_update(key).map_ok(Reply::Value).boxed()))
    }

    /// Returns [`Reply::Pairs`].
    pub fn batch_get_for_update(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        let keys = sorted(keys);
        self.write(Box::new(|txn| {
            txn.get_many_for_update(keys.clone())
                .map_ok(|values| existing(keys, values))
                .boxed()
        }))
    }

    /// Returns [`Reply::Done`].
    pub fn put(&self, key: Bytes, value: Bytes, expiry: Expiry) -> impl Future<Output = Outcome> + Send + use<> {
        self.write(Box::new(move |txn| {
            txn.put_with_ttl(key, value, expiry).map_ok(|()| Reply::Done).boxed()
        }))
    }

    /// Lets the transaction commit only while a [`crate::Lease`] is held, even if this call is cancelled. Returns [`Reply::Done`].
    pub fn guard(&self, key: Bytes, record: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.write(Box::new(|txn| {
            txn.guard(Check::value(key, record));
            futures::future::ok(Reply::Done).boxed()
        }))
    }

    /// Returns [`Reply::Done`].
    pub fn batch_put(&self, pairs: Vec<Pair>) -> impl Future<Output = Outcome> + Send + use<> {
        self.write(Box::new(|txn| txn.put_many(pairs).map_ok(|()| Reply::Done).boxed()))
    }

    /// Returns [`Reply::Done`].
    pub fn insert(&self, key: Bytes, value: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.write(Box::new(|txn| txn.insert(key, value).map_ok(|()| Reply::Done).boxed()))
    }

    /// Returns [`Reply::Done`].
    pub fn delete(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.write(Box::new(|txn| txn.delete(key).map_ok(|()| Reply::Done).boxed()))
    }

    /// Deletes the keys that the transaction sees in a range. Returns their number as [`Reply::Count`].
    pub fn delete_range(&self, range: KeyRange) -> impl Future<Output = Outcome> + Send + use<> {
        self.write(Box::new(|txn| {
            txn.delete_range(range).map_ok(|count| Reply::Count(count as u64)).boxed()
        }))
    }

    /// Returns [`Reply::Done`].
    pub fn lock_keys(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        self.write(Box::new(|txn| txn.lock_keys(keys).map_ok(|()| Reply::Done).boxed()))
    }

    /// Creates a savepoint, and returns its zero-based number as [`Reply::Count`].
    pub fn savepoint(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let (txn, turn) = (self.clone(), self.join(Access::Exclusive, None));
        async move {
            let mut turn = turn?;
            let mut state = txn.0.get()?.enter(&mut turn).await;
            let savepoint = state.transaction.as_ref().ok_or_else(Failure::closed)?.savepoint();
            state.savepoints.push((savepoint, turn.number));
            Ok(Reply::Count(state.savepoints.len() as u64 - 1))
        }
    }

    /// Undoes the writes since a savepoint, including failed ones, and discards later savepoints. Returns
    /// [`Reply::Done`].
    pub fn rollback_to(&self, number: u64) -> impl Future<Output = Outcome> + Send + use<> {
        let (txn, turn) = (self.clone(), self.join(Access::Exclusive, None));
        // The commit must fail if this call is dropped.
        if let Ok(turn) = &turn {
            turn.obstruct(Failure::in_flight());
        }
        async move {
            let (shared, mut turn) = (txn.0.get()?, turn?);
            let mut state = shared.enter(&mut turn).await;
            let State {
                transaction, savepoints, ..
            } = &mut *state;
            let transaction = transaction.as_mut().ok_or_else(Failure::closed)?;
            let Some((savepoint, created)) = usize::try_from(number).ok().and_then(|number| savepoints.get(number)) else {
                let failure = Failure::configuration(format!("savepoint {number} does not exist"));
                turn.obstruct(Failure::failed_write(&failure.message));
                return Err(failure);
            };
            transaction.rollback_to(savepoint);
            shared.queue.undo(*created..=turn.number);
            savepoints.truncate(number as usize + 1);
            Ok(Reply::Done)
        }
    }

    /// Returns [`Reply::Ts`].
    pub fn commit(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let ended = self.end(Ending::Commit, false);
        async move {
            let Ended {
                transaction, obstacle, ..
            } = ended.await?;
            if let Some(obstacle) = obstacle {
                return Err(obstacle);
            }
            let committed = transaction.commit().await?;
            start_background_work().await;
            Ok(Reply::Ts(committed.map(|ts| ts.0)))
        }
    }

    /// Returns [`Reply::Done`].
    pub fn rollback(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let ended = self.end(Ending::Rollback, false);
        async move { Ok(ended.await?.transaction.rollback().await.map(|()| Reply::Done)?) }
    }

    /// Fails the commit, because a write failed in the binding before it got here. A rollback to an earlier savepoint undoes this.
    pub fn fail_write(&self, message: String) {
        if let Ok(shared) = self.0.get() {
            shared.fail_commit(Failure::failed_write(&message));
        }
    }

    /// Fails the commit, because the result of a call has not reached the program.
    pub fn fail_in_flight(&self) {
        if let Ok(shared) = self.0.get() {
            shared.fail_commit(Failure::in_flight());
        }
    }

    /// Reports, just before the commit, that the program waits for no call. The future of a read that it has cancelled may not
    /// have been dropped yet, and must not count as in flight. A cancelled write still fails the commit.
    pub fn report_idle(&self) {
        if let Ok(shared) = self.0.get() {
            shared.is_idle.store(true, Ordering::Relaxed);
        }
    }

    fn join(&self, access: Access, write: Option<Write>) -> Result<Turn, Failure> {
        Ok(self.0.get()?.queue.join(access, write))
    }

    fn read<T, R>(&self, read: R) -> impl Future<Output = Result<T, Failure>> + Send + use<T, R>
    where
        T: Send,
        R: for<'a> FnOnce(&'a Transaction) -> BoxFuture<'a, Result<T, Error>> + Send,
    {
        let (txn, turn) = (self.clone(), self.join(Access::Read, None));
        async move {
            let (shared, turn) = (txn.0.get()?, turn?);
            let (is_ready, ready) = (turn.is_ready(), turn.wait());
            let call = pin!(async move {
                ready.await;
                let state = shared.state.read().await;
                Ok(read(state.transaction.as_ref().ok_or_else(Failure::closed)?).await?)
            });
            shared.limit(is_ready, call).await
        }
    }

    fn write(&self, write: Write) -> impl Future<Output = Outcome> + Send + use<> {
        let (txn, turn) = (self.clone(), self.join(Access::Exclusive, Some(write)));
        async move {
            let (shared, mut turn) = (txn.0.get()?, turn?);
            let is_ready = turn.is_ready();
            let call = pin!(async move {
                let mut state = shared.enter(&mut turn).await;
                let write = turn.write.take().expect("the turn was created with a write");
                Ok(write(state.transaction.as_mut().ok_or_else(Failure::closed)?).await?)
            });
            shared.limit(is_ready, call).await
        }
    }

    /// Waits for the earlier calls, and takes the transaction. `by_run` must be true for an attempt, and only for one.
    pub(super) fn end(&self, ending: Ending, by_run: bool) -> impl Future<Output = Result<Ended, Failure>> + Send + use<> {
        let (txn, turn) = (
            self.clone(),
            self.0.get().and_then(|shared| shared.join_to_end(ending, by_run)),
        );
        async move {
            let (shared, mut turn) = (txn.0.get()?, turn?);
            let mut state = shared.enter(&mut turn).await;
            Ok(Ended {
                transaction: state.transaction.take().ok_or_else(Failure::closed)?,
                run: state.run.take(),
                obstacle: turn.obstacle(),
            })
        }
    }
}

/// Lets a call's background tasks start, such as the rest of a commit. No thread may drive the runtime for a while after the
/// call.
pub(super) async fn start_background_work() {
    tokio::task::yield_now().await;
}

impl Shared {
    fn join_to_end(&self, ending: Ending, by_run: bool) -> Result<Turn, Failure> {
        match (self.is_attempt, by_run) {
            (true, false) => {
                // The run must not commit what its function meant to roll back, even if the function ignores this failure.
                self.fail_commit(Failure::ended_in_run());
                Err(Failure::ended_in_run())
            }
            (false, true) => Err(Failure::configuration(
                "the transaction is not an attempt of a run: commit it or roll it back".into(),
            )),
            _ => {
                if ending == Ending::Commit && self.has_call_in_flight() {
                    self.fail_commit(Failure::in_flight());
                }
                Ok(self.queue.join(Access::Exclusive, None))
            }
        }
    }

    fn has_call_in_flight(&self) -> bool {
        !self.is_idle.load(Ordering::Relaxed) && (!self.queue.is_empty() || Arc::strong_count(&self.page_reads) > 1)
    }

    fn fail_commit(&self, failure: Failure) {
        self.queue.join(Access::Read, None).obstruct(failure);
    }

    /// Waits for an exclusive turn, and reports the writes that were dropped before it to the client.
    async fn enter(&self, turn: &mut Turn) -> RwLockWriteGuard<'_, State> {
        turn.wait().await;
        let mut state = self.state.write().await;
        if let Some(transaction) = &mut state.transaction {
            turn.take_dropped().for_each(|write| drop(write(transaction)));
        }
        state
    }

    /// Applies the deadline to a call that must wait for its turn. The client would start counting only after that.
    async fn limit<T>(
        &self,
        is_ready: bool,
        call: Pin<&mut (dyn Future<Output = Result<T, Failure>> + Send + '_)>,
    ) -> Result<T, Failure> {
        if is_ready {
            return call.await;
        }
        tokio::time::timeout(self.deadline, call).await.unwrap_or_else(|_| {
            Err(Failure::from(Error::DeadlineExceeded {
                deadline: self.deadline,
                attempts: 0,
                last: None,
            }))
        })
    }
}
