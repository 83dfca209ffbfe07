//! Writes a sorted sequence of entries to new SSTs of a target size.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::identity::Identity;
use super::writer::Writer;
use super::{Codec, Expected, Files, Sst, tables_dir};
use crate::lsm::dir::Dir;
use crate::lsm::prefix;
use crate::{Cf, Error, Result};

/// An SST holds at most this many times its target size of uncompressed data, which limits the size of its Bloom filter.
const COMPRESSION_RATIO_MAX: u64 = 8;

/// How an [`Output`] writes its files.
#[derive(Clone, Copy)]
pub struct Layout {
    /// The size at which the next file starts.
    pub table_bytes: u64,
    /// Split the index and the Bloom filter into blocks that the cache loads on demand.
    pub partitioned: bool,
    pub codec: Codec,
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
    /// The uncompressed size so far.
    bytes: u64,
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

    /// Adds a value or a tombstone.
    pub fn add(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let open = match &mut self.open {
            Some(open) => open,
            none => none.insert(OpenFile::create(self.files, self.cf, self.layout)?),
        };
        let is_full = open.add(key, value, self.layout);
        if is_full.map_err(|e| Error::from_io("write SST", &open.path.0, e))? {
            self.finish_file()?;
        }
        Ok(())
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
        self.open.as_ref().map_or(0, |open| open.writer.bytes()) < self.layout.table_bytes / 4
    }

    /// Makes the next entry start a new file.
    pub fn finish_file(&mut self) -> Result<()> {
        let Some(OpenFile {
            writer, id, mut path, ..
        }) = self.open.take()
        else {
            return Ok(());
        };
        let _seal = writer.finish().map_err(|e| Error::from_io("write SST", &path.0, e))?;
        let mut sst = self.files.load(self.cf, id, &Expected::default())?;
        sst.pin();
        sst.file.is_new = true;
        path.0.clear();
        self.finished.push(Arc::new(sst));
        Ok(())
    }
}

impl OpenFile {
    fn create(files: &Files, cf: Cf, layout: Layout) -> Result<OpenFile> {
        let id = files.next_id.fetch_add(1, Ordering::Relaxed);
        let path = files.path(cf, id);
        let file = files
            .disk
            .create_new(&path)
            .map_err(|e| Error::from_io("create SST", &path, e))?;
        let path = DeleteOnDrop(path);
        let (identity, has_prefixes) = (Identity::for_new_file(files.binds_blocks()), cf == prefix::CF);
        let writer = Writer::new(
            &files.disk,
            file,
            id,
            identity,
            layout.codec,
            layout.partitioned,
            has_prefixes,
        )
        .map_err(|e| Error::from_io("create SST", &path.0, e))?;
        Ok(OpenFile {
            writer,
            id,
            path,
            bytes: 0,
        })
    }

    /// Returns true if the file has reached its target size.
    fn add(&mut self, key: &[u8], value: Option<&[u8]>, layout: Layout) -> io::Result<bool> {
        self.writer.add(key, value)?;
        self.bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
        Ok(self.writer.bytes() >= layout.table_bytes || self.bytes >= COMPRESSION_RATIO_MAX * layout.table_bytes)
    }
}
