//! [`Shell`]: drives the scheduler over [`Kv`], the TSO and the detector of deadlocks, and keeps its time.
//!
//! The scheduler is stepped under a mutex, by whichever thread brings the event; what it wants done is done outside. A region that is
//! led here answers for a snapshot at once, so a command runs from its arrival to its proposal on one thread. Short jobs run on the
//! threads of the network, and long ones or those that need the disk on threads that may block.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::MonoTime;
use engine::kv::Kv;
use parking_lot::Mutex;
use tokio::sync::Notify;
use txn::concurrency::Concurrency;
use txn::scheduler::{Config, Effects, Event, Job, Scheduler, WriteTask};

use super::Timestamps;
use super::deadlock::Waits;
use crate::offload;
use crate::runtime::{self, Spawner};

/// How long the TSO may take. Commands that need it fail after that, and clients come again.
const TIMESTAMP_WAIT: Duration = Duration::from_secs(5);

pub struct Shell {
    scheduler: Mutex<Scheduler>,
    kv: Arc<dyn Kv>,
    timestamps: Timestamps,
    waits: Waits,
    alarm: Arc<Alarm>,
    spawner: Spawner,
}

/// Events that a thread brought while it was at others.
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
        concurrency: Arc<Concurrency>,
        timestamps: Timestamps,
        waits: Waits,
        config: Config,
    ) -> Arc<Shell> {
        let alarm = Arc::<Alarm>::default();
        let shell = Arc::new(Shell {
            scheduler: Mutex::new(Scheduler::new(config, concurrency)),
            kv,
            timestamps,
            waits,
            alarm: alarm.clone(),
            spawner: Spawner::current(),
        });
        runtime::spawn(tick(Arc::downgrade(&shell), alarm));
        shell
    }

    /// Takes an event, on any thread. Events that come while this thread is at it already are taken after: answers that are given at
    /// once would nest as deep as commands wait for each other.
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
        self.carry_out(effects);
    }

    /// A look at the scheduler as it is now.
    pub fn look<T>(&self, look: impl FnOnce(&Scheduler) -> T) -> T {
        look(&self.scheduler.lock())
    }

    fn carry_out(self: &Arc<Self>, effects: Effects) {
        let Effects {
            snapshots,
            jobs,
            writes,
            timestamps,
            detect,
            answers,
            wake_at,
        } = effects;
        for answer in answers {
            answer.give();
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
            let asked = (self.timestamps)(runtime::now() + TIMESTAMP_WAIT);
            self.spawner.spawn(async move {
                let ts = asked.await;
                if ts.is_some() {
                    runtime::reach("max_ts_synchronised");
                }
                shell.on(Event::Timestamp { task, ts });
            });
        }
        for detect in detect {
            self.waits.tell(detect);
        }
        if let Some(at) = wake_at {
            self.alarm.set(at);
        }
    }

    fn write(self: &Arc<Self>, write: WriteTask) {
        let (shell, task) = (self.clone(), write.task);
        let reply = move |result| shell.on(Event::Written { task, result });
        self.kv.write(&write.ctx, write.changes, write.deadline, Box::new(reply));
    }

    /// Here, if it is short and this is a thread of the network, whose the caller's time is; a thread of the store has others to serve.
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
            Some(ran) => self.on(Event::Ran(ran)),
            None => self.run_blocking(job),
        }
    }

    /// The scheduler's limit on running commands bounds these jobs.
    fn run_blocking(self: &Arc<Self>, job: Job) {
        let shell = self.clone();
        self.spawner.spawn_blocking(move || shell.on(Event::Ran(job.run())));
    }
}

/// When the scheduler wants to know that time has passed. An alarm that rings early does no harm.
struct Alarm {
    at: AtomicU64,
    moved: Notify,
}

impl Default for Alarm {
    fn default() -> Alarm {
        Alarm {
            at: AtomicU64::new(u64::MAX),
            moved: Notify::new(),
        }
    }
}

impl Alarm {
    fn set(&self, at: MonoTime) {
        if at.0 < self.at.fetch_min(at.0, Ordering::SeqCst) {
            self.moved.notify_one();
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.alarm.set(MonoTime(0));
    }
}

/// Rings until the shell is gone.
async fn tick(shell: Weak<Shell>, alarm: Arc<Alarm>) {
    loop {
        let at = alarm.at.load(Ordering::SeqCst);
        let wait = MonoTime(at).since(runtime::now());
        if at == u64::MAX {
            alarm.moved.notified().await;
        } else if wait.is_zero() {
            alarm.at.store(u64::MAX, Ordering::SeqCst);
            let Some(shell) = shell.upgrade() else { return };
            shell.on(Event::Tick);
        } else {
            runtime::timeout_at(MonoTime(at), alarm.moved.notified()).await;
        }
    }
}
