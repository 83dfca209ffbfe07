//! [`copy`]: copies backups and their logs to another location, while the jobs at the source go on.
//!
//! It reads the catalogs once, and copies what those restore. Each file follows all that it depends on, so the copy is valid at every
//! moment, and a repetition skips the files that it finds. A [`Hold`] keeps prunes away from the source.

use std::cell::RefCell;
use std::collections::BTreeMap;

use base::runtime;
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::{DataFile, LogSegment};

use crate::catalog::{Catalog, Entry};
use crate::directory::Directory;
use crate::hold::Hold;
use crate::log::name::{STANDBY_SUFFIX, SegmentKind, SegmentName};
use crate::log::{self, Log, Track, etcd, stated};
use crate::stored::Backup;
use crate::summary::{MANIFEST, STARTED};
use crate::{Error, Location, Progress, ReadOptions, Report, Result, ownership, sections};

/// Each is in memory, and has up to 32 MiB.
const FILES_AT_ONCE: usize = 8;
/// A follower may replace a file between a listing and its read.
const LISTINGS_MAX: usize = 5;

#[derive(Default)]
pub struct Copied {
    pub backups: u64,
    pub logs: u64,
    /// The data files that this run has written, and their size.
    pub files: u64,
    pub bytes: u64,
    /// The data files that the target already had.
    pub resumed_files: u64,
    /// The finished backups and the segments of logs that the copy lacks, each with the reason.
    pub omitted: Vec<String>,
    pub warnings: Vec<String>,
}

struct Copier<'a> {
    copied: RefCell<Copied>,
    /// The IDs of the backups that were left out while copying.
    damaged: RefCell<Vec<String>>,
    progress: RefCell<Progress>,
    report: Report<'a>,
}

/// The files that a directory of the copy has already, with their sizes.
struct Target(Directory, BTreeMap<String, u64>);

/// Copies a backup, a directory of backups, or a destination with its schedules. Both locations need the same key.
pub async fn copy(from: &Location, to: &Location, report: Report<'_>) -> Result<Copied> {
    let is_below = |outer: &Location, inner| outer.path_to(inner).is_some_and(|path: String| !path.starts_with("../"));
    if from.service() == to.service() && (is_below(from, to) || is_below(to, from)) {
        return Err(refusal(to, "one location is inside the other"));
    }
    let (catalogs, root) = (
        Catalog::discover(from, &ReadOptions::default()).await?,
        Directory::open(to.clone())?,
    );
    let place = |location: &Location| root.join(&from.path_to(location).expect("it was found below the source"));
    let entries = Vec::from_iter(catalogs.iter().flat_map(|catalog| &catalog.backups));
    let backups = Vec::from_iter(entries.iter().copied().filter(|entry| entry.restorable_header().is_some()));
    check_source(from, to, &entries, &backups)?;
    for catalog in &catalogs {
        check_target(catalog, &place(catalog.location())?).await?;
    }
    let copier = Copier {
        copied: RefCell::new(Copied {
            omitted: entries.iter().filter_map(|entry| omission(entry)).collect(),
            ..Copied::default()
        }),
        damaged: RefCell::default(),
        progress: RefCell::new(Progress::start("copy", count_files(&catalogs, &backups), report)),
        report,
    };
    let held = backups
        .iter()
        .rev()
        .filter_map(|entry| Some((entry.directory.clone(), entry.header.as_ref()?.id.clone())));
    let hold = Hold::new(held.collect(), to.to_string());
    if let Err(error) = hold.take(runtime::wall()).await {
        let warning = format!("a prune of the source would interrupt the copy, because it cannot be marked as in use: {error}");
        copier.copied.borrow_mut().warnings.push(warning);
    }
    let work = async {
        for catalog in &catalogs {
            copier.copy_catalog(catalog, &place).await?;
        }
        Ok(())
    };
    let outcome: Result<()> = tokio::select! {
        biased;
        never = hold.keep_renewing() => match never {},
        outcome = Box::pin(work) => outcome,
    };
    hold.release().await;
    outcome.map(|()| copier.copied.into_inner())
}

fn check_source(from: &Location, to: &Location, entries: &[&Entry], backups: &[&Entry]) -> Result<()> {
    if backups.is_empty() {
        let reason = entries.iter().find_map(|entry| omission(entry));
        return Err(refusal(
            to,
            reason.unwrap_or_else(|| format!("{from} has no finished backup")),
        ));
    }
    for entry in backups {
        let base = entry.header.as_ref().and_then(|header| header.base.as_ref());
        let base = base.map(|link| entry.location.join(&link.path));
        if let Some(base) = base.filter(|base| backups.iter().all(|other| other.location != *base)) {
            return Err(refusal(
                to,
                format!("{} needs {base}; copy a directory that has both", entry.location),
            ));
        }
    }
    Ok(())
}

/// Fails unless the target is empty, or an earlier copy.
async fn check_target(catalog: &Catalog, to: &Directory) -> Result<()> {
    let found = Catalog::read(&to.location, &ReadOptions::default()).await?;
    let claims = |catalog: &Catalog| Vec::from_iter(catalog.ownership.records.iter().map(|record| record.term));
    let is_other_log = match (&found.log, &catalog.log) {
        // An interrupted copy may lack the ID.
        (Some(old), Some(new)) => {
            ![String::new(), log::read_id(&new.directory).await?].contains(&log::read_id(&old.directory).await?)
        }
        (old, _) => old.is_some(),
    };
    if is_other_log || claims(&found).iter().any(|term| !claims(catalog).contains(term)) {
        return Err(refusal(
            &to.location,
            "it belongs to another log or schedule; choose a new location",
        ));
    }
    for old in &found.backups {
        let source = catalog
            .location()
            .join(&to.location.path_to(&old.location).unwrap_or_default());
        let id = |entry: &Entry| entry.header.as_ref().map(|header| header.id.clone());
        if catalog
            .backups
            .iter()
            .any(|new| new.location == source && new.header.is_some() && id(new) != id(old))
        {
            return Err(refusal(&old.location, "it has another backup; choose a new location"));
        }
    }
    Ok(())
}

fn omission(entry: &Entry) -> Option<String> {
    let reason = match (&entry.summary, &entry.broken) {
        (Err(Error::Incomplete { .. }), _) => return None,
        (Err(error), _) | (_, Some(error)) => error.to_string(),
        _ if entry.restorable_header().is_some() => return None,
        _ if entry.is_foreign => "a copy of the cluster has taken it".to_owned(),
        _ => "it is in TiKV's format".to_owned(),
    };
    Some(format!("{}: {reason}", entry.location))
}

fn count_files(catalogs: &[Catalog], backups: &[&Entry]) -> u64 {
    let tracks = catalogs.iter().flat_map(|catalog| &catalog.log).flat_map(|log| &log.tracks);
    let of_logs = tracks.flat_map(|track| &track.segments).map(|name| u64::from(name.files));
    let of_backups = backups
        .iter()
        .filter_map(|entry| Some(entry.summary.as_ref().ok()?.totals.files));
    of_backups.chain(of_logs).sum()
}

fn refusal(to: &Location, reason: impl Into<String>) -> Error {
    let (location, reason) = (to.to_string(), reason.into());
    Error::CannotCopy { location, reason }
}

impl Copier<'_> {
    async fn copy_catalog(&self, catalog: &Catalog, place: &impl Fn(&Location) -> Result<Directory>) -> Result<()> {
        let to = place(catalog.location())?;
        // Without these, the files of a later branch or primary would be invisible or misread.
        for record in &catalog.ownership.records {
            to.join(ownership::DIRECTORY)?
                .create_message(&record.to_string(), &())
                .await?;
        }
        if let Some(succession) = catalog.succession.as_ref().filter(|own| own.subdirectory.is_empty()) {
            for handover in &succession.handovers[1..] {
                handover.write(&to).await?;
            }
        }
        let mut copied = Vec::new();
        for entry in &catalog.backups {
            let Some(header) = entry.restorable_header() else { continue };
            if header
                .base
                .as_ref()
                .is_some_and(|base| self.damaged.borrow().contains(&base.id))
            {
                self.omit(&entry.location, "its base was left out");
            } else if self.unless_damaged(&entry.location, self.copy_backup(entry, &place(&entry.location)?).await)? {
                self.copied.borrow_mut().backups += 1;
                copied.push(entry);
                continue;
            }
            self.damaged.borrow_mut().push(header.id.clone());
        }
        if let Some(log) = &catalog.log {
            self.copy_log(log, &copied, &to).await?;
        }
        Ok(())
    }

    /// Returns false if `outcome` shows a damaged file in `location`, which must not keep the rest from being copied.
    fn unless_damaged(&self, location: &Location, outcome: Result<()>) -> Result<bool> {
        match outcome {
            Err(error @ Error::File { .. }) if error.is_bad_backup() => {
                self.omit(location, &error.to_string());
                Ok(false)
            }
            outcome => outcome.map(|()| true),
        }
    }

    fn omit(&self, location: &Location, reason: &str) {
        self.copied.borrow_mut().omitted.push(format!("{location}: {reason}"));
    }

    async fn copy_backup(&self, entry: &Entry, to: &Directory) -> Result<()> {
        let Backup { directory, manifest, .. } = &Backup::read(entry.directory.clone()).await?;
        if !to.exists(MANIFEST).await? {
            // It shows that the backup is unfinished, and has not lost its manifest.
            to.create_message(STARTED, entry.header.as_ref().expect("it is restorable"))
                .await?;
        }
        for number in sections::numbers(manifest) {
            let section = sections::Section::read(directory, manifest, number).await?;
            let target = Target::list(sections::Section::empty(to, manifest, number)?.directory).await?;
            let files = stream::iter(section.files()).map(|(_, file)| self.copy_file(&section.directory, file, &target));
            files.buffer_unordered(FILES_AT_ONCE).try_collect::<()>().await?;
            if let Some(index) = sections::index_of(manifest, number) {
                copy_small(&section.directory, &index.name, &target).await?;
            }
        }
        copy_small(directory, MANIFEST, &Target::list(to.clone()).await?).await?;
        to.discard(STARTED).await;
        Ok(())
    }

    /// Copies the part of the log from its oldest base on.
    async fn copy_log(&self, log: &Log, backups: &[&Entry], parent: &Directory) -> Result<()> {
        let bases = backups.iter().filter(|base| log.window(base).is_some());
        let reaches = Vec::from_iter(bases.filter_map(|base| log.reaches(base.restorable_header()?)));
        if reaches.is_empty() {
            let warning = format!(
                "{} continues no complete backup yet, and was left out",
                log.directory.location
            );
            self.copied.borrow_mut().warnings.push(warning);
            return Ok(());
        }
        // The clock, the tenants and the etcd keys are read after the tracks were listed, so they cover all segments.
        let to = parent.join(log::DIRECTORY)?;
        let is_copied = |name: &str| name != log::HEADER && !name.starts_with(stated::DIRECTORY);
        copy_current(&log.directory, &to, is_copied).await?;
        let records = etcd::Record::directory(parent)?;
        copy_current(&etcd::Record::directory(&log.directory.join("..")?)?, &records, |_| true).await?;
        for record in etcd::Record::list(&records).await? {
            parent
                .join(stated::DIRECTORY)?
                .create_message(&record.statement(), &())
                .await?;
        }
        let mut copied = Vec::new();
        for (index, track) in log.tracks.iter().enumerate() {
            let start = reaches.iter().map(|of_base| of_base[index].start).min().unwrap_or_default();
            let segments = Vec::from_iter(
                track
                    .segments
                    .iter()
                    .filter(|name| name.to > start || name.confirmed == start),
            );
            let target = Target::list(to.join(log::track_name(&track.span))?).await?;
            for marker in track.files.names().filter(|name| name.ends_with(STANDBY_SUFFIX)) {
                target.0.create_message(&marker, &LogSegment::default()).await?;
            }
            let copies = stream::iter(&segments).map(async |name| {
                let part = track.directory.location.join(&name.to_string());
                self.unless_damaged(&part, self.copy_segment(track, name, &target).await)
                    .map(drop)
            });
            copies.buffered(FILES_AT_ONCE).try_collect::<()>().await?;
            copied.push(segments);
        }
        copy_small(&log.directory, log::HEADER, &Target::list(to).await?).await?;
        for (track, segments) in log.tracks.iter().zip(copied) {
            track.copy_statement(parent, &segments).await?;
        }
        self.copied.borrow_mut().logs += 1;
        Ok(())
    }

    async fn copy_segment(&self, track: &Track, name: &SegmentName, target: &Target) -> Result<()> {
        let file = name.to_string();
        if target.1.contains_key(&file) && name.change_files().all(|file| target.1.contains_key(&file)) {
            self.count(name.files.into(), None);
            return Ok(());
        }
        let segment = track.read(name).await?;
        let pieces = segment.replacements.iter().flat_map(|replacement| &replacement.pieces);
        for data in segment.changes.iter().chain(pieces.filter_map(|piece| piece.file.as_ref())) {
            self.copy_file(&track.directory, data, target).await?;
        }
        match name.kind {
            // The follower may have replaced it.
            SegmentKind::Idle => target.0.create_message(&file, &segment).await,
            SegmentKind::Plain | SegmentKind::Gaps => copy_small(&track.directory, &file, target).await,
        }
    }

    async fn copy_file(&self, from: &Directory, file: &DataFile, target: &Target) -> Result<()> {
        if target.1.get(&file.name) == Some(&file.size) {
            self.count(1, None);
            return Ok(());
        }
        let content = from.download(&file.name).await?;
        from.unseal_expected(file, content.clone()).await?;
        target.0.write(&file.name, content).await?;
        self.count(1, Some(file.size));
        Ok(())
    }

    fn count(&self, files: u64, written_bytes: Option<u64>) {
        let copied = &mut *self.copied.borrow_mut();
        match written_bytes {
            Some(bytes) => (copied.files, copied.bytes) = (copied.files + files, copied.bytes + bytes),
            None => copied.resumed_files += files,
        }
        self.progress
            .borrow_mut()
            .advance(files, written_bytes.unwrap_or(0), self.report);
    }
}

impl Target {
    async fn list(directory: Directory) -> Result<Target> {
        let files = directory.list().await?.files;
        Ok(Target(directory, files))
    }
}

/// Copies a file that is not data, unless the target has it.
async fn copy_small(from: &Directory, name: &str, target: &Target) -> Result<()> {
    if target.1.contains_key(name) {
        return Ok(());
    }
    let content = from.download(name).await?;
    from.unseal(name, content.clone()).await?;
    target.0.create(name, content).await
}

/// Copies the selected files of a directory in which newer ones replace older ones.
async fn copy_current(from: &Directory, to: &Directory, is_selected: impl Fn(&str) -> bool) -> Result<()> {
    let mut outcome = Ok(());
    for _ in 0..LISTINGS_MAX {
        let (files, target) = (from.list().await?.files, Target::list(to.clone()).await?);
        let names = files
            .keys()
            .filter(|name| is_selected(name) && !name.contains(crate::local::PARTIAL));
        let copies = stream::iter(names).map(|name| copy_small(from, name, &target));
        outcome = copies.buffer_unordered(FILES_AT_ONCE).try_collect().await;
        if !matches!(outcome, Err(Error::Missing { .. })) {
            break;
        }
    }
    outcome
}
