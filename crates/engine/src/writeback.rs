//! Incremental writeback for large files.
//!
//! One large sync at the end of a file would stall its writer, and delay the WAL and the Raft log on the same disk.

use std::fs::File;
use std::ops::Range;

const STEP_BYTES: u64 = 1 << 20;

pub fn completes_step(appended: &Range<u64>) -> bool {
    appended.start / STEP_BYTES < appended.end / STEP_BYTES
}

/// Starts writing to the disk if the `appended` range completes a step. This does not wait, and makes nothing durable.
pub fn after_append(file: &File, appended: Range<u64>) {
    let [first, end] = [appended.start, appended.end].map(|offset| offset - offset % STEP_BYTES);
    if first < end {
        start(file, first, end - first);
    }
}

/// Without the flags for waiting, the call does not consume write errors. The final sync reports them.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // rustix has no wrapper for this call
fn start(file: &File, offset: u64, bytes: u64) {
    use std::os::fd::AsRawFd;
    // SAFETY: the call takes no pointers, and the descriptor is open while `file` is borrowed.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset as _, bytes as _, libc::SYNC_FILE_RANGE_WRITE) };
}

#[cfg(not(target_os = "linux"))]
fn start(_: &File, _: u64, _: u64) {}
