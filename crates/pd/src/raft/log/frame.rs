//! The checksummed frames of a member's log and snapshot files.
//!
//! A file is a 16-byte header (magic, format, and a checksum of both) followed by frames. Numbers are little-endian, and
//! checksums are CRC-32 (IEEE):
//! ```text
//! u32 length of payload | u64 number | u32 checksum of payload | u32 checksum of the 16 bytes before | payload
//! ```
//! Each write is one frame, and is synced before the next. A crash can therefore tear only the last frame, which is then short or
//! has a sector of zeros. Any other checksum failure is corruption of durable data.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use base::durable::{self, Step};

use super::Error;

pub(super) const LOG_MAGIC: &[u8; 8] = b"FERRPDLG";
pub(super) const SNAPSHOT_MAGIC: &[u8; 8] = b"FERRPDSN";
pub(crate) const HEAD_BYTES: usize = 16;
pub(super) const FRAME_HEAD_BYTES: usize = 20;
/// The unit that a disk writes atomically.
pub(super) const SECTOR_BYTES: usize = 512;

pub(super) fn head(magic: &[u8; 8], format: u32) -> Vec<u8> {
    let mut head = magic.to_vec();
    head.extend(format.to_le_bytes());
    head.extend(crc32fast::hash(&head).to_le_bytes());
    head
}

/// Validates a file's header, and returns its format version.
pub(super) fn format_of(path: &Path, bytes: &[u8], magic: &[u8; 8]) -> Result<u32, Error> {
    let whole = bytes
        .get(..HEAD_BYTES)
        .ok_or_else(|| corrupt(path, 0, "the header is truncated"))?;
    if whole[..8] != magic[..] || crc32fast::hash(&whole[..12]) != u32_at(whole, 12) {
        return Err(corrupt(path, 0, "header checksum mismatch"));
    }
    Ok(u32_at(whole, 8))
}

/// Reads the frames of a log in order, and stops at a torn last frame.
pub(crate) struct Frames<'a> {
    path: &'a Path,
    bytes: &'a [u8],
    /// The end offset of the valid frames read so far.
    pub end: usize,
}

impl<'a> Frames<'a> {
    /// The caller must have validated the file's header.
    pub fn new(path: &'a Path, bytes: &'a [u8]) -> Frames<'a> {
        Frames {
            path,
            bytes,
            end: HEAD_BYTES,
        }
    }

    /// Returns the next frame's number and payload, or `None` at the end.
    pub fn next(&mut self) -> Result<Option<(u64, &'a [u8])>, Error> {
        let rest = &self.bytes[self.end..];
        if rest.is_empty() {
            return Ok(None);
        }
        match read_frame(rest) {
            Ok((number, payload)) => {
                self.end += FRAME_HEAD_BYTES + payload.len();
                Ok(Some((number, payload)))
            }
            Err(_) if may_be_torn(rest, self.end) => Ok(None),
            Err(what) => Err(corrupt(self.path, self.end, what)),
        }
    }
}

pub(super) fn frame(number: u64, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + payload.len());
    frame.extend(
        u32::try_from(payload.len())
            .expect("a batch or a state is far below 4 GiB")
            .to_le_bytes(),
    );
    frame.extend(number.to_le_bytes());
    frame.extend(crc32fast::hash(payload).to_le_bytes());
    frame.extend(crc32fast::hash(&frame).to_le_bytes());
    frame.extend(payload);
    frame
}

/// Returns the number and payload of the frame at the start of `bytes`.
pub(crate) fn read_frame(bytes: &[u8]) -> Result<(u64, &[u8]), &'static str> {
    let head = read_frame_head(bytes)?;
    let payload = bytes[FRAME_HEAD_BYTES..]
        .get(..head.payload_bytes)
        .ok_or("the payload is truncated")?;
    if crc32fast::hash(payload) != head.payload_checksum {
        return Err("payload checksum mismatch");
    }
    Ok((head.index, payload))
}

struct FrameHead {
    payload_bytes: usize,
    index: u64,
    payload_checksum: u32,
}

fn read_frame_head(bytes: &[u8]) -> Result<FrameHead, &'static str> {
    let head = bytes.get(..FRAME_HEAD_BYTES).ok_or("the header is truncated")?;
    if crc32fast::hash(&head[..16]) != u32_at(head, 16) {
        return Err("header checksum mismatch");
    }
    let index = u64::from_le_bytes(head[4..12].try_into().expect("eight bytes"));
    Ok(FrameHead {
        payload_bytes: u32_at(head, 0) as usize,
        index,
        payload_checksum: u32_at(head, 12),
    })
}

/// Returns true if the invalid frame at the start of `rest` may be a torn write: no valid frame follows, and it is short or has a
/// zeroed sector. `rest` extends from file offset `at` to the end of the file.
fn may_be_torn(rest: &[u8], at: usize) -> bool {
    // A payload can contain a client's copy of a frame, so this is only for a frame of unknown length.
    let is_last = || (1..rest.len()).all(|skip| read_frame(&rest[skip..]).is_err());
    match read_frame_head(rest) {
        Ok(head) => match rest.len().checked_sub(FRAME_HEAD_BYTES + head.payload_bytes) {
            None => true,
            Some(behind) => behind == 0 && has_zero_sector(rest, at),
        },
        Err(_) => rest.len() < FRAME_HEAD_BYTES || (has_zero_sector(rest, at) && is_last()),
    }
}

/// Returns true if the part of some sector that is within `bytes` is all zeros. `bytes` starts at file offset `at`.
fn has_zero_sector(bytes: &[u8], at: usize) -> bool {
    let (first, others) = bytes.split_at(bytes.len().min(SECTOR_BYTES - at % SECTOR_BYTES));
    std::iter::once(first)
        .chain(others.chunks(SECTOR_BYTES))
        .any(|sector| sector.iter().all(|&byte| byte == 0))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// Replaces a file durably and atomically.
pub(super) fn write_new(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), Error> {
    let (temporary, path) = (dir.join(format!("{name}.tmp")), dir.join(name));
    durable::replace(&path, &temporary, bytes).map_err(|durable::Error { step, source }| match step {
        Step::Create => io_error("create", &temporary)(source),
        Step::Write => io_error("write", &temporary)(source),
        Step::Rename => io_error("replace", &path)(source),
        Step::SyncDir => io_error("sync", dir)(source),
    })
}

pub(super) fn lock(path: &Path) -> Result<base::FileLock, Error> {
    let file = File::create(path).map_err(io_error("create", path))?;
    match base::FileLock::try_new(file) {
        Ok(lock) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(Error::Locked {
            path: path.display().to_string(),
        }),
        Err(TryLockError::Error(e)) => Err(io_error("lock", path)(e)),
    }
}

pub(super) fn io_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| Error::Io {
        action,
        path: path.display().to_string(),
        source,
    }
}

pub(crate) fn corrupt(path: &Path, at: usize, what: &'static str) -> Error {
    Error::Corrupt {
        path: path.display().to_string(),
        at: at as u64,
        what,
    }
}
