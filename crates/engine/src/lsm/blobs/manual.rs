//! Rewrites the blob files of a manual compaction, in rounds that fit into the free space.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use super::{Budget, in_use};
use crate::lsm::Core;
use crate::lsm::cursor::TreeCursor;
use crate::lsm::snapshot::ReadState;
use crate::lsm::span::Span;
use crate::lsm::sst::{Access, Blob, SstCursor};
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
        let (mut remaining, mut first_span) = (self.blobs_to_rewrite(cf, span), Some(span.clone()));
        while !self.background.is_stopping() {
            let round = self.start_round(cf, &mut remaining)?;
            let spans = first_span.take().into_iter().chain(round.span.clone());
            let Some(span) = spans.reduce(|a, b| a.hull(&b)) else { break };
            self.compact_flushed(cf, span)?;
        }
        Ok(())
    }

    /// Returns the IDs of the files within `span`. If all pairs of `span` were deleted, this includes the files that have some of
    /// them, so that nothing of a deleted keyspace stays on disk.
    fn blobs_to_rewrite(&self, cf: Cf, span: &Span) -> BTreeSet<u64> {
        let version = self.readers.version();
        let mut files: Vec<_> = in_use(&version[cf]).into_iter().map(|used| &used.blob.file).collect();
        files.retain(|file| file.span.overlaps(span));
        let is_deleted = !files.is_empty() && self.has_no_pairs(cf, span);
        files.retain(|file| {
            let first_entry = || SstCursor::open(Arc::clone(file), &span.start, &span.end, Access::Uncached);
            span.covers(&file.span) || (is_deleted && !matches!(first_entry(), Ok(None)))
        });
        files.iter().map(|file| file.id).collect()
    }

    fn has_no_pairs(&self, cf: Cf, span: &Span) -> bool {
        let mut cursor = TreeCursor::new(Arc::new(ReadState::new(&self.readers)), cf, span.clone());
        cursor.omit_values();
        matches!(cursor.next(), Ok(None))
    }

    /// Takes the files that start first out of `remaining`.
    fn start_round(&self, cf: Cf, remaining: &mut BTreeSet<u64>) -> Result<Round> {
        let (version, mut budget) = (self.readers.version(), Budget::new(self.unreserved_bytes()?));
        let mut due = in_use(&version[cf]);
        due.retain(|used| remaining.contains(&used.blob.file.id));
        due.sort_by(|a, b| a.blob.file.span.start.cmp(&b.blob.file.span.start));
        due.retain(|used| budget.take(used));
        for used in &due {
            remaining.remove(&used.blob.file.id);
            used.blob.manual_rewrites.fetch_add(1, Relaxed);
        }
        let spans = due.iter().map(|used| used.blob.file.span.clone());
        Ok(Round {
            blobs: due.iter().map(|used| Arc::downgrade(used.blob)).collect(),
            span: spans.reduce(|a, b| a.hull(&b)),
        })
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        for blob in self.blobs.iter().filter_map(Weak::upgrade) {
            blob.manual_rewrites.fetch_sub(1, Relaxed);
        }
    }
}
