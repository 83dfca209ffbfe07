//! Separates raw from transactional data that was written in store format 1, by release 0.1.0.
//!
//! Format 1 kept raw pairs in the column families of transactions. Format 2 has [column families for raw data](Cf::RAW). Data of
//! format 1 reaches a store in three ways, and this module handles each:
//!
//! - the store's own engine, once, at the first start ([`migrate`]);
//! - Raft entries that a format 1 leader has proposed, and that wait in a replica's log (`separate_changes`);
//! - Raft snapshots that a format 1 leader has sent, and that wait in a file (`separate_range`).
//!
//! All three apply one rule, so replicas agree however the data arrived. A pair belongs to a transaction if it is a well-formed
//! lock, a well-formed commit record, or a value to which such a lock or record refers. Every other pair is raw. The parsers
//! below describe format 1 and must not follow later changes of the `txn` crate.

use std::collections::BTreeSet;

use base::{Ts, codec};
use bytes::Bytes;
use engine::kv::Modify;
use engine::{Batch, Cf, Engine, Error, Result, Snapshot, keys};
use prost::Message;
use proto::ferrite_raft::StoreIdent;

/// The store format that this module reads.
const FORMAT: u32 = 1;
/// The format of a store after [`migrate`]. Later formats have the same layout.
pub(crate) const SEPARATED: u32 = 2;
/// Bytes moved in one atomic batch.
const BATCH_BYTES: usize = 4 << 20;

/// Returns true if `engine` is in format 1 and needs [`migrate`] before any other use.
pub fn needs_migration(engine: &dyn Engine) -> Result<bool> {
    Ok(read_ident(engine)?.is_some())
}

/// Estimates the disk space that [`migrate`] needs: raw pairs are copied before compaction frees the originals.
pub fn migration_bytes(engine: &dyn Engine) -> Result<u64> {
    let (start, end) = (keys::data_key(b""), keys::data_end_key(b""));
    let snapshot = engine.snapshot();
    let mut total = 0;
    for cf in Cf::TXN {
        let mut raw_bytes = 0;
        for_each_raw_pair(&*snapshot, cf, &start, &end, |key, value| {
            raw_bytes += (key.len() + value.len()) as u64;
            Ok(())
        })?;
        // Compressed data takes less space than its pairs.
        total += raw_bytes.min(engine.approximate_size(cf, &start, &end)?);
    }
    Ok(total)
}

/// Upgrades a store to the current format and returns the number of pairs moved. After a crash, the next call resumes.
pub fn migrate(engine: &dyn Engine) -> Result<u64> {
    let Some(ident) = read_ident(engine)? else {
        return Ok(0);
    };
    let moved = separate_range(engine, &keys::data_key(b""), &keys::data_end_key(b""))?;
    let format = SEPARATED;
    let mut batch = Batch::new();
    batch.put(Cf::Local, keys::STORE_IDENT, StoreIdent { format, ..ident }.encode_to_vec());
    engine.write(batch).and_then(|()| engine.sync())?;
    Ok(moved)
}

fn read_ident(engine: &dyn Engine) -> Result<Option<StoreIdent>> {
    let decoded = engine.get(Cf::Local, keys::STORE_IDENT)?.map(StoreIdent::decode);
    let ident = decoded.transpose().map_err(|error| Error::Corrupt {
        what: format!("the store's identity ({error})"),
    })?;
    Ok(ident.filter(|ident| ident.format == FORMAT))
}

/// Moves the raw pairs between two engine keys to the raw column families, and returns their number. Nothing else may write to
/// the range during the call.
pub(crate) fn separate_range(engine: &dyn Engine, start: &[u8], end: &[u8]) -> Result<u64> {
    let snapshot = engine.snapshot();
    let (mut batch, mut moved) = (Batch::new(), 0);
    for cf in Cf::TXN {
        for_each_raw_pair(&*snapshot, cf, start, end, |key, value| {
            batch.put(cf.raw(), key.clone(), value);
            batch.delete(cf, key);
            moved += 1;
            if batch.bytes() >= BATCH_BYTES {
                engine.write(std::mem::take(&mut batch))
            } else {
                Ok(())
            }
        })?;
    }
    engine.write(batch)?;
    Ok(moved)
}

fn for_each_raw_pair(
    snapshot: &dyn Snapshot,
    cf: Cf,
    start: &[u8],
    end: &[u8],
    mut visit: impl FnMut(Bytes, Bytes) -> Result<()>,
) -> Result<()> {
    let mut cursor = snapshot.cursor(cf, start, end)?;
    while let Some((key, value)) = cursor.next()? {
        let region_key = keys::region_key(&key);
        let is_transactional = match cf {
            Cf::Default => is_referenced(snapshot, &region_key)?,
            _ => reference(cf, &region_key, &value).is_some(),
        };
        if !is_transactional {
            visit(key, value)?;
        }
    }
    Ok(())
}

/// Returns true if a stored lock or commit record refers to the value at `versioned`.
fn is_referenced(snapshot: &dyn Snapshot, versioned: &[u8]) -> Result<bool> {
    let Some((key, start_ts)) = split_versioned(versioned) else {
        return Ok(false);
    };
    // Newer versions sort first, so a reverse scan starts at the first commit after `start_ts`.
    let mut records = snapshot.cursor(Cf::Write, &keys::data_key(key), &keys::data_key(versioned))?;
    while let Some((record_key, record)) = records.prev()? {
        if reference(Cf::Write, &keys::region_key(&record_key), &record) == Some((key, start_ts)) {
            return Ok(true);
        }
    }
    let lock = snapshot.get(Cf::Lock, &keys::data_key(key))?;
    Ok(lock.is_some_and(|lock| reference(Cf::Lock, key, &lock) == Some((key, start_ts))))
}

/// Translates the changes of one format 1 Raft entry. A prewrite puts a value and its lock or commit record in the same entry. A
/// delete that could be of either kind applies to both, as it did in format 1.
pub(crate) fn separate_changes(changes: &[Modify]) -> Vec<Modify> {
    let references: BTreeSet<(&[u8], Ts)> = changes
        .iter()
        .filter_map(|change| match change {
            Modify::Put { cf, key, value } => reference(*cf, key, value),
            Modify::Delete { .. } | Modify::DeleteRange { .. } => None,
        })
        .collect();
    let mut separated = Vec::with_capacity(changes.len());
    for change in changes {
        let (is_transactional, is_raw) = match change {
            Modify::Put { cf, key, value } => {
                let is_transactional = match cf {
                    Cf::Default => split_versioned(key).is_some_and(|value| references.contains(&value)),
                    _ => reference(*cf, key, value).is_some(),
                };
                (is_transactional, !is_transactional)
            }
            Modify::Delete { cf: Cf::Lock, key } => (codec::is_encoded(key), true),
            Modify::Delete { key, .. } => (split_versioned(key).is_some(), true),
            Modify::DeleteRange { .. } => (true, true),
        };
        if is_transactional {
            separated.push(change.clone());
        }
        if is_raw {
            let mut raw = change.clone();
            let (Modify::Put { cf, .. } | Modify::Delete { cf, .. } | Modify::DeleteRange { cf, .. }) = &mut raw;
            *cf = cf.raw();
            separated.push(raw);
        }
    }
    separated
}

/// Splits a memcomparable key from the timestamp that follows it.
fn split_versioned(versioned: &[u8]) -> Option<(&[u8], Ts)> {
    codec::decode_ts_desc(versioned)
        .ok()
        .filter(|(key, _)| codec::is_encoded(key))
}

/// The key and start timestamp to which a pair refers, if it is a well-formed lock or commit record.
fn reference<'a>(cf: Cf, key: &'a [u8], value: &[u8]) -> Option<(&'a [u8], Ts)> {
    let (key, kinds) = match cf {
        Cf::Lock if codec::is_encoded(key) => (key, b"PDLS"),
        Cf::Write => (split_versioned(key)?.0, b"PDLR"),
        _ => return None,
    };
    let mut fields = Fields(value);
    fields.byte().filter(|kind| kinds.contains(kind))?;
    let start_ts = fields.timestamp()?;
    if cf == Cf::Lock {
        // The TTL and the primary key.
        fields.varint()?;
        fields.bytes()?;
    }
    let mut previous = 0;
    while let Some(tag) = fields.byte() {
        match (cf, tag) {
            _ if tag <= previous => return None,
            (Cf::Lock, b'a') => (0..fields.varint()?).try_for_each(|_| fields.bytes())?,
            (Cf::Lock, b'f' | b'm') | (Cf::Write, b'l') => _ = fields.timestamp()?,
            (Cf::Lock, b'g' | b's') => _ = fields.varint()?,
            (Cf::Lock, b'w') | (Cf::Write, b'o' | b'p') => {}
            (_, b'v') => fields.bytes()?,
            _ => return None,
        }
        previous = tag;
    }
    Some((key, start_ts))
}

/// The unread rest of a lock or commit record.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn timestamp(&mut self) -> Option<Ts> {
        Some(Ts(u64::from_be_bytes(self.0.split_off(..8)?.try_into().ok()?)))
    }

    fn varint(&mut self) -> Option<u64> {
        prost::encoding::decode_varint(&mut self.0).ok()
    }

    /// Skips a length-prefixed byte string.
    fn bytes(&mut self) -> Option<()> {
        let len = usize::try_from(self.varint()?).ok()?;
        self.0.split_off(..len).map(|_| ())
    }
}

#[cfg(test)]
mod tests;
