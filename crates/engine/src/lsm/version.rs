//! A [`Version`] lists the SSTs that hold the engine's data at one moment.
//!
//! Each column family is a stack of sorted runs, newest first: any number in level 0, and at most one in each deeper level.
//! A run consists of [`Extent`]s, each of which is a key range of one SST. Narrowing an extent deletes keys without
//! rewriting the file. Range deletions and the steps of a compaction both rely on that.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;

use bytes::Bytes;

use super::span::{Span, coalesce};
use super::sst::{self, Sst};
use crate::{Cf, Result};

/// The deepest level. It holds most of the data.
pub const BOTTOM: u8 = 6;

/// Cheap to clone: the runs are shared.
#[derive(Clone, Default)]
pub struct Version([Family; Cf::ALL.len()]);

impl Index<Cf> for Version {
    type Output = Family;

    fn index(&self, cf: Cf) -> &Family {
        &self.0[cf as usize]
    }
}

impl IndexMut<Cf> for Version {
    fn index_mut(&mut self, cf: Cf) -> &mut Family {
        &mut self.0[cf as usize]
    }
}

impl Version {
    /// Panics unless this version may replace `previous`. A lower `flushed` would replay batches twice after a crash, and a
    /// lower `generation` would make stale rows in the row cache valid again.
    pub fn assert_follows(&self, previous: &Version) {
        for (new, old) in self.0.iter().zip(&previous.0) {
            assert!(new.flushed >= old.flushed, "the flushed sequence number must not decrease");
            assert!(new.generation >= old.generation, "the generation must not decrease");
        }
    }

    /// The largest number of level 0 runs in any column family.
    pub fn level0_runs_max(&self) -> usize {
        self.0.iter().map(|family| family.level0().count()).max().unwrap_or(0)
    }

    /// Removes the [corrupt spans](Family::corrupt_spans) from all runs, and returns them for each column family.
    pub fn remove_corrupt_spans(&mut self) -> [Vec<Span>; Cf::ALL.len()] {
        self.0.each_mut().map(|family| {
            let spans = family.corrupt_spans();
            spans.iter().for_each(|span| family.remove_everywhere(span));
            spans
        })
    }
}

/// Identifies a run. Newer runs sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub level: u8,
    number: Reverse<u64>,
}

impl Position {
    /// The only run of a level below level 0.
    pub fn of_level(level: u8) -> Position {
        assert!((1..=BOTTOM).contains(&level), "level {level} has no single run");
        Position {
            level,
            number: Reverse(0),
        }
    }
}

/// The part of an SST that is still in use.
#[derive(Clone)]
pub struct Extent {
    pub sst: Arc<Sst>,
    pub span: Span,
    /// Estimated if the extent is narrower than the file.
    pub bytes: u64,
}

impl Extent {
    pub fn whole(sst: Arc<Sst>) -> Extent {
        Extent {
            span: sst.span.clone(),
            bytes: sst.bytes,
            sst,
        }
    }

    pub fn narrow(&self, span: &Span) -> Extent {
        let span = self.span.intersection(span);
        Extent {
            sst: self.sst.clone(),
            bytes: (self.sst.bytes as f64 * self.sst.span.share_of(&span)) as u64,
            span,
        }
    }

    pub fn is_whole(&self) -> bool {
        self.span == self.sst.span
    }

    /// The parts of the extent in which corruption was found.
    pub fn corrupt_spans(&self) -> impl Iterator<Item = Span> {
        let spans = self.sst.corrupt_spans().into_iter().map(|span| span.intersection(&self.span));
        spans.filter(|span| !span.is_empty())
    }

    /// Scales a count over the whole file to this extent.
    pub fn scale(&self, count: u64) -> u64 {
        (u128::from(count) * u128::from(self.bytes) / u128::from(self.sst.bytes)) as u64
    }
}

/// Disjoint extents in key order. Never empty.
#[derive(Clone)]
pub struct Run {
    pub extents: Arc<[Extent]>,
    pub bytes: u64,
}

impl Run {
    pub fn span(&self) -> Span {
        self.span_of(0..self.extents.len()).expect("a run is never empty")
    }

    /// From the start of the first of these extents to the end of the last.
    pub fn span_of(&self, indexes: Range<usize>) -> Option<Span> {
        let extents = &self.extents[indexes];
        Some(extents.first()?.span.hull(&extents.last()?.span))
    }

    /// The indexes of the extents that overlap `span`. If there are none, the empty range is where `span` would be inserted.
    pub fn locate(&self, span: &Span) -> Range<usize> {
        let first = self.extents.partition_point(|extent| extent.span.end <= span.start);
        let count = self.extents[first..].partition_point(|extent| extent.span.overlaps(span));
        first..first + count
    }

    pub fn overlapping(&self, span: &Span) -> &[Extent] {
        &self.extents[self.locate(span)]
    }

    /// Returns false only if the run has no key in `span`, all of whose keys have a prefix with this hash.
    pub fn may_have_prefix(&self, span: &Span, hash: u64) -> Result<bool> {
        match self.overlapping(span) {
            [] => Ok(false),
            [extent] => extent.sst.may_have_prefix(&span.start, hash),
            _ => Ok(true),
        }
    }

    fn find(&self, key: &[u8]) -> Option<&Extent> {
        let index = self.extents.partition_point(|extent| *extent.span.end <= *key);
        self.extents.get(index).filter(|extent| *extent.span.start <= *key)
    }
}

/// The runs of one column family.
#[derive(Clone, Default)]
pub struct Family {
    runs: BTreeMap<Position, Run>,
    last_run_number: u64,
    /// The SSTs contain all batches up to this sequence number. Recovery replays only later ones.
    pub flushed: u64,
    /// Changes whenever the result of a read can change. The row cache uses it.
    pub generation: u64,
}

impl Family {
    /// Newest first.
    pub fn runs(&self) -> impl DoubleEndedIterator<Item = (Position, &Run)> {
        self.runs.iter().map(|(position, run)| (*position, run))
    }

    /// The run at `position`, if any, and all older ones.
    pub fn runs_from(&self, position: Position) -> impl Iterator<Item = (Position, &Run)> {
        self.runs.range(position..).map(|(position, run)| (*position, run))
    }

    pub fn level0(&self) -> impl DoubleEndedIterator<Item = (Position, &Run)> {
        self.runs().filter(|(position, _)| position.level == 0)
    }

    pub fn run(&self, position: Position) -> Option<&Run> {
        self.runs.get(&position)
    }

    pub fn overlapping(&self, span: &Span) -> impl Iterator<Item = &Extent> {
        self.runs.values().flat_map(move |run| run.overlapping(span))
    }

    /// From the newest run to the oldest.
    pub fn extents(&self) -> impl Iterator<Item = &Extent> {
        self.runs.values().flat_map(|run| run.extents.iter())
    }

    /// The key ranges in which any run has known corruption. Sorted and disjoint.
    pub fn corrupt_spans(&self) -> Vec<Span> {
        let mut spans = self.extents().flat_map(Extent::corrupt_spans).collect();
        coalesce(&mut spans);
        spans
    }

    pub fn bytes(&self) -> u64 {
        self.runs.values().map(|run| run.bytes).sum()
    }

    pub fn level0_bytes(&self) -> u64 {
        self.level0().map(|(_, run)| run.bytes).sum()
    }

    /// Returns the newest value of `key`, unless a newer tombstone hides it.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let hash = sst::key_hash(key);
        for extent in self.runs.values().filter_map(|run| run.find(key)) {
            if let Some(entry) = extent.sst.get(key, hash)? {
                return Ok(entry);
            }
        }
        Ok(None)
    }

    /// Estimates the bytes that a tombstone for `key` deletes in each run after `newer`, or in every run. Reads no data.
    pub fn deleted_by(&self, key: &[u8], newer: Option<Position>) -> impl Iterator<Item = Result<(&Sst, u64)>> {
        let older = self.runs().filter(move |(position, _)| Some(*position) > newer);
        let extents = older.filter_map(move |(_, run)| run.find(key));
        extents.map(move |extent| Ok((&*extent.sst, extent.sst.bytes_ending_with(key)?)))
    }

    /// Reserves the position above all current runs.
    pub fn new_level0_position(&mut self) -> Position {
        self.last_run_number += 1;
        Position {
            level: 0,
            number: Reverse(self.last_run_number),
        }
    }

    /// Adds extents to a run, which is created if necessary. Panics if any extents of the run would overlap.
    pub fn insert(&mut self, position: Position, extents: impl IntoIterator<Item = Extent>) {
        let mut all = self.runs.get(&position).map_or_else(Vec::new, |run| run.extents.to_vec());
        all.extend(extents);
        all.sort_by(|a, b| a.span.start.cmp(&b.span.start));
        assert!(
            all.windows(2).all(|pair| pair[0].span.end <= pair[1].span.start),
            "the extents of run {position:?} overlap"
        );
        self.replace(position, all);
    }

    /// Removes `span` from one run, and returns the removed parts.
    pub fn remove(&mut self, position: Position, span: &Span) -> Vec<Extent> {
        let Some(run) = self.runs.get(&position) else {
            return Vec::new();
        };
        let indexes = run.locate(span);
        let overlapping = &run.extents[indexes.clone()];
        let removed: Vec<_> = overlapping.iter().map(|extent| extent.narrow(span)).collect();
        if !removed.is_empty() {
            let rest = overlapping
                .iter()
                .flat_map(|extent| extent.span.without(span).map(|part| extent.narrow(&part)));
            let mut all = run.extents.to_vec();
            all.splice(indexes, rest);
            self.replace(position, all);
        }
        removed
    }

    /// Removes `span` from all runs at once, so that no older value becomes visible.
    pub fn remove_everywhere(&mut self, span: &Span) {
        for position in self.runs.keys().copied().collect::<Vec<_>>() {
            self.remove(position, span);
        }
    }

    fn replace(&mut self, position: Position, extents: Vec<Extent>) {
        if extents.is_empty() {
            self.runs.remove(&position);
        } else {
            let bytes = extents.iter().map(|extent| extent.bytes).sum();
            let extents = extents.into();
            self.runs.insert(position, Run { extents, bytes });
        }
    }
}
