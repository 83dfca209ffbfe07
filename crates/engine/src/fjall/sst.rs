//! SST files: writing, opening, reading and deleting them.
//!
//! The `lsm-tree` crate provides the file format, the Bloom filters and the block cache. Its `table` module is hidden from
//! its documentation and not covered by semantic versioning, so the workspace pins its exact version, and only this module
//! calls it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lsm_tree::table::Writer;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{Cache, Checksum, CompressionType, DescriptorTable, Slice, Table, ValueType};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::log::sync_dir;
use super::span::Span;
use crate::{Cf, Compression, Error, Result};

/// A key with its value or tombstone.
pub use lsm_tree::InternalValue as Entry;

/// The number of SSTs that are kept open.
const OPEN_FILES: usize = 512;
/// The keys of a block between two that are stored without prefix compression. A lookup decodes half of them on average.
const RESTART_INTERVAL: u8 = 8;
/// The size of the crate's write buffer, and the interval at which a writer checks its file's size.
const BUFFER_BYTES: u64 = 64 << 10;
/// An SST holds at most this many times its target size of uncompressed data, which limits the size of its Bloom filter.
const COMPRESSION_RATIO_MAX: u64 = 8;
/// A paced writer syncs whenever it has written this much.
const PACE_BYTES: u64 = 1 << 20;
/// Magic, version, checksum type, checksum, and the position and length of the section directory.
const TRAILER_BYTES: u64 = 4 + 1 + 1 + 16 + 8 + 8;

/// New entries have no sequence number: of two entries for a key, the one in the newer run wins.
pub fn entry(key: &[u8], value: Option<&[u8]>) -> Entry {
    match value {
        Some(value) => Entry::from_components(key, value, 0, ValueType::Value),
        None => Entry::new_tombstone(key, 0),
    }
}

/// The hash that [`Sst::get`] expects.
pub fn key_hash(key: &[u8]) -> u64 {
    standard_bloom::Builder::get_hash(key)
}

/// An immutable file of sorted entries. Only files from format 1 can have several entries for a key.
pub struct Sst {
    table: Table,
    pub id: u64,
    pub bytes: u64,
    /// From the first key to the last.
    pub span: Span,
}

impl Sst {
    pub fn entries(&self) -> u64 {
        self.table.metadata.item_count
    }

    pub fn tombstones(&self) -> u64 {
        self.table.metadata.tombstone_count
    }

    /// The highest sequence number of an SST from format 1.
    pub fn highest_seqno(&self) -> u64 {
        self.table.get_highest_seqno()
    }

    /// Returns the newest entry for `key`.
    pub fn get(&self, key: &[u8], hash: u64) -> lsm_tree::Result<Option<Entry>> {
        self.table.get(key, u64::MAX, hash)
    }

    /// Reads `span` through the block cache.
    pub fn read(&self, span: Span, forward: bool) -> impl Iterator<Item = lsm_tree::Result<Entry>> + Send + use<> {
        let (cuts_start, cuts_end) = (span.start > self.span.start, span.end < self.span.end);
        // The crate searches every block for each bound that it is given, so it gets only the one to seek to.
        let (bounds, stops_early) = match forward {
            true if cuts_start => ((Bound::Included(Slice::from(&*span.start)), Bound::Unbounded), cuts_end),
            false if cuts_end => ((Bound::Unbounded, Bound::Excluded(Slice::from(&*span.end))), cuts_start),
            _ => ((Bound::Unbounded, Bound::Unbounded), cuts_start || cuts_end),
        };
        let mut entries = self.table.range(bounds);
        std::iter::from_fn(move || if forward { entries.next() } else { entries.next_back() })
            .take_while(move |entry| !stops_early || entry.as_ref().map_or(true, |entry| span.contains(&entry.key.user_key)))
    }

    /// Reads `span` sequentially and bypasses the block cache. It also decodes the part of the file before `span`.
    pub fn scan(&self, span: Span) -> impl Iterator<Item = lsm_tree::Result<Entry>> + Send + use<> {
        let (scanner, error) = match self.table.scan() {
            Ok(scanner) => (Some(scanner), None),
            Err(error) => (None, Some(Err(error))),
        };
        let Span { start, end } = span;
        error
            .into_iter()
            .chain(scanner.into_iter().flatten())
            .skip_while(move |entry| entry.as_ref().is_ok_and(|entry| *entry.key.user_key < *start))
            .take_while(move |entry| !entry.as_ref().is_ok_and(|entry| *entry.key.user_key >= *end))
    }

    fn set_delete_on_drop(&self, delete: bool) {
        self.table.is_deleted.store(delete, Ordering::Release);
    }
}

/// The SSTs of an engine's directory.
pub struct Files {
    dir: PathBuf,
    compression: CompressionType,
    cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    next_id: AtomicU64,
    /// The files that a manifest has listed. They stay until nothing else refers to them.
    listed: Mutex<Vec<Arc<Sst>>>,
}

impl Files {
    pub fn new(dir: &Path, compression: Compression, cache_bytes: u64) -> Files {
        Files {
            dir: dir.to_owned(),
            compression: match compression {
                Compression::None => CompressionType::None,
                Compression::Lz4 => CompressionType::Lz4,
            },
            cache: Arc::new(Cache::with_capacity_bytes(cache_bytes)),
            descriptors: Arc::new(DescriptorTable::new(OPEN_FILES)),
            next_id: AtomicU64::new(0),
            listed: Mutex::default(),
        }
    }

    /// Opens a file that the manifest lists. `pin` keeps its index and Bloom filter in memory, unless they are partitioned.
    pub fn open(&self, cf: Cf, id: u64, pin: bool) -> Result<Arc<Sst>> {
        verify_section_directory(&self.path(cf, id))?;
        self.next_id.fetch_max(id + 1, Ordering::Relaxed);
        let sst = self.load(cf, id, pin)?;
        self.keep([&sst]);
        Ok(sst)
    }

    /// Protects new files from deletion. Call this before a manifest that lists them can become durable.
    pub fn keep<'a>(&self, ssts: impl IntoIterator<Item = &'a Arc<Sst>>) {
        let mut listed = self.listed.lock();
        for sst in ssts {
            sst.set_delete_on_drop(false);
            listed.push(sst.clone());
        }
    }

    /// Deletes the files that neither the current version nor a snapshot uses. Readers therefore never wait for a deletion.
    pub fn delete_unused(&self) {
        let is_unused = |sst: &mut Arc<Sst>| Arc::strong_count(sst) == 1;
        let unused: Vec<_> = self.listed.lock().extract_if(.., is_unused).collect();
        for sst in unused {
            sst.set_delete_on_drop(true);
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

    fn load(&self, cf: Cf, id: u64, pin: bool) -> Result<Arc<Sst>> {
        let path = self.path(cf, id);
        let bytes = fs::metadata(&path).map_err(|e| read_error(&path, e))?.len();
        // The crate only stores the checksum of the whole file. It verifies the checksum of each block that it reads.
        let (checksum, descriptors) = (Checksum::from_raw(0), Some(self.descriptors.clone()));
        let table = Table::recover(
            path.clone(),
            checksum,
            0,
            cf as u64,
            self.cache.clone(),
            descriptors,
            pin,
            pin,
        );
        let table = table.map_err(|e| sst_error("open SST", &path, e))?;
        if table.id() != id {
            return Err(corrupt(&path, "contains another SST"));
        }
        let keys = &table.metadata.key_range;
        let span = Span::inclusive(keys.min(), keys.max());
        Ok(Arc::new(Sst { table, id, bytes, span }))
    }
}

pub fn tables_dir(dir: &Path, cf: Cf) -> PathBuf {
    dir.join(cf.name()).join("tables")
}

/// How an [`Output`] writes its files.
#[derive(Clone, Copy)]
pub struct Layout {
    /// The size at which the next file starts.
    pub table_bytes: u64,
    /// Split the index and the Bloom filter into blocks that the cache loads on demand.
    pub partitioned: bool,
    /// Sync while writing. One large sync at the end would delay the WAL and the Raft log on the same disk.
    pub paced: bool,
}

/// Writes ascending entries to new SSTs. The files are deleted when dropped, unless they are passed to [`Files::keep`].
pub struct Output<'a> {
    files: &'a Files,
    cf: Cf,
    layout: Layout,
    open: Option<OpenFile>,
    finished: Vec<Arc<Sst>>,
}

struct OpenFile {
    writer: Writer,
    id: u64,
    path: DeleteOnDrop,
    /// The uncompressed size so far, and as of the last size check and the last sync.
    bytes: u64,
    checked: u64,
    synced: u64,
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

    /// Returns true if the next entry starts a new file.
    pub fn is_between_files(&self) -> bool {
        self.open.is_none()
    }

    pub fn finished_bytes(&self) -> u64 {
        self.finished.iter().map(|sst| sst.bytes).sum()
    }

    pub fn add(&mut self, entry: Entry) -> Result<()> {
        let open = match &mut self.open {
            Some(open) => open,
            none => none.insert(OpenFile::create(self.files, self.cf, self.layout)?),
        };
        open.bytes += (entry.key.user_key.len() + entry.value.len()) as u64;
        open.writer
            .write(entry)
            .map_err(|e| sst_error("write SST", &open.path.0, e))?;
        let is_full = open.check(self.layout);
        if is_full.map_err(|e| Error::from_io("write SST", &open.path.0, e))? {
            self.finish_file()?;
        }
        Ok(())
    }

    /// Syncs and returns the files written since the last call, in key order.
    pub fn take(&mut self) -> Result<Vec<Arc<Sst>>> {
        self.finish_file()?;
        Ok(std::mem::take(&mut self.finished))
    }

    fn finish_file(&mut self) -> Result<()> {
        let Some(OpenFile {
            writer, id, mut path, ..
        }) = self.open.take()
        else {
            return Ok(());
        };
        // This syncs the file and its directory.
        writer.finish().map_err(|e| sst_error("write SST", &path.0, e))?;
        let sst = self.files.load(self.cf, id, true)?;
        sst.set_delete_on_drop(true);
        path.0.clear();
        self.finished.push(sst);
        Ok(())
    }
}

impl OpenFile {
    fn create(files: &Files, cf: Cf, layout: Layout) -> Result<OpenFile> {
        let id = files.next_id.fetch_add(1, Ordering::Relaxed);
        let path = files.path(cf, id);
        let mut writer = Writer::new(path.clone(), id, 0)
            .map_err(|e| sst_error("create SST", &path, e))?
            .use_data_block_restart_interval(RESTART_INTERVAL)
            .use_data_block_compression(files.compression);
        if layout.partitioned {
            writer = writer.use_partitioned_index().use_partitioned_filter();
        }
        Ok(OpenFile {
            writer,
            id,
            path: DeleteOnDrop(path),
            bytes: 0,
            checked: 0,
            synced: 0,
        })
    }

    /// Syncs the file if that is due, and returns true if it has reached its target size.
    fn check(&mut self, layout: Layout) -> io::Result<bool> {
        if layout.paced && self.bytes >= self.synced + PACE_BYTES {
            self.synced = self.bytes;
            File::open(&self.path.0)?.sync_data()?;
        }
        if self.bytes < layout.table_bytes || self.bytes < self.checked + BUFFER_BYTES.min(layout.table_bytes) {
            return Ok(false);
        }
        self.checked = self.bytes;
        let stored = fs::metadata(&self.path.0)?.len() + BUFFER_BYTES;
        Ok(stored >= layout.table_bytes || self.bytes >= COMPRESSION_RATIO_MAX * layout.table_bytes)
    }
}

/// Converts an error of the `lsm-tree` crate.
pub fn sst_error(act: &'static str, path: &Path, error: lsm_tree::Error) -> Error {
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

/// Converts the error from reading a file that must exist.
pub fn read_error(path: &Path, error: io::Error) -> Error {
    match error.kind() {
        ErrorKind::NotFound => corrupt(path, "is missing"),
        ErrorKind::UnexpectedEof => corrupt(path, "is too short"),
        _ => Error::from_io("read", path, error),
    }
}

/// The crate allocates memory for the section directory before it verifies it, so a flipped bit could abort the process.
fn verify_section_directory(path: &Path) -> Result<()> {
    let io = |e| read_error(path, e);
    let file = File::open(path).map_err(io)?;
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
