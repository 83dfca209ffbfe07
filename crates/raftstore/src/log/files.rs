//! The files under the raft log, so that a sync that fails ends in one clear error, and the next start trusts nothing that it left: the
//! `raft-engine` crate knows only to panic. And so that a sync of a new file is as cheap as one of a recycled file ([`ZerosAhead`]).

use std::io::{self, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission, WriteExt};

/// An open file as the crate knows it.
pub(super) type Fd = <DefaultFileSystem as FileSystem>::Handle;

/// Told of a sync that failed. Must not return in production: what was written may be lost, and the crate panics next.
pub type OnFailedSync = Box<dyn Fn(&super::Error) + Send + Sync>;

/// The crate's own files, watched.
pub(super) struct Files {
    /// How a file is synced: [`Handle::sync`] but for tests.
    pub sync: fn(&Fd) -> io::Result<()>,
    pub failed: Arc<dyn Fn(io::Error) -> io::Error + Send + Sync>,
    /// What earlier runs left was read.
    pub has_started: AtomicBool,
}

/// A file that tells of failed syncs.
pub(super) struct Watched {
    fd: Arc<Fd>,
    sync: fn(&Fd) -> io::Result<()>,
    failed: Arc<dyn Fn(io::Error) -> io::Error + Send + Sync>,
}

impl Files {
    fn watch(&self, fd: Fd) -> Watched {
        Watched {
            fd: Arc::new(fd),
            sync: self.sync,
            failed: self.failed.clone(),
        }
    }
}

impl Handle for Watched {
    fn truncate(&self, offset: usize) -> io::Result<()> {
        self.fd.truncate(offset)
    }

    fn file_size(&self) -> io::Result<usize> {
        self.fd.file_size()
    }

    fn sync(&self) -> io::Result<()> {
        (self.sync)(&self.fd).map_err(|error| (self.failed)(error))
    }
}

impl FileSystem for Files {
    type Handle = Watched;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = ZerosAhead<<DefaultFileSystem as FileSystem>::Writer>;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<Watched> {
        DefaultFileSystem.create(path).map(|fd| self.watch(fd))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<Watched> {
        // At start the crate opens so what it will append to, the newest file of each kind. It synced the others whole when it closed them.
        if permission == Permission::ReadWrite && !self.has_started.load(Ordering::Acquire) {
            engine::disk::renew(path.as_ref())?;
        }
        DefaultFileSystem.open(path, permission).map(|fd| self.watch(fd))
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
        DefaultFileSystem.new_writer(handle.fd.clone()).map(ZerosAhead::new)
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
}

impl<W: Write + Seek> ZerosAhead<W> {
    fn new(file: W) -> ZerosAhead<W> {
        ZerosAhead { file, fresh: 0..0 }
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
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl<W: Seek> Seek for ZerosAhead<W> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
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
        let mut file = ZerosAhead::new(io::Cursor::new(vec![1; room + 100]));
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
