//! Divides a backup into [`Section`]s, and exports a few of them at a time.
//!
//! `STARTED` fixes their boundaries, and each has its own checkpoints. A resumed backup therefore reads one section after another,
//! and exports what each one lacks.

use std::collections::BTreeSet;
use std::time::Duration;

use backup::directory::Directory;
use backup::remote::Route;
use backup::sections::{self, INDEX_SUFFIX, Section};
use backup::{Error, Progress, Report, Result, invariants, random_id, span, stored};
use base::runtime;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use proto::ferrite_backup::{self, BackupCheckpoint, ExportRequest, Family, Piece, RegionSpan, Span};
use proto::pdpb;
use tokio::sync::{Notify, Semaphore};

use super::{Job, REQUESTS_AT_ONCE, digests, snapshot};
use crate::{Cluster, export};

const REGIONS_PER_SECTION: usize = 1024;
/// A simulated cluster has only a few regions.
const REGIONS_PER_SIMULATED_SECTION: usize = 2;
/// With long keys, a section ends once the boundaries of its regions have this size.
const KEY_BYTES_PER_SECTION: usize = 1 << 20;
/// A backup with at most this fraction of a section keeps its pieces in the manifest.
const SMALL_BACKUP_DIVISOR: usize = 16;
/// The next sections keep the stores busy while one waits for its slowest region.
const SECTIONS_AT_ONCE: usize = 4;
const PROGRESS_PER_SECTION: u64 = 1000;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
const CHECKPOINT_SUFFIX: &str = ".checkpoint";

/// What a manifest records about the exported data.
pub struct Contents {
    /// If there are sections, one for each, with only its digests.
    pub pieces: Vec<Piece>,
    pub sections: Vec<ferrite_backup::Section>,
}

struct Exporter<'a> {
    job: &'a Job<'a>,
    is_resumed: bool,
    /// Limits the regions in progress, over all sections.
    slots: Semaphore,
    progress: Mutex<Progress>,
    report: Report<'a>,
}

/// Returns the sections of a new backup, or none if it is small.
pub async fn plan(cluster: &Cluster, spans: &[Span]) -> Result<Vec<ferrite_backup::Section>> {
    let regions_max = if runtime::is_simulated() {
        REGIONS_PER_SIMULATED_SECTION
    } else {
        REGIONS_PER_SECTION
    };
    let (mut starts, mut is_small) = (BTreeSet::from([Bytes::new()]), true);
    let mut ranges = spans.to_vec();
    ranges.dedup_by(|a, b| (&a.start, &a.end) == (&b.start, &b.end));
    for range in &ranges {
        let (mut regions, mut bytes) = (0, 0);
        let count = |found: pdpb::Region| {
            let start = found.region.unwrap_or_default().start_key;
            if (regions >= regions_max || bytes >= KEY_BYTES_PER_SECTION) && span::contains(range, &start) {
                // A slice would keep PD's whole response in memory.
                starts.insert(Bytes::copy_from_slice(&start));
                (regions, bytes) = (0, 0);
            }
            (regions, bytes) = (regions + 1, bytes + start.len());
            is_small &=
                regions <= regions_max.div_ceil(SMALL_BACKUP_DIVISOR) && bytes <= KEY_BYTES_PER_SECTION / SMALL_BACKUP_DIVISOR;
            Ok(())
        };
        cluster.scan_regions(range, count).await?;
    }
    let section = |start| ferrite_backup::Section {
        start,
        ..Default::default()
    };
    Ok(if is_small {
        Vec::new()
    } else {
        starts.into_iter().map(section).collect()
    })
}

/// Exports all keys that the checkpoints lack.
pub(super) async fn export_all(job: &Job<'_>, is_resumed: bool, report: Report<'_>) -> Result<Contents> {
    let (header, numbers) = (&job.header, sections::numbers(&job.header));
    let exporter = Exporter {
        job,
        is_resumed,
        slots: Semaphore::new(job.cluster.concurrency()),
        progress: Mutex::new(Progress::start("backup", numbers.len() as u64 * PROGRESS_PER_SECTION, report)),
        report,
    };
    if header.sections.is_empty() {
        let pieces = Box::pin(exporter.section(0)).await?.pieces.into_owned();
        return Ok(Contents {
            pieces,
            sections: Vec::new(),
        });
    }
    let exports = stream::iter(numbers).map(async |number| {
        let section = exporter.section(number).await?;
        exporter.confirm_raw(&section.pieces).await?;
        let digests = digests::sum(&section.pieces);
        Ok::<_, Error>((
            digests,
            section.write(&header.id, header.sections[number].start.clone()).await?,
        ))
    });
    let mut written: Vec<_> = exports.buffer_unordered(SECTIONS_AT_ONCE).try_collect().await?;
    written.sort_by(|(_, a), (_, b)| a.start.cmp(&b.start));
    let (pieces, sections) = written.into_iter().unzip();
    Ok(Contents { pieces, sections })
}

impl Exporter<'_> {
    async fn section(&self, number: usize) -> Result<Section<'static>> {
        let mut section = Section::empty(&self.job.directory, &self.job.header, number)?;
        let mut saved = if self.is_resumed {
            self.read_checkpoints(&section.directory).await?
        } else {
            Vec::new()
        };
        // A store takes a missing directory for a missing mount, so an empty checkpoint creates it.
        if !self.job.header.sections.is_empty() && section.directory.local_path().is_some() {
            self.save_checkpoint(&section.directory, Vec::new()).await?;
        }
        let gaps = span::arrange(&section.spans, &mut saved);
        *self.job.resumed_files.lock() += saved.iter().filter(|piece| piece.file.is_some()).count() as u64;
        let (exported, finished) = (Mutex::default(), Notify::new());
        let export = async {
            self.export_gaps(&section.directory, gaps, &exported)
                .await
                .map(|()| finished.notify_one())
        };
        tokio::try_join!(export, self.save_checkpoints(&section.directory, &exported, &finished))?;
        saved.append(&mut exported.lock());
        span::arrange(&section.spans, &mut saved);
        invariants::check_manifest(&section.spans, &saved);
        section.pieces = saved.into();
        Ok(section)
    }

    /// Returns the pieces of earlier runs whose files exist. The index of a finished section is a checkpoint too.
    async fn read_checkpoints(&self, directory: &Directory) -> Result<Vec<Piece>> {
        let files = directory.list().await?.files;
        let own = |suffix: &'static str| files.keys().filter(move |name| self.job.owns(name) && name.ends_with(suffix));
        let names = own(INDEX_SUFFIX).take(1).chain(own(CHECKPOINT_SUFFIX));
        let reads = stream::iter(names).map(|name| directory.read_message::<BackupCheckpoint>(name));
        let (mut reads, mut pieces) = (reads.buffered(REQUESTS_AT_ONCE), Vec::new());
        while let Some(read) = reads.next().await {
            match read {
                // Its ranges are exported again.
                Err(error) if error.is_bad_backup() => {}
                read => pieces.extend(read?.0.pieces),
            }
        }
        pieces.retain(|piece| sections::missing_file(piece, &files).is_none());
        Ok(pieces)
    }

    async fn export_gaps(&self, directory: &Directory, gaps: Vec<Span>, exported: &Mutex<Vec<Piece>>) -> Result<()> {
        let Job {
            cluster, base, header, ..
        } = self.job;
        let backups = Vec::from_iter(base.iter().map(|base| &base.manifest).chain([header]));
        let parts = cluster.partition(&snapshot::cut(gaps, &backups)).await?;
        // The families of a region count as done together, since most of them are empty.
        let exports = stream::iter(parts.chunk_by(|a, b| a.start == b.start)).map(async |families| {
            let _slot = self.slots.acquire().await;
            for part in families {
                self.export(directory, part, exported).await?;
            }
            Ok::<_, Error>(families.len() as u64)
        });
        let (mut exports, mut done) = (exports.buffer_unordered(cluster.concurrency()), 0);
        let share = |done: u64| done * PROGRESS_PER_SECTION / parts.len().max(1) as u64;
        while let Some(count) = exports.try_next().await? {
            self.progress
                .lock()
                .advance(share(done + count) - share(done), 0, self.report);
            done += count;
        }
        self.progress
            .lock()
            .advance(PROGRESS_PER_SECTION - share(done), 0, self.report);
        Ok(())
    }

    async fn export(&self, directory: &Directory, part: &Span, exported: &Mutex<Vec<Piece>>) -> Result<()> {
        let Job {
            cluster,
            options,
            base,
            header,
            ..
        } = self.job;
        let mut request = ExportRequest {
            source: Some(RegionSpan {
                reads_recovery_point: self.job.has_fenced_keys,
                skips_restores: !header.incomplete_keyspaces.is_empty(),
                ..RegionSpan::default()
            }),
            storage: directory.location.to_wire(),
            backup_id: header.id.clone(),
            snapshot_ts: snapshot::ts_of(header, part).0,
            base_ts: base.as_ref().map_or(0, |base| snapshot::ts_of(&base.manifest, part).0),
            rate_limit: options.rate_limit,
            format: header.format,
            skips_unchanged: self.job.skips_unchanged,
            ..ExportRequest::default()
        };
        let step = async |route: Route| {
            let piece = export::piece(cluster, &route, &mut request).await?;
            if piece.file.is_some() {
                *self.job.written_files.lock() += 1;
            }
            self.progress
                .lock()
                .advance(0, piece.file.as_ref().map_or(0, |file| file.bytes), self.report);
            let end = span::of(&piece).end;
            exported.lock().push(stored::detach(&piece));
            Ok(end)
        };
        cluster.walk(part.clone(), step).await
    }

    /// Periodically records the new pieces.
    async fn save_checkpoints(&self, directory: &Directory, exported: &Mutex<Vec<Piece>>, finished: &Notify) -> Result<()> {
        let mut saved = 0;
        while runtime::timeout(CHECKPOINT_INTERVAL, finished.notified()).await.is_err() {
            let pieces = exported.lock()[saved..].to_vec();
            if pieces.iter().all(|piece| piece.file.is_none()) {
                continue;
            }
            saved += pieces.len();
            self.confirm_raw(&pieces).await?;
            self.save_checkpoint(directory, pieces).await?;
        }
        Ok(())
    }

    async fn save_checkpoint(&self, directory: &Directory, pieces: Vec<Piece>) -> Result<()> {
        let name = format!("{}_{}{CHECKPOINT_SUFFIX}", self.job.header.id, random_id());
        directory.create_message(&name, &BackupCheckpoint { pieces }).await
    }

    /// Raw pieces are newer than the snapshot, so a copy that resumes this backup must not adopt them.
    async fn confirm_raw(&self, pieces: &[Piece]) -> Result<()> {
        if let Some(owner) = &self.job.owner
            && pieces.iter().any(|piece| span::of(piece).family() != Family::Txn)
        {
            owner.confirm().await?;
        }
        Ok(())
    }
}
