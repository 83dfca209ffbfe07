//! Decides which piece of which compaction starts next. This is a pure state machine: it has no threads, clock or files.
//!
//! A [`Job`] is *pending* until its last piece has started. Pending jobs and running pieces reserve their part of the tree, and
//! no job starts that [conflicts](Job::conflicts_with) with a reservation. The inputs of a job can therefore only shrink, by a
//! range deletion, and each piece can take them from the version that is current when it starts.
//!
//! A free thread takes the first of these that exists:
//!
//! 1. A merge of new level 0 runs with each other, during a write burst or while other jobs are in progress.
//! 2. The next piece of the newest pending job.
//! 3. A job that reclaims [overdue garbage](super::blobs) in blob files.
//! 4. A job for the level that exceeds its target most. If that must wait for a reservation, less urgent jobs leave its part of
//!    the tree alone, so that they cannot starve it.
//! 5. A job that frees space, in a column family that has no other jobs.
//!
//! While the store is short of space, the jobs that free some come first, unless level 0 is crowded. They then include a sweep that
//! compacts every tombstone into the bottom level.

#[cfg(test)]
mod tests;

use bytes::Bytes;

use super::job::{Job, Kind};
use super::picker::{self, LEVEL0_RUNS_MAX, Located, Picker};
use super::run::Run;
use super::version::{BOTTOM, Position, Version};
use crate::Cf;
use crate::span::Span;

/// One search for deleted data examines this many extents. The next search continues after them.
const SEARCH_EXTENTS: usize = 1024;

/// The kinds of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pick {
    /// The only kind that is picked from a version with its corrupt ranges.
    AboveCorruption,
    OversizedLevel,
    NarrowedExtent,
    /// As `NarrowedExtent`, but not for the files of tombstones, which each piece of the sweep narrows again.
    NarrowedData,
    DenseTombstones,
    DeletedBytes,
    /// Only for a store that is short of space. It can rewrite a whole column family for a few scattered tombstones.
    AnyTombstones,
}

impl Pick {
    /// The most urgent first.
    pub const ALL: [Pick; 5] = [
        Pick::AboveCorruption,
        Pick::OversizedLevel,
        Pick::NarrowedExtent,
        Pick::DenseTombstones,
        Pick::DeletedBytes,
    ];

    /// The same for a store that is short of space. Merges of levels would only move its tombstones around.
    pub fn when_short(version: &Version) -> [Pick; 6] {
        let mut picks = [
            Pick::AboveCorruption,
            Pick::NarrowedData,
            Pick::DenseTombstones,
            Pick::DeletedBytes,
            Pick::AnyTombstones,
            Pick::OversizedLevel,
        ];
        if version.level0_runs_max() >= LEVEL0_RUNS_MAX {
            picks[1..].rotate_right(1);
        }
        picks
    }
}

/// What the choice depends on, in addition to the version.
#[derive(Clone, Copy)]
pub struct Conditions {
    pub free_bytes: u64,
    /// Marks the column families that are in a write burst.
    pub bursts: [bool; Cf::ALL.len()],
}

/// A piece that has started. Pass it to [`Schedule::finish`] in the end.
#[derive(Clone, Debug)]
pub struct Piece {
    pub id: u64,
    pub job: Job,
}

/// The next step of a manual compaction.
pub enum Turn {
    Done,
    /// Run this piece. The compaction continues at the key, if there is one.
    Own(Piece, Option<Bytes>),
    /// Run this piece of a pending job that is in the way.
    Help(Piece),
    /// A running piece is in the way.
    Wait,
}

pub struct Schedule {
    picker: Picker,
    threads: usize,
    /// The newest is last.
    pending: Vec<Job>,
    running: Vec<Running>,
    started: u64,
    /// The manual compactions of each column family. No other job frees space there meanwhile.
    pub manual: [u32; Cf::ALL.len()],
    /// Those that wait for their turn. No job for an oversized level starts there meanwhile.
    pub waiting: [u32; Cf::ALL.len()],
    /// Marks the column families whose blob files are reclaimed before their levels are merged.
    pub has_overdue_garbage: [bool; Cf::ALL.len()],
    /// The corrupt ranges that the pending jobs skip.
    corrupt: [Vec<Span>; Cf::ALL.len()],
    /// Where the next search for deleted data starts, and how many extents were searched since the last change.
    search_from: usize,
    searched: usize,
    /// The key at which the sweep of each column family continues. New tombstones thus cannot keep it from the last keys.
    sweep_from: [Bytes; Cf::ALL.len()],
}

struct Running {
    piece: Piece,
    /// Ranges that were deleted since the piece started. Its inputs still contain them.
    deleted: Vec<Span>,
}

impl Schedule {
    pub fn new(picker: Picker, threads: usize) -> Schedule {
        Schedule {
            picker,
            threads,
            pending: Vec::new(),
            running: Vec::new(),
            started: 0,
            manual: Default::default(),
            waiting: Default::default(),
            has_overdue_garbage: Default::default(),
            corrupt: Default::default(),
            search_from: 0,
            searched: 0,
            sweep_from: Default::default(),
        }
    }

    /// The number of running pieces.
    pub fn running(&self) -> usize {
        self.running.len()
    }

    /// Returns true if another piece may start. Half of the threads stay idle while compactions keep up, because they take
    /// cores and disk bandwidth from requests.
    pub fn has_capacity(&self, version: &Version) -> bool {
        let is_behind = || version.level0_runs_max() >= LEVEL0_RUNS_MAX || self.picker.debt(version).severity() > 0.0;
        self.running.len() < self.threads.div_ceil(2) || (self.running.len() < self.threads && is_behind())
    }

    /// Returns true if the output of a job could overlap `span`.
    pub fn is_reserved(&self, cf: Cf, span: &Span) -> bool {
        self.jobs_at(cf, span).next().is_some()
    }

    /// Returns true if it could do so in the bottom level.
    pub fn is_bottom_reserved(&self, cf: Cf, span: &Span) -> bool {
        self.jobs_at(cf, span).any(|job| job.target.level == BOTTOM)
    }

    /// Starts the next piece of a kind, if there is one.
    pub fn start(&mut self, pick: Pick, version: &Version, conditions: Conditions) -> Option<Piece> {
        match pick {
            Pick::AboveCorruption => {
                // This job is not split: picking it again would start with the same first piece.
                let job = picker::above_corruption(version).find(|job| self.is_free(job))?;
                Some(self.start_piece(job))
            }
            Pick::OversizedLevel => self.start_oversized(version, conditions),
            Pick::NarrowedExtent => (self.continue_job(version, |job| job.kind == Kind::Reclaim))
                .or_else(|| self.start_reclaim(version, Picker::narrowed_extent)),
            Pick::NarrowedData => (self.continue_job(version, |job| job.kind == Kind::Reclaim))
                .or_else(|| self.start_reclaim(version, Picker::narrowed_data)),
            Pick::DenseTombstones => self.start_reclaim(version, Picker::dense_tombstones),
            Pick::DeletedBytes => self.start_reclaim(version, Picker::deleted_bytes).or_else(|| {
                self.advance_search(version);
                None
            }),
            Pick::AnyTombstones => {
                // The column families take turns.
                let families = Cf::ALL.into_iter().cycle().skip(self.started as usize % Cf::ALL.len());
                families.take(Cf::ALL.len()).find_map(|cf| self.start_sweep(version, cf))
            }
        }
    }

    /// Takes the next step of compacting `span` into the bottom level.
    pub fn start_manual(&mut self, version: &Version, cf: Cf, span: &Span) -> Turn {
        loop {
            let Some((Some(job), rest)) = self.picker.range(version, cf, span).map(|job| self.split(&job, version)) else {
                return Turn::Done;
            };
            if self.is_free(&job) {
                let next = rest.map(|_| job.span().end);
                return Turn::Own(self.start_piece(job), next);
            }
            if let Some(piece) = self.continue_job(version, |other| other.kind != Kind::Reclaim && other.conflicts_with(&job)) {
                return Turn::Help(piece);
            }
            // Otherwise the pending job had nothing left to do, and is gone now.
            if !self.is_free(&job) {
                return Turn::Wait;
            }
        }
    }

    /// Ends a piece. A failure also abandons the pending jobs of its column family.
    pub fn finish(&mut self, piece: &Piece, has_succeeded: bool) {
        self.running.retain(|running| running.piece.id != piece.id);
        self.pending.retain(|job| has_succeeded || job.cf != piece.job.cf);
        self.restart_search();
    }

    pub fn on_range_deleted(&mut self, cf: Cf, span: &Span) {
        for running in self.running.iter_mut().filter(|running| running.piece.job.cf == cf) {
            running.deleted.push(span.clone());
        }
    }

    /// The ranges that were deleted since `piece` started.
    pub fn deleted_during(&self, piece: &Piece) -> &[Span] {
        let running = self.running.iter().find(|running| running.piece.id == piece.id);
        &running.expect("the piece is running").deleted
    }

    /// Abandons the pending jobs if the corrupt ranges have changed. They were picked from a version without the previous ones.
    pub fn set_corrupt(&mut self, corrupt: &[Vec<Span>; Cf::ALL.len()]) {
        if self.corrupt != *corrupt {
            self.corrupt.clone_from(corrupt);
            self.pending.clear();
        }
    }

    /// Call this when any extent may have become worth a compaction.
    pub fn restart_search(&mut self) {
        self.searched = 0;
    }

    /// Returns true if the search for deleted data has not seen all extents since the last change.
    pub fn is_searching(&self, version: &Version) -> bool {
        self.searched < version.extent_count()
    }

    fn start_oversized(&mut self, version: &Version, conditions: Conditions) -> Option<Piece> {
        let (picker, Conditions { free_bytes, bursts }) = (self.picker, conditions);
        let is_tiered = |cf: Cf| bursts[cf as usize] && picker.may_grow_level0(&version[cf], free_bytes);
        let is_busy = self.reservations().next().is_some() || self.has_overdue_garbage.contains(&true);
        let tier = Cf::ALL.into_iter().filter(|cf| is_busy || is_tiered(*cf)).find_map(|cf| {
            let newest: Vec<_> = version[cf].level0().take_while(|run| !self.is_taken(cf, run)).collect();
            picker
                .tier(cf, &version[cf], &newest, free_bytes)
                .filter(|job| self.is_free(job))
        });
        if let Some(job) = tier {
            return self.start_job(job, version);
        }
        if let Some(piece) = self.continue_job(version, |job| job.kind != Kind::Reclaim) {
            return Some(piece);
        }
        if let Some(job) = self.overdue_garbage(version) {
            return self.start_job(job, version);
        }
        let families = Cf::ALL.into_iter().filter(|cf| self.waiting[*cf as usize] == 0);
        let levels = families.flat_map(|cf| (u8::from(is_tiered(cf))..BOTTOM).map(move |level| (cf, level)));
        let scores = levels.map(|(cf, level)| (self.score(version, cf, level), cf, level));
        let mut due: Vec<_> = scores.filter(|(score, ..)| *score >= 1.0).collect();
        due.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut blocked: Vec<Job> = Vec::new();
        let job = due.into_iter().rev().find_map(|(_, cf, level)| {
            let jobs = match level {
                0 => Vec::from_iter(picker.level0(cf, &version[cf], &self.oldest_level0(version, cf), free_bytes)),
                _ => picker.next_level(cf, &version[cf], level, self.started),
            };
            let is_free = |job: &&Job| self.is_free(job) && !blocked.iter().any(|other| other.conflicts_with(job));
            let free = jobs.iter().find(is_free).cloned();
            blocked.extend(jobs.into_iter().next());
            free
        })?;
        self.start_job(job, version)
    }

    fn overdue_garbage(&self, version: &Version) -> Option<Job> {
        let is_overdue = |cf: &Cf| self.has_overdue_garbage[*cf as usize] && self.manual[*cf as usize] == 0;
        let families = Cf::ALL.into_iter().filter(is_overdue);
        let mut jobs = families.flat_map(|cf| self.picker.blob_garbage(cf, &version[cf]));
        jobs.find(|job| self.is_free(job))
    }

    /// The score of a level without the data that jobs are already moving out of it.
    fn score(&self, version: &Version, cf: Cf, level: u8) -> f64 {
        if level == 0 {
            return self.picker.level0_score(&self.oldest_level0(version, cf));
        }
        let position = Position::of_level(level);
        let Some(run) = version[cf].run(position) else { return 0.0 };
        let jobs = self.reservations().filter(|job| job.cf == cf && job.target > position);
        let inputs = jobs.flat_map(|job| &job.inputs).filter(|(input, _)| *input == position);
        let leaving: u64 = inputs
            .flat_map(|(_, span)| run.overlapping(span))
            .map(|extent| extent.bytes)
            .sum();
        (self.picker).level_score(&version[cf], level, run.bytes.saturating_sub(leaving))
    }

    /// The level 0 runs that are older than all that jobs have taken. Newest first.
    fn oldest_level0<'a>(&self, version: &'a Version, cf: Cf) -> Vec<(Position, &'a Run)> {
        let mut runs: Vec<_> = version[cf].level0().rev().take_while(|run| !self.is_taken(cf, run)).collect();
        runs.reverse();
        runs
    }

    fn is_taken(&self, cf: Cf, (position, _): &(Position, &Run)) -> bool {
        self.reservations()
            .any(|job| job.cf == cf && (job.source()..=job.target).contains(position))
    }

    fn start_reclaim(&mut self, version: &Version, pick: fn(Picker, &Version, &[Located<'_>]) -> Option<Job>) -> Option<Piece> {
        let is_quiet = Cf::ALL.map(|cf| self.is_quiet(cf));
        let extents = version.extents_from(self.search_from).take(SEARCH_EXTENTS);
        let extents: Vec<_> = extents.filter(|(cf, ..)| is_quiet[*cf as usize]).collect();
        self.start_job(pick(self.picker, version, &extents)?, version)
    }

    /// Leaves no pending job, so that work which frees more for less comes first after each piece.
    fn start_sweep(&mut self, version: &Version, cf: Cf) -> Option<Piece> {
        if !self.is_quiet(cf) {
            return None;
        }
        let next_from = |from: &[u8]| picker::next_tombstones(&version[cf], from);
        let span = next_from(&self.sweep_from[cf as usize]).or_else(|| next_from(b""))?;
        let piece = self.split(&self.picker.range(version, cf, &span)?, version).0?;
        self.sweep_from[cf as usize] = piece.span().end.min(span.end);
        Some(self.start_piece(piece))
    }

    fn is_quiet(&self, cf: Cf) -> bool {
        self.manual[cf as usize] == 0 && self.reservations().all(|job| job.cf != cf)
    }

    fn advance_search(&mut self, version: &Version) {
        let rest = version.extent_count().saturating_sub(self.search_from);
        self.searched += rest.min(SEARCH_EXTENTS);
        self.search_from = if rest > SEARCH_EXTENTS {
            self.search_from + SEARCH_EXTENTS
        } else {
            0
        };
    }

    /// Pending jobs that only free space do not count. They are abandoned for any job that conflicts with them.
    fn reservations(&self) -> impl Iterator<Item = &Job> {
        let pending = self.pending.iter().filter(|job| job.kind != Kind::Reclaim);
        self.running.iter().map(|running| &running.piece.job).chain(pending)
    }

    fn jobs_at(&self, cf: Cf, span: &Span) -> impl Iterator<Item = &Job> {
        let jobs = self.running.iter().map(|running| &running.piece.job).chain(&self.pending);
        jobs.filter(move |job| job.cf == cf && job.span().overlaps(span))
    }

    fn is_free(&self, job: &Job) -> bool {
        !self.reservations().any(|other| other.conflicts_with(job))
    }

    fn start_job(&mut self, job: Job, version: &Version) -> Option<Piece> {
        self.claim(&job);
        self.pending.push(job);
        self.next_piece(self.pending.len() - 1, version)
    }

    /// Starts the next piece of the newest pending job that `is_chosen` accepts.
    fn continue_job(&mut self, version: &Version, is_chosen: impl Fn(&Job) -> bool) -> Option<Piece> {
        loop {
            let index = self.pending.iter().rposition(&is_chosen)?;
            if let Some(piece) = self.next_piece(index, version) {
                return Some(piece);
            }
        }
    }

    /// Returns `None`, and removes the job, if it has no work left.
    fn next_piece(&mut self, index: usize, version: &Version) -> Option<Piece> {
        let mut job = self.pending.remove(index);
        loop {
            let (first, rest) = self.split(&job, version);
            if let Some(first) = first.filter(|first| !first.is_redundant()) {
                self.pending.splice(index..index, rest);
                return Some(self.start_piece(first));
            }
            job = rest?;
        }
    }

    fn split(&self, job: &Job, version: &Version) -> (Option<Job>, Option<Job>) {
        job.split(&version[job.cf], self.picker.piece_bytes(&version[job.cf]))
    }

    fn start_piece(&mut self, job: Job) -> Piece {
        self.claim(&job);
        self.started += 1;
        let piece = Piece { id: self.started, job };
        self.running.push(Running {
            piece: piece.clone(),
            deleted: Vec::new(),
        });
        piece
    }

    fn claim(&mut self, job: &Job) {
        job.assert_invariants();
        assert!(self.is_free(job), "a job must not conflict with a reservation");
        self.pending.retain(|other| !other.conflicts_with(job));
    }
}
