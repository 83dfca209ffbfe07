//! [`Section`]: a key range of a backup whose pieces and files fit in memory.
//!
//! ```text
//! MANIFEST                 the header, with the first key and the totals of each section
//! SECTIONS/ID_0/           about 1,000 regions
//!   ID_*.index               their pieces
//!   ID_*.data
//! SECTIONS/ID_1/
//! ```
//!
//! No file and no listing therefore has an entry for each region. A manifest without sections holds its pieces itself, and its
//! files are next to it. That is the format of small backups. It reads as one section. See RFC 39.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use proto::ferrite_backup::{self, BackupCheckpoint, DataFile, Family, Manifest, Piece, Span};

use crate::data_file::stored_files;
use crate::directory::Directory;
use crate::error::Defect;
use crate::summary::{MANIFEST, Totals};
use crate::{Error, Progress, Report, Result, envelope, random_id, span};

/// The name of the directory that has one for each section.
pub const DIRECTORY: &str = "SECTIONS";
pub const INDEX_SUFFIX: &str = ".index";
const SECTIONS_AT_ONCE: usize = 4;
const UNCOVERED: Defect = Defect::Corrupt("its files do not cover its key ranges");

pub struct Section<'a> {
    /// Where its files are.
    pub directory: Directory,
    /// Its part of the backup's keys.
    pub spans: Vec<Span>,
    /// In the order of `spans`, and then of their keys.
    pub pieces: Cow<'a, [Piece]>,
}

impl<'a> Section<'a> {
    /// Returns a section of the backup in `parent`, without its pieces.
    pub fn empty(parent: &Directory, manifest: &Manifest, number: usize) -> Result<Section<'a>> {
        let start_of = |number: usize| {
            manifest
                .sections
                .get(number)
                .map(|section| section.start.clone())
                .unwrap_or_default()
        };
        let (start, end) = (start_of(number), start_of(number + 1));
        Ok(Section {
            directory: if manifest.sections.is_empty() {
                parent.clone()
            } else {
                parent.join(&format!("{DIRECTORY}/{}_{number}", manifest.id))?
            },
            spans: manifest
                .spans
                .iter()
                .filter_map(|span| span::clip(span, &start, &end))
                .collect(),
            pieces: Cow::default(),
        })
    }

    pub async fn read(parent: &Directory, manifest: &'a Manifest, number: usize) -> Result<Section<'a>> {
        let mut section = Section::empty(parent, manifest, number)?;
        let Some(index) = index_of(manifest, number) else {
            section.pieces = Cow::Borrowed(&manifest.pieces);
            return Ok(section);
        };
        let body = section.directory.read_expected(index).await?;
        let mut pieces = BackupCheckpoint::decode(body).unwrap_or_default().pieces;
        if !sort_if_exact(&section.spans, &mut pieces) {
            return Err(section.directory.defective(&index.name, UNCOVERED));
        }
        section.pieces = pieces.into();
        Ok(section)
    }

    /// Writes the pieces to a new index. Returns the manifest's entry for a section that begins at `start`.
    pub async fn write(self, backup_id: &str, start: Bytes) -> Result<ferrite_backup::Section> {
        let Totals {
            files,
            pairs,
            bytes,
            stored_bytes,
        } = Totals::of(self.files().map(|(_, file)| file));
        let families = BTreeSet::from_iter(self.files().map(|(span, _)| span.family))
            .into_iter()
            .collect();
        let digest = self.pieces.iter().fold(0, |sum, piece| sum ^ piece.digest);
        let mut content = envelope::begin();
        BackupCheckpoint {
            pieces: self.pieces.into_owned(),
        }
        .encode(&mut content)
        .expect("a vector grows");
        let checksum = envelope::seal(&mut content);
        let (name, size) = (format!("{backup_id}_{}{INDEX_SUFFIX}", random_id()), content.len() as u64);
        self.directory.create(&name, content.into()).await?;
        let index = Some(DataFile {
            name,
            size,
            checksum,
            ..DataFile::default()
        });
        Ok(ferrite_backup::Section {
            start,
            index,
            files,
            pairs,
            bytes,
            stored_bytes,
            digest,
            families,
        })
    }

    pub fn files(&self) -> impl Iterator<Item = (Span, &DataFile)> {
        self.pieces
            .iter()
            .filter_map(|piece| Some((span::of(piece), piece.file.as_ref()?)))
    }

    /// Checks that every data file exists and has its size. Returns the subdirectories, which the same listing shows.
    pub(crate) async fn check_files_exist(&self) -> Result<Vec<String>> {
        let listing = self.directory.list().await?;
        let Some(name) = self.pieces.iter().find_map(|piece| missing_file(piece, &listing.files)) else {
            return Ok(listing.directories);
        };
        if listing.files.contains_key(name) {
            return Err(self.directory.defective(name, Defect::Corrupt("it has the wrong size")));
        }
        let path = self.directory.show(name);
        if self.directory.exists(name).await? {
            let reason = "it exists, but the listing of its directory omits it".to_owned();
            return Err(Error::Storage {
                path,
                reason,
                is_denied: false,
            });
        }
        Err(Error::Missing { path })
    }
}

/// The numbers of a backup's sections.
pub fn numbers(manifest: &Manifest) -> Range<usize> {
    0..manifest.sections.len().max(1)
}

/// The numbers of the sections whose range overlaps that of `span`.
pub fn overlapping(manifest: &Manifest, span: &Span) -> Range<usize> {
    let later = manifest.sections.get(1..).unwrap_or_default();
    let first = later.partition_point(|section| section.start <= span.start);
    first..later.partition_point(|section| span::is_before(&section.start, &span.end)) + 1
}

/// Returns `None` if the manifest holds the pieces itself.
pub fn index_of(manifest: &Manifest, number: usize) -> Option<&DataFile> {
    manifest.sections.get(number)?.index.as_ref()
}

/// Reads the sections in order. A read ahead would time out while the caller works on an earlier section.
pub fn read_all<'a>(parent: &'a Directory, manifest: &'a Manifest) -> impl Stream<Item = Result<Section<'a>>> + Unpin {
    Box::pin(stream::iter(numbers(manifest)).then(move |number| Section::read(parent, manifest, number)))
}

/// Checks that every index and every data file of a backup exists and has its size.
pub async fn check_files_exist(parent: &Directory, manifest: &Manifest, report: Report<'_>) -> Result<()> {
    let mut progress = Progress::start("list", manifest.sections.len() as u64, report);
    let check = async |number| Section::read(parent, manifest, number).await?.check_files_exist().await;
    let mut checks = stream::iter(numbers(manifest)).map(check).buffered(SECTIONS_AT_ONCE);
    while checks.try_next().await?.is_some() {
        progress.advance(1, 0, report);
    }
    Ok(())
}

/// The name of a file of the piece that `files` does not list with its full size.
pub fn missing_file<'a>(piece: &'a Piece, files: &BTreeMap<String, u64>) -> Option<&'a str> {
    let mut stored = stored_files(piece.file.as_ref()?).into_iter();
    stored.find_map(|(name, size)| (files.get(name) != Some(&size)).then_some(name))
}

/// The directories of the sections in `parent` whose names start with `prefix`. The first section comes first.
pub(crate) async fn directories(parent: &Directory, prefix: &str) -> Result<Vec<Directory>> {
    let all = parent.join(DIRECTORY)?;
    let mut names = all.list().await?.directories;
    names.retain(|name| name.starts_with(prefix));
    names.sort();
    names.iter().map(|name| all.join(name)).collect()
}

/// Deletes the sections of the backups in `parent` whose IDs start with `prefix`, but nothing behind a symbolic link.
///
/// The index of the first section goes first. Its absence shows the catalog that an interrupted deletion has broken the backup.
pub async fn delete(parent: &Directory, prefix: &str, report: Report<'_>) -> Result<()> {
    let all = parent.join(DIRECTORY)?;
    if all.is_link().await {
        return Ok(());
    }
    let sections = directories(parent, prefix).await?;
    let mut progress = Progress::start("delete", sections.len() as u64, report);
    let (first, others) = sections.split_at(sections.len().min(1));
    for group in [first, others] {
        let mut deletions = stream::iter(group)
            .map(|section| delete_one(section, prefix))
            .buffer_unordered(SECTIONS_AT_ONCE);
        while deletions.try_next().await?.is_some() {
            progress.advance(1, 0, report);
        }
    }
    all.remove_if_empty().await;
    Ok(())
}

/// Checks that the pieces or the sections of a finished backup cover its keys, and sorts the pieces.
pub(crate) fn check_manifest(parent: &Directory, manifest: &mut Manifest) -> Result<()> {
    let Manifest {
        spans, pieces, sections, ..
    } = manifest;
    let is_covered = match sections.first() {
        None => sort_if_exact(spans, pieces),
        Some(first) => {
            first.start.is_empty()
                && sections.is_sorted_by(|a, b| a.start < b.start)
                && sections.iter().all(|section| section.index.is_some())
        }
    };
    let knows_families = !spans.is_empty() && spans.iter().all(|span| Family::try_from(span.family).is_ok());
    if is_covered && knows_families {
        Ok(())
    } else {
        Err(parent.defective(MANIFEST, UNCOVERED))
    }
}

/// Returns false unless `pieces` have each key of `spans` exactly once.
fn sort_if_exact(spans: &[Span], pieces: &mut Vec<Piece>) -> bool {
    let count = pieces.len();
    span::arrange(spans, pieces).is_empty() && pieces.len() == count
}

async fn delete_one(section: &Directory, prefix: &str) -> Result<()> {
    if !section.is_link().await {
        let mut files = Vec::from_iter(
            section
                .names()
                .await?
                .files
                .into_iter()
                .filter(|name| name.starts_with(prefix)),
        );
        files.sort_by_key(|name| !name.ends_with(INDEX_SUFFIX));
        section.delete(&files).await?;
        section.remove_if_empty().await;
    }
    Ok(())
}
