//! The SST files of an engine: opening and deleting them.
//!
//! The file format and the Bloom filters are those of the `lsm-tree` crate. Its `table` module is hidden from its
//! documentation and not covered by semantic versioning, so the workspace pins its exact version, and only this module and
//! its children call it. The reader and the writer are our own, because the crate's allocate for each entry and cannot tell
//! whether a read would wait for the disk.

mod block;
mod corruption;
mod file;
mod output;
mod reader;
#[cfg(test)]
mod tests;
mod verify;
mod writer;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{Cache, Checksum, CompressionType, Table};
use parking_lot::Mutex;
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_128;

use super::dir::sync_dir;
use super::span::Span;
use crate::disk::Disk;
use crate::{Cf, Compression, Error, Result};
pub use corruption::CorruptionCounts;
use file::{BlockFile, Caches};
pub use output::{Layout, Output};
pub use reader::{Access, Sst, SstCursor};
pub use verify::BlockPosition;

/// Magic, version, checksum type, checksum, and the position and length of the section directory.
const TRAILER_BYTES: u64 = 4 + 1 + 1 + 16 + 8 + 8;

/// This metadata property is 1 if the Bloom filter includes [prefixes](super::prefix).
const PREFIX_PROPERTY: &str = "filter_prefixes";

/// The hash that [`Sst::get`] expects.
pub fn key_hash(key: &[u8]) -> u64 {
    standard_bloom::Builder::get_hash(key)
}

/// The SSTs of an engine's directory.
pub struct Files {
    pub disk: Disk,
    pub corruption: Arc<CorruptionCounts>,
    dir: PathBuf,
    compression: CompressionType,
    caches: Arc<Caches>,
    /// The crate requires a cache to parse the metadata of a file. It stays empty.
    unused_cache: Arc<Cache>,
    next_id: AtomicU64,
    /// The files that a manifest has listed. They stay until nothing else refers to them.
    listed: Mutex<Vec<Arc<Sst>>>,
}

impl Files {
    pub fn new(disk: &Disk, dir: &Path, compression: Compression, cache_bytes: u64) -> Files {
        Files {
            disk: disk.clone(),
            corruption: Arc::default(),
            dir: dir.to_owned(),
            compression: match compression {
                Compression::None => CompressionType::None,
                Compression::Lz4 => CompressionType::Lz4,
            },
            caches: Arc::new(Caches::new(cache_bytes)),
            unused_cache: Arc::new(Cache::with_capacity_bytes(0)),
            next_id: AtomicU64::new(0),
            listed: Mutex::default(),
        }
    }

    /// Opens a file that the manifest lists. `pin` keeps its index and Bloom filter in memory, unless they are partitioned.
    pub fn open(&self, cf: Cf, id: u64, pin: bool) -> Result<Arc<Sst>> {
        let path = self.path(cf, id);
        verify_section_directory(&self.open_file(&path)?.0, &path)?;
        self.next_id.fetch_max(id + 1, Ordering::Relaxed);
        let sst = self.load(cf, id, pin)?;
        self.keep([&sst]);
        Ok(sst)
    }

    /// Opens a listed file whose metadata is corrupt. Every read in `span` fails. A missing file is an error, because the
    /// operator may be able to restore it.
    pub fn open_unreadable(&self, cf: Cf, id: u64, span: Span, cause: &Error) -> Result<Arc<Sst>> {
        self.next_id.fetch_max(id + 1, Ordering::Relaxed);
        let sst = Arc::new(Sst::unreadable(id, self.block_file(self.path(cf, id))?, span));
        sst.file.corruption.record_lost(sst.span.clone(), cause);
        self.keep([&sst]);
        Ok(sst)
    }

    pub fn clear_block_cache(&self) {
        self.caches.clear();
    }

    /// Protects new files from deletion. Call this before a manifest that lists them can become durable.
    pub fn keep<'a>(&self, ssts: impl IntoIterator<Item = &'a Arc<Sst>>) {
        let mut listed = self.listed.lock();
        for sst in ssts {
            sst.file.set_delete_on_drop(false);
            listed.push(sst.clone());
        }
    }

    /// Deletes the files that neither the current version nor a snapshot uses. Readers therefore never wait for a deletion.
    pub fn delete_unused(&self) {
        let is_unused = |sst: &mut Arc<Sst>| Arc::strong_count(sst) == 1;
        let unused: Vec<_> = self.listed.lock().extract_if(.., is_unused).collect();
        for sst in unused {
            sst.file.set_delete_on_drop(true);
        }
    }

    /// Creates the family's directory if necessary, and deletes the files that a crash left in it. The caller syncs `dir`.
    pub fn delete_unlisted(&self, cf: Cf, listed: &BTreeSet<u64>) -> Result<()> {
        let dir = tables_dir(&self.dir, cf);
        let io = |e| Error::from_io("remove obsolete SSTs", &dir, e);
        if !dir.exists() {
            fs::create_dir_all(&dir).map_err(io)?;
            return sync_dir(&self.dir.join(cf.name()));
        }
        for file in fs::read_dir(&dir).map_err(io)? {
            let file = file.map_err(io)?;
            let id = file.file_name().to_str().and_then(|name| name.parse::<u64>().ok());
            if id.is_some_and(|id| !listed.contains(&id)) {
                fs::remove_file(file.path()).map_err(io)?;
            }
        }
        Ok(())
    }

    /// The size of the files, including obsolete ones that a snapshot still uses.
    pub fn bytes(&self) -> u64 {
        self.listed.lock().iter().map(|sst| sst.bytes).sum()
    }

    fn path(&self, cf: Cf, id: u64) -> PathBuf {
        tables_dir(&self.dir, cf).join(id.to_string())
    }

    /// Returns the file and its length.
    fn open_file(&self, path: &Path) -> Result<(File, u64)> {
        let file = self.disk.retry_open(|| File::open(path)).map_err(|e| read_error(path, e))?;
        let bytes = file.metadata().map_err(|e| read_error(path, e))?.len();
        Ok((file, bytes))
    }

    fn block_file(&self, path: PathBuf) -> Result<BlockFile> {
        let (file, bytes) = self.open_file(&path)?;
        Ok(BlockFile::new(
            path,
            self.disk.cache(file),
            bytes,
            self.caches.clone(),
            self.corruption.clone(),
        ))
    }

    fn load(&self, cf: Cf, id: u64, pin: bool) -> Result<Arc<Sst>> {
        let path = self.path(cf, id);
        let table = self.disk.retry_open(|| {
            // The crate does not verify the checksum of the whole file. Each block has its own.
            let (checksum, cache) = (Checksum::from_raw(0), self.unused_cache.clone());
            match Table::recover(path.clone(), checksum, 0, cf as u64, cache, None, false, false) {
                Err(lsm_tree::Error::Io(error)) => Err(error),
                other => Ok(other),
            }
        });
        let table = table
            .map_err(|e| read_error(&path, e))?
            .map_err(|e| sst_error("open SST", &path, e))?;
        if table.id() != id {
            return Err(corrupt(&path, "contains another SST"));
        }
        Sst::new(&table, self.block_file(path)?, pin).map(Arc::new)
    }
}

pub fn tables_dir(dir: &Path, cf: Cf) -> PathBuf {
    dir.join(cf.name()).join("tables")
}

/// Converts an error of the `lsm-tree` crate.
fn sst_error(act: &'static str, path: &Path, error: lsm_tree::Error) -> Error {
    let what = match error {
        lsm_tree::Error::Io(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => e.to_string(),
        lsm_tree::Error::Io(e) => return Error::from_io(act, path, e),
        other => format!("{other:?}"),
    };
    Error::Corrupt {
        what: format!("{act} in {}: {what}", path.display()),
    }
}

pub fn corrupt(path: &Path, what: &str) -> Error {
    Error::Corrupt {
        what: format!("{}: {what}", path.display()),
    }
}

/// Converts the error from reading a file that must exist. A bad sector counts as corruption.
pub fn read_error(path: &Path, error: io::Error) -> Error {
    match error.kind() {
        ErrorKind::NotFound => corrupt(path, "is missing"),
        ErrorKind::UnexpectedEof => corrupt(path, "is too short"),
        _ if Errno::from_io_error(&error) == Some(Errno::IO) => corrupt(path, &format!("is unreadable: {error}")),
        _ => Error::from_io("read", path, error),
    }
}

/// The crate allocates memory for the section directory before it verifies it, so a flipped bit could abort the process.
fn verify_section_directory(file: &File, path: &Path) -> Result<()> {
    let io = |e| read_error(path, e);
    let len = file.metadata().map_err(io)?.len();
    let trailer_at = len.checked_sub(TRAILER_BYTES).ok_or_else(|| corrupt(path, "is too short"))?;
    let mut trailer = [0; TRAILER_BYTES as usize];
    file.read_exact_at(&mut trailer, trailer_at).map_err(io)?;
    let checksum = u128::from_le_bytes(trailer[6..22].try_into().expect("sixteen bytes"));
    let directory_at = u64::from_le_bytes(trailer[22..30].try_into().expect("eight bytes"));
    let directory_len = trailer_at
        .checked_sub(directory_at)
        .filter(|len| *len <= 1 << 20)
        .ok_or_else(|| corrupt(path, "has an invalid trailer"))?;
    let mut directory = vec![0; directory_len as usize];
    file.read_exact_at(&mut directory, directory_at).map_err(io)?;
    if &trailer[..6] != b"SFA!\x01\x00" || xxh3_128(&directory) != checksum {
        return Err(corrupt(path, "section checksum mismatch"));
    }
    Ok(())
}
