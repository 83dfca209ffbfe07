//! Asks the kernel to write a part of a file to the disk. That makes nothing durable, but leaves less work for the next sync.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

use libc::{SYNC_FILE_RANGE_WAIT_AFTER, SYNC_FILE_RANGE_WRITE};

/// Does not wait, and leaves write errors to the next sync.
pub fn start(file: &File, range: &Range<u64>) {
    let _reported_by_sync = sync_file_range(file, range, SYNC_FILE_RANGE_WRITE);
}

/// Also waits. An error can concern any part of the file, and **no later sync reports it again**.
pub fn wait(file: &File, range: &Range<u64>) -> io::Result<()> {
    match sync_file_range(file, range, SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER) {
        // Without flags the call does nothing, so it fails only where a sandbox does not offer it.
        Err(_) if sync_file_range(file, range, 0).is_err() => Ok(()),
        outcome => outcome,
    }
}

#[allow(unsafe_code)] // rustix has no wrapper for this call
fn sync_file_range(file: &File, range: &Range<u64>, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and the descriptor is open while `file` is borrowed.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), range.start as _, (range.end - range.start) as _, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
