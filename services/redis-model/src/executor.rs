//! Runs jobs in batches, each batch as one transaction.
//!
//! **Problem.** A commit takes a round of Raft and a sync. With one transaction per command, a hot key would be limited to one
//! command per commit, and its clients would conflict with each other.
//!
//! **Rule.** A job waits while a running batch has one of its keys. A free thread takes all jobs that can run, reads their heads in
//! one request, runs them one after another in memory, and commits once. The slower a commit is, the larger the next batch becomes.
//! Batches of one process therefore conflict only on keys that a script did not declare.
//!
//! `queue` and `hot_key` decide what runs next, `batch` runs it, and `waiters` holds the blocking commands that found nothing.

mod batch;
mod hot_key;
mod queue;
mod waiters;

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use client::Isolation;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use self::queue::Queue;
use crate::Error;
use crate::commands::Prefetch;
use crate::context::{Abort, Context, Failure, Outcome};
use crate::database::Shared;
use crate::value::Head;

/// The number of batches that can run at once. Most of them wait for the cluster.
const THREADS: usize = 8;
/// Lua and its libraries recurse.
const STACK_BYTES: usize = 8 << 20;
/// The keys of blocked commands are polled for writes by other proxies. The interval grows while nothing happens.
const POLL_INTERVAL: std::ops::RangeInclusive<Duration> = Duration::from_millis(2)..=Duration::from_millis(50);

/// The work of one client, which runs inside a transaction.
pub(crate) trait Work: Send {
    /// Adds the element records that [`Work::run`] is likely to read. The heads of the job's keys are cached.
    fn prefetch(&self, _cx: &Context<'_>, _prefetch: &mut Prefetch) {}

    /// Runs the work and keeps its result. It runs again if the transaction does not commit.
    fn run(&mut self, cx: &mut Context<'_>) -> Result<Progress, Abort>;

    /// Notes that the job waits, and that no run so far has had an effect that its client must learn of.
    fn on_parked(&mut self) {}

    /// Delivers the result of the last run, or the error.
    fn finish(self: Box<Self>, outcome: Result<(), Error>);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Done,
    /// The job should run again when one of its keys changes.
    Blocked,
}

/// How a job uses a key that it declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// The job can write, so its commit checks this key.
    Write,
    /// The key is only read ahead. Batches that share it can run at once.
    Prefetch,
}

pub(crate) struct JobKey {
    pub head: Bytes,
    pub name: Bytes,
    pub access: Access,
}

pub(crate) struct Job {
    pub work: Box<dyn Work>,
    pub keys: Vec<JobKey>,
    /// The size of the arguments, which limits a batch.
    pub bytes: usize,
    /// True if the job can take long, and therefore gets a batch of its own.
    pub is_solitary: bool,
    /// Only a solitary job is serializable.
    isolation: Isolation,
    /// Set when a blocking command must stop waiting.
    pub is_withdrawn: Option<Arc<AtomicBool>>,
    /// The order of arrival.
    pub ticket: u64,
    /// The distinct hashes of [`Job::exclusive_heads`]. The queue tests them many times.
    exclusive: Vec<u64>,
    queued_at: MonoTime,
    has_parked: bool,
}

pub(crate) struct Executor {
    queue: Mutex<Queue>,
    has_work: Condvar,
    has_waiters: Condvar,
    tickets: AtomicU64,
    hasher: RandomState,
}

/// Work that is a function.
struct Call<T, F> {
    function: F,
    result: Option<T>,
    sender: oneshot::Sender<Result<T, Error>>,
}

impl<T: Send, F: FnMut(&mut Context<'_>) -> Outcome<T> + Send> Work for Call<T, F> {
    fn run(&mut self, cx: &mut Context<'_>) -> Result<Progress, Abort> {
        cx.begin_step();
        self.result = Some(cx.in_db(0, &mut self.function).map_err(Failure::into_abort)?);
        Ok(Progress::Done)
    }

    fn finish(self: Box<Self>, outcome: Result<(), Error>) {
        let Call { sender, result, .. } = *self;
        // The receiver is gone if its client is.
        drop(sender.send(outcome.map(|()| result.expect("the work has run"))));
    }
}

impl Job {
    /// Returns the keys that no other running batch may have.
    fn exclusive_heads(&self) -> impl Iterator<Item = &Bytes> {
        self.keys
            .iter()
            .filter(|key| key.access != Access::Prefetch)
            .map(|key| &key.head)
    }
}

impl Executor {
    pub fn new(timeout: Duration) -> Executor {
        Executor {
            queue: Mutex::new(Queue::new(timeout)),
            has_work: Condvar::new(),
            has_waiters: Condvar::new(),
            tickets: AtomicU64::new(0),
            hasher: RandomState::new(),
        }
    }

    /// Starts the threads. They end after [`Executor::close`].
    pub fn start(shared: &Arc<Shared>) -> io::Result<()> {
        for number in 0..THREADS {
            let shared = Arc::clone(shared);
            let thread = std::thread::Builder::new().name(format!("redis-exec-{number}"));
            thread
                .stack_size(STACK_BYTES)
                .spawn(move || shared.executor.run_batches(&shared))?;
        }
        let shared = Arc::clone(shared);
        base::thread::spawn("redis-poll", move || shared.executor.poll_waiters(&shared));
        Ok(())
    }

    /// Stops the threads once the queued jobs have run.
    pub fn close(&self) {
        self.queue.lock().is_closed = true;
        self.has_work.notify_all();
        self.has_waiters.notify_all();
    }

    pub fn job(&self, work: Box<dyn Work>, keys: Vec<JobKey>, bytes: usize) -> Job {
        let mut job = Job {
            is_solitary: keys.len() >= queue::BATCH_KEYS_MAX || bytes >= queue::BATCH_BYTES_MAX,
            isolation: Isolation::Snapshot,
            work,
            keys,
            bytes,
            is_withdrawn: None,
            ticket: self.tickets.fetch_add(1, Ordering::Relaxed),
            exclusive: Vec::new(),
            queued_at: MonoTime::now(),
            has_parked: false,
        };
        job.exclusive = job.exclusive_heads().map(|head| self.hasher.hash_one(head)).collect();
        job.exclusive.sort_unstable();
        job.exclusive.dedup();
        job
    }

    /// Queues a job. The number of connections bounds the queue, because each has one job at a time.
    pub fn submit(&self, job: Job) {
        if self.queue.lock().push(job) {
            self.has_work.notify_one();
        }
    }

    /// Queues a function, which starts in database 0. Any failure of it fails the job. One that declares no key is solitary.
    pub fn call<T: Send + 'static>(
        &self,
        keys: Vec<JobKey>,
        function: impl FnMut(&mut Context<'_>) -> Outcome<T> + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> + Send + 'static {
        let (sender, receiver) = oneshot::channel();
        let call = Call {
            function,
            result: None,
            sender,
        };
        let mut job = self.job(Box::new(call), keys, 0);
        job.is_solitary |= job.keys.is_empty();
        self.submit(job);
        async { receiver.await.unwrap_or(Err(Error::Undetermined)) }
    }

    /// Finishes a parked job with the result of its last run. The caller has set its `is_withdrawn`, so it cannot park later.
    pub fn withdraw(&self, ticket: u64) {
        let job = self.queue.lock().waiters.remove(ticket);
        if let Some(job) = job {
            job.work.finish(Ok(()));
        }
    }

    /// Returns the number of parked jobs.
    pub fn blocked(&self) -> usize {
        self.queue.lock().waiters.len()
    }

    fn run_batches(&self, shared: &Shared) {
        let mut queue = self.queue.lock();
        loop {
            let now = MonoTime::now();
            if let Some(delay) = queue.delay(now) {
                if std::mem::replace(&mut queue.has_timer, true) {
                    self.has_work.wait(&mut queue);
                } else {
                    self.has_work.wait_for(&mut queue, delay);
                    queue.has_timer = false;
                }
                continue;
            }
            let Some(mut batch) = queue.take(now) else {
                if queue.is_closed {
                    return;
                }
                self.has_work.wait(&mut queue);
                continue;
            };
            if batch.left_runnable {
                self.has_work.notify_one();
            }
            let jobs = std::mem::take(&mut batch.jobs);
            let report = parking_lot::MutexGuard::unlocked(&mut queue, || {
                for job in batch.overdue.drain(..) {
                    job.work.finish(Err(batch.overdue_error.clone()));
                }
                batch::run(shared, jobs, batch.is_contended)
            });
            if !report.blocked.is_empty()
                && std::mem::replace(&mut queue.poll_interval, *POLL_INTERVAL.start()) > *POLL_INTERVAL.start()
            {
                self.has_waiters.notify_one();
            }
            queue.release(batch, report, MonoTime::now());
        }
    }

    /// Wakes the jobs whose keys other proxies have written.
    fn poll_waiters(&self, shared: &Shared) {
        let mut queue = self.queue.lock();
        while !queue.is_closed {
            if queue.waiters.len() == 0 {
                queue.poll_interval = *POLL_INTERVAL.end();
                self.has_waiters.wait(&mut queue);
                continue;
            }
            let interval = queue.poll_interval;
            if !self.has_waiters.wait_for(&mut queue, interval).timed_out() {
                continue;
            }
            queue.poll_interval = (queue.poll_interval * 5 / 4).min(*POLL_INTERVAL.end());
            let heads = queue.waiters.heads();
            let stamps = parking_lot::MutexGuard::unlocked(&mut queue, || {
                let mut stamps: std::collections::BTreeMap<_, _> = heads.iter().map(|head| (head.clone(), None)).collect();
                let found = shared.storage.latest(heads).ok()?.into_iter();
                stamps.extend(found.map(|(head, record)| (head, Head::decode(record).map(|head| head.value.stamp))));
                Some(stamps)
            });
            if stamps.is_some_and(|stamps| queue.wake(&stamps, MonoTime::now())) {
                self.has_work.notify_one();
            }
        }
    }
}
