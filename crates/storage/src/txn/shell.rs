//! [`Shell`]: executes the schedulers' effects on [`Kv`], the TSO and the deadlock detector, and runs their timer.
//!
//! Each scheduler stripe has a mutex. The thread that delivers an event steps one stripe under its mutex, and executes the
//! effects after it has released it. So no thread holds two stripes.
//!
//! A leader returns a snapshot immediately, so a command runs on one thread from its arrival to its proposal. Short jobs run on
//! the network threads, also after the disk has returned their blocks. Long jobs run on threads that may block.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base::runtime::{self, Spawner};
use base::{MonoTime, RegionId, Ts};
use engine::Cf;
use engine::kv::{Kv, Modify, WriteTimes};
use engine::nowait;
use parking_lot::Mutex;
use tokio::sync::Notify;
use txn::concurrency::ConcurrencyManager;
use txn::scheduler::{CommitTimestampRequest, Config, Effects, Event, Job, JobResult, Scheduler, WriteTask, stripe_of};

use super::Timestamps;
use super::contention::Contention;
use super::deadlock::DetectSender;
use super::lease_queues::LeaseQueues;
use super::timestamps::{TimestampQueue, TimestampRanges};
use crate::disk_reads::DiskReader;
use crate::offload;
use crate::stamps::{Stamp, Stamper};

/// The timeout of a TSO request. After that, the commands that need the timestamp fail, and their clients retry.
const TIMESTAMP_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Shell {
    pub contention: Contention,
    pub lease_queues: Arc<LeaseQueues>,
    pub timestamp_queue: Arc<TimestampQueue>,
    pub stamper: OnceLock<Arc<Stamper>>,
    /// Notified when an import has ended.
    pub imported: Notify,
    /// The range deletions that may have a timestamp, but are not applied yet.
    range_deletions: AtomicU64,
    stripes: Vec<Stripe>,
    kv: Arc<dyn Kv>,
    timestamps: Timestamps,
    waits: DetectSender,
    timer: Arc<Timer>,
    spawner: Spawner,
    disk: DiskReader,
}

/// The alignment keeps stripes from sharing a cache line.
#[repr(align(128))]
struct Stripe {
    scheduler: Mutex<Scheduler>,
    /// When its next tick is due. Written under the mutex.
    wake_at: AtomicU64,
}

/// The events that arose on a thread while it was processing another event, each with its stripe.
type Waiting = VecDeque<(Arc<Shell>, usize, Event)>;

thread_local! {
    static IS_BUSY: Cell<bool> = const { Cell::new(false) };
    static WAITING: RefCell<Waiting> = const { RefCell::new(VecDeque::new()) };
}

/// Resets the thread's state, also after a panic: the simulator runs its next seed on the same thread.
struct Busy;

impl Drop for Busy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            drop(WAITING.take());
        }
        IS_BUSY.set(false);
    }
}

/// Counts in `Shell::range_deletions` until it is dropped.
struct RangeDeletion(Arc<Shell>);

impl RangeDeletion {
    fn begin(shell: &Arc<Shell>) -> RangeDeletion {
        shell.range_deletions.fetch_add(1, Ordering::SeqCst);
        RangeDeletion(shell.clone())
    }
}

impl Drop for RangeDeletion {
    fn drop(&mut self) {
        self.0.range_deletions.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Shell {
    pub fn start(
        kv: Arc<dyn Kv>,
        concurrency: Arc<ConcurrencyManager>,
        timestamps: Timestamps,
        timestamp_ranges: TimestampRanges,
        waits: DetectSender,
        config: Config,
        disk: DiskReader,
    ) -> Arc<Shell> {
        let timer = Arc::<Timer>::default();
        let stripe = |scheduler| Stripe {
            scheduler: Mutex::new(scheduler),
            wake_at: AtomicU64::new(u64::MAX),
        };
        let shell = Arc::new(Shell {
            stripes: Scheduler::stripes(&config, &concurrency).into_iter().map(stripe).collect(),
            contention: Contention::new(config, concurrency),
            lease_queues: LeaseQueues::new(kv.clone()),
            stamper: OnceLock::new(),
            imported: Notify::new(),
            range_deletions: AtomicU64::new(0),
            kv,
            timestamps,
            timestamp_queue: TimestampQueue::new(timestamp_ranges),
            waits,
            timer: timer.clone(),
            spawner: Spawner::current(),
            disk,
        });
        runtime::spawn(tick(Arc::downgrade(&shell), timer));
        shell
    }

    /// Delivers an event to the stripe of `region`.
    pub fn send(self: &Arc<Self>, region: RegionId, event: Event) {
        self.on(stripe_of(region, self.stripes.len()), event);
    }

    /// Returns false if a snapshot that is taken from now on has every range deletion with an earlier timestamp.
    pub fn is_deleting_range(&self) -> bool {
        self.range_deletions.load(Ordering::SeqCst) > 0
    }

    /// Delivers an event to every stripe.
    pub fn broadcast(self: &Arc<Self>, event: impl Fn() -> Event) {
        (0..self.stripes.len()).for_each(|stripe| self.on(stripe, event()));
    }

    /// Calls `inspect` with the scheduler of `region` locked.
    pub fn inspect<T>(&self, region: RegionId, inspect: impl FnOnce(&Scheduler) -> T) -> T {
        inspect(&self.stripes[stripe_of(region, self.stripes.len())].scheduler.lock())
    }

    /// Calls `inspect` with each scheduler locked in turn.
    pub fn inspect_all<T>(&self, inspect: impl Fn(&Scheduler) -> T) -> impl Iterator<Item = T> {
        self.stripes.iter().map(move |stripe| inspect(&stripe.scheduler.lock()))
    }

    /// Processes an event, on any thread. A reentrant call queues its event for later. Otherwise synchronous replies would
    /// recurse as deeply as commands wait for each other.
    fn on(self: &Arc<Self>, stripe: usize, event: Event) {
        if IS_BUSY.replace(true) {
            return WAITING.with_borrow_mut(|waiting| waiting.push_back((self.clone(), stripe, event)));
        }
        let _busy = Busy;
        self.step(stripe, event);
        while let Some((shell, stripe, event)) = WAITING.with_borrow_mut(VecDeque::pop_front) {
            shell.step(stripe, event);
        }
    }

    fn step(self: &Arc<Self>, stripe: usize, event: Event) {
        let Stripe { scheduler, wake_at } = &self.stripes[stripe];
        let mut scheduler = scheduler.lock();
        let effects = scheduler.step(runtime::now(), event);
        let due = effects.wake_at.map_or(u64::MAX, |at| at.0);
        if wake_at.load(Ordering::Relaxed) != due {
            wake_at.store(due, Ordering::SeqCst);
        }
        drop(scheduler);
        self.apply_effects(stripe, effects);
    }

    /// Ticks the stripes that are due, and sets the timer for the others.
    fn tick_due_stripes(self: &Arc<Self>) {
        let now = runtime::now();
        for (index, stripe) in self.stripes.iter().enumerate() {
            match MonoTime(stripe.wake_at.load(Ordering::SeqCst)) {
                at if at <= now => self.on(index, Event::Tick),
                at => self.timer.set(at),
            }
        }
    }

    fn apply_effects(self: &Arc<Self>, stripe: usize, effects: Effects) {
        let Effects {
            snapshots,
            jobs,
            writes,
            timestamps,
            commit_timestamps,
            detect,
            responses,
            messages,
            committing,
            unlocked,
            wake_at,
        } = effects;
        for response in responses {
            response.send();
        }
        for (task, ctx) in snapshots {
            let shell = self.clone();
            let reply = move |result| shell.on(stripe, Event::Snapshot { task, result });
            self.kv.snapshot(&ctx, runtime::now(), Box::new(reply));
        }
        for mut job in jobs {
            job.skip_breaks_unless(|ts| self.stamper.get().is_some_and(|stamper| stamper.tap.may_prevent_read(ts)));
            self.run(stripe, job);
        }
        for write in writes {
            self.write(stripe, write);
        }
        if let Some(command) = committing {
            self.contention.on_committing(&command);
        }
        if let Some(command) = unlocked {
            self.contention.on_unlocked(&command);
            self.lease_queues.on_unlocked(&command);
        }
        for task in timestamps {
            let shell = self.clone();
            let request = (self.timestamps)(runtime::now() + TIMESTAMP_TIMEOUT);
            self.spawner.spawn(async move {
                let ts = request.await;
                if ts.is_some() {
                    runtime::reach("max_ts_synchronised");
                }
                shell.on(stripe, Event::Timestamp { task, ts });
            });
        }
        for request in commit_timestamps {
            self.request_commit_timestamps(stripe, request);
        }
        for detect in detect {
            self.waits.send(detect);
        }
        for (other, event) in messages {
            self.on(other, event);
        }
        if let Some(at) = wake_at {
            self.timer.set(at);
        }
    }

    fn request_commit_timestamps(self: &Arc<Self>, stripe: usize, request: CommitTimestampRequest) {
        let (shell, CommitTimestampRequest { task, count }) = (self.clone(), request);
        let reply = move |issued: Option<Ts>| shell.on(stripe, Event::CommitTimestamps { task, issued });
        match self.timestamp_queue.try_take(count) {
            Some(first) => reply(Some(first)),
            None => self.timestamp_queue.request(&self.spawner, count, Box::new(reply)),
        }
    }

    fn write(self: &Arc<Self>, stripe: usize, mut write: WriteTask) {
        // GC deletes ranges too, but never of locks.
        let deletes_range = |change: &Modify| matches!(change, Modify::DeleteRange { cf: Cf::Lock, .. });
        let Some(stamper) = self.stamper.get().filter(|_| write.changes.iter().any(deletes_range)) else {
            return self.replicate(stripe, write, None);
        };
        let (shell, stamper) = (self.clone(), stamper.clone());
        let deletion = RangeDeletion::begin(self);
        self.spawner.spawn(async move {
            match stamper.stamp(&mut write.ctx, write.deadline).await {
                Ok(stamp) => shell.replicate(stripe, write, Some((stamp, deletion))),
                Err(error) => {
                    let (task, result, stages) = (write.task, Err(error), Default::default());
                    shell.on(stripe, Event::Written { task, result, stages });
                }
            }
        });
    }

    fn replicate(self: &Arc<Self>, stripe: usize, write: WriteTask, stamp: Option<(Stamp, RangeDeletion)>) {
        let (shell, task, submitted) = (self.clone(), write.task, runtime::now());
        let reply = move |result| {
            drop(stamp);
            let stages = WriteTimes::current().stages(submitted);
            shell.on(stripe, Event::Written { task, result, stages });
        };
        self.kv.write(&write.ctx, write.changes, write.deadline, Box::new(reply));
    }

    /// Runs a short job inline if this is a network thread. A store thread has other regions to serve, so it spawns the job.
    fn run(self: &Arc<Self>, stripe: usize, job: Job) {
        if job.is_long() {
            self.run_blocking(stripe, job);
        } else if self.spawner.may_run_inline() {
            self.run_short(stripe, job);
        } else {
            let shell = self.clone();
            self.spawner.spawn(async move { shell.run_short(stripe, job) });
        }
    }

    fn run_short(self: &Arc<Self>, stripe: usize, job: Job) {
        let misses = match offload::attempt(|| run_or_read_ahead(&job)) {
            Ok(job_result) => return self.on(stripe, Event::JobDone(job_result)),
            Err(misses) => misses,
        };
        // The scheduler expects a result for every job, so there is no deadline.
        let (shell, fetch) = (self.clone(), self.disk.fetch(misses, MonoTime(u64::MAX)));
        self.spawner.spawn(async move {
            let job_result = fetch.repeat(|| run_or_read_ahead(&job)).await;
            match job_result {
                Some(job_result) => shell.on(stripe, Event::JobDone(job_result)),
                None => shell.run_blocking(stripe, job),
            }
        });
    }

    /// The scheduler's limit on running commands bounds these jobs.
    fn run_blocking(self: &Arc<Self>, stripe: usize, job: Job) {
        let shell = self.clone();
        self.spawner
            .spawn_blocking(move || shell.on(stripe, Event::JobDone(job.run())));
    }
}

/// An action ends at its first miss, so the blocks of its other keys are named separately.
fn run_or_read_ahead(job: &Job) -> JobResult {
    let job_result = job.run();
    if nowait::has_given_up() {
        job.read_ahead();
    }
    job_result
}

/// The time of the next tick of any stripe. An early tick is harmless.
struct Timer {
    at: AtomicU64,
    moved: Notify,
}

impl Default for Timer {
    fn default() -> Timer {
        Timer {
            at: AtomicU64::new(u64::MAX),
            moved: Notify::new(),
        }
    }
}

impl Timer {
    fn set(&self, at: MonoTime) {
        // A load leaves the cache line shared among cores.
        if at.0 < self.at.load(Ordering::SeqCst) && at.0 < self.at.fetch_min(at.0, Ordering::SeqCst) {
            self.moved.notify_one();
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.timer.set(MonoTime(0));
    }
}

/// Delivers ticks until the shell is dropped.
async fn tick(shell: Weak<Shell>, timer: Arc<Timer>) {
    loop {
        let at = timer.at.load(Ordering::SeqCst);
        let wait = MonoTime(at).since(runtime::now());
        if at == u64::MAX {
            timer.moved.notified().await;
        } else if wait.is_zero() {
            timer.at.store(u64::MAX, Ordering::SeqCst);
            let Some(shell) = shell.upgrade() else { return };
            shell.tick_due_stripes();
        } else {
            runtime::timeout_at(MonoTime(at), timer.moved.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests;
