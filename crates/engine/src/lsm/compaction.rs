//! Merges the inputs of one piece of a compaction.
//!
//! **Problem.** Each flush adds a sorted run. Reads must search every run, and overwritten or deleted values take space until the
//! runs are merged. A merge can be larger than the free disk space, and can run while flushes and range deletions change the same
//! key range.
//!
//! **Rule.** A piece merges its inputs in key order, keeps the newest entry of each key, and commits after every few output
//! files. Each commit replaces the inputs up to the current key in one manifest change, so finished input files are deleted while
//! the job runs. A job of any size therefore needs little temporary space, and can stop at any commit without losing work.
//!
//! **Why it is safe.** A read takes a key's entry from the newest run that has one. Every commit preserves that result:
//!
//! - Entries only move to older runs, and never past an older entry for the same key.
//! - A tombstone is dropped only if no run below the target may contain its key ([`OlderData`]).
//! - Pieces that run at the same time have disjoint key ranges, or all runs of one are newer than all runs of the other. Neither
//!   then changes the other's inputs, nor adds a key below the other's target.
//! - A new SST that overlaps a running job goes to level 0, above the job's inputs.
//! - A range that was deleted during the job is removed from its output too.
//! - Output files are synced before the manifest lists them. Input files stay until no snapshot uses them.
//! - An output that [carries](Carry) a reference holds its blob file, as the input did.
//!
//! **Example.** Level 5 has `a=2`, a tombstone for `b`, and `y=2`. Level 6, the bottom, has `a=1`, `b=1` and `z=1`. A step that
//! ends at `y` writes only `a=2`, and replaces `[a, y)` in both levels. After a crash at this point, `y` is still in level 5 and
//! `z` in level 6. The tombstone and `b=1` have disappeared together, so `b` stays deleted.
//!
//! A job that meets a corrupt block is abandoned. Later jobs are picked from a version without the block's key range, and leave
//! that range unchanged in every run until it is deleted.

use base::MonoTime;
use bytes::Bytes;

use super::Core;
use super::blobs::Carry;
use super::job::{Job, Kind};
use super::layout::Destination;
use super::levels::{Start, Task};
use super::live_filter::LiveFilter;
use super::merge::Merge;
use super::pace::Pace;
use super::picker::LEVEL0_RUNS_MAX;
use super::shrinkage::Drops;
use super::sst::{Access, Output};
use super::version::Family;
use super::workers::Progress;
use crate::Result;
use crate::span::Span;

/// A piece commits after it has written this many files.
const STEP_FILES: u64 = 4;
/// While the store is short of space, it commits after each file, and a file takes at most this part of the ballast.
const SHORT_FILE_PART: u64 = 8;
/// The entries between two checks for shutdown.
const STOP_CHECK_ENTRIES: u64 = 4096;

/// The part of a piece since its last commit.
struct Step<'a> {
    output: Output<'a>,
    start: Bytes,
    filtered: bool,
    drops: Drops,
}

impl Core {
    pub(super) fn merge(&self, task: &Task, start: Start) -> Result<Progress> {
        let job = &task.piece.job;
        let Start {
            family, filter, memory, ..
        } = start;
        let (span, (table_bytes, step_files)) = (job.span(), self.step_size(&family)?);
        let older = OlderData::new(&family, job);
        let mut entries = Merge::new(span.clone(), Access::Uncached);
        for (position, span) in &job.inputs {
            entries.add_input(family.run(*position).expect("the job was picked from this version"), span)?;
        }
        let mut filter = filter.map(|pass| LiveFilter::new(pass, job, &memory, &family)).transpose()?;
        let mut output = self.output(job.cf, Destination::of(job.target));
        output.layout.table_bytes = table_bytes;
        let carry = Carry::new(self, &family, &output)?;
        // Only the sources may keep the inputs from being deleted.
        drop((family, memory));
        let (mut skipped, mut boundaries) = (task.skipped.iter().peekable(), self.boundaries.cursor(&span.start));
        let mut step = Step {
            output,
            start: span.start,
            filtered: false,
            drops: Drops::default(),
        };
        let mut count = 0u64;
        let mut pace = task.is_paced.then(|| Pace::new(MonoTime::now()));
        while let Some(key) = entries.key() {
            count += 1;
            if count.is_multiple_of(STOP_CHECK_ENTRIES) && self.background.is_stopping() {
                return Ok(Progress::Interrupted);
            }
            if job.target.level > 0 {
                boundaries.cut_before(key, &mut step.output)?;
            }
            if step.output.is_between_files() && step.output.finished_bytes() >= step_files * table_bytes {
                self.finish_step(task, &mut step, key)?;
            }
            let mut value = entries.value().map(|(value, _)| value);
            if let Some(pace) = &mut pace
                && pace.on_entry(key.len() + value_bytes(&entries))
                && self.reads.bursts.active()[job.cf as usize]
                && !self.background.sleep(pace.pause(MonoTime::now(), &self.pressure()))
            {
                return Ok(Progress::Interrupted);
            }
            let mut dropped_bytes = entries.hidden_bytes();
            if let Some((filter, stored)) = filter.as_mut().zip(value)
                && filter.drops(key, stored)?
            {
                (value, step.filtered) = (None, true);
                dropped_bytes += (key.len() + value_bytes(&entries)) as u64;
            }
            if dropped_bytes > 0 {
                step.drops.add(boundaries.interval_of(key), key, dropped_bytes);
            }
            // No output file may span a skipped range, in which the target run keeps its extents.
            while skipped.next_if(|skipped| *skipped.end <= *key).is_some() {
                step.output.finish_file()?;
            }
            if value.is_some() || older.may_contain(key) {
                if step.output.is_between_files() && self.check_task_space(task, table_bytes).is_err() {
                    self.finish_step(task, &mut step, key)?;
                    self.check_task_space(task, table_bytes)?;
                }
                if value.is_some() {
                    carry.add_value(&mut entries, &mut step.output)?;
                } else {
                    step.output.add(key, None)?;
                }
            }
            entries.advance()?;
        }
        self.finish_step(task, &mut step, &span.end)?;
        Ok(Progress::Finished)
    }

    /// Returns the size of an output file, and the number of files between two commits.
    fn step_size(&self, family: &Family) -> Result<(u64, u64)> {
        let table_bytes = self.picker.table_bytes(family);
        if !self.files.disk.is_short_of_space() {
            return Ok((table_bytes, STEP_FILES));
        }
        let fitting_bytes = self.space()?.ballast / SHORT_FILE_PART;
        Ok((fitting_bytes.clamp(table_bytes / 4, table_bytes), 1))
    }

    /// Fails unless the next file of each running piece fits. Only a job whose purpose is to free space may use the ballast, and
    /// the space that reservations, the WAL and the next flush need. That includes keeping level 0 open for flushes of deletes.
    ///
    /// A manual compaction may free nothing. It stops one file earlier, so that such jobs can still start after it has failed.
    fn check_task_space(&self, task: &Task, table_bytes: u64) -> Result<()> {
        let bytes = table_bytes * (self.gauges.running() + u64::from(task.is_manual));
        let job = &task.piece.job;
        let is_crowded = || self.readers.version()[job.cf].level0().count() >= LEVEL0_RUNS_MAX;
        match job.kind {
            Kind::Reclaim => self.check_room(bytes),
            Kind::Merge if self.files.disk.is_short_of_space() && is_crowded() => self.check_room(bytes),
            Kind::Merge | Kind::Move => self.check_space(self.unreserved_bytes()?, bytes + 2 * self.config.memtable_size.0),
        }
    }

    /// Commits the step up to `end`, and starts the next one there.
    fn finish_step(&self, task: &Task, step: &mut Step<'_>, end: &[u8]) -> Result<()> {
        let done = Span::new(&step.start, end);
        if !done.is_empty() {
            self.commit_step(task, &done, &step.output.take()?, step.filtered)?;
            self.shrinkage
                .on_compacted(task.piece.job.cf, std::mem::take(&mut step.drops));
            self.files.delete_unused();
        }
        (step.start, step.filtered) = (done.end, false);
        Ok(())
    }
}

/// The length of the current value. One in a blob file counts in full, because the compaction may copy it.
fn value_bytes(entries: &Merge) -> usize {
    match entries.reference() {
        Some(reference) => reference.value_bytes,
        None => entries.value().map_or(0, |(value, _)| value.len()),
    }
}

/// The key ranges of the runs below a job's target. A tombstone must stay if one of them may contain its key.
struct OlderData(Vec<Vec<Span>>);

impl OlderData {
    fn new(family: &Family, job: &Job) -> OlderData {
        let span = job.span();
        let older = family.runs_from(job.target).filter(|(position, _)| *position != job.target);
        let spans = older.map(|(_, run)| run.overlapping(&span).map(|extent| extent.span.clone()).collect());
        OlderData(spans.collect())
    }

    fn may_contain(&self, key: &[u8]) -> bool {
        self.0.iter().any(|spans| {
            let index = spans.partition_point(|span| *span.end <= *key);
            spans.get(index).is_some_and(|span| span.contains(key))
        })
    }
}
