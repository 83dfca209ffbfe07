//! Limits the background I/O that a device has in flight, so that the Raft log never waits behind much of it.
//!
//! **Problem.** A cloud volume serves its requests in order, whatever their priority. At 125 MB/s, an SST of 32 MiB that is handed
//! to the kernel at once delays each following write by 270 ms, and a sync of the log consists of up to three writes in a row.
//!
//! **Rule.** Background work reads and writes in *steps*. Before a thread starts one, it waits for the oldest steps of all threads,
//! until fewer than the [`Depth`] are in flight. It then prepares its next step while the device works. Threads take turns in the
//! order of their arrival, but an [urgent](urgently) one waits for only one that is not. The logs never come here.
//!
//! **Why it cannot deadlock.** A step completes without the thread that started it, and the thread whose turn it is waits only for
//! the device. Each device has its own queue, so a hung backup target does not stop flushes.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use base::MonoTime;
use base::metrics::float_counter;
use parking_lot::{FairMutex, FairMutexGuard, Mutex};
use prometheus::Counter;

use super::depth::{Depth, Sample};

/// The most that cloud volumes count as one operation.
pub const STEP_BYTES: u64 = 256 << 10;
/// A shorter wait has found its step complete.
const WAIT_MIN: Duration = Duration::from_micros(50);
/// After this time a thread proceeds without its turn, so that one request that hangs does not stop all background work.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);

static WAIT_SECONDS: LazyLock<Counter> = LazyLock::new(|| {
    float_counter(
        "ferrite_engine_background_io_wait_seconds_total",
        "Time that background threads have waited to keep the disk's queue short",
    )
});

thread_local!(static IS_URGENT: Cell<bool> = const { Cell::new(false) });

/// The reader or writer of a file. Its steps count as complete once it is dropped.
pub trait Transfer: Send + Sync {
    /// Hands `range` to the device.
    fn start(&self, range: &Range<u64>);

    /// Blocks until `range` is complete or has failed. Any thread may call it, even before `start`.
    fn wait(&self, range: &Range<u64>);
}

#[derive(Default)]
pub struct Queue {
    /// Threads that are not urgent lock this before `turn`.
    ordinary: FairMutex<()>,
    turn: FairMutex<State>,
}

#[derive(Default)]
struct State {
    in_flight: VecDeque<Step>,
    depth: Depth,
}

struct Step {
    transfer: Weak<dyn Transfer>,
    range: Range<u64>,
    started: MonoTime,
    was_alone: bool,
}

/// Runs `work`, whose background I/O on this thread goes first because clients may soon wait for it.
pub fn urgently<T>(work: impl FnOnce() -> T) -> T {
    let before = IS_URGENT.replace(true);
    let result = work();
    IS_URGENT.set(before);
    result
}

impl Queue {
    /// Returns the queue of the file system that holds `file`.
    pub fn of(file: &File) -> Arc<Queue> {
        static QUEUES: Mutex<BTreeMap<u64, Arc<Queue>>> = Mutex::new(BTreeMap::new());
        let Ok(metadata) = file.metadata() else {
            return Arc::default();
        };
        QUEUES.lock().entry(metadata.dev()).or_default().clone()
    }

    /// Waits until the device has room for another step, and starts it.
    pub fn submit(&self, transfer: &Arc<impl Transfer + 'static>, range: Range<u64>) {
        let arrived = MonoTime::now();
        let ordinary = self.wait_for_ordinary_steps();
        if let Some(mut state) = self.turn.try_lock_for(TURN_TIMEOUT) {
            state.wait_for_room();
            let step = Step {
                transfer: Arc::downgrade(transfer) as _,
                range: range.clone(),
                started: MonoTime::now(),
                was_alone: state.in_flight.is_empty(),
            };
            state.in_flight.push_back(step);
        }
        drop(ordinary);
        WAIT_SECONDS.inc_by(MonoTime::now().since(arrived).as_secs_f64());
        // Outside the turn, because its CPU time would limit a fast device.
        transfer.start(&range);
    }

    /// An urgent step passes them.
    fn wait_for_ordinary_steps(&self) -> Option<FairMutexGuard<'_, ()>> {
        if IS_URGENT.get() {
            None
        } else {
            self.ordinary.try_lock_for(TURN_TIMEOUT)
        }
    }
}

impl State {
    fn wait_for_room(&mut self) {
        while self.in_flight.len() >= self.depth.steps() {
            let step = self.in_flight.pop_front().expect("the depth is at least 1");
            let Some(transfer) = step.transfer.upgrade() else { continue };
            let before = MonoTime::now();
            transfer.wait(&step.range);
            let now = MonoTime::now();
            let sample = Sample {
                started: step.started,
                was_alone: step.was_alone,
                was_awaited: now.since(before) >= WAIT_MIN,
            };
            self.depth.on_complete(now, &sample);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Calls(Mutex<Vec<(&'static str, u64)>>);

    impl Transfer for Calls {
        fn start(&self, range: &Range<u64>) {
            self.0.lock().push(("start", range.start));
        }

        fn wait(&self, range: &Range<u64>) {
            self.0.lock().push(("wait", range.start));
        }
    }

    #[test]
    fn a_step_waits_for_the_previous_one_of_any_file_but_not_for_itself() {
        let (queue, [first, second]) = (Queue::default(), <[Arc<Calls>; 2]>::default());
        queue.submit(&first, 0..1);
        queue.submit(&second, 1..2);
        queue.submit(&second, 2..3);
        assert_eq!(*first.0.lock(), [("start", 0), ("wait", 0)]);
        assert_eq!(*second.0.lock(), [("start", 1), ("wait", 1), ("start", 2)]);
        assert_eq!(Arc::strong_count(&second), 1, "the queue keeps no file open");
    }

    #[test]
    fn an_urgent_step_passes_the_ordinary_ones() {
        let queue = Queue::default();
        assert!(urgently(|| queue.wait_for_ordinary_steps().is_none()));
        assert!(queue.wait_for_ordinary_steps().is_some());
    }

    #[test]
    fn a_step_starts_although_another_thread_hangs_in_its_turn() {
        let (queue, calls) = (Queue::default(), Arc::<Calls>::default());
        let _hung = queue.turn.lock();
        queue.submit(&calls, 0..1);
        assert_eq!(*calls.0.lock(), [("start", 0)]);
    }
}
