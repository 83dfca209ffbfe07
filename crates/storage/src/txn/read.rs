//! Transactional reads: get, batch get, scan, lock scan and history. They bypass the scheduler.
//!
//! A read is safe only if it takes these steps in order:
//!
//! 1. Raise `max_ts` to its timestamp, so that later async commits go above it.
//! 2. Check the in-memory locks, which no snapshot shows yet.
//! 3. Take the snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts, codec, runtime};
use bytes::{BufMut, Bytes, BytesMut};
use engine::kv::{self, RegionSnapshot, SnapshotRef, view};
use limits::{LimitExceeded, ResponseQuota};
use proto::batch::Pairs;
use proto::kvrpcpb::{KeyRange, KvPair, LockInfo, MvccInfo};
use txn::lock::Locked;
use txn::mvcc::{self, BatchScanner, Found, Locks, ReadOptions, ReadStats};
use txn::{Error as TxnError, Key, Lock};

use super::expiry::may_have_expired;
use super::keys::encode_boundary;
use super::pairs::{Blocker, Collected, PairCollector, ScanCollector};
use super::{Error, Result, Txn, wire};
use crate::call::{self, Call};
use crate::offload::{self, KeysAhead, SliceTimer};
use crate::{budget, trace};

/// The size of a history is known only at its end, so a larger one than this always waits for its turn.
const SMALL_HISTORY_BYTES: usize = 1 << 20;

/// A batch get of more keys does not wait for locks, because it would have to read all of them again.
const WAITING_KEYS_MAX: usize = 32;

/// After this, a scan reports the in-memory lock that blocks it.
const MEMORY_LOCK_WAIT_MAX: Duration = Duration::from_millis(500);

/// The parameters of a scan. A reverse scan starts at its exclusive upper bound and ends at its inclusive lower bound. An empty
/// end is unbounded.
#[derive(Clone, Debug)]
pub struct Scan {
    pub start: Bytes,
    pub end: Bytes,
    /// The maximum number of pairs.
    pub limit: usize,
    /// The scan stops once its keys and values have this size.
    pub page_bytes: usize,
    pub key_only: bool,
    pub reverse: bool,
    /// Returns only every n-th pair. Zero and one return all pairs.
    pub sample_step: usize,
    /// Unless this is zero, the scan returns no pairs, and fails with a write conflict if the range has changed since then.
    pub changed_since: Ts,
}

/// Wraps the region error of a read.
pub(super) fn region(source: kv::Error) -> Error {
    let proposed = false;
    Error::Txn(TxnError::Region { proposed, source })
}

impl Txn {
    /// Returns the value of `key` that is visible under `options`.
    pub async fn get(&self, call: &Call, key: Bytes, mut options: ReadOptions) -> Result<Option<Found>> {
        let key = self.keys(call)?.key(&key)?;
        self.record_read(options.ts).await?;
        let mut watch = self.shell.contention.watch(call, &key);
        loop {
            let outcome = self.try_get(call, &key, &mut options).await;
            // Boxed, so that this rare path does not enlarge every request.
            if let Err(Error::Txn(TxnError::Locked(locked))) = &outcome
                && let Some(next) = Box::pin(watch.wait(locked)).await
            {
                watch = next;
            } else {
                return outcome;
            }
        }
    }

    async fn try_get(&self, call: &Call, key: &Key, options: &mut ReadOptions) -> Result<Option<Found>> {
        let found = self.get_once(call, key, options).await?;
        if !may_have_expired(found.as_ref(), options) {
            return Ok(found);
        }
        // Boxed, so that this rare path does not enlarge every request.
        Box::pin(async {
            self.ts_validator.query(call.now).await;
            self.get_once(call, key, options).await
        })
        .await
    }

    async fn get_once(&self, call: &Call, key: &Key, options: &mut ReadOptions) -> Result<Option<Found>> {
        if self.concurrency.check_key(key, options).is_err() {
            Box::pin(self.wait_for_import_of(call, key, options.ts)).await;
            self.concurrency.check_key(key, options)?;
        }
        let snapshot = self.read_view(call, options, || vec![range_of(key)]).await?;
        let get = |quota: fn() -> ResponseQuota| {
            let (snapshot, key, options) = (snapshot.clone(), key.clone(), options.clone());
            let read = move || read_key(&*snapshot, &key, &options);
            async move {
                let (found, stats) = offload::point(&self.scans.disk, call.deadline, read)
                    .await
                    .map_err(region)??;
                quota().take(found.as_ref().map_or(0, |found| found.value.len()))?;
                trace::record_read(stats);
                Ok(found)
            }
        };
        budget::run(call.deadline, get).await
    }

    /// Returns the pairs of those `keys` that have a value or are locked, in request order.
    pub async fn batch_get(&self, call: &Call, keys: Vec<Bytes>, mut options: ReadOptions, with_ts: bool) -> Result<Vec<KvPair>> {
        let region_keys = self.keys(call)?.keys(&keys)?;
        let keys: Arc<[(Bytes, Key)]> = keys.into_iter().zip(region_keys).collect();
        self.record_wide_read(call, options.ts).await?;
        let watched = keys.first().filter(|_| keys.len() <= WAITING_KEYS_MAX);
        let mut watch = watched.map(|(_, key)| self.shell.contention.watch(call, key));
        loop {
            let collected = self.try_batch_get(call, keys.clone(), &mut options, with_ts).await?;
            if let (Some(locked), Some(current)) = (&collected.first_lock, watch.take()) {
                watch = Box::pin(current.wait(locked)).await;
            }
            if watch.is_none() {
                return Ok(collected.finish());
            }
        }
    }

    /// Reads `keys`, each given as the client sent it and encoded.
    async fn try_batch_get(
        &self,
        call: &Call,
        keys: Arc<[(Bytes, Key)]>,
        options: &mut ReadOptions,
        with_ts: bool,
    ) -> Result<Collected> {
        let mut in_memory = BTreeMap::new();
        for (at, (_, key)) in keys.iter().enumerate() {
            if self.concurrency.check_key(key, options).is_ok() {
                continue;
            }
            Box::pin(self.wait_for_import_of(call, key, options.ts)).await;
            match self.concurrency.check_key(key, options) {
                Ok(()) => {}
                Err(busy @ TxnError::Region { .. }) => return Err(busy.into()),
                Err(blocked) => drop(in_memory.insert(at, Blocker::of(blocked))),
            }
        }
        let ranges = || keys.iter().map(|(_, key)| range_of(key)).collect();
        let snapshot = self.read_view(call, options, ranges).await?;
        let options = options.clone();
        let read = move |quota| async move {
            let (mut slice_timer, mut ahead) = (SliceTimer::default(), KeysAhead::default());
            let mut collector = PairCollector::new(with_ts, quota);
            for (at, (key, region_key)) in keys.iter().enumerate() {
                slice_timer.row().await;
                check_key(&*snapshot, region_key.encoded())?;
                if let Some(blocker) = in_memory.remove(&at) {
                    collector.block(key.clone(), blocker)?;
                    continue;
                }
                let (found, stats) = ahead.read(at..keys.len(), |at| {
                    let mut stats = ReadStats::default();
                    (mvcc::get_counted(&*snapshot, &keys[at].1, &options, &mut stats), stats)
                });
                collector.collected.stats += stats;
                match found {
                    Ok(None) => {}
                    Ok(Some(found)) => collector.push(key.clone(), found)?,
                    Err(error) => collector.fail(key.clone(), error)?,
                }
            }
            Ok(collector.collected)
        };
        self.scans.run(call, read, region).await
    }

    /// Returns the pairs of those `keys` that the pipelined transaction `start_ts` has flushed. A deleted key has an empty value.
    pub async fn batch_get_flushed(&self, call: &Call, keys: Vec<Bytes>, start_ts: Ts) -> Result<Vec<KvPair>> {
        let region_keys = self.keys(call)?.keys(&keys)?;
        let snapshot = self.snapshot(call).await?;
        let read = move |quota| async move {
            let mut slice_timer = SliceTimer::default();
            let mut collector = PairCollector::new(false, quota);
            for (key, region_key) in keys.into_iter().zip(region_keys) {
                slice_timer.row().await;
                check_key(&*snapshot, region_key.encoded())?;
                if let Some(value) = mvcc::get_flushed(&*snapshot, &region_key, start_ts)? {
                    collector.collected.stats += ReadStats::of_value(&region_key, &value);
                    collector.add(KvPair {
                        key,
                        value,
                        ..KvPair::default()
                    })?;
                }
            }
            Ok(collector.collected)
        };
        self.scans.run(call, read, region).await.map(Collected::finish)
    }

    /// Returns at most `scan.limit` pairs, including locked ones, from the part of the range in the call's region. Fewer pairs
    /// and fewer than `scan.page_bytes` mean that the region is exhausted.
    pub async fn scan(&self, call: &Call, scan: Scan, mut options: ReadOptions) -> Result<Pairs> {
        let (lower, upper) = if scan.reverse {
            (&scan.end, &scan.start)
        } else {
            (&scan.start, &scan.end)
        };
        let Some((lower, upper)) = self.keys(call)?.scan_range(lower, upper)? else {
            return Ok(Pairs::default());
        };
        self.record_wide_read(call, options.ts).await?;
        self.wait_for_memory_locks(call, &lower, &upper, &options).await?;
        let range = || KeyRange {
            start_key: lower.clone(),
            end_key: upper.clone(),
        };
        let snapshot = self.read_view(call, &mut options, || vec![range()]).await?;
        check_overlaps(&*snapshot, &lower, &upper, scan.reverse)?;
        if scan.changed_since.is_some() {
            self.concurrency
                .check_ranges_safe_point(|| vec![range()], scan.changed_since)?;
            let check = move || {
                Ok(mvcc::check_unchanged(
                    &*snapshot,
                    (&lower, &upper),
                    scan.changed_since,
                    &options,
                )?)
            };
            return Box::pin(run_blocking_read(check)).await.map(|()| Pairs::default());
        }
        let read = move |quota| async move {
            let mut slice_timer = SliceTimer::default();
            let mut collector = ScanCollector::new(scan.limit, scan.page_bytes, scan.sample_step, quota);
            let mode = mvcc::Scan {
                reverse: scan.reverse,
                key_only: scan.key_only,
            };
            let mut scanner = BatchScanner::new(snapshot, vec![(lower, upper)], mode, options);
            while !collector.is_complete() {
                slice_timer.batch().await;
                collector.read_batch(&mut scanner)?;
            }
            Ok::<_, Error>((collector.pairs, collector.stats))
        };
        let (pairs, stats) = self.scans.run(call, read, region).await?;
        trace::record_read(stats);
        Ok(pairs)
    }

    /// Returns the locks in `[start, end)` of the call's region whose transactions began at or before `max_ts`. It returns at
    /// most `limit` locks, or all if that is zero. Locks on keys that the call may not use are omitted, because the caller could
    /// not resolve them.
    ///
    /// An empty start means the start of the region. So a caller that iterates over regions need not know their boundaries, which
    /// may not be valid transactional keys.
    pub async fn scan_locks(&self, call: &Call, start: &[u8], end: &[u8], max_ts: Ts, limit: usize) -> Result<Vec<LockInfo>> {
        self.scan_visible_locks(call, (start, end), max_ts, limit, |_| true).await
    }

    /// Like [`Txn::scan_locks`], for a caller that may see only some keys.
    pub async fn scan_visible_locks(
        &self,
        call: &Call,
        (start, end): (&[u8], &[u8]),
        max_ts: Ts,
        limit: usize,
        is_visible: impl Fn(&Key) -> bool + Send + Sync + 'static,
    ) -> Result<Vec<LockInfo>> {
        let keys = self.keys(call)?;
        let (start, end) = (encode_boundary(start), encode_boundary(end));
        self.record_read(max_ts).await?;
        match self
            .wait_for_memory_locks(call, &start, &end, &ReadOptions::snapshot(max_ts))
            .await
        {
            Err(Error::Txn(TxnError::Locked(locked))) if !is_visible(&locked.key) => {
                let reason = "a commit is in flight";
                return Err(region(kv::Error::Busy { reason }));
            }
            outcome => outcome?,
        };
        // Copy the in-memory locks before the snapshot, because locks move from memory to the lock column family, never back.
        let memory = self.memory_locks(call, &start, &end);
        let snapshot = self.snapshot(call).await?;
        if !start.is_empty() {
            check_key(&*snapshot, &start)?;
        }
        let memory = memory.valid_for(&*snapshot);
        let scan = move |quota: fn() -> ResponseQuota| {
            let locks = Locks::open(&*snapshot, &memory, &start, &end)?;
            collect_locks(locks, limit, quota(), |locked| {
                locked.lock.start_ts <= max_ts && keys.contains(&locked.key) && is_visible(&locked.key)
            })
        };
        let scan = Arc::new(scan);
        budget::run(call.deadline, |quota| {
            let scan = scan.clone();
            run_blocking_read(move || scan(quota))
        })
        .await
    }

    /// Returns about `limit` selected locks in the call's region, from the encoded key `from` on.
    pub async fn find_locks(
        &self,
        call: &Call,
        from: Bytes,
        limit: usize,
        is_selected: Arc<dyn Fn(&Locked) -> bool + Send + Sync>,
    ) -> Result<Vec<Locked>> {
        let memory = self.memory_locks(call, &from, b"");
        let snapshot = self.snapshot(call).await?;
        let memory = memory.valid_for(&*snapshot);
        run_blocking_read(move || {
            let (mut locks, mut found) = (Locks::open(&*snapshot, &memory, &from, b"")?, Vec::new());
            while (found.len() < limit || locks.is_within_key())
                && let Some(locked) = locks.next()?
            {
                if is_selected(&locked) {
                    found.push(locked);
                }
            }
            Ok(found)
        })
        .await
    }

    /// Returns the locks on `keys`, with one entry for each holder of a shared lock.
    pub async fn locks_on(&self, call: &Call, keys: Vec<Key>) -> Result<Vec<Locked>> {
        let (Some(first), Some(last)) = (keys.iter().min(), keys.iter().max()) else {
            return Ok(Vec::new());
        };
        let memory = self.memory_locks(call, first.encoded(), &range_of(last).end_key);
        let snapshot = self.snapshot(call).await?;
        let memory = memory.valid_for(&*snapshot);
        run_blocking_read(move || {
            let mut found = Vec::new();
            for key in keys {
                check_key(&*snapshot, key.encoded())?;
                let mut locks = Locks::open(&*snapshot, &memory, key.encoded(), &range_of(&key).end_key)?;
                while let Some(locked) = locks.next()? {
                    found.push(locked);
                }
            }
            Ok(found)
        })
        .await
    }

    /// Waits for the in-memory locks that block the read. Their writes are in flight, so they soon disappear or show in
    /// snapshots. New locks cannot block the read, because they commit above its timestamp. Returns true if it had to wait.
    pub(super) async fn wait_for_memory_locks(
        &self,
        call: &Call,
        start: &[u8],
        end: &[u8],
        options: &ReadOptions,
    ) -> Result<bool> {
        if self.concurrency.check_range(start, end, options).is_ok() {
            return Ok(false);
        }
        Box::pin(async {
            self.wait_for_imports(start, end, options.ts, import_wait_limit(call)).await;
            let now = runtime::now();
            let until = now + MEMORY_LOCK_WAIT_MAX.min(call.deadline.since(now) / 2);
            self.wait_for_commits(start, end, options, until).await
        })
        .await?;
        Ok(true)
    }

    async fn wait_for_import_of(&self, call: &Call, key: &Key, ts: Ts) {
        let KeyRange { start_key, end_key } = range_of(key);
        self.wait_for_imports(&start_key, &end_key, ts, import_wait_limit(call)).await;
    }

    /// Waits until no in-memory lock blocks a read of an encoded range. At `until`, it fails with one that does.
    pub(crate) async fn wait_for_commits(
        &self,
        start: &[u8],
        end: &[u8],
        options: &ReadOptions,
        until: MonoTime,
    ) -> txn::Result<()> {
        self.wait_for_imports(start, end, options.ts, until).await;
        loop {
            let locked = match self.concurrency.check_range(start, end, options) {
                Err(TxnError::Locked(locked)) => locked,
                outcome => return outcome,
            };
            let unlocked = self.shell.contention.unlocked(&locked.key);
            if self.concurrency.check_key(&locked.key, options).is_err() && runtime::timeout_at(until, unlocked).await.is_none() {
                return self.concurrency.check_range(start, end, options);
            }
        }
    }

    /// Returns the lock, records and values of a key.
    pub async fn history(&self, call: &Call, key: Bytes) -> Result<MvccInfo> {
        let key = self.keys(call)?.key(&key)?;
        let memory = self.memory_locks(call, key.encoded(), b"");
        let snapshot = self.snapshot(call).await?;
        check_key(&*snapshot, key.encoded())?;
        let memory = memory.valid_for(&*snapshot).remove(&key);
        history(call, snapshot, key, memory).await
    }

    /// Returns the first key in the region that has a lock or record of the transaction, with the key's history. It may scan the
    /// whole region.
    pub async fn find(&self, call: &Call, start_ts: Ts) -> Result<Option<(Bytes, MvccInfo)>> {
        self.keys(call)?;
        let memory = self.memory_locks(call, b"", b"");
        let snapshot = self.snapshot(call).await?;
        let mut memory = memory.valid_for(&*snapshot);
        let (deadline, searched) = (call.deadline, snapshot.clone());
        let found = run_blocking_read(move || {
            let is_past_deadline = || runtime::now() >= deadline;
            match mvcc::find_transaction(&*searched, &memory, start_ts, is_past_deadline)? {
                Some(key) => Ok(Some((memory.remove(&key), key))),
                None if is_past_deadline() => Err(region(kv::Error::Deadline)),
                None => Ok(None),
            }
        });
        match found.await? {
            Some((lock, key)) => Ok(Some((key.user()?, history(call, snapshot, key, lock).await?))),
            None => Ok(None),
        }
    }

    pub(super) async fn snapshot(&self, call: &Call) -> Result<SnapshotRef> {
        call::snapshot(&*self.kv, call, runtime::now()).await.map_err(region)
    }
}

/// Leaves half of the call's time, so that its client learns why it has to retry.
fn import_wait_limit(call: &Call) -> MonoTime {
    call.now + call.deadline.since(call.now) / 2
}

/// Returns the range that contains only `key`.
pub(super) fn range_of(key: &Key) -> KeyRange {
    let mut end = BytesMut::from(&key.encoded()[..]);
    end.put_u8(0);
    KeyRange {
        start_key: key.encoded().clone(),
        end_key: end.freeze(),
    }
}

/// Reads one key from a snapshot that has passed the checks of a read.
pub(super) fn read_key(snapshot: &dyn RegionSnapshot, key: &Key, options: &ReadOptions) -> Result<(Option<Found>, ReadStats)> {
    check_key(snapshot, key.encoded())?;
    let mut stats = ReadStats::default();
    let found = offload::contained::<_, Error>(|| Ok(mvcc::get_counted(snapshot, key, options, &mut stats)?))?;
    Ok((found, stats))
}

/// Runs a potentially long read on a thread that may block.
pub(super) async fn run_blocking_read<T: Send + 'static>(read: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let done = runtime::unblock(move || offload::contained(read)).await;
    // The runtime is shutting down.
    done.unwrap_or(Err(region(kv::Error::Shutdown)))
}

/// Reads the history of `key`. `memory` is its in-memory pessimistic lock, if any.
async fn history(call: &Call, snapshot: SnapshotRef, key: Key, memory: Option<Lock>) -> Result<MvccInfo> {
    let read = |bytes_max| {
        let (snapshot, key) = (snapshot.clone(), key.clone());
        run_blocking_read(move || Ok(mvcc::history(&*snapshot, &key, bytes_max)?))
    };
    let history = match read(SMALL_HISTORY_BYTES).await? {
        None => budget::run_beyond_budget(call.deadline, read(limits::response_bytes_max())).await?,
        small => small,
    };
    let mut history = history.ok_or(LimitExceeded::Answer)?;
    history.lock = history.lock.or(memory);
    Ok(wire::mvcc_info(history))
}

/// Rejects a key outside of the snapshot's region, which would wrongly read as absent.
fn check_key(snapshot: &dyn RegionSnapshot, key: &[u8]) -> Result<()> {
    view::check_key(snapshot.region(), key).map_err(region)
}

/// Checks that a scan starts inside the region, because pairs would otherwise be skipped silently. A reverse scan starts at the
/// region's end or, with the Rust client, beyond it.
fn check_overlaps(snapshot: &dyn RegionSnapshot, lower: &Bytes, upper: &Bytes, reverse: bool) -> Result<()> {
    let bounds = snapshot.region();
    let overlaps = (bounds.end_key.is_empty() || *lower < bounds.end_key) && (upper.is_empty() || *upper > bounds.start_key);
    if reverse {
        return overlaps.then_some(()).ok_or_else(|| {
            region(kv::Error::KeyNotInRegion {
                key: upper.clone(),
                region: bounds.clone(),
            })
        });
    }
    // Regions of raw keys can precede the one that holds the smallest transactional key.
    if lower.is_empty() && bounds.start_key[..] <= codec::MIN_ENCODED[..] {
        return Ok(());
    }
    check_key(snapshot, lower)
}

/// Collects the locks that match `is_selected`: at most `limit`, or all if that is zero. Fails if they exceed `quota`.
pub(super) fn collect_locks(
    mut locks: Locks<'_>,
    limit: usize,
    mut quota: ResponseQuota,
    is_selected: impl Fn(&Locked) -> bool,
) -> Result<Vec<LockInfo>> {
    let mut found = Vec::new();
    while (limit == 0 || found.len() < limit || locks.is_within_key())
        && let Some(locked) = locks.next()?
    {
        if !is_selected(&locked) {
            continue;
        }
        quota.take(locked.key.encoded().len() + locked.lock.bytes())?;
        found.push(wire::lock_info(&locked)?);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use engine::kv::RegionView;
    use engine::{Engine, MemEngine};
    use proto::metapb::Region;
    use txn::LockKind;

    use super::*;

    #[test]
    fn a_lock_scan_stops_at_the_response_quota() {
        let primary = Bytes::from(vec![b'p'; 1000]);
        let lock = |n: u8| (Key::from_user(&[n]), Lock::new(LockKind::Put, primary.clone(), Ts(5), 1000));
        let memory: BTreeMap<Key, Lock> = (0..100).map(lock).collect();
        let nothing_stored = RegionView::new(MemEngine::new().snapshot(), Arc::new(Region::default()), 0);
        let seen = Cell::new(0);
        let collected = |limit, quota| {
            seen.set(0);
            let locks = Locks::open(&nothing_stored, &memory, b"", b"").expect("memory");
            collect_locks(locks, limit, ResponseQuota::of(quota), |_| {
                seen.set(seen.get() + 1);
                true
            })
        };
        assert_eq!(collected(0, 200_000).expect("all fit").len(), 100);
        assert_eq!(collected(3, 5_000).expect("so few fit").len(), 3);
        let rejected = collected(0, 5_000);
        assert!(
            matches!(rejected, Err(Error::LimitExceeded(LimitExceeded::Answer))),
            "{rejected:?}"
        );
        assert_eq!(seen.get(), 5, "what is behind the first that has no room is not looked at");
    }
}
