//! Records where a request spends its time and what it reads, for execution details and the slow-request log.
//!
//! Request code wraps its waits in [`wait`], which leaves the stage in a thread-local whenever the request suspends. The service
//! polls the request through [`Trace::follow`], which charges the time until the next poll to that stage. A request that never
//! suspends reads no clock, and one that is cancelled still shows what it was waiting for.
//!
//! The `record_` functions pass the rest, the request's [`Work`], through a thread-local too.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::MonoTime;
pub use base::stage::{Stage, StageTimes};
use engine::kv::WriteStages;
use txn::mvcc::ReadStats;
use txn::scheduler::CommandDetails;

/// Longer keys are truncated.
const KEY_BYTES_MAX: usize = 128;

static RECORDS_KEYS: AtomicBool = AtomicBool::new(false);

thread_local! {
    static WAITING: Cell<Option<Stage>> = const { Cell::new(None) };
    static SCHEDULER_TIMES: Cell<Option<StageTimes>> = const { Cell::new(None) };
    static WORK: RefCell<Option<Work>> = const { RefCell::new(None) };
    static KEY: Cell<Option<Box<[u8]>>> = const { Cell::new(None) };
}

/// What was done for a request, apart from waiting.
#[derive(Clone, Copy, Debug, Default)]
pub struct Work {
    pub read: ReadStats,
    /// The parts of [`Stage::Replicate`].
    pub write: WriteStages,
    /// The time of its commands' jobs, if it ran a command.
    pub jobs: Option<Duration>,
    /// The part of [`Stage::ReadPool`] in which the request ran.
    pub pool_running: Duration,
    /// The part of [`Stage::ReadPool`] between its time slices.
    pub pool_suspended: Duration,
}

impl Work {
    fn add(&mut self, other: &Work) {
        self.read += other.read;
        self.write += other.write;
        self.jobs = other.jobs.map(|jobs| jobs + self.jobs.unwrap_or_default()).or(self.jobs);
        self.pool_running += other.pool_running;
        self.pool_suspended += other.pool_suspended;
    }
}

/// Where the time of a task in the read pool went.
#[derive(Clone, Copy, Debug, Default)]
pub struct PoolTimes {
    /// Before the first step.
    pub queued: Duration,
    pub running: Duration,
    /// Between slices.
    pub suspended: Duration,
}

/// What is known about one request.
#[derive(Default)]
pub struct Trace {
    times: StageTimes,
    waiting: Option<(Stage, MonoTime)>,
    pub work: Work,
    /// The request's first key, if [`record_keys`] is on.
    pub key: Option<Box<[u8]>>,
}

impl Trace {
    /// Returns the trace of requests that complete without a wait. `key` is their first key.
    pub fn without_waits(key: &[u8], read: ReadStats) -> Trace {
        Trace {
            work: Work { read, ..Work::default() },
            key: RECORDS_KEYS.load(Ordering::Relaxed).then(|| truncated(key)),
            ..Trace::default()
        }
    }

    /// Runs `request` and records its waits.
    pub fn follow<F: Future + Unpin>(&mut self, mut request: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            self.resume();
            let poll = Pin::new(&mut request).poll(cx);
            self.collect(poll.is_pending());
            poll
        })
    }

    /// The times so far, including the current wait.
    pub fn times(&self, now: MonoTime) -> StageTimes {
        let mut times = self.times;
        if let Some((stage, since)) = self.waiting {
            times.add(stage, now.since(since));
        }
        times
    }

    #[inline]
    fn resume(&mut self) {
        if let Some((stage, since)) = self.waiting.take() {
            self.times.add(stage, MonoTime::now().since(since));
        }
        // Background tasks run the same code without a trace.
        WAITING.set(None);
        SCHEDULER_TIMES.set(None);
        WORK.with_borrow_mut(|work| *work = None);
        if RECORDS_KEYS.load(Ordering::Relaxed) {
            KEY.set(self.key.take());
        }
    }

    #[inline]
    fn collect(&mut self, is_pending: bool) {
        if is_pending {
            self.waiting = WAITING.get().map(|stage| (stage, MonoTime::now()));
        }
        if let Some(parts) = SCHEDULER_TIMES.get() {
            self.times.refine(Stage::Scheduler, parts);
        }
        WORK.with_borrow(|work| work.iter().for_each(|work| self.work.add(work)));
        if RECORDS_KEYS.load(Ordering::Relaxed) {
            self.key = KEY.take();
        }
    }
}

/// Awaits `work`, and charges the time for which it suspends the request to `stage`.
pub fn wait<F: Future + Unpin>(stage: Stage, mut work: F) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        let poll = Pin::new(&mut work).poll(cx);
        if poll.is_pending() {
            WAITING.set(Some(stage));
        }
        poll
    })
}

/// Sets whether the traces of this process record keys.
pub fn record_keys(is_on: bool) {
    RECORDS_KEYS.store(is_on, Ordering::Relaxed);
}

/// Notes a key of the current request. The first one is kept.
#[inline]
pub(crate) fn record_key(key: &[u8]) {
    if RECORDS_KEYS.load(Ordering::Relaxed) {
        KEY.set(KEY.take().or_else(|| Some(truncated(key))));
    }
}

/// Notes what a command of the current request did in the transaction scheduler.
pub(crate) fn record_command(details: CommandDetails) {
    let mut times = SCHEDULER_TIMES.get().unwrap_or_default();
    times.refine(Stage::Scheduler, details.waits);
    SCHEDULER_TIMES.set(Some(times));
    record(|work| {
        work.read += details.read;
        work.write += details.write;
        *work.jobs.get_or_insert_default() += details.process;
    });
}

/// Notes what the current request has read.
pub fn record_read(read: ReadStats) {
    record(|work| work.read += read);
}

/// Notes the stages of a write of the current request.
pub(crate) fn record_write(write: WriteStages) {
    record(|work| work.write += write);
}

/// Notes the time that the current request spent on another thread.
pub fn record_pool(times: PoolTimes) {
    record(|work| {
        work.pool_running += times.running;
        work.pool_suspended += times.suspended;
    });
}

fn truncated(key: &[u8]) -> Box<[u8]> {
    key[..key.len().min(KEY_BYTES_MAX)].into()
}

fn record(change: impl FnOnce(&mut Work)) {
    WORK.with_borrow_mut(|work| change(work.get_or_insert_default()));
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    fn stages_after_one_poll(request: impl Future<Output = ()>) -> Vec<&'static str> {
        let mut trace = Trace::default();
        trace.follow(pin!(request)).now_or_never();
        let times = trace.times(MonoTime::now() + Duration::from_secs(1));
        times.named().map(|(name, _)| name).collect()
    }

    #[test]
    fn cancelled_request_shows_only_the_stage_that_suspended_it() {
        let request = async {
            wait(Stage::Latch, ready(())).await;
            wait(Stage::Replicate, pending()).await
        };
        assert_eq!(stages_after_one_poll(request), ["replicate"]);
        assert!(
            stages_after_one_poll(pending()).is_empty(),
            "the next request inherits nothing"
        );
    }
}
