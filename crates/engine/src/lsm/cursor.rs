//! The cursor of a snapshot: a [`Merge`] that skips tombstones, and starts again for a seek or a change of direction.
//!
//! A value in a blob file is read only when it is returned, and not for the pairs that a seek passes. A long run of tombstones
//! becomes a [dead range](crate::dead_ranges).

use std::ops::Bound;
use std::sync::Arc;

use base::Ts;
use base::expiry::Expiry;
use bytes::{Bytes, BytesMut};

use super::SHARE_FROM;
use super::merge::Merge;
use super::reclaim::Skipped;
use super::run::Run;
use super::slices::Wanted;
use super::snapshot::ReadState;
use super::sst::Access;
use crate::dead_ranges::{DeadRun, Kind, Stretch};
use crate::span::{Span, successor};
use crate::{Cf, Cursor, Result, VisitSize, nowait};

/// A new merge costs as much as dozens of steps, so a seek first tries this many.
const SEEK_STEPS: usize = 8;
/// A cursor reports a sequence of at least this many tombstones. The first few are not recorded, which saves a copy.
const SKIPS_REPORTED: u64 = 256;
const SKIPS_IGNORED: u64 = 4;
/// Skipping this many tombstones takes as long as a read from the disk.
const SKIPS_BLOCKING: u64 = 4096;
/// Returned keys and short values share allocations of up to this size.
const CHUNK_BYTES_MAX: usize = 4096;

type Pair = (Bytes, Bytes);

pub struct TreeCursor {
    scope: Scope,
    omits_values: bool,
    at: At,
    chunk: BytesMut,
    chunk_bytes: usize,
}

/// What a cursor reads, and how.
struct Scope {
    state: Arc<ReadState>,
    cf: Cf,
    span: Span,
    forward_access: Access,
    wanted: Option<Wanted>,
    /// The parts of the runs that may have wanted pairs, from the first move on.
    wanted_runs: Option<Vec<Run>>,
}

enum At {
    Fresh,
    Pair(Merge),
    /// After either end, or an error.
    Past,
}

impl TreeCursor {
    pub fn new(state: Arc<ReadState>, cf: Cf, span: Span) -> TreeCursor {
        TreeCursor {
            scope: Scope {
                state,
                cf,
                span,
                forward_access: Access::Forward,
                wanted: None,
                wanted_runs: None,
            },
            omits_values: false,
            at: At::Fresh,
            chunk: BytesMut::new(),
            chunk_bytes: 0,
        }
    }

    /// Moves to the first pair from `from` on, in a direction.
    fn enter(&mut self, from: Bound<&[u8]>, forward: bool) -> Result<()> {
        self.at = At::Past;
        if let (Some(wanted), None) = (self.scope.wanted, &self.scope.wanted_runs) {
            self.scope.wanted_runs = Some(self.scope.state.runs_with(self.scope.cf, &self.scope.span, wanted)?);
        }
        if let Some(mut merge) = self.scope.merge_from(from, forward)?
            && self.scope.skip_tombstones(&mut merge)?
        {
            self.at = At::Pair(merge);
        }
        Ok(())
    }

    /// Moves to the following pair in a direction.
    #[inline]
    fn step(&mut self, forward: bool) -> Result<()> {
        match &mut self.at {
            At::Pair(merge) if merge.is_forward() == forward => {
                let found = (merge.advance()).and_then(|()| Ok(merge.value().is_some() || self.scope.skip_tombstones(merge)?));
                if !matches!(found, Ok(true)) {
                    self.at = At::Past;
                }
                found.map(drop)
            }
            At::Pair(merge) => {
                let key = merge.key().expect("the cursor is at a pair").to_vec();
                self.enter(Bound::Excluded(&key), forward)
            }
            At::Fresh => self.enter(Bound::Unbounded, forward),
            At::Past => Ok(()),
        }
    }

    /// Moves to `key`, or to the first pair beyond it in a direction.
    fn move_to(&mut self, key: &[u8], forward: bool) -> Result<()> {
        let is_before = |at: &[u8]| if forward { at < key } else { at > key };
        if let At::Pair(merge) = &self.at
            && merge.is_forward() == forward
            && merge.key().is_some_and(|at| is_before(at) || at == key)
        {
            for _ in 0..SEEK_STEPS {
                match &self.at {
                    At::Pair(merge) if merge.key().is_some_and(is_before) => self.step(forward)?,
                    _ => return Ok(()),
                }
            }
        }
        self.enter(Bound::Included(key), forward)
    }

    /// Reads the current value, if it is in a blob file and the caller needs it.
    #[inline]
    fn fetch_separated(&mut self) -> Result<Option<Bytes>> {
        let fetched = match &mut self.at {
            At::Pair(merge) if !self.omits_values => merge.fetch_separated(),
            _ => Ok(None),
        };
        if fetched.is_err() {
            self.at = At::Past;
        }
        fetched
    }

    fn pair(&mut self) -> Result<Option<Pair>> {
        let separated = self.fetch_separated()?;
        Ok(self.hand_out(separated.as_ref()))
    }

    fn hand_out(&mut self, separated: Option<&Bytes>) -> Option<Pair> {
        let At::Pair(merge) = &self.at else { return None };
        let key = merge.key()?;
        let (value, buffer) = match separated {
            Some(value) => (&value[..], value),
            None => merge.value()?,
        };
        let is_shared = value.len() >= SHARE_FROM;
        let copied = key.len() + if is_shared { 0 } else { value.len() };
        if self.chunk.capacity() < copied {
            // Most cursors return one pair, so the chunks start small.
            self.chunk_bytes = (8 * self.chunk_bytes).min(CHUNK_BYTES_MAX).max(copied);
            self.chunk = BytesMut::with_capacity(self.chunk_bytes);
        }
        let mut copy = |bytes| {
            self.chunk.extend_from_slice(bytes);
            self.chunk.split().freeze()
        };
        Some((copy(key), if is_shared { buffer.slice_ref(value) } else { copy(value) }))
    }
}

impl Cursor for TreeCursor {
    fn seek(&mut self, key: &[u8]) -> Result<Option<Pair>> {
        self.move_to(key, true).and_then(|()| self.pair())
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<Pair>> {
        self.move_to(key, false).and_then(|()| self.pair())
    }

    fn next(&mut self) -> Result<Option<Pair>> {
        self.step(true).and_then(|()| self.pair())
    }

    fn prev(&mut self) -> Result<Option<Pair>> {
        self.step(false).and_then(|()| self.pair())
    }

    fn bypass_cache(&mut self) {
        self.scope.forward_access = Access::Uncached;
    }

    fn omit_values(&mut self) {
        self.omits_values = true;
    }

    fn skip_versions_up_to(&mut self, ts: u64) {
        assert_eq!(self.scope.cf, Cf::Write, "only the write column family records timestamps");
        self.scope.wanted = Some(Wanted::NewerThan(Ts(ts)));
    }

    fn skip_expiries_after(&mut self, time: Expiry, is_v2: bool) {
        self.scope.wanted = Some(Wanted::ExpiredBy { time, is_v2 });
    }

    fn dead_range_step(&self) -> usize {
        self.scope.dead_range_step()
    }

    fn pass_dead_ranges(&self, stretch: &Stretch<'_>) -> Option<Bytes> {
        assert_eq!(self.scope.cf, Cf::Write, "only the write column family has versions");
        self.scope.state.pass_dead_ranges(Kind::Versions, stretch)
    }

    fn walk(&mut self, forward: bool, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<()> {
        let mut is_first = true;
        loop {
            self.step(forward)?;
            let separated = self.fetch_separated()?;
            let At::Pair(merge) = &mut self.at else { return Ok(()) };
            if !merge
                .key()
                .zip(merge.value())
                .is_some_and(|(key, (value, _))| visit(key, separated.as_deref().unwrap_or(value)))
            {
                return Ok(());
            }
            // Where the runs interleave, an attempt for each entry would only add a comparison.
            if (std::mem::take(&mut is_first) || merge.is_at_block_start()) && !merge.walk_block(visit) {
                return Ok(());
            }
        }
    }

    fn walk_sizes(&mut self, visit: &mut VisitSize<'_>) -> Result<()> {
        loop {
            self.step(true)?;
            let At::Pair(merge) = &mut self.at else { return Ok(()) };
            let separated_bytes = merge.reference().map(|reference| reference.value_bytes);
            let pair = merge.key().zip(merge.value());
            if !pair.is_some_and(|(key, (tail, _))| visit(key, separated_bytes.unwrap_or(tail.len()), tail)) {
                return Ok(());
            }
            if merge.is_at_block_start() && !merge.walk_block(&mut |key, value| visit(key, value.len(), value)) {
                return Ok(());
            }
        }
    }
}

impl Scope {
    /// Starts a merge of the range from `from` on, in a direction. Returns `None` if that part is empty.
    #[inline]
    fn merge_from(&self, from: Bound<&[u8]>, forward: bool) -> Result<Option<Merge>> {
        let mut span = self.span.clone();
        match (from, forward) {
            (Bound::Unbounded, _) => {}
            (Bound::Included(key), true) => span.start = span.start.max(Bytes::copy_from_slice(key)),
            (Bound::Excluded(key), true) => span.start = span.start.max(successor(key)),
            (Bound::Included(key), false) => span.end = span.end.min(successor(key)),
            (Bound::Excluded(key), false) => span.end = span.end.min(Bytes::copy_from_slice(key)),
        }
        if span.is_empty() {
            return Ok(None);
        }
        let access = if forward { self.forward_access } else { Access::Reverse };
        self.state
            .merge(self.cf, &span, access, self.wanted_runs.as_deref())
            .map(Some)
    }

    /// A cursor that leaves out slices cannot tell what is dead, and one that bypasses the cache must not evict ranges.
    fn dead_range_step(&self) -> usize {
        if self.wanted.is_some() || self.forward_access == Access::Uncached {
            return usize::MAX;
        }
        self.state.shared().dead_ranges.step
    }

    /// Advances to the next value, unless the merge is at one. Returns false at the end.
    #[inline]
    fn skip_tombstones(&self, merge: &mut Merge) -> Result<bool> {
        match merge.key() {
            Some(_) if merge.value().is_none() => self.pass_tombstones(merge),
            key => Ok(key.is_some()),
        }
    }

    fn pass_tombstones(&self, merge: &mut Merge) -> Result<bool> {
        let (mut count, mut first, mut last) = (0, Vec::new(), Vec::new());
        let (mut run, forward) = (DeadRun::new(self.dead_range_step()), merge.is_forward());
        let pass = |stretch: &Stretch<'_>| self.state.pass_dead_ranges(Kind::Tombstones(self.cf), stretch);
        let has_value = loop {
            let (Some(key), None) = (merge.key(), merge.value()) else {
                break merge.key().is_some();
            };
            count += 1;
            match count {
                SKIPS_IGNORED => key.clone_into(&mut first),
                SKIPS_BLOCKING => nowait::check_may_block()?,
                SKIPS_REPORTED.. => key.clone_into(&mut last),
                _ => {}
            }
            run.on_entry();
            let Some(target) = run.is_due().then(|| run.end_stretch(key, forward, 0, pass)).flatten() else {
                merge.advance()?;
                continue;
            };
            let from: Bound<&[u8]> = if forward {
                Bound::Included(&target[..])
            } else {
                Bound::Excluded(&target[..])
            };
            match self.merge_from(from, forward)? {
                Some(rest) => *merge = rest,
                None => break false,
            }
        };
        if count >= SKIPS_REPORTED {
            let span = Span::inclusive((&first).min(&last), (&first).max(&last));
            self.state.shared().skips.record(self.cf, Skipped { span, count });
        }
        Ok(has_value)
    }
}
