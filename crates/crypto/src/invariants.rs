//! The invariants of keys and nonces. They are checked in release builds too, before anything is written.
//!
//! Each concerns a change that this process makes. Stored data never reaches one: a defect in it is an [`Error`](crate::Error).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::key::DataKey;
use crate::{KeyId, Usage};

/// The positions at which a cipher may still seal. They only ascend, so no nonce is used twice.
pub(crate) struct UnusedPositions {
    first: AtomicU64,
}

impl UnusedPositions {
    /// For a cipher with a new salt.
    pub fn all() -> UnusedPositions {
        UnusedPositions { first: 0.into() }
    }

    /// For a cipher with a stored salt, whose writer may have used any position.
    pub fn none() -> UnusedPositions {
        UnusedPositions { first: u64::MAX.into() }
    }

    /// Uses up `position` and all lower ones. Panics if it was used up already.
    pub fn claim(&self, position: u64) {
        let first = self.first.fetch_max(position.saturating_add(1), Ordering::Relaxed);
        assert!(
            (first..u64::MAX).contains(&position),
            "position {position} could repeat a nonce: the first unused one is {first}"
        );
    }
}

/// Panics unless `after` has all keys of `before`, and then a current key with a new ID.
pub(crate) fn check_key_added(before: &[Arc<DataKey>], after: &[Arc<DataKey>]) {
    let (current, older) = after.split_last().expect("a keyring is never empty");
    assert!(ids(older).eq(ids(before)), "adding a key must keep all others in order");
    assert!(
        current.id != KeyId::PLAIN && ids(older).all(|id| id != current.id),
        "the ID {} of a new key is not unique",
        current.id
    );
}

/// Panics unless `after` has the current key of `before`, and each of its keys that `usage` reports.
pub(crate) fn check_keys_retired(before: &[Arc<DataKey>], after: &[Arc<DataKey>], usage: &Usage) {
    assert_eq!(
        ids(after).next_back(),
        ids(before).next_back(),
        "the current key must not be retired"
    );
    for id in before.iter().map(|key| key.usage_id()) {
        assert!(
            usage.bytes(id).is_none() || after.iter().any(|key| key.usage_id() == id),
            "key {id} must not be retired while data needs it"
        );
    }
}

fn ids(keys: &[Arc<DataKey>]) -> impl DoubleEndedIterator<Item = KeyId> {
    keys.iter().map(|key| key.id)
}

#[cfg(test)]
mod tests {
    use base::WallTime;

    use super::*;
    use crate::{Key, Purpose};

    fn key() -> Arc<DataKey> {
        DataKey::generate(true, WallTime(0), &[])
    }

    #[test]
    #[should_panic(expected = "position 7 could repeat a nonce")]
    fn a_position_seals_once() {
        let cipher = Key(Some(key())).new_file(Purpose::Sst).unwrap();
        for position in [0, 7, 7] {
            cipher.seal(position, b"", &mut Vec::new(), 0);
        }
    }

    #[test]
    #[should_panic(expected = "could repeat a nonce")]
    fn the_cipher_of_a_stored_file_does_not_seal() {
        let key = key();
        let header = Key(Some(key.clone())).new_file(Purpose::Sst).unwrap().header();
        key.reading_cipher(header, Purpose::Sst)
            .unwrap()
            .seal(9, b"", &mut Vec::new(), 0);
    }

    #[test]
    #[should_panic(expected = "while data needs it")]
    fn a_key_in_use_is_not_retired() {
        let (keys, mut usage) = ([key(), key()], Usage::default());
        usage.add(keys[0].id, 0);
        check_keys_retired(&keys, &keys[1..], &usage);
    }
}
