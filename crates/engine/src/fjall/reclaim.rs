//! Detects deleted data that no level's size would bring to a compaction.
//!
//! Tombstones in the memtables are flushed when the deletes pause, so that the picker sees them without further writes.
//! Cursors report the tombstones that they skip, and the range is compacted once the skipping has cost about as much as the
//! compaction will.

use parking_lot::Mutex;

use super::Core;
use super::span::Span;
use crate::{Cf, Result};

/// Deletes are worth a flush if there are this many, or if they cover an estimated sixteenth of the memtable size.
const FLUSH_DELETES: u64 = 4096;
/// The ticks after which they are flushed even if more keep arriving.
const FLUSH_TICKS: u32 = 30;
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
    deletes: u64,
    ticks: u32,
}

impl Reclaimer {
    pub(super) fn tick(&mut self, core: &Core) -> Result<()> {
        core.files.delete_unused();
        if self.is_flush_due(core) {
            *self = Reclaimer::default();
            core.flush_now()?;
        }
        match core.skips.take_due() {
            Some((cf, span)) => core.compact_span(cf, span),
            None => Ok(()),
        }
    }

    fn is_flush_due(&mut self, core: &Core) -> bool {
        let (memory, version) = (core.readers.memory(), core.readers.version());
        let (mut deletes, mut deleted_bytes) = (0, 0);
        for cf in Cf::ALL {
            let count = memory.active[cf as usize].deletes();
            if count > 0 {
                let extents = version[cf].runs().flat_map(|(_, run)| run.extents.iter());
                let entries: u64 = extents.map(|extent| extent.scale(extent.sst.entries)).sum();
                deletes += count;
                deleted_bytes += count.min(entries) * (version[cf].bytes() / entries.max(1));
            }
        }
        let has_paused = std::mem::replace(&mut self.deletes, deletes) == deletes;
        let is_worthwhile = deletes >= FLUSH_DELETES || deleted_bytes >= core.config.memtable_size.0 / 16;
        self.ticks = if is_worthwhile { self.ticks + 1 } else { 0 };
        is_worthwhile && (has_paused || self.ticks >= FLUSH_TICKS)
    }
}
