//! Transactions: Percolator as TiKV's clients speak it, with async and one-phase commit, optimistic and pessimistic.
//!
//! A [`Transaction`] reads through its [`Snapshot`], keeps writes in `buffer` and, if pessimistic, takes `locks`. To commit it becomes a
//! `plan`, which `commit` carries out. Whoever meets others' locks goes to `resolve`, which acts on a `verdict`. `buffer`, `plan`,
//! `fault` and `verdict` are plain values without I/O.
//! Invariants: the primary is committed before any other key of an ordinary commit; a transaction is rolled back only if it certainly is
//! not committed; work that was begun for others (commit of secondaries, roll-back) ends although nobody waits for it.

mod background;
mod buffer;
mod commit;
mod fault;
mod gc;
mod heart;
mod locks;
mod merge;
mod options;
mod outbox;
mod plan;
mod resolve;
mod snapshot;
mod start;
mod transaction;
mod verdict;

use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;

pub use options::{LockWait, ReadFrom, TxnOptions};
pub use snapshot::Snapshot;
pub use transaction::{Savepoint, Transaction};

use crate::call::Call;
use crate::keys::{KeyRange, Mode};
use crate::pd::Pd;
use crate::retry::Cause;
use crate::route::Router;
use crate::{ClientOptions, Error, Hint, Metrics};

/// A client for transactions. Clones share connections and what is known of regions and of others' transactions.
///
/// Each call ends within the deadline of the options (scans, [`TxnClient::resolve_locks`] and [`TxnClient::gc`]: each of their pages).
#[derive(Clone)]
pub struct TxnClient {
    core: Arc<Core>,
    /// Of each call.
    deadline: Duration,
}

/// What all transactions of a client share.
pub(crate) struct Core {
    router: Router,
    fates: resolve::Fates,
    background: background::Background,
    outbox: outbox::Outbox,
}

impl TxnClient {
    /// Connects through any of the placement driver's `endpoints`, `host:port` or `http://host:port`.
    pub async fn connect(endpoints: &[impl AsRef<str>], options: ClientOptions) -> Result<TxnClient, Error> {
        Ok(TxnClient {
            deadline: options.deadline,
            core: Arc::new(Core {
                router: Router::connect(endpoints, options, Mode::Txn).await?,
                fates: Default::default(),
                background: Default::default(),
                outbox: Default::default(),
            }),
        })
    }

    /// The same client, whose calls, and those of its transactions and snapshots, may take so long.
    pub fn with_deadline(&self, deadline: Duration) -> TxnClient {
        TxnClient {
            core: self.core.clone(),
            deadline,
        }
    }

    /// Learns the regions of a range ahead of the first calls, so that these need not ask for them. Returns how many there are, at most
    /// `regions_max`.
    pub async fn warm_up(&self, range: impl Into<KeyRange>, regions_max: usize) -> Result<usize, Error> {
        self.core.router.warm_up(&mut self.call(), range.into(), regions_max).await
    }

    /// What this client has done so far: requests by RPC and outcome with their latencies, retries, look-ups of regions.
    pub fn metrics(&self) -> Metrics {
        self.core.router.pd.metrics()
    }

    /// The placement driver of the cluster.
    pub fn pd(&self) -> &Pd {
        &self.core.router.pd
    }

    /// A timestamp greater than every one given out before.
    pub async fn timestamp(&self) -> Result<Ts, Error> {
        self.core.router.pd.timestamp_within(&mut self.call()).await
    }

    /// `key` in the form that region borders are written in.
    pub fn border(&self, key: impl Into<Bytes>) -> Bytes {
        self.core.router.form.border(&self.core.router.form.wire(key.into()))
    }

    /// A transaction. It asks nobody before its first read, lock or commit, and that is when it begins for others.
    pub fn begin(&self, mut options: TxnOptions) -> Transaction {
        let deadline = *options.deadline.get_or_insert(self.deadline);
        Transaction::new(self.core.clone(), options, deadline)
    }

    /// Writes all `changes` or none, and returns the commit timestamp, `None` if there are none. A value is put, a key without one deleted.
    ///
    /// After a conflict it is tried again in a moment, as nothing was read. No try begins after the deadline; in a try, the commit and
    /// each lock have the deadline for themselves, so that the last one does not end undetermined for want of time.
    pub async fn write(&self, changes: Vec<(Bytes, Option<Bytes>)>, options: TxnOptions) -> Result<Option<Ts>, Error> {
        let mut call = Call::begin(options.deadline.unwrap_or(self.deadline), &self.core.router.jitter);
        loop {
            call.on_try();
            match self.begin(options.clone()).write(&changes).await {
                Err(error) if error.hint() == Hint::RetryTransaction => call.pause(Cause::Locked, 0, error).await?,
                ended => return ended,
            }
        }
    }

    /// Reads as of `ts`, which must be one that the placement driver gave, or [`Ts::MAX`].
    pub fn snapshot(&self, ts: Ts) -> Snapshot {
        Snapshot::new(self.core.clone(), ts, self.deadline)
    }

    /// Returns once all work in the background that was begun before is done: locks of ended transactions are gone then.
    pub async fn settled(&self) {
        self.core.background.settled().await;
    }

    fn call(&self) -> Call {
        Call::begin(self.deadline, &self.core.router.jitter)
    }
}
