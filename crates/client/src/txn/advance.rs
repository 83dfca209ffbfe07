//! Chooses the wire keys that the next attempt of a `run` locks in advance, without I/O.
//!
//! A lock helps only if the attempt uses its key again. A worker of a queue loses each item to another worker, and then takes
//! the next one. Waiting for the lost items would only make its transaction older, and so more likely to conflict.
//!
//! The worker's other keys may recur. A lock on a shared counter makes the workers take turns, but a lock on the worker's own key
//! only slows its attempts down. So after each item that it loses in spite of its locks, it does without them for longer.
//!
//! A lease that is only read is never locked, because its renewals would wait until it is lost.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// The most keys that are remembered because a read of them has conflicted.
const READ_KEYS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct AdvanceLocks {
    /// The keys that the last failed attempt has written or locked.
    previous: Option<BTreeSet<Bytes>>,
    written: BTreeSet<Bytes>,
    /// The last written key that had a conflict.
    lost: Option<Bytes>,
    /// The attempts whose locks did not help.
    futile: u32,
    /// The next attempts that do not lock `written`.
    unlocked: u32,
    /// The conflicts of a serializable transaction on keys that it only reads, and whether they have recurred.
    read: BTreeMap<Bytes, bool>,
    /// The keys of `read` that have held a lease.
    leases: BTreeSet<Bytes>,
    skips_read_keys: bool,
}

impl AdvanceLocks {
    /// Notes the keys of an attempt whose commit has failed, and the key of its conflict if that is known. `could_lock` is false
    /// for the first attempts of a run, which never lock.
    pub fn on_conflict(&mut self, keys: BTreeSet<Bytes>, conflict: Option<Bytes>, could_lock: bool) {
        let had_locks = could_lock && self.unlocked == 0;
        self.unlocked = self.unlocked.saturating_sub(1);
        if let Some(key) = conflict.as_ref().filter(|key| keys.contains(*key)) {
            let has_moved_on = self.lost.replace(key.clone()).is_some_and(|lost| !keys.contains(&lost));
            if self.previous.as_ref().is_some_and(|previous| previous.contains(key)) {
                self.unlocked = 0;
            } else if had_locks && has_moved_on {
                self.futile = self.futile.saturating_add(1);
                self.unlocked = 4u32.saturating_pow(self.futile);
            }
        }
        self.written = match &self.previous {
            Some(previous) if conflict.as_ref().is_none_or(|key| !previous.contains(key)) => previous & &keys,
            _ => keys.clone(),
        };
        if let Some(key) = conflict.filter(|key| !keys.contains(key) && self.read.len() < READ_KEYS_MAX) {
            self.read
                .entry(key)
                .and_modify(|has_recurred| *has_recurred = true)
                .or_default();
        }
        self.previous = Some(keys);
    }

    pub fn keys(&self) -> BTreeSet<Bytes> {
        let written = self.written.iter().filter(|_| self.unlocked == 0);
        written.chain(self.read_keys()).cloned().collect()
    }

    /// Stops locking keys that are only read, for which the client may lack a write grant. Returns false if there were none.
    pub fn skip_read_keys(&mut self) -> bool {
        let had_some = self.read_keys().next().is_some();
        self.skips_read_keys = true;
        had_some
    }

    pub fn skip_lease(&mut self, key: Bytes) {
        self.leases.insert(key);
    }

    pub fn read_keys(&self) -> impl Iterator<Item = &Bytes> {
        let recurring = self
            .read
            .iter()
            .filter(|(_, has_recurred)| **has_recurred && !self.skips_read_keys);
        recurring.map(|(key, _)| key).filter(|key| !self.leases.contains(*key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the keys and the conflict of each attempt. Each letter is a key. The first two attempts do not lock.
    fn locked_after(attempts: &[(&str, &str)]) -> String {
        let keys = |letters: &str| BTreeSet::from_iter(letters.bytes().map(|letter| Bytes::from(vec![letter])));
        let mut locks = AdvanceLocks::default();
        for (index, (written, conflict)) in attempts.iter().enumerate() {
            locks.on_conflict(keys(written), keys(conflict).pop_first(), index >= 2);
        }
        locks.keys().iter().map(|key| char::from(key[0])).collect()
    }

    #[test]
    fn the_last_write_set_is_locked_unless_its_keys_keep_changing() {
        assert_eq!(locked_after(&[("abc", "a")]), "abc");
        assert_eq!(locked_after(&[("abc", "a"), ("bcd", "b")]), "bcd");
        assert_eq!(locked_after(&[("a", "a"), ("b", "b")]), "");
        assert_eq!(locked_after(&[("an", "a"), ("bn", "")]), "n");
    }

    #[test]
    fn locks_pause_after_an_item_is_lost_in_spite_of_them() {
        let queue = ["an", "bn", "cn", "dn", "en", "fn", "gn", "hn"].map(|keys| (keys, &keys[..1]));
        let locked = [2, 3, 6, 7, 8].map(|attempts| locked_after(&queue[..attempts]));
        assert_eq!(locked, ["n", "", "", "n", ""]);
        assert_eq!(locked_after(&[queue[0], queue[1], queue[2], ("dn", "n")]), "dn");
        // A range that only grows keeps its locks.
        assert_eq!(locked_after(&[("a", "a"), ("ab", "b"), ("abc", "c")]), "ab");
    }

    #[test]
    fn a_key_that_is_only_read_is_locked_after_its_second_conflict() {
        assert_eq!(locked_after(&[("a", "r"), ("a", "s")]), "a");
        assert_eq!(locked_after(&[("a", "r"), ("a", "s"), ("a", "r")]), "ar");
    }
}
