//! One stored backup: its manifest, its chain of bases, and the checks of its files.

use std::collections::BTreeSet;

use base::{Ts, WallTime};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use proto::ferrite_backup::{DataFile, Manifest, Span};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use storage::ApiVersion;

use crate::blocking::unblock;
use crate::data_file::Decoder;
use crate::directory::Directory;
use crate::error::Defect;
use crate::migrate::snapshot_time;
use crate::sections::{self, Section};
use crate::summary::{BR_INDEX, MANIFEST, STARTED, Summary, Totals};
use crate::tikv::TikvBackup;
use crate::{Coverage, Error, Location, ReadOptions, Report, Result, span};

/// A backup that a [`Catalog`](crate::catalog::Catalog) has found.
pub struct Entry {
    pub location: Location,
    pub summary: Result<Summary>,
    /// Why the backup cannot be restored, although its manifest is valid: it or one of its bases lacks a file.
    pub broken: Option<Error>,
    /// A copy of the directory's owner has taken it. Only a restore that names the backup uses it.
    pub is_foreign: bool,
    pub directory: Directory,
    /// The manifest without its pieces, sections and etcd keys. An incomplete backup has one too, and a finished one in TiKV's
    /// format has none.
    pub header: Option<Manifest>,
    /// If its manifest is in an archive tier, a time after its snapshot. Nothing else is known about it then.
    pub archived_before: Option<WallTime>,
    /// Other backups may be below this one. See [`migrate`](crate::migrate).
    pub(crate) may_have_directories: bool,
    /// `broken` then shows a missing data file only after [`Entry::check_sections`].
    pub(crate) has_sections: bool,
}

pub struct Backup {
    pub directory: Directory,
    pub manifest: Manifest,
    pub manifest_file: DataFile,
}

/// The encoding of the backup's keys, which is the same in API V1 with and without TTL.
pub(crate) fn api(manifest: &Manifest) -> ApiVersion {
    let is_v2 = manifest.api_version == ApiVersion::V2.name();
    if is_v2 { ApiVersion::V2 } else { ApiVersion::V1 }
}

/// The file with which a schedule or a prune marks a backup that it has verified. It starts with the backup's ID, so every release
/// prunes it with the backup.
pub fn verified_marker(id: &str) -> String {
    format!("{id}_VERIFIED")
}

pub fn is_removed(keyspace: &KeyspaceMeta) -> bool {
    keyspace.state() == KeyspaceState::Tombstone
}

/// Returns the name of a keyspace, or its id if it has none.
pub fn keyspace_name(known: &[KeyspaceMeta], id: u32) -> String {
    let found = known.iter().find(|keyspace| keyspace.id == id);
    found.map_or_else(|| id.to_string(), |keyspace| keyspace.name.clone())
}

fn whole_keyspaces(manifest: &Manifest) -> impl Iterator<Item = &KeyspaceMeta> {
    let is_whole = |keyspace: &&KeyspaceMeta| !is_removed(keyspace) && !manifest.incomplete_keyspaces.contains(&keyspace.id);
    manifest.keyspaces.iter().filter(is_whole)
}

impl Entry {
    /// The ids and names of the keyspaces that the backup restores.
    pub fn keyspaces(&self) -> Vec<(u32, String)> {
        let whole = self.restorable_header().into_iter().flat_map(whole_keyspaces);
        whole.map(|keyspace| (keyspace.id, keyspace.name.clone())).collect()
    }

    /// Returns `None` for an unreadable backup, and for a finished one in TiKV's format.
    pub fn snapshot_time(&self) -> Option<WallTime> {
        self.header.as_ref().map(snapshot_time)
    }

    /// The manifest without its pieces, if the backup is in Ferrite's format, can be restored, and is not foreign.
    pub fn restorable_header(&self) -> Option<&Manifest> {
        self.finished_header().filter(|_| self.broken.is_none())
    }

    /// Like [`Entry::restorable_header`], also for a backup that has lost a file.
    pub fn finished_header(&self) -> Option<&Manifest> {
        self.header.as_ref().filter(|_| self.summary.is_ok() && !self.is_foreign)
    }

    /// Returns true if the backup can be restored, and a schedule or a prune has read all its pairs.
    pub async fn is_verified(&self) -> Result<bool> {
        match self.restorable_header() {
            Some(header) => self.directory.exists(&verified_marker(&header.id)).await,
            None => Ok(false),
        }
    }

    /// Lists the data files of each section, and sets `broken` if one is missing.
    pub(crate) async fn check_sections(&mut self, report: Report<'_>) {
        if self.has_sections && self.broken.is_none() {
            self.broken = match Backup::read(self.directory.clone()).await {
                Ok(backup) => backup.check_files_exist(report).await.err(),
                Err(error) => Some(error),
            };
        }
    }

    /// Like [`Entry::check_sections`], also for the bases. Returns the defect, and fails if a file cannot be checked.
    pub(crate) async fn find_missing_file(&self) -> Result<Option<Error>> {
        if !self.has_sections && self.header.as_ref().is_none_or(|header| header.base.is_none()) {
            return Ok(None);
        }
        match Backup::open_whole_chain(self.directory.clone()).await {
            Err(error) if error.is_bad_backup() => Ok(Some(error)),
            opened => opened.map(|_| None),
        }
    }

    /// Copies an entry without errors. `directory` has the connections for the copy.
    pub(crate) fn clone_if_whole(&self, directory: Directory) -> Option<Entry> {
        let summary = self.summary.as_ref().ok().filter(|_| self.broken.is_none())?;
        Some(Entry {
            location: self.location.clone(),
            summary: Ok(summary.clone()),
            broken: None,
            directory,
            header: self.header.clone(),
            ..*self
        })
    }

    pub(crate) fn unreadable(directory: Directory, error: Error) -> Entry {
        Entry {
            location: directory.location.clone(),
            summary: Err(error),
            broken: None,
            directory,
            header: None,
            archived_before: None,
            is_foreign: false,
            may_have_directories: true,
            has_sections: false,
        }
    }

    /// Returns `None` if the directory has no backup.
    pub async fn read(directory: Directory, options: &ReadOptions) -> Option<Entry> {
        let (mut read, mut started) = (Backup::read(directory.clone()).await, None);
        if matches!(read, Err(Error::Incomplete { .. })) {
            match directory.read_message::<Manifest>(STARTED).await {
                Ok((header, _)) => started = Some(header),
                // It has just been finished or deleted.
                Err(Error::Missing { .. }) => read = Backup::read(directory.clone()).await,
                Err(error) => read = Err(error),
            }
        }
        let (mut may_have_directories, mut has_sections) = (true, false);
        let (summary, broken, header) = match read {
            Err(Error::Missing { .. }) => return None,
            Err(Error::WrittenByBr { .. }) => match TikvBackup::read(directory.clone(), options).await {
                Ok(backup) => (Ok(backup.summary()), backup.check_files_exist().await.err(), None),
                Err(error) => (Err(error), None, None),
            },
            Err(error) => (Err(error), None, started),
            Ok(backup) => {
                let checked = backup.check_cheaply().await;
                may_have_directories = !checked.as_ref().is_ok_and(Vec::is_empty);
                has_sections = !backup.manifest.sections.is_empty();
                (Ok(backup.summary()), checked.err(), Some(backup.manifest))
            }
        };
        let stamp = match summary {
            Err(Error::Archived { .. }) => directory.stamp(MANIFEST).await,
            _ => None,
        };
        Some(Entry {
            // Modification times may be whole seconds.
            archived_before: stamp.map(|stamp| WallTime(stamp.modified().0 + 1000)),
            location: directory.location.clone(),
            summary,
            broken,
            directory,
            header: header.map(|header| {
                detach(&Manifest {
                    pieces: Vec::new(),
                    sections: Vec::new(),
                    etcd: None,
                    ..header
                })
            }),
            has_sections,
            is_foreign: false,
            may_have_directories,
        })
    }
}

impl Backup {
    pub async fn open(location: &Location) -> Result<Backup> {
        Backup::read(Directory::open(location.clone())?).await
    }

    /// Like [`Backup::open`], with the connections of `directory`.
    pub async fn read(directory: Directory) -> Result<Backup> {
        let location = directory.location.to_string();
        let (mut manifest, manifest_file) = match directory.read_message::<Manifest>(MANIFEST).await {
            Err(Error::Missing { .. }) if directory.exists(BR_INDEX).await? => return Err(Error::WrittenByBr { location }),
            Err(Error::Missing { .. }) if directory.exists(STARTED).await? => return Err(Error::Incomplete { location }),
            // A backup that finishes between these requests has neither file at the moment when it is asked for.
            Err(Error::Missing { .. }) => directory.read_message::<Manifest>(MANIFEST).await?,
            read => read?,
        };
        sections::check_manifest(&directory, &mut manifest)?;
        Ok(Backup {
            directory,
            manifest,
            manifest_file,
        })
    }

    /// Opens a backup and its bases, newest first.
    pub async fn open_chain(location: &Location) -> Result<Vec<Backup>> {
        Backup::read_chain(Directory::open(location.clone())?).await
    }

    /// Like [`Backup::open_chain`], but also checks that every data file exists and has its size.
    pub async fn open_whole_chain(directory: Directory) -> Result<Vec<Backup>> {
        let chain = Backup::read_chain(directory).await?;
        for backup in &chain {
            backup.check_files_exist(&|_| {}).await?;
        }
        Ok(chain)
    }

    pub(crate) async fn check_chain_cheaply(directory: Directory) -> Result<()> {
        for backup in Backup::read_chain(directory).await? {
            backup.check_cheaply().await?;
        }
        Ok(())
    }

    pub(crate) async fn read_chain(directory: Directory) -> Result<Vec<Backup>> {
        let mut chain = vec![Backup::read(directory).await?];
        while let Some(increment) = chain.last()
            && let Some(link) = &increment.manifest.base
        {
            let location = increment.directory.location.join(&link.path);
            let unusable = |reason: String| Error::Base {
                location: location.to_string(),
                reason,
            };
            let base = match Backup::read(increment.directory.join(&link.path)?).await {
                Err(error) if error.is_bad_backup() => return Err(unusable(error.to_string())),
                opened => opened?,
            };
            if base.manifest.id != link.id || base.manifest.snapshot_ts >= increment.manifest.snapshot_ts {
                return Err(unusable(format!(
                    "{} was based on another backup",
                    increment.directory.location
                )));
            }
            chain.push(base);
        }
        Ok(chain)
    }

    /// Reads the sections, and returns each data file with its directory and its keys.
    pub fn files(&self) -> impl Stream<Item = Result<(Directory, Span, DataFile)>> + Unpin {
        self.files_of(sections::numbers(&self.manifest).collect())
    }

    /// Like [`Backup::files`], for the sections with these numbers.
    pub fn files_of(&self, numbers: Vec<usize>) -> impl Stream<Item = Result<(Directory, Span, DataFile)>> + Unpin {
        let files_of = |section: Section| {
            let files = Vec::from_iter(section.files().map(|(span, file)| (span, file.clone())));
            let directory = section.directory;
            stream::iter(files).map(move |(span, file)| Ok((directory.clone(), span, file)))
        };
        let read = move |number| Section::read(&self.directory, &self.manifest, number);
        Box::pin(stream::iter(numbers).then(read)).map_ok(files_of).try_flatten()
    }

    /// Chooses the sections that a repeated verification reads: those with a file that is newer than the manifest, and a share of
    /// the others. Any `turns` consecutive values of `turn` cover them all.
    pub async fn sections_to_reread(&self, turn: u64, turns: u64) -> Result<Vec<usize>> {
        let numbers = sections::numbers(&self.manifest);
        if turns <= 1 {
            return Ok(numbers.collect());
        }
        let finished = self.directory.stamp(MANIFEST).await.map(|stamp| stamp.modified());
        let mut chosen = Vec::new();
        for number in numbers {
            let directory = Section::empty(&self.directory, &self.manifest, number)?.directory;
            if number as u64 % turns == turn % turns || Some(directory.list().await?.modified) > finished {
                chosen.push(number);
            }
        }
        Ok(chosen)
    }

    /// The families that have a data file.
    pub fn families(&self) -> BTreeSet<i32> {
        let Manifest { pieces, sections, .. } = &self.manifest;
        let own = pieces
            .iter()
            .filter(|piece| piece.file.is_some())
            .map(|piece| span::of(piece).family);
        own.chain(sections.iter().flat_map(|section| section.families.iter().copied()))
            .collect()
    }

    pub fn totals(&self) -> Totals {
        let Manifest { pieces, sections, .. } = &self.manifest;
        let of_sections = sections.iter().map(|section| Totals {
            files: section.files,
            pairs: section.pairs,
            bytes: section.bytes,
            stored_bytes: section.stored_bytes,
        });
        of_sections
            .chain([Totals::of(pieces.iter().filter_map(|piece| piece.file.as_ref()))])
            .sum()
    }

    pub fn summary(&self) -> Summary {
        let location = &self.directory.location;
        let incomplete = self.manifest.incomplete_keyspaces.iter();
        let summary = Summary {
            location: location.to_string(),
            format: "ferrite",
            snapshot_ts: Ts(self.manifest.snapshot_ts),
            snapshot_time: snapshot_time(&self.manifest),
            source_times: self.manifest.source_times.clone(),
            source_time: None,
            api_version: self.manifest.api_version.clone(),
            base: self.manifest.base.as_ref().map(|base| location.join(&base.path).to_string()),
            totals: self.totals(),
            cluster_id: self.manifest.cluster_id,
            coverage: Coverage::of(api(&self.manifest), &self.manifest.spans),
            keyspaces: whole_keyspaces(&self.manifest)
                .map(|keyspace| keyspace.name.clone())
                .collect(),
            incomplete_keyspaces: incomplete.map(|id| keyspace_name(&self.manifest.keyspaces, *id)).collect(),
        };
        summary.select(&self.manifest.spans)
    }

    /// Checks that every data file exists and has its size.
    pub async fn check_files_exist(&self, report: Report<'_>) -> Result<()> {
        sections::check_files_exist(&self.directory, &self.manifest, report).await
    }

    /// Checks the files that the manifest lists itself, or else that no deletion has begun. Returns the subdirectories that may
    /// have other backups.
    async fn check_cheaply(&self) -> Result<Vec<String>> {
        let Some(index) = sections::index_of(&self.manifest, 0) else {
            return Section::read(&self.directory, &self.manifest, 0)
                .await?
                .check_files_exist()
                .await;
        };
        let first = Section::empty(&self.directory, &self.manifest, 0)?.directory;
        // Only a download states the cause of a failure.
        if first.stamp(&index.name).await.is_none() {
            first.download(&index.name).await?;
        }
        let mut directories = self.directory.list().await?.directories;
        directories.retain(|name| name != sections::DIRECTORY);
        Ok(directories)
    }
}

/// Copies a message. Its keys otherwise keep the whole buffer in memory from which it was decoded.
pub fn detach<M: Message + Default>(message: &M) -> M {
    M::decode(message.encode_to_vec().as_slice()).expect("a message decodes its own encoding")
}

/// Reads every pair of a data file.
pub async fn verify_file(directory: &Directory, span: Span, file: &DataFile, snapshot_ts: Ts) -> Result<()> {
    let (body, expected_pairs) = (directory.read_expected(file).await?, file.pairs);
    let checked = unblock(move || {
        let (mut decoder, mut pairs) = (Decoder::new(&body, span.family())?, 0);
        while let Some(version) = decoder.read()? {
            if !span::contains(&span, version.key) || version.commit_ts > snapshot_ts {
                return Err(Defect::Corrupt("a pair is outside its range or snapshot"));
            }
            pairs += 1;
        }
        (pairs == expected_pairs)
            .then_some(())
            .ok_or(Defect::Corrupt("wrong number of pairs"))
    });
    checked.await.map_err(|defect| directory.defective(&file.name, defect))
}
