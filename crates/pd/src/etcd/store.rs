//! The versions of all keys, indexed by key and by revision.
//!
//! A deletion is a tombstone, with `version` zero, until it is compacted. A compaction at a revision keeps everything that is
//! readable at that revision, and every change from it on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use proto::mvccpb::KeyValue;

use super::{Error, EtcdRange, OVERHEAD, PAST_BYTES_MAX};

/// Selects the newest version of each key, including the writes of the current command.
pub const NEWEST: i64 = i64::MAX;

/// A multi-version map.
#[derive(Clone, Debug, PartialEq)]
pub struct Store {
    /// The revision of the last command that changed something, initially 1.
    revision: i64,
    /// Versions that are visible only below this revision have been removed.
    compacted: i64,
    /// Versions of each key, in ascending order of their revisions.
    keys: BTreeMap<Bytes, Vec<Arc<KeyValue>>>,
    /// All versions from the compacted revision on, in revision order.
    changes: VecDeque<Arc<KeyValue>>,
    /// The current command has changed something.
    changed: bool,
    live_bytes: usize,
    past_bytes: usize,
}

impl Default for Store {
    fn default() -> Store {
        Store::new(1, 0, Vec::new())
    }
}

/// Returns the size charged for a version.
pub fn weight(version: &KeyValue) -> usize {
    version.key.len() + version.value.len() + OVERHEAD
}

fn is_deleted(version: &KeyValue) -> bool {
    version.version == 0
}

/// Returns the number of versions at or below `revision`.
fn known_at(versions: &[Arc<KeyValue>], revision: i64) -> usize {
    versions.partition_point(|version| version.mod_revision <= revision)
}

/// Returns the pair that is visible at `revision`.
fn seen_at(versions: &[Arc<KeyValue>], revision: i64) -> Option<&Arc<KeyValue>> {
    let known = &versions[..known_at(versions, revision)];
    known.last().filter(|version| !is_deleted(version))
}

impl Store {
    /// Restores a snapshot. `versions` must be in ascending revision order.
    pub fn new(revision: i64, compacted: i64, versions: Vec<KeyValue>) -> Store {
        let mut store = Store {
            revision: revision.max(1),
            compacted,
            keys: BTreeMap::new(),
            changes: VecDeque::new(),
            changed: false,
            live_bytes: 0,
            past_bytes: 0,
        };
        for version in versions.into_iter().map(Arc::new) {
            if version.mod_revision >= compacted {
                store.changes.push_back(version.clone());
            }
            store.insert(version);
        }
        store
    }

    /// Returns all versions, as [`Store::new`] expects them.
    pub fn versions(&self) -> Vec<KeyValue> {
        // Versions that predate the compacted revision come first.
        let oldest = self.keys.values().filter_map(|versions| versions.first());
        let mut versions: Vec<_> = oldest.filter(|version| version.mod_revision < self.compacted).collect();
        versions.sort_by_key(|version| version.mod_revision);
        versions.extend(&self.changes);
        versions.into_iter().map(|version| KeyValue::clone(version)).collect()
    }

    /// Returns the revision of the last finished command that changed something.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the revision including the current command.
    pub fn revision_now(&self) -> i64 {
        self.revision + i64::from(self.changed)
    }

    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    pub fn live_bytes(&self) -> usize {
        self.live_bytes
    }

    pub fn past_bytes(&self) -> usize {
        self.past_bytes
    }

    /// Checks that a revision is readable. Zero or less means the newest.
    pub fn check_revision(&self, requested: i64) -> Result<(), Error> {
        match requested {
            ..=0 => Ok(()),
            _ if requested > self.revision => Err(Error::FutureRevision),
            _ if requested < self.compacted => Err(Error::Compacted),
            _ => Ok(()),
        }
    }

    /// Returns the pairs of a range, in key order.
    pub fn pairs(&self, range: &EtcdRange, revision: i64) -> impl Iterator<Item = &Arc<KeyValue>> + use<'_> {
        self.histories(range).filter_map(move |versions| seen_at(versions, revision))
    }

    /// Returns the versions of each key in a range, in key order. This includes deleted keys, which a scan must also visit.
    pub fn histories(&self, range: &EtcdRange) -> impl Iterator<Item = &Vec<Arc<KeyValue>>> + use<'_> {
        let keys = (!range.is_empty()).then(|| self.keys.range::<[u8], _>(range.bounds()));
        keys.into_iter().flatten().map(|(_, versions)| versions)
    }

    pub fn get(&self, key: &[u8], revision: i64) -> Option<&Arc<KeyValue>> {
        seen_at(self.keys.get(key)?, revision)
    }

    pub fn put(&mut self, key: &Bytes, value: &Bytes, lease: i64) {
        let revision = self.revision + 1;
        let (created, version) = self
            .get(key, NEWEST)
            .map_or((revision, 0), |before| (before.create_revision, before.version));
        self.add(KeyValue {
            key: key.clone(),
            value: value.clone(),
            lease,
            mod_revision: revision,
            create_revision: created,
            version: version + 1,
        });
    }

    /// Deletes a range, and returns the deleted pairs.
    pub fn delete(&mut self, range: &EtcdRange) -> Vec<Arc<KeyValue>> {
        let gone: Vec<_> = self.pairs(range, NEWEST).cloned().collect();
        for pair in &gone {
            self.add(KeyValue {
                key: pair.key.clone(),
                mod_revision: self.revision + 1,
                ..KeyValue::default()
            });
        }
        gone
    }

    fn add(&mut self, version: KeyValue) {
        let version = Arc::new(version);
        self.changed = true;
        self.changes.push_back(version.clone());
        self.insert(version);
    }

    fn insert(&mut self, version: Arc<KeyValue>) {
        let versions = self.keys.entry(version.key.clone()).or_default();
        if let Some(before) = versions.last().filter(|before| !is_deleted(before)) {
            self.live_bytes -= weight(before);
            self.past_bytes += weight(before);
        }
        if is_deleted(&version) {
            self.past_bytes += weight(&version)
        } else {
            self.live_bytes += weight(&version)
        }
        versions.push(version);
    }

    /// Ends a command, whose changes become one revision. Compacts the older half of the history while it exceeds its limit.
    pub fn finish(&mut self) {
        self.revision = self.revision_now();
        self.changed = false;
        while self.past_bytes > PAST_BYTES_MAX && self.compacted < self.revision {
            let middle = self.changes[self.changes.len() / 2].mod_revision;
            self.compact_to(middle.max(self.compacted + 1));
        }
    }

    /// Removes the versions that are visible only below `revision`.
    pub fn compact(&mut self, revision: i64) -> Result<(), Error> {
        match revision {
            _ if revision > self.revision => Err(Error::FutureRevision),
            _ if revision <= self.compacted => Err(Error::Compacted),
            _ => {
                self.compact_to(revision);
                Ok(())
            }
        }
    }

    fn compact_to(&mut self, revision: i64) {
        self.compacted = revision;
        // Every removable version was overwritten or deleted by one of these changes.
        let passed = self.changes.partition_point(|change| change.mod_revision <= revision);
        for change in self.changes.range(..passed) {
            let Some(versions) = self.keys.get_mut(&change.key) else {
                continue;
            };
            let known = known_at(versions, revision);
            let is_gone = |version: &KeyValue| is_deleted(version) && version.mod_revision < revision;
            let stays = versions[..known].last().is_some_and(|last| !is_gone(last));
            let gone = versions.drain(..known - usize::from(stays));
            self.past_bytes -= gone.map(|version| weight(&version)).sum::<usize>();
            if versions.is_empty() {
                self.keys.remove(&change.key);
            }
        }
        let before = self.changes.partition_point(|change| change.mod_revision < revision);
        self.changes.drain(..before);
    }

    /// Returns the compacted revision if `from` is below it.
    pub fn compacted_since(&self, from: i64) -> Option<i64> {
        Some(self.compacted).filter(|compacted| from < *compacted)
    }

    /// Returns the changes from revision `from` on.
    pub fn changes_from(&self, from: i64) -> impl Iterator<Item = &Arc<KeyValue>> {
        let first = self.changes.partition_point(|change| change.mod_revision < from);
        self.changes.range(first..)
    }
}
