//! [`Locks`]: the prewritten locks of one region, kept up to date from its applied batches.
//!
//! They bound the resolved timestamp by the rule of [`txn::resolved_ts`], at a cost per transaction instead of a scan.

use std::collections::BTreeMap;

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

pub struct Locks {
    /// The `start_ts` of each locked region key.
    keys: BTreeMap<Box<[u8]>, Ts>,
    txns: BTreeMap<Ts, Txn>,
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
        let is_new = self.keys.get(&key[..]) != Some(&lock.start_ts);
        if is_new {
            self.remove(key);
            self.keys.insert(key[..].into(), lock.start_ts);
            self.memory.grow(key.len() + ENTRY_BYTES);
        }
        let txn = self.txns.entry(lock.start_ts).or_insert_with(|| {
            let txn = Txn::new(key, &lock);
            self.memory.grow(txn.memory());
            txn
        });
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
        let Some(start_ts) = self.keys.remove(key) else { return };
        self.memory.shrink(key.len() + ENTRY_BYTES);
        let txn = self.txns.get_mut(&start_ts).expect("every lock has its transaction");
        txn.locks -= 1;
        if txn.locks == 0 {
            self.memory.shrink(txn.memory());
            self.txns.remove(&start_ts);
        }
    }

    pub fn remove_range(&mut self, range: &Range) {
        let inside: Vec<_> = self.keys.keys().filter(|key| range.contains(key)).cloned().collect();
        inside.iter().for_each(|key| self.remove(key));
    }

    /// Returns the highest timestamp up to `now` at which none of the locks can commit. Adds a lock of each stalled transaction
    /// to `stalled`.
    pub fn resolve(&mut self, now: Ts, pushed: &MinCommitTsCache, stalled: &mut Vec<LockInfo>) -> Ts {
        let mut resolved = now;
        for (start_ts, txn) in &mut self.txns {
            let earliest_commit = txn.lowest.max(txn.primary_min_commit_ts).max(pushed.get(*start_ts));
            resolved = resolved.min(Ts(earliest_commit.0.saturating_sub(1)));
            let since = earliest_commit.max(*txn.first_seen.get_or_insert(now));
            if now.physical_ms() >= since.physical_ms() + STALLED_MS {
                stalled.push(txn.sample.clone());
            }
        }
        resolved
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
