//! The flush thread and the compaction thread, and the backpressure on writers when they fall behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base::MonoTime;
use parking_lot::{Condvar, Mutex};

use super::memtable::Memtable;
use super::reclaim::Reclaimer;
use super::span::Span;
use super::sst::Sst;
use super::{Core, Front, log};
use crate::{Cf, Error, Result, metrics};

/// Writers wait once the memtables hold this many times their size while the ones before are still being written to disk.
const MEMTABLES_MAX: u64 = 3;

/// Writers wait while a family has this many runs of tables that no compaction has touched: each slows every read. They do not wait
/// for a compaction that the disk has no room for.
const RUNS_MAX: usize = 36;

/// With this many runs and no space for a compaction, writes fail.
const RUNS_END: usize = 200;

/// Room on the disk that tables leave to the log and to others.
const SPARE_BYTES: u64 = 4 << 20;

/// The interval at which the compaction thread looks for deleted data.
const TICK: Duration = Duration::from_secs(1);

/// Pause before a flush or compaction is tried again on a full disk.
const RETRY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct Background {
    state: Mutex<State>,
    /// Wakes the threads.
    work: Condvar,
    /// Wakes writers that wait for room.
    room: Condvar,
    /// Writers look at this alone as long as all is well.
    crowded: AtomicBool,
}

#[derive(Default)]
struct State {
    /// Memtables that wait to become tables, or become them now: all of one moment.
    sealed: Option<Sealed>,
    /// The last batch of the last completed flush.
    flushed: u64,
    /// Tables changed since the compacting thread looked.
    uncompacted: bool,
    /// Memtables are over their bound.
    memtables_full: bool,
    /// Most runs that a family has.
    runs: usize,
    /// The disk has no room for a compaction. It may still have plenty for writes.
    compaction_stuck: bool,
    disk_full: bool,
    stop: bool,
}

impl State {
    fn is_crowded(&self) -> bool {
        self.memtables_full || (self.runs >= RUNS_MAX && !self.compaction_stuck) || self.runs >= RUNS_END
    }

    /// Whether whoever waits for room does so in vain until somebody frees some.
    fn is_full(&self) -> bool {
        self.disk_full || (self.compaction_stuck && self.runs >= RUNS_END)
    }
}

/// The memtables up to a moment.
#[derive(Clone, Copy)]
struct Sealed {
    /// Last batch in them.
    last: u64,
    /// Last segment of the log that they need.
    segment: u64,
    /// Their size, and about that of the tables at most.
    bytes: u64,
}

impl Background {
    pub fn stop(&self) {
        self.state.lock().stop = true;
        self.work.notify_all();
        self.room.notify_all();
    }

    pub fn is_stopping(&self) -> bool {
        self.state.lock().stop
    }

    /// Wakes the compaction thread. `runs` is the largest number of level 0 runs.
    pub fn on_new_version(&self, runs: usize) {
        self.update(|state| (state.uncompacted, state.runs) = (true, runs));
    }

    pub fn wake_writers(&self) {
        self.room.notify_all();
    }

    /// Returns once a write may go on.
    pub fn wait_for_room(&self, core: &Core) -> Result<()> {
        if !self.crowded.load(Ordering::Relaxed) {
            return Ok(());
        }
        let _timer = metrics::begin_stall();
        let mut state = self.state.lock();
        while state.is_crowded() {
            core.alive()?;
            if state.is_full() {
                return Err(core.disk_full());
            }
            self.room.wait_for(&mut state, RETRY);
        }
        Ok(())
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.crowded.store(state.is_crowded(), Ordering::Relaxed);
        self.work.notify_all();
        self.room.notify_all();
    }

    /// Waits until `ready` gives something to do; `None` to stop.
    fn next<T>(&self, ready: impl Fn(&mut State) -> Option<T>) -> Option<T> {
        let mut state = self.state.lock();
        loop {
            if state.stop {
                return None;
            }
            if let Some(task) = ready(&mut state) {
                return Some(task);
            }
            self.work.wait(&mut state);
        }
    }

    /// Waits at most a tick for a new version. Returns whether there is one, or `None` to stop.
    fn next_version(&self) -> Option<bool> {
        let mut state = self.state.lock();
        if !state.stop && !state.uncompacted {
            self.work.wait_for(&mut state, TICK);
        }
        (!state.stop).then(|| std::mem::take(&mut state.uncompacted))
    }

    /// Waits a moment, or for the stop.
    fn pause(&self) {
        let mut state = self.state.lock();
        if !state.stop {
            self.work.wait_for(&mut state, RETRY);
        }
    }
}

/// Starts the threads. They hold the core, so the engine stops them when it is dropped.
pub fn start(core: &Arc<Core>) -> Vec<JoinHandle<()>> {
    let (flush, compact) = (core.clone(), core.clone());
    vec![
        base::thread::spawn("engine-flush", move || flush.run_flushes()),
        base::thread::spawn("engine-compact", move || compact.run_compactions()),
    ]
}

impl Core {
    /// Lets go of the segments that a start found, at once or when what it replayed is in tables, so that restarts do not heap
    /// them up.
    pub(super) fn tidy(&self, found: log::Found) -> Result<()> {
        let mut front = self.front.lock();
        if front.bytes > 0 {
            return self.maybe_seal(&mut front);
        }
        front.log.set_flushed(found.last);
        front.log.sync_locked()?;
        log::remove_until(&self.dir.join("log"), found.segment)
    }

    /// Seals the memtables, or notes that they are full when an earlier set still waits.
    pub(super) fn maybe_seal(&self, front: &mut Front) -> Result<()> {
        let mut outcome = Ok(());
        self.background.update(|state| {
            if state.sealed.is_some() {
                state.memtables_full = front.bytes >= MEMTABLES_MAX * self.config.memtable_size.0;
            } else {
                match self.seal(front) {
                    Ok(sealed) => state.sealed = Some(sealed),
                    Err(Error::DiskFull { .. }) => {} // the batch is in; the next one tries again
                    Err(error) => outcome = Err(error),
                }
            }
        });
        metrics::MEMTABLE_BYTES.set(front.bytes as i64);
        outcome.map_err(|e| self.fail(e))
    }

    fn seal(&self, front: &mut Front) -> Result<Sealed> {
        let segment = front.log.seal()?;
        front.memory.sealed = std::mem::take(&mut front.memory.active).map(Some);
        self.readers.publish_memory(front.memory.clone());
        let bytes = std::mem::take(&mut front.bytes);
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
                if front.bytes > 0 {
                    return Err(self.disk_full());
                }
            }
            drop(front);
            if self.is_inline {
                self.catch_up()?;
            }
            let mut state = self.background.state.lock();
            match (state.stop, state.disk_full) {
                (true, _) => return Err(Error::Poisoned),
                (_, true) => return Err(self.disk_full()),
                _ if state.flushed == flushed => drop(self.background.room.wait_for(&mut state, RETRY)),
                _ => {}
            }
        }
    }

    pub(super) fn flush_if_overlapping(&self, cf: Cf, span: &Span) -> Result<()> {
        let overlaps = self.readers.memory().of(cf).any(|memtable| memtable.overlaps(span));
        if overlaps { self.flush_now() } else { Ok(()) }
    }

    /// Does the work of both threads on the calling one.
    pub(super) fn catch_up(&self) -> Result<()> {
        let sealed = self.background.state.lock().sealed;
        if let Some(sealed) = sealed {
            self.flush(sealed)?;
            self.after_flush(sealed);
        }
        while std::mem::take(&mut self.background.state.lock().uncompacted) {
            self.compact_once()?;
        }
        Ok(())
    }

    fn run_flushes(&self) {
        while let Some(sealed) = self.background.next(|state| state.sealed) {
            self.bursts.on_flush();
            match self.flush(sealed) {
                Ok(()) => self.after_flush(sealed),
                Err(Error::DiskFull { dir }) => {
                    tracing::warn!(%dir, "disk is full: flush is paused");
                    self.background.update(|state| state.disk_full = true);
                    self.background.pause();
                }
                Err(error) => {
                    self.fail(error);
                    return;
                }
            }
        }
    }

    pub(super) fn free_bytes(&self) -> Result<u64> {
        let space = rustix::fs::statvfs(&self.dir).map_err(|e| Error::from_io("read free disk space", &self.dir, e.into()))?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    }

    /// Fails unless SSTs of `bytes` fit on the disk and leave space for the logs.
    pub(super) fn check_space(&self, bytes: u64) -> Result<()> {
        match self.free_bytes()? >= bytes + SPARE_BYTES {
            true => Ok(()),
            false => Err(self.disk_full()),
        }
    }

    fn disk_full(&self) -> Error {
        Error::DiskFull {
            dir: self.dir.display().to_string(),
        }
    }

    /// Writes the sealed memtables to SSTs. The crash-safety argument in the parent module depends on the order of the steps.
    fn flush(&self, sealed: Sealed) -> Result<()> {
        let _timer = metrics::FLUSH_SECONDS.start_timer();
        self.check_space(sealed.bytes)?;
        self.log.sync(sealed.last, &self.front)?;
        let (memory, mut ssts) = (self.readers.memory(), Vec::new());
        for cf in Cf::ALL {
            if let Some(memtable) = &memory.sealed[cf as usize] {
                ssts.push((cf, self.write_ssts(cf, memtable)?));
            }
        }
        self.add_ssts(&ssts, Some(sealed.last))?;
        let mut front = self.front.lock();
        front.log.set_flushed(sealed.last);
        front.memory.sealed = Default::default();
        self.readers.publish_memory(front.memory.clone());
        drop(front);
        self.log.sync_marks(&self.front)?;
        log::remove_until(&self.dir.join("log"), sealed.segment)
    }

    /// Writes the last state of each key. Readers that need an earlier one still hold the memtable.
    fn write_ssts(&self, cf: Cf, memtable: &Memtable) -> Result<Vec<Arc<Sst>>> {
        let (version, mut output) = (self.readers.version(), self.output(cf));
        memtable.for_each_newest(|entry| {
            // A key that was put and deleted again, as locks are, needs a tombstone only if an SST has an older value.
            if entry.value.is_none() && entry.began_by_put && version[cf].get(entry.key)?.is_none() {
                return Ok(());
            }
            output.add(entry.key, entry.value)
        })?;
        output.take()
    }

    fn after_flush(&self, sealed: Sealed) {
        self.background.update(|state| {
            state.sealed = None;
            state.flushed = sealed.last;
            state.memtables_full = false;
            state.disk_full = false;
        });
        let mut front = self.front.lock();
        if front.bytes >= self.config.memtable_size.0 {
            let _ = self.maybe_seal(&mut front); // reported by `fail`
        }
    }

    fn run_compactions(&self) {
        let (mut reclaimer, mut last_tick) = (Reclaimer::default(), MonoTime::now());
        let mut was_stuck = false;
        while let Some(mut may_have_work) = self.background.next_version() {
            let mut outcome = Ok(());
            if MonoTime::now().since(last_tick) >= TICK {
                last_tick = MonoTime::now();
                may_have_work |= self.bursts.on_tick();
                outcome = reclaimer.tick(self);
            }
            let mut is_stuck = false;
            // A compaction that changes the version wakes this thread again.
            if (may_have_work || was_stuck) && matches!(outcome, Ok(()) | Err(Error::DiskFull { .. })) {
                outcome = self.compact_once();
                is_stuck = matches!(outcome, Err(Error::DiskFull { .. }));
            }
            if let Err(error) = outcome
                && !matches!(self.fail(error), Error::DiskFull { .. })
            {
                return;
            }
            if is_stuck != std::mem::replace(&mut was_stuck, is_stuck) {
                self.background.update(|state| state.compaction_stuck = is_stuck);
                match is_stuck {
                    true => tracing::warn!(dir = %self.dir.display(), "disk is full: compaction is paused"),
                    false => tracing::info!(dir = %self.dir.display(), "compaction has resumed"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nothing would ever wake them: with little room left, no compaction begins, and only writes of deletions could make more.
    #[test]
    fn writers_do_not_wait_for_a_compaction_without_room() {
        let background = Background::default();
        let is_crowded = || background.crowded.load(Ordering::Relaxed);
        background.update(|state| state.runs = RUNS_MAX);
        assert!(is_crowded());
        background.update(|state| state.compaction_stuck = true);
        assert!(!is_crowded());
        background.update(|state| state.memtables_full = true);
        assert!(is_crowded(), "memory stays bounded");
        background.update(|state| (state.memtables_full, state.runs) = (false, RUNS_END));
        assert!(
            is_crowded() && background.state.lock().is_full(),
            "the number of runs stays bounded"
        );
    }
}
