//! Probes, fills and evicts the kernel's page cache. All of it is advice: a failure changes no result.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::IoSliceMut;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock, Weak};

use rustix::fs::{Advice, fadvise};
use rustix::io::{ReadWriteFlags, preadv2};

use super::queue::{self, Queue, Transfer};
use super::seccomp;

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

/// systemd's `@system-service` lacks `mincore`, and kills for it by default.
static MAY_CALL_MINCORE: LazyLock<bool> = LazyLock::new(|| seccomp::is_survivable(libc::SYS_mincore));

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

/// Checks the seccomp filter. That may fork, which is cheap only while the process is small.
pub(super) fn init() {
    LazyLock::force(&MAY_CALL_MINCORE);
}

/// Fills `buffer` without waiting for the disk. Returns false if a part is not cached, or if the file system cannot tell.
pub fn read(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    Ok(buffer.len()) == preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT)
}

/// Starts reading `range` into the cache, and does not wait for it.
pub fn prefetch(file: &File, range: &Range<u64>) {
    advise(file, range, Advice::WillNeed);
}

/// Evicts the clean pages of `range`.
pub fn evict(file: &File, range: &Range<u64>) {
    advise(file, range, Advice::DontNeed);
}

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
            holes: holes(file, start..rest.end.clamp(start, start + TRAIL_BYTES_MAX)),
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

fn advise(file: &File, range: &Range<u64>, advice: Advice) {
    // Without a length, the advice would apply to the rest of the file.
    if let Some(bytes) = NonZeroU64::new(range.end.saturating_sub(range.start)) {
        let _advised = fadvise(file, range.start, Some(bytes), advice);
    }
}

/// Returns the pages of `range` that are not cached, or none if the kernel does not tell. `range` must start at a page boundary.
fn holes(file: &File, range: Range<u64>) -> VecDeque<Range<u64>> {
    if !*MAY_CALL_MINCORE {
        return VecDeque::new();
    }
    let (page_bytes, states) = page_states(file, range.start, (range.end - range.start) as usize);
    let (mut holes, mut start) = (VecDeque::new(), range.start);
    for run in states.chunk_by(|a, b| a & 1 == b & 1) {
        let end = start + (run.len() * page_bytes) as u64;
        if run[0] & 1 == 0 {
            holes.push_back(start..end);
        }
        start = end;
    }
    holes
}

/// Returns the page size, and a byte for each page whose lowest bit is set if the page is cached.
#[allow(unsafe_code)] // rustix has no wrapper for `mincore`
fn page_states(file: &File, offset: u64, bytes: usize) -> (usize, Vec<u8>) {
    // SAFETY: the call takes no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let mut states = vec![1; bytes.div_ceil(page_bytes)];
    let (anywhere, descriptor) = (std::ptr::null_mut(), file.as_raw_fd());
    // SAFETY: the mapping is new, is never accessed, and is removed here. `states` has a byte for each of its pages.
    unsafe {
        let mapping = libc::mmap(anywhere, bytes, libc::PROT_NONE, libc::MAP_SHARED, descriptor, offset as _);
        if mapping != libc::MAP_FAILED {
            libc::mincore(mapping, bytes, states.as_mut_ptr());
            libc::munmap(mapping, bytes);
        }
    }
    (page_bytes, states)
}

#[cfg(test)]
mod tests;
