//! [`Shell`]: executes the scheduler's effects on [`Kv`], the TSO and the deadlock detector, and runs its timer.
//!
//! The thread that delivers an event steps the scheduler under a mutex, and executes the effects after it has released the mutex.
//! A leader returns a snapshot immediately, so a command runs on one thread from its arrival to its proposal. Short jobs run on
//! the network threads. Long jobs and those that need the disk run on threads that may block.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::MonoTime;
use engine::kv::Kv;
use parking_lot::Mutex;
use tokio::sync::Notify;
use txn::concurrency::ConcurrencyManager;
use txn::scheduler::{Config, Effects, Event, Job, Scheduler, WriteTask};

use super::Timestamps;
use super::deadlock::DetectSender;
use crate::offload;
use crate::runtime::{self, Spawner};

/// The timeout of a TSO request. After that, the commands that need the timestamp fail, and their clients retry.
const TIMESTAMP_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Shell {
    scheduler: Mutex<Scheduler>,
    kv: Arc<dyn Kv>,
    timestamps: Timestamps,
    waits: DetectSender,
    timer: Arc<Timer>,
    spawner: Spawner,
}

/// The events that arose on a thread while it was processing another event.
type Waiting = VecDeque<(Arc<Shell>, Event)>;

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

impl Shell {
    pub fn start(
        kv: Arc<dyn Kv>,
        concurrency: Arc<ConcurrencyManager>,
        timestamps: Timestamps,
        waits: DetectSender,
        config: Config,
    ) -> Arc<Shell> {
        let timer = Arc::<Timer>::default();
        let shell = Arc::new(Shell {
            scheduler: Mutex::new(Scheduler::new(config, concurrency)),
            kv,
            timestamps,
            waits,
            timer: timer.clone(),
            spawner: Spawner::current(),
        });
        runtime::spawn(tick(Arc::downgrade(&shell), timer));
        shell
    }

    /// Processes an event, on any thread. A reentrant call queues its event for later. Otherwise synchronous replies would
    /// recurse as deeply as commands wait for each other.
    pub fn on(self: &Arc<Self>, event: Event) {
        if IS_BUSY.replace(true) {
            return WAITING.with_borrow_mut(|waiting| waiting.push_back((self.clone(), event)));
        }
        let _busy = Busy;
        self.step(event);
        while let Some((shell, event)) = WAITING.with_borrow_mut(VecDeque::pop_front) {
            shell.step(event);
        }
    }

    fn step(self: &Arc<Self>, event: Event) {
        let effects = self.scheduler.lock().step(runtime::now(), event);
        self.apply_effects(effects);
    }

    /// Calls `with_scheduler` with the scheduler locked.
    pub fn with_scheduler<T>(&self, with_scheduler: impl FnOnce(&Scheduler) -> T) -> T {
        with_scheduler(&self.scheduler.lock())
    }

    fn apply_effects(self: &Arc<Self>, effects: Effects) {
        let Effects {
            snapshots,
            jobs,
            writes,
            timestamps,
            detect,
            responses,
            wake_at,
        } = effects;
        for response in responses {
            response.send();
        }
        for (task, ctx) in snapshots {
            let shell = self.clone();
            let reply = move |result| shell.on(Event::Snapshot { task, result });
            self.kv.snapshot(&ctx, runtime::now(), Box::new(reply));
        }
        for job in jobs {
            self.run(job);
        }
        for write in writes {
            self.write(write);
        }
        for task in timestamps {
            let shell = self.clone();
            let request = (self.timestamps)(runtime::now() + TIMESTAMP_TIMEOUT);
            self.spawner.spawn(async move {
                let ts = request.await;
                if ts.is_some() {
                    runtime::reach("max_ts_synchronised");
                }
                shell.on(Event::Timestamp { task, ts });
            });
        }
        for detect in detect {
            self.waits.send(detect);
        }
        if let Some(at) = wake_at {
            self.timer.set(at);
        }
    }

    fn write(self: &Arc<Self>, write: WriteTask) {
        let (shell, task) = (self.clone(), write.task);
        let reply = move |result| shell.on(Event::Written { task, result });
        self.kv.write(&write.ctx, write.changes, write.deadline, Box::new(reply));
    }

    /// Runs a short job inline if this is a network thread. A store thread has other regions to serve, so it spawns the job.
    fn run(self: &Arc<Self>, job: Job) {
        if job.is_long() {
            self.run_blocking(job);
        } else if self.spawner.may_run_inline() {
            self.run_short(job);
        } else {
            let shell = self.clone();
            self.spawner.spawn(async move { shell.run_short(job) });
        }
    }

    fn run_short(self: &Arc<Self>, job: Job) {
        match offload::attempt(|| job.run()) {
            Some(job_result) => self.on(Event::JobDone(job_result)),
            None => self.run_blocking(job),
        }
    }

    /// The scheduler's limit on running commands bounds these jobs.
    fn run_blocking(self: &Arc<Self>, job: Job) {
        let shell = self.clone();
        self.spawner.spawn_blocking(move || shell.on(Event::JobDone(job.run())));
    }
}

/// The time of the scheduler's next tick. An early tick is harmless.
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
        if at.0 < self.at.fetch_min(at.0, Ordering::SeqCst) {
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
            shell.on(Event::Tick);
        } else {
            runtime::timeout_at(MonoTime(at), timer.moved.notified()).await;
        }
    }
}
