//! [`ReadPool`]: runs long reads on threads of their own, so that they do not delay the network threads.
//!
//! A task is a function that does a bounded step of work per call. A thread repeats it for one time slice and then takes another
//! task. Threads alternate between new tasks and those that have already had a slice, so a short read does not wait behind every
//! long one. Between steps a task ends if its deadline has passed or its caller has gone.
//!
//! Priorities share the threads' time by their weights ([`base::priority`]).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use base::priority::{PerPriority, Priority, Shares};
use base::{ByteSize, MonoTime, section};
use engine::kv;
use futures::channel::oneshot;
use parking_lot::{Condvar, Mutex};
use prometheus::IntGauge;

pub use crate::trace::PoolTimes as Times;

/// How long a task runs before the next one gets its turn. A step is never interrupted.
const SLICE: Duration = Duration::from_millis(2);
const THREADS_MAX: usize = 256;
/// A task that holds less than this is never rejected for the memory of other tasks.
const SMALL_TASK_BYTES: usize = 256 << 10;

static TASKS: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_read_pool_tasks",
        "Tasks that are running or queued in the read pool.",
    )
});
static MEMORY: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_read_pool_memory_bytes", "Memory held by the tasks of the read pool."));

/// The bounds of the automatic `read-pool.memory` and `read-pool.request-memory`.
const MEMORY_MIN: ByteSize = ByteSize::mib(1);
const MEMORY_MAX: ByteSize = ByteSize::mib(1024);
const REQUEST_MEMORY_MAX: ByteSize = ByteSize::mib(512);

section! { "read-pool",
    /// The threads that run coprocessor requests and long scans.
    pub struct ReadPoolConfig {
        /// Threads, up to 256. 0 means one per core.
        pub threads: usize = 0,
        /// Requests that run or wait at once. More are rejected as busy, and clients retry them. Requests of low priority may
        /// take half of this. At least 1.
        pub tasks_max: usize = 4_096,
        /// Memory of all requests together. A large request that would exceed it is rejected as busy. At least `request-memory`.
        /// `0` chooses a seventh of `server.memory-limit`, up to 1GiB.
        pub memory: ByteSize = ByteSize(0),
        /// Memory of one request, including its response. A request that exceeds it fails. At least 1MiB. `0` chooses
        /// `memory`, up to 512MiB.
        pub request_memory: ByteSize = ByteSize(0),
    }
}

impl ReadPoolConfig {
    /// Returns the configuration with its automatic sizes resolved, for a store that can spare `available`.
    pub fn sized_for(&self, available: ByteSize) -> ReadPoolConfig {
        let or = |set: ByteSize, automatic: ByteSize| if set.0 == 0 { automatic } else { set };
        let memory = or(self.memory, available.clamp(MEMORY_MIN, MEMORY_MAX).max(self.request_memory));
        ReadPoolConfig {
            memory,
            request_memory: or(self.request_memory, memory.min(REQUEST_MEMORY_MAX)),
            ..self.clone()
        }
    }

    /// Returns one line for each invalid value.
    pub fn validate(&self) -> Vec<String> {
        let mut errors = Vec::new();
        if self.threads > THREADS_MAX {
            errors.push(format!("read-pool.threads = {}: expected 0 to {THREADS_MAX}", self.threads));
        }
        if self.tasks_max == 0 {
            errors.push("read-pool.tasks-max = 0: expected at least 1".to_owned());
        }
        let sized = self.sized_for(MEMORY_MAX);
        if sized.memory < MEMORY_MIN {
            errors.push(format!("read-pool.memory = {}: expected at least 1MiB, or 0", self.memory));
        } else if !(MEMORY_MIN..=sized.memory).contains(&sized.request_memory) {
            errors.push(format!(
                "read-pool.request-memory = {}: expected 1MiB to read-pool.memory ({}), or 0",
                self.request_memory, sized.memory
            ));
        }
        errors
    }
}

/// What one step of a task has achieved.
pub enum Step<T> {
    /// The task needs another step, and holds this many bytes until then.
    Pending {
        memory_bytes: usize,
    },
    Done(T),
}

/// Lets a long step notice that its result is no longer needed.
#[derive(Clone)]
pub struct Interrupt {
    deadline: MonoTime,
    is_cancelled: Arc<AtomicBool>,
}

impl Interrupt {
    pub fn is_set(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed) || MonoTime::now() >= self.deadline
    }
}

/// A bounded pool of threads. They start with the first task, and end when the pool is dropped.
pub struct ReadPool {
    shared: Arc<Shared>,
    started: Once,
}

struct Shared {
    config: ReadPoolConfig,
    queues: Mutex<Queues>,
    has_work: Condvar,
    tasks: AtomicUsize,
    low_priority_tasks: AtomicUsize,
    memory_bytes: AtomicUsize,
}

/// Runs one slice, and returns true if the task needs another.
type Task = Box<dyn FnMut() -> bool + Send>;

/// All queues together are bounded by `tasks_max`.
#[derive(Default)]
struct Queues {
    lanes: PerPriority<Lane>,
    shares: Shares,
    is_closed: bool,
}

/// The waiting tasks of one priority.
#[derive(Default)]
struct Lane {
    new: VecDeque<Task>,
    resumed: VecDeque<Task>,
    prefers_new: bool,
    /// The duration of the last slice. The next one is charged this in advance, because other threads choose while it runs.
    last_slice: Duration,
}

/// A task's share of the pool's limits.
struct Permit {
    shared: Arc<Shared>,
    priority: Priority,
    memory_bytes: usize,
}

struct CancelOnDrop(Arc<AtomicBool>);

impl ReadPool {
    /// Sizes that are still automatic get their largest value.
    pub fn new(config: ReadPoolConfig) -> ReadPool {
        LazyLock::force(&TASKS);
        LazyLock::force(&MEMORY);
        let shared = Arc::new(Shared {
            config: config.sized_for(MEMORY_MAX),
            queues: Mutex::default(),
            has_work: Condvar::new(),
            tasks: AtomicUsize::new(0),
            low_priority_tasks: AtomicUsize::new(0),
            memory_bytes: AtomicUsize::new(0),
        });
        ReadPool {
            shared,
            started: Once::new(),
        }
    }

    /// Returns the memory that one task may hold. The task enforces this, because it can also do so within a step.
    pub fn request_memory(&self) -> usize {
        self.shared.config.request_memory.0 as usize
    }

    /// Calls `step` on the pool until it is done. Dropping the future cancels the task.
    ///
    /// Fails with `Busy` if the pool has too many tasks or too little memory, and with `Deadline` once `deadline` has passed.
    pub async fn run<T: Send + 'static>(
        &self,
        deadline: MonoTime,
        priority: Priority,
        mut step: impl FnMut(&Interrupt) -> Step<T> + Send + 'static,
    ) -> Result<(T, Times), kv::Error> {
        let mut permit = Permit::acquire(&self.shared, priority)?;
        let cancel = CancelOnDrop(Arc::default());
        let interrupt = Interrupt {
            deadline,
            is_cancelled: cancel.0.clone(),
        };
        let (sender, receiver) = oneshot::channel();
        let (submitted, mut sender, mut times) = (MonoTime::now(), Some(sender), None);
        let task: Task = Box::new(move || {
            let started = MonoTime::now();
            let times = times.get_or_insert(Times {
                queued: started.since(submitted),
                ..Times::default()
            });
            let outcome = run_slice(&mut step, &interrupt, &mut permit, started);
            times.suspended = started.since(submitted).saturating_sub(times.queued + times.running);
            times.running += MonoTime::now().since(started);
            let Some(outcome) = outcome.transpose() else { return true };
            // The caller may have gone.
            let _sent = sender
                .take()
                .map(|sender| sender.send(outcome.map(|output| (output, *times))));
            false
        });
        self.submit(priority, task);
        crate::trace::wait(base::stage::Stage::ReadPool, receiver)
            .await
            .unwrap_or(Err(kv::Error::Shutdown))
    }

    fn submit(&self, priority: Priority, task: Task) {
        self.started.call_once(|| {
            let threads = match self.shared.config.threads {
                0 => engine::Resources::get().cores.min(THREADS_MAX),
                threads => threads,
            };
            for number in 0..threads {
                let shared = self.shared.clone();
                base::thread::spawn(&format!("read-{number}"), move || shared.work());
            }
        });
        self.shared.queues.lock().lanes[priority].new.push_back(task);
        self.shared.has_work.notify_one();
    }
}

impl Drop for ReadPool {
    fn drop(&mut self) {
        self.shared.queues.lock().is_closed = true;
        self.shared.has_work.notify_all();
    }
}

impl Shared {
    /// Runs tasks until the pool is closed and has none left. Those that are left then are cancelled, and end at once.
    fn work(&self) {
        let mut queues = self.queues.lock();
        loop {
            match queues.pop() {
                Some((priority, mut task)) => {
                    drop(queues);
                    let started = MonoTime::now();
                    let unfinished = task().then_some(task);
                    let took = MonoTime::now().since(started);
                    queues = self.queues.lock();
                    let lane = &mut queues.lanes[priority];
                    lane.last_slice = took;
                    lane.resumed.extend(unfinished);
                }
                None if queues.is_closed => return,
                None => self.has_work.wait(&mut queues),
            }
        }
    }
}

impl Queues {
    /// Removes the task that gets the next slice.
    fn pop(&mut self) -> Option<(Priority, Task)> {
        let priority = self.shares.next(|priority| !self.lanes[priority].is_empty())?;
        let lane = &mut self.lanes[priority];
        self.shares.charge(priority, (lane.last_slice.as_micros() as u64).max(1));
        lane.prefers_new = !lane.prefers_new;
        let takes_new = lane.resumed.is_empty() || (lane.prefers_new && !lane.new.is_empty());
        let queue = if takes_new { &mut lane.new } else { &mut lane.resumed };
        Some((priority, queue.pop_front()?))
    }
}

impl Lane {
    fn is_empty(&self) -> bool {
        self.new.is_empty() && self.resumed.is_empty()
    }
}

impl Permit {
    fn acquire(shared: &Arc<Shared>, priority: Priority) -> Result<Permit, kv::Error> {
        TASKS.inc();
        let tasks_max = shared.config.tasks_max;
        let mut fits = shared.tasks.fetch_add(1, Ordering::Relaxed) < tasks_max;
        if priority == Priority::Low {
            fits &= shared.low_priority_tasks.fetch_add(1, Ordering::Relaxed) < tasks_max.div_ceil(2);
        }
        let permit = Permit {
            shared: shared.clone(),
            priority,
            memory_bytes: 0,
        };
        if fits {
            Ok(permit)
        } else {
            Err(kv::Error::Busy {
                reason: "the read pool is full",
            })
        }
    }

    /// Records the task's memory. Returns false if it has grown beyond what the pool has left.
    fn resize(&mut self, bytes: usize) -> bool {
        let previous = std::mem::replace(&mut self.memory_bytes, bytes);
        let change = bytes.wrapping_sub(previous);
        MEMORY.add(change as i64);
        let total = self
            .shared
            .memory_bytes
            .fetch_add(change, Ordering::Relaxed)
            .wrapping_add(change);
        bytes <= previous.max(SMALL_TASK_BYTES) || total as u64 <= self.shared.config.memory.0
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(0);
        self.shared.tasks.fetch_sub(1, Ordering::Relaxed);
        if self.priority == Priority::Low {
            self.shared.low_priority_tasks.fetch_sub(1, Ordering::Relaxed);
        }
        TASKS.dec();
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns `None` if the slice has ended before the task.
fn run_slice<T>(
    step: &mut impl FnMut(&Interrupt) -> Step<T>,
    interrupt: &Interrupt,
    permit: &mut Permit,
    started: MonoTime,
) -> Result<Option<T>, kv::Error> {
    while !interrupt.is_set() {
        match step(interrupt) {
            // An interrupted step may have given up, so its output is not used.
            Step::Done(_) if interrupt.is_set() => break,
            Step::Done(output) => return Ok(Some(output)),
            Step::Pending { memory_bytes } if !permit.resize(memory_bytes) => {
                return Err(kv::Error::Busy {
                    reason: "the read pool is out of memory",
                });
            }
            Step::Pending { .. } if MonoTime::now().since(started) >= SLICE => return Ok(None),
            Step::Pending { .. } => {}
        }
    }
    Err(kv::Error::Deadline)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use base::priority::Priority::{High, Low, Medium};
    use futures::executor::block_on;
    use futures::{FutureExt, poll};

    use super::*;

    const NEVER: MonoTime = MonoTime(u64::MAX);

    fn pool(tasks_max: usize) -> ReadPool {
        ReadPool::new(ReadPoolConfig {
            threads: 1,
            tasks_max,
            memory: ByteSize::mib(3),
            request_memory: ByteSize::mib(2),
        })
    }

    /// A task that never ends. The receiver completes when the pool drops it.
    fn endless(memory_bytes: usize) -> (impl FnMut(&Interrupt) -> Step<()> + Send + 'static, oneshot::Receiver<()>) {
        let (alive, dropped) = oneshot::channel();
        let step = move |_: &Interrupt| {
            let _alive = &alive;
            Step::Pending { memory_bytes }
        };
        (step, dropped)
    }

    /// A task that holds `memory_bytes` for one step.
    fn short(memory_bytes: usize) -> impl FnMut(&Interrupt) -> Step<String> + Send + 'static {
        let mut is_started = false;
        move |_| {
            if std::mem::replace(&mut is_started, true) {
                Step::Done(std::thread::current().name().unwrap_or_default().to_owned())
            } else {
                Step::Pending { memory_bytes }
            }
        }
    }

    #[test]
    fn a_short_task_finishes_while_a_long_one_runs() {
        let pool = pool(8);
        block_on(async {
            let mut long = pin!(pool.run(NEVER, Medium, endless(0).0));
            assert!(poll!(&mut long).is_pending());
            let (thread, _) = pool.run(NEVER, Medium, short(0)).await.expect("it gets a slice");
            assert_eq!(thread, "read-0");
            assert!(poll!(&mut long).is_pending());
        });
    }

    #[test]
    fn a_task_ends_at_its_deadline() {
        let deadline = MonoTime::now() + Duration::from_millis(20);
        let outcome = block_on(pool(8).run(deadline, Medium, endless(0).0));
        assert!(matches!(outcome, Err(kv::Error::Deadline)), "{outcome:?}");
        assert!(MonoTime::now() >= deadline);
    }

    #[test]
    fn a_full_pool_rejects_tasks_until_one_is_cancelled() {
        let pool = pool(1);
        let (step, dropped) = endless(0);
        let mut long = Box::pin(pool.run(NEVER, Medium, step));
        assert!((&mut long).now_or_never().is_none());
        let rejected = block_on(pool.run(NEVER, Medium, short(0)));
        assert!(matches!(rejected, Err(kv::Error::Busy { .. })), "{rejected:?}");
        drop(long);
        block_on(dropped).expect_err("the task is dropped without finishing");
        while block_on(pool.run(NEVER, Medium, short(0))).is_err() {
            std::thread::yield_now();
        }
    }

    #[test]
    fn memory_of_other_tasks_rejects_only_large_tasks() {
        let pool = pool(8);
        let mut long = Box::pin(pool.run(NEVER, Medium, endless(3 << 20).0));
        assert!((&mut long).now_or_never().is_none());
        let rejected = block_on(pool.run(NEVER, Medium, short(1 << 20)));
        assert!(
            matches!(rejected, Err(kv::Error::Busy { reason }) if reason.contains("memory")),
            "{rejected:?}"
        );
        block_on(pool.run(NEVER, Medium, short(SMALL_TASK_BYTES))).expect("it is small");
        drop(long);
        while block_on(pool.run(NEVER, Medium, short(2 << 20))).is_err() {
            std::thread::yield_now();
        }
    }

    #[test]
    fn priorities_share_time_by_weight() {
        let mut queues = Queues::default();
        for (priority, millis) in [(High, 2), (Medium, 1), (Low, 2)] {
            let lane = &mut queues.lanes[priority];
            lane.last_slice = Duration::from_millis(millis);
            lane.new.push_back(Box::new(|| true));
        }
        let mut slices = PerPriority::<u32>::default();
        for _ in 0..250 {
            let (priority, task) = queues.pop().expect("no task ends");
            slices[priority] += 1;
            queues.lanes[priority].resumed.push_back(task);
        }
        assert_eq!([slices[High], slices[Medium], slices[Low]], [160, 80, 10]);
    }

    #[test]
    fn low_priority_cannot_fill_the_pool() {
        let pool = pool(2);
        let mut long = Box::pin(pool.run(NEVER, Low, endless(0).0));
        assert!((&mut long).now_or_never().is_none());
        let rejected = block_on(pool.run(NEVER, Low, short(0)));
        assert!(matches!(rejected, Err(kv::Error::Busy { .. })), "{rejected:?}");
        block_on(pool.run(NEVER, Medium, short(0))).expect("half of the pool is left");
    }

    #[test]
    fn invalid_settings_are_all_reported() {
        assert_eq!(ReadPoolConfig::default().validate(), Vec::<String>::new());
        let config = ReadPoolConfig {
            threads: 257,
            tasks_max: 0,
            memory: ByteSize::mib(1),
            request_memory: ByteSize::mib(2),
        };
        assert_eq!(config.validate().len(), 3);
    }
}
