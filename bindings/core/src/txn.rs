//! Transactions and snapshots as handles.

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::{Error, KeyRange, Pair, ReadFrom, Savepoint, Snapshot, Transaction, TxnClient};
use futures::FutureExt;
use tokio::sync::RwLock;

use crate::{Failure, Outcome, Reply, Scan, ScanRequest, Watch, options};

/// A client for transactions. Cheap to clone.
#[derive(Clone)]
pub struct Txns(TxnClient);

/// A read-only snapshot. Clones share its timestamp.
#[derive(Clone)]
pub struct Snap {
    client: TxnClient,
    from: ReadFrom,
    /// Unset until the first read if no timestamp was given. The deadline then applies separately to the timestamp and the read.
    taken: Arc<OnceLock<Snapshot>>,
}

/// A transaction, shared by its clones. Dropping the last one rolls it back if it is unfinished. Reads run concurrently, and a
/// write waits for them.
#[derive(Clone)]
pub struct Txn {
    state: Arc<RwLock<State>>,
    deadline: Duration,
}

struct State {
    /// `None` after commit or rollback.
    transaction: Option<Transaction>,
    savepoints: Vec<Savepoint>,
}

impl Drop for State {
    fn drop(&mut self) {
        // The rollback spawns a task, and the last handle may be dropped on any thread.
        if let Some(transaction) = self.transaction.take() {
            crate::call::in_runtime(|| drop(transaction));
        }
    }
}

impl Txns {
    /// Connects with the text forms of [`options`]. Returns [`Reply::Txns`].
    pub async fn connect(endpoints: String, options: String) -> Outcome {
        let client = TxnClient::connect(&options::endpoints(&endpoints)?, options::client(&options)?).await?;
        Ok(Reply::Txns(Txns(client)))
    }

    /// Returns a clone with a different deadline per call, which its transactions inherit.
    pub fn with_deadline(&self, deadline: Duration) -> Txns {
        Txns(self.0.with_deadline(deadline))
    }

    /// Returns [`Reply::Txn`] immediately. A transaction first contacts the cluster when it reads, locks or commits.
    pub fn begin(&self, options: String) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.clone();
        async move {
            let transaction = client.begin(options::txn(&options)?);
            Ok(Reply::Txn(Txn {
                deadline: transaction.deadline(),
                state: Arc::new(RwLock::new(State {
                    transaction: Some(transaction),
                    savepoints: Vec::new(),
                })),
            }))
        }
    }

    /// Returns a [`Reply::Ts`] that is greater than all earlier ones.
    pub fn timestamp(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.clone();
        async move { Ok(Reply::Ts(Some(client.timestamp().await?.0))) }
    }

    /// Starts a watch with the text form of [`options::watch`]. Returns [`Reply::Watch`].
    pub fn watch(&self, range: KeyRange, options: String) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.clone();
        Watch::open(range, options, move |range, options| async move {
            client.watch(range, options).await
        })
    }

    /// Returns the client's metrics in the Prometheus text format.
    pub fn metrics(&self) -> String {
        self.0.metrics().to_string()
    }

    /// Creates a snapshot at a `ts` from [`Txns::timestamp`]. With 0, the first read gets the timestamp. `u64::MAX` reads the
    /// latest version of each key, which is not consistent across keys.
    pub fn snapshot(&self, ts: u64, from: ReadFrom) -> Snap {
        let snap = Snap {
            client: self.0.clone(),
            from,
            taken: Arc::default(),
        };
        if ts > 0 {
            snap.take(Ts(ts));
        }
        snap
    }

    /// Resolves old locks and advances the GC safe point. Returns the resulting safe point as [`Reply::Ts`].
    pub fn gc(&self, safe_point: u64) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.clone();
        async move { Ok(Reply::Ts(Some(client.gc(Ts(safe_point)).await?.0))) }
    }

    /// Resolves the locks in `range` of transactions that started at or before `ts`. Returns their number as [`Reply::Count`].
    pub fn resolve_locks(&self, range: KeyRange, ts: u64) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.clone();
        async move { Ok(Reply::Count(client.resolve_locks(range, Ts(ts)).await? as u64)) }
    }
}

impl Snap {
    /// Fixes the timestamp, unless a concurrent read already has.
    fn take(&self, ts: Ts) -> &Snapshot {
        self.taken.get_or_init(|| self.client.snapshot(ts).read_from(self.from))
    }

    async fn taken(&self) -> Result<&Snapshot, Failure> {
        match self.taken.get() {
            Some(snapshot) => Ok(snapshot),
            None => Ok(self.take(self.client.timestamp().await?)),
        }
    }

    /// Returns [`Reply::Value`].
    pub fn get(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        let snap = self.clone();
        async move { Ok(Reply::Value(snap.taken().await?.get(key).await?)) }
    }

    /// Returns [`Reply::Pairs`].
    pub fn batch_get(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        let snap = self.clone();
        async move { Ok(Reply::Pairs(snap.taken().await?.batch_get(keys).await?)) }
    }

    pub fn scan(&self, request: ScanRequest) -> Scan {
        let snap = self.clone();
        Scan::unopened(move || {
            let (snap, request) = (snap.clone(), request.clone());
            async move { Ok(snap.taken().await?.scan(request.range, request.options)) }.boxed()
        })
    }
}

/// Runs `$body` under the transaction's read or write lock.
macro_rules! with {
    (read $self:ident, |$txn:ident| $body:expr) => {
        with!($self, read, as_ref, |$txn| $body)
    };
    (write $self:ident, |$txn:ident| $body:expr) => {
        with!($self, write, as_mut, |$txn| $body)
    };
    ($self:ident, $lock:ident, $borrow:ident, |$txn:ident| $body:expr) => {{
        let Txn { state, deadline } = $self.clone();
        async move {
            let has_lock = AtomicBool::new(false);
            let call = pin!(async {
                #[allow(unused_mut)] // by readers
                let mut state = state.$lock().await;
                has_lock.store(true, Ordering::Relaxed);
                let $txn = state.transaction.$borrow().ok_or_else(Failure::closed)?;
                Ok($body)
            });
            with_lock_deadline(call, &has_lock, deadline).await
        }
    }};
}

/// Applies the deadline to a call that queues behind other calls of its transaction. The client would start counting only once
/// the call has the lock.
async fn with_lock_deadline(
    mut call: Pin<&mut (dyn Future<Output = Outcome> + Send + '_)>,
    has_lock: &AtomicBool,
    deadline: Duration,
) -> Outcome {
    match futures::poll!(call.as_mut()) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending if has_lock.load(Ordering::Relaxed) => call.await,
        Poll::Pending => tokio::time::timeout(deadline, call).await.unwrap_or_else(|_| {
            let (attempts, last) = (0, None);
            Err(Error::DeadlineExceeded {
                deadline,
                attempts,
                last,
            }
            .into())
        }),
    }
}

impl Txn {
    /// Returns the start timestamp as [`Reply::Ts`], and gets one now if nothing was read or locked yet.
    pub fn start_ts(&self) -> impl Future<Output = Outcome> + Send + use<> {
        with!(read self, |txn| Reply::Ts(Some(txn.start_ts().await?.0)))
    }

    /// Returns [`Reply::Value`].
    pub fn get(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(read self, |txn| Reply::Value(txn.get(key).await?))
    }

    /// Returns [`Reply::Pairs`].
    pub fn batch_get(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        with!(read self, |txn| Reply::Pairs(txn.batch_get(keys).await?))
    }

    /// Creates a scan that includes the transaction's writes up to the first page read. It does not keep the transaction or its
    /// locks alive.
    pub fn scan(&self, request: ScanRequest) -> Scan {
        let state = Arc::downgrade(&self.state);
        let owner = state.clone();
        let scan = Scan::unopened(move || {
            let (state, request) = (state.upgrade(), request.clone());
            let open = async move {
                let state = state.ok_or_else(Failure::closed)?;
                let state = state.read().await;
                let txn = state.transaction.as_ref().ok_or_else(Failure::closed)?;
                Ok(txn.scan(request.range, request.options))
            };
            open.boxed()
        });
        scan.owned_by(owner)
    }

    /// Returns [`Reply::Value`].
    pub fn get_for_update(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| Reply::Value(txn.get_for_update(key).await?))
    }

    /// Returns [`Reply::Pairs`].
    pub fn batch_get_for_update(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| Reply::Pairs(txn.batch_get_for_update(keys).await?))
    }

    /// Returns [`Reply::Done`].
    pub fn put(&self, key: Bytes, value: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.put(key, value).await.map(|()| Reply::Done)?)
    }

    /// Returns [`Reply::Done`].
    pub fn batch_put(&self, pairs: Vec<Pair>) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.batch_put(pairs).await.map(|()| Reply::Done)?)
    }

    /// Returns [`Reply::Done`].
    pub fn insert(&self, key: Bytes, value: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.insert(key, value).await.map(|()| Reply::Done)?)
    }

    /// Returns [`Reply::Done`].
    pub fn delete(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.delete(key).await.map(|()| Reply::Done)?)
    }

    /// Returns [`Reply::Done`].
    pub fn lock_keys(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.lock_keys(keys).await.map(|()| Reply::Done)?)
    }

    /// Creates a savepoint, and returns its zero-based number as [`Reply::Count`].
    pub fn savepoint(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let state = self.state.clone();
        async move {
            let mut state = state.write().await;
            let savepoint = state.transaction.as_ref().ok_or_else(Failure::closed)?.savepoint();
            state.savepoints.push(savepoint);
            Ok(Reply::Count(state.savepoints.len() as u64 - 1))
        }
    }

    /// Undoes the writes since a savepoint, and discards later savepoints. Returns [`Reply::Done`].
    pub fn rollback_to(&self, number: u64) -> impl Future<Output = Outcome> + Send + use<> {
        let state = self.state.clone();
        async move {
            let mut state = state.write().await;
            let State { transaction, savepoints } = &mut *state;
            let txn = transaction.as_mut().ok_or_else(Failure::closed)?;
            let savepoint = usize::try_from(number).ok().and_then(|number| savepoints.get(number));
            let savepoint = savepoint.ok_or_else(|| Failure::configuration(format!("savepoint {number} does not exist")))?;
            txn.rollback_to(savepoint);
            savepoints.truncate(number as usize + 1);
            Ok(Reply::Done)
        }
    }

    /// Returns [`Reply::Ts`].
    pub fn commit(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let state = self.state.clone();
        async move {
            let transaction = state.write().await.transaction.take().ok_or_else(Failure::closed)?;
            let committed = transaction.commit().await?;
            // Let the background commit start, because no thread may drive the runtime for a while after this call.
            tokio::task::yield_now().await;
            Ok(Reply::Ts(committed.map(|ts| ts.0)))
        }
    }

    /// Returns [`Reply::Done`].
    pub fn rollback(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let state = self.state.clone();
        async move {
            let transaction = state.write().await.transaction.take().ok_or_else(Failure::closed)?;
            Ok(transaction.rollback().await.map(|()| Reply::Done)?)
        }
    }
}
