//! [`Crew`] decides when new work must wake a Raft thread, and how many threads may step peers or apply entries at once.
//!
//! A thread is *running* unless it waits on the [`Poller`] or does something that can block. New work wakes a thread only if none
//! is running, or if there is more than the running ones should take.
//!
//! # Why no wake-up is lost
//!
//! A producer first queues its work, and then reads the number of running threads. A thread first stops counting as running, and
//! then looks at the queues. The queues have locks, so at least one of the two sees the other.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::poller::Poller;

/// The waiting peers per running thread above which another thread is woken. Stepping fewer costs less than the wake-up.
const PEERS_PER_THREAD: usize = 8;

pub(super) struct Crew {
    pub poller: Arc<Poller>,
    pub steps: Tokens,
    pub applies: Tokens,
    running: AtomicUsize,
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
            has_rung: AtomicBool::new(false),
        }
    }

    /// Returns the number of threads: one for each token, and one for the log. However many of them block on the engine and on
    /// the log, the others can use all tokens for steps.
    pub fn threads(&self) -> usize {
        self.steps.total + self.applies.total + 1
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
        let needs_thread = running < self.steps.total && waiting > running * PEERS_PER_THREAD;
        if needs_thread && !self.has_rung.swap(true, SeqCst) {
            self.poller.ring();
        }
    }

    /// The thread that gets the bell's event calls this before it looks at the queues.
    pub fn on_bell(&self) {
        self.has_rung.swap(false, SeqCst);
    }
}

impl Tokens {
    fn new(total: usize) -> Tokens {
        let free = AtomicUsize::new(total);
        Tokens { total, free }
    }

    pub fn take(&self) -> Option<Token<'_>> {
        self.free.fetch_update(SeqCst, SeqCst, |free| free.checked_sub(1)).ok()?;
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

    #[test]
    fn work_wakes_a_thread_only_if_the_running_ones_do_not_suffice() {
        let crew = Crew::new(Poller::new().expect("descriptors"), 2);
        let wakes = |waiting| {
            crew.on_work(waiting);
            let mut events = Events::default();
            crew.poller.wait(&mut events, false);
            events.has_bell()
        };
        assert!(!wakes(0) && wakes(1));
        assert!(!wakes(1), "a thread is about to react");
        crew.on_bell();
        crew.join();
        assert!(!wakes(PEERS_PER_THREAD) && wakes(PEERS_PER_THREAD + 1));
        crew.on_bell();
        assert!(crew.away(|| wakes(1)));
        crew.on_bell();
        crew.join();
        assert!(!wakes(1000), "a third thread could not step");
    }
}
