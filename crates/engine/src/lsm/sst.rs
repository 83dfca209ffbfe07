//! The SSTs and blob files of an engine: opening and deleting them.
//!
//! The file format is an extension of that of the `lsm-tree` crate, against which the tests check it. The reader and the writer
//! are our own, because the crate's allocate for each entry, cannot tell whether a read would wait for the disk, and lack zstd.

mod blob;
mod block;
mod bloom;
mod codec;
mod corruption;
mod cursor;
mod dictionary;
mod file;
mod footer;
mod identity;
mod output;
mod reader;
mod seal;
mod slices;
mod summary;
#[cfg(test)]
mod tests;
mod verify;
mod window;
mod writer;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crypto::Usage;
use parking_lot::Mutex;
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

use super::dir::sync_dir;
use crate::disk::{CachedFile, Disk};
use crate::span::Span;
use crate::{Cf, Error, Result};
pub use blob::{Blob, Listed, Reference};
pub use codec::Codec;
pub use corruption::CorruptionCounts;
pub use cursor::{Access, SstCursor};
use file::{BlockFile, Shared};
use footer::Footer;
pub use footer::take;
pub use identity::Expected;
#[cfg(test)]
pub use output::BLOBS_MAX;
pub use output::{Layout, Output, SuspendedOutput};
pub use reader::Sst;
use seal::Seal;
pub use verify::BlockPosition;

/// The start of the header of each block.
pub const BLOCK_MAGIC: [u8; 4] = *b"LSM\x03";

/// This metadata property is 1 if the Bloom filter includes [prefixes](crate::prefix).
const PREFIX_PROPERTY: &str = "filter_prefixes";
/// The lowest [suffix](crate::prefix::suffix) of the keys that have a prefix.
const SUFFIX_PROPERTY: &str = "suffix#min";
/// The file's [unique ID](identity).
const UNIQUE_ID_PROPERTY: &str = "unique_id";
/// The [blob files](blob) that an SST refers to.
const BLOB_FILES_PROPERTY: &str = "blob#files";
/// The uncompressed size of a blob file's keys and values.
const BLOB_BYTES_PROPERTY: &str = "blob#bytes";
/// The uncompressed size of the data blocks.
const DATA_BYTES_PROPERTY: &str = "data#bytes";
/// This property is 1 if the Bloom filter is [blocked](bloom).
const BLOCKED_FILTER_PROPERTY: &str = "filter_blocked";
/// The values of the property `table_version`: that of `lsm-tree`, ours for checksums that are [bound](identity), and ours for
/// such an SST that also refers to blob files.
const PLAIN_VERSION: u8 = 3;
const BOUND_VERSION: u8 = 128;
const REFERRING_VERSION: u8 = 129;

/// Follows the ID in the name of a blob file. SSTs and blob files share one sequence of IDs.
const BLOB_SUFFIX: &str = ".blob";

/// The defect of a file that is valid in itself.
const FOREIGN: &str = "is not the SST that the manifest lists; it may be from another store or from a copy of this one";

/// The hash that [`Sst::get`] expects.
pub fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// The SSTs and blob files of an engine's directory.
pub struct Files {
    pub disk: Disk,
    pub corruption: Arc<CorruptionCounts>,
    dir: PathBuf,
    shared: Arc<Shared>,
    next_id: AtomicU64,
    /// The files that a manifest has listed, and that were not deleted yet.
    listed: Mutex<Usage>,
}

impl Files {
    /// Returns the size of the cached and the pinned blocks.
    pub fn cache_bytes(&self) -> u64 {
        self.shared.cached_bytes() + self.shared.pinned_bytes()
    }

    pub fn new(disk: &Disk, dir: &Path, cache_bytes: u64) -> Files {
        Files {
            disk: disk.clone(),
            corruption: Arc::default(),
            dir: dir.to_owned(),
            shared: Arc::new(Shared::new(cache_bytes)),
            next_id: AtomicU64::new(0),
            listed: Mutex::default(),
        }
    }

    /// Opens an SST that the manifest lists.
    pub fn open(&self, cf: Cf, id: u64, expected: &Expected) -> Result<Sst> {
        self.load(self.path(cf, id), id, expected).map(|sst| self.adopt(sst))
    }

    /// Opens a listed SST whose metadata is corrupt or that of another file. Every read in `span` fails. A missing file is an
    /// error, because the operator may be able to restore it. Later manifests keep the listed `unique_id`.
    pub fn open_unreadable(&self, cf: Cf, id: u64, unique_id: u64, span: Span, cause: &Error) -> Result<Sst> {
        let sst = self.placeholder(self.path(cf, id), id, unique_id, span)?;
        sst.file.corruption.record_lost(sst.span.clone(), cause);
        Ok(sst)
    }

    /// Opens a blob file that an SST lists. As with [`Files::open_unreadable`], corrupt metadata only makes its reads fail.
    pub fn open_blob(&self, cf: Cf, listed: &Listed) -> Result<Sst> {
        let (path, unique_id) = (self.blob_path(cf, listed.id), listed.unique_id);
        match self.load(path.clone(), listed.id, &Expected { unique_id, span: None }) {
            Err(cause @ Error::Corrupt { .. }) => {
                let file = self.placeholder(path, listed.id, unique_id, Span::new(b"", b""))?;
                file.file.corruption.record_lost(file.span.clone(), &cause);
                Ok(file)
            }
            loaded => loaded.map(|file| self.adopt(file)),
        }
    }

    /// Returns placeholders for the family's blob files that are not `known`. They keep those files on disk, and cannot be read.
    pub fn hold_other_blobs(&self, cf: Cf, known: &BTreeSet<u64>) -> Result<Vec<Sst>> {
        let mut others = self.list(cf)?;
        others.retain(|(id, path)| !known.contains(id) && *path == self.blob_path(cf, *id));
        let hold = |(id, path)| self.placeholder(path, id, 0, Span::new(b"", b""));
        others.into_iter().map(hold).collect()
    }

    /// Returns an SST that has no file.
    #[cfg(test)]
    pub fn made_up(&self, id: u64, span: Span, bytes: u64) -> Sst {
        Sst::unreadable(
            id,
            self.block_file(PathBuf::new(), self.disk.uncached(), bytes, Seal::default()),
            span,
        )
    }

    pub fn clear_block_cache(&self) {
        self.shared.clear_cache();
    }

    /// Protects new SSTs and their blob files from deletion. Call this before a manifest that lists them can become durable.
    /// Returns the blob files that are new.
    pub fn keep<'a>(&self, ssts: &'a [Arc<Sst>]) -> Vec<&'a Sst> {
        let mut new_blobs = Vec::new();
        for sst in ssts {
            self.mark_listed(sst);
            let blobs = sst.blobs.iter().map(|(blob, _)| &*blob.file);
            new_blobs.extend(blobs.filter(|file| self.mark_listed(file)));
        }
        new_blobs
    }

    /// Deletes the files that neither the current version nor a snapshot uses. Readers therefore never wait for a deletion.
    pub fn delete_unused(&self) {
        for (path, key, bytes) in self.shared.take_unused() {
            file::delete(&path);
            self.listed.lock().subtract(key, bytes);
        }
    }

    /// Creates the family's directory if necessary, and deletes the files that a crash left in it. The caller syncs `dir`.
    pub fn delete_unlisted(&self, cf: Cf, listed: &BTreeSet<u64>) -> Result<()> {
        let dir = tables_dir(&self.dir, cf);
        let io = |e| Error::from_io("remove obsolete SSTs", &dir, e);
        // An unused directory may exist without being durable, if the process that created it was killed.
        if listed.is_empty() {
            fs::create_dir_all(&dir).map_err(io)?;
            sync_dir(&self.dir.join(cf.name()))?;
        }
        for (id, path) in self.list(cf)? {
            if !listed.contains(&id) {
                fs::remove_file(path).map_err(io)?;
            }
        }
        Ok(())
    }

    /// The size of the files, including obsolete ones that a snapshot still uses.
    pub fn bytes(&self) -> u64 {
        self.listed.lock().total_bytes()
    }

    /// The same by key. A file whose metadata is corrupt counts as plain.
    pub fn key_usage(&self) -> Usage {
        self.listed.lock().clone()
    }

    /// Returns true the first time.
    fn mark_listed(&self, sst: &Sst) -> bool {
        let is_first = sst.file.mark_listed();
        if is_first {
            self.listed.lock().add(sst.key_id(), sst.file.bytes);
        }
        is_first
    }

    /// Accounts for a file that existed at the start.
    fn adopt(&self, sst: Sst) -> Sst {
        self.next_id.fetch_max(sst.id + 1, Ordering::Relaxed);
        self.mark_listed(&sst);
        sst
    }

    fn placeholder(&self, path: PathBuf, id: u64, unique_id: u64, span: Span) -> Result<Sst> {
        let (file, bytes) = self.open_file(&path)?;
        let mut file = self.block_file(path, self.disk.cache(file), bytes, Seal::default());
        file.identity.unique_id = unique_id;
        Ok(self.adopt(Sst::unreadable(id, file, span)))
    }

    /// The IDs and paths of the family's SSTs and blob files on disk, sorted.
    fn list(&self, cf: Cf) -> Result<Vec<(u64, PathBuf)>> {
        let (dir, mut found) = (tables_dir(&self.dir, cf), Vec::new());
        let io = |e| Error::from_io("list SSTs", &dir, e);
        for file in fs::read_dir(&dir).map_err(io)? {
            let file = file.map_err(io)?;
            let name = file.file_name();
            let digits = name.to_str().map(|name| name.strip_suffix(BLOB_SUFFIX).unwrap_or(name));
            found.extend(
                digits
                    .and_then(|digits| digits.parse::<u64>().ok())
                    .map(|id| (id, file.path())),
            );
        }
        found.sort();
        Ok(found)
    }

    fn blob_path(&self, cf: Cf, id: u64) -> PathBuf {
        tables_dir(&self.dir, cf).join(format!("{id}{BLOB_SUFFIX}"))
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

    fn block_file(&self, path: PathBuf, descriptor: CachedFile, bytes: u64, seal: Seal) -> BlockFile {
        BlockFile::new(path, descriptor, bytes, seal, self.shared.clone(), self.corruption.clone())
    }

    fn load(&self, path: PathBuf, id: u64, expected: &Expected) -> Result<Sst> {
        let (file, bytes) = self.open_file(&path)?;
        let (footer, seal) = Footer::read(&file, bytes, &path, |header| Seal::open(self.disk.keyring(), header))?;
        if footer.id != id || !expected.matches(footer.identity, &footer.span) {
            return Err(corrupt(&path, FOREIGN));
        }
        let mut file = self.block_file(path, self.disk.cache(file), bytes, seal);
        file.identity = footer.identity;
        file.dictionary = footer.sections.dictionary.map(|handle| (handle, footer.span.clone()));
        Ok(Sst::new(footer, file))
    }
}

pub fn tables_dir(dir: &Path, cf: Cf) -> PathBuf {
    dir.join(cf.name()).join("tables")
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
