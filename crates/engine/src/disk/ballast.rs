//! A file that occupies disk space, so that a process can give itself some when the disk is full.
//!
//! It stays empty on the POSIX path, which cannot allocate space.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use rustix::fs::fstatvfs;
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
    /// False if the system or the file system cannot allocate space.
    is_supported: bool,
}

impl Ballast {
    /// Opens or creates the file in `dir`. It is smaller than `target_bytes` while the disk lacks space.
    pub fn open(dir: &Path, target_bytes: u64) -> io::Result<Ballast> {
        Ballast::open_within(dir, target_bytes..=target_bytes)
    }

    /// As [`Ballast::open`], for a file that may have [grown](Ballast::grow). It keeps its size if that is among `sizes`.
    pub fn open_within(dir: &Path, sizes: RangeInclusive<u64>) -> io::Result<Ballast> {
        let sizes = if platform::IS_LINUX { sizes } else { 0..=0 };
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join(FILE_NAME))?;
        let bytes = file.metadata()?.len().min(*sizes.end());
        file.set_len(bytes)?;
        let mut ballast = Ballast {
            file,
            target_bytes: bytes.max(*sizes.start()),
            bytes,
            is_supported: platform::IS_LINUX,
        };
        // A copy of the directory can have a sparse file.
        ballast.allocate();
        Ok(ballast)
    }

    /// The size of the file.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The size that the file has while the disk has space.
    pub fn target_bytes(&self) -> u64 {
        self.target_bytes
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

    /// Restores the file's size, as far as the disk has space.
    pub fn refill(&mut self) {
        if self.missing_bytes() > 0 {
            self.allocate();
        }
    }

    /// Enlarges the file to `target_bytes`, unless that would leave less than `keep_free`.
    pub fn grow(&mut self, target_bytes: u64, keep_free: u64) {
        let is_larger = self.is_supported && target_bytes > self.target_bytes;
        if is_larger && self.free_bytes().saturating_sub(keep_free) >= target_bytes - self.bytes {
            self.target_bytes = target_bytes;
            self.allocate();
        }
    }

    fn allocate(&mut self) {
        let spare_bytes = self.free_bytes().saturating_sub(REFILL_MARGIN_BYTES);
        if self.target_bytes == 0 || spare_bytes == 0 {
            return;
        }
        let bytes = self.bytes + self.missing_bytes().min(spare_bytes);
        match platform::file::allocate(&self.file, bytes) {
            Ok(()) => self.bytes = bytes,
            Err(error) if super::is_full(&error) || error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                warn!(%error, "cannot set disk space aside; a completely full disk can also stop reads and deletions");
                (self.target_bytes, self.is_supported) = (self.bytes, false);
            }
        }
    }

    fn free_bytes(&self) -> u64 {
        fstatvfs(&self.file).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}
