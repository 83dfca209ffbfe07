//! [`Process`]: a group of tasks that can be paused and killed, and the executor that runs all processes under virtual time.
//!
//! A task belongs to the process that has spawned it. The seed decides which of the ready tasks runs next, and time advances
//! only when none is ready. A killed process is never polled again, and the tasks that its destructors spawn never start.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use base::runtime::{self, Simulator, VirtualClock};
use base::{MonoTime, WallTime};
use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{BoxFuture, LocalBoxFuture};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

const START: MonoTime = MonoTime(1_000_000_000);
/// The wall clock at `MonoTime(0)`: 2027-01-01.
const EPOCH_MS: u64 = 1_798_761_600_000;
/// Far more than any sequence needs. It ends a busy loop, which no timeout can.
const POLLS_MAX: u64 = 10_000_000;
/// A trap after this many messages never closes, and records the [`Turning`] points instead.
pub const NEVER: u32 = u32::MAX;

thread_local!(static EXECUTOR: RefCell<Option<Rc<Executor>>> = const { RefCell::new(None) });

/// A part that collects the coverage sites of a run.
pub type Sites = Arc<Mutex<BTreeSet<&'static str>>>;

/// A part that collects the *turning points* of a command: the numbers of its messages that may change something, and of its last
/// one.
///
/// A kill anywhere between two of them leaves the same state. A pause just before one lets the command act on all that it has
/// read.
#[derive(Clone, Default)]
pub struct Turning(Arc<Mutex<(BTreeSet<u32>, Option<u32>)>>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Process(usize);

/// A process that exits with the output of its main task. Dropping it kills the process.
pub struct Program<T> {
    pub process: Process,
    output: oneshot::Receiver<T>,
}

/// A message at which [`Process::trap`] has paused a process. Dropping it resumes the process.
pub struct Trapped {
    pub process: Process,
    pub message: String,
    loss: Option<oneshot::Sender<()>>,
}

struct Trap {
    process: Process,
    passed: u32,
    limit: u32,
    sender: oneshot::Sender<Trapped>,
}

#[derive(Default)]
struct Entry {
    cluster: usize,
    /// Its first ancestor.
    root: Option<Process>,
    is_dead: bool,
    /// While the process is paused, its tasks that are ready.
    parked: Option<Vec<Waker>>,
    after_poll: Option<Rc<dyn Fn()>>,
}

struct Task {
    process: Process,
    future: LocalBoxFuture<'static, ()>,
    waker: Waker,
}

#[derive(Default)]
struct Executor {
    processes: RefCell<Vec<Entry>>,
    current: Cell<Process>,
    tasks: RefCell<BTreeMap<u64, Task>>,
    next_task: Cell<u64>,
    /// Sorted, because tokio's channels wake their receivers in an order that differs between runs.
    ready: Arc<Mutex<Vec<u64>>>,
    trap: RefCell<Option<Trap>>,
}

/// What tasks reach through [`base::runtime`].
struct Runtime {
    clock: VirtualClock,
    random: Mutex<SmallRng>,
    parts: Vec<Box<dyn Any + Send + Sync>>,
}

struct TaskWaker {
    id: u64,
    ready: Arc<Mutex<Vec<u64>>>,
}

/// Kills all processes when a run ends, also in a panic.
struct Shutdown(Rc<Executor>);

/// Runs `main` to its end. [`runtime::simulated`] finds the `parts` meanwhile.
pub fn run<T: 'static>(seed: u64, parts: Vec<Box<dyn Any + Send + Sync>>, main: impl Future<Output = T> + 'static) -> T {
    let (clock, executor) = (VirtualClock::new(START), Rc::new(Executor::default()));
    let _entered = runtime::enter(Arc::new(Runtime {
        clock: clock.clone(),
        random: Mutex::new(SmallRng::seed_from_u64(seed)),
        parts,
    }));
    assert!(runtime::is_simulated(), "a simulation needs a build with debug assertions");
    EXECUTOR.set(Some(executor.clone()));
    let _shutdown = Shutdown(executor.clone());
    let mut main = Process::new(0).start(main);
    for _ in 0..POLLS_MAX {
        if let Some(id) = executor.take_ready() {
            executor.poll(id);
        } else if let Ok(Some(output)) = main.output.try_recv() {
            return output;
        } else {
            clock.set(clock.next_timer().expect("the tasks are not deadlocked"));
        }
    }
    panic!("the simulation has not ended after {POLLS_MAX} polls");
}

/// Draws a number below `end` from the seed.
pub fn below(end: usize) -> usize {
    (runtime::random() % end as u64) as usize
}

impl Turning {
    pub fn points(&self) -> Vec<u32> {
        let (mut points, last) = self.0.lock().clone();
        points.extend(last);
        points.into_iter().collect()
    }

    fn on_message(&self, number: u32, may_change: bool) {
        let (points, last) = &mut *self.0.lock();
        points.extend(may_change.then_some(number));
        *last = Some(number).max(*last);
    }
}

impl Process {
    /// Creates a process that works for the cluster with this index.
    pub fn new(cluster: usize) -> Process {
        let executor = executor();
        let mut processes = executor.processes.borrow_mut();
        processes.push(Entry {
            cluster,
            ..Entry::default()
        });
        Process(processes.len() - 1)
    }

    pub fn current() -> Process {
        executor().current.get()
    }

    /// Creates a process that shares this one's trap.
    pub fn child(self) -> Process {
        let child = Process::new(self.cluster());
        let root = self.update(|entry| entry.root.unwrap_or(self));
        child.update(|entry| entry.root = Some(root));
        child
    }

    pub fn cluster(self) -> usize {
        self.update(|entry| entry.cluster)
    }

    pub fn is_alive(self) -> bool {
        self.update(|entry| !entry.is_dead)
    }

    pub fn start<T: 'static>(self, main: impl Future<Output = T> + 'static) -> Program<T> {
        let (sender, output) = oneshot::channel();
        self.spawn(main.map(move |output| {
            drop(sender.send(output));
            self.kill();
        }));
        Program { process: self, output }
    }

    pub fn spawn(self, task: impl Future<Output = ()> + 'static) {
        executor().spawn(self, Box::pin(task));
    }

    /// Calls `work` whenever a task of this process has run.
    pub fn after_poll(self, work: impl Fn() + 'static) {
        self.update(|entry| entry.after_poll = Some(Rc::new(work)));
    }

    pub fn kill(self) {
        self.update(|entry| entry.is_dead = true);
        let executor = executor();
        for task in executor.tasks.borrow().values().filter(|task| task.process == self) {
            task.waker.wake_by_ref();
        }
    }

    /// Lets this many messages of the process and its descendants pass, and pauses the one that sends or receives the next. There
    /// is one trap at a time, and dropping the result removes it.
    pub fn trap(self, messages: u32) -> oneshot::Receiver<Trapped> {
        let (sender, receiver) = oneshot::channel();
        executor().trap.replace(Some(Trap {
            process: self,
            passed: 0,
            limit: messages,
            sender,
        }));
        receiver
    }

    /// Carries a request of this process, or a response to it. Returns false if the message is lost.
    pub async fn transmit(self, may_change: bool, describe: impl Fn() -> String) -> bool {
        tracing::debug!(
            ms = runtime::now().0 / 1_000_000,
            cluster = self.cluster(),
            process = self.0,
            "{}",
            describe()
        );
        let is_delivered = match self.maybe_trap(may_change, describe) {
            Some(loss) => loss.await.is_err(),
            None => true,
        };
        runtime::sleep(Duration::from_micros(100 + below(900) as u64)).await;
        is_delivered
    }

    fn maybe_trap(self, may_change: bool, describe: impl FnOnce() -> String) -> Option<oneshot::Receiver<()>> {
        let is_due = |trap: &mut Trap| {
            let is_watched = self.update(|entry| !entry.is_dead && (trap.process == self || Some(trap.process) == entry.root));
            if !is_watched || trap.sender.is_canceled() {
                return false;
            }
            if let Some(turning) = runtime::simulated::<Turning>().filter(|_| trap.limit == NEVER) {
                turning.on_message(trap.passed, may_change);
            }
            trap.passed += 1;
            trap.passed > trap.limit
        };
        let trap = executor().trap.borrow_mut().take_if(is_due)?;
        let (loss, receiver) = oneshot::channel();
        let trapped = Trapped {
            process: self,
            message: describe(),
            loss: Some(loss),
        };
        // A response can reach a process that an outer step has paused already.
        self.update(|entry| _ = entry.parked.get_or_insert_default());
        trap.sender.send(trapped).ok()?;
        Some(receiver)
    }

    fn update<T>(self, change: impl FnOnce(&mut Entry) -> T) -> T {
        change(&mut executor().processes.borrow_mut()[self.0])
    }
}

impl Drop for Trapped {
    fn drop(&mut self) {
        let parked = self.process.update(|entry| entry.parked.take());
        parked.into_iter().flatten().for_each(Waker::wake);
    }
}

impl Trapped {
    /// Resumes the process without its message.
    pub fn lose(mut self) {
        let _may_have_ended = self.loss.take().map(|loss| loss.send(()));
    }
}

impl<T> Program<T> {
    /// Returns `None` if the process was killed.
    pub async fn exit(&mut self) -> Option<T> {
        (&mut self.output).await.ok()
    }
}

impl<T> Drop for Program<T> {
    fn drop(&mut self) {
        self.process.kill();
    }
}

impl Executor {
    fn spawn(&self, process: Process, future: LocalBoxFuture<'static, ()>) {
        let (id, ready) = (self.next_task.replace(self.next_task.get() + 1), self.ready.clone());
        let waker = Waker::from(Arc::new(TaskWaker { id, ready }));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(id, Task { process, future, waker });
    }

    fn take_ready(&self) -> Option<u64> {
        let mut ready = self.ready.lock();
        match ready.len() {
            0 | 1 => ready.pop(),
            count => Some(ready.remove(below(count))),
        }
    }

    fn poll(&self, id: u64) {
        let Some(mut task) = self.tasks.borrow_mut().remove(&id) else {
            return;
        };
        self.current.set(task.process);
        let mut processes = self.processes.borrow_mut();
        let entry = &mut processes[task.process.0];
        let (is_dead, after_poll) = (entry.is_dead, entry.after_poll.clone());
        let is_paused = entry.parked.as_mut().map(|parked| parked.push(task.waker.clone())).is_some();
        drop(processes);
        if is_dead {
            return;
        }
        if is_paused || task.future.poll_unpin(&mut Context::from_waker(&task.waker)).is_pending() {
            self.tasks.borrow_mut().insert(id, task);
        }
        if let Some(work) = after_poll {
            work();
        }
    }
}

impl Drop for Shutdown {
    fn drop(&mut self) {
        // A destructor can spawn another task.
        while !self.0.tasks.take().is_empty() {}
        self.0.trap.take();
        EXECUTOR.set(None);
    }
}

impl Simulator for Runtime {
    fn now(&self) -> MonoTime {
        self.clock.now()
    }

    fn wall(&self) -> WallTime {
        WallTime(EPOCH_MS + self.now().0 / 1_000_000)
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        self.clock.sleep(span)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        executor().spawn(Process::current(), task);
    }

    fn reach(&self, site: &'static str) {
        if let Some(sites) = runtime::simulated::<Sites>() {
            sites.lock().insert(site);
        }
    }

    fn parts(&self) -> &[Box<dyn Any + Send + Sync>] {
        &self.parts
    }

    fn random(&self) -> u64 {
        self.random.lock().next_u64()
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut ready = self.ready.lock();
        if let Err(at) = ready.binary_search(&self.id) {
            ready.insert(at, self.id);
        }
    }
}

fn executor() -> Rc<Executor> {
    EXECUTOR.with_borrow(Clone::clone).expect("a simulation runs on this thread")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_killed_process_cannot_clean_up() {
        struct CleansUp;
        impl Drop for CleansUp {
            fn drop(&mut self) {
                runtime::spawn(async { panic!("a killed process has run a task") });
            }
        }
        run(1, Vec::new(), async {
            let mut program = Process::new(0).start(async {
                let _guard = CleansUp;
                runtime::sleep(2 * SECOND).await;
            });
            runtime::sleep(SECOND).await;
            program.process.kill();
            assert_eq!(program.exit().await, None);
            runtime::sleep(SECOND).await;
        });
    }

    #[test]
    fn a_trap_pauses_every_task_and_can_lose_its_message() {
        run(1, Vec::new(), async {
            let mut program = Process::new(0).start(async {
                let timer = runtime::task(runtime::sleep(SECOND).map(|()| runtime::now()));
                let mut delivered = Vec::new();
                for number in 0..3 {
                    delivered.push(Process::current().transmit(true, || number.to_string()).await);
                }
                (delivered, timer.await)
            });
            let trapped = program.process.trap(1).await.unwrap();
            assert_eq!(trapped.message, "1");
            runtime::sleep(5 * SECOND).await;
            let released = runtime::now();
            trapped.lose();
            assert_eq!(program.exit().await, Some((vec![true, false, true], released)));
        });
    }
}
