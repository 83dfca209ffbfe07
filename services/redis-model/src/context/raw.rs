//! The strings that release 0.2.0 stored as raw records. They belong to database 0.
//!
//! Reads use a raw record in place. Before a transaction that writes can depend on one, it is *adopted*: a transaction copies it to
//! a head, and then the raw record is deleted. A crash in between leaves two equal copies. A raw record takes precedence over a
//! head, because it is either such a copy, or a later write by a proxy that still uses raw records.
//!
//! The key of a raw record is the prefix and the name, so `app` + `2x` is also `app2` + `x`. A command that names such a key
//! takes it for the pool's own. Migration, sweeping and flushing do not.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use bytes::Bytes;

use super::{Abort, Context, Failure, Outcome};
use crate::database::Shared;
use crate::storage::Pair;

/// The longest key that the cluster accepts.
const RAW_KEY_BYTES_MAX: usize = 8 << 10;

/// Whether a pool has raw records. If it has none, reads need not look for them.
pub(crate) struct RawRecords {
    /// False in API V2, which release 0.2.0 did not support.
    is_possible: bool,
    state: AtomicU8,
    overlapping_prefixes: Vec<Bytes>,
    /// True once the cluster has rejected the pool's entry in the directory of pools.
    pub is_unlisted: AtomicBool,
}

const UNKNOWN: u8 = 0;
const ABSENT: u8 = 1;
const PRESENT: u8 = 2;

impl RawRecords {
    pub fn new(is_possible: bool, overlapping_prefixes: Vec<Bytes>) -> RawRecords {
        RawRecords {
            is_possible,
            state: AtomicU8::new(if is_possible { UNKNOWN } else { ABSENT }),
            overlapping_prefixes,
            is_unlisted: AtomicBool::new(false),
        }
    }

    /// Returns true if another pool may own the raw record with this key.
    pub fn is_ambiguous(&self, key: &[u8]) -> bool {
        self.overlapping_prefixes.iter().any(|other| key.starts_with(other))
    }

    /// Returns the result of the last probe.
    pub fn exist(&self) -> Option<bool> {
        let state = self.state.load(Ordering::Relaxed);
        (state != UNKNOWN).then_some(state == PRESENT)
    }
}

impl Shared {
    /// Looks for a raw record under the pool's prefix.
    pub fn probe_raw(&self) -> Result<bool, Abort> {
        let prefix = self.layout.prefix();
        let exist = self.raw.is_possible && !self.storage.raw_scan(prefix, prefix.clone(), 1)?.0.is_empty();
        self.raw.state.store(if exist { PRESENT } else { ABSENT }, Ordering::Relaxed);
        Ok(exist)
    }

    pub fn has_raw(&self) -> Result<bool, Abort> {
        self.raw.exist().map_or_else(|| self.probe_raw(), Ok)
    }

    /// Returns the key of the raw record that can hold a key.
    pub fn raw_key(&self, db: u8, name: &[u8]) -> Option<Bytes> {
        let len = self.layout.prefix().len() + name.len();
        (db == 0 && (1..=RAW_KEY_BYTES_MAX).contains(&len)).then(|| self.layout.raw(name))
    }

    /// Fails if the prefix has a raw record that another pool may own.
    pub fn check_raw_is_unshared(&self) -> Outcome<()> {
        for other in self.raw.overlapping_prefixes.iter().filter(|_| self.raw.is_possible) {
            // One starts with the other, so this is the longer one.
            let shared = other.max(self.layout.prefix());
            if !self.storage.raw_scan(shared, shared.clone(), 1)?.0.is_empty() {
                return Err(format!(
                    "ERR flushing would delete raw records that the pool with the prefix \"{}\" may own: convert them with \
                     `ferrite-cache-proxy migrate` first",
                    other.escape_ascii()
                )
                .into());
            }
        }
        Ok(())
    }

    /// Deletes all raw records of the prefix.
    pub fn clear_raw(&self) -> Result<(), Abort> {
        let mut cx = Context::new(self, Some(self.storage.begin(&Default::default())?));
        self.record_move(&mut cx)?;
        cx.commit()?;
        self.storage.raw_clear(self.layout.prefix())
    }

    /// Adopts those of `names` that have raw records, and returns their number. Expired ones are only deleted.
    pub fn adopt(&self, names: &[Bytes]) -> Result<usize, Abort> {
        let mut cx = Context::new(self, Some(self.storage.begin(&Default::default())?));
        cx.prefetch(names).map_err(Failure::into_abort)?;
        let (mut records, mut is_move) = (Vec::<Pair>::new(), false);
        for index in 0..cx.slots.len() {
            let slot = &mut cx.slots[index];
            let (Some(raw), Some(value)) = (slot.raw.take(), slot.value.clone()) else {
                continue;
            };
            let name = slot.name.clone();
            // No snapshot needs an expired record, unless it hides a head.
            is_move |= !value.is_expired(cx.now_ms) || slot.stored.is_some();
            records.push((self.layout.raw(&name), raw));
            cx.job = Default::default();
            let copied = if value.is_expired(cx.now_ms) {
                cx.replace(index, None)
            } else {
                cx.save(&name, value)
            };
            copied.map_err(Failure::into_abort)?;
        }
        let count = records.len();
        let move_record = is_move.then(|| self.record_move(&mut cx)).transpose()?;
        match cx.commit().and_then(|_| self.storage.raw_remove(records)) {
            // Adoption changes nothing that a client can see, so it is safe to repeat.
            Err(Abort::Failed(crate::Error::Undetermined)) => Err(Abort::Conflict(None)),
            // The next attempt must not lock the move record, which its own adoption would then wait for.
            Err(Abort::Conflict(key)) if key == move_record => Err(Abort::Conflict(None)),
            outcome => outcome.map(|()| count),
        }
    }
}

impl Context<'_> {
    /// Returns the raw records of `keys` by head. `stored` are the heads that exist in the snapshot, in order.
    pub(super) fn read_raw(&self, keys: &[(Bytes, Bytes)], stored: &[Pair]) -> Result<BTreeMap<Bytes, Bytes>, Abort> {
        let shared = self.shared;
        if !shared.has_raw()? {
            return Ok(BTreeMap::new());
        }
        let raw_key = |(head, name): &(Bytes, Bytes)| Some((shared.raw_key(shared.layout.database(head), name)?, head.clone()));
        let mut heads: BTreeMap<Bytes, Bytes> = keys.iter().filter_map(raw_key).collect();
        let found = shared.storage.raw_get(heads.keys().cloned().collect())?;
        let items = found.into_iter().filter(|(_, record)| crate::Item::decode(record).is_some());
        let raw = items
            .filter_map(|(key, record)| Some((heads.remove(&key)?, record)))
            .collect();
        // A key that was adopted after the snapshot is in neither place.
        let is_missing = |head: &Bytes| stored.binary_search_by(|(key, _)| key.cmp(head)).is_err();
        let missing = heads.into_values().filter(is_missing).collect();
        match shared.storage.latest(missing)?.pop() {
            Some((head, _)) => Err(Abort::Conflict(Some(head))),
            None => Ok(raw),
        }
    }
}
