//! Changes to the current [`Version`]: new SSTs, range deletions and the steps of a compaction.
//!
//! Each change writes a manifest and then publishes the version to readers. Changes are serialized by one lock, which
//! readers and writers never take.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Core;
use super::manifest::Manifest;
use super::memtable::Memory;
use super::picker::Job;
use super::span::Span;
use super::sst::{Layout, Output, Sst};
use super::version::{Extent, Family, Position, Version};
use crate::{Cf, Pass, Result, metrics};

/// Indexes and Bloom filters stay in memory for a column family of up to this many times the cache size. They take 1 to
/// 3 % of the data. In larger families they are partitioned, and compete for the block cache.
pub const PINNED_CACHES: u64 = 4;

/// The lock for changes, and the compactions that they must take into account. Only the last one makes progress.
pub type Levels = Mutex<Vec<Running>>;

pub struct Running {
    cf: Cf,
    span: Span,
    /// Ranges that were deleted since the job started. Its inputs still contain them.
    deleted: Vec<Span>,
    /// See [`Start::skipped`].
    skipped: Vec<Span>,
}

/// The part of the current version from which a job is picked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Everything outside the corrupt ranges.
    Intact,
    All,
}

/// The state of a job's column family at the moment when the job was picked.
pub struct Start {
    /// Without the `skipped` ranges.
    pub family: Family,
    /// The corrupt ranges that the job leaves unchanged in every run. Sorted and disjoint.
    pub skipped: Vec<Span>,
    pub filter: Option<Pass>,
    pub memory: Arc<Memory>,
}

impl Core {
    pub(super) fn output(&self, cf: Cf) -> Output<'_> {
        let version = self.readers.version();
        let layout = Layout {
            table_bytes: self.picker.table_bytes(&version[cf]),
            partitioned: version[cf].bytes() > PINNED_CACHES * self.config.cache_size.0,
        };
        Output::new(&self.files, cf, layout)
    }

    /// Adds SSTs that are newer than all existing ones. A flush passes the last batch that they contain.
    pub(super) fn add_ssts(&self, new: &[(Cf, Vec<Arc<Sst>>)], flushed: Option<u64>) -> Result<()> {
        let running = self.levels.lock();
        let mut version = Version::clone(&self.readers.version());
        for (cf, ssts) in new {
            let compacting = running.iter().filter(|running| running.cf == *cf);
            let compacting = compacting.map(|running| running.span.clone()).reduce(|a, b| a.hull(&b));
            self.place(&mut version[*cf], ssts, compacting.as_ref());
        }
        for cf in Cf::ALL {
            version[cf].flushed = version[cf].flushed.max(flushed.unwrap_or(0));
        }
        let ssts: Vec<_> = new.iter().flat_map(|(_, ssts)| ssts).cloned().collect();
        self.commit(version, &ssts, if flushed.is_some() { "flush" } else { "ingest" })
    }

    fn place(&self, family: &mut Family, ssts: &[Arc<Sst>], compacting: Option<&Span>) {
        let level0 = family.new_level0_position();
        let run_bytes = ssts.iter().map(|sst| sst.bytes).sum();
        for sst in ssts {
            let extent = Extent::whole(sst.clone());
            // The compaction's output could overlap the new SST.
            let is_free = compacting.is_none_or(|span| !span.overlaps(&extent.span));
            let level = self.picker.direct_level(family, &extent, run_bytes).filter(|_| is_free);
            family.insert(level.map_or(level0, Position::of_level), [extent]);
            family.generation += 1;
        }
    }

    /// Removes `span` from all SSTs by editing the manifest. The memtables are not affected.
    pub(super) fn remove_from_ssts(&self, cf: Cf, span: &Span) -> Result<()> {
        let mut running = self.levels.lock();
        let mut version = Version::clone(&self.readers.version());
        if version[cf].overlapping(span).next().is_none() {
            return Ok(());
        }
        version[cf].remove_everywhere(span);
        version[cf].generation += 1;
        self.commit(version, &[], "")?;
        for running in running.iter_mut().filter(|running| running.cf == cf) {
            running.deleted.push(span.clone());
        }
        Ok(())
    }

    /// Starts the job that `pick` chooses. The caller holds `compacting`.
    pub(super) fn begin_job(&self, scope: Scope, pick: impl FnOnce(&Version) -> Option<Job>) -> Option<(Job, Start)> {
        let mut running = self.levels.lock();
        let (version, mut skipped) = match scope {
            Scope::Intact => self.intact_version(),
            Scope::All => (self.readers.version(), Default::default()),
        };
        let job = pick(&version)?;
        job.assert_invariants();
        let skipped = std::mem::take(&mut skipped[job.cf as usize]);
        running.push(Running {
            cf: job.cf,
            span: job.span(),
            deleted: Vec::new(),
            skipped: skipped.clone(),
        });
        let start = Start {
            family: version[job.cf].clone(),
            skipped,
            filter: self.filters.maybe_begin(job.cf),
            // The lock keeps a flush from moving entries out of the memtables into a newer version.
            memory: self.readers.memory(),
        };
        Some((job, start))
    }

    /// Returns the current version without its corrupt ranges, and those ranges.
    fn intact_version(&self) -> (Arc<Version>, [Vec<Span>; Cf::ALL.len()]) {
        let mut version = self.readers.version();
        let corrupt = if self.files.corruption.has_losses() {
            Arc::make_mut(&mut version).remove_corrupt_spans()
        } else {
            Default::default()
        };
        (version, corrupt)
    }

    /// Wakes the compaction thread after a change that affects the picker. The caller holds `levels`.
    pub(super) fn request_compaction(&self) {
        // Writers must not wait for runs that no compaction can remove.
        let (version, _) = self.intact_version();
        self.gauges
            .on_new_version(self.picker.debt(&version), version.level0_runs_max());
        self.background.on_new_version(version.level0_runs_max());
    }

    pub(super) fn end_job(&self) {
        self.levels.lock().pop();
    }

    /// Replaces the job's inputs within `done` by `ssts`. `filtered` means that the compaction filter dropped a value.
    pub(super) fn commit_step(&self, job: &Job, done: &Span, ssts: &[Arc<Sst>], filtered: bool) -> Result<()> {
        let levels = self.levels.lock();
        let running = levels.last().expect("the job is running");
        assert_eq!(running.cf, job.cf, "only the innermost job may commit");
        assert!(
            ssts.iter().all(|sst| done.covers(&sst.span)),
            "a step must write only the range that it replaces"
        );
        let mut version = Version::clone(&self.readers.version());
        let family = &mut version[job.cf];
        for (position, span) in &job.inputs {
            for part in span.intersection(done).without_all(&running.skipped) {
                let removed = family.remove(*position, &part);
                self.gauges.on_compacted(removed.iter().map(|extent| extent.bytes).sum());
            }
        }
        family.insert(job.target, ssts.iter().cloned().map(Extent::whole));
        for deleted in &running.deleted {
            family.remove(job.target, &deleted.intersection(done));
        }
        family.generation += u64::from(filtered);
        self.commit(version, ssts, "compaction")
    }

    /// Moves the job's inputs to its target without rewriting them.
    pub(super) fn commit_move(&self, job: &Job) -> Result<()> {
        let _running = self.levels.lock();
        let mut version = Version::clone(&self.readers.version());
        for (position, span) in &job.inputs {
            let extents = version[job.cf].remove(*position, span);
            version[job.cf].insert(job.target, extents);
        }
        self.commit(version, &[], "")
    }

    /// Makes `version` durable and current. The caller holds `levels`. `source` labels the metric of the new SSTs.
    fn commit(&self, version: Version, new: &[Arc<Sst>], source: &str) -> Result<()> {
        self.alive()?;
        version.assert_follows(&self.readers.version());
        let dir = Manifest::of(&version)
            .prepare(&self.files.disk, &self.dir)
            .map_err(|e| self.fail(e))?;
        self.files.keep(new);
        if let Err(error) = Manifest::install(&dir) {
            if !error.is_transient() {
                // Either manifest may be on disk now, so the files of both versions must stay.
                std::mem::forget(version);
            }
            return Err(self.fail(error));
        }
        self.readers.publish_version(version);
        self.request_compaction();
        for sst in new {
            metrics::SST_WRITTEN_BYTES.with_label_values(&[source]).inc_by(sst.bytes);
        }
        Ok(())
    }
}
