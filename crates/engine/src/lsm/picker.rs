//! Chooses compactions, and the levels of new SSTs. These are pure functions of a [`Version`].
//!
//! The levels are sized from the bottom up: each may hold a tenth of the next one. Level 0 is merged into the *base
//! level*, the highest one whose target is worth a merge. About nine tenths of the data are therefore in the bottom level,
//! which limits the space that overwritten values take.
//!
//! That shape rewrites each byte about ten times. During a write burst, level 0 therefore grows instead: its runs are merged
//! with others of their size (tiering), and go to a deep level in one pass when they are large or the burst ends.

use std::sync::atomic::Ordering;

use super::span::Span;
use super::version::{BOTTOM, Extent, Family, Position, Run, Version};
use crate::{Backlog, Cf};

/// The number of level 0 runs at which they are compacted.
const LEVEL0_RUNS: usize = 4;
/// The same during a write burst.
pub const LEVEL0_RUNS_MAX: usize = 20;
/// Tiering merges this many adjacent runs, if none is more than `TIER_SPREAD` times as large as the newest.
const TIER_RUNS: usize = 8;
const TIER_SPREAD: u64 = 4;
/// During a write burst level 0 may hold this many memtables, or a third of the deeper levels if that is more.
const BURST_MEMTABLES: u64 = 64;
/// The debt is normal up to this many memtables, plus what a write burst may leave.
const DEBT_MEMTABLES: u64 = 512;
/// The ratio between the sizes of adjacent levels.
const LEVEL_RATIO: u64 = 10;
/// A range is compacted to the bottom when one in this many of its entries is a tombstone, or of its bytes is deleted.
const TOMBSTONE_RATIO: u64 = 10;
/// The largest SST for small column families, and for any.
const TABLE_BYTES_SMALL: u64 = 32 << 20;
const TABLE_BYTES_MAX: u64 = 64 << 20;
/// Beyond this many SSTs in a column family, new ones get larger. That keeps the manifest small.
const TABLES_PER_FAMILY: u64 = 1024;

/// A compaction: it merges the given span of each input run into the target run.
#[derive(Debug)]
pub struct Job {
    pub cf: Cf,
    pub kind: Kind,
    /// Newest first. Includes the target, if that overlaps the other inputs.
    pub inputs: Vec<(Position, Span)>,
    pub target: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A level is too large.
    Merge,
    /// A level is too large, and the input overlaps nothing in the next one. Only the manifest changes.
    Move,
    /// Merges new level 0 runs between two steps of another job.
    Interim,
    /// Frees the space of deleted data. It yields when level 0 needs a compaction.
    Reclaim,
}

impl Job {
    /// Panics unless the job keeps the order of writes: the merge prefers earlier inputs, and data only moves to older runs.
    pub fn assert_invariants(&self) {
        let positions = || self.inputs.iter().map(|(position, _)| *position);
        assert!(
            positions().is_sorted_by(|a, b| a < b),
            "the inputs must be distinct runs, newest first"
        );
        assert!(
            positions().all(|position| position <= self.target),
            "the target must not be newer than an input"
        );
    }

    /// The range in which the job reads and writes.
    pub fn span(&self) -> Span {
        let spans = self.inputs.iter().map(|(_, span)| span.clone());
        spans.reduce(|a, b| a.hull(&b)).expect("a job has inputs")
    }
}

/// All sizes derive from that of the memtables.
#[derive(Clone, Copy)]
pub struct Picker {
    pub memtable_bytes: u64,
}

impl Picker {
    /// Small SSTs keep compactions short, their temporary space low, and size estimates accurate.
    pub fn table_bytes(self, family: &Family) -> u64 {
        let scaled = TABLE_BYTES_MAX.min(family.bytes() / TABLES_PER_FAMILY);
        TABLE_BYTES_SMALL.min(self.memtable_bytes / 2).max(scaled)
    }

    /// Returns the deepest level below level 0 that can take a new SST without a merge. Sequential loads and Raft
    /// snapshots are therefore written only once.
    ///
    /// `run_bytes` includes the SSTs that were written with it. In level 0, the short last files of several runs would cause a
    /// merge of everything between them.
    pub fn direct_level(self, family: &Family, extent: &Extent, run_bytes: u64) -> Option<u8> {
        if self.is_small(family, run_bytes) {
            return None;
        }
        match family.runs().find(|(_, run)| !run.overlapping(&extent.span).is_empty()) {
            None => Some(BOTTOM),
            Some((position, _)) => (position.level > self.base_level(family)).then(|| position.level - 1),
        }
    }

    /// Compacts the level that exceeds its target most, in any column family. `free_bytes` is the free disk space.
    /// `bursts` marks the column families that are in a write burst.
    pub fn oversized_level(self, version: &Version, free_bytes: u64, bursts: [bool; Cf::ALL.len()]) -> Option<Job> {
        let is_tiered = |cf: &Cf| bursts[*cf as usize] && self.may_grow_level0(&version[*cf], free_bytes);
        if let Some(job) = Cf::ALL.into_iter().filter(is_tiered).find_map(|cf| tier(cf, &version[cf])) {
            return Some(job);
        }
        let scores = Cf::ALL
            .into_iter()
            .flat_map(|cf| (u8::from(is_tiered(&cf))..BOTTOM).map(move |level| (self.score(&version[cf], level), cf, level)));
        let (_, cf, level) = scores
            .filter(|(score, ..)| *score >= 1.0)
            .max_by(|a, b| a.0.total_cmp(&b.0))?;
        match level {
            0 => self.level0(cf, &version[cf], free_bytes),
            _ => self.next_level(cf, &version[cf], level),
        }
    }

    /// Returns the bytes by which the levels exceed their targets. Level 0 counts in full once it needs a compaction.
    pub fn backlog(self, family: &Family) -> u64 {
        let excess = |level| match family.run(Position::of_level(level)) {
            Some(run) if level >= self.base_level(family) => run.bytes.saturating_sub(target_bytes(family, level)),
            Some(run) => run.bytes,
            None => 0,
        };
        let is_level0_due = self.score(family, 0) >= 1.0;
        (1..BOTTOM).map(excess).sum::<u64>() + if is_level0_due { family.level0_bytes() } else { 0 }
    }

    /// Estimates the bytes that compactions must read until every level is within its target.
    pub fn debt(self, version: &Version) -> Backlog {
        let of_family = |family: &Family| {
            let is_level0_due = self.score(family, 0) >= 1.0;
            let (mut incoming, mut debt) = (if is_level0_due { family.level0_bytes() } else { 0 }, 0);
            // The bytes of the level above, of which `incoming` is a part.
            let mut above = incoming;
            for level in self.base_level(family)..=BOTTOM {
                let bytes = family.run(Position::of_level(level)).map_or(0, |run| run.bytes);
                debt += incoming + (bytes as f64 * incoming as f64 / above.max(1) as f64) as u64;
                above = bytes + incoming;
                incoming = above.saturating_sub(target_bytes(family, level));
            }
            debt
        };
        let stored: u64 = Cf::ALL.into_iter().map(|cf| version[cf].bytes()).sum();
        let normal = DEBT_MEMTABLES * self.memtable_bytes + 2 * stored;
        Backlog {
            current: Cf::ALL.into_iter().map(|cf| of_family(&version[cf])).sum(),
            normal,
            limit: 2 * normal,
        }
    }

    /// Merges recently flushed runs with each other, if there are many. They are newer than all inputs of `suspended`.
    pub fn interim(self, cf: Cf, family: &Family, suspended: &Job, free_bytes: u64) -> Option<Job> {
        let is_new = |(position, run): &(Position, &Run)| {
            (cf != suspended.cf || *position < suspended.inputs[0].0) && run.bytes <= TIER_SPREAD * self.memtable_bytes
        };
        let runs: Vec<_> = family.level0().take_while(is_new).collect();
        let bytes: u64 = runs.iter().map(|(_, run)| run.bytes).sum();
        (runs.len() >= TIER_RUNS && bytes <= free_bytes / 4).then(|| within_level0(cf, Kind::Interim, &runs))
    }

    fn may_grow_level0(self, family: &Family, free_bytes: u64) -> bool {
        let (bytes, deeper) = (family.level0_bytes(), family.bytes() - family.level0_bytes());
        let bytes_max = (BURST_MEMTABLES * self.memtable_bytes).clamp(deeper / 3, 4 * deeper);
        family.level0().count() < LEVEL0_RUNS_MAX && bytes < bytes_max.min(free_bytes / 8)
    }

    /// Compacts the range of an SST whose tombstones delete a large share of the data under it.
    pub fn dense_tombstones(self, version: &Version) -> Option<Job> {
        // Deeper tombstones first: removing them shrinks the data that the upper ones are compared with.
        let (cf, position, extent) = extents(version).find(|(cf, position, extent)| {
            let tombstones = extent.scale(extent.sst.tombstones);
            let affected = version[*cf]
                .runs_from(*position)
                .flat_map(|(_, run)| run.overlapping(&extent.span));
            let entries = affected.map(|extent| extent.scale(extent.sst.entries));
            tombstones > 0 && tombstones * TOMBSTONE_RATIO >= entries.sum()
        })?;
        self.to_bottom(cf, &version[cf], position, &extent.span)
    }

    /// Compacts the range of an SST in which a few tombstones have deleted many bytes.
    pub fn deleted_bytes(self, version: &Version) -> Option<Job> {
        let (cf, _, extent) = extents(version).find(|(cf, _, extent)| {
            let deleted = extent.scale(extent.sst.deleted_bytes.load(Ordering::Relaxed));
            let affected = version[*cf]
                .overlapping(&extent.span)
                .map(|other| other.narrow(&extent.span).bytes);
            deleted > 0 && deleted * TOMBSTONE_RATIO >= affected.sum()
        })?;
        self.range(version, cf, &extent.span)
    }

    /// Rewrites an SST of which only a part is in use, or whose metadata is corrupt.
    pub fn narrowed_extent(self, version: &Version) -> Option<Job> {
        let (cf, target, extent) = extents(version).find(|(.., extent)| !extent.is_whole() || extent.sst.needs_rewrite())?;
        let span = self.target_input(&version[cf], target, &extent.span)?;
        Some(Job {
            cf,
            kind: Kind::Reclaim,
            inputs: vec![(target, span)],
            target,
        })
    }

    /// Compacts `span` of all runs into the bottom level.
    pub fn range(self, version: &Version, cf: Cf, span: &Span) -> Option<Job> {
        let (newest, _) = version[cf].runs().find(|(_, run)| !run.overlapping(span).is_empty())?;
        self.to_bottom(cf, &version[cf], newest, span)
    }

    fn to_bottom(self, cf: Cf, family: &Family, newest: Position, span: &Span) -> Option<Job> {
        let target = Position::of_level(BOTTOM);
        let upper = family.runs_from(newest).filter(|(position, _)| *position != target);
        let inputs = upper.filter_map(|(position, run)| Some((position, run.span_of(run.locate(span))?.intersection(span))));
        let mut inputs: Vec<_> = inputs.collect();
        inputs.extend(self.target_input(family, target, span).map(|span| (target, span)));
        (!inputs.is_empty()).then_some(Job {
            cf,
            kind: Kind::Reclaim,
            inputs,
            target,
        })
    }

    fn level0(self, cf: Cf, family: &Family, free_bytes: u64) -> Option<Job> {
        // An input file is deleted only when the job has passed it, so each run needs free space. Take the oldest that fit.
        let (mut inputs, mut bytes, mut required_bytes) = (Vec::new(), 0, 0);
        for (position, run) in family.level0().rev() {
            required_bytes += run.bytes.min(2 * self.table_bytes(family));
            if !inputs.is_empty() && required_bytes > free_bytes / 8 {
                break;
            }
            bytes += run.bytes;
            inputs.insert(0, (position, run.span()));
        }
        let highest = family.runs().map(|(position, _)| position.level).find(|level| *level > 0);
        let base = Position::of_level(self.base_level(family).min(highest.unwrap_or(BOTTOM)));
        let mut job = Job {
            cf,
            kind: Kind::Merge,
            target: inputs.last()?.0,
            inputs,
        };
        // Small runs are merged with each other first, instead of rewriting the base level for little data.
        let is_tiny = bytes < 2 * self.memtable_bytes && bytes * LEVEL_RATIO < overlap_bytes(family.run(base), &job.span());
        if is_tiny && job.inputs.len() > 1 {
            return Some(job);
        }
        // Pass through the levels that the new data alone would overfill.
        for level in base.level..=BOTTOM {
            job.target = Position::of_level(level);
            let span = self.target_input(family, job.target, &job.span());
            job.inputs.extend(span.map(|span| (job.target, span)));
            if bytes < target_bytes(family, level) {
                break;
            }
        }
        Some(job)
    }

    /// Takes the extent that overlaps the least data of the next level, relative to its own size.
    fn next_level(self, cf: Cf, family: &Family, level: u8) -> Option<Job> {
        let (source, target) = (Position::of_level(level), Position::of_level(level + 1));
        let cost = |extent: &&Extent| overlap_bytes(family.run(target), &extent.span) * 1024 / extent.bytes.max(1);
        let extent = family.run(source)?.extents.iter().min_by_key(cost)?;
        let mut inputs = vec![(source, extent.span.clone())];
        inputs.extend(self.target_input(family, target, &extent.span).map(|span| (target, span)));
        let kind = if inputs.len() == 1 { Kind::Move } else { Kind::Merge };
        Some(Job {
            cf,
            kind,
            inputs,
            target,
        })
    }

    /// The part of the target run that a job over `span` rewrites. It includes small neighbors, so that they do not pile up.
    fn target_input(self, family: &Family, target: Position, span: &Span) -> Option<Span> {
        let run = family.run(target)?;
        let mut indexes = run.locate(span);
        let is_small = |index: usize| {
            run.extents
                .get(index)
                .is_some_and(|extent| self.is_small(family, extent.bytes))
        };
        if indexes.start > 0 && is_small(indexes.start - 1) {
            indexes.start -= 1;
        }
        if is_small(indexes.end) {
            indexes.end += 1;
        }
        run.span_of(indexes)
    }

    fn is_small(self, family: &Family, bytes: u64) -> bool {
        bytes < self.table_bytes(family).min(self.memtable_bytes) / 4
    }

    /// A level needs a compaction if its score is at least 1.
    fn score(self, family: &Family, level: u8) -> f64 {
        if level == 0 {
            // A burst can leave a few large runs. A single flush holds at most three memtables.
            let by_size = (family.level0_bytes() / self.memtable_bytes) as usize;
            return family.level0().count().max(by_size.min(LEVEL0_RUNS)) as f64 / LEVEL0_RUNS as f64;
        }
        match family.run(Position::of_level(level)) {
            None => 0.0,
            // The column family has shrunk, and no longer needs this level.
            Some(run) if level < self.base_level(family) => (run.bytes as f64 / self.base_bytes_min() as f64).max(1.0),
            Some(run) => run.bytes as f64 / target_bytes(family, level) as f64,
        }
    }

    fn base_level(self, family: &Family) -> u8 {
        let is_large_enough = |level: &u8| target_bytes(family, *level) >= self.base_bytes_min();
        (1..BOTTOM).find(is_large_enough).unwrap_or(BOTTOM)
    }

    fn base_bytes_min(self) -> u64 {
        2 * self.memtable_bytes
    }
}

/// Merges the level 0 runs that were written to a corrupt range after the corrupt SST.
///
/// All other jobs skip such a range, because moving data past the corrupt SST would reorder writes. Without this job, each
/// flush would leave a remainder there that keeps its whole file on disk.
pub fn above_corruption(version: &Version) -> Option<Job> {
    let mut spans = Cf::ALL
        .into_iter()
        .flat_map(|cf| version[cf].corrupt_spans().into_iter().map(move |span| (cf, span)));
    spans.find_map(|(cf, span)| {
        let is_intact = |extent: &Extent| extent.corrupt_spans().all(|corrupt| !corrupt.overlaps(&span));
        let runs = version[cf].level0().map(|(position, run)| (position, run.overlapping(&span)));
        let mut runs: Vec<_> = runs
            .filter(|(_, extents)| !extents.is_empty())
            .take_while(|(_, extents)| extents.iter().all(is_intact))
            .collect();
        if runs.len() < LEVEL0_RUNS {
            runs = vec![runs.into_iter().find(|(_, extents)| !extents.iter().all(Extent::is_whole))?];
        }
        Some(Job {
            cf,
            kind: Kind::Reclaim,
            inputs: runs.iter().map(|(position, _)| (*position, span.clone())).collect(),
            target: runs.last()?.0,
        })
    })
}

/// Merges the newest level 0 runs of similar size.
fn tier(cf: Cf, family: &Family) -> Option<Job> {
    let runs: Vec<_> = family.level0().collect();
    let mut tiers = (0..runs.len()).map(|first| {
        let is_similar = |(_, run): &&(Position, &Run)| run.bytes <= TIER_SPREAD * runs[first].1.bytes;
        &runs[first..][..runs[first..].iter().take_while(is_similar).count()]
    });
    Some(within_level0(cf, Kind::Merge, tiers.find(|tier| tier.len() >= TIER_RUNS)?))
}

/// Merges adjacent runs into the oldest of them.
fn within_level0(cf: Cf, kind: Kind, runs: &[(Position, &Run)]) -> Job {
    Job {
        cf,
        kind,
        inputs: runs.iter().map(|(position, run)| (*position, run.span())).collect(),
        target: runs[runs.len() - 1].0,
    }
}

fn target_bytes(family: &Family, level: u8) -> u64 {
    let bottom = family.run(Position::of_level(BOTTOM)).map_or(0, |run| run.bytes);
    bottom / LEVEL_RATIO.pow((BOTTOM - level).into())
}

fn overlap_bytes(run: Option<&Run>, span: &Span) -> u64 {
    run.map_or(0, |run| run.overlapping(span).iter().map(|extent| extent.bytes).sum())
}

/// All extents, from the oldest run of each column family to the newest.
fn extents(version: &Version) -> impl Iterator<Item = (Cf, Position, &Extent)> {
    Cf::ALL.into_iter().flat_map(move |cf| {
        let runs = version[cf].runs().rev();
        runs.flat_map(move |(position, run)| run.extents.iter().map(move |extent| (cf, position, extent)))
    })
}
