//! [`Crew`] decides when new work must wake a Raft thread, and how many threads may step peers or apply entries at once.
//!
//! A thread is *running* unless it waits on the [`Poller`] or does something that can block. New work wakes a thread only if none
//! is running, or if there is more than the running ones should take. That depends on how long recent steps took. For example, 8
//! peers with one small write each wait for the running thread, but 8 with a hundred writes each can get 8 threads. A light load
//! thus stays on one thread and shares its system calls, however many threads the store has.
//!
//! # Why no wake-up is lost
//!
//! A producer first queues its work, and then reads the number of running threads. A thread first stops counting as running, and
//! then looks at the queues. The queues have locks, so at least one of the two sees the other.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use super::poller::Poller;

/// The waiting work per running thread above which another thread is woken. Less than this costs less than the wake-up.
const WORK_PER_THREAD: Duration = Duration::from_micros(80);
/// A step counts as at least this long, because it also causes messages, log writes and entries to apply.
const STEP_MIN: Duration = Duration::from_micros(10);
/// The mean duration of a step follows about this many batches.
const MEAN_BATCHES: usize = 8;

pub(super) struct Crew {
    pub poller: Arc<Poller>,
    pub steps: Tokens,
    pub applies: Tokens,
    running: AtomicUsize,
    /// A moving average of the duration of a step.
    step_ns: AtomicUsize,
    /// The bell was rung, and no thread has reacted yet.
    has_rung: AtomicBool,
}

/// Limits how many threads do one kind of work. A thread that gets no token does not wait for one.
pub(super) struct Tokens {
    total: usize,
    free: AtomicUsize,
}

#[must_use]
pub(super) struct Token<'a>(&'a Tokens);

impl Crew {
    /// At most `steppers` threads step peers at once.
    pub fn new(poller: Arc<Poller>, steppers: usize) -> Crew {
        Crew {
            poller,
            steps: Tokens::new(steppers),
            applies: Tokens::new(steppers.div_ceil(2)),
            running: AtomicUsize::new(0),
            step_ns: AtomicUsize::new(STEP_MIN.as_nanos() as usize),
            has_rung: AtomicBool::new(false),
        }
    }

    /// Returns the number of threads: one for each token, and one for each of the log's two stages. However many of them block on
    /// the engine and on the log, the others can use all tokens for steps.
    pub fn threads(&self) -> usize {
        self.steps.total + self.applies.total + 2
    }

    /// Counts the calling thread as running. Each thread calls it once, when it starts.
    pub fn join(&self) {
        self.running.fetch_add(1, SeqCst);
    }

    /// Runs `work` while the calling thread does not count as running. `work` must look at the queues before it blocks.
    pub fn away<T>(&self, work: impl FnOnce() -> T) -> T {
        self.running.fetch_sub(1, SeqCst);
        let done = work();
        self.running.fetch_add(1, SeqCst);
        done
    }

    /// Wakes a thread if necessary. Call it after queuing work, with the length of the queue.
    pub fn on_work(&self, waiting: usize) {
        let running = self.running.load(SeqCst);
        let work_ns = waiting * self.step_ns.load(Relaxed);
        let needs_thread = running < self.steps.total && work_ns > running * WORK_PER_THREAD.as_nanos() as usize;
        if needs_thread && !self.has_rung.swap(true, SeqCst) {
            self.poller.ring();
        }
    }

    /// The thread that gets the bell's event calls this before it looks at the queues. Work that arrived while it woke has rung no
    /// bell, so it wakes the next thread if `waiting` returns enough peers.
    pub fn on_bell(&self, waiting: impl FnOnce() -> usize) {
        self.has_rung.swap(false, SeqCst);
        self.on_work(waiting());
    }

    /// Records the mean duration of the steps of one batch. Of concurrent calls, one may be lost.
    pub fn on_steps(&self, mean: Duration) {
        // The upper limit keeps a thread that was preempted from distorting the average.
        let (step_ns, before) = (
            mean.clamp(STEP_MIN, WORK_PER_THREAD).as_nanos() as usize,
            self.step_ns.load(Relaxed),
        );
        self.step_ns
            .store((before * (MEAN_BATCHES - 1) + step_ns) / MEAN_BATCHES, Relaxed);
    }
}

impl Tokens {
    fn new(total: usize) -> Tokens {
        let free = AtomicUsize::new(total);
        Tokens { total, free }
    }

    pub fn take(&self) -> Option<Token<'_>> {
        self.free.try_update(SeqCst, SeqCst, |free| free.checked_sub(1)).ok()?;
        Some(Token(self))
    }

    pub fn has_free(&self) -> bool {
        self.free.load(SeqCst) > 0
    }
}

impl Drop for Token<'_> {
    fn drop(&mut self) {
        self.0.free.fetch_add(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::poller::Events;

    fn is_ringing(crew: &Crew) -> bool {
        let mut events = Events::default();
        crew.poller.wait(&mut events, false);
        events.has_bell()
    }

    #[test]
    fn work_wakes_a_thread_only_if_the_running_ones_do_not_suffice() {
        let crew = Crew::new(Poller::new().expect("descriptors"), 2);
        let wakes = |waiting| {
            crew.on_work(waiting);
            is_ringing(&crew)
        };
        assert!(!wakes(0) && wakes(1));
        assert!(!wakes(1), "a thread is about to react");
        crew.on_bell(|| 0);
        crew.join();
        assert!(!wakes(8) && wakes(9));
        crew.on_bell(|| 0);
        assert!(crew.away(|| wakes(1)));
        crew.on_bell(|| 0);
        crew.join();
        assert!(!wakes(1000), "a third thread could not step");
    }

    #[test]
    fn the_running_threads_grow_with_the_number_and_the_cost_of_the_steps() {
        let threads = |waiting, step_us| {
            let crew = Crew::new(Poller::new().expect("descriptors"), 12);
            (0..100).for_each(|_| crew.on_steps(Duration::from_micros(step_us)));
            crew.on_work(waiting);
            while is_ringing(&crew) {
                crew.join();
                crew.on_bell(|| waiting);
            }
            crew.running.load(SeqCst)
        };
        assert_eq!([1, 8, 32, 1000].map(|waiting| threads(waiting, 2)), [1, 1, 4, 12]);
        assert_eq!([1, 8, 32, 1000].map(|waiting| threads(waiting, 500)), [1, 8, 12, 12]);
    }
}
