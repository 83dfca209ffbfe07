//! A file that occupies disk space, so that a process can give itself some when the disk is full.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use tracing::warn;

const FILE_NAME: &str = "ballast";
/// The file is released in this many parts, because another process may take each one as soon as it is free.
const PARTS: u64 = 16;
/// The file grows again only if this much stays free.
const REFILL_MARGIN_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub struct Ballast {
    file: File,
    target_bytes: u64,
    bytes: u64,
}

impl Ballast {
    /// Opens or creates the file in `dir`. It is smaller than `target_bytes` while the disk lacks space.
    pub fn open(dir: &Path, target_bytes: u64) -> io::Result<Ballast> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join(FILE_NAME))?;
        let bytes = file.metadata()?.len().min(target_bytes);
        file.set_len(bytes)?;
        let mut ballast = Ballast {
            file,
            target_bytes,
            bytes,
        };
        // A copy of the directory can have a sparse file.
        ballast.allocate();
        Ok(ballast)
    }

    /// The bytes that have been released and not allocated again.
    pub fn missing_bytes(&self) -> u64 {
        self.target_bytes - self.bytes
    }

    /// Frees a part of the file. Returns false if nothing is left, or if the disk has more free space than the whole file.
    pub fn release(&mut self) -> bool {
        let bytes = self.bytes.saturating_sub(self.target_bytes.div_ceil(PARTS));
        let is_released = self.bytes > 0 && self.free_bytes() < self.target_bytes && self.file.set_len(bytes).is_ok();
        if is_released {
            self.bytes = bytes;
        }
        is_released
    }

    /// Restores the file's size if the disk has space for that.
    pub fn refill(&mut self) {
        if self.missing_bytes() > 0 {
            self.allocate();
        }
    }

    fn allocate(&mut self) {
        if self.target_bytes == 0 || self.free_bytes() < self.missing_bytes() + REFILL_MARGIN_BYTES {
            return;
        }
        match fallocate(&self.file, FallocateFlags::empty(), 0, self.target_bytes).map_err(io::Error::from) {
            Ok(()) => self.bytes = self.target_bytes,
            Err(error) if engine::disk::is_full(&error) => {}
            Err(error) => {
                warn!(%error, "cannot set disk space aside; a completely full disk can also stop reads");
                self.target_bytes = self.bytes;
            }
        }
    }

    fn free_bytes(&self) -> u64 {
        fstatvfs(&self.file).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}
