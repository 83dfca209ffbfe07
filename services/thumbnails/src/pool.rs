//! The thread pool for image processing, by default with one thread per core.
//!
//! The queue is bounded by its number of jobs. A full queue rejects new jobs, and the client is asked to retry. A job starts when
//! its estimated memory fits alongside the running jobs. Smaller jobs may overtake the head of the queue, but only
//! `OVERTAKES_MAX` times, so a large job cannot starve. Cancelled and timed-out jobs are dropped without being started.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::MonoTime;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::metrics;

/// How many times the head of the queue may be overtaken.
const OVERTAKES_MAX: u32 = 64;
/// How often an idle thread wakes up to drop timed-out jobs from the queue.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A cancellation token with a deadline.
#[derive(Clone, Debug)]
pub struct Cancel {
    flag: Arc<AtomicBool>,
    deadline: MonoTime,
}

impl Cancel {
    /// Creates a token that expires at `deadline`.
    pub fn at(deadline: MonoTime) -> Cancel {
        Cancel {
            flag: Arc::default(),
            deadline,
        }
    }

    /// Cancels the job immediately.
    pub fn cancel(&self) {
        self.flag.store(true, Ordering::Relaxed);
    }

    /// Returns true if the token was cancelled or its deadline has passed.
    pub fn is_cancelled(&self) -> bool {
        self.flag.load(Ordering::Relaxed) || MonoTime::now() >= self.deadline
    }

    /// Returns the deadline.
    pub fn deadline(&self) -> MonoTime {
        self.deadline
    }
}

/// The reason that a job produced no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The queue is full.
    #[error("the job queue is full")]
    Busy,
    /// The job was cancelled or panicked, or the pool shut down.
    #[error("the job was dropped before it started")]
    Dropped,
}

struct Job {
    bytes: u64,
    cancel: Cancel,
    since: MonoTime,
    overtaken: u32,
    work: Box<dyn FnOnce() + Send>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    running_bytes: u64,
    is_shut_down: bool,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    queue_max: usize,
    bytes_max: u64,
}

/// The worker threads and their queue. The threads exit when the pool is dropped.
pub struct Pool {
    shared: Arc<Shared>,
}

impl Pool {
    /// Starts `threads` workers. Up to `queue_max` jobs may wait, and running jobs may use up to `bytes_max` of estimated memory.
    pub fn new(threads: usize, queue_max: usize, bytes_max: u64) -> Pool {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            changed: Condvar::new(),
            queue_max,
            bytes_max,
        });
        for number in 0..threads {
            let shared = shared.clone();
            // The thread exits when the pool is dropped, so it does not need to be joined.
            let _detached = base::thread::spawn(&format!("pixels-{number}"), move || shared.work());
        }
        Pool { shared }
    }

    /// Returns the number of queued jobs.
    pub fn waiting(&self) -> usize {
        self.shared.state.lock().queue.len()
    }

    /// Returns true if a new job would be rejected.
    pub fn is_full(&self) -> bool {
        self.waiting() >= self.shared.queue_max
    }

    /// Returns the memory budget for running jobs.
    pub fn bytes_max(&self) -> u64 {
        self.shared.bytes_max
    }

    /// Runs `work`, which needs about `bytes` of memory. A job that exceeds the whole budget runs alone.
    pub async fn run<T: Send + 'static>(
        &self,
        bytes: u64,
        cancel: Cancel,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let (sender, receiver) = oneshot::channel();
        let job = Job {
            bytes: bytes.min(self.shared.bytes_max),
            cancel,
            since: MonoTime::now(),
            overtaken: 0,
            work: Box::new(move || {
                // The caller may have gone away.
                let _receiver_gone = sender.send(work());
            }),
        };
        {
            let mut state = self.shared.state.lock();
            if state.queue.len() >= self.shared.queue_max {
                return Err(PoolError::Busy);
            }
            state.queue.push_back(job);
            metrics::QUEUE.set(state.queue.len() as i64);
        }
        self.shared.changed.notify_one();
        receiver.await.map_err(|_| PoolError::Dropped)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.is_shut_down = true;
        state.queue.clear();
        drop(state);
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn work(&self) {
        while let Some(job) = self.next() {
            metrics::QUEUE_SECONDS.observe(MonoTime::now().since(job.since).as_secs_f64());
            metrics::RUNNING.inc();
            let bytes = job.bytes;
            // A panic in a codec must fail one request, not kill the thread.
            if std::panic::catch_unwind(std::panic::AssertUnwindSafe(job.work)).is_err() {
                tracing::error!("an image job panicked");
            }
            metrics::RUNNING.dec();
            let mut state = self.state.lock();
            state.running_bytes -= bytes;
            metrics::RUNNING_BYTES.set(state.running_bytes as i64);
            drop(state);
            // The freed memory may fit several small jobs, so wake all workers.
            self.changed.notify_all();
        }
    }

    fn next(&self) -> Option<Job> {
        let mut state = self.state.lock();
        loop {
            if state.is_shut_down {
                return None;
            }
            state.queue.retain(|job| !job.cancel.is_cancelled());
            if let Some(job) = state.take(self.bytes_max) {
                metrics::QUEUE.set(state.queue.len() as i64);
                metrics::RUNNING_BYTES.set(state.running_bytes as i64);
                return Some(job);
            }
            self.changed.wait_for(&mut state, POLL_INTERVAL);
        }
    }
}

impl State {
    /// Removes and returns the first job that fits in the free memory.
    fn take(&mut self, bytes_max: u64) -> Option<Job> {
        let free = bytes_max - self.running_bytes;
        let is_stuck = self.queue.front().is_some_and(|job| job.overtaken >= OVERTAKES_MAX);
        let candidates = if is_stuck { 1 } else { self.queue.len() };
        let at = self.queue.iter().take(candidates).position(|job| job.bytes <= free)?;
        if at > 0
            && let Some(first) = self.queue.front_mut()
        {
            first.overtaken += 1;
        }
        let job = self.queue.remove(at)?;
        self.running_bytes += job.bytes;
        Some(job)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::mpsc;

    use super::*;

    fn generous_deadline() -> Cancel {
        Cancel::at(MonoTime::now() + Duration::from_secs(20))
    }

    #[tokio::test]
    async fn job_returns_its_result() {
        let pool = Pool::new(2, 10, 100);
        assert_eq!(pool.run(10, generous_deadline(), || 6 * 7).await, Ok(42));
    }

    #[tokio::test]
    async fn full_queue_rejects_jobs_and_a_panic_fails_only_its_job() {
        let pool = Arc::new(Pool::new(1, 1, 100));
        let (go, wait) = mpsc::channel::<()>();
        let (started, is_started) = oneshot::channel();
        let first = tokio::spawn({
            let pool = pool.clone();
            async move {
                pool.run(1, generous_deadline(), move || {
                    started.send(()).expect("has a receiver");
                    wait.recv().expect("is signalled");
                })
                .await
            }
        });
        is_started.await.expect("starts");
        let second = tokio::spawn({
            let pool = pool.clone();
            async move { pool.run(1, generous_deadline(), || panic!("injected panic")).await }
        });
        while !pool.is_full() {
            tokio::task::yield_now().await;
        }
        assert_eq!(pool.run(1, generous_deadline(), || ()).await, Err(PoolError::Busy));
        go.send(()).expect("has a receiver");
        assert_eq!(first.await.expect("finishes"), Ok(()));
        assert_eq!(second.await.expect("finishes"), Err(PoolError::Dropped));
        assert_eq!(pool.run(1, generous_deadline(), || 1).await, Ok(1));
    }

    #[tokio::test]
    async fn concurrent_jobs_stay_within_the_memory_budget() {
        let pool = Arc::new(Pool::new(4, 100, 100));
        let (now, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let jobs = (0..40).map(|number| {
            let (pool, now, most) = (pool.clone(), now.clone(), most.clone());
            tokio::spawn(async move {
                let bytes = [30, 60, 500][number % 3];
                pool.run(bytes, generous_deadline(), move || {
                    let bytes = bytes.min(100) as usize;
                    most.fetch_max(now.fetch_add(bytes, Ordering::SeqCst) + bytes, Ordering::SeqCst);
                    std::thread::yield_now();
                    now.fetch_sub(bytes, Ordering::SeqCst);
                })
                .await
            })
        });
        for job in jobs.collect::<Vec<_>>() {
            assert_eq!(job.await.expect("finishes"), Ok(()));
        }
        assert!(most.load(Ordering::SeqCst) <= 100);
    }

    #[tokio::test]
    async fn cancelled_work_never_starts() {
        let pool = Pool::new(1, 10, 100);
        let cancel = generous_deadline();
        cancel.cancel();
        assert_eq!(pool.run(1, cancel, || ()).await, Err(PoolError::Dropped));
        let late = Cancel::at(MonoTime::now());
        assert_eq!(pool.run(1, late, || ()).await, Err(PoolError::Dropped));
    }
}
