//! [`Locks`]: the prewritten locks of one region, kept up to date from its applied batches.
//!
//! They bound the resolved timestamp by the rule of [`txn::resolved_ts`], at a cost per transaction instead of a scan.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use base::{Ts, codec};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{Range, RegionSnapshot};
use proto::kvrpcpb::LockInfo;
use txn::resolved_ts::MinCommitTsCache;
use txn::{Key, Lock};

use crate::injected_bugs::{self, Bug};
use crate::{Charge, Error, Quota};

/// A transaction that has held the resolved timestamp back for this long is pushed, or resolved if it was abandoned.
const STALLED_MS: u64 = 500;
/// The memory of a map entry besides its key.
const ENTRY_BYTES: usize = 64;

/// The `start_ts` and the primary key. Another tenant can use the same `start_ts`, but not the same primary key.
type TxnId = Arc<(Ts, Bytes)>;

pub struct Locks {
    /// The transaction of each locked region key.
    keys: BTreeMap<Box<[u8]>, TxnId>,
    txns: BTreeMap<TxnId, Txn>,
    memory: Charge,
}

struct Txn {
    locks: usize,
    /// The lowest commit timestamp that one of its locks allows or has allowed.
    lowest: Ts,
    /// The `min_commit_ts` of its primary lock, if that is in this region.
    primary_min_commit_ts: Ts,
    /// Describes one of its locks.
    sample: LockInfo,
    /// When [`Locks::resolve`] first saw it.
    first_seen: Option<Ts>,
}

impl Locks {
    /// Reads the locks of a snapshot. Fails if they exceed the quota.
    pub fn load(snapshot: &dyn RegionSnapshot, quota: &Quota) -> Result<Locks, Error> {
        let mut locks = Locks {
            keys: BTreeMap::new(),
            txns: BTreeMap::new(),
            memory: quota.charge_locks(),
        };
        let mut cursor = snapshot.cursor(Cf::Lock, b"", b"")?;
        while let Some((key, lock)) = cursor.next()?.filter(|_| !injected_bugs::on(Bug::FeedResolvesPastLocks)) {
            locks.put(&key, &lock, quota)?;
        }
        Ok(locks)
    }

    /// Records the lock that was written to a region key. Fails if the store tracks too many.
    pub fn put(&mut self, key: &Bytes, stored: &Bytes, quota: &Quota) -> Result<(), Error> {
        let lock = Lock::decode(stored)?;
        // Neither can become a change. A pessimistic lock must be prewritten first.
        if lock.is_pessimistic() || lock.is_shared {
            self.remove(key);
            return Ok(());
        }
        let id = (lock.start_ts, lock.primary.clone());
        let is_new = self.keys.get(&key[..]).is_none_or(|known| **known != id);
        if is_new {
            self.remove(key);
            let known = self.txns.get_key_value(&id).map(|(id, _)| id.clone());
            let shared = known.unwrap_or_else(|| self.add_txn(key, &lock));
            self.keys.insert(key[..].into(), shared);
            self.memory.grow(key.len() + ENTRY_BYTES);
        }
        let txn = self.txns.get_mut(&id).expect("every lock has its transaction");
        txn.locks += usize::from(is_new);
        txn.lowest = txn.lowest.min(lock.start_ts.max(lock.min_commit_ts));
        if Key::from_encoded(key.clone()).is_of(&lock.primary) {
            txn.primary_min_commit_ts = lock.min_commit_ts;
        }
        if quota.has_too_many_locks() {
            Err(Error::Congested)
        } else {
            Ok(())
        }
    }

    pub fn remove(&mut self, key: &[u8]) {
        let Some(id) = self.keys.remove(key) else { return };
        self.memory.shrink(key.len() + ENTRY_BYTES);
        let txn = self.txns.get_mut(&id).expect("every lock has its transaction");
        txn.locks -= 1;
        if txn.locks == 0 {
            self.memory.shrink(txn.memory());
            self.txns.remove(&id);
        }
    }

    pub fn count_by_key(&self) -> usize {
        self.keys.len()
    }

    /// Visits each transaction, as [`Locks::resolve`] does.
    pub fn count_by_txn(&self) -> usize {
        self.txns.values().map(|txn| txn.locks).sum()
    }

    pub fn has_any_in(&self, range: &Range) -> bool {
        self.keys_in(range).next().is_some()
    }

    pub fn remove_range(&mut self, range: &Range) {
        let inside: Vec<_> = self.keys_in(range).map(<[u8]>::to_vec).collect();
        inside.iter().for_each(|key| self.remove(key));
    }

    /// Returns the highest timestamp up to `now` at which none of the locks can commit. Adds a lock of each stalled transaction
    /// to `stalled`.
    pub fn resolve(&mut self, now: Ts, pushed: &MinCommitTsCache, stalled: &mut Vec<LockInfo>) -> Ts {
        let mut resolved = now;
        for (id, txn) in &mut self.txns {
            let (start_ts, primary) = &**id;
            let earliest_commit = txn.lowest.max(txn.primary_min_commit_ts).max(pushed.get(*start_ts, primary));
            resolved = resolved.min(Ts(earliest_commit.0.saturating_sub(1)));
            let since = earliest_commit.max(*txn.first_seen.get_or_insert(now));
            if now.physical_ms() >= since.physical_ms() + STALLED_MS {
                stalled.push(txn.sample.clone());
            }
        }
        resolved
    }

    fn add_txn(&mut self, key: &[u8], lock: &Lock) -> TxnId {
        let txn = Txn::new(key, lock);
        let id = Arc::new((lock.start_ts, txn.sample.primary_lock.clone()));
        self.memory.grow(txn.memory());
        self.txns.insert(id.clone(), txn);
        id
    }

    fn keys_in(&self, range: &Range) -> impl Iterator<Item = &[u8]> {
        let from_start = self
            .keys
            .range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        from_start.map(|(key, _)| &key[..]).take_while(|key| range.contains(key))
    }
}

impl Txn {
    fn new(key: &[u8], lock: &Lock) -> Txn {
        Txn {
            locks: 0,
            lowest: Ts::MAX,
            primary_min_commit_ts: Ts(0),
            sample: LockInfo {
                key: codec::first_key_from(key).into(),
                primary_lock: Bytes::copy_from_slice(&lock.primary),
                lock_version: lock.start_ts.0,
                lock_ttl: lock.ttl_ms,
                // A resolver then releases all of the transaction's locks in the region, and not only this one.
                txn_size: u64::MAX,
                ..LockInfo::default()
            },
            first_seen: None,
        }
    }

    fn memory(&self) -> usize {
        size_of::<Txn>() + self.sample.key.len() + self.sample.primary_lock.len()
    }
}
