//! A model of a cloud volume: one FIFO queue behind token buckets for bytes and for operations.
//!
//! A cgroup cannot model that. It grants its budget in slices of 100 ms, limits reads and writes separately, and cannot delay a
//! sync. This module instead serves the loop device's file through FUSE, and delays each reply. `linux/fuse.h` has the messages.
//!
//! The image is never synced, so the speed of the real disk hardly matters while memory can cache it.

use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use base::MonoTime;

/// A larger request counts as several operations, as on EBS.
const OPERATION_BYTES: usize = 256 << 10;
/// The unused time that a bucket saves up. It covers a sync, and late wakeups of this thread.
const BURST: Duration = Duration::from_millis(5);

const REQUEST_HEADER_BYTES: usize = 40;
const REPLY_HEADER_BYTES: usize = 16;
const WRITE_HEADER_BYTES: usize = 40;
const PAGE_BYTES: usize = 4096;

const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
/// `FORGET`, `INTERRUPT` and `BATCH_FORGET`.
const WITHOUT_REPLY: [u32; 3] = [2, 36, 42];
const FOPEN_DIRECT_IO: u32 = 1;
const FUSE_MAX_PAGES: u32 = 1 << 22;

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Reads and writes share both rates.
    pub bytes_per_second: u64,
    pub operations_per_second: u64,
    /// The duration of a cache flush. A sync needs one, or two if it commits the journal.
    pub sync: Duration,
}

struct Buckets {
    limits: Limits,
    /// Until when the bytes and the operations are spent.
    spent_until: [MonoTime; 2],
}

impl Limits {
    /// The baseline of gp3 on AWS.
    pub const CLOUD: Limits = Limits {
        bytes_per_second: 125_000_000,
        operations_per_second: 3000,
        sync: Duration::from_millis(1),
    };
}

impl Buckets {
    /// Returns when an operation that starts at `now` is complete.
    fn take(&mut self, now: MonoTime, bytes: usize) -> MonoTime {
        let seconds = [
            bytes as f64 / self.limits.bytes_per_second as f64,
            1.0 / self.limits.operations_per_second as f64,
        ];
        for (until, seconds) in self.spent_until.iter_mut().zip(seconds) {
            *until = (*until).max(now - BURST) + Duration::from_secs_f64(seconds);
        }
        self.spent_until.into_iter().fold(now, MonoTime::max)
    }
}

/// Serves a file system whose root is the file `image`, until it is unmounted.
pub fn serve(mut kernel: &File, image: &File, limits: Limits) -> io::Result<()> {
    // A real device does not wait for a busy core.
    let _best_effort = rustix::process::nice(-20);
    let mut buckets = Buckets {
        limits,
        spent_until: Default::default(),
    };
    let (mut request, mut data) = (vec![0; OPERATION_BYTES + PAGE_BYTES], vec![0; OPERATION_BYTES]);
    loop {
        let (header, body) = match kernel.read(&mut request) {
            Ok(length) => request[..length].split_at(REQUEST_HEADER_BYTES),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ECONNABORTED)) => return Ok(()),
            Err(error) => return Err(error),
        };
        let now = MonoTime::now();
        let extent = || {
            (
                u64::from_le_bytes(field(body, 8)),
                u32::from_le_bytes(field(body, 16)) as usize,
            )
        };
        let reply = |error: i32, body: &[u8]| {
            let start = words(&[(REPLY_HEADER_BYTES + body.len()) as u32, -error as u32]);
            { kernel }
                .write_vectored(&[&start, &header[8..16], body].map(IoSlice::new))
                .map(drop)
        };
        match u32::from_le_bytes(field(header, 4)) {
            INIT => reply(0, &init_reply())?,
            GETATTR => reply(0, &attributes(image.metadata()?.len()))?,
            OPEN => reply(0, &words(&[0, 0, FOPEN_DIRECT_IO, 0]))?,
            READ => {
                let (offset, bytes) = extent();
                data.resize(data.len().max(bytes), 0);
                let read = image.read_at(&mut data[..bytes], offset)?;
                sleep_until(buckets.take(now, bytes));
                reply(0, &data[..read])?;
            }
            WRITE => {
                let (offset, bytes) = extent();
                image.write_all_at(&body[WRITE_HEADER_BYTES..], offset)?;
                sleep_until(buckets.take(now, bytes));
                reply(0, &words(&[bytes as u32, 0]))?;
            }
            FSYNC => {
                sleep_until(now + limits.sync);
                reply(0, &[])?;
            }
            opcode if WITHOUT_REPLY.contains(&opcode) => {}
            _ => reply(libc::ENOSYS, &[])?,
        }
    }
}

/// Returns a `fuse_init_out` of version 7.31, without its unused end.
fn init_reply() -> Vec<u8> {
    let (max_write, max_pages) = (OPERATION_BYTES as u32, (OPERATION_BYTES / PAGE_BYTES) as u32);
    words(&[7, 31, 0, FUSE_MAX_PAGES, 0, max_write, 0, max_pages])
}

/// Returns the `fuse_attr_out` of a regular file that never changes.
fn attributes(size: u64) -> Vec<u8> {
    let (valid_seconds, inode, mode, links) = (u32::MAX, 1, 0o100_600, 1);
    let start = [valid_seconds, 0, 0, 0, inode, 0, size as u32, (size >> 32) as u32];
    words(&[&start[..], &[0; 11], &[mode, links], &[0; 5]].concat())
}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn field<const N: usize>(message: &[u8], offset: usize) -> [u8; N] {
    *message[offset..].first_chunk().expect("the kernel sends whole messages")
}

#[allow(clippy::disallowed_methods)] // Taking time is this device's job.
fn sleep_until(time: MonoTime) {
    std::thread::sleep(time.since(MonoTime::now()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tighter_limit_applies_and_idle_time_saves_one_burst() {
        let millis = |operations, bytes| {
            let mut buckets = Buckets {
                limits: Limits::CLOUD,
                spent_until: Default::default(),
            };
            let start = MonoTime(0) + Duration::from_secs(60);
            let end = (0..operations).fold(start, |now, _| buckets.take(now, bytes));
            (end.since(start).as_secs_f64() * 1e3).round()
        };
        assert_eq!(
            [millis(1, 4096), millis(3000, 4096), millis(1000, 250_000)],
            [0.0, 995.0, 1995.0]
        );
    }
}
