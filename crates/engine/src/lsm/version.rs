//! A [`Version`] lists the SSTs that hold the engine's data at one moment.
//!
//! Each column family is a stack of sorted runs, newest first: any number in level 0, and at most one in each deeper level.

mod invariants;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use bytes::Bytes;

use super::run::{Extent, Run};
use super::sst::{self, Sst};
use crate::bulk::LoadId;
use crate::span::{Span, coalesce};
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
    /// The largest number of level 0 runs in any column family.
    pub fn level0_runs_max(&self) -> usize {
        self.0.iter().map(|family| family.level0().count()).max().unwrap_or(0)
    }

    /// The last batch that is flushed in every column family.
    pub fn flushed(&self) -> u64 {
        self.0.iter().map(|family| family.flushed).min().unwrap_or(0)
    }

    pub fn extent_count(&self) -> usize {
        self.0.iter().flat_map(Family::runs).map(|(_, run)| run.count()).sum()
    }

    /// All extents but the first `skipped`, from the oldest run of each column family to the newest.
    pub fn extents_from(&self, mut skipped: usize) -> impl Iterator<Item = (Cf, Position, &Extent)> {
        let runs = (Cf::ALL.into_iter()).flat_map(|cf| self[cf].runs().rev().map(move |(position, run)| (cf, position, run)));
        runs.flat_map(move |(cf, position, run)| {
            let first = skipped.min(run.count());
            skipped -= first;
            run.slice(first..run.count()).map(move |extent| (cf, position, extent))
        })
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

/// The runs of one column family.
#[derive(Clone, Default)]
pub struct Family {
    runs: BTreeMap<Position, Run>,
    last_run_number: u64,
    /// The SSTs contain all batches up to this sequence number. Recovery replays only later ones.
    pub flushed: u64,
    /// Changes whenever the result of a read can change. The row cache uses it.
    pub generation: u64,
    /// The runs of [bulk loads](super::loads), which reads and compactions ignore. Their SSTs may be in the levels too.
    pub loads: Vec<(LoadId, Run)>,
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
        self.runs.values().flat_map(Run::extents)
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

    /// Returns true if [`Family::get`] would find a value. Reads no blob file.
    pub fn has_value(&self, key: &[u8]) -> Result<bool> {
        let hash = sst::key_hash(key);
        let mut extents = self.runs.values().filter_map(|run| run.find(key));
        let newest = extents.find_map(|extent| extent.sst.has_value(key, hash).transpose());
        newest.unwrap_or(Ok(false))
    }

    /// Estimates the bytes that a tombstone for `key` deletes in each run after `newer`, or in every run.
    pub fn deleted_by(&self, key: &[u8], newer: Option<Position>) -> impl Iterator<Item = Result<(&Sst, u64)>> {
        let older = self.runs().filter(move |(position, _)| Some(*position) > newer);
        let extents = older.filter_map(move |(_, run)| run.find(key));
        extents.map(move |extent| Ok((&*extent.sst, extent.sst.stored_bytes_of(key)?)))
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
        let mut extents: Vec<_> = extents.into_iter().collect();
        let Some(span) = extents.iter().map(|extent| extent.span.clone()).reduce(|a, b| a.hull(&b)) else {
            return;
        };
        let run = self.runs.get(&position);
        extents.extend(run.into_iter().flat_map(|run| run.overlapping(&span)).cloned());
        extents.sort_by(|a, b| a.span.start.cmp(&b.span.start));
        let run = match run {
            Some(run) => run.splice(run.locate(&span), extents),
            None => Run::new(extents),
        };
        self.replace(position, run);
    }

    /// Removes `span` from one run, and returns the removed parts.
    pub fn remove(&mut self, position: Position, span: &Span) -> Vec<Extent> {
        let Some(run) = self.runs.get(&position) else {
            return Vec::new();
        };
        let indexes = run.locate(span);
        let removed: Vec<_> = run.slice(indexes.clone()).map(|extent| extent.narrow(span)).collect();
        if !removed.is_empty() {
            let overlapping = run.slice(indexes.clone());
            let rest = overlapping.flat_map(|extent| extent.span.without(span).map(|part| extent.narrow(&part)));
            let run = run.splice(indexes, rest);
            self.replace(position, run);
        }
        removed
    }

    /// Removes `span` from all runs at once, so that no older value becomes visible.
    pub fn remove_everywhere(&mut self, span: &Span) {
        for position in self.runs.keys().copied().collect::<Vec<_>>() {
            self.remove(position, span);
        }
    }

    fn replace(&mut self, position: Position, run: Option<Run>) {
        match run {
            Some(run) => self.runs.insert(position, run),
            None => self.runs.remove(&position),
        };
    }
}
