//! [Bulk loads](crate::bulk): SSTs that the manifest lists outside the levels.
//!
//! # Problem
//!
//! New SSTs normally go above everything that overlaps them. But a flushed SST spans the ranges of many regions, including those
//! that the store does not have yet. A region that arrives would thus start in level 0, and be rewritten about ten times.
//!
//! # Rule
//!
//! An installation cuts its range out of the runs that have an entry in it. No other run can then hide or contradict the new SSTs,
//! so they go to the bottom level. They are placed as a flush's are only if a compaction is writing that part of the bottom level,
//! or if they would split a far larger SST there.
//!
//! A load holds its SSTs as a run does, so they stay on disk until both have let go of them.
//!
//! # Example
//!
//! Level 0 has an SST with the keys `a` and `z`, and level 5 has one with a tombstone for `m`. A load of `k` to `p` leaves the
//! first alone, narrows the second, and joins level 6.

use std::sync::Arc;

use super::layout::Destination;
use super::merge::Merge;
use super::run::{Extent, Run};
use super::schedule::Schedule;
use super::sst::{Access, Output, SuspendedOutput};
use super::version::{BOTTOM, Family, Position, Version};
use super::{Core, LsmEngine, ranges};
use crate::bulk::{BulkLoader, BulkWriter, LoadId};
use crate::span::Span;
use crate::{Cf, Error, Result};

/// A run splits an SST of the bottom level, which is then rewritten, only if that is at most this many times as large.
const SPLIT_RATIO_MAX: u64 = 8;

struct LoadWriter {
    open: Option<(Cf, SuspendedOutput)>,
    last_key: Vec<u8>,
    runs: Vec<(Cf, Run)>,
    /// Last, so that the directory stays locked until the files are deleted.
    core: Arc<Core>,
}

impl BulkLoader for LsmEngine {
    fn begin(&self) -> Box<dyn BulkWriter> {
        Box::new(LoadWriter {
            open: None,
            last_key: Vec::new(),
            runs: Vec::new(),
            core: self.core.clone(),
        })
    }

    fn install(&self, id: LoadId) -> Result<()> {
        self.core.install_load(id)?;
        self.core.files.delete_unused();
        Ok(())
    }

    fn release(&self, id: LoadId) {
        self.core.released_loads.lock().push(id);
    }

    fn loads(&self) -> Vec<LoadId> {
        let (released, mut ids) = (self.core.released_loads.lock().clone(), Vec::new());
        let version = self.core.readers.version();
        for (id, _) in Cf::ALL.into_iter().flat_map(|cf| &version[cf].loads) {
            if !released.contains(id) && !ids.contains(id) {
                ids.push(*id);
            }
        }
        ids
    }
}

impl BulkWriter for LoadWriter {
    fn run_bytes_min(&self) -> u64 {
        ranges::batch_bytes_max(&self.core)
    }

    fn start_run(&mut self, cf: Cf) -> Result<()> {
        self.core.alive()?;
        self.end_run()?;
        self.open = Some((cf, self.core.output(cf, Destination::Bottom).suspend()));
        self.last_key.clear();
        Ok(())
    }

    fn add(&mut self, prefix: &[u8], pairs: &[(&[u8], &[u8])]) -> Result<()> {
        let (cf, output) = self.open.take().expect("a run was started, and has not failed");
        let (mut output, mut key) = (Output::resume(&self.core.files, output), Vec::new());
        for (rest, value) in pairs {
            prefix.clone_into(&mut key);
            key.extend_from_slice(rest);
            crate::check_key(&key)?;
            assert!(self.last_key < key, "the keys of a run must ascend strictly");
            output.add(&key, Some(value)).map_err(|e| self.core.fail(e))?;
            std::mem::swap(&mut self.last_key, &mut key);
        }
        self.open = Some((cf, output.suspend()));
        Ok(())
    }

    fn stored_bytes(&self) -> u64 {
        let open = self.open.iter().map(|(_, output)| output.bytes());
        self.runs.iter().map(|(_, run)| run.bytes).chain(open).sum()
    }

    fn finish(mut self: Box<Self>) -> Result<Option<LoadId>> {
        self.end_run()?;
        let extents = self.runs.iter().flat_map(|(_, run)| run.extents());
        let ssts: Vec<_> = extents.map(|extent| extent.sst.clone()).collect();
        let Some(id) = ssts.first().map(|sst| LoadId(sst.identity().unique_id)) else {
            return Ok(None);
        };
        let mut levels = self.core.levels.lock();
        let mut version = Version::clone(&self.core.readers.version());
        for (cf, run) in &self.runs {
            version[*cf].loads.push((id, run.clone()));
        }
        self.core.commit(&mut levels, version, &ssts, &[], "ingest")?;
        Ok(Some(id))
    }
}

impl LoadWriter {
    fn end_run(&mut self) -> Result<()> {
        if let Some((cf, output)) = self.open.take() {
            let ssts = Output::resume(&self.core.files, output).take();
            let extents = ssts.map_err(|e| self.core.fail(e))?.into_iter().map(Extent::whole);
            self.runs.extend(Run::new(Vec::from_iter(extents)).map(|run| (cf, run)));
        }
        Ok(())
    }
}

impl Core {
    /// Removes the released loads from the manifest, and deletes the files that only they held.
    pub(super) fn remove_released_loads(&self) -> Result<()> {
        let released = self.released_loads.lock().clone();
        if released.is_empty() {
            return Ok(());
        }
        let mut levels = self.levels.lock();
        let mut version = Version::clone(&self.readers.version());
        for cf in Cf::ALL {
            version[cf].loads.retain(|(id, _)| !released.contains(id));
        }
        self.commit(&mut levels, version, &[], &[], "")?;
        drop(levels);
        self.released_loads.lock().retain(|id| !released.contains(id));
        self.files.delete_unused();
        Ok(())
    }

    fn install_load(&self, id: LoadId) -> Result<()> {
        let runs = runs_of(&self.readers.version(), id);
        if runs.is_empty() {
            return Err(Error::Corrupt {
                what: format!("{}: the manifest lacks the bulk load {:x}", self.dir.display(), id.0),
            });
        }
        // Older entries in the memtables would hide the new SSTs, and earlier batches must be durable before these are.
        for (cf, span, _) in &runs {
            self.flush_if_overlapping(*cf, span)?;
        }
        self.sync()?;
        let levels = &mut *self.levels.lock();
        let (mut version, mut cut) = (Version::clone(&self.readers.version()), Vec::new());
        for (cf, span, run) in &runs {
            if cut_entries(&mut version[*cf], span) {
                cut.push((*cf, span));
            }
            self.place_run(&mut version[*cf], *cf, run, &levels.schedule);
        }
        let replaced: Vec<_> = runs.iter().map(|(cf, span, _)| (*cf, span)).collect();
        self.commit(levels, version, &[], &replaced, "")?;
        for (cf, span) in cut {
            levels.schedule.on_range_deleted(cf, span);
        }
        Ok(())
    }

    /// Adds a run in whose range the family has no entry.
    fn place_run(&self, family: &mut Family, cf: Cf, run: &Run, schedule: &Schedule) {
        let (bottom, span) = (Position::of_level(BOTTOM), run.span());
        let is_large = |split: &Extent| split.bytes > SPLIT_RATIO_MAX * run.bytes;
        let splits_large_sst = family.run(bottom).is_some_and(|run| run.overlapping(&span).any(is_large));
        if splits_large_sst || schedule.is_bottom_reserved(cf, &span) {
            let ssts: Vec<_> = run.extents().map(|extent| extent.sst.clone()).collect();
            return self.picker.place(family, &ssts, |span| schedule.is_reserved(cf, span));
        }
        family.remove(bottom, &span);
        family.insert(bottom, run.extents().cloned());
        family.generation += 1;
    }
}

fn runs_of(version: &Version, id: LoadId) -> Vec<(Cf, Span, Run)> {
    let of_family = |cf: Cf| {
        let runs = version[cf].loads.iter().filter(move |(of, _)| *of == id);
        runs.map(move |(_, run)| (cf, run.span(), run.clone()))
    };
    Cf::ALL.into_iter().flat_map(of_family).collect()
}

/// Removes `span` from the runs that may have a value or a tombstone in it. Returns true if there were any.
fn cut_entries(family: &mut Family, span: &Span) -> bool {
    let may_have_entry = |run: &Run| {
        let mut merge = Merge::new(span.clone(), Access::Uncached);
        merge.add_run(run).is_err() || merge.key().is_some()
    };
    let occupied = family.runs().filter(|(_, run)| may_have_entry(run));
    let positions: Vec<_> = occupied.map(|(position, _)| position).collect();
    for position in &positions {
        family.remove(*position, span);
    }
    !positions.is_empty()
}
