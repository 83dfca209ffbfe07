//! Resolves leftover locks, which is required before GC removes old versions.

pub(super) mod ranges;

use base::Ts;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use proto::kvrpcpb::{self, LockInfo};

use super::key_error::{KeyFailure, check};
use super::resolve::Purpose;
use super::{Core, TxnClient};
use crate::Error;
use crate::cache::Region;
use crate::call::Call;
use crate::keys::{KeyForm, KeyRange, min_end};
use crate::scan::{after, is_empty};

/// The number of locks in one scan request.
const LOCKS_MAX: u32 = 1024;
/// The number of regions whose locks GC resolves at once.
const REGIONS_MAX: usize = 16;

/// Controls [`TxnClient::resolve_locks_for_gc`].
pub trait GcPolicy: Sync {
    /// The safe point that applies to `key`, which includes its API V2 prefix. Transactions that started later are left alone.
    fn safe_point(&self, key: &[u8]) -> Ts;

    /// Returns true to go on although the locks of the transaction `start_ts` could not be resolved.
    fn may_skip(&self, start_ts: Ts, error: &Error) -> bool;

    /// Returns false to leave a lock alone whatever its age.
    fn selects(&self, _lock: &LockInfo) -> bool {
        true
    }

    /// Sees each lock that the scan finds, also those that are left alone.
    fn on_lock(&self, _lock: &LockInfo) {}

    /// The ranges that may have locks, as region boundaries. Only the regions that overlap them are scanned.
    fn ranges(&self) -> Vec<KeyRange> {
        vec![KeyRange::default()]
    }
}

/// Resolves every lock and fails on the first error.
struct Everything;

impl GcPolicy for Everything {
    fn safe_point(&self, _key: &[u8]) -> Ts {
        Ts::MAX
    }

    fn may_skip(&self, _start_ts: Ts, _error: &Error) -> bool {
        false
    }
}

impl TxnClient {
    /// Resolves the locks in a range whose transactions started at or before `up_to`, and returns their number. Transactions
    /// that reached their commit point are committed; the rest are rolled back.
    pub async fn resolve_locks(&self, range: impl Into<KeyRange>, up_to: Ts) -> Result<usize, Error> {
        self.resolve_wire(self.core.router.form.wire_range(range.into()), up_to).await
    }

    async fn resolve_wire(&self, mut rest: KeyRange, up_to: Ts) -> Result<usize, Error> {
        let mut resolved = 0;
        while !is_empty(&rest) {
            let mut call = self.call();
            let (locks, next) = self.core.scan_locks(&mut call, &rest, up_to).await?;
            resolved += locks.len();
            if !locks.is_empty() {
                self.core.resolve(&mut call, locks, Purpose::Collect).await?;
            }
            match next {
                Some(next) => rest.start = next,
                None => break,
            }
        }
        Ok(resolved)
    }

    /// Returns the first lock of the transaction `start_ts` that `is_selected` accepts. The keys of `range` include their API V2
    /// prefix. Stores use this to verify that a client has met such a lock.
    pub async fn find_lock(
        &self,
        mut range: KeyRange,
        start_ts: Ts,
        is_selected: impl Fn(&LockInfo) -> bool,
    ) -> Result<Option<LockInfo>, Error> {
        while !is_empty(&range) {
            let (locks, next) = self.core.scan_locks(&mut self.call(), &range, start_ts).await?;
            let found = locks
                .into_iter()
                .find(|lock| lock.lock_version == start_ts.0 && is_selected(lock));
            match next {
                Some(next) if found.is_none() => range.start = next,
                _ => return Ok(found),
            }
        }
        Ok(None)
    }

    /// Lets a region's resolved timestamp advance: resolves the locks of abandoned transactions, and pushes the commit timestamps
    /// of live ones to the present.
    pub(crate) async fn push_locks(&self, region: &Region) -> Result<(), Error> {
        let (router, now) = (&self.core.router, self.timestamp().await?);
        let all = router.form.all_keyspaces();
        let mut rest = KeyRange {
            start: router.wire_of_boundary(region.start())?.max(all.start),
            end: min_end(&router.wire_of_boundary(region.end())?, &all.end),
        };
        while !is_empty(&rest) {
            let (mut locks, next) = self.core.scan_locks(&mut self.call(), &rest, now).await?;
            // A pessimistic lock has no value yet, and does not hold back the resolved timestamp.
            locks.retain(|lock| lock.lock_type() != kvrpcpb::Op::PessimisticLock);
            self.resolve_locks_for_read(locks, now).await?;
            let Some(next) = next else { break };
            rest.start = next;
        }
        Ok(())
    }

    /// Like [`TxnClient::resolve_locks`], for every region of every keyspace.
    pub async fn resolve_locks_everywhere(&self, up_to: Ts) -> Result<usize, Error> {
        self.resolve_locks_for_gc(up_to, &Everything).await
    }

    /// As [`TxnClient::resolve_locks_everywhere`], but only for the transactions that `policy` selects.
    pub async fn resolve_locks_for_gc(&self, up_to: Ts, policy: &impl GcPolicy) -> Result<usize, Error> {
        let counts: Vec<usize> = self.resolve_in_parallel(up_to, policy).try_collect().await?;
        Ok(counts.into_iter().sum())
    }

    /// Yields the number of resolved locks for each region. The stream is boxed, or the compiler cannot prove that it is `Send`.
    fn resolve_in_parallel<'a>(&'a self, up_to: Ts, policy: &'a impl GcPolicy) -> BoxStream<'a, Result<usize, Error>> {
        let by_region = move |range| stream::try_unfold(Some(range), move |rest| self.split_off_region(rest));
        let parts = stream::iter(policy.ranges()).flat_map(by_region);
        let counts = parts.map_ok(move |part| self.resolve_regions(part, up_to, policy));
        counts.try_buffer_unordered(REGIONS_MAX).boxed()
    }

    /// Returns the part of a range of boundaries that is in its first region, and the rest.
    async fn split_off_region(&self, range: Option<KeyRange>) -> Result<Option<(KeyRange, Option<KeyRange>)>, Error> {
        let Some(range) = range else { return Ok(None) };
        let region = self.core.router.first_region(&mut self.call(), &range).await?;
        let end = min_end(&range.end, region.end());
        let rest = (end != range.end).then(|| KeyRange {
            start: end.clone(),
            end: range.end,
        });
        Ok(Some((KeyRange { start: range.start, end }, rest)))
    }

    /// Resolves the locks of the regions that overlap a range of boundaries, one region after the other.
    async fn resolve_regions(&self, range: KeyRange, up_to: Ts, policy: &impl GcPolicy) -> Result<usize, Error> {
        let router = &self.core.router;
        let (mut boundary, mut start_key, mut resolved) = (range.start, Bytes::new(), 0);
        let mut limit = LOCKS_MAX;
        loop {
            let mut call = self.call();
            let region = router.region(&mut call, &boundary).await?;
            let request = kvrpcpb::ScanLockRequest {
                max_version: up_to.0,
                start_key: start_key.clone(),
                limit,
                ..Default::default()
            };
            let Some(response) = router.one_try(&mut call, &region, request).await? else {
                // The region has changed: start again from its boundary.
                start_key.clear();
                continue;
            };
            match check(response.error) {
                // Locks with many secondary keys may exceed the store's limit for one response.
                Err(KeyFailure::Refused(_)) if limit > 1 => {
                    limit = limit.div_ceil(16);
                    continue;
                }
                checked => checked.map_err(|failure| failure.into_error(up_to, &router.form))?,
            }
            let next = response.locks.get(limit as usize - 1).map(|lock| after(&lock.key));
            response.locks.iter().for_each(|lock| policy.on_lock(lock));
            // The primary key's commit record must outlive the lock, even if it is in another keyspace.
            let is_due = |lock: &LockInfo| {
                Ts(lock.lock_version) <= policy.safe_point(&lock.key).max(policy.safe_point(&lock.primary_lock))
            };
            let locks: Vec<LockInfo> = response
                .locks
                .into_iter()
                .filter(|lock| is_due(lock) && policy.selects(lock))
                .collect();
            resolved += locks.len();
            self.resolve_or_skip(&mut call, locks, policy).await?;
            match next {
                Some(next) => start_key = next,
                None if min_end(&range.end, region.end()) == range.end => return Ok(resolved),
                None => (boundary, start_key, limit) = (region.end().clone(), Bytes::new(), LOCKS_MAX),
            }
        }
    }

    async fn resolve_or_skip(&self, call: &mut Call, mut locks: Vec<LockInfo>, policy: &impl GcPolicy) -> Result<(), Error> {
        if self.core.resolve(call, locks.clone(), Purpose::Collect).await.is_ok() {
            return Ok(());
        }
        // Find the transactions that caused the failure.
        locks.sort_by_key(|lock| lock.lock_version);
        for txn in locks.chunk_by(|a, b| a.lock_version == b.lock_version) {
            match self.core.resolve(&mut self.call(), txn.to_vec(), Purpose::Collect).await {
                Err(error) if !policy.may_skip(Ts(txn[0].lock_version), &error) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Runs GC: resolves all locks up to `safe_point`, then lets stores drop versions that no snapshot at or after it sees.
    /// Returns the resulting safe point, which differs if others protect older snapshots or have advanced it further.
    ///
    /// With API V2 this affects only the client's keyspace on Ferrite, and all keyspaces on TiKV. On Ferrite, the call pauses
    /// automatic GC for the age of `safe_point` plus `pd.gc-ttl-time`.
    pub async fn gc(&self, safe_point: Ts) -> Result<Ts, Error> {
        let (pd, form) = (&self.core.router.pd, &self.core.router.form);
        if matches!(form, KeyForm::V2 { .. }) && !pd.is_tikv() {
            self.resolve_locks(.., safe_point).await?;
            return pd
                .update_keyspace_safe_point(&mut self.call(), form.keyspace_id(), safe_point)
                .await;
        }
        self.resolve_wire(form.all_keyspaces(), safe_point).await?;
        pd.update_gc_safe_point_within(&mut self.call(), safe_point).await
    }
}

impl Core {
    /// Returns the first page of locks in a range, and the start of the next page if there is one.
    async fn scan_locks(
        &self,
        call: &mut Call,
        range: &KeyRange,
        up_to: Ts,
    ) -> Result<(Vec<kvrpcpb::LockInfo>, Option<Bytes>), Error> {
        loop {
            let region = self.router.first_region(call, &self.router.form.boundaries(range)).await?;
            let end = min_end(&range.end, &self.router.wire_of_boundary(region.end())?);
            let request = kvrpcpb::ScanLockRequest {
                max_version: up_to.0,
                start_key: range.start.clone(),
                limit: LOCKS_MAX,
                end_key: end.clone(),
                ..Default::default()
            };
            let Some(response) = self.router.one_try(call, &region, request).await? else {
                continue;
            };
            check(response.error).map_err(|failure| failure.into_error(up_to, &self.router.form))?;
            let next = match response.locks.last() {
                Some(last) if response.locks.len() >= LOCKS_MAX as usize => Some(after(&last.key)),
                _ => (end != range.end).then_some(end),
            };
            return Ok((response.locks, next));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Mode;

    /// Otherwise, an interrupted commit in another keyspace would be rolled back after GC removes its primary's commit record.
    #[test]
    fn collection_looks_through_all_keyspaces() {
        let form = |mode, id| KeyForm::keyspace(mode, id).expect("fits");
        let all = form(Mode::Txn, 5).all_keyspaces();
        let has = |form: KeyForm| {
            let key = form.wire("k".into());
            all.start <= key && key < all.end
        };
        assert!([0, 5, 6, 0xff_ffff].into_iter().all(|id| has(form(Mode::Txn, id))));
        assert!(!has(form(Mode::Raw, 5)), "raw keys have no locks");
    }
}
