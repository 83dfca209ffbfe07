//! Counts the bytes under each key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::KeyId;

/// The keys that data on disk depends on, and the size of that data. A key that is listed with 0 bytes is still in use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage(BTreeMap<KeyId, u64>);

impl Usage {
    pub fn add(&mut self, key: KeyId, bytes: u64) {
        *self.0.entry(key).or_default() += bytes;
    }

    /// Reverts an `add` of more than 0 bytes.
    pub fn subtract(&mut self, key: KeyId, bytes: u64) {
        let total = self.0.remove(&key).unwrap_or(0);
        if total > bytes {
            self.0.insert(key, total - bytes);
        }
    }

    pub fn merge(&mut self, other: &Usage) {
        other.iter().for_each(|(key, bytes)| self.add(key, bytes));
    }

    /// `None` if the key is not in use.
    pub fn bytes(&self, key: KeyId) -> Option<u64> {
        self.0.get(&key).copied()
    }

    pub fn total_bytes(&self) -> u64 {
        self.0.values().sum()
    }

    /// Returns true if no other key is in use.
    pub fn is_only(&self, key: KeyId) -> bool {
        self.0.keys().all(|used| *used == key)
    }

    pub fn iter(&self) -> impl Iterator<Item = (KeyId, u64)> + '_ {
        self.0.iter().map(|(key, bytes)| (*key, *bytes))
    }
}

/// The state of a store's or a PD member's encryption, for operators. It contains no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The fingerprint of the master key, if the directory has one.
    pub master_id: Option<String>,
    /// The oldest first. The last one is used for new data.
    pub keys: Vec<KeyReport>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyReport {
    /// `None` for plain text.
    pub id: Option<String>,
    /// Unix time. `None` for plain text.
    pub created_ms: Option<u64>,
    pub bytes: u64,
}
