//! The resolved timestamp of a region, up to which any replica can serve reads without contacting the leader.
//!
//! # Problem
//!
//! A replica can serve a read at `ts` only if it has applied every commit at or below `ts`. But a transaction chooses its commit
//! timestamp before it writes its commit records, so such a record can still arrive later.
//!
//! # Rule
//!
//! The leader takes a timestamp `now` from the TSO, raises `max_ts` to it, waits for in-memory locks that would block a read at
//! `now`, and takes a snapshot. The resolved timestamp is `now`, lowered until it is below the earliest possible commit of every
//! prewritten lock in the snapshot. It is valid for one version of the region's range, on a replica that has applied the log as
//! far as the snapshot.
//!
//! # Why it is safe
//!
//! A write that is committed in the snapshot is in that part of the log. A write that is locked in the snapshot commits above the
//! resolved timestamp, by the rule. Every other write is prewritten later. With 2PC it then takes a TSO timestamp above `now`,
//! and with async commit or 1PC it commits above `max_ts`. Pessimistic locks do not count, because they must still be prewritten.
//!
//! # Example
//!
//! ```text
//! now = 100; locks of the transactions 10 and 20   resolved timestamp 9
//! transaction 10 commits                           19
//! a heartbeat raises 20's min_commit_ts to 50      49
//! transaction 20 commits at 110                    100
//! ```

use std::collections::BTreeMap;

use base::Ts;
use bytes::Bytes;
use engine::kv::RegionSnapshot;
use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::injected_bugs;
use crate::lock::{LockKind, Locked};
use crate::mvcc::Locks;
use crate::recent::Recent;

const CACHE_ENTRIES_MAX: usize = 16_384;

/// The timestamps below which long transactions can no longer commit, as their clients have broadcast them or as this store
/// has pushed them. Both raise only the primary lock's `min_commit_ts`, so other regions learn of it from here. One per store.
pub struct MinCommitTsCache {
    broadcast: Mutex<Recent<Ts, Ts>>,
    /// By `start_ts` and primary key, because another tenant can use the same `start_ts`. Tenants cannot broadcast.
    pushed: Mutex<Recent<(Ts, Bytes), Ts>>,
}

impl Default for MinCommitTsCache {
    fn default() -> MinCommitTsCache {
        MinCommitTsCache {
            broadcast: Mutex::new(Recent::new(CACHE_ENTRIES_MAX)),
            pushed: Mutex::new(Recent::new(CACHE_ENTRIES_MAX)),
        }
    }
}

impl MinCommitTsCache {
    /// Records that the primary key of the transaction `start_ts` rejects a commit below `min_commit_ts`.
    pub fn raise(&self, start_ts: Ts, min_commit_ts: Ts) {
        self.broadcast.lock().raise(start_ts, min_commit_ts);
    }

    /// Like [`MinCommitTsCache::raise`], but only for the locks that name this primary key.
    pub fn raise_with_primary(&self, start_ts: Ts, primary: Bytes, min_commit_ts: Ts) {
        self.pushed.lock().raise((start_ts, primary), min_commit_ts);
    }

    /// Returns the lowest commit timestamp that is known for the transaction, or zero.
    pub fn get(&self, start_ts: Ts, primary: &Bytes) -> Ts {
        let broadcast = self.broadcast.lock().get(&start_ts);
        let pushed = self.pushed.lock().get(&(start_ts, primary.clone()));
        broadcast.max(pushed).unwrap_or_default()
    }
}

/// A resolved timestamp. No more commits occur in the region at or below `safe_ts`, and the log up to `index` holds all earlier
/// ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResolvedTs {
    /// The version of the region's range. The timestamp is valid only for this version.
    pub version: u64,
    pub safe_ts: Ts,
    pub index: u64,
}

impl ResolvedTs {
    /// Computes the resolved timestamp of the region of `view`. The caller must have done the following, in this order:
    ///
    /// 1. Taken `now` from the TSO.
    /// 2. Raised `max_ts` to `now`, and waited for the in-memory locks that would block a read at `now`.
    /// 3. Taken `view` as the region's leader.
    ///
    /// Only transactions with locks in `view` can then commit at or below `now`. Each may commit at the `min_commit_ts` of its
    /// lock, unless its primary lock or `cache` shows a later one.
    pub fn of(view: &dyn RegionSnapshot, now: Ts, cache: &MinCommitTsCache) -> Result<ResolvedTs> {
        // By transaction: the lowest commit timestamp that one of the locks allows, and the one that the primary lock allows.
        // Another tenant can use the same `start_ts`, but not the same primary key.
        let mut txns: BTreeMap<(Ts, Bytes), (Ts, Ts)> = BTreeMap::new();
        let no_memory_locks = BTreeMap::new();
        let mut locks = Locks::open(view, &no_memory_locks, b"", b"")?;
        while let Some(Locked { key, lock, .. }) = locks.next()? {
            if lock.kind == LockKind::Pessimistic || injected_bugs::on(injected_bugs::Bug::SafeTsPastLocks) {
                continue;
            }
            let (lowest, primary_min_commit_ts) = txns.entry((lock.start_ts, lock.primary.clone())).or_insert((Ts::MAX, Ts(0)));
            *lowest = lock.start_ts.max(lock.min_commit_ts).min(*lowest);
            if key.is_of(&lock.primary) {
                *primary_min_commit_ts = lock.min_commit_ts;
            }
        }
        let earliest_commits = txns
            .into_iter()
            .map(|((start_ts, primary), (lowest, of_primary))| lowest.max(of_primary).max(cache.get(start_ts, &primary)));
        let now = now.min(crate::flashback::resolved_ts_max(view.region()));
        let safe_ts = earliest_commits.fold(now, |safe_ts, commit_ts| safe_ts.min(Ts(commit_ts.0.saturating_sub(1))));
        Ok(ResolvedTs {
            version: view.region().region_epoch.unwrap_or_default().version,
            safe_ts,
            index: view.applied().map_err(Error::from)?,
        })
    }

    /// Returns true if a read at `ts` of this version of the region is at or below the resolved timestamp.
    pub fn covers(&self, version: u64, ts: Ts) -> bool {
        self.version == version && ts <= self.safe_ts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::{Driver, commit, key, lock, prewrite, unlock};
    use crate::{Command, scheduler::Config};

    #[test]
    fn prewritten_locks_hold_back_the_resolved_ts() {
        let mut driver = Driver::new(Config::default());
        let safe_ts = |driver: &Driver| {
            ResolvedTs::of(&*driver.view(), Ts(100), &MinCommitTsCache::default())
                .expect("memory")
                .safe_ts
        };
        assert_eq!(safe_ts(&driver), Ts(100));
        driver.must(Command::Prewrite(prewrite(20, &["a"])));
        driver.must(Command::Prewrite(prewrite(10, &["b", "c"])));
        assert_eq!(safe_ts(&driver), Ts(9));
        driver.must(commit(10, 30, &["b", "c"]));
        assert_eq!(safe_ts(&driver), Ts(19));
        driver.must(commit(20, 110, &["a"]));
        driver.must(Command::PessimisticLock(lock(5, &["d"])));
        assert_eq!(safe_ts(&driver), Ts(100), "it has nothing to commit yet");
        driver.must(unlock(5, &["d"]));
    }

    #[test]
    fn heartbeats_and_broadcasts_advance_the_resolved_ts_past_a_long_transaction() {
        let (mut driver, cache) = (Driver::new(Config::default()), MinCommitTsCache::default());
        let safe_ts = |driver: &Driver| ResolvedTs::of(&*driver.view(), Ts(100), &cache).expect("memory").safe_ts;
        driver.must(Command::Prewrite(prewrite(10, &["b", "a", "c"])));
        driver.must(Command::HeartBeat {
            primary: key("b"),
            start_ts: Ts(10),
            advise_ttl_ms: 0,
            min_commit_ts: Ts(50),
            stops_pushes: false,
        });
        assert_eq!(safe_ts(&driver), Ts(49), "the primary lock binds the secondaries");

        let mut secondary = prewrite(20, &["d"]);
        secondary.primary = "in another region".into();
        driver.must(Command::Prewrite(secondary));
        assert_eq!(safe_ts(&driver), Ts(19));
        cache.raise(Ts(20), Ts(40));
        cache.raise(Ts(20), Ts(30));
        assert_eq!(safe_ts(&driver), Ts(39), "a late broadcast changes nothing");
        cache.raise(Ts(10), Ts(500));
        cache.raise(Ts(20), Ts(500));
        assert_eq!(safe_ts(&driver), Ts(100));
    }

    #[test]
    fn another_primary_with_the_same_start_ts_does_not_advance_the_resolved_ts() {
        let mut driver = Driver::new(Config::default());
        driver.must(Command::Prewrite(prewrite(10, &["a"])));
        driver.must(Command::Prewrite(prewrite(10, &["b"])));
        driver.must(Command::HeartBeat {
            primary: key("b"),
            start_ts: Ts(10),
            advise_ttl_ms: 0,
            min_commit_ts: Ts(50),
            stops_pushes: false,
        });
        let resolved = ResolvedTs::of(&*driver.view(), Ts(100), &MinCommitTsCache::default());
        assert_eq!(resolved.expect("memory").safe_ts, Ts(9));
    }

    #[test]
    fn the_resolved_ts_is_valid_for_one_range_version() {
        let of = ResolvedTs {
            version: 3,
            safe_ts: Ts(50),
            index: 7,
        };
        assert!(of.covers(3, Ts(50)) && !of.covers(3, Ts(51)) && !of.covers(4, Ts(50)));
    }
}
