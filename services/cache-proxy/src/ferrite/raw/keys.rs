//! Per-key locks and update queues, shared by all threads of a pool.
//!
//! If 50 clients ran a compare-and-swap loop on one counter, 49 would lose each round and some would starve. Instead, each
//! client queues its [`Update`] and waits for the key's lock. The client that gets the lock applies the whole queue with one
//! compare-and-swap and sends the others their replies.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{RwLock, oneshot};

use super::{Error, Item, Outcome};

/// Computes a command's outcome from the live item and the time in Unix milliseconds. It runs again after a conflict.
pub type Plan = Box<dyn Fn(Option<&Item>, u64) -> Result<Outcome, String> + Send + Sync>;

/// A queued read-modify-write.
pub(super) struct Update {
    pub plan: Plan,
    pub reply: oneshot::Sender<Result<Vec<u8>, Error>>,
}

/// A cluster's PD addresses and a key with its prefix. A reload can change both while commands are in flight.
type KeyId = (Arc<str>, Bytes);

/// The keys that are being written, each with its number of [`KeyRef`]s.
#[derive(Default)]
pub(super) struct KeyTable(Mutex<BTreeMap<KeyId, (usize, Arc<KeyState>)>>);

/// The writers of one key.
#[derive(Default)]
pub(super) struct KeyState {
    /// Writes that depend on the old value hold it exclusively, and others share it. Lock several keys in ascending order.
    pub lock: RwLock<()>,
    /// Holds at most one command of each connection.
    pub updates: Mutex<Vec<Update>>,
}

/// Keeps a key in the table.
pub(super) struct KeyRef<'a> {
    table: &'a KeyTable,
    id: KeyId,
    pub state: Arc<KeyState>,
}

impl KeyTable {
    /// Returns the state of `key` in `cluster`, and creates it if the key has no other writer.
    pub fn get(&self, cluster: &Arc<str>, key: &Bytes) -> KeyRef<'_> {
        let id = (Arc::clone(cluster), key.clone());
        let mut keys = self.0.lock();
        let (refs, state) = keys.entry(id.clone()).or_default();
        *refs += 1;
        KeyRef {
            table: self,
            id,
            state: Arc::clone(state),
        }
    }
}

impl Drop for KeyRef<'_> {
    fn drop(&mut self) {
        let mut keys = self.table.0.lock();
        let (refs, _) = keys.get_mut(&self.id).expect("a referenced key is in the table");
        *refs -= 1;
        if *refs == 0 {
            keys.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_share_a_key_until_the_last_one_leaves() {
        let table = KeyTable::default();
        let (cluster, key) = (Arc::from("pd:1"), Bytes::from_static(b"k"));
        let (first, second) = (table.get(&cluster, &key), table.get(&cluster, &key));
        assert!(Arc::ptr_eq(&first.state, &second.state));
        assert!(!Arc::ptr_eq(&first.state, &table.get(&Arc::from("pd:2"), &key).state));
        drop(first);
        assert!(Arc::ptr_eq(&second.state, &table.get(&cluster, &key).state));
        drop(second);
        assert!(table.0.lock().is_empty());
    }
}
