//! Detects deleted data that no level's size would bring to a compaction.
//!
//! Tombstones in the memtables are flushed when the deletes pause, so that the picker sees them without further writes.
//! Cursors report the tombstones that they skip, and the range is compacted once the skipping has cost about as much as the
//! compaction will. A few tombstones can delete many bytes, so those in new SSTs are also looked up in older ones.
//!
//! A store that is short of space flushes its deletes at every tick.

use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use super::Core;
use super::memtable::DELETES_LISTED;
use super::run::Extent;
use super::sst::{Access, SstCursor};
use super::version::{Family, Position};
use crate::span::Span;
use crate::{Cf, Result};

/// Deletes are worth a flush if there are this many, or if they cover an estimated sixteenth of the memtable size.
const FLUSH_DELETES: u64 = DELETES_LISTED as u64;
/// The ticks after which they are flushed even if more keep arriving.
const FLUSH_TICKS: u32 = 30;
/// A tick stops searching SSTs for tombstones once it has read this many entries.
const COUNTED_ENTRIES_PER_TICK: u64 = 100_000;
/// The skipped tombstones that trigger a compaction.
const SKIPS_PER_COMPACTION: u64 = 500_000;

/// A range in which a cursor found only tombstones.
pub struct Skipped {
    pub span: Span,
    pub count: u64,
}

/// What cursors have skipped since the last compaction that they triggered.
#[derive(Default)]
pub struct Skips(Mutex<Option<SkipTotal>>);

struct SkipTotal {
    count: u64,
    longest: (Cf, Skipped),
}

impl Skips {
    pub fn record(&self, cf: Cf, skipped: Skipped) {
        let mut total = self.0.lock();
        let count = total.as_ref().map_or(0, |total| total.count) + skipped.count;
        let longest = total.take().map(|total| total.longest);
        let longest = longest
            .filter(|(_, longest)| longest.count > skipped.count)
            .unwrap_or((cf, skipped));
        *total = Some(SkipTotal { count, longest });
    }

    fn take_due(&self) -> Option<(Cf, Span)> {
        let total = self.0.lock().take_if(|total| total.count >= SKIPS_PER_COMPACTION)?;
        Some((total.longest.0, total.longest.1.span))
    }
}

/// Watches the deletes in the active memtables from tick to tick.
#[derive(Default)]
pub struct Reclaimer {
    /// The last flushed batch, which identifies the memtables, and their deletes.
    seen: (u64, u64),
    /// For how long a flush has been worthwhile.
    ticks: u32,
}

impl Reclaimer {
    pub(super) fn tick(&mut self, core: &Core) -> Result<()> {
        core.files.delete_unused();
        if self.is_flush_due(core) {
            *self = Reclaimer::default();
            core.flush_now()?;
        }
        match core.reads.skips.take_due() {
            Some((cf, span)) => core.compact_span(cf, span),
            None => Ok(()),
        }
    }

    fn is_flush_due(&mut self, core: &Core) -> bool {
        // Every commit deletes a lock, which frees nothing.
        let deletes_data = |cf: Cf| cf != Cf::Lock && core.readers.memory().active[cf as usize].deletes() > 0;
        if core.files.disk.is_short_of_space() && Cf::ALL.into_iter().any(deletes_data) {
            return true;
        }
        let deletes = core.readers.memory().active.iter().map(|memtable| memtable.deletes()).sum();
        let current = (core.readers.version()[Cf::Default].flushed, deletes);
        let has_paused = std::mem::replace(&mut self.seen, current) == current;
        if has_paused {
            return self.ticks > 0;
        }
        let is_worthwhile = deletes >= FLUSH_DELETES || deleted_by_memtables(core) > core.config.memtable_size.0 / 16;
        self.ticks = if is_worthwhile { self.ticks + 1 } else { 0 };
        self.ticks >= FLUSH_TICKS
    }
}

/// Estimates the bytes in the WAL and in SSTs that the active memtables have deleted.
fn deleted_by_memtables(core: &Core) -> u64 {
    let (memory, version) = (core.readers.memory(), core.readers.version());
    let of_family = |cf: Cf| {
        let (keys, wal_bytes) = memory.active[cf as usize].deleted();
        // An index that cannot be read only lowers the estimate.
        let in_ssts = keys.iter().flat_map(|key| version[cf].deleted_by(key, None)).flatten();
        wal_bytes + in_ssts.map(|(_, bytes)| bytes).sum::<u64>()
    };
    Cf::ALL.into_iter().map(of_family).sum()
}

/// Adds the bytes that the tombstones of some new SSTs delete to the older SSTs that hold them. Returns true if there were any.
pub(super) fn count_deleted_bytes(core: &Core) -> bool {
    let (version, mut entries) = (core.readers.version(), 0);
    for cf in Cf::ALL {
        for (position, run) in version[cf].runs() {
            for extent in run.extents().filter(|extent| extent.sst.tombstones > 0) {
                if entries < COUNTED_ENTRIES_PER_TICK && !extent.sst.has_counted_deletes.swap(true, Relaxed) {
                    entries += extent.sst.entries;
                    if count_extent(&version[cf], position, extent).is_err_and(|error| error.is_transient()) {
                        extent.sst.has_counted_deletes.store(false, Relaxed);
                    }
                }
            }
        }
    }
    entries > 0
}

fn count_extent(family: &Family, position: Position, extent: &Extent) -> Result<()> {
    let Some(mut cursor) = SstCursor::open(extent.sst.clone(), &extent.span.start, &extent.span.end, Access::Uncached)? else {
        return Ok(());
    };
    loop {
        if cursor.entry.value().is_none() {
            for (sst, bytes) in family.deleted_by(cursor.entry.key(), Some(position)).flatten() {
                sst.deleted_bytes.fetch_add(bytes, Relaxed);
            }
        }
        if !cursor.advance()? {
            return Ok(());
        }
    }
}
