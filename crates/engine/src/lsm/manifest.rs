//! The manifest: a [`Version`] on disk.
//!
//! The file is a protobuf message followed by its CRC-32. Each change replaces the whole file by an atomic rename.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::dir::{Dir, sync_dir};
use super::span::Span;
use super::sst::{Files, Sst, corrupt, read_error};
use super::version::{BOTTOM, Extent, Position, Version};
use crate::disk::Disk;
use crate::{Cf, Error, Result};

const FILE: &str = "MANIFEST";
const NEW_FILE: &str = "MANIFEST.new";
/// The bounds of a whole SST are recorded only up to this length, which keeps the manifest small.
const OPTIONAL_BOUNDS_BYTES_MAX: usize = 512;

#[derive(Message)]
pub struct Manifest {
    /// In the order of [`Cf::ALL`].
    #[prost(message, repeated, tag = "1")]
    pub families: Vec<FamilyRecord>,
}

#[derive(Message)]
pub struct FamilyRecord {
    #[prost(uint64, tag = "1")]
    pub flushed: u64,
    /// Newest first.
    #[prost(message, repeated, tag = "2")]
    pub runs: Vec<RunRecord>,
}

#[derive(Message)]
pub struct RunRecord {
    #[prost(uint32, tag = "1")]
    pub level: u32,
    #[prost(message, repeated, tag = "2")]
    pub extents: Vec<ExtentRecord>,
}

/// The bounds may be empty if the extent is the whole SST. With them, an SST whose metadata is corrupt has a known range.
#[derive(Message)]
pub struct ExtentRecord {
    #[prost(uint64, tag = "1")]
    pub sst: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
}

impl Manifest {
    pub fn of(version: &Version) -> Manifest {
        let extent = |extent: &Extent| {
            let is_omitted = extent.is_whole()
                && extent.span.start.len() + extent.span.end.len() > OPTIONAL_BOUNDS_BYTES_MAX
                && extent.sst.is_readable();
            let bound = |key: &Bytes| if is_omitted { Bytes::new() } else { key.clone() };
            ExtentRecord {
                sst: extent.sst.id,
                start: bound(&extent.span.start),
                end: bound(&extent.span.end),
            }
        };
        let family = |cf| FamilyRecord {
            flushed: version[cf].flushed,
            runs: (version[cf].runs())
                .map(|(position, run)| RunRecord {
                    level: position.level.into(),
                    extents: run.extents.iter().map(extent).collect(),
                })
                .collect(),
        };
        Manifest {
            families: Cf::ALL.into_iter().map(family).collect(),
        }
    }

    /// Writes and syncs the new manifest under a temporary name, and returns its directory. A failure changes nothing.
    pub fn prepare(&self, disk: &Disk, dir: &Path) -> Result<Dir> {
        let mut bytes = self.encode_to_vec();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        let written = disk.retry_open(|| File::create(dir.join(NEW_FILE))).and_then(|file| {
            disk.write_all(&file, &bytes)?;
            file.sync_all()
        });
        written.map_err(|e| Error::from_io("write the manifest", dir, e))?;
        Dir::open(disk, dir)
    }

    /// Makes the prepared manifest the current one. A transient error changes nothing. After any other, either of the two
    /// manifests can be on disk, so the engine must stop.
    pub fn install(dir: &Dir) -> Result<()> {
        let path = &dir.path;
        fs::rename(path.join(NEW_FILE), path.join(FILE)).map_err(|e| Error::from_io("replace the manifest", path, e))?;
        dir.sync()
    }

    fn read(dir: &Path) -> Result<Manifest> {
        let path = dir.join(FILE);
        let bytes = fs::read(&path).map_err(|e| read_error(&path, e))?;
        let (message, _) = bytes
            .split_last_chunk()
            .filter(|(message, checksum)| crc32fast::hash(message) == u32::from_le_bytes(**checksum))
            .ok_or_else(|| corrupt(&path, "checksum mismatch"))?;
        let is_valid = |manifest: &Manifest| {
            let mut runs = manifest.families.iter().flat_map(|family| &family.runs);
            manifest.families.len() == Cf::ALL.len() && runs.all(|run| run.level <= BOTTOM.into())
        };
        let manifest = Manifest::decode(message).ok().filter(is_valid);
        manifest.ok_or_else(|| corrupt(&path, "has an unknown format"))
    }
}

/// Opens the SSTs that the manifest lists, and deletes all others. Indexes and Bloom filters stay in memory for the newest
/// `pinned_bytes` of each column family.
pub fn load(dir: &Path, files: &Files, pinned_bytes: u64) -> Result<Version> {
    let manifest = Manifest::read(dir)?;
    let mut version = Version::default();
    let mut listed: [BTreeSet<u64>; Cf::ALL.len()] = Default::default();
    for (cf, record) in Cf::ALL.into_iter().zip(manifest.families) {
        let (mut ssts, mut bytes) = (BTreeMap::new(), 0);
        for extent in record.runs.iter().flat_map(|run| &run.extents) {
            if listed[cf as usize].insert(extent.sst) {
                let sst = open_sst(files, cf, &record, extent.sst, bytes < pinned_bytes)?;
                bytes += sst.bytes;
                ssts.insert(extent.sst, Extent::whole(sst));
            }
        }
        let family = &mut version[cf];
        family.flushed = record.flushed;
        for run in record.runs.into_iter().rev() {
            let position = match run.level {
                0 => family.new_level0_position(),
                level => Position::of_level(level as u8),
            };
            let extent = |record: ExtentRecord| ssts[&record.sst].narrow(&Span::new(&record.start, &record.end));
            family.insert(position, run.extents.into_iter().map(extent));
        }
    }
    // After a crash the manifest's rename may be only in the page cache, and the previous manifest needs other files.
    sync_dir(dir)?;
    let creates_directories = Cf::ALL.iter().any(|cf| !dir.join(cf.name()).exists());
    for cf in Cf::ALL {
        files.delete_unlisted(cf, &listed[cf as usize])?;
    }
    if creates_directories {
        sync_dir(dir)?;
    }
    Ok(version)
}

/// An SST with corrupt metadata does not fail the start if the manifest has its bounds. Its whole range is then corrupt.
fn open_sst(files: &Files, cf: Cf, family: &FamilyRecord, id: u64, pin: bool) -> Result<Arc<Sst>> {
    files.open(cf, id, pin).or_else(|error| {
        let extents = family
            .runs
            .iter()
            .flat_map(|run| &run.extents)
            .filter(|extent| extent.sst == id);
        let spans = extents
            .filter(|extent| !extent.end.is_empty())
            .map(|extent| Span::new(&extent.start, &extent.end));
        match spans.reduce(|a, b| a.hull(&b)) {
            Some(span) if matches!(error, Error::Corrupt { .. }) => files.open_unreadable(cf, id, span, &error),
            _ => Err(error),
        }
    })
}
