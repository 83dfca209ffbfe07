//! The flush thread and the compaction threads, and the backpressure on writers when they fall behind.
//!
//! They pause when they lack disk space or file descriptors, and retry until they succeed. Writers that would have to wait
//! for a paused thread get a transient error instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base::MonoTime;
use parking_lot::{Condvar, Mutex};

use super::blobs::Survey;
use super::reclaim::{self, Reclaimer};
use super::workers::Progress;
use super::{Core, Front, ignore_transient, log};
use crate::disk::FreeSpace;
use crate::span::Span;
use crate::{Cf, Error, Result, metrics};

/// Writes stall when the active memtables reach this multiple of their size while the sealed ones are still being flushed.
pub const MEMTABLES_MAX: u64 = 3;

/// Writes stall while a column family has this many level 0 runs, because each run slows every read. They do not wait for a
/// compaction that lacks disk space.
pub const RUNS_MAX: usize = 36;

/// With this many runs and no space for a compaction, writes fail.
pub const RUNS_END: usize = 200;

/// The free space that new SSTs leave for the logs and other writers.
pub(super) const SPARE_BYTES: u64 = 4 << 20;

/// The interval at which the first compaction thread looks for deleted data.
const TICK: Duration = Duration::from_secs(1);

/// Pause before a flush or compaction is tried again on a full disk.
const RETRY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct Background {
    state: Mutex<State>,
    flush_needed: Condvar,
    compaction_needed: Condvar,
    /// Wakes stalled writers.
    unstalled: Condvar,
    stopped: Condvar,
    /// True if writes must stall. On the fast path, writers read only this flag.
    stalled: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The sealed memtables, which await their flush or are being flushed. All were sealed at the same moment.
    sealed: Option<Sealed>,
    /// The last batch of the last completed flush.
    flushed: u64,
    /// True if a compaction may have become possible since a thread last checked.
    uncompacted: bool,
    /// True if the memtables exceed their limit.
    memtables_full: bool,
    /// The largest number of level 0 runs in any column family.
    runs: usize,
    /// Why the last compaction failed. The disk may still have plenty of space for writes.
    compaction_shortage: Option<Shortage>,
    /// Why the last attempt to seal or flush the memtables failed.
    flush_shortage: Option<Shortage>,
    stop: bool,
}

impl State {
    fn is_stalled(&self) -> bool {
        self.memtables_full || (self.runs >= RUNS_MAX && self.compaction_shortage.is_none()) || self.runs >= RUNS_END
    }

    /// The shortage that makes waiting pointless for writers.
    fn blocking_shortage(&self) -> Option<Shortage> {
        self.flush_shortage
            .or(self.compaction_shortage.filter(|_| self.runs >= RUNS_END))
    }

    fn needs_flush(&self) -> bool {
        self.sealed.is_some() || self.flush_shortage.is_some()
    }
}

/// The cause of a transient error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shortage {
    Space,
    Descriptors,
}

impl Shortage {
    /// Returns the shortage that caused `outcome`, or any other error.
    fn of(outcome: Result<()>) -> Result<Option<Shortage>> {
        match outcome {
            Ok(()) => Ok(None),
            Err(Error::DiskFull { .. }) => Ok(Some(Shortage::Space)),
            Err(Error::OutOfDescriptors { .. }) => Ok(Some(Shortage::Descriptors)),
            Err(error) => Err(error),
        }
    }

    /// Replaces `current`, and logs if that pauses or resumes `task`.
    fn set(current: &mut Option<Shortage>, new: Option<Shortage>, task: &str) {
        match (std::mem::replace(current, new), new) {
            (None, Some(Shortage::Space)) => tracing::warn!("disk is full: {task} is paused"),
            (None, Some(Shortage::Descriptors)) => tracing::warn!("too many open files: {task} is paused"),
            (Some(_), None) => tracing::info!("{task} has resumed"),
            _ => {}
        }
    }
}

/// What the first compaction thread keeps from one tick to the next.
#[derive(Default)]
pub struct Ticks {
    reclaimer: Reclaimer,
    blobs: Survey,
    corruption_finds: u64,
    was_short_of_space: bool,
}

/// A set of sealed memtables.
#[derive(Clone, Copy)]
pub struct Sealed {
    /// The sequence number of their last batch.
    pub last: u64,
    /// The last WAL segment that contains their batches.
    pub segment: u64,
    /// Their size, which is an approximate upper bound for that of their SSTs.
    pub bytes: u64,
}

impl Background {
    pub fn stop(&self) {
        self.state.lock().stop = true;
        self.flush_needed.notify_all();
        self.compaction_needed.notify_all();
        self.unstalled.notify_all();
        self.stopped.notify_all();
    }

    pub fn is_stopping(&self) -> bool {
        self.state.lock().stop
    }

    /// Wakes a compaction thread. `runs` is the largest number of level 0 runs.
    pub fn on_new_version(&self, runs: usize) {
        self.update(|state| state.runs = runs);
        self.wake_compaction();
    }

    fn wake_compaction(&self) {
        self.state.lock().uncompacted = true;
        self.compaction_needed.notify_one();
    }

    /// Lets another thread look for a piece. During a shortage, the threads would wake each other for attempts that fail.
    pub fn offer_compaction(&self) {
        let mut state = self.state.lock();
        if state.compaction_shortage.is_none() && self.compaction_needed.notify_one() {
            state.uncompacted = true;
        }
    }

    pub fn wake_writers(&self) {
        self.unstalled.notify_all();
    }

    /// Blocks until writes may proceed.
    pub fn wait_while_stalled(&self, core: &Core) -> Result<()> {
        if !self.stalled.load(Ordering::Relaxed) {
            return Ok(());
        }
        if core.is_inline {
            core.catch_up()?;
        }
        let _timer = metrics::begin_stall();
        let mut state = self.state.lock();
        while state.is_stalled() {
            core.alive()?;
            // An inline engine has no thread to wait for.
            if let Some(shortage) = state.blocking_shortage().or(core.is_inline.then_some(Shortage::Space)) {
                return Err(core.shortage_error(shortage));
            }
            self.unstalled.wait_for(&mut state, RETRY);
        }
        Ok(())
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.stalled.store(state.is_stalled(), Ordering::Relaxed);
        if state.needs_flush() {
            self.flush_needed.notify_one();
        }
        self.unstalled.notify_all();
    }

    /// Waits until a flush is needed. Returns false to stop.
    fn wait_for_flush(&self) -> bool {
        let mut state = self.state.lock();
        self.flush_needed
            .wait_while(&mut state, |state| !state.stop && !state.needs_flush());
        !state.stop
    }

    /// Waits until a compaction may be possible, or for `timeout`. Returns whether one may be, or `None` to stop.
    fn wait_for_compaction(&self, timeout: Option<Duration>) -> Option<bool> {
        let mut state = self.state.lock();
        if !state.stop && !state.uncompacted {
            match timeout {
                Some(timeout) => drop(self.compaction_needed.wait_for(&mut state, timeout)),
                None => self.compaction_needed.wait(&mut state),
            }
        }
        (!state.stop).then(|| std::mem::take(&mut state.uncompacted))
    }

    /// Waits for `duration`. Returns false to stop.
    pub fn sleep(&self, duration: Duration) -> bool {
        let mut state = self.state.lock();
        self.stopped.wait_while_for(&mut state, |state| !state.stop, duration);
        !state.stop
    }
}

/// Starts the threads. They hold the core, so the engine stops them when it is dropped.
pub fn start(core: &Arc<Core>) -> Vec<JoinHandle<()>> {
    let (flush, scrub) = (core.clone(), core.clone());
    let mut threads = vec![base::thread::spawn("engine-flush", move || flush.run_flushes())];
    for number in 0..core.config.compaction_threads {
        let core = core.clone();
        threads.push(base::thread::spawn("engine-compact", move || {
            core.run_compactions(number == 0)
        }));
    }
    if core.config.scrub_rate.0 > 0 {
        threads.push(base::thread::spawn("engine-scrub", move || scrub.run_scrub()));
    }
    threads
}

impl Core {
    /// Deletes the recovered WAL segments, so that restarts do not accumulate them. If they held unflushed batches, this starts
    /// the flush that deletes them.
    pub(super) fn remove_replayed_segments(&self, found: &log::Found) -> Result<()> {
        let mut front = self.front.lock();
        if front.bytes > 0 {
            return self.maybe_seal(&mut front);
        }
        front.log.set_flushed(found.last);
        // On a full disk the segments stay until the next flush.
        let removed = (front.log.sync_locked()).and_then(|()| log::remove_until(&self.dir.join("log"), found.segment));
        ignore_transient(removed.map(|()| drop(front.log.on_removed(found.segment))))
    }

    /// Seals the memtables, unless an earlier set still waits. After a transient error the flush thread tries again.
    pub(super) fn maybe_seal(&self, front: &mut Front) -> Result<()> {
        let mut outcome = Ok(());
        self.background.update(|state| {
            if state.sealed.is_none() {
                let sealed = self.seal(front).map(|sealed| state.sealed = Some(sealed));
                outcome = Shortage::of(sealed).map(|shortage| Shortage::set(&mut state.flush_shortage, shortage, "flush"));
            }
            state.memtables_full |= front.bytes >= MEMTABLES_MAX * self.config.memtable_size.0;
        });
        metrics::MEMTABLE_BYTES.set(front.bytes as i64);
        outcome.map_err(|e| self.fail(e))
    }

    fn seal(&self, front: &mut Front) -> Result<Sealed> {
        let segment = front.log.seal()?;
        front.memory = Arc::new(front.memory.seal());
        self.readers.publish_memory(front.memory.clone());
        let bytes = std::mem::take(&mut front.bytes);
        self.gauges.on_seal(bytes);
        Ok(Sealed {
            last: front.log.last(),
            segment,
            bytes,
        })
    }

    /// Flushes all batches that were written before the call, and waits for that.
    pub(super) fn flush_now(&self) -> Result<()> {
        let target = self.front.lock().log.last();
        loop {
            self.alive()?;
            let mut front = self.front.lock();
            let state = self.background.state.lock();
            let (flushed, is_flushing) = (state.flushed, state.sealed.is_some());
            drop(state);
            if flushed >= target || (!is_flushing && front.bytes == 0) {
                return Ok(());
            }
            if !is_flushing {
                self.maybe_seal(&mut front)?;
            }
            drop(front);
            if self.is_inline {
                self.catch_up()?;
            }
            let mut state = self.background.state.lock();
            match (state.stop, state.flush_shortage) {
                (true, _) => return Err(Error::Poisoned),
                (_, Some(shortage)) => return Err(self.shortage_error(shortage)),
                _ if state.flushed == flushed => drop(self.background.unstalled.wait_for(&mut state, RETRY)),
                _ => {}
            }
        }
    }

    pub(super) fn flush_if_overlapping(&self, cf: Cf, span: &Span) -> Result<()> {
        let overlaps = self.readers.memory().of(cf).any(|memtable| memtable.overlaps(span));
        if overlaps { self.flush_now() } else { Ok(()) }
    }

    /// Does the work of all threads on the calling one, as far as space and descriptors allow.
    pub(super) fn catch_up(&self) -> Result<()> {
        while self.background.state.lock().needs_flush() && self.try_flush()? {}
        let mut is_retry = self.background.state.lock().compaction_shortage.is_some();
        let may_pause = !self.has_suspended_pieces();
        while std::mem::take(&mut self.background.state.lock().uncompacted) | std::mem::take(&mut is_retry) {
            if self.overlaps_pieces() && self.background.state.lock().compaction_shortage.is_none() {
                ignore_transient(self.suspend_new_pieces()).map_err(|e| self.fail(e))?;
                if may_pause && !self.background.stalled.load(Ordering::Relaxed) {
                    break;
                }
            }
            self.try_compact()?;
        }
        Ok(())
    }

    fn run_flushes(&self) {
        while self.background.wait_for_flush() {
            self.reads.bursts.on_flush();
            match self.try_flush() {
                Ok(true) => {}
                Ok(false) if self.background.sleep(RETRY) => {}
                Ok(false) | Err(_) => return,
            }
        }
    }

    /// Flushes the sealed memtables, after sealing them if that failed before. Returns false after a transient error.
    fn try_flush(&self) -> Result<bool> {
        let mut front = self.front.lock();
        if self.background.state.lock().sealed.is_none() {
            self.maybe_seal(&mut front)?;
        }
        drop(front);
        let Some(sealed) = self.background.state.lock().sealed else {
            return Ok(false);
        };
        let shortage = Shortage::of(self.flush(sealed)).map_err(|e| self.fail(e))?;
        match shortage {
            None => self.after_flush(sealed),
            Some(_) => (self.background).update(|state| Shortage::set(&mut state.flush_shortage, shortage, "flush")),
        }
        Ok(shortage.is_none())
    }

    /// Runs a piece of the most urgent compaction. After a transient error, the next tick tries again.
    fn try_compact(&self) -> Result<()> {
        let outcome = self.resume_piece().unwrap_or_else(|| self.compact_once(&self.picks()));
        if matches!(outcome, Ok(Progress::Busy)) {
            return Ok(());
        }
        let shortage = Shortage::of(outcome.map(drop)).map_err(|e| self.fail(e))?;
        self.background.update(|state| {
            Shortage::set(&mut state.compaction_shortage, shortage, "compaction");
            self.gauges.set_compaction_paused(shortage.is_some());
        });
        Ok(())
    }

    pub(super) fn space(&self) -> Result<FreeSpace> {
        (self.files.disk.space()).map_err(|e| Error::from_io("read free disk space", &self.dir, e))
    }

    pub(super) fn unreserved_bytes(&self) -> Result<u64> {
        Ok(self.space()?.unreserved)
    }

    /// The space on which a plan may count that copies data before it frees the original.
    pub(super) fn temporary_bytes(&self) -> Result<u64> {
        let space = self.space()?;
        Ok(space.unreserved.saturating_add(space.ballast.min(space.room) / 2))
    }

    /// As [`Core::check_space`], for work that frees space or cannot be rejected. It may use reserved space and the ballast.
    pub(super) fn check_room(&self, bytes: u64) -> Result<()> {
        let FreeSpace { room, ballast, .. } = self.space()?;
        // The usual spare would take all of a small ballast.
        let spare_bytes = if ballast > 0 {
            SPARE_BYTES.min(ballast / 8)
        } else {
            SPARE_BYTES
        };
        if room >= bytes + spare_bytes {
            Ok(())
        } else {
            Err(self.shortage_error(Shortage::Space))
        }
    }

    /// Fails unless SSTs of `bytes` fit into `available_bytes` and leave space for the logs.
    pub(super) fn check_space(&self, available_bytes: u64, bytes: u64) -> Result<()> {
        if available_bytes >= bytes + SPARE_BYTES {
            Ok(())
        } else {
            Err(self.shortage_error(Shortage::Space))
        }
    }

    fn shortage_error(&self, shortage: Shortage) -> Error {
        let dir = self.dir.display().to_string();
        match shortage {
            Shortage::Space => Error::DiskFull { dir },
            Shortage::Descriptors => Error::OutOfDescriptors { dir },
        }
    }

    fn after_flush(&self, sealed: Sealed) {
        self.gauges.on_flush(sealed.bytes);
        self.background.update(|state| {
            state.sealed = None;
            state.flushed = sealed.last;
            state.memtables_full = false;
            Shortage::set(&mut state.flush_shortage, None, "flush");
        });
        let mut front = self.front.lock();
        if front.bytes >= self.config.memtable_size.0 {
            let _ = self.maybe_seal(&mut front); // reported by `fail`
        }
    }

    fn run_compactions(&self, has_ticks: bool) {
        let mut last_tick = MonoTime::now();
        while let Some(has_work) = self.background.wait_for_compaction(has_ticks.then_some(TICK)) {
            if has_ticks && MonoTime::now().since(last_tick) >= TICK {
                last_tick = MonoTime::now();
                if self.tick(!has_work && self.gauges.running() == 0).is_err() {
                    return;
                }
            }
            // A piece that finishes wakes a thread again.
            if has_work && self.try_compact().is_err() {
                return;
            }
        }
    }

    /// Looks for work that no new version announces. `is_idle` permits a search that only frees space.
    pub(super) fn tick(&self, is_idle: bool) -> Result<()> {
        let (ticks, finds) = (&mut *self.ticks.lock(), self.files.corruption.finds());
        self.reads.dead_ranges.on_tick();
        for (cache, bytes) in [("block", self.files.cache_bytes()), ("row", self.reads.rows.bytes())] {
            metrics::CACHE_BYTES.with_label_values(&[cache]).set(bytes as i64);
        }
        ignore_transient(self.remove_released_loads())?;
        let mut has_work = self.reads.bursts.on_tick();
        has_work |= std::mem::replace(&mut ticks.corruption_finds, finds) != finds;
        let is_short = self.files.disk.is_short_of_space();
        has_work |= std::mem::replace(&mut ticks.was_short_of_space, is_short) != is_short;
        has_work |= self.background.state.lock().compaction_shortage.is_some();
        has_work |= self.background.stalled.load(Ordering::Relaxed) || self.has_suspended_pieces();
        ignore_transient(ticks.reclaimer.tick(self)).map_err(|e| self.fail(e))?;
        has_work |= is_idle && reclaim::count_deleted_bytes(self);
        has_work |= ticks.blobs.tick(self);
        let levels = &mut *self.levels.lock();
        if has_work {
            self.request_compaction(levels);
        } else if levels.schedule.is_searching(&self.intact_version().version) {
            self.background.wake_compaction();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writers would wait forever: no compaction starts on a nearly full disk, and only their deletes could free space.
    #[test]
    fn writers_do_not_wait_for_a_compaction_without_space() {
        let background = Background::default();
        let is_stalled = || background.stalled.load(Ordering::Relaxed);
        background.update(|state| state.runs = RUNS_MAX);
        assert!(is_stalled());
        background.update(|state| state.compaction_shortage = Some(Shortage::Space));
        assert!(!is_stalled());
        background.update(|state| state.memtables_full = true);
        assert!(is_stalled(), "memory stays bounded");
        background.update(|state| (state.memtables_full, state.runs) = (false, RUNS_END));
        assert!(
            is_stalled() && background.state.lock().blocking_shortage().is_some(),
            "the number of runs stays bounded"
        );
    }
}
