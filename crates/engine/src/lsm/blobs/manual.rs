//! Copies the values of a manual compaction to new blob files.
//!
//! A blob file from a flush can span all keys, and is freed only when all its values have left it. If the disk has space for a
//! copy of the range, only the values in the range are copied. Otherwise whole files are rewritten, in rounds that fit.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use super::{Budget, has_spare_space, in_use};
use crate::lsm::Core;
use crate::lsm::background::SPARE_BYTES;
use crate::lsm::cursor::TreeCursor;
use crate::lsm::snapshot::ReadState;
use crate::lsm::sst::{Access, Blob, Sst, SstCursor};
use crate::span::Span;
use crate::{Cf, Cursor, Result};

/// Blob files that are marked for a rewrite until this is dropped.
struct Round {
    blobs: Vec<Weak<Blob>>,
    /// Covers their keys, unless there are none.
    span: Option<Span>,
}

impl Core {
    /// See [`Engine::compact_range`](crate::Engine::compact_range).
    pub(in crate::lsm) fn compact_with_blobs(&self, cf: Cf, span: &Span) -> Result<()> {
        self.flush_if_overlapping(cf, span)?;
        let mut files = self.blobs_overlapping(cf, span, |_| true);
        if files.is_empty() {
            return self.compact_flushed(cf, span.clone());
        }
        if self.has_no_pairs(cf, span) {
            // Nothing of a deleted keyspace may stay on disk.
            let first_entry = |file: &Arc<Sst>| SstCursor::open(file.clone(), &span.start, &span.end, Access::Uncached);
            files = self.blobs_overlapping(cf, span, |file| !matches!(first_entry(file), Ok(None)));
        } else if self.has_space_for_copy(cf, span)? {
            let _round = self.start_round(cf, &mut files, u64::MAX);
            return self.compact_flushed(cf, span.clone());
        }
        self.compact_in_rounds(cf, span, files)
    }

    /// Compacts `span`, and frees the blob files with the IDs `remaining`, even if they also have other keys.
    fn compact_in_rounds(&self, cf: Cf, span: &Span, mut remaining: BTreeSet<u64>) -> Result<()> {
        let mut first_span = Some(span.clone());
        while !self.background.is_stopping() {
            let round = self.start_round(cf, &mut remaining, self.bytes_for_copies(cf)?);
            let spans = first_span.take().into_iter().chain(round.span.clone());
            let Some(span) = spans.reduce(|a, b| a.hull(&b)) else { break };
            self.compact_flushed(cf, span)?;
        }
        Ok(())
    }

    fn blobs_overlapping(&self, cf: Cf, span: &Span, is_chosen: impl Fn(&Arc<Sst>) -> bool) -> BTreeSet<u64> {
        let version = self.readers.version();
        let mut blobs = in_use(&version[cf]);
        blobs.retain(|used| used.blob.file.span.overlaps(span) && is_chosen(&used.blob.file));
        blobs.iter().map(|used| used.blob.file.id).collect()
    }

    /// Returns true if the values of `span` can be copied without freeing any original.
    fn has_space_for_copy(&self, cf: Cf, span: &Span) -> Result<bool> {
        let version = self.readers.version();
        let bytes: u64 = version[cf].overlapping(span).map(|extent| extent.bytes).sum();
        Ok(has_spare_space(
            &version[cf],
            self.bytes_for_copies(cf)?.saturating_sub(bytes),
        ))
    }

    /// The free space, less that at which a manual compaction stops.
    fn bytes_for_copies(&self, cf: Cf) -> Result<u64> {
        let table_bytes = self.picker.table_bytes(&self.readers.version()[cf]);
        Ok(self.temporary_bytes()?.saturating_sub(2 * table_bytes + SPARE_BYTES))
    }

    fn has_no_pairs(&self, cf: Cf, span: &Span) -> bool {
        let mut cursor = TreeCursor::new(Arc::new(ReadState::new(&self.readers)), cf, span.clone());
        cursor.omit_values();
        matches!(cursor.next(), Ok(None))
    }

    /// Takes the files that start first out of `remaining`.
    fn start_round(&self, cf: Cf, remaining: &mut BTreeSet<u64>, free_bytes: u64) -> Round {
        let (version, mut budget) = (self.readers.version(), Budget::new(free_bytes));
        let mut due = in_use(&version[cf]);
        due.retain(|used| remaining.contains(&used.blob.file.id));
        due.sort_by(|a, b| a.blob.file.span.start.cmp(&b.blob.file.span.start));
        due.retain(|used| budget.take(used));
        for used in &due {
            remaining.remove(&used.blob.file.id);
            used.blob.manual_rewrites.fetch_add(1, Relaxed);
        }
        let spans = due.iter().map(|used| used.blob.file.span.clone());
        Round {
            blobs: due.iter().map(|used| Arc::downgrade(used.blob)).collect(),
            span: spans.reduce(|a, b| a.hull(&b)),
        }
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        for blob in self.blobs.iter().filter_map(Weak::upgrade) {
            blob.manual_rewrites.fetch_sub(1, Relaxed);
        }
    }
}
