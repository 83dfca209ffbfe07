//! [`Window`]: the part of a file that a reader has read last, and how far that reader reads ahead.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::Access;
use super::codec::Dictionary;
use crate::disk::page_cache::{self, Probe, Trail};
use crate::nowait;

/// A forward reader that has passed this many blocks reads ahead even in the page cache, to save system calls.
const SEQUENTIAL_BLOCKS: usize = 32;
const READ_AHEAD_BYTES_MAX: u64 = 64 << 10;
/// On the disk, a reader reads this far ahead once it has passed a block. Each further block doubles it.
const READ_AHEAD_BYTES_MIN: u64 = 16 << 10;
/// A reader that bypasses the block cache starts a [`Trail`] after this many blocks. A seek is not worth one.
const TRAIL_BLOCKS: usize = 8;

/// The default is for a single block.
#[derive(Default)]
pub struct Window {
    is_reverse: bool,
    pub(super) is_single_pass: bool,
    blocks_passed: usize,
    /// A read ahead has failed, perhaps at a bad sector of another block.
    is_exact: bool,
    pub(super) trail: Option<Box<Trail>>,
    /// That of the file, once the reader has needed it.
    pub(super) dictionary: Option<Arc<Dictionary>>,
    offset: u64,
    bytes: Vec<u8>,
}

impl Window {
    pub fn of(access: Access) -> Window {
        Window {
            is_reverse: access == Access::Reverse,
            is_single_pass: access == Access::Uncached,
            ..Window::default()
        }
    }

    /// Returns the window of a long pass that continues `trail`.
    pub(super) fn continuing(trail: Option<Box<Trail>>) -> Window {
        Window {
            blocks_passed: SEQUENTIAL_BLOCKS,
            trail,
            ..Window::of(Access::Uncached)
        }
    }

    pub fn on_block_passed(&mut self) {
        self.blocks_passed += 1;
    }

    pub fn get(&self, block: &Range<u64>) -> Option<&[u8]> {
        let start = block.start.checked_sub(self.offset)?;
        self.bytes.get(start as usize..(block.end - self.offset) as usize)
    }

    /// Returns what to read for `block` from the page cache, and what from the disk. The second range includes the first.
    pub fn ranges(&self, block: &Range<u64>, file_bytes: u64) -> [Range<u64>; 2] {
        if self.blocks_passed == 0 || self.is_exact {
            return [block.clone(), block.clone()];
        }
        let bytes = READ_AHEAD_BYTES_MAX.min(READ_AHEAD_BYTES_MIN << (self.blocks_passed - 1).min(SEQUENTIAL_BLOCKS));
        if self.is_reverse {
            return [block.clone(), block.start.min(block.end.saturating_sub(bytes))..block.end];
        }
        let ahead = block.start..block.end.max(file_bytes.min(block.start + bytes));
        let is_sequential = self.blocks_passed >= SEQUENTIAL_BLOCKS;
        [if is_sequential { ahead.clone() } else { block.clone() }, ahead]
    }

    /// Call this before `range` is read in any way.
    pub fn on_read(&mut self, file: &Arc<File>, range: &Range<u64>, file_bytes: u64) {
        if !self.is_single_pass {
            return;
        }
        if self.blocks_passed < TRAIL_BLOCKS {
            // A miss would start the kernel's read-ahead, which continues for the whole pass.
            return page_cache::prefetch(file, range);
        }
        let start = || Box::new(Trail::start(file, range.start..file_bytes));
        let trail = self.trail.get_or_insert_with(start);
        trail.on_read(range);
        if nowait::may_block() {
            trail.read_ahead(file, range);
        }
    }

    /// Reads `range` without waiting for the disk. Returns false if that is not possible.
    pub(super) fn probe(&mut self, probe: &Probe, file: &File, range: &Range<u64>) -> bool {
        let is_cached = probe.read(file, self.move_to(range), range.start);
        if !is_cached {
            self.bytes.clear();
        }
        is_cached
    }

    /// Reads `range`, or else only `block`, which it includes.
    pub fn read(&mut self, file: &File, range: &Range<u64>, block: &Range<u64>) -> io::Result<()> {
        let mut outcome = file.read_exact_at(self.move_to(range), range.start);
        if outcome.is_err() && range != block {
            self.is_exact = true;
            outcome = file.read_exact_at(self.move_to(block), block.start);
        }
        outcome.inspect_err(|_| self.bytes.clear())
    }

    fn move_to(&mut self, range: &Range<u64>) -> &mut [u8] {
        self.offset = range.start;
        self.bytes.resize((range.end - range.start) as usize, 0);
        &mut self.bytes
    }
}
