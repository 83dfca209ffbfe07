//! The page cache, writeback and disk space of files.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::LazyLock;

use libc::{SYNC_FILE_RANGE_WAIT_AFTER, SYNC_FILE_RANGE_WRITE};
use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate};
use rustix::io::{ReadWriteFlags, preadv2};

use crate::seccomp;

/// systemd's `@system-service` lacks `mincore`, and kills for it by default.
static MAY_CALL_MINCORE: LazyLock<bool> = LazyLock::new(|| seccomp::is_survivable(libc::SYS_mincore));

/// Makes a file durable after a library has called `fsync` or `fdatasync` on it. On Linux, nothing is left to do.
pub struct FullSync;

impl FullSync {
    #[inline]
    pub fn open(_path: &Path) -> io::Result<FullSync> {
        Ok(FullSync)
    }

    #[inline]
    pub fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Checks the seccomp filter for [`uncached_ranges`]. That may fork, which is cheap only while the process is small.
pub fn init() {
    LazyLock::force(&MAY_CALL_MINCORE);
}

/// Fills `buffer` without waiting for the disk. Returns false if a part is not cached, or if the file system cannot tell.
#[inline]
pub fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    Ok(buffer.len()) == preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT)
}

/// Starts reading `range` into the cache, and does not wait for it.
pub fn prefetch(file: &File, range: &Range<u64>) {
    advise(file, range, Advice::WillNeed);
}

/// Evicts the clean pages of `range`.
pub fn evict(file: &File, range: &Range<u64>) {
    advise(file, range, Advice::DontNeed);
}

/// Returns the pages of `range` that are not cached, or none if the kernel does not tell. `range` must start at a page boundary.
pub fn uncached_ranges(file: &File, range: Range<u64>) -> VecDeque<Range<u64>> {
    if !*MAY_CALL_MINCORE {
        return VecDeque::new();
    }
    let (page_bytes, states) = page_states(file, range.start, (range.end - range.start) as usize);
    let (mut holes, mut start) = (VecDeque::new(), range.start);
    for run in states.chunk_by(|a, b| a & 1 == b & 1) {
        let end = start + (run.len() * page_bytes) as u64;
        if run[0] & 1 == 0 {
            holes.push_back(start..end);
        }
        start = end;
    }
    holes
}

/// Opens a file for reads that bypass the page cache, if its file system allows that. Buffers and offsets must be aligned.
pub fn open_uncached(path: &Path) -> io::Result<File> {
    let direct = File::options()
        .read(true)
        .custom_flags(OFlags::DIRECT.bits() as i32)
        .open(path);
    direct.or_else(|_| File::open(path))
}

/// Gives the first `bytes` of a file their disk space, and extends the file to them. Only where [`IS_LINUX`](crate::IS_LINUX).
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::empty(), 0, bytes)?)
}

/// Asks the kernel to write `range` to the disk. That makes nothing durable, but leaves less work for the next sync, which also
/// reports any error.
pub fn start_writeback(file: &File, range: &Range<u64>) {
    let _reported_by_sync = sync_file_range(file, range, SYNC_FILE_RANGE_WRITE);
}

/// Like [`start_writeback`], but waits. An error can concern any part of the file, and **no later sync reports it again**.
pub fn wait_for_writeback(file: &File, range: &Range<u64>) -> io::Result<()> {
    match sync_file_range(file, range, SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER) {
        // Without flags the call does nothing, so it fails only where a sandbox does not offer it.
        Err(_) if sync_file_range(file, range, 0).is_err() => Ok(()),
        outcome => outcome,
    }
}

fn advise(file: &File, range: &Range<u64>, advice: Advice) {
    // Without a length, the advice would apply to the rest of the file.
    if let Some(bytes) = NonZeroU64::new(range.end.saturating_sub(range.start)) {
        let _advised = fadvise(file, range.start, Some(bytes), advice);
    }
}

/// Returns the page size, and a byte for each page whose lowest bit is set if the page is cached.
#[allow(unsafe_code)] // rustix has no wrapper for `mincore`
fn page_states(file: &File, offset: u64, bytes: usize) -> (usize, Vec<u8>) {
    // SAFETY: the call takes no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let mut states = vec![1; bytes.div_ceil(page_bytes)];
    let (anywhere, descriptor) = (std::ptr::null_mut(), file.as_raw_fd());
    // SAFETY: the mapping is new, is never accessed, and is removed here. `states` has a byte for each of its pages.
    unsafe {
        let mapping = libc::mmap(anywhere, bytes, libc::PROT_NONE, libc::MAP_SHARED, descriptor, offset as _);
        if mapping != libc::MAP_FAILED {
            libc::mincore(mapping, bytes, states.as_mut_ptr());
            libc::munmap(mapping, bytes);
        }
    }
    (page_bytes, states)
}

#[allow(unsafe_code)] // rustix has no wrapper for this call
fn sync_file_range(file: &File, range: &Range<u64>, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and the descriptor is open while `file` is borrowed.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), range.start as _, (range.end - range.start) as _, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
