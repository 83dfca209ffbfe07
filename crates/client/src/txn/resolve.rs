//! Resolves other transactions' locks. It checks the primary's status, then commits or rolls back the leftover locks (Percolator,
//! OSDI 2010, section 2.2). For async commit, it checks all keys.

use std::collections::BTreeMap;

use base::Ts;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use proto::kvrpcpb::{self, LockInfo};

use super::key_error::{KeyFailure, check, locked};
use super::txn_status::{PrimaryStatus, TxnOutcome, is_lock_expired, of_secondaries, of_status};
use super::{Core, TxnClient};
use crate::Error;
use crate::call::Call;

/// The operation that a lock blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A read at this timestamp, which pushes the commit timestamps of live transactions above it.
    Read(Ts),
    /// A write, which waits for live transactions.
    Write,
    /// GC, which treats every lock as expired.
    Collect,
}

/// The result of resolving locks.
#[derive(Debug, Default)]
pub(crate) struct Resolved {
    /// Transactions that will commit after the read timestamp, so that the reader may bypass their locks.
    pub pushed: Vec<Ts>,
    /// A lock of the oldest transaction that still blocks the caller.
    pub waiting: Option<LockInfo>,
}

/// A transaction with fewer keys in a region is resolved key by key, and a larger one by a scan of the region.
const LITE_MAX: u64 = 16;
/// Transactions resolved at the same time.
const AT_ONCE: usize = 16;
/// The capacity of the transaction status cache.
const STATUS_CACHE_MAX: usize = 4096;

/// The `start_ts` and the primary key. Another tenant can use the same `start_ts`, but not the same primary key.
type TxnId = (u64, Bytes);

/// The outcomes of finished transactions. The oldest are evicted first.
#[derive(Default)]
pub(crate) struct TxnStatusCache(Mutex<BTreeMap<TxnId, TxnOutcome>>);

impl TxnStatusCache {
    fn get(&self, lock: &LockInfo) -> Option<TxnOutcome> {
        self.0.lock().get(&txn_id(lock)).copied()
    }

    pub fn put(&self, start_ts: u64, primary: &[u8], outcome: TxnOutcome) {
        let mut statuses = self.0.lock();
        statuses.insert((start_ts, Bytes::copy_from_slice(primary)), outcome);
        if statuses.len() > STATUS_CACHE_MAX {
            statuses.pop_first();
        }
    }
}

impl TxnClient {
    /// Resolves locks that a store reported for a read at `ts`, without aborting live transactions. Returns the transactions that
    /// can now commit only after `ts`, whose locks the read may bypass. This is for tools that send their own requests to stores.
    pub async fn resolve_locks_for_read(&self, locks: Vec<LockInfo>, ts: Ts) -> Result<Vec<Ts>, Error> {
        Ok(self.core.resolve(&mut self.call(), locks, Purpose::Read(ts)).await?.pushed)
    }

    /// Asks the primary key for the outcome of the transaction that has prewritten `lock`. Returns its commit timestamp, zero for a
    /// rollback, or `None` if it is still running. It is rolled back if it has expired, or with `may_abort`, unless it has reached
    /// its commit point. Stores use this to verify the outcome that a client claims.
    pub async fn txn_outcome(&self, lock: &LockInfo, may_abort: bool) -> Result<Option<Ts>, Error> {
        let (mut call, mut force_sync) = (self.call(), false);
        let purpose = if may_abort { Purpose::Collect } else { Purpose::Write };
        loop {
            let outcome = match self.core.check_primary(&mut call, lock, purpose, force_sync).await? {
                PrimaryStatus::Alive { .. } | PrimaryStatus::Absent | PrimaryStatus::Release => return Ok(None),
                PrimaryStatus::Ended(outcome) => Some(outcome),
                PrimaryStatus::CheckSecondaries(primary) => self.core.check_secondaries(&mut call, &primary).await?,
            };
            match outcome {
                Some(outcome) => return Ok(Some(Ts(outcome.commit_version()))),
                None => force_sync = true,
            }
        }
    }
}

impl Core {
    /// Resolves the locks of transactions that have finished or expired.
    pub async fn resolve(&self, call: &mut Call, locks: Vec<LockInfo>, purpose: Purpose) -> Result<Resolved, Error> {
        let mut txns: BTreeMap<TxnId, Vec<LockInfo>> = BTreeMap::new();
        for lock in locks {
            txns.entry(txn_id(&lock)).or_default().push(lock);
        }
        let call = &*call;
        if txns.len() > 1 {
            let firsts = Vec::from_iter(txns.values().map(|locks| &locks[0]));
            let unknown = firsts.iter().filter(|lock| self.statuses.get(lock).is_none());
            let primaries = unknown.map(|lock| &lock.primary_lock).collect();
            let loaded = self.router.load_keys(call, primaries).await;
            loaded.map_err(|error| error.with_last(|| locked(firsts[0], &self.router.form)))?;
        }
        let settled = stream::iter(txns.into_values()).map(|locks| async move {
            let mut part = call.part(&self.router.jitter);
            let settled = self.resolve_txn(&mut part, &locks, purpose).await;
            // The deadline may have passed before the first attempt, which leaves no cause.
            let pushed = settled.map_err(|error| error.with_last(|| locked(&locks[0], &self.router.form)))?;
            Ok::<_, Error>((locks, pushed))
        });
        let mut settled = settled.buffer_unordered(AT_ONCE);
        let mut resolved = Resolved::default();
        while let Some((mut locks, living)) = settled.try_next().await? {
            match living {
                None => {}
                Some(true) => resolved.pushed.push(Ts(locks[0].lock_version)),
                Some(false) => {
                    let waiting = resolved.waiting.take().into_iter().chain(locks.pop());
                    resolved.waiting = waiting.min_by_key(|lock| lock.lock_version);
                }
            }
        }
        Ok(resolved)
    }

    /// Resolves the locks of one transaction. If it is still alive, returns whether its commit timestamp was pushed.
    async fn resolve_txn(&self, call: &mut Call, locks: &[LockInfo], purpose: Purpose) -> Result<Option<bool>, Error> {
        let lock = locks.iter().find(|lock| !is_pessimistic(lock)).unwrap_or(&locks[0]);
        let mut force_sync = false;
        loop {
            let primary_status = match self.statuses.get(lock) {
                Some(outcome) => PrimaryStatus::Ended(outcome),
                None => self.check_primary(call, lock, purpose, force_sync).await?,
            };
            match primary_status {
                PrimaryStatus::Alive { pushed } => return Ok(Some(pushed)),
                PrimaryStatus::Absent => return Ok(Some(false)),
                PrimaryStatus::Release => {
                    self.release_pessimistic(call, locks).await?;
                    return Ok(None);
                }
                PrimaryStatus::Ended(outcome) => {
                    self.statuses.put(lock.lock_version, &lock.primary_lock, outcome);
                    self.release_locks(call, locks, outcome).await?;
                    return Ok(None);
                }
                PrimaryStatus::CheckSecondaries(primary) => match self.check_secondaries(call, &primary).await? {
                    Some(outcome) => {
                        self.release_async(call, &primary, outcome).await?;
                        // Cache the outcome only now. A caller that uses it must not resolve the primary before the secondaries.
                        self.statuses.put(lock.lock_version, &lock.primary_lock, outcome);
                        return Ok(None);
                    }
                    None => force_sync = true,
                },
            }
        }
    }

    pub(super) async fn check_primary(
        &self,
        call: &mut Call,
        lock: &LockInfo,
        purpose: Purpose,
        force_sync: bool,
    ) -> Result<PrimaryStatus, Error> {
        let (now, caller_start_ts) = match purpose {
            Purpose::Read(ts) => (self.router.pd.timestamp_within(call).await?, ts.0),
            Purpose::Write => (self.router.pd.timestamp_within(call).await?, 0),
            Purpose::Collect => (Ts::MAX, 0),
        };
        let request = kvrpcpb::CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts,
            current_ts: now.0,
            // The primary's prewrite may be in flight. Wait for it until this lock expires.
            rollback_if_not_exist: is_lock_expired(lock.lock_version, lock.lock_ttl, now),
            force_sync_commit: force_sync,
            resolving_pessimistic_lock: is_pessimistic(lock),
            verify_is_primary: true,
            // A pessimistic lock is released whatever the outcome, so a missed record does no harm.
            ferrite_conflicts_after: if is_pessimistic(lock) {
                lock.lock_for_update_ts
            } else {
                lock.ferrite_conflicts_after
            },
            ..Default::default()
        };
        let mut response = self.router.single(call, &lock.primary_lock, request).await?;
        match check(response.error.take()) {
            Ok(()) => Ok(of_status(response, lock.lock_version, now, force_sync)),
            Err(KeyFailure::TxnNotFound) => Ok(PrimaryStatus::Alive { pushed: false }),
            Err(KeyFailure::PrimaryMismatch) if is_pessimistic(lock) => Ok(PrimaryStatus::Release),
            Err(failure) => Err(failure.into_error(Ts(lock.lock_version), &self.router.form)),
        }
    }

    pub(super) async fn check_secondaries(&self, call: &mut Call, primary: &LockInfo) -> Result<Option<TxnOutcome>, Error> {
        let make = |keys: &[Bytes]| kvrpcpb::CheckSecondaryLocksRequest {
            keys: keys.to_vec(),
            start_version: primary.lock_version,
            ferrite_conflicts_after: primary.ferrite_conflicts_after,
            ..Default::default()
        };
        let asked = self
            .router
            .many(call, primary.secondaries.clone(), |key| (key, key.len()), make)
            .await?;
        let mut responses = Vec::with_capacity(asked.len());
        for (keys, mut response) in asked {
            check(response.error.take()).map_err(|failure| failure.into_error(Ts(primary.lock_version), &self.router.form))?;
            responses.push((keys.len(), response));
        }
        Ok(of_secondaries(primary, &responses))
    }

    /// Resolves all keys of an async commit. The primary is last, because its lock lists the secondaries.
    async fn release_async(&self, call: &mut Call, primary: &LockInfo, outcome: TxnOutcome) -> Result<(), Error> {
        self.resolve_keys(call, primary.secondaries.clone(), primary.lock_version, outcome, true)
            .await?;
        self.resolve_keys(call, vec![primary.primary_lock.clone()], primary.lock_version, outcome, true)
            .await
    }

    async fn release_locks(&self, call: &mut Call, locks: &[LockInfo], outcome: TxnOutcome) -> Result<(), Error> {
        let (pessimistic, written): (Vec<_>, Vec<_>) = locks.iter().cloned().partition(is_pessimistic);
        if !pessimistic.is_empty() {
            self.release_pessimistic(call, &pessimistic).await?;
        }
        if written.is_empty() {
            return Ok(());
        }
        let lite = written.iter().all(|lock| lock.use_async_commit || lock.txn_size < LITE_MAX);
        let start_ts = written[0].lock_version;
        let keys = written.into_iter().map(|lock| lock.key).collect();
        self.resolve_keys(call, keys, start_ts, outcome, lite).await
    }

    async fn resolve_keys(
        &self,
        call: &mut Call,
        keys: Vec<Bytes>,
        start_version: u64,
        outcome: TxnOutcome,
        lite: bool,
    ) -> Result<(), Error> {
        let make = |keys: &[Bytes]| kvrpcpb::ResolveLockRequest {
            start_version,
            commit_version: outcome.commit_version(),
            keys: if lite { keys.to_vec() } else { Vec::new() },
            ..Default::default()
        };
        for (_, response) in self.router.many(call, keys, |key| (key, key.len()), make).await? {
            check(response.error).map_err(|failure| failure.into_error(Ts(start_version), &self.router.form))?;
        }
        Ok(())
    }

    async fn release_pessimistic(&self, call: &mut Call, locks: &[LockInfo]) -> Result<(), Error> {
        let for_update_ts = locks.iter().map(|lock| lock.lock_for_update_ts).max().unwrap_or(0);
        let keys = locks.iter().map(|lock| lock.key.clone()).collect();
        self.pessimistic_rollback(call, keys, Ts(locks[0].lock_version), Ts(for_update_ts))
            .await
    }

    /// Releases the pessimistic locks that transaction `start_ts` took up to `for_update_ts`.
    pub async fn pessimistic_rollback(
        &self,
        call: &mut Call,
        keys: Vec<Bytes>,
        start_ts: Ts,
        for_update_ts: Ts,
    ) -> Result<(), Error> {
        let make = |keys: &[Bytes]| kvrpcpb::PessimisticRollbackRequest {
            start_version: start_ts.0,
            for_update_ts: for_update_ts.0,
            keys: keys.to_vec(),
            ..Default::default()
        };
        for (_, response) in self.router.many(call, keys, |key| (key, key.len()), make).await? {
            let error = response.errors.into_iter().next();
            check(error.map(Box::new)).map_err(|failure| failure.into_error(start_ts, &self.router.form))?;
        }
        Ok(())
    }
}

fn txn_id(lock: &LockInfo) -> TxnId {
    (lock.lock_version, lock.primary_lock.clone())
}

fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == kvrpcpb::Op::PessimisticLock
}
