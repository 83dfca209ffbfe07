//! The file system layer under the Raft log. It adds five things to the `raft-engine` crate:
//!
//! - A failed sync produces one clear error instead of a panic, and the next start rewrites the file that it affected.
//! - Recovery never truncates data that is known to be synced ([`SyncedMarker`]).
//! - A purge never acts on writes that a power cut could still undo ([`Appends`]).
//! - A sync can overlap the next write ([`Appends::sync`]).
//! - Syncing a new file is as cheap as syncing a recycled one ([`ZerosAhead`]).

use std::io::{self, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use platform::file::FullSync;
use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission, WriteExt};

use super::synced_marker::SyncedMarker;
use crate::log_file::{HEAD_BYTES_MAX, Name, Queue};
use crate::metrics;
use crate::space::{Need, Space};

/// The crate's file handle.
pub(super) type Fd = <DefaultFileSystem as FileSystem>::Handle;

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
}

/// A file handle that records its syncs and reports their failures.
pub(super) struct Watched {
    fd: Arc<Fd>,
    /// The crate calls `fsync`, which is not durable on every system.
    full_sync: FullSync,
    name: Option<Name>,
    /// The end of the last batch that this process has written. It starts at zero, because recovery does not verify all existing
    /// data.
    end: Arc<AtomicU64>,
    /// The durable part of `end`, or `None` after a failed sync. It is locked during a sync, because the kernel reports a failure
    /// only once.
    synced: Mutex<Option<u64>>,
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
        Ok(Watched {
            fd: Arc::new(fd),
            full_sync: self.space.retry_io(Need::Urgent, || FullSync::open(path))?,
            name: Name::of(path),
            end: Arc::default(),
            synced: Mutex::new(Some(0)),
            sync: self.sync,
            failed: self.failed.clone(),
            synced_marker: self.synced_marker.clone(),
        })
    }

    /// Returns the file's name during recovery, when the only file of a queue that is opened for writing is the newest.
    fn newest_at_start(&self, path: &Path) -> Option<Name> {
        Name::of(path).filter(|_| !self.has_started.load(Ordering::Acquire))
    }
}

impl Handle for Watched {
    /// The crate calls this only during recovery, to drop an unreadable tail.
    fn truncate(&self, offset: usize) -> io::Result<()> {
        if let Some(name) = self.name {
            self.synced_marker.check_end(name, offset as u64)?;
            tracing::info!(file = %name, offset, "truncating the raft log");
        }
        self.fd.truncate(offset)
    }

    fn file_size(&self) -> io::Result<usize> {
        self.fd.file_size()
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_locked(&mut self.synced.lock())
    }
}

impl FileSystem for Files {
    type Handle = Watched;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = ZerosAhead<Retrying<<DefaultFileSystem as FileSystem>::Writer>>;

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
            self.synced_marker.check_end(name, path.metadata()?.len())?;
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
        if from.as_ref().exists() {
            if !self.discards_recycled.load(Ordering::Acquire) {
                return self.rename(from, to);
            }
            match self.delete(from) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.create(to).map(drop)
    }

    fn new_reader(&self, handle: Arc<Watched>) -> io::Result<Self::Reader> {
        DefaultFileSystem.new_reader(handle.fd.clone())
    }

    fn new_writer(&self, handle: Arc<Watched>) -> io::Result<Self::Writer> {
        let file = DefaultFileSystem.new_writer(handle.fd.clone())?;
        let space = self.space.clone();
        let queue = handle.name.map(|name| name.queue);
        if queue == Some(Queue::Append) {
            // The crate has synced the previous file.
            *self.appends.0.lock() = Some(Arc::downgrade(&handle));
        }
        let follows = (queue == Some(Queue::Rewrite)).then(|| self.appends.clone());
        Ok(ZerosAhead::new(Retrying { file, space, follows }, handle.end.clone()))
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

/// The zeros that are written at once. Dozens of later syncs benefit from the one that writes them.
static ZEROS: [u8; 128 << 10] = [0; 128 << 10];
/// The mean size of a write follows about this many writes.
const MEAN_WRITES: usize = 8;

/// Writes zeros into preallocated space ahead of small writes.
///
/// Preallocated space reads as zeros, but the file system marks it as unwritten, and must update that mark whenever a sync
/// reaches a new block. On ext4 that is a second disk write, and 40% of the sync's time.
pub(super) struct ZerosAhead<W> {
    file: W,
    /// The range that is allocated but not written yet.
    fresh: Range<u64>,
    /// The end of the written data. Seeking backwards lowers it.
    end: Arc<AtomicU64>,
    /// A moving average of the size of a write.
    mean_bytes: usize,
}

impl<W: Write + Seek> ZerosAhead<W> {
    fn new(file: W, end: Arc<AtomicU64>) -> ZerosAhead<W> {
        ZerosAhead {
            file,
            fresh: 0..0,
            end,
            mean_bytes: 0,
        }
    }
}

impl<W: Write + Seek> Write for ZerosAhead<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let start = self.file.stream_position()?;
        let end = start + bytes.len() as u64;
        self.mean_bytes = (self.mean_bytes * (MEAN_WRITES - 1) + bytes.len()) / MEAN_WRITES;
        // Large writes amortize the cost over many entries, and zeroing would double their I/O. So would the zeros of a few
        // small writes between them.
        if self.fresh.contains(&end) && bytes.len().max(self.mean_bytes) < ZEROS.len() / 4 {
            let count = ZEROS.len().min((self.fresh.end - end) as usize);
            self.file.seek(SeekFrom::Start(end))?;
            let written = self.file.write_all(&ZEROS[..count]);
            self.file.seek(SeekFrom::Start(start))?;
            written?;
            self.fresh.start = end + count as u64;
        }
        // The crate passes a whole batch, and a concurrent sync must not record an end within it.
        self.file.write_all(bytes)?;
        self.end.store(end, Ordering::Release);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl<W: Seek> Seek for ZerosAhead<W> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = self.file.seek(to)?;
        self.end.fetch_min(at, Ordering::Relaxed);
        Ok(at)
    }
}

impl<W: WriteExt> WriteExt for ZerosAhead<W> {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.fresh = 0..0;
        self.file.truncate(offset)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        self.file.allocate(offset, size)?;
        self.fresh = offset as u64..(offset + size) as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_writes_between_large_ones_get_no_zeros() {
        let mut file = ZerosAhead::new(io::Cursor::new(Vec::new()), Arc::default());
        file.fresh = 0..u64::MAX;
        for bytes in [400_000, 100, 20_000, 200_000, 20_000] {
            file.write_all(&vec![7; bytes]).expect("memory takes it");
            assert_eq!(file.file.get_ref().last(), Some(&7));
        }
    }

    /// The buffer starts as ones, which mark the bytes that were never written.
    #[test]
    fn zeros_precede_small_writes_within_allocated_space() {
        let (allocated, step) = (2 * ZEROS.len() + 5000, 1000);
        let mut file = ZerosAhead::new(io::Cursor::new(vec![1; allocated + 100]), Arc::default());
        file.fresh = 0..allocated as u64;
        file.write_all(&vec![7; ZEROS.len()]).expect("memory takes it");
        assert!(!file.file.get_ref().contains(&0), "none ahead of a large write");
        for end in (ZEROS.len() + step..allocated).step_by(step) {
            file.write_all(&vec![7; step]).expect("memory takes it");
            let bytes = file.file.get_ref();
            assert!(
                bytes[..end].iter().all(|byte| *byte == 7),
                "what was written before {end} changed"
            );
            assert_eq!((bytes[end], bytes[allocated]), (0, 1), "at {end}");
        }
    }
}
