//! Reads that give up instead of waiting for the disk (RFC 25).
//!
//! A network thread runs a read inside [`try_read`]. If the data is in the memtables, the block cache or the page cache, the
//! read completes there. Otherwise it names what it has missed. The caller fetches that, and repeats the read inside [`lend`]. It
//! can always repeat the read on a thread that may block instead. The mode belongs to the thread, so the layers between the
//! request and the engine need not know of it. Only the on-disk engine ever gives up.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::{Error, Result};

/// An attempt names at most this many misses.
pub const MISSES_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    MayBlock,
    Attempting,
    GaveUp,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::MayBlock) };
    static MISSES: RefCell<Vec<Miss>> = const { RefCell::new(Vec::new()) };
    static LENT: RefCell<Vec<Fetched>> = const { RefCell::new(Vec::new()) };
}

/// A block that a read needs, and the neighbours that it is likely to need.
#[derive(Clone, Debug)]
pub struct Miss {
    pub file: Arc<File>,
    /// Unique among the files of an engine.
    pub file_number: u64,
    pub range: Range<u64>,
    /// The file's flag for [`Miss::fail`].
    pub has_failed: Arc<AtomicBool>,
}

/// The bytes of a [`Miss`] as they are in the file. The read that uses them verifies them.
pub struct Fetched {
    file_number: u64,
    range: Range<u64>,
    bytes: Bytes,
}

/// Restores the previous mode, also after a panic.
struct Restore(Mode);

/// Returns the lent bytes to their owner, also after a panic.
struct Loan<'a>(&'a mut Vec<Fetched>);

impl Drop for Restore {
    fn drop(&mut self) {
        MODE.set(self.0);
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        *self.0 = LENT.take();
    }
}

impl Miss {
    pub fn bytes(&self) -> usize {
        (self.range.end - self.range.start) as usize
    }

    /// Reports that the fetch has failed, so that later reads of the file block. A bad sector can take longer than a request
    /// lasts, and only a read that blocks reports it then.
    pub fn fail(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// `bytes` must be the whole range.
    pub fn into_fetched(self, bytes: Bytes) -> Fetched {
        assert_eq!(bytes.len(), self.bytes(), "a short read is a failed read");
        Fetched {
            file_number: self.file_number,
            range: self.range,
            bytes,
        }
    }
}

/// Runs `read`, and discards its result if any engine call in it would have blocked. It then returns the misses, of which there
/// are none if only a thread that may block can help.
///
/// `read` must be safe to repeat, and must not write to an engine. A cursor that has failed in it is unusable, but it may go on
/// with other reads to name more misses.
#[inline]
pub fn try_read<T>(read: impl FnOnce() -> T) -> std::result::Result<T, Vec<Miss>> {
    let _restore = Restore(MODE.replace(Mode::Attempting));
    let output = read();
    if has_given_up() { Err(MISSES.take()) } else { Ok(output) }
}

/// Like [`try_read`], for a caller that fetches nothing.
#[inline]
pub fn attempt<T>(read: impl FnOnce() -> T) -> Option<T> {
    try_read(read).ok()
}

/// Runs `read`, which takes blocks from `fetched` instead of their files.
pub fn lend<T>(fetched: &mut Vec<Fetched>, read: impl FnOnce() -> T) -> T {
    LENT.set(std::mem::take(fetched));
    let _loan = Loan(fetched);
    read()
}

/// An engine calls this before a slow step. It fails with [`Error::WouldBlock`] inside [`try_read`].
pub fn check_may_block() -> Result<()> {
    if may_block() {
        return Ok(());
    }
    MODE.set(Mode::GaveUp);
    Err(Error::WouldBlock)
}

/// Returns false inside [`try_read`].
#[inline]
pub fn may_block() -> bool {
    MODE.get() == Mode::MayBlock
}

/// Returns true if the current [`try_read`] will discard its result.
#[inline]
pub fn has_given_up() -> bool {
    MODE.get() == Mode::GaveUp
}

/// Ends the current attempt with a miss.
pub(crate) fn give_up(miss: Miss) -> Error {
    MODE.set(Mode::GaveUp);
    MISSES.with_borrow_mut(|misses| {
        if misses.len() < MISSES_MAX {
            misses.push(miss);
        }
    });
    Error::WouldBlock
}

/// Returns `block` if it was fetched. Fails if a miss of the current attempt includes it.
pub(crate) fn fetched(file_number: u64, block: &Range<u64>) -> Result<Option<Bytes>> {
    let has_block =
        |number: u64, range: &Range<u64>| number == file_number && range.start <= block.start && block.end <= range.end;
    if has_given_up() && MISSES.with_borrow(|misses| misses.iter().any(|miss| has_block(miss.file_number, &miss.range))) {
        return Err(Error::WouldBlock);
    }
    Ok(LENT.with_borrow(|lent| {
        let found = lent.iter().find(|lent| has_block(lent.file_number, &lent.range))?;
        let [start, end] = [block.start, block.end].map(|offset| (offset - found.range.start) as usize);
        Some(found.bytes.slice(start..end))
    }))
}
