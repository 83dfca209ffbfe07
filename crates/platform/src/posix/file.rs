//! Files without any knowledge of the page cache, and without hints.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

/// On macOS, `fsync` leaves the data in the drive's cache. The standard library's sync uses `F_FULLFSYNC` there.
pub struct FullSync(File);

impl FullSync {
    pub fn open(path: &Path) -> io::Result<FullSync> {
        File::open(path).map(FullSync)
    }

    pub fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

pub fn init() {}

/// Always misses, so the caller reads on a thread that may block.
pub fn read_cached(_file: &File, _buffer: &mut [u8], _offset: u64) -> bool {
    false
}

pub fn prefetch(_file: &File, _range: &Range<u64>) {}

pub fn evict(_file: &File, _range: &Range<u64>) {}

pub fn uncached_ranges(_file: &File, _range: Range<u64>) -> VecDeque<Range<u64>> {
    VecDeque::new()
}

/// The reads may come from the page cache.
pub fn open_uncached(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// macOS has no equivalent. Its call reserves more space beyond the file's end each time.
pub fn allocate(_file: &File, _bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn start_writeback(_file: &File, _range: &Range<u64>) {}

pub fn wait_for_writeback(_file: &File, _range: &Range<u64>) -> io::Result<()> {
    Ok(())
}
