//! Probes, fills and evicts the kernel's page cache. All of it is advice: a failure changes no result.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use platform::file::uncached_ranges;
pub use platform::file::{evict, prefetch, read_cached as read};

use super::queue::{self, Queue, Transfer};

/// The most reads that skip the probe after one miss.
const SKIPS_MAX: u8 = 7;
/// A [`Trail`] evicts in steps of the largest folio, because the kernel keeps a folio that a range covers only in part.
const STEP_BYTES: u64 = 2 << 20;
/// How far the kernel may have read ahead.
const KERNEL_READ_AHEAD_BYTES_MAX: u64 = 8 << 20;
/// A [`Trail`] reads as far ahead as it has come, up to this.
const READ_AHEAD_BYTES_MAX: u64 = 1 << 20;
/// A [`Trail`] covers at most this much of a file, which limits its memory.
const TRAIL_BYTES_MAX: u64 = 512 << 20;

thread_local!(static COLD_BYTES: Cell<u64> = const { Cell::new(0) });

/// Probes one file, and backs off while that misses. A probe that misses sends a request of its own to the disk, which costs more
/// than one in a batch. Threads may lose each other's updates.
#[derive(Default)]
pub(crate) struct Probe {
    backoff: AtomicU8,
    skips_left: AtomicU8,
}

/// Evicts the pages that one forward pass over a file brings into the cache, and keeps those that were there before.
pub(crate) struct Trail {
    /// Weak, so that a paused pass keeps no descriptor and no deleted file.
    file: Weak<File>,
    /// The ranges that were not cached at the start, and were not evicted yet. Sorted.
    holes: VecDeque<Range<u64>>,
    start: u64,
    position: u64,
    /// The steps that were read ahead and not passed yet, each with its end.
    ahead: VecDeque<(u64, Arc<ReadAhead>)>,
}

struct ReadAhead(Weak<File>);

/// The bytes that the [`Trail`]s of this thread have read from the disk so far.
pub(crate) fn cold_bytes() -> u64 {
    COLD_BYTES.get()
}

impl Probe {
    /// Like [`read`], but it may also return false for cached bytes.
    pub fn read(&self, file: &File, buffer: &mut [u8], offset: u64) -> bool {
        if let Some(left) = self.skips_left.load(Relaxed).checked_sub(1) {
            self.skips_left.store(left, Relaxed);
            return false;
        }
        let (is_cached, backoff) = (read(file, buffer, offset), self.backoff.load(Relaxed));
        if !is_cached {
            self.skips_left.store(backoff, Relaxed);
            self.backoff.store(SKIPS_MAX.min(backoff + 1), Relaxed);
        } else if backoff > 0 {
            self.backoff.store(0, Relaxed);
        }
        is_cached
    }
}

impl Trail {
    /// `rest` is the part of the file that the pass may read.
    pub fn start(file: &Arc<File>, rest: Range<u64>) -> Trail {
        let start = rest.start - rest.start % STEP_BYTES;
        Trail {
            file: Arc::downgrade(file),
            holes: uncached_ranges(file, start..rest.end.clamp(start, start + TRAIL_BYTES_MAX)),
            start: rest.start,
            position: rest.start,
            ahead: VecDeque::new(),
        }
    }

    /// Notes that the pass reads `range`, and needs nothing before it.
    pub fn on_read(&mut self, range: &Range<u64>) {
        let first = self.holes.partition_point(|hole| hole.end <= range.start);
        let overlapping = self.holes.range(first..).take_while(|hole| hole.start < range.end);
        let cold: u64 = overlapping
            .map(|hole| hole.end.min(range.end) - hole.start.max(range.start))
            .sum();
        COLD_BYTES.set(COLD_BYTES.get() + cold);
        self.position = range.end;
        self.evict_before(range.start - range.start % STEP_BYTES);
    }

    /// Fetches the holes in and after `range` through the [`Queue`], which can block. The pass then never misses the cache, so the
    /// kernel does not start its own read-ahead, which can fill the device's queue with megabytes for each file.
    pub fn read_ahead(&mut self, file: &Arc<File>, range: &Range<u64>) {
        self.ahead.retain(|(end, _)| *end > range.start);
        let end = range.end + range.start.saturating_sub(self.start).min(READ_AHEAD_BYTES_MAX);
        while let Some(step) = self.next_step(range.start).filter(|step| step.start < end) {
            let transfer = Arc::new(ReadAhead(Arc::downgrade(file)));
            Queue::of(file).submit(&transfer, step.clone());
            self.ahead.push_back((step.end, transfer));
        }
    }

    /// Returns the next range to fetch for a pass at `position`. It starts and ends in a hole.
    fn next_step(&self, position: u64) -> Option<Range<u64>> {
        let from = self.ahead.back().map_or(position, |(end, _)| *end);
        let first = self.holes.partition_point(|hole| hole.end <= from);
        let start = self.holes.get(first)?.start.max(from);
        let limit = (start + 1).next_multiple_of(queue::STEP_BYTES);
        let last = self.holes.range(first..).take_while(|hole| hole.start < limit).last()?;
        Some(start..last.end.min(limit))
    }

    fn evict_before(&mut self, end: u64) {
        while let Some(hole) = self.holes.front_mut().filter(|hole| hole.start < end) {
            let passed = hole.start..hole.end.min(end);
            hole.start = passed.end;
            if hole.start == hole.end {
                self.holes.pop_front();
            }
            if let Some(file) = self.file.upgrade() {
                evict(&file, &passed);
            }
        }
    }
}

impl Drop for Trail {
    fn drop(&mut self) {
        self.evict_before((self.position + KERNEL_READ_AHEAD_BYTES_MAX).next_multiple_of(STEP_BYTES));
    }
}

impl Transfer for ReadAhead {
    fn start(&self, range: &Range<u64>) {
        if let Some(file) = self.0.upgrade() {
            prefetch(&file, range);
            // The kernel cuts the advice to the device's largest request, which can be half a step.
            prefetch(&file, &(range.start + queue::STEP_BYTES / 2..range.end));
        }
    }

    fn wait(&self, range: &Range<u64>) {
        self.start(range);
        if let Some(file) = self.0.upgrade() {
            let _reported_by_the_pass = file.read_at(&mut [0], range.end - 1);
        }
    }
}

#[cfg(test)]
mod tests;
