//! Shared locks: several pessimistic transactions keep a key from being written, as TiDB's foreign key checks require.
//!
//! All holders are stored in the key's one lock. Each holder is prewritten, committed, rolled back and resolved like an exclusive
//! lock without data, so the other actions see only their own transaction's lock. An action collects its changes per key and
//! writes them at the end, because one ResolveLock can release several holders. Shared locks are never kept in memory.

use base::Ts;
use engine::Cf;
use engine::kv::Modify;

use super::Action;
use crate::error::{Error, Result};
use crate::key::Key;
use crate::lock::Lock;

/// Further transactions wait, because every change rewrites all holders.
pub(super) const HOLDERS_MAX: usize = 256;

/// Two holders that both upgrade would deadlock. TiKV's clients do not upgrade either.
pub(super) const NO_UPGRADE: Error = Error::Invalid {
    reason: "a shared lock cannot be upgraded: take an exclusive lock on a key that the transaction writes",
};

/// The holders of one key, as an action has changed them so far.
#[derive(Default)]
pub(super) struct Holders {
    locks: Vec<Lock>,
    is_changed: bool,
}

impl Holders {
    pub fn put(&mut self, lock: Lock) {
        self.remove(lock.start_ts);
        let at = self.locks.partition_point(|other| other.start_ts < lock.start_ts);
        self.locks.insert(at, lock);
    }

    /// Returns true if no holder is left.
    pub fn remove(&mut self, start_ts: Ts) -> bool {
        self.locks.retain(|lock| lock.start_ts != start_ts);
        self.is_changed = true;
        self.locks.is_empty()
    }
}

impl Action<'_> {
    /// Returns the transaction's own lock on `key`, or else the lock of the other holders. Call it before changing the key's
    /// lock.
    pub(super) fn lock_for(&mut self, key: &Key, start_ts: Ts) -> Result<Option<Lock>> {
        self.check_size()?;
        if !self.shared.contains_key(key) {
            match self.reader.lock(key)? {
                Some(lock) if lock.is_shared => {
                    self.keep(lock.bytes())?;
                    self.shared.entry(key.clone()).or_default().locks = lock.into_holders();
                }
                exclusive => return Ok(exclusive),
            }
        }
        let locks = &self.shared[key].locks;
        let own = locks.iter().find(|lock| lock.start_ts == start_ts);
        Ok(own.cloned().or_else(|| Lock::of_holders(locks.clone())))
    }

    pub(super) fn write_shared_locks(&mut self) -> Result<()> {
        let changed = std::mem::take(&mut self.shared)
            .into_iter()
            .filter(|(_, holders)| holders.is_changed);
        for (key, holders) in changed {
            let (cf, key) = (Cf::Lock, key.encoded().clone());
            self.changes
                .push(match Lock::of_holders(holders.locks).map(|lock| lock.encode()) {
                    Some(value) => Modify::Put { cf, key, value },
                    None => Modify::Delete { cf, key },
                });
            self.check_size()?;
        }
        Ok(())
    }
}
