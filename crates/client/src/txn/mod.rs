//! Optimistic and pessimistic transactions, using TiKV's variant of Percolator with async commit and 1PC.
//!
//! A [`Transaction`] reads through its [`Snapshot`], keeps writes in `buffer` and, if pessimistic, takes `locks`. At commit it
//! becomes a `plan`, which `commit` executes. `resolve` handles other transactions' locks according to their `txn_status`.
//! `losses` prevents the commit after a lost write. `buffer`, `losses`, `plan`, `key_error` and `txn_status` perform no I/O.
//! `reads` notes what the commit depends on, and `validate` checks that at the commit timestamp, or the store does (`one_step`).
//! `run` repeats a transaction until it commits, and settles an unknown commit with `outcome`. `apply` runs conditional batches.
//! Runs that conflict take `turns`, and then lock keys in `advance`.
//!
//! Invariants:
//!
//! - A commit has every write that was started, unless it was undone.
//! - In 2PC, no key is committed before the primary.
//! - A transaction is rolled back only if it is certainly not committed.
//! - `run` starts an attempt only when no earlier one can commit.
//! - Secondary commits and rollbacks continue after the caller stops waiting.

mod advance;
mod apply;
mod background;
mod buffer;
mod commit;
mod contention;
mod entry;
mod gaps;
mod gc;
mod heartbeat;
mod key_error;
mod lease;
mod locks;
mod losses;
mod merge;
mod one_step;
mod options;
mod outbox;
mod outcome;
mod plan;
mod present;
mod reads;
mod resolve;
mod run;
mod snapshot;
mod stale;
mod start;
mod transaction;
mod turns;
mod txn_status;
mod validate;

use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use base::expiry::Ttl;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use tls::Dialer;

pub use apply::{Applied, Check, Committed, Mutation};
pub use gc::GcPolicy;
pub use gc::ranges::ranges_to_scan;
pub use lease::{Lease, LeaseOptions, Place};
pub use options::{LockWait, TxnOptions};
pub use outcome::Outcome;
pub use present::Present;
pub use run::{RemoteCommit, RemoteRun, Run, RunOptions, RunStep};
pub use snapshot::Snapshot;
#[doc(hidden)]
pub use stale::RecoveryPoint;
pub use transaction::{Savepoint, Transaction};

use crate::cache::Region;
use crate::call::{Call, Lane};
use crate::keys::{KeyRange, Mode};
use crate::pd::Pd;
use crate::retry::Cause;
use crate::route::Router;
use crate::watch::{Change, ChangeKind, Closer, HubSlot, Puts, Source};
use crate::{ClientOptions, Entry, Error, ErrorCode, Hint, Isolation, Metrics, ScanOptions, Watch, WatchError, WatchOptions};

/// A transactional client. Clones share connections, the region cache and the transaction status cache.
///
/// The deadline applies to each call. For scans, [`TxnClient::resolve_locks`] and [`TxnClient::gc`], it applies to each
/// page.
#[derive(Clone)]
pub struct TxnClient {
    core: Arc<Core>,
    /// The time limit for each call.
    deadline: Duration,
    isolation: Isolation,
    lane: Lane,
    watches: Arc<HubSlot>,
    closer: Closer,
}

/// The state shared by all transactions of a client.
pub(crate) struct Core {
    router: Router,
    statuses: resolve::TxnStatusCache,
    background: background::Background,
    outbox: outbox::Outbox,
    contention: contention::Contention,
    /// The keys that batches have checked, and recently were not allowed to lock.
    unlockable: contention::Contention,
    turns: parking_lot::Mutex<turns::Turns>,
    spares: apply::Spares,
}

impl TxnClient {
    /// Connects through any of the placement driver's `endpoints`, `host:port` or `http://host:port`.
    pub async fn connect(endpoints: &[impl AsRef<str>], options: ClientOptions) -> Result<TxnClient, Error> {
        let dialer = Dialer::new(options.tls.as_ref()).map_err(Error::Certificates)?;
        TxnClient::connect_with(dialer, endpoints, options).await
    }

    /// For Ferrite's HTTP API: connects with `dialer` instead of [`ClientOptions::tls`].
    #[doc(hidden)]
    pub async fn connect_with(dialer: Dialer, endpoints: &[impl AsRef<str>], options: ClientOptions) -> Result<TxnClient, Error> {
        Ok(TxnClient {
            deadline: options.deadline,
            isolation: options.isolation,
            lane: Lane::Ordinary,
            watches: Arc::default(),
            closer: Closer::default(),
            core: Arc::new(Core {
                router: Router::connect_with(dialer, endpoints, options, Mode::Txn).await?,
                statuses: Default::default(),
                background: Default::default(),
                outbox: Default::default(),
                contention: Default::default(),
                unlockable: Default::default(),
                turns: Default::default(),
                spares: Default::default(),
            }),
        })
    }

    /// Connects to all keyspaces of API V2, for a standby. Keys include their prefix.
    #[doc(hidden)]
    pub async fn connect_to_all_keyspaces(endpoints: &[impl AsRef<str>], options: ClientOptions) -> Result<TxnClient, Error> {
        let mut client = TxnClient::connect(endpoints, options).await?;
        let router = &mut Arc::get_mut(&mut client.core).expect("it is new").router;
        router.form = crate::keys::KeyForm::Prefixed(b'x');
        Ok(client)
    }

    /// Returns a clone with a different deadline, which its transactions and snapshots inherit.
    pub fn with_deadline(&self, deadline: Duration) -> TxnClient {
        TxnClient {
            deadline,
            closer: self.closer.derive(),
            ..self.clone()
        }
    }

    /// Returns a clone whose transactions and runs have this isolation. Batches are serializable in any case.
    pub fn with_isolation(&self, isolation: Isolation) -> TxnClient {
        TxnClient {
            isolation,
            ..self.with_deadline(self.deadline)
        }
    }

    /// Returns the isolation of its transactions.
    pub fn isolation(&self) -> Isolation {
        self.isolation
    }

    /// Loads up to `regions_max` regions of a range into the region cache and returns their number.
    pub async fn warm_up(&self, range: impl Into<KeyRange>, regions_max: usize) -> Result<usize, Error> {
        self.core.router.warm_up(&mut self.call(), range.into(), regions_max).await
    }

    /// Returns request, latency, retry and region cache metrics.
    pub fn metrics(&self) -> Metrics {
        self.core.router.pd.metrics()
    }

    /// The placement driver of the cluster.
    pub fn pd(&self) -> &Pd {
        &self.core.router.pd
    }

    /// Returns a timestamp greater than all earlier ones.
    pub async fn timestamp(&self) -> Result<Ts, Error> {
        self.core.router.pd.timestamp_within(&mut self.call()).await
    }

    /// For Ferrite's own tools. Returns `key` as the stores get it.
    #[doc(hidden)]
    pub fn wire_key(&self, key: Bytes) -> Bytes {
        self.core.router.form.wire(key)
    }

    /// Encodes `key` as a region boundary.
    pub fn border(&self, key: impl Into<Bytes>) -> Bytes {
        self.core.router.form.boundary(&self.core.router.form.wire(key.into()))
    }

    /// Creates a transaction without contacting the cluster. Its first read, lock or commit takes the start timestamp.
    pub fn begin(&self, mut options: TxnOptions) -> Transaction {
        let deadline = *options.deadline.get_or_insert(self.deadline);
        Transaction::new(self.core.clone(), options, self.isolation, deadline)
    }

    /// Applies `changes` atomically and returns the commit timestamp, or `None` if `changes` is empty. A value of `None`
    /// deletes the key.
    ///
    /// Conflicts are retried, and no attempt starts after the deadline. Within an attempt, the commit and each lock get a
    /// full deadline, so that the last attempt does not become undetermined for lack of time.
    ///
    /// A small write to keys that recently had a conflict queues for their locks, like a pessimistic transaction.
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

    /// Returns a snapshot at `ts`, which must be a timestamp from PD or [`Ts::MAX`].
    pub fn snapshot(&self, ts: Ts) -> Snapshot {
        Snapshot::new(self.core.clone(), ts, self.deadline)
    }

    /// Like [`TxnClient::snapshot`], for a timestamp from anywhere. Its reads fail while `ts` is in the future.
    pub fn snapshot_at(&self, ts: Ts) -> Snapshot {
        self.snapshot(ts).chosen_by_program()
    }

    /// Returns the latest snapshot of `range` that may be read here, for a reader that accepts stale data.
    ///
    /// On a [standby or a fenced cluster](crate::ErrorCode::Fenced), which rejects other reads, that is its recovery point: an
    /// earlier state of the primary, with whole transactions. On a primary, it is the present. It rejects reads of other keys.
    pub async fn recovery_point(&self, range: impl Into<KeyRange>) -> Result<Snapshot, Error> {
        Ok(self.snapshot_of(self.find_recovery_point(range.into()).await?))
    }

    /// For Ferrite's own tools, which pass the point to a later request.
    #[doc(hidden)]
    pub async fn find_recovery_point(&self, keys: KeyRange) -> Result<RecoveryPoint, Error> {
        let (ts, time) = self.core.router.recovery_point(&mut self.call(), false, keys.clone()).await?;
        let stale_time_ms = time.map(|time| time.0);
        Ok(RecoveryPoint { keys, ts, stale_time_ms })
    }

    /// For Ferrite's own tools: `point` must be from [`TxnClient::find_recovery_point`].
    #[doc(hidden)]
    pub fn snapshot_of(&self, point: RecoveryPoint) -> Snapshot {
        self.snapshot(point.ts).at_recovery_point(point)
    }

    /// Waits for the background work started so far, which releases the locks of finished transactions.
    pub async fn settled(&self) {
        self.core.background.settled().await;
    }

    /// Watches a range for changes. See [`Watch`] for the guarantees.
    pub async fn watch(&self, range: impl Into<KeyRange>, options: WatchOptions) -> Result<Watch, WatchError> {
        Watch::open(Arc::new(self.clone()), self.deadline, range.into(), options).await
    }

    /// Ends the watches of this client, and drops it. Other clones stay usable, and the connections close with the last of them.
    /// On a handle from a `with_` method, this ends only that handle's watches.
    pub fn close(self) {
        self.closer.close();
    }

    /// For Ferrite's own tools: declares the watches of this client and its clones to be those of `follower`. Breaks in
    /// history then do not end them, so the caller must handle `Watch::breaks` after each batch.
    #[doc(hidden)]
    pub fn watch_as(&self, follower: proto::cdcpb::Follower) {
        *self.watches.follower.lock() = follower;
    }

    /// For Ferrite's own tools: the requests of this client and its clones yield to others in a busy store.
    #[doc(hidden)]
    pub fn set_low_priority(&self) {
        self.core
            .router
            .is_background
            .store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// For Ferrite's own tools: standbys and fenced clusters serve all reads of this client and its clones. The caller must know
    /// which timestamps are recovery points.
    #[doc(hidden)]
    pub fn read_recovery_points(&self) {
        let router = &self.core.router;
        router.reads_recovery_points.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// For Ferrite's own tools: this client and its clones use the keys that `owner` has closed, and write no others. Zero makes
    /// them ordinary clients again.
    #[doc(hidden)]
    pub fn set_fence_token(&self, owner: Ts) {
        self.core
            .router
            .fence_token
            .store(owner.0, std::sync::atomic::Ordering::Relaxed);
    }

    fn call(&self) -> Call {
        let mut call = Call::begin(self.deadline, &self.core.router.jitter);
        call.lane = self.lane;
        call
    }
}

impl Core {
    /// Keeps `feature` from TiKV, which ignores unknown fields. For example, it would store a value with a TTL permanently.
    fn require_ferrite(&self, feature: &str) -> Result<(), Error> {
        if self.router.pd.is_tikv() {
            let message = format!("only Ferrite supports {feature}");
            return Err(Error::refused(ErrorCode::Unsupported, message));
        }
        Ok(())
    }

    fn check_validation_support(&self) -> Result<(), Error> {
        self.require_ferrite(
            "a serializable transaction that reads more than it locks: set the option serializable to false (`Isolation::Snapshot` \
             in Rust) to accept snapshot isolation",
        )
    }

    fn check_ttl_support(&self, ttl: Ttl) -> Result<(), Error> {
        match ttl {
            Ttl::Never => Ok(()),
            _ => self.require_ferrite("a TTL on a transactional key"),
        }
    }
}

impl Source for TxnClient {
    fn router(&self) -> &Router {
        &self.core.router
    }

    fn watches(&self) -> &HubSlot {
        &self.watches
    }

    fn closer(&self) -> &Closer {
        &self.closer
    }

    fn is_raw(&self) -> bool {
        false
    }

    fn puts(&self, range: KeyRange, ts: Ts) -> Puts {
        let put = move |entry: Entry| Change {
            value: entry.value,
            value_ts: if entry.commit_ts.is_some() { entry.commit_ts } else { ts },
            expires_at: entry.expires_at,
            ..Change::new(ChangeKind::Put, entry.key, ts)
        };
        let entries = self.snapshot(ts).scan_entries(range, ScanOptions::default());
        entries.map_ok(put).boxed()
    }

    fn resolve_old_locks<'a>(&'a self, region: &'a Region) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.push_locks(region))
    }
}
