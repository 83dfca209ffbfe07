//! Changes to the current [`Version`]: new SSTs, range deletions and the steps of a compaction.
//!
//! Each change writes a manifest and then publishes the version to readers. Changes and the starts of compactions are serialized
//! by one lock, which readers and writers never take.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::manifest::ManifestWriter;
use super::memtable::Memory;
use super::run::Extent;
use super::schedule::{Piece, Schedule};
use super::sst::Sst;
use super::version::{Family, Version};
use super::{Core, blobs};
use crate::injected_bugs::{self, Bug};
use crate::span::Span;
use crate::{Cf, Pass, Result, metrics};

/// The state under the lock for changes.
pub struct Levels {
    pub schedule: Schedule,
    pub manifest: ManifestWriter,
}

/// The current version without its corrupt ranges.
pub struct Intact {
    pub version: Arc<Version>,
    /// For each column family, sorted and disjoint.
    pub corrupt: [Vec<Span>; Cf::ALL.len()],
}

/// A running piece of a compaction.
pub struct Task {
    pub piece: Piece,
    /// The corrupt ranges that it leaves unchanged in every run. Sorted and disjoint.
    pub skipped: Vec<Span>,
    /// True if nothing waits for the piece, so that it may [pause](super::pace) during a write burst.
    pub is_paced: bool,
    pub is_manual: bool,
}

/// The state of a piece's column family at the moment when the piece started.
pub struct Start {
    /// Without the skipped ranges.
    pub family: Family,
    pub filter: Option<Pass>,
    pub memory: Arc<Memory>,
    /// The count of corruption finds before the version was read.
    pub corruption_finds: u64,
}

impl Core {
    /// Adds SSTs that are newer than all existing ones. A flush passes the last batch that they contain.
    pub(super) fn add_ssts(&self, new: &[(Cf, Vec<Arc<Sst>>)], flushed: Option<u64>) -> Result<()> {
        let levels = &mut *self.levels.lock();
        let mut version = Version::clone(&self.readers.version());
        for (cf, ssts) in new {
            (self.picker).place(&mut version[*cf], ssts, |span| levels.schedule.is_reserved(*cf, span));
            for sst in ssts {
                self.maybe_mark_for_zstd(&version, *cf, sst);
            }
        }
        for cf in Cf::ALL {
            version[cf].flushed = version[cf].flushed.max(flushed.unwrap_or(0));
        }
        let ssts: Vec<_> = new.iter().flat_map(|(_, ssts)| ssts).cloned().collect();
        if flushed.is_some() {
            return self.commit(levels, version, &ssts, &[], "flush");
        }
        let ingested: Vec<_> = (new.iter())
            .flat_map(|(cf, ssts)| ssts.iter().map(move |sst| (*cf, &sst.span)))
            .collect();
        self.commit(levels, version, &ssts, &ingested, "ingest")
    }

    /// Removes `span` from all SSTs by editing the manifest. The memtables are not affected.
    pub(super) fn remove_from_ssts(&self, cf: Cf, span: &Span) -> Result<()> {
        let levels = &mut *self.levels.lock();
        let mut version = Version::clone(&self.readers.version());
        if version[cf].overlapping(span).next().is_none() {
            return Ok(());
        }
        version[cf].remove_everywhere(span);
        version[cf].generation += 1;
        self.commit(levels, version, &[], &[(cf, span)], "")?;
        levels.schedule.on_range_deleted(cf, span);
        Ok(())
    }

    /// The caller holds `levels`.
    pub(super) fn intact_version(&self) -> Intact {
        let mut version = self.readers.version();
        let corrupt = if self.files.corruption.has_losses() {
            Arc::make_mut(&mut version).remove_corrupt_spans()
        } else {
            Default::default()
        };
        Intact { version, corrupt }
    }

    /// Prepares a piece that `levels` has just started from `picked`.
    pub(super) fn begin_task(&self, levels: &Levels, piece: Piece, mut picked: Intact, corruption_finds: u64) -> (Task, Start) {
        let cf = piece.job.cf;
        self.gauges.set_running(levels.schedule.running());
        let start = Start {
            family: picked.version[cf].clone(),
            filter: self.filters.maybe_begin(cf),
            // The lock keeps a flush from moving entries out of the memtables into a newer version.
            memory: self.readers.memory(),
            corruption_finds,
        };
        let skipped = std::mem::take(&mut picked.corrupt[cf as usize]);
        (
            Task {
                piece,
                skipped,
                is_paced: false,
                is_manual: false,
            },
            start,
        )
    }

    pub(super) fn end_task(&self, task: &Task, has_succeeded: bool) {
        let mut levels = self.levels.lock();
        levels.schedule.finish(&task.piece, has_succeeded);
        self.gauges.set_running(levels.schedule.running());
        self.piece_ended.notify_all();
    }

    /// Wakes a compaction thread after a change that affects the schedule.
    pub(super) fn request_compaction(&self, levels: &mut Levels) {
        levels.schedule.restart_search();
        // Writers must not wait for runs that no compaction can remove.
        let version = self.intact_version().version;
        self.gauges
            .on_new_version(self.picker.debt(&version), version.level0_runs_max());
        self.background.on_new_version(version.level0_runs_max());
    }

    /// Replaces the piece's inputs within `done` by `ssts`. `filtered` means that the compaction filter dropped a value.
    pub(super) fn commit_step(&self, task: &Task, done: &Span, ssts: &[Arc<Sst>], filtered: bool) -> Result<()> {
        assert!(
            ssts.iter().all(|sst| done.covers(&sst.span)),
            "a step must write only the range that it replaces"
        );
        let (levels, job) = (&mut *self.levels.lock(), &task.piece.job);
        let mut version = Version::clone(&self.readers.version());
        let family = &mut version[job.cf];
        let read_bytes = job.apply(family, done, &task.skipped, ssts.iter().cloned().map(Extent::whole));
        for deleted in levels.schedule.deleted_during(&task.piece) {
            family.remove(job.target, &deleted.intersection(done));
            // The step may have copied deleted values. A manual compaction that erases the range has not seen those copies.
            let files = ssts.iter().flat_map(|sst| sst.files().skip(1));
            for file in files.filter(|file| !file.is_listed() && file.span.overlaps(deleted)) {
                file.is_outdated.store(true, Ordering::Relaxed);
            }
        }
        family.generation += u64::from(filtered);
        self.commit(levels, version, ssts, &[], "compaction")?;
        self.gauges.on_compacted(read_bytes);
        self.change_watch.on_resized([(job.cf, done)]);
        Ok(())
    }

    /// Moves the piece's inputs to its target without rewriting them.
    pub(super) fn commit_move(&self, task: &Task) -> Result<()> {
        let (levels, job) = (&mut *self.levels.lock(), &task.piece.job);
        let mut version = Version::clone(&self.readers.version());
        job.apply_move(&mut version[job.cf]);
        for extent in version[job.cf].overlapping(&job.span()) {
            self.maybe_mark_for_zstd(&version, job.cf, &extent.sst);
        }
        self.commit(levels, version, &[], &[], "")
    }

    /// Makes `version` durable and current. It ingests or deletes pairs in the `replaced` ranges. `source` labels the metric of
    /// the new SSTs.
    pub(super) fn commit(
        &self,
        levels: &mut Levels,
        version: Version,
        new: &[Arc<Sst>],
        replaced: &[(Cf, &Span)],
        source: &str,
    ) -> Result<()> {
        self.alive()?;
        let _timer = metrics::MANIFEST_SECONDS.start_timer();
        version.assert_follows(&self.readers.version());
        let prepared = levels.manifest.prepare(&version).map_err(|e| self.fail(e))?;
        let new_blobs = self.files.keep(new);
        if let Err(error) = levels.manifest.install(prepared) {
            if !error.is_transient() {
                // Either manifest may be on disk now, so the files of both versions must stay.
                std::mem::forget(version);
            }
            return Err(self.fail(error));
        }
        if injected_bugs::on(Bug::BlobFreedUnderSnapshot) {
            blobs::delete_dropped_early(&self.readers.version(), &version);
        }
        for &(cf, span) in replaced {
            self.reads.dead_ranges.on_replaced(cf, span, version[cf].generation);
        }
        self.readers.publish_version(version);
        self.change_watch.on_resized(replaced.iter().copied());
        self.request_compaction(levels);
        for sst in new {
            metrics::SST_WRITTEN_BYTES
                .with_label_values(&[source])
                .inc_by(sst.file_bytes());
        }
        for blob in new_blobs {
            metrics::BLOB_WRITTEN_BYTES
                .with_label_values(&[source])
                .inc_by(blob.file_bytes());
        }
        Ok(())
    }
}
