//! [`Executor`]: runs the futures of one store or application under virtual time, in an order that the seed determines.
//!
//! It takes the place of tokio for `storage` and `client` ([`base::runtime`]). Time does not advance while it runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use base::runtime::{self, Entered, Simulator, VirtualClock};
use base::{MonoTime, WallTime};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::counts::Counts;
use crate::placement::true_wall;
use crate::rng::Rng;

/// Mean time until another thread would start a task that the `storage` crate spawns.
const SPAWN_DELAY_MEAN: Duration = Duration::from_micros(100);

type Task = BoxFuture<'static, ()>;

/// The tasks that have been woken, each at most once.
type Ready = Arc<Mutex<Vec<u64>>>;

/// Dropping it drops all tasks, as a crash does.
pub struct Executor {
    handle: Arc<Handle>,
    tasks: BTreeMap<u64, (Task, Waker)>,
    ready: Ready,
    next_task: u64,
    rng: Rng,
}

/// The part of the executor that tasks can reach.
struct Handle {
    clock: VirtualClock,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    draws: u64,
    spawned: Vec<Task>,
    sites: Vec<&'static str>,
}

impl Executor {
    pub fn new(now: MonoTime, rng: Rng) -> Executor {
        let (clock, state) = (VirtualClock::new(now), Mutex::default());
        Executor {
            handle: Arc::new(Handle { clock, state }),
            tasks: BTreeMap::new(),
            ready: Ready::default(),
            next_task: 0,
            rng,
        }
    }

    /// Advances the clock to `now` and makes this executor the thread's runtime. Hold the result while calling `storage` or
    /// [`Executor::run`].
    pub fn enter(&self, now: MonoTime) -> Entered {
        self.handle.clock.set(now);
        runtime::enter(self.handle.clone())
    }

    /// Returns the clock, the timers and the spawner of this executor.
    pub fn runtime(&self) -> Arc<dyn Simulator> {
        self.handle.clone()
    }

    /// Adds a task that starts in the next [`Executor::run`].
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let (id, ready) = (self.next_task, self.ready.clone());
        self.next_task += 1;
        let waker = Waker::from(Arc::new(TaskWaker { id, ready }));
        waker.wake_by_ref();
        self.tasks.insert(id, (Box::pin(task), waker));
    }

    /// Polls tasks in random order until all of them wait. Adds the coverage sites that they reached to `counts`.
    pub fn run(&mut self, counts: &mut Counts) {
        loop {
            let spawned = std::mem::take(&mut self.handle.state.lock().spawned);
            for task in spawned {
                let delay = self.handle.sleep(self.rng.exponential(SPAWN_DELAY_MEAN));
                self.spawn(async move {
                    delay.await;
                    task.await;
                });
            }
            let Some(id) = self.take_ready() else { break };
            if let Some((task, waker)) = self.tasks.get_mut(&id)
                && task.as_mut().poll(&mut Context::from_waker(waker)).is_ready()
            {
                self.tasks.remove(&id);
            }
        }
        self.handle.state.lock().sites.drain(..).for_each(|site| counts.add(site));
    }

    /// When the earliest timer is due.
    pub fn next_timer(&self) -> Option<MonoTime> {
        self.handle.clock.next_timer()
    }

    fn take_ready(&mut self) -> Option<u64> {
        let mut ready = self.ready.lock();
        let index = (!ready.is_empty()).then(|| self.rng.below(ready.len()))?;
        Some(ready.swap_remove(index))
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        // These tasks may hold the handle that holds them.
        // A dropped task can spawn another one, such as the rest of a client's commit.
        self.tasks.clear();
        loop {
            let spawned = std::mem::take(&mut self.handle.state.lock().spawned);
            if spawned.is_empty() {
                return;
            }
        }
    }
}

impl Simulator for Handle {
    fn now(&self) -> MonoTime {
        self.clock.now()
    }

    fn wall(&self) -> WallTime {
        true_wall(self.now())
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        self.clock.sleep(span)
    }

    fn spawn(&self, task: Task) {
        self.state.lock().spawned.push(task);
    }

    fn random(&self) -> u64 {
        let mut state = self.state.lock();
        state.draws += 1;
        Rng::stream(self.now().0 ^ state.draws, "runtime").seed()
    }

    fn reach(&self, site: &'static str) {
        self.state.lock().sites.push(site);
    }
}

struct TaskWaker {
    id: u64,
    ready: Ready,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut ready = self.ready.lock();
        if !ready.contains(&self.id) {
            ready.push(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const START: MonoTime = MonoTime(1_000);
    const SECOND: Duration = Duration::from_secs(1);

    fn executor(seed: u64) -> Executor {
        Executor::new(START, Rng::stream(seed, "executor"))
    }

    fn run_at(executor: &mut Executor, now: MonoTime) {
        let _entered = executor.enter(now);
        executor.run(&mut Counts::default());
    }

    #[test]
    fn a_timeout_expires_in_virtual_time() {
        let (mut executor, ended) = (executor(1), Arc::new(Mutex::new(None)));
        let result = ended.clone();
        executor.spawn(async move {
            let output = runtime::timeout_at(START + SECOND, pending::<()>()).await;
            *result.lock() = Some((output, runtime::now()));
        });
        run_at(&mut executor, START);
        assert_eq!((*ended.lock(), executor.next_timer()), (None, Some(START + SECOND)));
        run_at(&mut executor, START + SECOND);
        assert_eq!(*ended.lock(), Some((None, START + SECOND)));
    }

    #[test]
    fn finished_work_cancels_its_timeout() {
        let mut executor = executor(1);
        executor.spawn(async {
            let output = runtime::timeout_at(START + 5 * SECOND, runtime::sleep(SECOND)).await;
            assert_eq!(output, Some(()));
        });
        run_at(&mut executor, START);
        run_at(&mut executor, START + SECOND);
        assert_eq!((executor.tasks.len(), executor.next_timer()), (0, None));
    }

    #[test]
    fn the_seed_determines_the_order_of_tasks() {
        let order = |seed| {
            let (mut executor, order) = (executor(seed), Arc::new(Mutex::new(Vec::new())));
            for task in 0..10 {
                let order = order.clone();
                executor.spawn(async move { order.lock().push(task) });
            }
            run_at(&mut executor, START);
            order.lock().clone()
        };
        assert_eq!(order(1).len(), 10);
        assert_eq!(order(1), order(1));
        assert_ne!(order(1), order(2));
    }
}
