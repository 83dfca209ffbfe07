//! The two threads behind the engine: one makes tables of full memtables, one compacts tables. And what a writer does when they
//! cannot follow: it waits, bounded by their progress, or is told that the disk is full.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use lsm_tree::compaction::Leveled;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, ValueType};
use parking_lot::{Condvar, Mutex};

use super::memtable::{Entry, Memtable};
use super::{Core, Front, log, tree_error};
use crate::{Cf, Error, Result, metrics};

/// Writers wait once the memtables hold this many times their size while the ones before are still being written to disk.
const MEMTABLES_MAX: u64 = 3;

/// Writers wait while a family has this many runs of tables that no compaction has touched: each slows every read. They do not wait
/// for a compaction that the disk has no room for.
const RUNS_MAX: usize = 24;

/// They do with so many: `lsm-tree` notes their number in a byte, and would not open a family with more than that holds.
const RUNS_END: usize = 200;

/// Size at which compaction begins another table, unless half a memtable is less. Small tables make short compactions, which a stop
/// has to wait for, and sharp estimates of sizes.
const TABLE_BYTES_MAX: u64 = 32 << 20;

/// Room on the disk that tables leave to the log and to others.
const SPARE_BYTES: u64 = 4 << 20;

/// Tables that a compaction below the first level takes at most, about: one, and those that it lies over.
const MERGED_TABLES: u64 = 16;

/// Room that a compaction wants at most.
const COMPACTION_BYTES_MAX: u64 = 1 << 30;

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

    pub fn wake_writers(&self) {
        self.room.notify_all();
    }

    /// Returns once a write may go on.
    pub fn wait_for_room(&self, core: &Core) -> Result<()> {
        if !self.crowded.load(Ordering::Relaxed) {
            return Ok(());
        }
        let _timer = metrics::STALL_SECONDS.start_timer();
        let mut state = self.state.lock();
        while state.is_crowded() {
            core.alive()?;
            if state.is_full() {
                return Err(Error::DiskFull {
                    dir: core.dir.display().to_string(),
                });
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
        self.show(front);
        let bytes = std::mem::take(&mut front.bytes);
        Ok(Sealed {
            last: front.log.last(),
            segment,
            bytes,
        })
    }

    /// Does now what the two threads would.
    pub(super) fn catch_up(&self) -> Result<()> {
        let sealed = self.background.state.lock().sealed;
        let Some(sealed) = sealed else { return Ok(()) };
        self.flush(sealed)?;
        self.after_flush();
        self.compact(&self.strategy())
    }

    fn run_flushes(&self) {
        while let Some(sealed) = self.background.next(|state| state.sealed) {
            match self.flush(sealed) {
                Ok(()) => self.after_flush(),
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

    /// A full disk before the attempt: `lsm-tree` leaves half-written tables behind when it meets one, and each try would eat what
    /// somebody had freed.
    fn check_space(&self, wanted: u64) -> Result<()> {
        let space = rustix::fs::statvfs(&self.dir).map_err(|e| Error::from_io("read free disk space", &self.dir, e.into()))?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        if free >= wanted + SPARE_BYTES {
            Ok(())
        } else {
            Err(Error::DiskFull {
                dir: self.dir.display().to_string(),
            })
        }
    }

    /// Makes tables of the sealed memtables. The order of these steps is what the proof in the module's head rests on.
    fn flush(&self, sealed: Sealed) -> Result<()> {
        let _timer = metrics::FLUSH_SECONDS.start_timer();
        self.check_space(sealed.bytes)?;
        self.log.sync(sealed.last, &self.front)?;
        let memory = self.readers.memory();
        for cf in Cf::ALL {
            if let Some(memtable) = &memory.sealed[cf as usize] {
                self.make_tables(cf, memtable)?;
            }
        }
        let mut front = self.front.lock();
        front.log.set_flushed(sealed.last);
        front.memory.sealed = Default::default();
        self.show(&mut front);
        drop(front);
        self.log.sync_marks(&self.front)?;
        log::remove_until(&self.dir.join("log"), sealed.segment)?;
        self.forget_old_tables()
    }

    /// Makes tables of a memtable that takes no more writes, unless that was done. Those before it must be tables already.
    ///
    /// Readers who see the tables are past all of its batches, so only the last state of each key goes there. What was put and deleted again,
    /// as locks are, leaves nothing at all unless tables have the key.
    pub(super) fn make_tables(&self, cf: Cf, memtable: &Arc<Memtable>) -> Result<()> {
        let tree = self.tree(cf);
        let _flushing = tree.get_flush_lock();
        if memtable.is_flushed.load(Ordering::Relaxed) {
            return Ok(());
        }
        let stored = |entry: Entry| match entry.value {
            Some(value) => {
                let value = InternalValue::from_components(&*entry.key, &*value, entry.seqno, ValueType::Value);
                Ok(Some(value))
            }
            None if entry.began_by_put && !tree.contains_key(&entry.key, u64::MAX)? => Ok(None),
            None => Ok(Some(InternalValue::new_tombstone(&*entry.key, entry.seqno))),
        };
        let entries = memtable.walk([Bound::Unbounded; 2], u64::MAX, true);
        let mut entries = entries.map(stored).filter_map(std::result::Result::transpose).peekable();
        let error = |e| tree_error("flush", &self.dir, e);
        if entries.peek().is_some()
            && let Some((tables, _)) = tree.flush_to_tables(entries).map_err(error)?
        {
            tree.register_tables(&tables, None, None, &[], self.readers.oldest())
                .map_err(error)?;
        }
        memtable.is_flushed.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn after_flush(&self) {
        let runs = self.runs();
        self.background.update(|state| {
            state.sealed = None;
            state.memtables_full = false;
            state.disk_full = false;
            state.uncompacted = true;
            state.runs = runs;
        });
        let mut front = self.front.lock();
        if front.bytes >= self.config.memtable_size.0 {
            let _ = self.maybe_seal(&mut front); // told by `fail`
        }
    }

    /// Most runs that a family's first level has.
    fn runs(&self) -> usize {
        self.trees.iter().map(|tree| tree.l0_run_count()).max().unwrap_or(0)
    }

    /// Removes lists of tables, and tables, that no reader can need.
    fn forget_old_tables(&self) -> Result<()> {
        for (cf, tree) in Cf::ALL.iter().zip(&self.trees) {
            let oldest = self.readers.oldest();
            let outcome = tree.get_version_history_lock().maintenance(&self.dir.join(cf.name()), oldest);
            outcome.map_err(|e| tree_error("remove obsolete SSTs", &self.dir, e))?;
        }
        Ok(())
    }

    /// Tells the compacting thread that tables changed.
    pub(super) fn tables_changed(&self) {
        let runs = self.runs();
        self.background.update(|state| {
            state.uncompacted = true;
            state.runs = runs;
        });
    }

    pub(super) fn table_bytes(&self) -> u64 {
        TABLE_BYTES_MAX.min(self.config.memtable_size.0 / 2)
    }

    fn strategy(&self) -> Arc<Leveled> {
        Arc::new(Leveled::default().with_table_target_size(self.table_bytes()))
    }

    fn run_compactions(&self) {
        let strategy = self.strategy();
        while self
            .background
            .next(|state| std::mem::take(&mut state.uncompacted).then_some(()))
            .is_some()
        {
            match self.compact(&strategy) {
                Ok(()) => {
                    // A flush may have told of runs that are merged by now, and nobody would correct it.
                    let runs = self.runs();
                    self.background.update(|state| {
                        state.compaction_stuck = false;
                        state.runs = runs;
                    });
                }
                Err(Error::DiskFull { dir }) => {
                    tracing::warn!(%dir, "disk is full: compaction is paused");
                    self.background.update(|state| {
                        state.uncompacted = true;
                        state.compaction_stuck = true;
                    });
                    self.background.pause();
                }
                Err(error) => {
                    self.fail(error);
                    return;
                }
            }
        }
    }

    /// About what the next compaction of a family writes at most. A family may be far larger than that, and than what the disk has left.
    fn compaction_bytes(&self, tree: &AnyTree) -> u64 {
        let version = tree.current_version();
        // All of the first level goes at once, with what it lies over.
        let below = version.iter_levels().skip(1).find(|level| !level.is_empty());
        let merged = MERGED_TABLES * self.table_bytes();
        let first = version.l0().size() + below.map_or(0, |level| level.size().min(merged));
        first.max(merged).min(tree.disk_space()).min(COMPACTION_BYTES_MAX)
    }

    /// Compacts until no family needs it or the engine stops. One that the disk has no room for holds up no other.
    fn compact(&self, strategy: &Arc<Leveled>) -> Result<()> {
        let mut outcome = Ok(());
        for cf in Cf::ALL {
            match self.compact_family(cf, strategy) {
                Err(full @ Error::DiskFull { .. }) => outcome = Err(full),
                compacted => compacted?,
            }
        }
        outcome
    }

    fn compact_family(&self, cf: Cf, strategy: &Arc<Leveled>) -> Result<()> {
        let tree = self.tree(cf);
        while !self.background.state.lock().stop {
            self.check_space(self.compaction_bytes(tree))?;
            let before = tree.current_version().id();
            let oldest = self.readers.oldest();
            tree.compact(strategy.clone(), oldest)
                .map_err(|e| tree_error("compact", &self.dir, e))?;
            if tree.current_version().id() == before {
                break;
            }
            metrics::COMPACTIONS.with_label_values(&[cf.name()]).inc();
            self.show(&mut self.front.lock());
            self.forget_old_tables()?;
            let runs = self.runs();
            self.background.update(|state| state.runs = runs);
        }
        Ok(())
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
            "a family with more runs would not open"
        );
    }
}
