//! Writes a large file to the disk while it grows, through the [queue](super::queue) of background I/O.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use platform::file::{start_writeback, wait_for_writeback};

use super::queue::{Queue, STEP_BYTES, Transfer};
use super::{Disk, page_cache, write_fully};

/// A new file that a background thread writes from start to end. Writes wait while the disk is busy.
pub struct PacedFile {
    shared: Arc<Shared>,
    queue: Arc<Queue>,
    ballast: Option<Disk>,
    bytes: u64,
}

struct Shared {
    file: Arc<File>,
    /// The outcome of the waits so far, or `None` once they have ended. It is locked during each wait. The kernel reports a write
    /// error only once, so a sync succeeds after a wait has received the error.
    outcome: Mutex<Option<io::Result<()>>>,
}

/// Hands the dirty `range` of a file to the disk in steps, so that the sync that follows has little to write. Treat an error as
/// a failure of that sync, and let no other sync of the file run meanwhile.
pub fn write_back(file: &Arc<File>, range: Range<u64>) -> io::Result<()> {
    if range.end < range.start + 2 * STEP_BYTES {
        return Ok(());
    }
    let (shared, queue) = (Shared::new(file.clone()), Queue::of(file));
    for step in range.start / STEP_BYTES..range.end / STEP_BYTES {
        queue.submit(&shared, step * STEP_BYTES..(step + 1) * STEP_BYTES);
    }
    shared.end_waits()
}

impl PacedFile {
    /// `file` must be empty. Sync it only with [`PacedFile::sync_all`], and never through a duplicate of its descriptor.
    pub fn new(file: File) -> PacedFile {
        PacedFile {
            queue: Queue::of(&file),
            shared: Shared::new(Arc::new(file)),
            ballast: None,
            bytes: 0,
        }
    }

    /// As [`PacedFile::new`], for a file that uses the ballast of `disk` when that is full.
    pub fn on(disk: &Disk, file: File) -> PacedFile {
        PacedFile {
            ballast: Some(disk.clone()),
            ..PacedFile::new(file)
        }
    }

    /// Makes the complete file durable. Fails if any part of it could not be written. Never repeat it after an error.
    pub fn sync_all(&self) -> io::Result<()> {
        self.shared.end_waits()?;
        self.shared.file.sync_all()
    }

    /// Removes the synced file from the page cache.
    pub fn evict(&self) {
        page_cache::evict(&self.shared.file, &(0..self.bytes));
    }

    /// Stops at the end of a step. A longer write could create a larger folio, which the kernel writes back as a whole.
    fn write_within_step(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = (STEP_BYTES - self.bytes % STEP_BYTES) as usize;
        let write = || (&*self.shared.file).write(&bytes[..bytes.len().min(room)]);
        let written = self.ballast.as_ref().map_or_else(write, |disk| disk.with_ballast(write))?;
        self.bytes += written as u64;
        if written == room {
            self.queue.submit(&self.shared, self.bytes - STEP_BYTES..self.bytes);
        }
        Ok(written)
    }
}

impl Write for PacedFile {
    /// Never returns a short count, as a disk does that fills up. `sfa` would add the remaining bytes to its checksum twice.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (written, outcome) = write_fully(bytes, |rest| self.write_within_step(rest));
        outcome.map(|()| written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Only returns the position, which `sfa` needs.
impl Seek for PacedFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        match to {
            SeekFrom::Current(0) => Ok(self.bytes),
            _ => Err(io::ErrorKind::NotSeekable.into()),
        }
    }
}

impl std::fmt::Debug for PacedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.shared.file.fmt(f)
    }
}

impl Shared {
    fn new(file: Arc<File>) -> Arc<Shared> {
        let outcome = Mutex::new(Some(Ok(())));
        Arc::new(Shared { file, outcome })
    }

    /// Returns the error that a wait has received. Any other error is left to the next sync.
    fn end_waits(&self) -> io::Result<()> {
        self.outcome.lock().take().unwrap_or(Ok(()))
    }
}

impl Transfer for Shared {
    fn start(&self, range: &Range<u64>) {
        start_writeback(&self.file, range);
    }

    fn wait(&self, range: &Range<u64>) {
        if let Some(outcome @ Ok(())) = &mut *self.outcome.lock() {
            *outcome = wait_for_writeback(&self.file, range);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn writes_of_any_size_arrive_in_order() {
        let content = Vec::from_iter((0..3 * STEP_BYTES + 5).map(|offset| (offset % 251) as u8));
        for size in [1000, STEP_BYTES as usize, content.len()] {
            let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
            let mut file = PacedFile::new(file);
            content
                .chunks(size)
                .for_each(|chunk| assert_eq!(file.write(chunk).unwrap(), chunk.len()));
            file.sync_all().unwrap();
            assert_eq!(file.stream_position().unwrap(), content.len() as u64);
            assert!(std::fs::read(&path).unwrap() == content);
        }
    }

    #[test]
    fn an_error_that_a_wait_has_received_fails_the_sync() {
        let mut file = PacedFile::new(tempfile::tempfile().unwrap());
        *file.shared.outcome.lock() = Some(Err(io::ErrorKind::StorageFull.into()));
        file.write_all(&vec![0; STEP_BYTES as usize]).unwrap();
        file.shared.wait(&(0..STEP_BYTES));
        assert_eq!(file.sync_all().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_write_of_which_only_a_part_fits_fails() {
        // Like a disk that fills up, a socket takes a part of one write, and rejects the next.
        let (socket, _unread) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        let written = PacedFile::new(File::from(OwnedFd::from(socket))).write(&vec![0; 64 << 20]);
        assert_eq!(written.map_err(|error| error.kind()), Err(io::ErrorKind::WouldBlock));
    }
}
