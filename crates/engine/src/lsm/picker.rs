//! Chooses compactions, and the levels of new SSTs. These are pure functions of a [`Version`].
//!
//! The levels are sized from the bottom up: each may hold a tenth of the next one. Level 0 is merged into the *base
//! level*, the highest one whose target is worth a merge. About nine tenths of the data are therefore in the bottom level,
//! which limits the space that overwritten values take.
//!
//! That shape rewrites each byte about ten times. During a write burst, level 0 therefore grows instead: its runs are merged
//! with others of their size (tiering), and go to a deep level in one pass when they are large or the burst ends.
//!
//! All sizes include the values that an SST refers to in blob files, so the tree has the same shape with and without those.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::job::{Job, Kind};
use super::run::{Extent, Run};
use super::sst::{Codec, Sst};
use super::version::{BOTTOM, Family, Position, Version};
use crate::span::Span;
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
/// See [`Picker::level0_bytes_max`].
const LEVEL0_MEMTABLES_MAX: u64 = 256;
const LEVEL0_BYTES_MAX: u64 = 8 << 30;
/// The debt is normal up to this many memtables, plus what a write burst may leave.
const DEBT_MEMTABLES: u64 = 512;
/// A piece of a job reads about this many SSTs.
const PIECE_TABLES: u64 = 8;
/// A job for a deeper level is chosen among this many of its extents.
const CANDIDATES: usize = 64;
/// The ratio between the sizes of adjacent levels.
const LEVEL_RATIO: u64 = 10;
/// A range is compacted to the bottom when one in this many of its entries is a tombstone, or of its bytes is deleted.
const TOMBSTONE_RATIO: u64 = 10;
/// Data that compresses takes about this many times as much space with LZ4 as with zstd.
const ZSTD_GAIN: u64 = 2;
/// The largest SST for small column families, and for any.
const TABLE_BYTES_SMALL: u64 = 32 << 20;
const TABLE_BYTES_MAX: u64 = 64 << 20;
/// Beyond this many SSTs in a column family, new ones get larger. That keeps the manifest small.
const TABLES_PER_FAMILY: u64 = 1024;

/// An extent with its column family and its run.
pub type Located<'a> = (Cf, Position, &'a Extent);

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

    /// A burst ends at this size of level 0 in a store of any size, and no job takes more from there.
    pub fn level0_bytes_max(self) -> u64 {
        LEVEL0_BYTES_MAX.min(LEVEL0_MEMTABLES_MAX * self.memtable_bytes)
    }

    pub fn piece_bytes(self, family: &Family) -> u64 {
        PIECE_TABLES * self.table_bytes(family)
    }

    /// Adds SSTs that are newer than all existing ones. `is_reserved` reports where a compaction's output could overlap them.
    pub fn place(self, family: &mut Family, ssts: &[Arc<Sst>], is_reserved: impl Fn(&Span) -> bool) {
        let level0 = family.new_level0_position();
        // A run must not miss the bottom level because it was compressed for it.
        let weight = |sst: &Sst| if sst.is_shrunk_by(Codec::Adaptive) { ZSTD_GAIN } else { 1 };
        let run_bytes = ssts.iter().map(|sst| weight(sst) * sst.bytes).sum();
        for sst in ssts {
            let extent = Extent::whole(sst.clone());
            let level = self
                .direct_level(family, &extent, run_bytes)
                .filter(|_| !is_reserved(&extent.span));
            family.insert(level.map_or(level0, Position::of_level), [extent]);
            family.generation += 1;
        }
    }

    /// Predicts whether [`Picker::place`] will choose the bottom level for `span` of a run with uncompressed `pair_bytes`.
    pub fn may_reach_bottom(self, family: &Family, span: &Span, pair_bytes: u64) -> bool {
        !self.is_small(family, pair_bytes) && family.overlapping(span).next().is_none()
    }

    /// Returns the deepest level below level 0 that can take a new SST without a merge. Sequential loads and Raft
    /// snapshots are therefore written only once.
    ///
    /// `run_bytes` includes the SSTs that were written with it. In level 0, the short last files of several runs would cause a
    /// merge of everything between them.
    fn direct_level(self, family: &Family, extent: &Extent, run_bytes: u64) -> Option<u8> {
        if self.is_small(family, run_bytes) {
            return None;
        }
        match family.runs().find(|(_, run)| run.overlaps(&extent.span)) {
            None => Some(BOTTOM),
            Some((position, _)) => (position.level > self.base_level(family)).then(|| position.level - 1),
        }
    }

    /// Returns the bytes by which the levels exceed their targets. Level 0 counts in full once it needs a compaction.
    pub fn backlog(self, family: &Family) -> u64 {
        let excess = |level| match family.run(Position::of_level(level)) {
            Some(run) if level >= self.base_level(family) => run.bytes.saturating_sub(target_bytes(family, level)),
            Some(run) => run.bytes,
            None => 0,
        };
        (1..BOTTOM).map(excess).sum::<u64>() + self.due_level0_bytes(family)
    }

    /// Estimates the bytes that compactions must read until every level is within its target.
    pub fn debt(self, version: &Version) -> Backlog {
        let of_family = |family: &Family| {
            let (mut incoming, mut debt) = (self.due_level0_bytes(family), 0);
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
        // The data of a burst passes through up to four levels, and meets ten times as much in each.
        let burst_debt = self.level0_bytes_max() * 4 * (LEVEL_RATIO + 1);
        let normal = DEBT_MEMTABLES * self.memtable_bytes + burst_debt.min(2 * stored);
        Backlog {
            current: Cf::ALL.into_iter().map(|cf| of_family(&version[cf])).sum(),
            normal,
            limit: 2 * normal,
        }
    }

    /// Merges the newest of the adjacent level 0 `runs` that have a similar size, if there are enough.
    pub fn tier(self, cf: Cf, family: &Family, runs: &[(Position, &Run)], free_bytes: u64) -> Option<Job> {
        // Writes are slowed down while level 0 has too many runs, which costs more than smaller merges do.
        let runs_min = if family.level0().count() < LEVEL0_RUNS_MAX {
            TIER_RUNS
        } else {
            LEVEL0_RUNS
        };
        let mut tiers = (0..runs.len()).map(|first| {
            let is_similar = |(_, run): &&(Position, &Run)| run.bytes <= TIER_SPREAD * runs[first].1.bytes;
            &runs[first..][..runs[first..].iter().take_while(is_similar).count()]
        });
        let bytes_max = self.level0_bytes_max().min(free_bytes / 4);
        let tier = tiers.find(|tier| tier.len() >= runs_min && bytes_of(tier) <= bytes_max)?;
        Some(Job {
            cf,
            kind: Kind::Merge,
            inputs: tier.iter().map(|(position, run)| (*position, run.span())).collect(),
            target: tier.last()?.0,
        })
    }

    /// Returns true if a write burst may add more runs to level 0 before it is compacted.
    pub fn may_grow_level0(self, family: &Family, free_bytes: u64) -> bool {
        let (bytes, deeper) = (family.level0_bytes(), family.bytes() - family.level0_bytes());
        let bytes_max = (BURST_MEMTABLES * self.memtable_bytes).clamp(deeper / 3, 4 * deeper);
        let bytes_max = bytes_max.min(self.level0_bytes_max());
        family.level0().count() < LEVEL0_RUNS_MAX && bytes < bytes_max.min(free_bytes / 8)
    }

    /// Compacts the range of an SST whose tombstones delete a large share of the data under it.
    pub fn dense_tombstones(self, version: &Version, extents: &[Located<'_>]) -> Option<Job> {
        // Deeper tombstones first: removing them shrinks the data that the upper ones are compared with.
        let (cf, position, extent) = extents.iter().copied().find(|(cf, position, extent)| {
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
    pub fn deleted_bytes(self, version: &Version, extents: &[Located<'_>]) -> Option<Job> {
        let (cf, _, extent) = extents.iter().copied().find(|(cf, _, extent)| {
            let deleted = extent.scale(extent.sst.deleted_bytes.load(Ordering::Relaxed));
            let affected = version[*cf]
                .overlapping(&extent.span)
                .map(|other| other.narrow(&extent.span).bytes);
            deleted > 0 && deleted * TOMBSTONE_RATIO >= affected.sum()
        })?;
        self.range(version, cf, &extent.span)
    }

    /// Rewrites an SST of which only a part is in use, whose metadata is corrupt, whose format is outdated, or whose values
    /// must leave their blob files.
    pub fn narrowed_extent(self, version: &Version, extents: &[Located<'_>]) -> Option<Job> {
        let (cf, target, extent) = extents.iter().copied().find(|(.., extent)| {
            let sst = &extent.sst;
            !extent.is_whole() || sst.needs_rewrite() || sst.is_outdated.load(Ordering::Relaxed) || sst.blobs.needs_rewrite()
        })?;
        self.rewrite(cf, &version[cf], target, extent)
    }

    /// As [`Picker::narrowed_extent`], without the SSTs that have almost only tombstones.
    pub fn narrowed_data(self, version: &Version, extents: &[Located<'_>]) -> Option<Job> {
        let has_data = |(.., extent): &Located<'_>| extent.sst.tombstones * 10 < extent.sst.entries * 9;
        self.narrowed_extent(version, &Vec::from_iter(extents.iter().copied().filter(has_data)))
    }

    /// Returns jobs that each rewrite an SST of which a blob file is being reclaimed. The oldest runs come first.
    pub fn blob_garbage(self, cf: Cf, family: &Family) -> impl Iterator<Item = Job> {
        let runs = family.runs().rev();
        let extents = runs.flat_map(|(position, run)| run.extents().map(move |extent| (position, extent)));
        let due = extents.filter(|(_, extent)| extent.sst.blobs.has_reclaimed_file());
        due.filter_map(move |(position, extent)| self.rewrite(cf, family, position, extent))
    }

    fn rewrite(self, cf: Cf, family: &Family, target: Position, extent: &Extent) -> Option<Job> {
        let span = self.target_input(family, target, &extent.span)?;
        Some(Job {
            cf,
            kind: Kind::Reclaim,
            inputs: vec![(target, span)],
            target,
        })
    }

    /// Compacts `span` of all runs into the bottom level.
    pub fn range(self, version: &Version, cf: Cf, span: &Span) -> Option<Job> {
        let (newest, _) = version[cf].runs().find(|(_, run)| run.overlaps(span))?;
        self.to_bottom(cf, &version[cf], newest, span)
    }

    fn to_bottom(self, cf: Cf, family: &Family, newest: Position, span: &Span) -> Option<Job> {
        let target = Position::of_level(BOTTOM);
        let upper = family.runs_from(newest).filter(|(position, _)| *position != target);
        let inputs = upper.filter_map(|(position, run)| Some((position, run.trim(span)?)));
        let mut inputs: Vec<_> = inputs.collect();
        inputs.extend(self.target_input(family, target, span).map(|span| (target, span)));
        (!inputs.is_empty()).then_some(Job {
            cf,
            kind: Kind::Reclaim,
            inputs,
            target,
        })
    }

    /// Compacts `runs`, which are the oldest of level 0.
    pub fn level0(self, cf: Cf, family: &Family, runs: &[(Position, &Run)], free_bytes: u64) -> Option<Job> {
        // An input file is deleted only when the job has passed it, so each run needs free space. Take the oldest that fit.
        let (mut inputs, mut bytes, mut required_bytes) = (Vec::new(), 0, 0);
        for (position, run) in runs.iter().copied().rev() {
            required_bytes += run.bytes.min(2 * self.table_bytes(family));
            if !inputs.is_empty() && (required_bytes > free_bytes / 8 || bytes >= self.level0_bytes_max()) {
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

    /// Returns jobs that each merge one extent into the next level. Those that overlap the least data there, relative to their
    /// own size, come first. `turn` selects the part of a large level that is considered.
    pub fn next_level(self, cf: Cf, family: &Family, level: u8, turn: u64) -> Vec<Job> {
        let (source, target) = (Position::of_level(level), Position::of_level(level + 1));
        let Some(run) = family.run(source) else { return Vec::new() };
        let first = (turn % run.count().div_ceil(CANDIDATES) as u64) as usize * CANDIDATES;
        let end = run.count().min(first + CANDIDATES);
        let mut extents: Vec<_> = run.slice(end.saturating_sub(CANDIDATES)..end).collect();
        extents.sort_by_cached_key(|extent| overlap_bytes(family.run(target), &extent.span) * 1024 / extent.bytes.max(1));
        let job = |extent: &Extent| {
            let mut inputs = vec![(source, extent.span.clone())];
            inputs.extend(self.target_input(family, target, &extent.span).map(|span| (target, span)));
            let kind = if inputs.len() == 1 { Kind::Move } else { Kind::Merge };
            Job {
                cf,
                kind,
                inputs,
                target,
            }
        };
        extents.into_iter().map(job).collect()
    }

    /// The part of the target run that a job over `span` rewrites. It includes small neighbors, so that they do not pile up.
    fn target_input(self, family: &Family, target: Position, span: &Span) -> Option<Span> {
        let run = family.run(target)?;
        let mut indexes = run.locate(span);
        let is_small = |index: usize| run.get(index).is_some_and(|extent| self.is_small(family, extent.bytes));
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

    /// The level 0 `runs` need a compaction if their score is at least 1.
    pub fn level0_score(self, runs: &[(Position, &Run)]) -> f64 {
        // A burst can leave a few large runs. A single flush holds at most three memtables.
        let memtables = bytes_of(runs) / self.memtable_bytes;
        let by_count = runs.len().max(LEVEL0_RUNS.min(memtables as usize)) as f64 / LEVEL0_RUNS as f64;
        // Level 0 must not starve while merges within it keep the count low.
        by_count.max(2.0 * bytes_of(runs) as f64 / self.level0_bytes_max() as f64)
    }

    /// The same for a deeper level that holds `bytes`.
    pub fn level_score(self, family: &Family, level: u8, bytes: u64) -> f64 {
        if level < self.base_level(family) {
            // The column family has shrunk, and no longer needs this level.
            (bytes as f64 / self.base_bytes_min() as f64).max(1.0)
        } else {
            bytes as f64 / target_bytes(family, level) as f64
        }
    }

    fn due_level0_bytes(self, family: &Family) -> u64 {
        let runs: Vec<_> = family.level0().collect();
        if self.level0_score(&runs) >= 1.0 { bytes_of(&runs) } else { 0 }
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
pub fn above_corruption(version: &Version) -> impl Iterator<Item = Job> {
    let spans = Cf::ALL
        .into_iter()
        .flat_map(|cf| version[cf].corrupt_spans().into_iter().map(move |span| (cf, span)));
    spans.filter_map(|(cf, span)| {
        let is_intact = |extent: &Extent| extent.corrupt_spans().all(|corrupt| !corrupt.overlaps(&span));
        let runs = version[cf].level0().filter(|(_, run)| run.overlaps(&span));
        let mut runs: Vec<_> = runs.take_while(|(_, run)| run.overlapping(&span).all(is_intact)).collect();
        if runs.len() < LEVEL0_RUNS {
            runs = vec![
                runs.into_iter()
                    .find(|(_, run)| !run.overlapping(&span).all(Extent::is_whole))?,
            ];
        }
        Some(Job {
            cf,
            kind: Kind::Reclaim,
            inputs: runs.iter().map(|(position, _)| (*position, span.clone())).collect(),
            target: runs.last()?.0,
        })
    })
}

/// Returns the first range from the key `from` on in which an SST above the bottom level may have tombstones.
pub fn next_tombstones(family: &Family, from: &[u8]) -> Option<Span> {
    let rest = Span::new(from, b"");
    let upper = family.runs().filter(|(position, _)| position.level < BOTTOM);
    let firsts = upper.filter_map(|(_, run)| run.overlapping(&rest).find(|extent| extent.sst.tombstones > 0));
    let spans = firsts.map(|extent| extent.span.intersection(&rest));
    spans.min_by(|a, b| a.start.cmp(&b.start))
}

fn bytes_of(runs: &[(Position, &Run)]) -> u64 {
    runs.iter().map(|(_, run)| run.bytes).sum()
}

fn target_bytes(family: &Family, level: u8) -> u64 {
    let bottom = family.run(Position::of_level(BOTTOM)).map_or(0, |run| run.bytes);
    bottom / LEVEL_RATIO.pow((BOTTOM - level).into())
}

fn overlap_bytes(run: Option<&Run>, span: &Span) -> u64 {
    run.map_or(0, |run| run.overlapping(span).map(|extent| extent.bytes).sum())
}
