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

use crate::{Ask, Failure, Outcome, Reply, Scan, options};

/// A client for transactions. Cheap to clone.
#[derive(Clone)]
pub struct Txns(TxnClient);

/// Reads as of one time. Clones are the same one.
#[derive(Clone)]
pub struct Snap {
    client: TxnClient,
    from: ReadFrom,
    /// Empty until the first read, if no timestamp was given. That read has its deadline twice, first for the timestamp.
    taken: Arc<OnceLock<Snapshot>>,
}

/// A transaction. Clones are the same one; it is rolled back when the last is dropped before its end. Reads of it run side by side, a write waits for
/// them.
#[derive(Clone)]
pub struct Txn {
    state: Arc<RwLock<State>>,
    deadline: Duration,
}

struct State {
    /// `None` once it has ended.
    transaction: Option<Transaction>,
    savepoints: Vec<Savepoint>,
}

impl Drop for State {
    fn drop(&mut self) {
        // Its locks are taken away in the background, and the last handle may go on any thread.
        if let Some(transaction) = self.transaction.take() {
            crate::call::inside(|| drop(transaction));
        }
    }
}

impl Txns {
    /// Connects; see [`options`] for the texts. Answers [`Reply::Txns`].
    pub async fn connect(endpoints: String, options: String) -> Outcome {
        let client = TxnClient::connect(&options::endpoints(&endpoints)?, options::client(&options)?).await?;
        Ok(Reply::Txns(Txns(client)))
    }

    /// The same client, whose calls and whose transactions' calls may take so long.
    pub fn with_deadline(&self, deadline: Duration) -> Txns {
        Txns(self.0.with_deadline(deadline))
    }

    /// Ends at once: a transaction asks nobody before its first read, lock or commit. Answers [`Reply::Txn`].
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

    /// A timestamp greater than every one before. Answers [`Reply::Ts`].
    pub fn timestamp(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.clone();
        async move { Ok(Reply::Ts(Some(client.timestamp().await?.0))) }
    }

    /// What the client has done since it was connected, as the text that Prometheus reads.
    pub fn metrics(&self) -> String {
        self.0.metrics().to_string()
    }

    /// Reads as of `ts`: one that [`Txns::timestamp`] gave, 0 for one that the first read takes, or `u64::MAX` for the latest of each key, which over
    /// several keys is no snapshot.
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

    /// Resolves locks and lets stores drop versions that no snapshot from `safe_point` on sees. Answers [`Reply::Ts`]: the safe point as it is.
    pub fn gc(&self, safe_point: u64) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.clone();
        async move { Ok(Reply::Ts(Some(client.gc(Ts(safe_point)).await?.0))) }
    }

    /// Ends transactions that began up to `ts` and left locks in `range`. Answers [`Reply::Count`]: the locks found.
    pub fn resolve_locks(&self, range: KeyRange, ts: u64) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.clone();
        async move { Ok(Reply::Count(client.resolve_locks(range, Ts(ts)).await? as u64)) }
    }
}

impl Snap {
    /// Reads as of `ts` from now on, unless another read was faster.
    fn take(&self, ts: Ts) -> &Snapshot {
        self.taken.get_or_init(|| self.client.snapshot(ts).read_from(self.from))
    }

    async fn taken(&self) -> Result<&Snapshot, Failure> {
        match self.taken.get() {
            Some(snapshot) => Ok(snapshot),
            None => Ok(self.take(self.client.timestamp().await?)),
        }
    }

    /// Answers [`Reply::Value`].
    pub fn get(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        let snap = self.clone();
        async move { Ok(Reply::Value(snap.taken().await?.get(key).await?)) }
    }

    /// Answers [`Reply::Pairs`].
    pub fn batch_get(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        let snap = self.clone();
        async move { Ok(Reply::Pairs(snap.taken().await?.batch_get(keys).await?)) }
    }

    pub fn scan(&self, ask: Ask) -> Scan {
        let snap = self.clone();
        Scan::unopened(move || {
            let (snap, ask) = (snap.clone(), ask.clone());
            async move { Ok(snap.taken().await?.scan(ask.range, ask.options)) }.boxed()
        })
    }
}

/// Runs `$body` with the transaction, alone or beside other readers.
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
            let has_turn = AtomicBool::new(false);
            let call = pin!(async {
                #[allow(unused_mut)] // by readers
                let mut state = state.$lock().await;
                has_turn.store(true, Ordering::Relaxed);
                let $txn = state.transaction.$borrow().ok_or_else(Failure::closed)?;
                Ok($body)
            });
            in_time(call, &has_turn, deadline).await
        }
    }};
}

/// A call that has its turn at once keeps its deadline by itself. One that waits for others of its transaction would begin to count only then.
async fn in_time(
    mut call: Pin<&mut (dyn Future<Output = Outcome> + Send + '_)>,
    has_turn: &AtomicBool,
    deadline: Duration,
) -> Outcome {
    match futures::poll!(call.as_mut()) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending if has_turn.load(Ordering::Relaxed) => call.await,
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
    /// The timestamp at which it reads: from now on, if nothing was read or locked yet. Answers [`Reply::Ts`].
    pub fn start_ts(&self) -> impl Future<Output = Outcome> + Send + use<> {
        with!(read self, |txn| Reply::Ts(Some(txn.start_ts().await?.0)))
    }

    /// Answers [`Reply::Value`].
    pub fn get(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(read self, |txn| Reply::Value(txn.get(key).await?))
    }

    /// Answers [`Reply::Pairs`].
    pub fn batch_get(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        with!(read self, |txn| Reply::Pairs(txn.batch_get(keys).await?))
    }

    /// With the transaction's own writes as they are when the first page is asked for. It does not keep the transaction, and its locks, alive.
    pub fn scan(&self, ask: Ask) -> Scan {
        let state = Arc::downgrade(&self.state);
        let owner = state.clone();
        let scan = Scan::unopened(move || {
            let (state, ask) = (state.upgrade(), ask.clone());
            let open = async move {
                let state = state.ok_or_else(Failure::closed)?;
                let state = state.read().await;
                let txn = state.transaction.as_ref().ok_or_else(Failure::closed)?;
                Ok(txn.scan(ask.range, ask.options))
            };
            open.boxed()
        });
        scan.owned_by(owner)
    }

    /// Answers [`Reply::Value`].
    pub fn get_for_update(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| Reply::Value(txn.get_for_update(key).await?))
    }

    /// Answers [`Reply::Pairs`].
    pub fn batch_get_for_update(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| Reply::Pairs(txn.batch_get_for_update(keys).await?))
    }

    /// Answers [`Reply::Done`].
    pub fn put(&self, key: Bytes, value: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.put(key, value).await.map(|()| Reply::Done)?)
    }

    /// Answers [`Reply::Done`].
    pub fn batch_put(&self, pairs: Vec<Pair>) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.batch_put(pairs).await.map(|()| Reply::Done)?)
    }

    /// Answers [`Reply::Done`].
    pub fn insert(&self, key: Bytes, value: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.insert(key, value).await.map(|()| Reply::Done)?)
    }

    /// Answers [`Reply::Done`].
    pub fn delete(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.delete(key).await.map(|()| Reply::Done)?)
    }

    /// Answers [`Reply::Done`].
    pub fn lock_keys(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        with!(write self, |txn| txn.lock_keys(keys).await.map(|()| Reply::Done)?)
    }

    /// Remembers the writes so far. Answers [`Reply::Count`]: the number of the savepoint, counted from 0.
    pub fn savepoint(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let state = self.state.clone();
        async move {
            let mut state = state.write().await;
            let savepoint = state.transaction.as_ref().ok_or_else(Failure::closed)?.savepoint();
            state.savepoints.push(savepoint);
            Ok(Reply::Count(state.savepoints.len() as u64 - 1))
        }
    }

    /// Undoes the writes since a savepoint, which stays; later ones go. Answers [`Reply::Done`].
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

    /// Answers [`Reply::Ts`].
    pub fn commit(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let state = self.state.clone();
        async move {
            let transaction = state.write().await.transaction.take().ok_or_else(Failure::closed)?;
            let committed = transaction.commit().await?;
            // What it left to the background begins, also if nobody carries calls out once this one has ended.
            tokio::task::yield_now().await;
            Ok(Reply::Ts(committed.map(|ts| ts.0)))
        }
    }

    /// Answers [`Reply::Done`].
    pub fn rollback(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let state = self.state.clone();
        async move {
            let transaction = state.write().await.transaction.take().ok_or_else(Failure::closed)?;
            Ok(transaction.rollback().await.map(|()| Reply::Done)?)
        }
    }
}
