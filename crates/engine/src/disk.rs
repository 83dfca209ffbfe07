//! The file layer that a store's engine, Raft log, snapshots and staged files share.
//!
//! A [`Disk`] accounts for two resources. *Space*: a large write first takes a [`Reservation`], so that concurrent writers
//! do not count on the same free bytes. *File descriptors*: SSTs are opened through a bounded cache, which gives
//! descriptors back when the process has none left. Tests and the simulator can inject a shortage of either.
//!
//! It also carries the store's [`Keyring`], with which every user of the disk seals what it writes.

mod ballast;
mod depth;
mod paced_file;
pub mod page_cache;
mod queue;
mod renew;
mod sealed;
mod space;

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crypto::Keyring;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

pub use self::ballast::Ballast;
pub use self::paced_file::{PacedFile, write_back};
pub use self::queue::urgently;
pub use self::renew::{NEW, renew};
pub use self::sealed::stream_usage;
pub use self::space::FreeSpace;

/// An engine takes a quarter of the process's descriptors, within these limits. A store of 4 TB has 60,000 SSTs, and can have as
/// many blob files.
const ENGINE_DESCRIPTORS_MIN: u64 = 40;
const ENGINE_DESCRIPTORS_MAX: u64 = 131_072;
/// The part of them that is not for cached files: the lock, WAL segments, directories and files that are being written.
const UNCACHED_DESCRIPTORS: u64 = 32;
/// An open that fails for lack of descriptors is repeated this often, each time after closing a few cached files.
const OPEN_RETRIES: usize = 4;
const FILES_CLOSED_PER_RETRY: usize = 4;
const NOT_INJECTED: u64 = u64::MAX;

/// A handle to one file system. Clones share their reservations, cached files and injected faults.
#[derive(Clone)]
pub struct Disk(Arc<Shared>);

struct Shared {
    dir: PathBuf,
    keyring: Keyring,
    reserved_bytes: AtomicU64,
    ballast: Mutex<Option<Ballast>>,
    capacity_left_bytes: AtomicU64,
    is_short_of_space: AtomicBool,
    cached_files: Cache<u64, Arc<File>>,
    next_file_number: AtomicU64,
    injected_free_bytes: AtomicU64,
    injects_descriptor_shortage: AtomicBool,
}

/// Free space that other reservations and compactions leave alone until this is dropped. Other programs can still take it.
#[derive(Debug)]
#[must_use = "dropping a reservation releases it"]
pub struct Reservation {
    disk: Disk,
    bytes: u64,
}

/// A read-only file that is open only while it is in the cache of its [`Disk`].
pub(crate) struct CachedFile {
    disk: Disk,
    /// Unique among the files of the disk.
    pub number: u64,
}

impl Disk {
    /// `dir` is any directory on the file system. It must exist whenever the free space is read.
    pub fn new(dir: &Path) -> Disk {
        Disk::with_keyring(dir, Keyring::default())
    }

    /// As [`Disk::new`], for files that are encrypted as `keyring` requires.
    pub fn with_keyring(dir: &Path, keyring: Keyring) -> Disk {
        platform::file::init();
        Disk(Arc::new(Shared {
            dir: dir.to_owned(),
            keyring,
            reserved_bytes: AtomicU64::new(0),
            ballast: Mutex::default(),
            capacity_left_bytes: AtomicU64::new(u64::MAX),
            is_short_of_space: AtomicBool::new(false),
            cached_files: Cache::new((engine_descriptors(descriptor_limit()) - UNCACHED_DESCRIPTORS) as usize),
            next_file_number: AtomicU64::new(0),
            injected_free_bytes: AtomicU64::new(NOT_INJECTED),
            injects_descriptor_shortage: AtomicBool::new(false),
        }))
    }

    pub fn keyring(&self) -> &Keyring {
        &self.0.keyring
    }

    /// The free bytes of the file system. Decide by [`Disk::space`] instead.
    pub fn free_bytes(&self) -> io::Result<u64> {
        match self.0.injected_free_bytes.load(Relaxed) {
            NOT_INJECTED => {
                let space = rustix::fs::statvfs(&self.0.dir)?;
                Ok(space.f_bavail.saturating_mul(space.f_frsize))
            }
            injected => Ok(injected),
        }
    }

    pub fn unreserved_bytes(&self) -> io::Result<u64> {
        Ok(self.space()?.unreserved)
    }

    /// Reserves `bytes`. Fails with [`ErrorKind::StorageFull`] if that would leave less than `keep_free` unreserved.
    pub fn reserve(&self, bytes: u64, keep_free: u64) -> io::Result<Reservation> {
        self.reserve_within(self.space()?.usable, bytes, keep_free)
    }

    /// As [`Disk::reserve`], for a writer that may count on `free_bytes` instead of the usable space.
    pub fn reserve_within(&self, free_bytes: u64, bytes: u64, keep_free: u64) -> io::Result<Reservation> {
        let available = free_bytes.checked_sub(keep_free).ok_or(ErrorKind::StorageFull)?;
        let add = |reserved: u64| reserved.checked_add(bytes).filter(|total| *total <= available);
        match self.0.reserved_bytes.try_update(Relaxed, Relaxed, add) {
            Ok(_) => Ok(Reservation {
                disk: self.clone(),
                bytes,
            }),
            Err(_) => Err(ErrorKind::StorageFull.into()),
        }
    }

    /// Opens a file or a directory, with [`Disk::retry_open`].
    pub fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<File> {
        self.retry_open(|| options.open(path))
    }

    /// Creates a file for writing. Fails if it exists.
    pub fn create_new(&self, path: &Path) -> io::Result<File> {
        // Some file systems cannot create even an empty file when they are full.
        self.charge(1)?;
        self.retry_open(|| File::create_new(path))
    }

    /// Runs `open`. If the process is out of descriptors, closes some cached files and runs it again.
    pub fn retry_open<T>(&self, mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        if self.0.injects_descriptor_shortage.load(Relaxed) {
            return Err(Errno::MFILE.into());
        }
        for _ in 0..OPEN_RETRIES {
            match self.with_ballast(&mut open) {
                Err(error) if is_out_of_descriptors(&error) => self.close_cached_files(),
                outcome => return outcome,
            }
        }
        open()
    }

    /// As [`Write::write`], but uses the ballast of a full disk, and is subject to an injected one.
    pub fn write(&self, mut file: &File, bytes: &[u8]) -> io::Result<usize> {
        let fitting = self.0.injected_free_bytes.load(Relaxed).max(1).min(bytes.len() as u64);
        self.charge(fitting)?;
        self.with_ballast(|| file.write(&bytes[..fitting as usize]))
    }

    /// Writes all of `bytes`. After an error, a part of them may have been written.
    pub fn write_all(&self, file: &File, bytes: &[u8]) -> io::Result<()> {
        self.write_counted(file, bytes).1
    }

    /// As [`Disk::write_all`], and also returns how many bytes were written.
    pub(crate) fn write_counted(&self, file: &File, bytes: &[u8]) -> (usize, io::Result<()>) {
        write_fully(bytes, |rest| self.write(file, rest))
    }

    /// Subtracts `bytes` from the injected free space, or fails as a full disk does. Call it before a write that does not go
    /// through [`Disk::write`]. Without an injected fault it does nothing.
    pub fn charge(&self, bytes: u64) -> io::Result<()> {
        let subtract = |free: u64| free.checked_sub(bytes).filter(|_| free != NOT_INJECTED);
        match self.0.injected_free_bytes.try_update(Relaxed, Relaxed, subtract) {
            Ok(_) | Err(NOT_INJECTED) => Ok(()),
            Err(_) => Err(Errno::NOSPC.into()),
        }
    }

    /// Lets only `bytes` more be written. Deleting files does not raise the figure. `None` ends the fault.
    pub fn inject_free_bytes(&self, bytes: Option<u64>) {
        let injected = bytes.map_or(NOT_INJECTED, |bytes| bytes.min(NOT_INJECTED - 1));
        self.0.injected_free_bytes.store(injected, Relaxed);
    }

    /// Makes every open fail with `EMFILE`, or ends that fault. Open files keep working.
    pub fn inject_descriptor_shortage(&self, is_short: bool) {
        self.0.injects_descriptor_shortage.store(is_short, Relaxed);
    }

    /// Hands a file that is open for reading to the cache.
    pub(crate) fn cache(&self, file: File) -> CachedFile {
        let cached = self.uncached();
        self.0.cached_files.insert(cached.number, Arc::new(file));
        cached
    }

    /// Returns the handle for a file that is not open.
    pub(crate) fn uncached(&self) -> CachedFile {
        CachedFile {
            disk: self.clone(),
            number: self.0.next_file_number.fetch_add(1, Relaxed),
        }
    }

    /// Closes only a few, because a listener may take the freed descriptors before reads can open their files again.
    fn close_cached_files(&self) {
        let numbers: Vec<_> = self.0.cached_files.iter().take(FILES_CLOSED_PER_RETRY).collect();
        for (number, _) in numbers {
            self.0.cached_files.remove(&number);
        }
    }
}

/// Continues after short writes until `bytes` are written or an error occurs. Also returns how many were written.
fn write_fully(bytes: &[u8], mut write: impl FnMut(&[u8]) -> io::Result<usize>) -> (usize, io::Result<()>) {
    let mut written = 0;
    while written < bytes.len() {
        match write(&bytes[written..]) {
            Ok(0) => return (written, Err(ErrorKind::WriteZero.into())),
            Ok(count) => written += count,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return (written, Err(error)),
        }
    }
    (written, Ok(()))
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Disk").field("dir", &self.0.dir).finish_non_exhaustive()
    }
}

impl Reservation {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Releases up to `bytes`. Call it for bytes that were written, which would otherwise count twice.
    pub fn release(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.disk.0.reserved_bytes.fetch_sub(bytes, Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

impl CachedFile {
    /// Returns the file if it is still open.
    pub fn get(&self) -> Option<Arc<File>> {
        self.disk.0.cached_files.get(&self.number)
    }

    pub fn reopen(&self, path: &Path) -> io::Result<Arc<File>> {
        let file = Arc::new(self.disk.retry_open(|| File::open(path))?);
        self.disk.0.cached_files.insert(self.number, file.clone());
        Ok(file)
    }

    pub fn close(&self) {
        self.disk.0.cached_files.remove(&self.number);
    }
}

impl Drop for CachedFile {
    fn drop(&mut self) {
        self.close();
    }
}

/// Returns true if the disk or the user's quota is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Returns true if the process or the system cannot open more files.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Returns true if an open or a write can succeed later. A failed *sync* must never be repeated, whatever its error.
pub fn is_transient(error: &io::Error) -> bool {
    is_full(error) || is_out_of_descriptors(error)
}

/// The process's soft limit on open files.
pub fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The most descriptors that an engine keeps open in a process with this `limit`.
pub fn engine_descriptors(limit: u64) -> u64 {
    (limit / 4).clamp(ENGINE_DESCRIPTORS_MIN, ENGINE_DESCRIPTORS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_share_the_free_space() {
        let disk = Disk::new(Path::new("."));
        disk.inject_free_bytes(Some(100));
        let mut first = disk.reserve(60, 10).unwrap();
        assert!(is_full(&disk.reserve(31, 10).unwrap_err()));
        assert!(is_full(&disk.reserve(u64::MAX, 0).unwrap_err()));
        first.release(20);
        let second = disk.reserve(50, 10).unwrap();
        assert_eq!((disk.free_bytes().unwrap(), disk.unreserved_bytes().unwrap()), (100, 10));
        drop((first, second));
        assert_eq!(disk.unreserved_bytes().unwrap(), 100);
    }

    #[test]
    fn injected_full_disk_cuts_a_write_short() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, path) = (Disk::new(dir.path()), dir.path().join("file"));
        let file = disk.create_new(&path).unwrap();
        disk.inject_free_bytes(Some(3));
        assert!(is_full(&disk.write_all(&file, b"abcdef").unwrap_err()));
        disk.inject_free_bytes(None);
        disk.write_all(&file, b"xyz").unwrap();
        assert_eq!(std::fs::read(path).unwrap(), b"abcxyz");
    }

    #[test]
    fn failed_open_closes_cached_files_and_retries() {
        let disk = Disk::new(Path::new("."));
        let cached = disk.cache(tempfile::tempfile().unwrap());
        let open = || cached.get().map_or(Ok(()), |_| Err(Errno::MFILE.into()));
        assert!(is_out_of_descriptors(&open().unwrap_err()));
        disk.retry_open(open).unwrap();
    }
}
