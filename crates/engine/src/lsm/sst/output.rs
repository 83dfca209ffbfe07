//! Writes a sorted sequence of entries to new SSTs of a target size, and their large values to blob files.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::blob::{Blob, Listed, Reference};
use super::block::Separated;
use super::codec::Compressor;
use super::identity::Identity;
use super::writer::{Role, Writer};
use super::{Codec, Expected, Files, Sst, tables_dir};
use crate::disk::page_cache;
use crate::injected_bugs::{self, Bug};
use crate::lsm::dir::Dir;
use crate::prefix;
use crate::{Cf, Error, Result, VALUE_TAIL_BYTES, metrics};

/// An SST holds at most this many times its target size of uncompressed data, which limits the size of its Bloom filter.
const COMPRESSION_RATIO_MAX: u64 = 8;
/// An SST lists at most this many blob files, which limits its metadata and the memory of a cursor.
pub const BLOBS_MAX: usize = 256;
/// References count towards the size of an SST in steps of about a block, as the values that it writes do.
const CARRIED_STEP_BYTES: u64 = 8 << 10;

/// How an [`Output`] writes its files.
#[derive(Clone, Copy)]
pub struct Layout {
    /// The size at which the next SST starts. It includes the values in blob files.
    pub table_bytes: u64,
    /// Split the index and the Bloom filter into blocks that the cache loads on demand.
    pub partitioned: bool,
    pub codec: Codec,
    /// True if [`Codec::Adaptive`] is for all files that stay. Blob files then get it, and an SST with LZ4 is temporary.
    pub is_auto: bool,
    /// Values of at least this size go to blob files.
    pub blob_threshold: Option<u64>,
}

/// Writes ascending entries to new SSTs. The files are deleted when dropped, unless they are passed to [`Files::keep`].
pub struct Output<'a> {
    files: &'a Files,
    cf: Cf,
    pub layout: Layout,
    open: Option<OpenSst>,
    finished: Vec<Arc<Sst>>,
}

/// An [`Output`] without its reference to the files, for a writer that outlives a call.
pub struct SuspendedOutput {
    cf: Cf,
    layout: Layout,
    open: Option<OpenSst>,
    finished: Vec<Arc<Sst>>,
}

struct OpenSst {
    keys: OpenFile,
    /// The SST's own blob file.
    values: Option<OpenFile>,
    /// The older blob files that it refers to, by ID, with the size of those pairs.
    carried: BTreeMap<u64, (Arc<Blob>, u64)>,
    carried_stored_bytes: u64,
    /// The uncompressed size of all pairs so far.
    pair_bytes: u64,
    /// [`page_cache::cold_bytes`] when the SST was created.
    cold_bytes_before: u64,
}

struct OpenFile {
    writer: Writer,
    id: u64,
    role: Role,
    path: DeleteOnDrop,
}

struct DeleteOnDrop(PathBuf);

impl Drop for DeleteOnDrop {
    fn drop(&mut self) {
        if !self.0.as_os_str().is_empty() {
            // If this fails, the next start deletes the file.
            drop(fs::remove_file(&self.0));
        }
    }
}

impl Layout {
    pub fn separates(self, value_bytes: usize) -> bool {
        self.blob_threshold.is_some_and(|threshold| value_bytes as u64 >= threshold)
    }

    /// Blob files get no dictionary, because their blocks are large, and a scan reads from many files.
    fn compressor(self, role: Role) -> io::Result<Compressor> {
        match role {
            Role::Blob => Compressor::new(if self.is_auto { Codec::Adaptive } else { self.codec }, None),
            _ if self.is_auto && self.codec == Codec::Lz4 => Ok(Compressor::temporary_lz4()),
            _ => Compressor::new(self.codec, Some(self.table_bytes)),
        }
    }
}

impl<'a> Output<'a> {
    pub fn new(files: &'a Files, cf: Cf, layout: Layout) -> Output<'a> {
        Output {
            files,
            cf,
            layout,
            open: None,
            finished: Vec::new(),
        }
    }

    pub fn suspend(self) -> SuspendedOutput {
        SuspendedOutput {
            cf: self.cf,
            layout: self.layout,
            open: self.open,
            finished: self.finished,
        }
    }

    pub fn resume(files: &'a Files, suspended: SuspendedOutput) -> Output<'a> {
        Output {
            open: suspended.open,
            finished: suspended.finished,
            ..Output::new(files, suspended.cf, suspended.layout)
        }
    }

    /// Returns true if the next entry starts a new file.
    pub fn is_between_files(&self) -> bool {
        self.open.is_none()
    }

    pub fn finished_bytes(&self) -> u64 {
        self.finished.iter().map(|sst| sst.bytes).sum()
    }

    /// Adds a value or a tombstone.
    pub fn add(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let (files, cf, layout) = (self.files, self.cf, self.layout);
        let open = self.open_sst()?;
        match value.filter(|value| layout.separates(value.len())) {
            Some(value) => {
                let blob = match &mut open.values {
                    Some(blob) => blob,
                    none => none.insert(OpenFile::create(files, cf, layout, Role::Blob)?),
                };
                blob.write(|writer| writer.add(key, Some(value)))?;
                let separated = Separated {
                    blob_id: blob.id,
                    value_bytes: value.len(),
                };
                let tail = &value[value.len().saturating_sub(VALUE_TAIL_BYTES)..];
                open.keys.write(|writer| writer.add_reference(key, separated, tail))?;
            }
            None => open.keys.write(|writer| writer.add(key, value))?,
        }
        open.pair_bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
        self.maybe_finish_file()
    }

    /// Returns true if the next entry may be this reference. Otherwise its value must be added.
    pub fn can_carry(&self, reference: &Reference<'_>) -> bool {
        let has_slot = |open: &OpenSst| open.carried.len() + 1 < BLOBS_MAX || open.carried.contains_key(&reference.blob.file.id);
        self.open.as_ref().is_none_or(has_slot)
    }

    /// Adds a value that stays in its blob file.
    pub fn carry(&mut self, key: &[u8], reference: &Reference<'_>) -> Result<()> {
        let (open, blob, pair_bytes) = (self.open_sst()?, reference.blob, reference.pair_bytes(key));
        let separated = Separated {
            blob_id: blob.file.id,
            value_bytes: reference.value_bytes,
        };
        open.keys
            .write(|writer| writer.add_reference(key, separated, reference.tail))?;
        open.carried.entry(blob.file.id).or_insert_with(|| (blob.clone(), 0)).1 += pair_bytes;
        open.carried_stored_bytes += blob.stored_bytes(pair_bytes);
        open.pair_bytes += pair_bytes;
        self.maybe_finish_file()
    }

    /// Syncs and returns the files written since the last call, in key order.
    pub fn take(&mut self) -> Result<Vec<Arc<Sst>>> {
        self.finish_file()?;
        if !self.finished.is_empty() {
            Dir::open(&self.files.disk, &tables_dir(&self.files.dir, self.cf))?.sync()?;
        }
        Ok(std::mem::take(&mut self.finished))
    }

    /// Returns true unless the open file has a quarter of its target size.
    pub fn is_file_small(&self) -> bool {
        self.open.as_ref().map_or(0, OpenSst::stored_bytes) < self.layout.table_bytes / 4
    }

    /// Makes the next entry start a new file.
    pub fn finish_file(&mut self) -> Result<()> {
        if let Some(open) = self.open.take() {
            self.finished.push(Arc::new(open.finish(self.files)?));
        }
        Ok(())
    }

    fn open_sst(&mut self) -> Result<&mut OpenSst> {
        Ok(match &mut self.open {
            Some(open) => open,
            none => none.insert(OpenSst::create(self.files, self.cf, self.layout)?),
        })
    }

    fn maybe_finish_file(&mut self) -> Result<()> {
        let target = self.layout.table_bytes;
        let is_full = |open: &OpenSst| open.stored_bytes() >= target || open.pair_bytes >= COMPRESSION_RATIO_MAX * target;
        if self.open.as_ref().is_some_and(is_full) {
            self.finish_file()?;
        }
        Ok(())
    }
}

impl SuspendedOutput {
    /// The size of the files so far.
    pub fn bytes(&self) -> u64 {
        let open = self.open.as_ref().map(OpenSst::written_bytes);
        self.finished.iter().map(|sst| sst.bytes).chain(open).sum()
    }
}

impl OpenSst {
    fn create(files: &Files, cf: Cf, layout: Layout) -> Result<OpenSst> {
        let role = if cf == prefix::CF { Role::SstWithPrefixes } else { Role::Sst };
        Ok(OpenSst {
            keys: OpenFile::create(files, cf, layout, role)?,
            values: None,
            carried: BTreeMap::new(),
            carried_stored_bytes: 0,
            pair_bytes: 0,
            cold_bytes_before: page_cache::cold_bytes(),
        })
    }

    fn stored_bytes(&self) -> u64 {
        self.written_bytes() + self.carried_stored_bytes / CARRIED_STEP_BYTES * CARRIED_STEP_BYTES
    }

    fn written_bytes(&self) -> u64 {
        self.keys.writer.bytes() + self.values.as_ref().map_or(0, |blob| blob.writer.bytes())
    }

    fn finish(self, files: &Files) -> Result<Sst> {
        // Data that came mostly from the disk must not take the place of hot data in the page cache.
        let is_cold = page_cache::cold_bytes().saturating_sub(self.cold_bytes_before) > self.written_bytes() / 2;
        let mut blobs = self.carried;
        if let Some(values) = self.values {
            let file = values.finish(files, &[], is_cold)?;
            let (id, pair_bytes) = (file.id, file.blob_pair_bytes);
            blobs.insert(id, (Blob::new(file), pair_bytes));
        }
        let listed = blobs.values().map(|(blob, pair_bytes)| Listed {
            id: blob.file.id,
            unique_id: blob.file.identity().unique_id,
            pair_bytes: *pair_bytes,
        });
        let listed: Vec<_> = listed.collect();
        let mut sst = self.keys.finish(files, &listed, is_cold)?;
        metrics::DICTIONARIES.inc_by(sst.has_dictionary().into());
        sst.hold_blobs(blobs.into_values().map(|(blob, _)| blob).collect());
        Ok(sst)
    }
}

impl OpenFile {
    fn create(files: &Files, cf: Cf, layout: Layout, role: Role) -> Result<OpenFile> {
        let id = files.next_id.fetch_add(1, Ordering::Relaxed);
        let path = match role {
            Role::Blob => files.blob_path(cf, id),
            Role::Sst | Role::SstWithPrefixes => files.path(cf, id),
        };
        let file = files
            .disk
            .create_new(&path)
            .map_err(|e| Error::from_io("create SST", &path, e))?;
        let (path, identity) = (DeleteOnDrop(path), Identity::for_new_file());
        let mut writer = layout
            .compressor(role)
            .and_then(|compressor| Writer::new(&files.disk, file, id, identity, compressor, layout.partitioned, role))
            .map_err(|e| Error::from_io("create SST", &path.0, e))?;
        if role != Role::Blob {
            writer.summarize(cf, layout.table_bytes);
        }
        Ok(OpenFile { writer, id, role, path })
    }

    fn write(&mut self, write: impl FnOnce(&mut Writer) -> io::Result<()>) -> Result<()> {
        write(&mut self.writer).map_err(|e| Error::from_io("write SST", &self.path.0, e))
    }

    /// Completes, syncs and opens the file.
    fn finish(self, files: &Files, blobs: &[Listed], is_cold: bool) -> Result<Sst> {
        let OpenFile {
            writer,
            id,
            role,
            mut path,
        } = self;
        let failed = |e| Error::from_io("write SST", &path.0, e);
        let (written, _seal) = writer.finish(blobs).map_err(failed)?;
        let mut sst = files.load(path.0.clone(), id, &Expected::default())?;
        sst.file.is_synced = false;
        if !(role == Role::Blob && injected_bugs::on(Bug::SstDurableBeforeBlob)) {
            sst.file.sync(&written).map_err(failed)?;
        }
        if is_cold {
            written.evict();
        }
        sst.pin();
        sst.file.is_new = true;
        path.0.clear();
        Ok(sst)
    }
}
