//! Reads that give up instead of waiting for the disk.
//!
//! A network thread runs a read inside [`attempt`]. If the data is in the memtables, the block cache or the page cache, the
//! read completes there. Otherwise the caller repeats it on a thread that may block. The mode belongs to the thread, so the
//! layers between the request and the engine need not know of it. Only the default engine ever gives up.

use std::cell::Cell;

use crate::{Error, Result};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    MayBlock,
    Attempting,
    GaveUp,
}

thread_local!(static MODE: Cell<Mode> = const { Cell::new(Mode::MayBlock) });

/// Restores the previous mode, also after a panic.
struct Restore(Mode);

impl Drop for Restore {
    fn drop(&mut self) {
        MODE.set(self.0);
    }
}

/// Runs `read`, and discards its result if any engine call in it would have blocked. `read` must be safe to repeat, and
/// must not write to an engine. After `None`, the cursors that it moved are unusable.
#[inline]
pub fn attempt<T>(read: impl FnOnce() -> T) -> Option<T> {
    let _restore = Restore(MODE.replace(Mode::Attempting));
    let output = read();
    (MODE.get() == Mode::Attempting).then_some(output)
}

/// An engine calls this before a slow step. It fails with [`Error::WouldBlock`] inside [`attempt`].
pub fn check_may_block() -> Result<()> {
    if may_block() {
        return Ok(());
    }
    MODE.set(Mode::GaveUp);
    Err(Error::WouldBlock)
}

pub(crate) fn may_block() -> bool {
    MODE.get() == Mode::MayBlock
}
