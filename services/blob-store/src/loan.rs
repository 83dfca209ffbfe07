//! Zero-copy reads. A loan is a range of a blob's file that is sent to a socket with sendfile(2).

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::AsFd;
use std::sync::Arc;

use rustix::io::{Errno, ReadWriteFlags};

use crate::blob::Blob;
use crate::hot::UnnamedFile;

/// The largest loan.
pub const LOAN_MAX: usize = 1 << 20;
/// Smaller ranges are copied, because a sendfile(2) call costs about as much as copying this many bytes.
pub(crate) const LOAN_MIN: u64 = 32 << 10;

/// The file behind a loan. Neither kind is overwritten while it is visible, so pages that a socket has yet to send do not change.
pub(crate) enum Lender {
    /// The blob's own file, or its segment.
    Stored,
    /// A file of the hot cache ([`crate::hot`]).
    Cached(Arc<UnnamedFile>),
}

/// A range of a blob that can be sent to a socket. Like a reader, it keeps the blob readable.
pub struct Loan {
    blob: Arc<Blob>,
    lender: Lender,
    at: u64,
    left: u64,
}

impl Loan {
    /// Lends up to `len` bytes at offset `at` of the lender's file. Returns `None` if sending them would block on the disk.
    pub(crate) fn new(blob: &Arc<Blob>, lender: Lender, at: u64, len: u64) -> io::Result<Option<Loan>> {
        let left = len.min(LOAN_MAX as u64);
        let loan = Loan {
            blob: blob.clone(),
            lender,
            at,
            left,
        };
        let is_in_memory = match &loan.lender {
            Lender::Cached(cached) if !cached.is_on_disk() => true,
            _ => is_cached(loan.file()?, at, left)?,
        };
        Ok(is_in_memory.then_some(loan))
    }

    /// Returns the number of bytes that remain to be sent.
    pub fn left(&self) -> usize {
        self.left as usize
    }

    fn file(&self) -> io::Result<&File> {
        match &self.lender {
            Lender::Stored => self.blob.file(),
            Lender::Cached(cached) => Ok(&cached.file),
        }
    }

    /// Sends up to `max` bytes to a socket and returns how many were sent, or `WouldBlock`. If the file is truncated, it fails
    /// and removes the blob from the store.
    pub fn send(&mut self, socket: impl AsFd, max: usize) -> io::Result<usize> {
        let mut at = self.at;
        let sent = rustix::fs::sendfile(socket, self.file()?, Some(&mut at), max.min(self.left()))?;
        if sent == 0 && max > 0 && self.left > 0 {
            self.blob.remove_corrupt().map_err(io::Error::other)?;
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the blob file is truncated"));
        }
        self.at += sent as u64;
        self.left -= sent as u64;
        Ok(sent)
    }
}

/// Returns true if the range is probably in the page cache.
///
/// It checks only the first and the last byte, because pages that were read together are evicted from one end. If it is wrong,
/// the sender blocks on the disk once. A file system without `RWF_NOWAIT` is assumed to be in memory. A file that is too short
/// counts as not cached.
fn is_cached(file: &File, start: u64, len: u64) -> io::Result<bool> {
    for at in [start, start + len.saturating_sub(1)] {
        let mut byte = [0];
        match rustix::io::preadv2(file, &mut [IoSliceMut::new(&mut byte)], at, ReadWriteFlags::NOWAIT) {
            Ok(1) => {}
            Ok(_) | Err(Errno::AGAIN) => return Ok(false),
            Err(Errno::OPNOTSUPP) => return Ok(true),
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(true)
}
