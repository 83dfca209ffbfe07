//! The recommended API: [`open`] returns a [`Database`]. Each other language's `open` is a thin layer over it (RFC 42).
//!
//! ```no_run
//! # async fn example() -> Result<(), client::Error> {
//! let db = client::open("127.0.0.1:2379").await?;
//! db.put(("user", 7), "Ada").await?;
//! db.run(async |txn| match txn.get(("user", 7)).await? {
//!     Some(name) => txn.put_with_ttl("session", name, std::time::Duration::from_secs(60)).await,
//!     None => Ok(()),
//! })
//! .await
//! # }
//! ```
//!
//! A database has the same keys and rules as the [`TxnClient`] below it. It adds tuples as keys, and calls without a transaction.

mod key;
mod run;
mod snapshot;
mod transaction;

use std::time::Duration;

use base::Ts;
use base::secret::{hide, is_key_text};
use bytes::Bytes;
use futures::stream::BoxStream;

pub use self::key::{Key, Keys};
pub use self::run::Run;
pub use self::snapshot::Snapshot;
pub use self::transaction::Transaction;
use crate::{
    Applied, Check, ClientOptions, CommitToken, Committed, Entry, Error, Expiry, Isolation, Lease, LeaseOptions, Metrics,
    Mutation, Outcome, Pair, Profile, ScanOptions, TxnClient, TxnOptions, Watch, WatchError, WatchOptions,
};

/// The transactional keys of a cluster or a keyspace. Each call is a transaction of its own. Clones share connections and caches.
#[derive(Clone)]
pub struct Database {
    client: TxnClient,
}

/// The pairs of a range, which are read page by page. After an error with [`Hint::Retry`](crate::Hint::Retry), polling it again resumes the scan.
pub type Scan = BoxStream<'static, Result<Pair, Error>>;

/// Connects to a cluster. `address` lists endpoints of PD or entry ports, separated by commas. It can instead be the path of a
/// [`Profile`], which ends in `.profile`.
pub async fn open(address: &str) -> Result<Database, Error> {
    open_with(address, ClientOptions::default()).await
}

/// Like [`open`], with options. They override the keyspace and the certificates of a profile.
pub async fn open_with(address: &str, options: ClientOptions) -> Result<Database, Error> {
    if is_key_text(address) {
        let address = hide(address).to_owned();
        return Err(Error::BadAddress { address });
    }
    let (endpoints, options) = if address.ends_with(".profile") {
        let profile = Profile::load(address).map_err(|error| Error::Certificates(error.into_tls()))?;
        (profile.endpoints.clone(), profile.complete(options))
    } else {
        (
            address.split(',').map(|endpoint| endpoint.trim().to_owned()).collect(),
            options,
        )
    };
    Ok(TxnClient::connect(&endpoints, options).await?.into())
}

/// The database shares the client's connections, so a program can move to it one call at a time.
impl From<TxnClient> for Database {
    fn from(client: TxnClient) -> Database {
        Database { client }
    }
}

impl Database {
    /// Returns the value of `key`, or `None` if there is none.
    pub async fn get(&self, key: impl Key) -> Result<Option<Bytes>, Error> {
        self.client.present().get(key.into_key()).await
    }

    /// Like [`Database::get`], with the commit timestamp and the expiry.
    pub async fn get_entry(&self, key: impl Key) -> Result<Option<Entry>, Error> {
        self.client.get_entry(key.into_key()).await
    }

    /// Returns the values of `keys` at one moment, in the same order.
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl Key>) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = Vec::from_iter(keys.into_iter().map(Key::into_key));
        let pairs = self.client.present().batch_get(keys.iter().cloned()).await?;
        Ok(snapshot::values_of(&keys, &pairs))
    }

    /// Streams the pairs of a prefix or a range in key order, as they were when the stream was first polled.
    pub fn scan(&self, keys: impl Keys) -> Scan {
        self.scan_with(keys, ScanOptions::default())
    }

    /// Like [`Database::scan`], with a limit, in reverse or without values.
    pub fn scan_with(&self, keys: impl Keys, options: ScanOptions) -> Scan {
        self.client.present().scan(keys.into_range(), options)
    }

    /// Sets `key`, and makes it permanent.
    pub async fn put(&self, key: impl Key, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.put_with_ttl(key, value, Expiry::Never).await
    }

    /// Sets `key` to a value that expires after a [`Duration`], or as another [`Expiry`] says.
    pub async fn put_with_ttl(&self, key: impl Key, value: impl AsRef<[u8]>, ttl: impl Into<Expiry>) -> Result<(), Error> {
        let put = Mutation::put(key.into_key(), Bytes::copy_from_slice(value.as_ref()));
        self.apply([], [put.with_ttl(ttl)]).await.map(drop)
    }

    /// Deletes `key` if it exists.
    pub async fn delete(&self, key: impl Key) -> Result<(), Error> {
        self.apply([], [Mutation::delete(key.into_key())]).await.map(drop)
    }

    /// Commits all `mutations` if all `checks` hold, atomically and at most once. A failed check is an error. See
    /// [`TxnClient::apply`] for that error and for the cost.
    pub async fn apply(&self, checks: impl Into<Vec<Check>>, mutations: impl Into<Vec<Mutation>>) -> Result<Committed, Error> {
        self.client.apply(checks.into(), mutations.into()).await
    }

    /// Like [`Database::apply`], but a failed check is a result.
    pub async fn try_apply(&self, checks: impl Into<Vec<Check>>, mutations: impl Into<Vec<Mutation>>) -> Result<Applied, Error> {
        self.client.try_apply(checks.into(), mutations.into()).await
    }

    /// Begins a serializable transaction that you commit yourself. Unlike [`Database::run`], it leaves conflicts to the caller;
    /// see [`Error::is_conflict`].
    pub fn begin(&self) -> Transaction {
        self.begin_with(TxnOptions::default())
    }

    /// Like [`Database::begin`], with options.
    pub fn begin_with(&self, options: TxnOptions) -> Transaction {
        Transaction(self.client.begin(options))
    }

    /// Returns a view of the data as it is now.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        Ok(Snapshot(self.client.snapshot(self.timestamp().await?)))
    }

    /// Returns the latest view of `keys` that a standby or a fenced cluster serves, or the present on a primary. It rejects reads
    /// of other keys.
    pub async fn stale_snapshot(&self, keys: impl Keys) -> Result<Snapshot, Error> {
        self.client.recovery_point(keys.into_range()).await.map(Snapshot)
    }

    /// Returns a view of the data at an earlier [`Database::timestamp`] or commit. Its reads fail if `ts` is in the future.
    pub fn snapshot_at(&self, ts: Ts) -> Snapshot {
        Snapshot(self.client.snapshot_at(ts))
    }

    /// Watches a prefix or a range for changes. [`KeyRange::key`](crate::KeyRange::key) selects a single key.
    pub async fn watch(&self, keys: impl Keys, options: WatchOptions) -> Result<Watch, WatchError> {
        self.client.watch(keys.into_range(), options).await
    }

    /// Waits until the lock at `key` is free, and acquires it; see [`TxnClient::lock`].
    pub async fn lock(&self, key: impl Key, options: LeaseOptions) -> Result<Lease, Error> {
        self.client.lock(key.into_key(), options).await
    }

    /// Returns the [value](LeaseOptions::value) of a lock's holder, or `None` if the lock is free.
    pub async fn holder(&self, key: impl Key) -> Result<Option<Bytes>, Error> {
        self.client.holder(key.into_key()).await
    }

    /// Settles a write by the token of its [`Error::Undetermined`]. Unless it is committed, this rolls it back permanently.
    pub async fn outcome(&self, token: &CommitToken) -> Result<Outcome, Error> {
        self.client.outcome(token).await
    }

    /// Returns a timestamp that is greater than all earlier ones.
    pub async fn timestamp(&self) -> Result<Ts, Error> {
        self.client.timestamp().await
    }

    /// Returns request, latency, retry and region cache metrics.
    pub fn metrics(&self) -> Metrics {
        self.client.metrics()
    }

    /// Returns the same database with another deadline per call.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Database {
        self.client.with_deadline(deadline).into()
    }

    /// Returns the same database with another isolation for its transactions.
    #[must_use]
    pub fn with_isolation(&self, isolation: Isolation) -> Database {
        self.client.with_isolation(isolation).into()
    }

    /// Returns the isolation of its transactions.
    pub fn isolation(&self) -> Isolation {
        self.client.isolation()
    }

    /// Returns the layer below, which has the same keys and connections.
    pub fn txn_client(&self) -> &TxnClient {
        &self.client
    }

    /// Ends the database's watches and its waits for locks. Clones stay usable, and the connections close with the last of them.
    pub fn close(self) {
        self.client.close();
    }
}
