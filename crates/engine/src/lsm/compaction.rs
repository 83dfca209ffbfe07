//! Runs the compactions that `picker` chooses.
//!
//! **Problem.** Each flush adds a sorted run. Reads must search every run, and overwritten or deleted values take space until the
//! runs are merged. A merge can be larger than the free disk space, and can run while flushes and range deletions change the same
//! key range.
//!
//! **Rule.** A job merges its inputs in key order, keeps the newest entry of each key, and commits after every few output files.
//! Each commit replaces the inputs up to the current key in one manifest change, so finished input files are deleted while the
//! job runs. A job of any size therefore needs little temporary space, and can stop at any commit without losing work. Between
//! two steps, a long job merges newly flushed runs, so that they do not stall writes.
//!
//! **Why it is safe.** A read takes a key's entry from the newest run that has one. Every commit preserves that result:
//!
//! - Entries only move to older runs, and never past an older entry for the same key.
//! - A tombstone is dropped only if no run below the target may contain its key ([`OlderData`]).
//! - A new SST that overlaps a running job goes to level 0, above the job's inputs.
//! - A range that was deleted during the job is removed from its output too.
//! - Output files are synced before the manifest lists them. Input files stay until no snapshot uses them.
//!
//! **Example.** Level 5 has `a=2`, a tombstone for `b`, and `y=2`. Level 6, the bottom, has `a=1`, `b=1` and `z=1`. A step that
//! ends at `y` writes only `a=2`, and replaces `[a, y)` in both levels. After a crash at this point, `y` is still in level 5 and
//! `z` in level 6. The tombstone and `b=1` have disappeared together, so `b` stays deleted.
//!
//! A job that meets a corrupt block is abandoned. Later jobs are picked from a version without the block's key range, and leave
//! that range unchanged in every run until it is deleted.

use bytes::Bytes;

use super::Core;
use super::levels::{Scope, Start};
use super::live_filter::LiveFilter;
use super::merge::Merge;
use super::picker::{self, Job, Kind, LEVEL0_RUNS_MAX};
use super::span::Span;
use super::sst::{Access, BlockPosition, Output};
use super::version::{Family, Version};
use crate::{Cf, Error, Result, metrics};

/// A job commits after it has written this many files, or read the size of this many.
const STEP_FILES_WRITTEN: u64 = 4;
const STEP_FILES_READ: u64 = 32;
/// The entries between two checks for shutdown.
const STOP_CHECK_ENTRIES: u64 = 4096;

type Pick<'a> = (Scope, &'a dyn Fn(&Version) -> Option<Job>);

pub(super) enum Progress {
    /// There was nothing to compact.
    Idle,
    Finished,
    /// The job has yielded to a level 0 compaction or to shutdown, or has met corruption. Everything before this key is done.
    Paused(Bytes),
}

/// The part of a job since its last commit.
struct Step<'a> {
    output: Output<'a>,
    start: Bytes,
    read_bytes: u64,
    filtered: bool,
}

impl Core {
    /// Runs the most urgent compaction, if any is needed.
    pub(super) fn compact_once(&self) -> Result<()> {
        let (picker, free_bytes) = (self.picker, self.unreserved_bytes()?);
        let has_losses = self.files.corruption.has_losses();
        let picks: [Pick<'_>; 5] = [
            (Scope::All, &|version| {
                has_losses.then(|| picker::above_corruption(version))?
            }),
            (Scope::Intact, &|version| {
                picker.oversized_level(version, free_bytes, self.bursts.active())
            }),
            (Scope::Intact, &|version| picker.narrowed_extent(version)),
            (Scope::Intact, &|version| picker.dense_tombstones(version)),
            (Scope::Intact, &|version| picker.deleted_bytes(version)),
        ];
        let mut outcome = Ok(());
        for (scope, pick) in picks {
            match self.run_job(scope, pick) {
                Ok(Progress::Idle) => {}
                Ok(Progress::Finished | Progress::Paused(_)) => return Ok(()),
                // The other kinds free space, and need less.
                Err(full @ Error::DiskFull { .. }) => outcome = Err(full),
                Err(error) => return Err(error),
            }
        }
        outcome
    }

    /// Flushes the memtables if they overlap `span`, and compacts it into the bottom level on the calling thread.
    pub(super) fn compact_span(&self, cf: Cf, mut span: Span) -> Result<()> {
        self.flush_if_overlapping(cf, &span)?;
        while let Progress::Paused(key) = self.run_job(Scope::Intact, |version| self.picker.range(version, cf, &span))? {
            if self.background.is_stopping() {
                break;
            }
            span.start = span.start.max(key);
            self.compact_once()?;
        }
        Ok(())
    }

    fn run_job(&self, scope: Scope, pick: impl FnOnce(&Version) -> Option<Job>) -> Result<Progress> {
        let _compacting = self.compacting.lock();
        self.run_locked(scope, pick)
    }

    fn run_locked(&self, scope: Scope, pick: impl FnOnce(&Version) -> Option<Job>) -> Result<Progress> {
        self.alive()?;
        let finds = self.files.corruption.finds();
        let Some((job, start)) = self.begin_job(scope, pick) else {
            return Ok(Progress::Idle);
        };
        let progress = match job.kind {
            Kind::Move => self.commit_move(&job).map(|()| Progress::Finished),
            Kind::Merge | Kind::Interim | Kind::Reclaim => self.merge(&job, start),
        };
        self.end_job();
        self.files.delete_unused();
        match progress {
            Ok(_) => metrics::COMPACTIONS.with_label_values(&[job.cf.name()]).inc(),
            // If no new corruption was recorded, the output is corrupt and not the inputs, and a retry would fail in the same
            // way.
            Err(Error::Corrupt { .. }) if self.files.corruption.finds() > finds => return self.on_corrupt_input(&job),
            Err(_) => {}
        }
        progress
    }

    /// Verifies the rest of the corrupt files, so that each further corrupt block does not cost another job.
    fn on_corrupt_input(&self, job: &Job) -> Result<Progress> {
        let (version, span) = (self.readers.version(), job.span());
        for extent in version[job.cf].overlapping(&span) {
            if extent.corrupt_spans().next().is_some() {
                extent.sst.verify(BlockPosition::default(), u64::MAX)?;
            }
        }
        let _levels = self.levels.lock();
        self.request_compaction();
        Ok(Progress::Paused(span.start))
    }

    fn merge(&self, job: &Job, start: Start) -> Result<Progress> {
        let Start {
            family,
            skipped,
            filter,
            memory,
        } = start;
        let (span, table_bytes) = (job.span(), self.picker.table_bytes(&family));
        let older = OlderData::new(&family, job);
        let mut entries = Merge::new(span.clone(), Access::Uncached);
        for (position, span) in &job.inputs {
            entries.add_input(family.run(*position).expect("the job was picked from this version"), span)?;
        }
        let mut filter = filter.map(|pass| LiveFilter::new(pass, job, &memory, &family)).transpose()?;
        // Only the sources may keep the inputs from being deleted.
        drop((family, memory));
        let mut skipped = skipped.into_iter().peekable();
        let mut step = Step {
            output: self.output(job.cf),
            start: span.start,
            read_bytes: 0,
            filtered: false,
        };
        let mut count = 0u64;
        while let Some(key) = entries.key() {
            count += 1;
            if count.is_multiple_of(STOP_CHECK_ENTRIES) && self.background.is_stopping() {
                return Ok(Progress::Paused(step.start));
            }
            let has_written_step =
                step.output.is_between_files() && step.output.finished_bytes() >= STEP_FILES_WRITTEN * table_bytes;
            if has_written_step || step.read_bytes >= STEP_FILES_READ * table_bytes {
                self.finish_step(job, &mut step, key)?;
                if job.kind == Kind::Reclaim && self.readers.version().level0_runs_max() >= LEVEL0_RUNS_MAX {
                    return Ok(Progress::Paused(step.start));
                }
                if job.kind != Kind::Interim {
                    self.merge_new_runs(job)?;
                }
            }
            let mut value = entries.value().map(|(value, _)| value);
            step.read_bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
            if let Some((filter, stored)) = filter.as_mut().zip(value)
                && filter.drops(key, stored)?
            {
                (value, step.filtered) = (None, true);
            }
            // No output file may span a skipped range, in which the target run keeps its extents.
            while skipped.next_if(|skipped| *skipped.end <= *key).is_some() {
                step.output.finish_file()?;
            }
            if value.is_some() || older.may_contain(key) {
                if step.output.is_between_files() && self.check_job_space(job, table_bytes).is_err() {
                    self.finish_step(job, &mut step, key)?;
                    self.check_job_space(job, table_bytes)?;
                }
                step.output.add(key, value)?;
            }
            entries.advance()?;
        }
        self.finish_step(job, &mut step, &span.end)?;
        Ok(Progress::Finished)
    }

    /// Fails unless the job's next file fits. Only a job whose purpose is to free space may use the space that reservations,
    /// the WAL and the next flush need.
    fn check_job_space(&self, job: &Job, table_bytes: u64) -> Result<()> {
        match job.kind {
            Kind::Reclaim => self.check_space(self.free_bytes()?, table_bytes),
            Kind::Merge | Kind::Interim | Kind::Move => {
                self.check_space(self.unreserved_bytes()?, table_bytes + 2 * self.config.memtable_size.0)
            }
        }
    }

    fn merge_new_runs(&self, suspended: &Job) -> Result<()> {
        for cf in Cf::ALL {
            let free_bytes = self.unreserved_bytes()?;
            match self.run_locked(Scope::Intact, |version| {
                self.picker.interim(cf, &version[cf], suspended, free_bytes)
            }) {
                // The suspended job may need less space, or free some.
                Ok(_) | Err(Error::DiskFull { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Commits the step up to `end`, and starts the next one there.
    fn finish_step(&self, job: &Job, step: &mut Step<'_>, end: &[u8]) -> Result<()> {
        let done = Span::new(&step.start, end);
        if !done.is_empty() {
            self.commit_step(job, &done, &step.output.take()?, step.filtered)?;
            self.files.delete_unused();
        }
        (step.start, step.read_bytes, step.filtered) = (done.end, 0, false);
        Ok(())
    }
}

/// The key ranges of the runs below a job's target. A tombstone must stay if one of them may contain its key.
struct OlderData(Vec<Vec<Span>>);

impl OlderData {
    fn new(family: &Family, job: &Job) -> OlderData {
        let span = job.span();
        let older = family.runs_from(job.target).filter(|(position, _)| *position != job.target);
        let spans = older.map(|(_, run)| run.overlapping(&span).iter().map(|extent| extent.span.clone()).collect());
        OlderData(spans.collect())
    }

    fn may_contain(&self, key: &[u8]) -> bool {
        self.0.iter().any(|spans| {
            let index = spans.partition_point(|span| *span.end <= *key);
            spans.get(index).is_some_and(|span| span.contains(key))
        })
    }
}
