//! A database and its snapshots as handles. `transaction` has the transactions, `queue` orders their calls, and `attempt` retries
//! them.

mod attempt;
mod queue;
mod transaction;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::database::{Run, Snapshot};
use client::{Applied, Check, CommitToken, Committed, Database, Isolation, KeyRange, Mutation, Present, ReadFrom};
use futures::{FutureExt, TryFutureExt};

pub use self::transaction::Txn;
use crate::local::{Client, Local};
use crate::scan::Pages;
use crate::{Expiry, Failure, Lease, Outcome, Reply, Scan, ScanRequest, Watch, options};

/// A database. Cheap to clone.
#[derive(Clone)]
pub struct Txns(Client<Database>);

/// A read-only snapshot. Clones share its timestamp.
#[derive(Clone)]
pub struct Snap(Arc<Local<LazySnapshot>>);

struct LazySnapshot {
    client: Database,
    from: ReadFrom,
    /// The keys of a stale snapshot.
    stale: Option<KeyRange>,
    /// Serves the reads of the leaders at a new timestamp, which the first one takes without a request to PD.
    present: Option<Present>,
    /// Serves all others. Without a timestamp, the first read sets it, and the deadline applies to that step separately.
    taken: OnceLock<Snapshot>,
}

impl Txns {
    /// Opens a [`client::Database`] with the text forms of [`options`]. Returns [`Reply::Txns`].
    pub async fn open(endpoints: String, options: String) -> Outcome {
        let (endpoints, options) = options::connection(&endpoints, &options)?;
        let db = client::open_with(&endpoints.join(","), options).await?;
        Ok(Reply::Txns(Txns(Client::new(Ok(db)))))
    }

    /// Returns a clone with a different deadline per call, which its transactions inherit.
    pub fn with_deadline(&self, deadline: Duration) -> Txns {
        Txns(Client::new(self.0.get().map(|client| client.with_deadline(deadline))))
    }

    /// Reads the current value. Returns [`Reply::Value`].
    pub fn get(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.snapshot(0, ReadFrom::Leader).get(key)
    }

    /// Returns [`Reply::Entries`] with at most one entry.
    pub fn get_entry(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.snapshot(0, ReadFrom::Leader).get_entry(key)
    }

    /// Returns [`Reply::Pairs`].
    pub fn batch_get(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        self.snapshot(0, ReadFrom::Leader).batch_get(keys)
    }

    /// Creates a scan of the data as it is at the first page read.
    pub fn scan(&self, request: ScanRequest) -> Scan {
        self.snapshot(0, ReadFrom::Leader).scan(request)
    }

    /// Returns [`Reply::Entries`].
    pub fn batch_get_entries(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        self.snapshot(0, ReadFrom::Leader).batch_get_entries(keys)
    }

    /// Like [`Txns::scan`], with pages of [`Reply::Entries`].
    pub fn scan_entries(&self, request: ScanRequest) -> Scan {
        self.snapshot(0, ReadFrom::Leader).scan_entries(request)
    }

    /// Commits one put. Returns [`Reply::Done`].
    pub fn put(&self, key: Bytes, value: Bytes, expiry: Expiry) -> impl Future<Output = Outcome> + Send + use<> {
        let put = Mutation::put(key, value).with_ttl(expiry);
        self.apply(Vec::new(), vec![put]).map_ok(|_| Reply::Done)
    }

    /// Commits one delete. Returns [`Reply::Done`].
    pub fn delete(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.apply(Vec::new(), vec![Mutation::delete(key)]).map_ok(|_| Reply::Done)
    }

    /// Returns [`Reply::Txn`] immediately. A transaction first contacts the cluster when it reads, locks or commits.
    pub fn begin(&self, options: String) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move {
            let (client, (options, isolation)) = (client?, options::txn(&options)?);
            Ok(Reply::Txn(Txn::new(isolated(client, isolation).begin_with(options), None)))
        }
    }

    /// Starts a run with the text form of [`options::run`], and immediately returns its first attempt as [`Reply::Txn`]. The
    /// binding calls the program's function with it, and then [`Txn::commit_attempt`] or [`Txn::abort_attempt`].
    /// It fails if the binding finds that it `is_nested` in the function of another run.
    pub fn run(&self, options: String, is_nested: bool) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move {
            let (client, (options, isolation)) = (client?, options::run(&options)?);
            if is_nested {
                return Err(Run::nested().into());
            }
            attempt::begin(Box::new(isolated(client, isolation).start_run(options))).await
        }
    }

    /// Commits all `mutations` if all `checks` hold, and otherwise fails. Returns [`Reply::Applied`].
    pub fn apply(&self, checks: Vec<Check>, mutations: Vec<Mutation>) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move {
            let Committed { commit_ts, counters } = client?.apply(checks, mutations).await?;
            transaction::start_background_work().await;
            Ok(Reply::Applied(Applied::Committed { commit_ts, counters }))
        }
    }

    /// Like [`Txns::apply`], but a failed check is a reply.
    pub fn try_apply(&self, checks: Vec<Check>, mutations: Vec<Mutation>) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move {
            let applied = client?.try_apply(checks, mutations).await?;
            transaction::start_background_work().await;
            Ok(Reply::Applied(applied))
        }
    }

    /// Acquires a lock with the text form of [`options::lease`]. Returns [`Reply::Lease`].
    pub fn lock(&self, key: Bytes, value: Bytes, options: String) -> impl Future<Output = Outcome> + Send + use<> {
        let handle = self.0.clone();
        async move {
            let acquired = handle.get()?.lock(key, options::lease(&options)?.value(value)).await;
            // Closing the client ends the wait.
            handle.get()?;
            Ok(Reply::Lease(Lease::new(acquired?)))
        }
    }

    /// Returns the value of a lock's holder as [`Reply::Value`].
    pub fn holder(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(Reply::Value(client?.holder(key).await?)) }
    }

    /// Settles the commit that [`Failure::token`] identifies. Returns [`Reply::Settled`].
    pub fn outcome(&self, token: String) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move {
            let token: CommitToken = token.parse()?;
            let outcome = client?.outcome(&token).await?;
            transaction::start_background_work().await;
            Ok(Reply::Settled(outcome))
        }
    }

    /// Returns a [`Reply::Ts`] that is greater than all earlier ones.
    pub fn timestamp(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(Reply::Ts(Some(client?.timestamp().await?.0))) }
    }

    /// Starts a watch with the text form of [`options::watch`]. Returns [`Reply::Watch`].
    pub fn watch(&self, range: KeyRange, options: String) -> impl Future<Output = Outcome> + Send + use<> {
        Watch::open(self.0.clone(), range, options, |client, range, options| async move {
            client.watch(range, options).await
        })
    }

    /// Returns the client's metrics in the Prometheus text format.
    pub fn metrics(&self) -> Result<String, Failure> {
        Ok(self.0.get()?.metrics().to_string())
    }

    /// Ends the client's watches and waits for locks, and fails later calls on this handle. Everything else continues.
    pub fn close(&self) {
        if let Some(client) = self.0.take() {
            client.close();
        }
    }

    /// Creates a snapshot at a `ts` from [`Txns::timestamp`]. With 0, the first read gets the timestamp.
    pub fn snapshot(&self, ts: u64, from: ReadFrom) -> Snap {
        let snapshot = self.0.get().map(|client| {
            let mut snapshot = LazySnapshot::new(client, from, None);
            if ts > 0 {
                snapshot.take(snapshot.client.snapshot_at(Ts(ts)));
            } else if from == ReadFrom::Leader {
                snapshot.present = Some(snapshot.client.txn_client().present());
            }
            snapshot
        });
        Snap(Local::new(snapshot))
    }

    /// Creates a snapshot whose first read gets the recovery point of `keys`; see [`Database::stale_snapshot`].
    pub fn stale_snapshot(&self, keys: KeyRange) -> Snap {
        let snapshot = |client| LazySnapshot::new(client, ReadFrom::Leader, Some(keys));
        Snap(Local::new(self.0.get().map(snapshot)))
    }
}

fn isolated(db: Database, isolation: Option<Isolation>) -> Database {
    isolation.map(|isolation| db.with_isolation(isolation)).unwrap_or(db)
}

fn sorted(mut keys: Vec<Bytes>) -> Vec<Bytes> {
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Returns the keys that have a value as [`Reply::Pairs`].
fn existing(keys: Vec<Bytes>, values: Vec<Option<Bytes>>) -> Reply {
    let pairs = keys.into_iter().zip(values).filter_map(|(key, value)| Some((key, value?)));
    Reply::Pairs(pairs.collect())
}

impl LazySnapshot {
    fn new(client: Database, from: ReadFrom, stale: Option<KeyRange>) -> LazySnapshot {
        let taken = OnceLock::new();
        LazySnapshot {
            client,
            from,
            stale,
            present: None,
            taken,
        }
    }

    /// Fixes the snapshot, unless a concurrent read already has.
    fn take(&self, snapshot: Snapshot) -> &Snapshot {
        self.taken.get_or_init(|| snapshot.read_from(self.from))
    }
}

enum Source<'a> {
    Present(&'a Present),
    Taken(&'a Snapshot),
}

impl Snap {
    async fn source(&self) -> Result<Source<'_>, Failure> {
        let lazy = self.0.get()?;
        if let Some(present) = &lazy.present {
            return Ok(Source::Present(present));
        }
        Ok(Source::Taken(match (lazy.taken.get(), &lazy.stale) {
            (Some(snapshot), _) => snapshot,
            (None, Some(keys)) => lazy.take(Box::pin(lazy.client.stale_snapshot(keys.clone())).await?),
            (None, None) => lazy.take(lazy.client.snapshot().await?),
        }))
    }

    /// Returns [`Reply::Ts`] with [`Snapshot::stale_time_ms`]. It counts as a read.
    pub fn stale_time(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let snap = self.clone();
        async move {
            Ok(Reply::Ts(match snap.source().await? {
                Source::Present(present) => present.ts().await.map(|_| None)?,
                Source::Taken(snapshot) => snapshot.stale_time_ms(),
            }))
        }
    }

    /// Returns [`Reply::Value`].
    pub fn get(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        let snap = self.clone();
        async move {
            Ok(Reply::Value(match snap.source().await? {
                Source::Present(present) => present.get(key).await?,
                Source::Taken(snapshot) => snapshot.get(key).await?,
            }))
        }
    }

    /// Returns [`Reply::Pairs`].
    pub fn batch_get(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        let (snap, keys) = (self.clone(), sorted(keys));
        async move {
            Ok(match snap.source().await? {
                Source::Present(present) => Reply::Pairs(present.batch_get(keys).await?),
                Source::Taken(snapshot) => existing(keys.clone(), snapshot.get_many(keys).await?),
            })
        }
    }

    /// Returns [`Reply::Entries`] with at most one entry.
    pub fn get_entry(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        self.batch_get_entries(vec![key])
    }

    /// Returns [`Reply::Entries`].
    pub fn batch_get_entries(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        let (snap, keys) = (self.clone(), sorted(keys));
        async move {
            Ok(Reply::Entries(match snap.source().await? {
                Source::Present(present) => present.batch_get_entries(keys).await?,
                Source::Taken(snapshot) => snapshot.get_entries(keys).await?.into_iter().flatten().collect(),
            }))
        }
    }

    pub fn scan(&self, request: ScanRequest) -> Scan {
        self.scan_with(request, |source, request| match source {
            Source::Present(present) => Pages::pairs(present.scan(request.range, request.options)),
            Source::Taken(snapshot) => Pages::pairs(snapshot.scan_with(request.range, request.options)),
        })
    }

    /// Creates a scan whose pages are [`Reply::Entries`].
    pub fn scan_entries(&self, request: ScanRequest) -> Scan {
        self.scan_with(request, |source, request| match source {
            Source::Present(present) => Pages::entries(present.scan_entries(request.range, request.options)),
            Source::Taken(snapshot) => Pages::entries(snapshot.scan_entries(request.range, request.options)),
        })
    }

    fn scan_with(&self, request: ScanRequest, open: fn(Source<'_>, ScanRequest) -> Pages) -> Scan {
        let snap = self.clone();
        Scan::unopened(move || {
            let (snap, request) = (snap.clone(), request.clone());
            async move { Ok(open(snap.source().await?, request)) }.boxed()
        })
    }
}
