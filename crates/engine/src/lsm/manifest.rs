//! The manifest: a [`Version`] on disk.
//!
//! The file is a protobuf message followed by its CRC-32. Each change replaces the whole file by an atomic rename. A large
//! manifest refers to a `base` for most of its extents. An encrypted one has `FRMANSLD` and a sealed record in place of the
//! message.

mod base;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use crypto::{Header, Key, KeyId, Keyring, Purpose, Usage};
use prost::Message;

use self::base::Base;
use super::dir::{Dir, sync_dir};
use super::parallel;
use super::run::{Extent, Run};
use super::sst::{Blob, Expected, Files, Sst, corrupt, read_error};
use super::version::{BOTTOM, Position, Version};
use crate::bulk::LoadId;
use crate::disk::Disk;
use crate::span::Span;
use crate::{Cf, Error, Result};
pub use writer::ManifestWriter;

const FILE: &str = "MANIFEST";
const NEW_FILE: &str = "MANIFEST.new";
/// No plain manifest starts like this, because its first byte is the tag of `families`.
const SEALED_MAGIC: &[u8] = b"FRMANSLD";
/// The bounds of a whole SST are recorded only up to this length, which keeps the manifest small.
const OPTIONAL_BOUNDS_BYTES_MAX: usize = 512;
/// A start uses a thread for each of this many SSTs, up to a limit. The threads mostly wait for the disk.
const SSTS_PER_THREAD: usize = 256;
const OPEN_THREADS_MAX: usize = 16;

#[derive(Message)]
pub struct Manifest {
    /// In the order of [`Cf::ALL`].
    #[prost(message, repeated, tag = "1")]
    pub families: Vec<FamilyRecord>,
    /// The number of the base, or 0 without one.
    #[prost(uint64, tag = "2")]
    pub base: u64,
    /// Release 0.3.0 drops this field. It may refer to an extent of the base for a new SST with the same number and bounds, so
    /// the unique IDs of the base are void after it has run.
    #[prost(bool, tag = "3")]
    pub base_has_ids: bool,
}

#[derive(Message)]
pub struct FamilyRecord {
    #[prost(uint64, tag = "1")]
    pub flushed: u64,
    /// Newest first.
    #[prost(message, repeated, tag = "2")]
    pub runs: Vec<RunRecord>,
    #[prost(message, repeated, tag = "3")]
    pub loads: Vec<LoadRecord>,
}

/// One run of a bulk load. It never refers to the base.
#[derive(Message)]
pub struct LoadRecord {
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(message, repeated, tag = "2")]
    pub extents: Vec<ExtentRecord>,
}

#[derive(Message)]
pub struct RunRecord {
    #[prost(uint32, tag = "1")]
    pub level: u32,
    #[prost(message, repeated, tag = "2")]
    pub extents: Vec<ExtentRecord>,
}

/// The bounds may be empty if the extent is the whole SST. With them, an SST whose metadata is corrupt has a known range.
#[derive(Clone, Message)]
pub struct ExtentRecord {
    #[prost(uint64, tag = "1")]
    pub sst: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
    /// If the count is not 0, the record stands for that many extents of the base, and has no other fields.
    #[prost(uint64, tag = "4")]
    pub base_first: u64,
    #[prost(uint64, tag = "5")]
    pub base_count: u64,
    /// The SST's unique ID, or 0 if it is unknown. Release 0.3.0 drops it.
    #[prost(fixed64, tag = "6")]
    pub unique_id: u64,
}

impl FamilyRecord {
    fn extents(&self) -> impl Iterator<Item = &ExtentRecord> {
        let of_loads = self.loads.iter().flat_map(|load| &load.extents);
        self.runs.iter().flat_map(|run| &run.extents).chain(of_loads)
    }
}

impl ExtentRecord {
    fn of(extent: &Extent) -> ExtentRecord {
        let is_omitted = extent.span.start.len() + extent.span.end.len() > OPTIONAL_BOUNDS_BYTES_MAX
            && extent.is_whole()
            && extent.sst.is_readable;
        let bound = |key: &Bytes| if is_omitted { Bytes::new() } else { key.clone() };
        ExtentRecord {
            sst: extent.sst.id,
            start: bound(&extent.span.start),
            end: bound(&extent.span.end),
            unique_id: extent.sst.identity().unique_id,
            ..ExtentRecord::default()
        }
    }
}

impl Manifest {
    pub fn of(version: &Version, base: Option<&Base>) -> Manifest {
        let run = |(position, run): (Position, &Run)| RunRecord {
            level: position.level.into(),
            extents: match base {
                Some(base) => base.abbreviate(run),
                None => run.extents().map(ExtentRecord::of).collect(),
            },
        };
        // Without its bounds, an unreadable SST of a load would get those of the part that the levels still use.
        let with_bounds = |extent: &Extent| ExtentRecord {
            start: extent.span.start.clone(),
            end: extent.span.end.clone(),
            ..ExtentRecord::of(extent)
        };
        let load = |(id, run): &(LoadId, Run)| LoadRecord {
            id: id.0,
            extents: run.extents().map(with_bounds).collect(),
        };
        let family = |cf| FamilyRecord {
            flushed: version[cf].flushed,
            runs: version[cf].runs().map(run).collect(),
            loads: version[cf].loads.iter().map(load).collect(),
        };
        Manifest {
            families: Cf::ALL.into_iter().map(family).collect(),
            base: base.map_or(0, |base| base.number),
            base_has_ids: base.is_some(),
        }
    }

    /// Writes and syncs the new manifest under a temporary name, and returns its directory. A failure changes nothing.
    pub fn prepare(&self, disk: &Disk, dir: &Path, key: &Key) -> Result<Dir> {
        self.write(disk, &dir.join(NEW_FILE), key)?;
        Dir::open(disk, dir)
    }

    /// Makes the prepared manifest the current one. A transient error changes nothing. After any other, either of the two
    /// manifests can be on disk, so the engine must stop.
    pub fn install(dir: &Dir) -> Result<()> {
        let path = &dir.path;
        fs::rename(path.join(NEW_FILE), path.join(FILE)).map_err(|e| Error::from_io("replace the manifest", path, e))?;
        dir.sync()
    }

    fn write(&self, disk: &Disk, path: &Path, key: &Key) -> Result<()> {
        let mut bytes = self.encode_to_vec();
        if let Some(sealed) = key.seal_after(SEALED_MAGIC, Purpose::Manifest, &[], &[&bytes]) {
            bytes = sealed;
        }
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        let written = disk.retry_open(|| File::create(path)).and_then(|file| {
            disk.write_all(&file, &bytes)?;
            file.sync_all()
        });
        written.map_err(|e| Error::from_io("write the manifest", path, e))
    }

    /// Returns the current manifest with all its extents, its base, and the keys of their files.
    pub fn read(dir: &Path, keyring: &Keyring) -> Result<(Manifest, Option<Base>, Usage)> {
        let mut usage = Usage::default();
        let mut manifest = Manifest::read_file(&dir.join(FILE), keyring, &mut usage)?;
        if manifest.base == 0 {
            return Ok((manifest, None, usage));
        }
        let path = Base::path(dir, manifest.base);
        let mut base = Base::new(manifest.base, Manifest::read_file(&path, keyring, &mut usage)?);
        if !manifest.base_has_ids {
            base.forget_unique_ids();
        }
        for run in manifest.families.iter_mut().flat_map(|family| &mut family.runs) {
            run.extents = (base.expand(&run.extents)).ok_or_else(|| corrupt(&path, "belongs to another manifest"))?;
        }
        Ok((manifest, Some(base), usage))
    }

    fn read_file(path: &Path, keyring: &Keyring, usage: &mut Usage) -> Result<Manifest> {
        let bytes = fs::read(path).map_err(|e| read_error(path, e))?;
        let (message, _) = bytes
            .split_last_chunk()
            .filter(|(message, checksum)| crc32fast::hash(message) == u32::from_le_bytes(**checksum))
            .ok_or_else(|| corrupt(path, "checksum mismatch"))?;
        let open = || match message.strip_prefix(SEALED_MAGIC) {
            Some(record) => Ok((
                Header::split(record)?.0.key,
                keyring.open_record(Purpose::Manifest, &[], record)?,
            )),
            None => keyring.get(KeyId::PLAIN).map(|_| (KeyId::PLAIN, message.to_vec())),
        };
        let (key, message) = open().map_err(|e| Error::from_crypto(path, "the manifest", e))?;
        usage.add(key, message.len() as u64);
        let is_valid = |manifest: &Manifest| {
            let mut runs = manifest.families.iter().flat_map(|family| &family.runs);
            manifest.families.len() == Cf::ALL.len() && runs.all(|run| run.level <= BOTTOM.into())
        };
        let manifest = Manifest::decode(&message[..]).ok().filter(is_valid);
        manifest.ok_or_else(|| corrupt(path, "has an unknown format"))
    }
}

/// Opens the SSTs that the manifest lists and their blob files, and deletes all others. Indexes and Bloom filters stay in memory
/// for the newest `pinned_bytes` of each column family. Also returns the manifest's base and keys.
pub fn load(dir: &Path, files: &Files, pinned_bytes: u64) -> Result<(Version, Option<Base>, Usage)> {
    let (manifest, base, usage) = Manifest::read(dir, files.disk.keyring())?;
    let mut version = Version::default();
    let mut listed: [BTreeSet<u64>; Cf::ALL.len()] = Default::default();
    for (cf, record) in Cf::ALL.into_iter().zip(manifest.families) {
        listed[cf as usize] = open_family(&mut version, dir, files, cf, record, pinned_bytes)?;
    }
    // After a crash the manifest's rename may be only in the page cache, and the previous manifest needs other files.
    sync_dir(dir)?;
    Base::remove_others(dir, base.as_ref());
    let creates_directories = Cf::ALL.iter().any(|cf| !dir.join(cf.name()).exists());
    for cf in Cf::ALL {
        files.delete_unlisted(cf, &listed[cf as usize])?;
    }
    if creates_directories {
        sync_dir(dir)?;
    }
    Ok((version, base, usage))
}

/// Opens the SSTs of one column family, adds them to `version`, and returns their IDs and those of their blob files. Changes no
/// file.
pub fn open_family(
    version: &mut Version,
    dir: &Path,
    files: &Files,
    cf: Cf,
    record: FamilyRecord,
    pinned_bytes: u64,
) -> Result<BTreeSet<u64>> {
    let mut listed = BTreeSet::new();
    let ids = record.extents().map(|extent| extent.sst);
    let ids: Vec<_> = ids.filter(|id| listed.insert(*id)).collect();
    let expected = expected_ssts(&record);
    let mut opened = open_all(&ids, |id| open_sst(files, cf, *id, &expected[id]))?;
    listed.extend(open_blobs(files, cf, &mut opened, pinned_bytes)?);
    pin_first(&mut opened, pinned_bytes);
    let ssts: BTreeMap<_, _> = (opened.into_iter().map(|sst| (sst.id, Extent::whole(Arc::new(sst))))).collect();
    let family = &mut version[cf];
    family.flushed = record.flushed;
    let extent = |record: ExtentRecord| ssts[&record.sst].narrow(&Span::new(&record.start, &record.end));
    for load in record.loads {
        let extents: Vec<_> = load.extents.into_iter().map(extent).collect();
        if !Run::is_ordered(&extents) {
            return Err(corrupt(&dir.join(FILE), "lists overlapping SSTs in a bulk load"));
        }
        family.loads.extend(Run::new(extents).map(|run| (LoadId(load.id), run)));
    }
    for run in record.runs.into_iter().rev() {
        let position = match run.level {
            0 => family.new_level0_position(),
            level => Position::of_level(level as u8),
        };
        let mut extents: Vec<_> = run.extents.into_iter().map(extent).collect();
        extents.sort_by(|a, b| a.span.start.cmp(&b.span.start));
        if family.run(position).is_some() || !Run::is_ordered(&extents) {
            let what = format!("lists overlapping SSTs in level {} of {}", position.level, cf.name());
            return Err(corrupt(&dir.join(FILE), &what));
        }
        family.insert(position, extents);
    }
    Ok(listed)
}

/// Opens the blob files of `ssts`, and returns their IDs.
///
/// The list of an SST with corrupt metadata is unknown, and the operator may yet restore that SST. It therefore keeps all blob
/// files of the family on disk until its range is deleted.
fn open_blobs(files: &Files, cf: Cf, ssts: &mut [Sst], pinned_bytes: u64) -> Result<BTreeSet<u64>> {
    let mut ids = BTreeSet::new();
    let all = ssts.iter().flat_map(|sst| &sst.blobs.listed);
    let listed: Vec<_> = all.filter(|listed| ids.insert(listed.id)).copied().collect();
    let mut opened = open_all(&listed, |listed| files.open_blob(cf, listed))?;
    pin_first(&mut opened, pinned_bytes);
    if ssts.iter().any(|sst| !sst.is_readable) {
        opened.extend(files.hold_other_blobs(cf, &ids)?);
    }
    let blobs: BTreeMap<_, _> = opened.into_iter().map(|file| (file.id, Blob::new(file))).collect();
    for sst in ssts {
        let held = if sst.is_readable {
            sst.blobs.listed.iter().map(|listed| blobs[&listed.id].clone()).collect()
        } else {
            blobs.values().cloned().collect()
        };
        sst.hold_blobs(held);
    }
    Ok(blobs.into_keys().collect())
}

fn open_all<T: Sync>(items: &[T], open: impl Fn(&T) -> Result<Sst> + Sync) -> Result<Vec<Sst>> {
    let threads = items.len().div_ceil(SSTS_PER_THREAD).min(OPEN_THREADS_MAX);
    parallel::map("engine-open", threads, items, open)
}

fn pin_first(ssts: &mut [Sst], pinned_bytes: u64) {
    let mut bytes = 0;
    for sst in ssts {
        if bytes < pinned_bytes {
            sst.pin();
        }
        bytes += sst.bytes;
    }
}

fn expected_ssts(family: &FamilyRecord) -> BTreeMap<u64, Expected> {
    let mut ssts = BTreeMap::<u64, Expected>::new();
    for extent in family.extents() {
        let expected = ssts.entry(extent.sst).or_default();
        expected.unique_id = expected.unique_id.max(extent.unique_id);
        if !extent.end.is_empty() {
            let span = Span::new(&extent.start, &extent.end);
            expected.span = Some(expected.span.as_ref().unwrap_or(&span).hull(&span));
        }
    }
    ssts
}

/// A file with corrupt or foreign metadata does not fail the start if the manifest has its bounds. That range is then corrupt.
fn open_sst(files: &Files, cf: Cf, id: u64, expected: &Expected) -> Result<Sst> {
    files.open(cf, id, expected).or_else(|error| match (&expected.span, &error) {
        (Some(span), Error::Corrupt { .. }) => files.open_unreadable(cf, id, expected.unique_id, span.clone(), &error),
        _ => Err(error),
    })
}
