//! The files under the raft log, so that a sync that fails ends in one clear error, and the next start trusts nothing that it left: the
//! `raft-engine` crate knows only to panic. So that no start cuts off what was synced ([`Witness`]). And so that a sync of a new file is as cheap
//! as one of a recycled file ([`ZerosAhead`]).

use std::io::{self, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission, WriteExt};

use super::witness::{Name, Witness};
use crate::space::{Need, Space};

/// An open file as the crate knows it.
pub(super) type Fd = <DefaultFileSystem as FileSystem>::Handle;

/// Told of a sync that failed. Must not return in production: what was written may be lost, and the crate panics next.
pub type OnFailedSync = Box<dyn Fn(&super::Error) + Send + Sync>;

/// The crate's own files, watched.
pub(super) struct Files {
    /// How a file is synced: [`Handle::sync`] but for tests.
    pub sync: fn(&Fd) -> io::Result<()>,
    pub failed: Arc<dyn Fn(io::Error) -> io::Error + Send + Sync>,
    pub witness: Arc<Witness>,
    pub space: Space,
    /// What earlier runs left was read.
    pub has_started: AtomicBool,
}

/// A file that tells of its syncs.
pub(super) struct Watched {
    fd: Arc<Fd>,
    name: Option<Name>,
    /// Where what this run wrote ends. Zero before that: a start does not check all that it finds, so that is nothing to vouch for.
    end: Arc<AtomicU64>,
    sync: fn(&Fd) -> io::Result<()>,
    failed: Arc<dyn Fn(io::Error) -> io::Error + Send + Sync>,
    witness: Arc<Witness>,
}

impl Files {
    fn watch(&self, fd: Fd, path: &Path) -> Watched {
        Watched {
            fd: Arc::new(fd),
            name: Name::of(path),
            end: Arc::default(),
            sync: self.sync,
            failed: self.failed.clone(),
            witness: self.witness.clone(),
        }
    }

    /// The name of a file that is opened for writing, if this is the start: then it is the newest of its kind.
    fn newest_at_start(&self, path: &Path) -> Option<Name> {
        Name::of(path).filter(|_| !self.has_started.load(Ordering::Acquire))
    }
}

impl Handle for Watched {
    /// The crate does so at a start alone, with what it cannot read.
    fn truncate(&self, offset: usize) -> io::Result<()> {
        if let Some(name) = self.name {
            self.witness.check_end(name, offset as u64)?;
            tracing::info!(file = %name, offset, "truncating the raft log");
        }
        self.fd.truncate(offset)
    }

    fn file_size(&self) -> io::Result<usize> {
        self.fd.file_size()
    }

    fn sync(&self) -> io::Result<()> {
        // The crate holds one lock over writes and syncs.
        let end = self.end.load(Ordering::Relaxed);
        (self.sync)(&self.fd).map_err(|error| (self.failed)(error))?;
        if let Some(name) = self.name {
            self.witness.note(name, end);
        }
        Ok(())
    }
}

impl FileSystem for Files {
    type Handle = Watched;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = ZerosAhead<Retrying<<DefaultFileSystem as FileSystem>::Writer>>;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<Watched> {
        let path = path.as_ref();
        if let Some(name) = self.newest_at_start(path) {
            self.witness.check_end(name, 0)?;
        }
        let fd = self.space.retry_io(Need::Urgent, || DefaultFileSystem.create(path))?;
        Ok(self.watch(fd, path))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<Watched> {
        let path = path.as_ref();
        // The crate synced the others whole when it closed them.
        if let Some(name) = self.newest_at_start(path).filter(|_| permission == Permission::ReadWrite) {
            self.witness.check_end(name, path.metadata()?.len())?;
            engine::disk::renew(path)?;
        }
        let fd = self
            .space
            .retry_io(Need::Urgent, || DefaultFileSystem.open(path, permission))?;
        Ok(self.watch(fd, path))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, handle: Arc<Watched>) -> io::Result<Self::Reader> {
        DefaultFileSystem.new_reader(handle.fd.clone())
    }

    fn new_writer(&self, handle: Arc<Watched>) -> io::Result<Self::Writer> {
        let file = DefaultFileSystem.new_writer(handle.fd.clone())?;
        let space = self.space.clone();
        Ok(ZerosAhead::new(Retrying { file, space }, handle.end.clone()))
    }
}

/// Repeats a write until the disk has space for it.
///
/// The crate must not see a full disk. It would rotate to a new file for each failed write, and if that fails too, continue in a
/// file that is no longer the newest.
pub(super) struct Retrying<W> {
    file: W,
    space: Space,
}

impl<W: Write> Write for Retrying<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A write that fails does not move the position.
        self.space.retry_io(Need::Urgent, || self.file.write(bytes))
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

/// What is written ahead at once: some dozens of syncs share the one that takes it to the disk.
static ZEROS: [u8; 128 << 10] = [0; 128 << 10];

/// Writes zeros into the room that was allocated ahead of small writes.
///
/// It reads as zeros anyway, but the file system notes that it was never written, and has to change that note with each sync that reaches
/// a new block: on ext4 that is a second write to wait for, and two fifths of the sync's time.
pub(super) struct ZerosAhead<W> {
    file: W,
    /// Allocated, and not written yet.
    fresh: Range<u64>,
    /// Is kept at the end of what was written, and not taken back since.
    end: Arc<AtomicU64>,
}

impl<W: Write + Seek> ZerosAhead<W> {
    fn new(file: W, end: Arc<AtomicU64>) -> ZerosAhead<W> {
        ZerosAhead { file, fresh: 0..0, end }
    }
}

impl<W: Write + Seek> Write for ZerosAhead<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let start = self.file.stream_position()?;
        let end = start + bytes.len() as u64;
        // Large writes share the cost among many entries, and would be written twice.
        if self.fresh.contains(&end) && bytes.len() < ZEROS.len() / 4 {
            let count = ZEROS.len().min((self.fresh.end - end) as usize);
            self.file.seek(SeekFrom::Start(end))?;
            let written = self.file.write_all(&ZEROS[..count]);
            self.file.seek(SeekFrom::Start(start))?;
            written?;
            self.fresh.start = end + count as u64;
        }
        let written = self.file.write(bytes)?;
        self.end.store(start + written as u64, Ordering::Relaxed);
        Ok(written)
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

    /// What was never written shows as ones.
    #[test]
    fn zeros_go_ahead_of_small_writes_and_no_further_than_the_room() {
        let (room, step) = (2 * ZEROS.len() + 5000, 1000);
        let mut file = ZerosAhead::new(io::Cursor::new(vec![1; room + 100]), Arc::default());
        file.fresh = 0..room as u64;
        file.write_all(&vec![7; ZEROS.len()]).expect("memory takes it");
        assert!(!file.file.get_ref().contains(&0), "none ahead of a large write");
        for end in (ZEROS.len() + step..room).step_by(step) {
            file.write_all(&vec![7; step]).expect("memory takes it");
            let bytes = file.file.get_ref();
            assert!(
                bytes[..end].iter().all(|byte| *byte == 7),
                "what was written before {end} changed"
            );
            assert_eq!((bytes[end], bytes[room]), (0, 1), "at {end}");
        }
    }
}
