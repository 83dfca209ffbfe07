//! Serves the transactional requests of one store. It connects the service to the [`txn`] crate.
//!
//! Requests arrive from `kv_server::service` with the client's keys, which [`keys`] checks and encodes. Commands go through the
//! [`Scheduler`] of their region, which `shell` drives. Reads bypass it ([`read`]), and [`ConcurrencyManager`] keeps the two
//! consistent. `contention` lets requests for a hot key wait briefly instead of failing. Lock waits are sent to the deadlock
//! detector, which may be on another store ([`deadlock`]). [`gc`] collects old versions, and [`sweep`] deletes
//! expired keys.
//!
//! The logic of the commands is in `txn`, and the conversion to wire errors is in [`crate::error`].

mod admin;
mod apply;
mod backup;
mod breaks;
mod commit;
mod contention;
pub mod deadlock;
mod expiry;
mod first_read;
#[cfg(test)]
mod fixture;
pub mod flashback;
pub mod gc;
pub(crate) mod import;
pub mod keys;
mod lease_queues;
mod lease_wait;
mod pairs;
pub mod ranges;
pub mod read;
pub mod replica;
mod shared_gets;
mod shell;
pub mod sweep;
mod timestamps;
mod ts_validator;
pub mod wire;

use std::sync::{Arc, OnceLock};

use base::level::gates;
use base::{MonoTime, RegionId, SharedLevel, Ts, runtime};
use engine::Engine;
use engine::kv::{self, Kv};
use limits::LimitExceeded;
use proto::deadlock::WaitForEntry;
use proto::ferrite_raft::Cause;
use proto::metapb::Region;
use tokio::sync::oneshot;
use tracing::debug;
use txn::command::Prewrite;
use txn::concurrency::ConcurrencyManager;
use txn::resolved_ts::MinCommitTsCache;
use txn::scheduler::{Config, Event, MemoryLockSnapshot, Scheduler};
use txn::{Command, Error as TxnError, Key, Output};

use crate::ApiVersion;
use crate::budget::BudgetError;
use crate::call::Call;
use crate::injected_bugs::{self, Bug};
use crate::offload::Scans;
use crate::stamps::Stamper;
pub use crate::stamps::Timestamps;
use crate::throttle::{self, Throttle};
use crate::trace::{self, Stage};
use keys::Keys;
pub use shared_gets::SharedGets;
use shell::Shell;
pub use timestamps::{LocalTimestamps, TimestampRanges};
use ts_validator::TsValidator;

/// Why a transactional request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Txn(#[from] TxnError),
    #[error("store holds data of API {store}, but the request uses API version {request}")]
    ApiVersion { store: &'static str, request: i32 },
    #[error("a store with API V1TTL does not support transactions")]
    NoTransactions,
    #[error("key is not a transactional key: API V2 requires the prefix `x` and a three-byte keyspace id")]
    KeyMode,
    #[error(transparent)]
    LimitExceeded(#[from] LimitExceeded),
    #[error(transparent)]
    Panicked(#[from] crate::panic::Panicked),
    #[error("range ends before it starts")]
    InvertedRange,
    #[error("cannot flash back the region: {0}")]
    Flashback(String),
    #[error(
        "the changes of the keys since timestamp {base_ts} are unknown, because {cause} at {at} has changed their history: take \
         a full backup"
    )]
    BrokenIncrement { base_ts: Ts, cause: Cause, at: Ts },
}

impl BudgetError for Error {
    fn is_over_budget(&self) -> bool {
        matches!(self, Error::LimitExceeded(LimitExceeded::Answers))
    }
}

pub type Result<T> = std::result::Result<T, Error>;

/// The dependencies of the transaction layer.
pub struct Parts {
    pub kv: Arc<dyn Kv>,
    /// The store's engine, for operations that bypass regions.
    pub engine: Arc<dyn Engine>,
    /// The same on all stores of a cluster. It never changes.
    pub api: ApiVersion,
    pub timestamps: Timestamps,
    pub timestamp_ranges: TimestampRanges,
    pub detectors: Arc<dyn deadlock::DetectorLocator>,
    pub leaders: Arc<dyn replica::Leaders>,
    pub scheduler: Config,
    pub safe_point: txn::gc::SafePoint,
    pub scans: Scans,
    pub throttle: Throttle,
}

/// Transactions of one store.
pub struct Txn {
    scans: Scans,
    throttle: Throttle,
    kv: Arc<dyn Kv>,
    engine: Arc<dyn Engine>,
    api: ApiVersion,
    concurrency: Arc<ConcurrencyManager>,
    ts_validator: Arc<TsValidator>,
    shell: Arc<Shell>,
    deadlocks: Arc<deadlock::Deadlocks>,
    timestamps: Timestamps,
    leaders: Arc<dyn replica::Leaders>,
    resolved_ts_cache: replica::ResolvedTsCache,
    min_commit_ts_cache: Arc<MinCommitTsCache>,
    /// Unset in a store that has no older peers, such as a test's.
    level: OnceLock<SharedLevel>,
}

impl Txn {
    /// Must be called within the runtime that will run the background tasks.
    pub fn new(parts: Parts) -> Txn {
        // `max_ts` can start at zero. Each region raises it to a fresh TSO timestamp before its first async commit, which covers
        // the reads from before a restart.
        let concurrency = Arc::new(ConcurrencyManager::new(Ts(0), parts.safe_point));
        let deadlocks = Arc::new(deadlock::Deadlocks::new(parts.detectors));
        let (waits, inbox) = deadlock::queue();
        let shell = Shell::start(
            parts.kv.clone(),
            concurrency.clone(),
            parts.timestamps.clone(),
            parts.timestamp_ranges,
            waits,
            parts.scheduler,
            parts.scans.disk.clone(),
        );
        let reporter = deadlock::Reporter(Arc::downgrade(&shell));
        runtime::spawn(deadlock::run(deadlocks.clone(), inbox, reporter));
        Txn {
            scans: parts.scans,
            throttle: parts.throttle,
            kv: parts.kv,
            engine: parts.engine,
            api: parts.api,
            ts_validator: TsValidator::start(concurrency.clone(), parts.timestamps.clone()),
            concurrency,
            shell,
            deadlocks,
            timestamps: parts.timestamps,
            leaders: parts.leaders,
            resolved_ts_cache: replica::ResolvedTsCache::default(),
            min_commit_ts_cache: Arc::default(),
            level: OnceLock::new(),
        }
    }

    /// Takes timestamps from `local` whenever it has some.
    pub fn prefer_local_timestamps(&self, local: LocalTimestamps) {
        let is_first = self.shell.timestamp_queue.local.set(local).is_ok();
        assert!(is_first, "a process has one PD member");
    }

    pub fn follow_level(&self, level: SharedLevel) {
        assert!(self.level.set(level).is_ok(), "a store has one level");
    }

    /// Returns true if flashbacks and restores bring back no [lease](base::lease). All stores must agree on that, because each
    /// replica stages its own files, and any store may compute a checksum.
    pub fn recognizes_leases(&self) -> bool {
        self.level.get().is_none_or(|level| level.get().has(gates::SPARED_LEASES))
    }

    /// Returns the set of keys that a call may use.
    pub fn keys(&self, call: &Call) -> Result<Keys> {
        Keys::of(self.api, call.version)
    }

    /// Rejects a timestamp that is far ahead of PD.
    pub(crate) async fn check_issued(&self, ts: Ts) -> Result<()> {
        Ok(self.ts_validator.validate(ts).await?)
    }

    /// Returns `ts` if PD has issued it, and otherwise a timestamp that PD issued a few seconds ago at most.
    pub async fn limit_to_issued(&self, ts: Ts) -> Result<Ts> {
        if ts != Ts::MAX {
            self.check_issued(ts).await?;
        }
        Ok(ts.min(self.concurrency.max_ts_limit()))
    }

    /// Validates the timestamp of a read, and raises `max_ts` to it.
    async fn record_read(&self, ts: Ts) -> Result<()> {
        if ts != Ts::MAX && !injected_bugs::on(Bug::ReadNotRecorded) {
            self.ts_validator.validate(ts).await?;
            self.concurrency.raise_max_ts(ts);
        }
        Ok(())
    }

    /// Like [`Txn::record_read`], but returns false instead of asking PD.
    fn try_record_read(&self, ts: Ts) -> bool {
        let is_valid = ts == Ts::MAX || self.ts_validator.try_validate(ts);
        if is_valid && !injected_bugs::on(Bug::ReadNotRecorded) {
            self.concurrency.raise_max_ts(ts);
        }
        is_valid
    }

    /// Runs a command on the call's region. The command continues even if the caller stops waiting.
    pub async fn run(&self, call: &Call, mut command: Command) -> Result<Output> {
        self.ts_validator.validate(command.max_ts()).await?;
        if let Command::PessimisticLock(lock) = &mut command {
            lock.expiry_time = self.expiry_time(call.now);
        }
        if let Some(targets) = self.closed_keys(call, &command) {
            Box::pin(self.check_fences(call, targets)).await.map_err(read::region)?;
        }
        self.throttle
            .admit(call, || throttle::command_cost(&command))
            .await
            .map_err(read::region)?;
        let command = Arc::new(command);
        Ok(match &*command {
            Command::Prewrite(prewrite)
                if prewrite.reads.is_some() || (prewrite.rejects_newer_records() && !prewrite.mutations.is_empty()) =>
            {
                self.prewrite_with_waits(call, &command, prewrite).await?
            }
            other => match self.submit(call.ctx.clone(), command.clone(), call.deadline).await {
                Err(error) if matches!(other, Command::Commit(_)) => return Err(self.mask_inconclusive(error).into()),
                outcome => outcome?,
            },
        })
    }

    /// Runs `command`, which is `prewrite`, with the waits of [`contention`].
    async fn prewrite_with_waits(&self, call: &Call, command: &Arc<Command>, prewrite: &Prewrite) -> txn::Result<Output> {
        let contention = &self.shell.contention;
        let mut watch = contention.watch(call, &prewrite.mutations[0].key);
        loop {
            let outcome = self.submit(call.ctx.clone(), command.clone(), call.deadline).await;
            let locks = match &outcome {
                Ok(Output::Prewritten(done)) => &done.locked[..],
                _ => &[],
            };
            // Clients treat the lock of a newer transaction as a conflict.
            let newer_lock = locks.iter().find(|locked| locked.lock.start_ts > prewrite.start_ts);
            let lost_key = match &outcome {
                Err(TxnError::WriteConflict { key, .. }) => Some(key),
                _ => newer_lock.map(|locked| &locked.key),
            };
            // Only the optimistic writers of a key take turns. A key that is only read is waited for as in any read.
            let is_contested = |key: &&Key| prewrite.rejects_newer_records() && command.keys().any(|written| written == *key);
            // Boxed, so that these rare paths do not enlarge every request.
            if let Some(key) = lost_key.filter(is_contested) {
                Box::pin(contention.wait_for_turn(call, key)).await;
            } else if let Some(locked) = locks.first()
                && let Some(next) = Box::pin(watch.wait(locked)).await
            {
                watch = next;
                continue;
            }
            return outcome;
        }
    }

    /// Submits a client's command or an internal one to the scheduler, and waits for its result.
    async fn submit(&self, ctx: kv::Context, command: impl Into<Arc<Command>>, deadline: MonoTime) -> txn::Result<Output> {
        let (sender, receiver) = oneshot::channel();
        let region = ctx.region;
        let event = Event::Submit {
            ctx,
            command: command.into(),
            deadline,
            reply: Box::new(move |outcome, details| drop(sender.send((outcome, details)))),
        };
        self.shell.send(region, event);
        let stopped = TxnError::Region {
            proposed: true,
            source: kv::Error::Shutdown,
        };
        let (outcome, details) = trace::wait(Stage::Scheduler, receiver).await.or(Err(stopped))?;
        trace::record_command(details);
        outcome
    }

    /// Persists the in-memory pessimistic locks of a region that this store leads, and disables new ones for a while. Locks that
    /// are not written by `deadline` may be lost. That affects a transaction only if another one writes the key.
    pub async fn persist_locks(&self, region: &Region, deadline: MonoTime) {
        let ctx = kv::Context {
            region: RegionId(region.id),
            epoch: region.region_epoch.unwrap_or_default(),
            ..kv::Context::default()
        };
        let stored = self.submit(ctx, Command::PersistLocks { keys: Vec::new() }, deadline).await;
        if let Err(error) = stored {
            debug!(region_id = region.id, error = %base::log::chain(&error), "pessimistic locks in memory may be lost");
        }
    }

    /// Returns the in-memory pessimistic locks in a range of the call's region.
    fn memory_locks(&self, call: &Call, start: &[u8], end: &[u8]) -> MemoryLockSnapshot {
        let region = call.ctx.region;
        self.shell
            .inspect(region, |scheduler| scheduler.memory_locks(region, start, end))
    }

    /// Returns the lock waits on this store, in key order.
    pub fn waits(&self) -> Vec<WaitForEntry> {
        let mut waits: Vec<_> = self.shell.inspect_all(Scheduler::waits).flatten().collect();
        waits.sort_by(|left, right| left.key.cmp(&right.key));
        waits.into_iter().map(wire::wait_entry).collect()
    }

    /// What clients have broadcast about their long transactions.
    pub fn min_commit_ts_cache(&self) -> &Arc<MinCommitTsCache> {
        &self.min_commit_ts_cache
    }

    pub(crate) fn concurrency(&self) -> &Arc<ConcurrencyManager> {
        &self.concurrency
    }

    pub(crate) fn timestamps(&self) -> &Timestamps {
        &self.timestamps
    }

    pub(crate) fn set_stamper(&self, stamper: Arc<Stamper>) {
        assert!(self.shell.stamper.set(stamper).is_ok(), "a store has one stamper");
    }

    /// Returns the stamper, if the store serves change feeds.
    pub(crate) fn stamper(&self) -> Option<&Arc<Stamper>> {
        self.shell.stamper.get()
    }

    /// Returns this store's deadlock detector.
    pub fn deadlocks(&self) -> &Arc<deadlock::Deadlocks> {
        &self.deadlocks
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::future::ready;
    use std::time::Duration;

    use base::WallTime;
    use bytes::Bytes;
    use engine::Cf;
    use engine::kv::{MemKv, Modify, memory};
    use futures::FutureExt;
    use futures::future::BoxFuture;
    use txn::mvcc::{Isolation, ReadOptions};
    use txn::{Lock, LockKind, Write, WriteKind};

    use super::*;

    struct NoDetector;

    impl deadlock::DetectorLocator for NoDetector {
        fn local_leadership(&self) -> Option<(base::RegionId, u64)> {
            None
        }

        fn leader_address(&self) -> BoxFuture<'static, Option<String>> {
            ready(None).boxed()
        }
    }

    /// Creates a transaction layer on one in-memory region, without a cluster.
    pub fn over(kv: Arc<MemKv>) -> Txn {
        timed(kv, Arc::new(|_| ready(Some(Ts(1))).boxed()))
    }

    /// As [`over`], with write limits.
    pub fn throttled(kv: Arc<MemKv>, throttle: Throttle) -> Txn {
        Txn { throttle, ..over(kv) }
    }

    pub fn timed(kv: Arc<MemKv>, timestamps: Timestamps) -> Txn {
        configured(kv.engine().clone(), kv, timestamps, Config::default())
    }

    pub fn configured(engine: Arc<dyn Engine>, kv: Arc<dyn Kv>, timestamps: Timestamps, scheduler: Config) -> Txn {
        Txn::new(Parts {
            safe_point: Default::default(),
            scans: Default::default(),
            throttle: Default::default(),
            engine,
            kv,
            api: ApiVersion::V1,
            timestamps,
            timestamp_ranges: Arc::new(|_, _| ready(None).boxed()),
            detectors: Arc::new(NoDetector),
            leaders: Arc::new(replica::NoLeaders),
            scheduler,
        })
    }

    pub fn call(time: Duration) -> Call {
        let now = MonoTime::now();
        Call {
            ctx: memory::context(1),
            version: 0,
            stale: false,
            now,
            wall: WallTime::now(),
            deadline: now + time,
        }
    }

    #[tokio::test]
    async fn the_source_of_a_transaction_is_stored_in_its_locks() {
        let store = fixture::Store::start(Config::default()).await;
        let prewrite = Prewrite {
            txn_source: 7,
            ..fixture::put("k", "v", store.timestamp())
        };
        let call = call(Duration::from_secs(60));
        store.txn.run(&call, Command::Prewrite(prewrite)).await.expect("prewrite");
        let snapshot = crate::call::snapshot(&*store.kv, &call, call.now).await.expect("a snapshot");
        let stored = snapshot.get(Cf::Lock, Key::from_user(b"k").encoded());
        let lock = Lock::decode(&stored.expect("memory").expect("a lock")).expect("well-formed");
        assert_eq!(lock.txn_source, 7);
    }

    #[tokio::test]
    async fn a_scan_of_deleted_keys_ends_at_its_deadline() {
        let memory = Arc::new(MemKv::whole());
        let deleted = (0..20_000u32).map(|name| Modify::Put {
            cf: Cf::Write,
            key: Key::from_user(&name.to_be_bytes()).at(Ts(2)),
            value: Write::new(WriteKind::Delete, Ts(1), None).encode(),
        });
        let reply = Box::new(|outcome: std::result::Result<(), _>| outcome.expect("serves"));
        memory.write(&memory::context(1), deleted.collect(), MonoTime(u64::MAX), reply);
        let txn = over(memory);
        let scan = |end: u32| read::Scan {
            start: Bytes::from_static(b"\0"),
            end: Bytes::copy_from_slice(&end.to_be_bytes()),
            limit: 1,
            key_only: false,
            reverse: false,
            page_bytes: usize::MAX,
            sample_step: 0,
            changed_since: Ts(0),
        };
        let late = call(Duration::ZERO);
        let few = txn.scan(&late, scan(10), ReadOptions::snapshot(Ts(5))).await;
        assert!(few.expect("ends in its first slice").is_empty());
        let many = txn.scan(&late, scan(20_000), ReadOptions::snapshot(Ts(5))).await;
        assert!(
            matches!(
                many,
                Err(Error::Txn(TxnError::Region {
                    source: kv::Error::Deadline,
                    ..
                }))
            ),
            "{many:?}"
        );
    }

    /// Reads the key `k` at `ts` with a get (0), a batch get (1) or a scan. Returns true if the read reports a lock.
    async fn read_by(way: usize, txn: &Txn, ts: u64) -> bool {
        let (call, options) = (call(Duration::from_secs(20)), ReadOptions::snapshot(Ts(ts)));
        let key = Bytes::from_static(b"k");
        let scan = read::Scan {
            start: key.clone(),
            end: Bytes::from_static(b"l"),
            limit: 1,
            key_only: false,
            reverse: false,
            page_bytes: usize::MAX,
            sample_step: 0,
            changed_since: Ts(0),
        };
        let pairs = match way {
            0 => txn.get(&call, key, options).await.map(|_| Vec::new()),
            1 => txn.batch_get(&call, vec![key], options, false).await,
            _ => txn.scan(&call, scan, options).await.map(proto::batch::Pairs::decode),
        };
        match pairs {
            Ok(pairs) => pairs
                .iter()
                .any(|pair| pair.error.as_ref().is_some_and(|error| error.locked.is_some())),
            Err(Error::Txn(TxnError::Locked(_))) => true,
            Err(error) => panic!("way {way}: {error}"),
        }
    }

    /// Snapshot isolation with async commit depends on both.
    #[tokio::test]
    async fn every_read_raises_max_ts_and_checks_in_memory_locks() {
        for way in 0..3 {
            let txn = over(Arc::new(MemKv::whole()));
            assert!(!read_by(way, &txn, 50).await);
            let lock = Lock::new(LockKind::Put, Bytes::from_static(b"k"), Ts(10), 1000);
            let (commit_ts, held) = txn.concurrency.lock_keys(vec![(Key::from_user(b"k"), lock)], Ts(0));
            assert_eq!(commit_ts, Ts(51), "way {way}");
            assert!(!read_by(way, &txn, 50).await, "way {way}: it commits later");
            assert!(read_by(way, &txn, 51).await, "way {way}");
            drop(held);
            assert!(!read_by(way, &txn, 51).await, "way {way}");
        }
    }

    /// The follower's store may not know the safe point yet.
    #[tokio::test]
    async fn a_read_index_below_the_safe_point_is_rejected() {
        let txn = over(Arc::new(MemKv::whole()));
        txn.concurrency.safe_point().raise(Ts(50));
        let call = call(Duration::from_secs(20));
        let rejected = txn.read_index(&call, &ReadOptions::snapshot(Ts(49)), Vec::new()).await;
        assert!(
            matches!(rejected, Err(Error::Txn(TxnError::BelowSafePoint { .. }))),
            "{rejected:?}"
        );
        for ts in [Ts(50), Ts(0)] {
            let index = txn.read_index(&call, &ReadOptions::snapshot(ts), Vec::new()).await;
            index.expect("all of it is there, or no time is named");
        }
    }

    fn stale(ts: u64) -> ReadOptions {
        ReadOptions {
            isolation: Isolation::ReadCommitted,
            ..ReadOptions::snapshot(Ts(ts))
        }
    }

    #[tokio::test]
    async fn the_leader_serves_stale_reads_without_the_placement_driver() {
        let memory = Arc::new(MemKv::whole());
        let away = |deadline: MonoTime| async move {
            tokio::time::sleep(deadline.since(MonoTime::now())).await;
            None
        };
        let txn = timed(memory.clone(), Arc::new(move |deadline| away(deadline).boxed()));
        let mut call = call(Duration::from_secs(60));
        call.stale = true;
        let get = async |ts| txn.get(&call, Bytes::from_static(b"k"), stale(ts)).await;
        assert!(get(5).await.expect("is served").is_none());

        let leader = Some(proto::metapb::Peer::default());
        let region = base::RegionId(1);
        memory.fail_next([kv::Error::NotLeader { region, leader }]);
        let rejected = get(6).await.expect_err("the leader does not answer");
        assert!(
            matches!(
                rejected,
                Error::Txn(TxnError::Region {
                    source: kv::Error::DataIsNotReady { .. },
                    ..
                })
            ),
            "clients then go to the leader: {rejected:?}"
        );
    }

    #[tokio::test]
    async fn locks_do_not_hold_back_the_resolved_ts_of_other_regions() {
        let regions = vec![memory::region(1, b"", b"m"), memory::region(2, b"m", b"")];
        let memory = MemKv::new(Arc::new(engine::MemEngine::new()), base::StoreId(1), regions);
        let txn = timed(Arc::new(memory), Arc::new(|_| ready(Some(Ts(100))).boxed()));
        let lock = Lock::new(LockKind::Put, Bytes::from_static(b"a"), Ts(1), 1000);
        let (_, _held) = txn.concurrency.lock_keys(vec![(Key::from_user(b"a"), lock)], Ts(0));
        let mut call = call(Duration::ZERO);
        let stuck = txn.resolve_ts(&call).await;
        assert!(matches!(stuck, Err(Error::Txn(TxnError::Locked(_)))), "{stuck:?}");
        call.ctx = memory::context(2);
        assert_eq!(txn.resolve_ts(&call).await.expect("nothing is in its way").safe_ts, Ts(100));
    }
}
