//! Commands that act on the locks of given transactions anywhere in a region.
//!
//! A write needs the latch of its key, but the locked keys are known only after a scan. So a sweep alternates between two steps.
//! The first finds a batch of locks and writes nothing. The second runs as a command on those keys, and says where the scan
//! continues.

use base::Ts;
use bytes::Bytes;

use super::Action;
use super::rollback::Protect;
use crate::command::{Command, Output, ResolveLock};
use crate::error::Result;
use crate::key::Key;
use crate::lock::Lock;
use crate::mvcc::Locks;

/// The maximum number of locks that one step processes.
const BATCH: usize = 256;

/// The maximum number of locks that one step examines.
const SCANNED_MAX: usize = 4096;

/// The key and the `start_ts` of a lock.
type Found = (Key, Ts);

impl Action<'_> {
    pub(super) fn pessimistic_rollback(
        &mut self,
        keys: &[Key],
        start_ts: Ts,
        for_update_ts: Ts,
        scan: Option<&Bytes>,
    ) -> Result<Output> {
        let next = |keys, scan| Command::PessimisticRollback {
            keys,
            start_ts,
            for_update_ts,
            scan,
        };
        if !keys.is_empty() {
            self.release_pessimistic(keys, start_ts, for_update_ts)?;
            self.next = scan.map(|from| next(Vec::new(), Some(from.clone())));
            return Ok(Output::Done);
        }
        let is_selected = |lock: &Lock| lock.is_pessimistic() && lock.start_ts == start_ts && lock.for_update_ts <= for_update_ts;
        let (found, scan) = self.scan_locks(scan, is_selected)?;
        let keys: Vec<Key> = found.into_iter().map(|(key, _)| key).collect();
        if !keys.is_empty() || scan.is_some() {
            self.next = Some(next(keys, scan));
        }
        Ok(Output::Done)
    }

    pub(super) fn resolve_region(&mut self, txns: &[(Ts, Ts)], found: &[(Key, Ts)], scan: Option<&Bytes>) -> Result<Output> {
        let commit_ts = |start_ts: Ts| {
            let at = txns.binary_search_by_key(&start_ts, |(start_ts, _)| *start_ts);
            at.ok().map(|at| txns[at].1)
        };
        let next = |found, scan| {
            let txns = txns.to_vec();
            Command::ResolveLock(ResolveLock::Region { txns, found, scan })
        };
        if !found.is_empty() {
            for (key, start_ts) in found {
                // Another command may have resolved the lock since the scan, and another transaction may hold the key now.
                if let (Some(lock), Some(commit_ts)) = (self.own_lock(key, *start_ts)?, commit_ts(*start_ts)) {
                    self.resolve_lock(key, lock, commit_ts)?;
                }
            }
            self.next = scan.map(|from| next(Vec::new(), Some(from.clone())));
            return Ok(Output::Done);
        }
        let (found, scan) = self.scan_locks(scan, |lock| commit_ts(lock.start_ts).is_some())?;
        if !found.is_empty() || scan.is_some() {
            self.next = Some(next(found, scan));
        }
        Ok(Output::Done)
    }

    /// Resolves the given keys of one transaction. If a lock is missing, a commit requires its record, and a rollback writes one.
    pub(super) fn resolve_keys(&mut self, keys: &[Key], start_ts: Ts, commit_ts: Ts) -> Result<Output> {
        for key in keys {
            match self.own_lock(key, start_ts)? {
                Some(lock) => self.resolve_lock(key, lock, commit_ts)?,
                None if commit_ts.is_some() => drop(self.committed_at(key, start_ts, commit_ts)?),
                None => self.rollback_key(key, start_ts, Protect::ByLock)?,
            }
        }
        Ok(Output::Done)
    }

    fn resolve_lock(&mut self, key: &Key, lock: Lock, commit_ts: Ts) -> Result<()> {
        if !commit_ts.is_some() {
            return self.rollback_key(key, lock.start_ts, Protect::ByLock);
        }
        if lock.is_pessimistic() {
            // The transaction committed without this key.
            self.unlock(key, lock.start_ts, None);
            return Ok(());
        }
        self.commit_lock(key, lock, commit_ts)
    }

    /// Returns a batch of the locks that match `is_selected`, and where to continue if the scan has not ended.
    fn scan_locks(&self, from: Option<&Bytes>, is_selected: impl Fn(&Lock) -> bool) -> Result<(Vec<Found>, Option<Bytes>)> {
        let from = from.cloned().unwrap_or_default();
        let mut locks = Locks::open(self.reader.snapshot, self.input.memory, &from, b"")?;
        let mut found = Vec::new();
        for scanned in 0.. {
            let Some(locked) = locks.next()? else { break };
            if found.len() == BATCH || scanned == SCANNED_MAX {
                return Ok((found, Some(locked.key.encoded().clone())));
            }
            if is_selected(&locked.lock) {
                found.push((locked.key, locked.lock.start_ts));
            }
        }
        Ok((found, None))
    }
}
