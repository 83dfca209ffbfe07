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
use base::{Ts, runtime};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use proto::ferrite_backup::{self, BackupCheckpoint, ExportRequest, Family, Piece, RawCheckpoint, RegionSpan, Span};
use proto::pdpb;
use tokio::sync::{Notify, Semaphore};

use super::{Job, REQUESTS_AT_ONCE, digests, raw, snapshot};
use crate::{Cluster, history};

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
const COPIES_SUFFIX: &str = ".copies";

/// Some keys to export, and their copy in [`Pass::Replay`].
type Part = (Span, Option<Piece>);

/// One visit of all sections. Only a backup with [`raw`] keys has the first two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    Copy,
    Replay,
    /// Exports the transactional keys, and collects all pieces.
    Rest,
}

/// What a manifest records about the exported data.
pub struct Contents {
    /// If there are sections, one for each, with only its digests.
    pub pieces: Vec<Piece>,
    pub sections: Vec<ferrite_backup::Section>,
    /// Those of which a restore has replaced some keys before they were read.
    pub restored_keyspaces: BTreeSet<u32>,
}

struct Exporter<'a> {
    job: &'a Job<'a>,
    pass: Pass,
    is_resumed: bool,
    /// Limits the regions in progress, over all sections.
    slots: Semaphore,
    progress: Mutex<Progress>,
    restored_keyspaces: Mutex<BTreeSet<u32>>,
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
    let (header, exporter) = (&job.header, Exporter::new(job, Pass::Rest, is_resumed, report));
    let (pieces, sections) = if header.sections.is_empty() {
        (Box::pin(exporter.section(0)).await?.pieces.into_owned(), Vec::new())
    } else {
        let exports = stream::iter(sections::numbers(header)).map(async |number| {
            let section = exporter.section(number).await?;
            exporter.confirm_raw(&section.pieces).await?;
            let (digests, start) = (digests::sum(&section.pieces), header.sections[number].start.clone());
            Ok::<_, Error>((digests, section.write(&exporter.stem(), start).await?))
        });
        let mut written: Vec<_> = exports.buffer_unordered(SECTIONS_AT_ONCE).try_collect().await?;
        written.sort_by(|(_, a), (_, b)| a.start.cmp(&b.start));
        written.into_iter().unzip()
    };
    Ok(Contents {
        pieces,
        sections,
        restored_keyspaces: exporter.restored_keyspaces.into_inner(),
    })
}

/// Runs a pass over the raw keys. Its result is in the checkpoints.
pub(super) async fn export_raw(job: &Job<'_>, pass: Pass, is_resumed: bool, report: Report<'_>) -> Result<()> {
    let exporter = Exporter::new(job, pass, is_resumed, report);
    let exports = stream::iter(sections::numbers(&job.header)).map(async |number| exporter.section(number).await.map(drop));
    exports.buffer_unordered(SECTIONS_AT_ONCE).try_collect().await
}

impl Contents {
    /// Returns those that have a data file.
    pub fn families(&self) -> BTreeSet<i32> {
        let with_file = self.pieces.iter().filter(|piece| piece.file.is_some());
        let of_sections = self.sections.iter().flat_map(|section| section.families.iter().copied());
        with_file.map(|piece| span::of(piece).family).chain(of_sections).collect()
    }
}

impl<'a> Exporter<'a> {
    fn new(job: &'a Job<'a>, pass: Pass, is_resumed: bool, report: Report<'a>) -> Exporter<'a> {
        let phase = match pass {
            Pass::Copy => "copy",
            Pass::Replay => "replay",
            Pass::Rest => "backup",
        };
        let total = sections::numbers(&job.header).len() as u64 * PROGRESS_PER_SECTION;
        Exporter {
            job,
            pass,
            is_resumed,
            slots: Semaphore::new(job.cluster.concurrency()),
            progress: Mutex::new(Progress::start(phase, total, report)),
            restored_keyspaces: Mutex::default(),
            report,
        }
    }

    /// The pieces of the result cover the keys of this pass, unless it has lost a copy.
    async fn section(&self, number: usize) -> Result<Section<'static>> {
        let (Job { cluster, header, .. }, pass) = (self.job, self.pass);
        let mut section = Section::empty(&self.job.directory, header, number)?;
        let raw_keys = raw::possible_keys(cluster.api, &section.spans);
        let (directory, spans) = (
            &section.directory,
            if pass == Pass::Rest { &section.spans } else { &raw_keys },
        );
        if spans.is_empty() && pass != Pass::Rest {
            self.progress.lock().advance(PROGRESS_PER_SECTION, 0, self.report);
            return Ok(section);
        }
        let mut saved = self.read_checkpoints(directory).await?;
        // A store takes a missing directory for a missing mount, so an empty checkpoint creates it.
        if !header.sections.is_empty() && directory.local_path().is_some() {
            self.save_checkpoint(directory, Vec::new()).await?;
        }
        let mut gaps = span::arrange(spans, &mut saved);
        if self.is_resumed {
            *self.job.resumed_files.lock() += saved.iter().filter(|piece| piece.file.is_some()).count() as u64;
        }
        if pass != Pass::Copy && header.raw.is_some() {
            // These would have been read before the snapshot.
            let unread = Vec::from_iter(gaps.extract_if(.., |gap| gap.family() != Family::Txn));
            if raw::is_copied(header) && !raw::possible_keys(cluster.api, &unread).is_empty() {
                return Err(super::lost_snapshot("a file with raw keys is missing"));
            }
            saved.extend(unread.into_iter().map(|span| Piece {
                span: Some(span),
                ..Piece::default()
            }));
        }
        let parts = if pass == Pass::Replay {
            Vec::from_iter(saved.drain(..).map(|copy| (span::of(&copy), Some(copy))))
        } else {
            let backups = Vec::from_iter(self.job.base.iter().map(|base| &base.manifest).chain([header]));
            let parts = cluster.partition(&snapshot::cut(gaps, &backups)).await?;
            Vec::from_iter(parts.into_iter().map(|part| (part, None)))
        };
        let (exported, finished) = (Mutex::default(), Notify::new());
        let export = async {
            let done = self.export_parts(directory, &parts, &exported).await;
            done.map(|()| finished.notify_one())
        };
        tokio::try_join!(export, self.save_checkpoints(directory, &exported, &finished))?;
        if self.job.lost_copies.lock().reason.is_some() {
            return Ok(section);
        }
        saved.append(&mut exported.lock());
        span::arrange(spans, &mut saved);
        invariants::check_manifest(spans, &saved);
        let restored = saved.iter().filter_map(|piece| piece.restored_keyspace);
        self.restored_keyspaces.lock().extend(restored);
        section.pieces = saved.into();
        Ok(section)
    }

    /// Returns the pieces of earlier runs and passes whose files exist. The index of a finished section is a checkpoint too.
    async fn read_checkpoints(&self, directory: &Directory) -> Result<Vec<Piece>> {
        if !self.is_resumed && !raw::is_copied(&self.job.header) {
            return Ok(Vec::new());
        }
        let (files, reads_copies) = (directory.list().await?.files, self.pass != Pass::Rest);
        let prefix = format!(
            "{}_",
            if reads_copies {
                self.job.header.id.clone()
            } else {
                self.stem()
            }
        );
        let own = |suffix: &str| {
            Vec::from_iter(
                files
                    .keys()
                    .filter(|name| name.starts_with(&prefix) && name.ends_with(suffix)),
            )
        };
        let names = if reads_copies {
            own(COPIES_SUFFIX)
        } else {
            own(INDEX_SUFFIX).into_iter().take(1).chain(own(CHECKPOINT_SUFFIX)).collect()
        };
        // The pieces of a `BackupCheckpoint` have the same field number.
        let reads = stream::iter(names).map(|name| directory.read_message::<RawCheckpoint>(name));
        let (mut reads, mut pieces) = (reads.buffered(REQUESTS_AT_ONCE), Vec::new());
        while let Some(read) = reads.next().await {
            match read {
                // Its ranges are exported again.
                Err(error) if error.is_bad_backup() => {}
                // Another run is still copying.
                Ok((copies, _)) if self.pass == Pass::Replay && Ts(copies.ts) >= self.raw_ts() => {}
                read => pieces.extend(read?.0.pieces),
            }
        }
        let lost = self.job.lost_copies.lock();
        pieces.retain(|piece| sections::missing_file(piece, &files).is_none() && !(reads_copies && lost.has(piece)));
        Ok(pieces)
    }

    async fn export_parts(&self, directory: &Directory, parts: &[Part], exported: &Mutex<Vec<Piece>>) -> Result<()> {
        // The families of a region count as done together, since most of them are empty.
        let exports = stream::iter(parts.chunk_by(|(a, _), (b, _)| a.start == b.start)).map(async |families| {
            let _slot = self.slots.acquire().await;
            for part in families {
                self.export(directory, part, exported).await?;
            }
            Ok::<_, Error>(families.len() as u64)
        });
        let (mut exports, mut done) = (exports.buffer_unordered(self.job.cluster.concurrency()), 0);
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

    async fn export(&self, directory: &Directory, (part, copy): &Part, exported: &Mutex<Vec<Piece>>) -> Result<()> {
        let Job {
            cluster,
            options,
            base,
            header,
            ..
        } = self.job;
        let snapshot_ts = match self.pass {
            Pass::Replay => self.raw_ts(),
            Pass::Copy | Pass::Rest => snapshot::ts_of(header, part),
        };
        let mut request = ExportRequest {
            source: Some(RegionSpan {
                reads_recovery_point: self.job.has_fenced_keys,
                ..RegionSpan::default()
            }),
            storage: directory.location.to_wire(),
            backup_id: header.id.clone(),
            snapshot_ts: snapshot_ts.0,
            base_ts: base.as_ref().map_or(0, |base| snapshot::ts_of(&base.manifest, part).0),
            rate_limit: options.rate_limit,
            format: header.format,
            skips_unchanged: self.job.skips_unchanged,
            starts_journal: self.pass == Pass::Copy,
            copy: copy.clone(),
            ..ExportRequest::default()
        };
        let step = async |route: Route| {
            let piece = self.job.export_piece(&route, &mut request).await?;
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
        match (cluster.walk(part.clone(), step).await, copy) {
            (Err(error), Some(copy)) if history::is_broken_read(&error) => {
                self.job.lost_copies.lock().add(copy, &error);
                Ok(())
            }
            (exported, _) => exported,
        }
    }

    /// Periodically records the new pieces. A pass over the raw keys records all of them, for the next pass.
    async fn save_checkpoints(&self, directory: &Directory, exported: &Mutex<Vec<Piece>>, finished: &Notify) -> Result<()> {
        let (mut saved, mut is_finished) = (0, false);
        while !is_finished {
            is_finished = runtime::timeout(CHECKPOINT_INTERVAL, finished.notified()).await.is_ok();
            let pieces = exported.lock()[saved..].to_vec();
            let is_due = match self.pass {
                Pass::Copy | Pass::Replay if is_finished => !pieces.is_empty(),
                Pass::Copy | Pass::Rest if !is_finished => pieces.iter().any(|piece| piece.file.is_some()),
                _ => false,
            };
            if is_due {
                saved += pieces.len();
                self.confirm_raw(&pieces).await?;
                self.save_checkpoint(directory, pieces).await?;
            }
        }
        Ok(())
    }

    async fn save_checkpoint(&self, directory: &Directory, pieces: Vec<Piece>) -> Result<()> {
        if self.pass == Pass::Copy {
            let name = format!("{}_{}{COPIES_SUFFIX}", self.job.header.id, random_id());
            let ts = self.job.cluster.timestamp().await?.0;
            return directory.create_message(&name, &RawCheckpoint { pieces, ts }).await;
        }
        let name = format!("{}_{}{CHECKPOINT_SUFFIX}", self.stem(), random_id());
        directory.create_message(&name, &BackupCheckpoint { pieces }).await
    }

    /// Starts the names of the checkpoints that belong to one snapshot.
    fn stem(&self) -> String {
        let header = &self.job.header;
        if raw::is_copied(header) {
            format!("{}_{}", header.id, self.raw_ts())
        } else {
            header.id.clone()
        }
    }

    fn raw_ts(&self) -> Ts {
        Ts(self.job.header.raw.unwrap_or_default().ts)
    }

    /// A copy of the cluster that resumes this backup must not adopt raw pieces that are newer than its header.
    async fn confirm_raw(&self, pieces: &[Piece]) -> Result<()> {
        if let Some(owner) = &self.job.owner
            && (self.pass == Pass::Copy || self.job.header.raw.is_none())
            && pieces.iter().any(|piece| span::of(piece).family() != Family::Txn)
        {
            owner.confirm().await?;
        }
        Ok(())
    }
}
