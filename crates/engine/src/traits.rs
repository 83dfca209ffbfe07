//! The traits that every engine implements: [`Engine`], [`Snapshot`] and [`Cursor`].

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use base::expiry::Expiry;
use bytes::Bytes;
use crypto::{KeyId, Usage};

use crate::bulk::BulkLoader;
use crate::dead_ranges::Stretch;
use crate::summary::{Builder, Slice};
use crate::{Batch, Cf, Filter, Pressure, Result};

/// A key range in which reads can fail with [`Error::Corrupt`](crate::Error::Corrupt). Deleting the range ends the corruption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    pub cf: Cf,
    pub start: Bytes,
    /// Exclusive, and never empty.
    pub end: Bytes,
    pub file: PathBuf,
}

/// The result of one step of [`Engine::scrub`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrubbed {
    pub bytes: u64,
    /// The step has reached the end of the last file. The next one starts with the first file again.
    pub is_pass_complete: bool,
}

/// A key range that has lost pairs. See [`Engine::take_shrunk`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shrunk {
    pub start: Bytes,
    /// Exclusive, and never empty.
    pub end: Bytes,
    /// Their uncompressed size, or `u64::MAX` if it is unknown.
    pub bytes: u64,
}

/// The *tail* of a value has at least this many of its last bytes, or all of them. It includes the expiry and the flags of a raw
/// value. An engine that stores a value apart from its key keeps the tail beside the key.
pub const VALUE_TAIL_BYTES: usize = 9;

/// Receives a key, the length of its value, and the value's [tail](VALUE_TAIL_BYTES). Returns false to stop.
pub type VisitSize<'a> = dyn FnMut(&[u8], usize, &[u8]) -> bool + 'a;

/// A thread-safe storage engine. Ranges are half-open, and an empty end is unbounded.
///
/// A failed write or sync poisons the engine, because the state on disk is unknown until it is reopened. Every later write and
/// sync returns [`Error::Poisoned`](crate::Error::Poisoned). The engine is not poisoned by a
/// [transient](crate::Error::is_transient) error, by a [`Corruption`], or by a key that is empty or over
/// [`KEY_BYTES_MAX`](crate::KEY_BYTES_MAX). A `write` that fails in one of these ways has changed nothing.
pub trait Engine: Send + Sync + fmt::Debug + 'static {
    /// Applies `batch` atomically. It is not durable until a later [`sync`](Engine::sync) returns. May stall while the memtables
    /// are full.
    fn write(&self, batch: Batch) -> Result<()>;

    /// As [`write`](Engine::write), for a caller that keeps its batch.
    fn write_borrowed(&self, batch: &Batch) -> Result<()> {
        self.write(batch.clone())
    }

    /// Waits as [`write`](Engine::write) would, and returns the error that it would return. This lets a caller keep its batch
    /// while the disk is full. A concurrent writer can still use up the remaining memory.
    fn check_writable(&self) -> Result<()> {
        Ok(())
    }

    /// Returns once every batch whose `write` returned before this call is durable. Callers at the same time share one sync.
    fn sync(&self) -> Result<()>;

    /// Latest value of `key`.
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>>;

    /// A view of all column families that later writes do not change.
    fn snapshot(&self) -> Arc<dyn Snapshot>;

    /// Deletes every key of `cf` in `[start, end)`. This is not atomic: a reader or a crash may see a partial deletion. Writes
    /// that start after this call has returned are unaffected.
    fn delete_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()>;

    /// Loads sorted pairs in bounded memory. They are visible and durable after the next [`sync`](Engine::sync) at the latest.
    /// This is not atomic. Panics unless the keys ascend strictly.
    fn ingest(&self, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> Result<()>;

    /// Returns the engine's [bulk loads](crate::bulk), if it supports them.
    fn bulk_loader(&self) -> Option<&dyn BulkLoader> {
        None
    }

    /// Rewrites the keys of `cf` in `[start, end)` without their tombstones, overwritten values and filtered pairs, and returns
    /// when that is done. Engines also do this automatically. Snapshots keep the old files on disk until they are dropped.
    ///
    /// This copies the range's values to new blob files. If the disk lacks space for that, or if the range has no pairs, it
    /// rewrites the blob files that it shares with other ranges, which can take a compaction of the whole column family.
    fn compact_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()>;

    /// Replaces the compaction filter of `cf` until the engine is closed. Dropping a pair acts as a delete. Snapshots taken
    /// before this call keep the pair, and later ones may lose it at any time. In [`Cf::Write`], a filter must keep each key's
    /// newest version, because [dead ranges](Cursor::pass_dead_ranges) ignore what it drops.
    fn set_filter(&self, cf: Cf, filter: Filter);

    /// The corrupt ranges that reads, compactions and the scrub have found since the engine was opened, except for those
    /// that were deleted. Cheap while there are none.
    ///
    /// [`delete_range`](Engine::delete_range) removes a corrupt range together with all older values of its keys. The engine
    /// never discards corrupt data by itself, because it may be the last replica.
    fn corruptions(&self) -> Vec<Corruption> {
        Vec::new()
    }

    /// Verifies about `bytes` of stored data, starting where the previous call ended. Corruption is not an error here: it is
    /// added to [`corruptions`](Engine::corruptions). An engine with background threads calls this by itself.
    fn scrub(&self, _bytes: u64) -> Result<Scrubbed> {
        Ok(Scrubbed {
            bytes: 0,
            is_pass_complete: true,
        })
    }

    /// Estimates the bytes that `[start, end)` takes on disk and in memory. It may read a few blocks at each end.
    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64>;

    /// Returns where compactions and range deletions have removed pairs of [`Cf::DATA`] since the last call, if the engine can
    /// tell. Compactions report each interval between two [boundaries](Engine::set_boundaries) separately.
    fn take_shrunk(&self) -> Vec<Shrunk> {
        Vec::new()
    }

    /// Bytes on disk of the whole engine, for reports.
    fn disk_bytes(&self) -> u64;

    /// The keys that the engine's files need.
    fn key_usage(&self) -> Usage {
        let mut usage = Usage::default();
        usage.add(KeyId::PLAIN, self.disk_bytes());
        usage
    }

    /// Rewrites everything but the SSTs and blob files with the current key of the [`Disk`](crate::disk::Disk).
    /// [`compact_range`](Engine::compact_range) rewrites those, and background compactions rewrite the ones in
    /// plain text after this call. Cheap if there is nothing to do.
    fn reseal(&self) -> Result<()> {
        Ok(())
    }

    /// Estimates the bytes that compactions must move to a deeper level, if the engine can.
    fn compaction_backlog(&self) -> Option<u64> {
        None
    }

    /// Reports how far flushes and compactions are behind the writes. It takes no lock. An engine that cannot tell reports none.
    fn pressure(&self) -> Pressure {
        Pressure::default()
    }

    /// Replaces the keys at which the engine prefers to start a new SST, so that deleting the range between two of them rewrites
    /// few files. They must ascend. This is only a hint: it may be out of date, and it is not stored.
    fn set_boundaries(&self, _keys: Vec<Bytes>) {}

    /// Reports the ranges whose size may have changed. An engine without it must be polled.
    fn change_watch(&self) -> Option<&crate::ChangeWatch> {
        None
    }
}

/// A consistent view, except that a [filter](Engine::set_filter) that was set before it may drop pairs. It is cheap to share, and
/// keeps old versions alive until it is dropped.
pub trait Snapshot: Send + Sync + 'static {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>>;

    /// A cursor over `[start, end)` of `cf`, placed before its first key.
    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<Box<dyn Cursor>>;

    /// Returns the [slices](crate::summary) in `[start, end)` of `cf`, sorted by source and then by key. It may wait for the disk.
    /// A GiB has up to a few thousand slices, so ask for one region at a time. The default scans the range.
    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<Vec<Slice>> {
        scan_slices(cf, self.cursor(cf, start, end)?)
    }
}

/// Summarizes the pairs of a new cursor as one source.
pub fn scan_slices(cf: Cf, mut cursor: Box<dyn Cursor>) -> Result<Vec<Slice>> {
    let mut builder = Builder::new(cf);
    cursor.bypass_cache();
    cursor.walk_sizes(&mut |key, value_bytes, tail| {
        builder.add_scanned(key, Some((value_bytes, tail)));
        true
    })?;
    Ok(builder.finish())
}

/// A bidirectional cursor over a range. Every move returns the current pair, or `None` past either end. After `None`, `next` and
/// `prev` keep returning `None` until the next seek. Reusing a cursor for many seeks is cheap.
pub trait Cursor: Send {
    /// Moves to the first key `>= key`.
    fn seek(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>>;
    /// Moves to the last key `<= key`.
    fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>>;
    /// Moves to the next key, or to the first key on a new cursor.
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>>;
    /// Moves to the previous key, or to the last key on a new cursor.
    fn prev(&mut self) -> Result<Option<(Bytes, Bytes)>>;

    /// A hint before the first move: the range is read once, forward, and should not displace other data from the block cache.
    fn bypass_cache(&mut self) {}

    /// A hint before the first move: the caller needs only the [tail](VALUE_TAIL_BYTES) of each value. The engine may then return
    /// that in place of the value.
    fn omit_values(&mut self) {}

    /// A hint before the first move over [`Cf::Write`]: the caller ignores the keys whose timestamp is at most `ts`. The engine
    /// may then omit such keys, or return them although they were deleted.
    fn skip_versions_up_to(&mut self, _ts: u64) {}

    /// A hint before the first move, which replaces the previous one: the caller ignores the pairs that expire after `time`, or
    /// never. The engine may then omit those, and return pairs that were overwritten or deleted. `is_v2` selects the layout of
    /// raw values.
    fn skip_expiries_after(&mut self, _time: Expiry, _is_v2: bool) {}

    /// The records without a result after which a scan should first call [`pass_dead_ranges`](Cursor::pass_dead_ranges).
    fn dead_range_step(&self) -> usize {
        usize::MAX
    }

    /// Reports a stretch of [`Cf::Write`] in which no key has a visible version. Its bounds must not lie between the records of a
    /// key. Does not move the cursor.
    ///
    /// Returns a bound beyond the stretch, if [earlier scans](crate::dead_ranges) have shown that no key up to it has a visible version
    /// either. That bound may be outside the cursor's range. A cursor skips known runs of tombstones by itself.
    fn pass_dead_ranges(&self, _stretch: &Stretch<'_>) -> Option<Bytes> {
        None
    }

    /// Repeats `next` or `prev` and lends each pair to `visit`, until it returns false or the range ends. An engine can do this
    /// without copying the pairs.
    fn walk(&mut self, forward: bool, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<()> {
        while let Some((key, value)) = if forward { self.next()? } else { self.prev()? } {
            if !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }

    /// As a forward [`walk`](Cursor::walk), for a caller that needs only the length and the tail of each value. An engine can do
    /// this without reading large values.
    fn walk_sizes(&mut self, visit: &mut VisitSize<'_>) -> Result<()> {
        self.walk(true, &mut |key, value| visit(key, value.len(), value))
    }
}
