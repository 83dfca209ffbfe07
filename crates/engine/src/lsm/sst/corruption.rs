//! Records the corruption that was found in an SST.

use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;

use crate::span::{Span, coalesce};
use crate::{Error, metrics};

/// More separate ranges in one file are replaced by the range that covers them all.
const LOST_SPANS_MAX: usize = 8;

/// Totals over all SSTs of an engine.
#[derive(Default)]
pub struct CorruptionCounts {
    finds: AtomicU64,
    files_with_losses: AtomicU64,
}

impl CorruptionCounts {
    /// Increases whenever new corruption is found.
    pub fn finds(&self) -> u64 {
        self.finds.load(Acquire)
    }

    /// Returns true if an open SST has lost data.
    pub fn has_losses(&self) -> bool {
        self.files_with_losses.load(Acquire) > 0
    }
}

pub struct FileCorruption {
    counts: Arc<CorruptionCounts>,
    /// The key ranges that cannot be read. Sorted and disjoint.
    lost: Mutex<Vec<Span>>,
    has_losses: AtomicBool,
    needs_rewrite: AtomicBool,
}

impl FileCorruption {
    pub fn new(counts: Arc<CorruptionCounts>) -> FileCorruption {
        FileCorruption {
            counts,
            lost: Mutex::default(),
            has_losses: AtomicBool::new(false),
            needs_rewrite: AtomicBool::new(false),
        }
    }

    pub fn lost(&self) -> Vec<Span> {
        if self.has_losses() {
            self.lost.lock().clone()
        } else {
            Vec::new()
        }
    }

    pub fn has_losses(&self) -> bool {
        self.has_losses.load(Acquire)
    }

    pub fn needs_rewrite(&self) -> bool {
        self.needs_rewrite.load(Acquire)
    }

    /// Records that the keys in `span` cannot be read.
    pub fn record_lost(&self, span: Span, cause: &Error) {
        let mut lost = self.lost.lock();
        if lost.iter().any(|known| known.covers(&span)) {
            return;
        }
        let known_count = lost.len();
        lost.push(span);
        coalesce(&mut lost);
        if lost.len() > LOST_SPANS_MAX {
            *lost = vec![lost[0].hull(&lost[LOST_SPANS_MAX])];
        }
        if !self.has_losses.swap(true, AcqRel) {
            self.counts.files_with_losses.fetch_add(1, AcqRel);
        }
        // A truncated file would otherwise log a line for each block.
        if lost.len() > known_count {
            tracing::error!(error = %cause, "found a corrupt block: reads of its key range fail");
        }
        self.count_find();
    }

    /// Records corruption in a part that a compaction can regenerate: the Bloom filter, or metadata that is still in memory.
    pub fn record_recoverable(&self, cause: &Error) {
        if !self.needs_rewrite.swap(true, AcqRel) {
            tracing::warn!(error = %cause, "found corrupt SST metadata: rewriting the file");
            self.count_find();
        }
    }

    fn count_find(&self) {
        self.counts.finds.fetch_add(1, AcqRel);
        metrics::CORRUPT_BLOCKS.inc();
    }
}

impl Drop for FileCorruption {
    fn drop(&mut self) {
        if !self.lost.get_mut().is_empty() {
            self.counts.files_with_losses.fetch_sub(1, AcqRel);
        }
    }
}
