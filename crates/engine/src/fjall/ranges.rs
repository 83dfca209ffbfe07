//! Whole ranges: delete, bulk load, size.

use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::AbstractTree;

use super::snapshot::View;
use super::{Core, tree_error};
use crate::{Ascending, Batch, Cf, Error, Result, Snapshot};

/// A delete goes in batches of about this many keys, so that writers come in between.
const DELETE_KEYS: usize = 512;
/// Batches that look at one view: as long as it is there, no table that was replaced since goes from the disk.
const DELETE_BATCHES: usize = 64;

/// A load shorter than this goes the way of batches: cheaper than tables of its own and a flush.
const INGEST_BYTES_MIN: usize = 1 << 20;

/// Deletes key by key. Dropping whole tables would be quicker, but a dropped table may hold the newer of two versions of a key
/// whose older one lies in a table that stays: the old value would come back until deletes reach it, and after a crash for good.
/// The disk is free of them only once compaction comes by, which takes further writes.
pub fn delete(core: &Arc<Core>, cf: Cf, start: &[u8], end: &[u8]) -> Result<()> {
    core.alive()?;
    let mut start = Bytes::copy_from_slice(start);
    loop {
        let mut cursor = View::new(core).cursor(cf, &start, end)?;
        for _ in 0..DELETE_BATCHES {
            let mut batch = Batch::new();
            while batch.len() < DELETE_KEYS
                && let Some((key, _)) = cursor.next()?
            {
                // Again at the next view, if it is the last: it is gone by then.
                start = key.clone();
                batch.delete(cf, key);
            }
            if batch.is_empty() {
                return Ok(());
            }
            core.write(&batch)?;
        }
    }
}

/// Loads sorted pairs, straight into tables when they are many.
pub fn ingest(core: &Arc<Core>, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> Result<()> {
    core.alive()?;
    let mut pairs = Ascending::new(pairs).peekable();
    while pairs.peek().is_some() {
        ingest_part(core, cf, &mut pairs)?;
    }
    Ok(())
}

/// One ingestion is as large as so many tables of ours. `lsm-tree` makes a single one of up to 64 MiB of it, and never compacts anything into a table
/// that is as large as fifty: writers would wait for ever in the end.
const INGEST_TABLES_MAX: u64 = 16;

/// Loads the first of these pairs, of which there is one at least.
fn ingest_part(core: &Arc<Core>, cf: Cf, pairs: &mut impl Iterator<Item = (Bytes, Bytes)>) -> Result<()> {
    let mut first = Batch::new();
    while first.bytes() < INGEST_BYTES_MIN {
        match pairs.next() {
            Some((key, value)) => first.put(cf, key, value),
            None => {
                crate::check_keys(&first)?;
                return core.write(&first);
            }
        }
    }
    let error = |e| core.fail(tree_error("ingest", &core.dir, e));
    let tree = core.tree(cf);
    let mut steady = Steady::new(core, cf);
    let mut tables = tree.ingestion().map_err(error)?;
    crate::check_keys(&first)?;
    let mut room = (INGEST_TABLES_MAX * core.table_bytes()).saturating_sub(first.bytes() as u64);
    let further = std::iter::from_fn(|| {
        let (key, value) = (room > 0).then(|| pairs.next())??;
        room = room.saturating_sub((key.len() + value.len()) as u64);
        Some((key, value))
    });
    let first = first.into_ops().into_iter().filter_map(|op| match op {
        crate::Op::Put { key, value, .. } => Some((key, value)),
        crate::Op::Delete { .. } => None,
    });
    for (key, value) in first.chain(further) {
        crate::check_key(&key)?;
        tables.write(&*key, &*value).map_err(error)?;
        steady.wrote(key.len() + value.len()).map_err(|e| core.fail(e))?;
    }
    // Most of what the next step must sync, without the writer lock.
    steady.sync().map_err(|e| core.fail(e))?;
    core.sync()?;
    let mut front = core.front.lock();
    core.alive()?;
    // Memtables would hide what is loaded, and are flushed first, hence the sync; its tables get a number of their own, hence no batch in between.
    front.log.sync_locked().map_err(|e| core.fail(e))?;
    let before = front.memory.clone();
    for memtable in before.of(cf).rev() {
        core.make_tables(cf, memtable).map_err(|e| core.fail(e))?;
    }
    front.memory.sealed[cf as usize] = None;
    // Its bytes still count: they stay in the log until that is sealed.
    front.memory.active[cf as usize] = Default::default();
    let outcome = tables.finish().map_err(error);
    core.show(&mut front);
    drop(front);
    core.tables_changed();
    outcome
}

/// Bytes of tables that wait for the disk at most.
const UNSYNCED_MAX: usize = 1 << 20;

/// Has the tables of an ingestion go to the disk as they are written. `lsm-tree` would sync each at its end, all at once: writers would wait for that, and
/// so would whoever else syncs on that disk.
struct Steady<'a> {
    core: &'a Core,
    cf: Cf,
    /// Tables from this number on are younger than the ingestion.
    table: u64,
    unsynced: usize,
}

impl Steady<'_> {
    fn new(core: &Core, cf: Cf) -> Steady<'_> {
        Steady {
            core,
            cf,
            table: core.tree(cf).next_table_id(),
            unsynced: 0,
        }
    }

    fn wrote(&mut self, bytes: usize) -> Result<()> {
        self.unsynced += bytes;
        if self.unsynced < UNSYNCED_MAX { Ok(()) } else { self.sync() }
    }

    /// Syncs the newest tables, those of a flush or compaction among them.
    fn sync(&mut self) -> Result<()> {
        self.unsynced = 0;
        let tables = self.core.dir.join(self.cf.name()).join("tables");
        for table in self.table..self.core.tree(self.cf).next_table_id() {
            let path = tables.join(table.to_string());
            match File::open(&path).and_then(|file| file.sync_data()) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(Error::from_io("sync SST", &path, e)),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Counts tables by the share of their keys' range that lies inside, and what is in memory by a sample of its keys.
pub fn approximate_size(core: &Core, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
    if !end.is_empty() && start >= end {
        return 0;
    }
    let tree = core.tree(cf);
    let mut bytes = core.readers.memory().active[cf as usize].bytes_in(start, end);
    for table in tree.current_version().iter_tables() {
        let range = &table.metadata.key_range;
        let (min, max): (&[u8], &[u8]) = (range.min(), range.max());
        if start <= max && (end.is_empty() || min < end) {
            let from = position(min, max, start);
            let to = if end.is_empty() { 1.0 } else { position(min, max, end) };
            bytes += (table.metadata.file_size as f64 * (to - from)) as u64;
        }
    }
    bytes
}

/// Where `key` lies between `min` and `max`, from 0 to 1, as if keys were spread evenly.
fn position(min: &[u8], max: &[u8], key: &[u8]) -> f64 {
    if key <= min {
        return 0.0;
    }
    if key > max {
        return 1.0;
    }
    let shared = min.iter().zip(max).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let mut head = [0u8; 8];
        let rest = key.get(shared..).unwrap_or_default();
        let len = rest.len().min(8);
        head[..len].copy_from_slice(&rest[..len]);
        u64::from_be_bytes(head) as f64
    };
    let (low, high) = (number(min), number(max));
    if high > low {
        ((number(key) - low) / (high - low)).clamp(0.0, 1.0)
    } else {
        0.5
    }
}

#[cfg(test)]
mod tests {
    use super::position;

    #[test]
    fn position_is_monotone_and_bounded() {
        assert_eq!(position(b"b", b"d", b"a"), 0.0);
        assert_eq!(position(b"b", b"d", b"e"), 1.0);
        assert_eq!(position(b"b", b"d", b"c"), 0.5);
        assert_eq!(position(b"same", b"same", b"same"), 0.0);
        let mut before = 0.0;
        for number in 0..1000u32 {
            let key = [b"prefix".as_slice(), &number.to_be_bytes()].concat();
            let at = position(b"prefix\0\0\0\0", b"prefix\0\0\x03\xe8", &key);
            assert!(at >= before && at <= 1.0, "{number}: {at} after {before}");
            before = at;
        }
    }
}
