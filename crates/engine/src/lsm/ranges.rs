//! Operations on key ranges: deletion and ingestion.

use bytes::Bytes;

use super::Core;
use super::layout::Destination;
use super::snapshot::View;
use crate::span::Span;
use crate::{Ascending, Batch, Cf, Error, Op, Result, Snapshot};

/// A range with more keys is deleted in the manifest.
const BATCH_KEYS_MAX: usize = 1024;

/// Below this size, a batch is cheaper than the syncs for a new manifest.
pub fn batch_bytes_max(core: &Core) -> u64 {
    (core.config.memtable_size.0 / 16).min(1 << 20)
}

/// Deletes a small range with tombstones. A large one is removed from the manifest, which takes time per file.
pub fn delete(core: &Core, cf: Cf, start: &[u8], end: &[u8]) -> Result<()> {
    core.alive()?;
    let span = Span::new(start, end);
    let covered_bytes: u64 = {
        let version = core.readers.version();
        let covered = version[cf].overlapping(&span).filter(|extent| span.covers(&extent.span));
        covered.map(|extent| extent.bytes).sum()
    };
    // Tombstones would leave a corrupt block in the way of cursors.
    let is_intact = core.corruptions(cf, &span).is_empty();
    if is_intact && covered_bytes < batch_bytes_max(core) && delete_if_small(core, cf, start, end)? {
        return Ok(());
    }
    // Earlier batches must be durable before the deletion is. The SSTs come first, because a flush needs free space.
    core.sync()?;
    core.remove_from_ssts(cf, &span)?;
    core.files.delete_unused();
    if !delete_if_small(core, cf, start, end)? {
        core.flush_now()?;
        core.remove_from_ssts(cf, &span)?;
        core.files.delete_unused();
    }
    Ok(())
}

/// Writes a tombstone for each key of the range and returns true, unless the range is too large for one batch, or corrupt.
fn delete_if_small(core: &Core, cf: Cf, start: &[u8], end: &[u8]) -> Result<bool> {
    let (mut batch, mut bytes, mut is_small) = (Batch::new(), 0, true);
    let walked = View::new(&core.readers)
        .cursor(cf, start, end)?
        .walk_sizes(&mut |key, value_bytes, _| {
            batch.delete(cf, Bytes::copy_from_slice(key));
            bytes += (key.len() + value_bytes) as u64;
            is_small = batch.len() <= BATCH_KEYS_MAX && bytes < batch_bytes_max(core);
            is_small
        });
    match walked {
        Err(Error::Corrupt { .. }) => return Ok(false),
        other => other?,
    }
    if is_small && !batch.is_empty() {
        core.write(&batch)?;
    }
    Ok(is_small)
}

/// Loads sorted pairs: a few as a batch, and many directly into SSTs.
pub fn ingest(core: &Core, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> Result<()> {
    core.alive()?;
    let (mut pairs, mut first) = (Ascending::new(pairs), Batch::new());
    while (first.bytes() as u64) < batch_bytes_max(core) {
        match pairs.next() {
            Some((key, value)) => first.put(cf, key, value),
            None if first.is_empty() => return Ok(()),
            None => {
                crate::check_keys(&first)?;
                return core.write(&first);
            }
        }
    }
    let first = first.into_ops().into_iter().filter_map(|op| match op {
        Op::Put { key, value, .. } => Some((key, value)),
        Op::Delete { .. } => None,
    });
    let (mut output, table_bytes) = (
        core.output(cf, Destination::LikelyBottom),
        core.picker.table_bytes(&core.readers.version()[cf]),
    );
    for (key, value) in first.chain(pairs) {
        crate::check_key(&key)?;
        if output.is_between_files() {
            core.check_room(table_bytes)?;
        }
        output.add(&key, Some(&value)).map_err(|e| core.fail(e))?;
    }
    let ssts = output.take().map_err(|e| core.fail(e))?;
    let span = ssts.iter().map(|sst| sst.span.clone()).reduce(|a, b| a.hull(&b));
    // Older entries in the memtables would hide the new SSTs, and earlier batches must be durable before these are.
    core.flush_if_overlapping(cf, &span.expect("at least one pair was written"))?;
    core.sync()?;
    core.add_ssts(&[(cf, ssts)], None)
}
