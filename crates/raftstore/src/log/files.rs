//! The file system layer under the Raft log. It adds six things to the `raft-engine` crate:
//!
//! - A failed sync produces one clear error instead of a panic, and the next start rewrites the file that it affected.
//! - Recovery never truncates data that is known to be synced ([`SyncedMarker`]).
//! - The files that receive the writes consist of [`sectors`], which show whether a tail is torn or damaged.
//! - A purge never acts on writes that a power cut could still undo ([`Appends`]).
//! - A sync can overlap the next write ([`Appends::sync`]).
//! - Syncing a new file is as cheap as syncing a recycled one ([`ZerosAhead`]).

use std::io::{self, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use platform::file::FullSync;
use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission, WriteExt};

use super::synced_marker::SyncedMarker;
use super::zeros_ahead::ZerosAhead;
use crate::log_file::sectors::{self, Encoder, Layout};
use crate::log_file::{HEAD_BYTES_MAX, Name, Queue};
use crate::metrics;
use crate::space::{Need, Space};

/// The crate's file handle.
pub(super) type Fd = <DefaultFileSystem as FileSystem>::Handle;

/// A position in such a file, for reads and writes.
type Cursor = <DefaultFileSystem as FileSystem>::Writer;

/// Called when a sync fails. In production it must not return: written data may be lost, and the crate panics next.
pub type OnFailedSync = Box<dyn Fn(&super::Error) + Send + Sync>;

/// Wraps the crate's default file system.
pub(super) struct Files {
    /// Syncs a file. This is [`Handle::sync`] except in tests.
    pub sync: fn(&Fd) -> io::Result<()>,
    pub failed: Arc<dyn Fn(io::Error) -> io::Error + Send + Sync>,
    pub synced_marker: Arc<SyncedMarker>,
    pub space: Space,
    pub appends: Arc<Appends>,
    /// Set when recovery has finished reading the existing files.
    pub has_started: AtomicBool,
    /// While this is set, a recycled file is replaced by an empty one, so that nothing of its old contents remains.
    pub discards_recycled: AtomicBool,
    /// Whether new files of [`Queue::Append`] get [`Layout::Sectors`]. The other queue syncs its marker each time instead.
    pub has_sectors: AtomicBool,
}

/// A file handle that records its syncs and reports their failures.
pub(super) struct Watched {
    fd: Arc<Fd>,
    /// The crate calls `fsync`, which is not durable on every system.
    full_sync: FullSync,
    name: Option<Name>,
    layout: Layout,
    /// The end of the last batch that this process has written. It starts at zero, because recovery does not verify all existing
    /// data.
    end: AtomicU64,
    /// The durable part of `end`, or `None` after a failed sync. It is locked during a sync, because the kernel reports a failure
    /// only once.
    synced: Mutex<Option<u64>>,
    /// A copy of `synced` for the writer, which must not wait for a sync.
    synced_copy: AtomicU64,
    sync: fn(&Fd) -> io::Result<()>,
    failed: Arc<dyn Fn(io::Error) -> io::Error + Send + Sync>,
    synced_marker: Arc<SyncedMarker>,
}

/// The file that receives the log's writes.
///
/// A purge decides from memory what to copy and what to delete, and memory includes unsynced writes. For example, an unsynced
/// state of a region makes the file with its previous state obsolete. If the purge deleted that file and the power then failed,
/// the region would have no state at all. So this file is synced before each deletion, and before each write to the rewrite
/// queue.
#[derive(Default)]
pub(super) struct Appends(Mutex<Option<Weak<Watched>>>);

impl Appends {
    pub fn layout(&self) -> Option<Layout> {
        Some(self.0.lock().as_ref()?.upgrade()?.layout)
    }

    /// Makes the completed writes durable, without any lock that a write needs. Those in earlier files already are, because the
    /// crate syncs a file before it starts the next.
    pub fn sync(&self) -> io::Result<()> {
        // There is no file during recovery.
        let Some(file) = self.0.lock().as_ref().map(Weak::upgrade) else {
            return Ok(());
        };
        let file = file.ok_or_else(|| io::Error::other("the log has failed to start a new file"))?;
        let (end, mut synced) = (file.end.load(Ordering::Acquire), file.synced.lock());
        // A file that was closed meanwhile is skipped here, so the marker never returns to it.
        if synced.is_none_or(|synced| synced < end) {
            file.sync_locked(&mut synced)?;
        }
        Ok(())
    }
}

impl Watched {
    fn cursor(&self) -> io::Result<Cursor> {
        DefaultFileSystem.new_writer(self.fd.clone())
    }

    fn sync_locked(&self, synced: &mut Option<u64>) -> io::Result<()> {
        synced.take().ok_or_else(|| io::Error::other("an earlier sync has failed"))?;
        // A write that ends during the sync may not be covered.
        let end = self.end.load(Ordering::Acquire);
        let is_append = self.name.is_some_and(|name| name.queue == Queue::Append);
        let timer = is_append.then(|| metrics::LOG_SYNC.start_timer());
        let outcome = (self.sync)(&self.fd).and_then(|()| self.full_sync.sync());
        outcome.map_err(|error| (self.failed)(error))?;
        drop(timer);
        *synced = Some(end);
        self.synced_copy.store(end, Ordering::Release);
        if let Some(name) = self.name {
            self.synced_marker.note(name, end);
            // This queue is rarely written, so a record that a power cut has lost would stay out of date for long.
            if name.queue == Queue::Rewrite && end > HEAD_BYTES_MAX {
                self.synced_marker.sync();
            }
        }
        Ok(())
    }
}

impl Files {
    fn watch(&self, fd: Fd, path: &Path) -> io::Result<Watched> {
        let (fd, name) = (Arc::new(fd), Name::of(path));
        let layout = match name {
            Some(name) => name
                .layout(&mut DefaultFileSystem.new_reader(fd.clone())?)?
                .unwrap_or(self.layout_of_new(name)),
            None => Layout::Plain,
        };
        Ok(Watched {
            fd,
            full_sync: self.space.retry_io(Need::Urgent, || FullSync::open(path))?,
            name,
            layout,
            end: AtomicU64::new(0),
            synced_copy: AtomicU64::new(0),
            synced: Mutex::new(Some(0)),
            sync: self.sync,
            failed: self.failed.clone(),
            synced_marker: self.synced_marker.clone(),
        })
    }

    fn layout_of_new(&self, name: Name) -> Layout {
        if name.queue == Queue::Append && self.has_sectors.load(Ordering::Acquire) {
            Layout::Sectors
        } else {
            Layout::Plain
        }
    }

    /// Returns true if the file at `from` must lose its contents to become `to`. Only sectors may lie behind a tail of sectors, and
    /// a file with a damaged start is of no use.
    fn must_discard(&self, from: &Path, to: &Path) -> io::Result<bool> {
        let Some(name) = Name::of(to) else {
            return Ok(self.discards_recycled.load(Ordering::Acquire));
        };
        let layout = Layout::of(&mut std::fs::File::open(from)?).ok().flatten();
        Ok(self.discards_recycled.load(Ordering::Acquire) || layout != Some(self.layout_of_new(name)))
    }

    /// Returns the file's name during recovery, when the only file of a queue that is opened for writing is the newest.
    fn newest_at_start(&self, path: &Path) -> Option<Name> {
        Name::of(path).filter(|_| !self.has_started.load(Ordering::Acquire))
    }
}

impl Handle for Watched {
    /// The crate calls this only during recovery, to drop an unreadable tail.
    fn truncate(&self, offset: usize) -> io::Result<()> {
        let name = self.name.expect("the crate recovers only log files");
        let size = self.synced_marker.prepare_cut(name, &mut self.cursor()?, offset as u64)?;
        self.fd.truncate(size as usize)
    }

    fn file_size(&self) -> io::Result<usize> {
        Ok(self.layout.data_bytes(&mut self.cursor()?)? as usize)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_locked(&mut self.synced.lock())
    }
}

impl FileSystem for Files {
    type Handle = Watched;
    type Reader = sectors::Reader<Cursor>;
    type Writer = Writer;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<Watched> {
        let path = path.as_ref();
        if let Some(name) = self.newest_at_start(path) {
            self.synced_marker.check_end(name, 0)?;
        }
        let fd = self.space.retry_io(Need::Urgent, || DefaultFileSystem.create(path))?;
        self.watch(fd, path)
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<Watched> {
        let path = path.as_ref();
        // The crate fully synced the older files when it closed them.
        if let Some(name) = self.newest_at_start(path).filter(|_| permission == Permission::ReadWrite) {
            let mut file = std::fs::File::open(path)?;
            let layout = name.layout(&mut file)?.unwrap_or(Layout::Plain);
            self.synced_marker.check_end(name, layout.data_bytes(&mut file)?)?;
            engine::disk::renew(path)?;
        }
        let fd = self
            .space
            .retry_io(Need::Urgent, || DefaultFileSystem.open(path, permission))?;
        self.watch(fd, path)
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        self.appends.sync()?;
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    /// The crate still lists the recycled files that [`EngineLog::reseal`](super::EngineLog::reseal) has deleted.
    fn reuse<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        let discarded = match self.must_discard(from.as_ref(), to.as_ref()) {
            Ok(false) if from.as_ref().exists() => {
                self.rename(from.as_ref(), to.as_ref())?;
                // The new header replaces a whole sector, which would make the file unreadable under its old name.
                return to.as_ref().parent().map_or(Ok(()), base::durable::sync_dir);
            }
            outcome => outcome.and_then(|_| self.delete(from)),
        };
        match discarded {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.create(to).map(drop),
        }
    }

    fn new_reader(&self, handle: Arc<Watched>) -> io::Result<Self::Reader> {
        Ok(sectors::Reader::new(handle.cursor()?, handle.layout))
    }

    fn new_writer(&self, handle: Arc<Watched>) -> io::Result<Self::Writer> {
        let file = handle.cursor()?;
        let space = self.space.clone();
        let queue = handle.name.map(|name| name.queue);
        if queue == Some(Queue::Append) {
            // The crate has synced the previous file.
            *self.appends.0.lock() = Some(Arc::downgrade(&handle));
        }
        let follows = (queue == Some(Queue::Rewrite)).then(|| self.appends.clone());
        let mut writer = Writer {
            file: ZerosAhead::new(Retrying { file, space, follows }),
            handle,
            position: 0,
            encoder: None,
        };
        writer.rewind()?;
        Ok(writer)
    }
}

/// Writes a file in its layout, and records how far.
pub(super) struct Writer {
    file: ZerosAhead<Retrying<Cursor>>,
    handle: Arc<Watched>,
    position: u64,
    /// `None` for a plain file.
    encoder: Option<Encoder>,
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(encoder) = &mut self.encoder {
            for piece in bytes.chunks(sectors::PIECE_BYTES_MAX) {
                let (offset, sectors) = encoder.encode(piece, self.handle.synced_copy.load(Ordering::Acquire));
                self.file.seek(SeekFrom::Start(offset))?;
                self.file.write_all(sectors)?;
            }
        } else {
            self.file.write_all(bytes)?;
        }
        // The crate passes a whole batch, and a concurrent sync must not record an end within it.
        self.position += bytes.len() as u64;
        self.handle.end.store(self.position, Ordering::Release);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Seek for Writer {
    /// The crate seeks when it opens a file, and after a failed write.
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(position) = to else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        match self.handle.name.filter(|_| self.handle.layout == Layout::Sectors) {
            Some(name) => self.encoder = Some(Encoder::at(&mut self.handle.cursor()?, name.number, position)?),
            None => drop(self.file.seek(to)?),
        }
        self.position = position;
        self.handle.end.fetch_min(position, Ordering::Relaxed);
        Ok(position)
    }
}

impl WriteExt for Writer {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.file.truncate(self.handle.layout.file_bytes(offset as u64) as usize)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        let [start, end] = [offset, offset + size].map(|bytes| self.handle.layout.file_bytes(bytes as u64) as usize);
        if start == end {
            Ok(())
        } else {
            self.file.allocate(start, end - start)
        }
    }
}

/// Repeats a write until the disk has space for it.
///
/// The crate must not see a full disk. It would rotate to a new file for each failed write, and if that fails too, continue in a
/// file that is no longer the newest.
pub(super) struct Retrying<W> {
    file: W,
    space: Space,
    /// What must be durable before each write.
    follows: Option<Arc<Appends>>,
}

impl<W: Write> Write for Retrying<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.follows.as_deref().map_or(Ok(()), Appends::sync)?;
        // A write that fails does not move the position.
        let written = self.space.retry_io(Need::Urgent, || self.file.write(bytes))?;
        metrics::LOG_WRITTEN.inc_by(written as u64);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl<W: Seek> Seek for Retrying<W> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

impl<W: WriteExt> WriteExt for Retrying<W> {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.file.truncate(offset)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        self.file.allocate(offset, size)
    }
}
