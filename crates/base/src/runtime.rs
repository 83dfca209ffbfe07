//! The clocks, timers and tasks of the client and of request handling.
//!
//! In production these functions are tokio and the machine's clocks. The simulator installs a [`Simulator`] on its thread with
//! [`enter`], and the same code then runs under virtual time. Without debug assertions the check for a simulator
//! is a constant, so an optimized build pays nothing for it.
//!
//! Code that the simulator runs must not sleep or spawn in any other way, and `tokio::select!` must be `biased`.
//! List its timers and renewals first, so that busy work cannot starve them.
//! tokio's channels and locks need no runtime and may be used freely, and so may [`MonoTime::now`] and [`WallTime::now`].

mod virtual_clock;

use std::any::Any;
use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, RemoteHandle, select};
use rand::Rng;
use rand::rngs::SysRng;
use tokio::runtime::Handle;

pub use self::virtual_clock::VirtualClock;
use crate::{MonoTime, WallTime};

/// A single-threaded executor with virtual time.
pub trait Simulator: Send + Sync {
    fn now(&self) -> MonoTime;
    fn wall(&self) -> WallTime;
    /// Completes when `span` has passed since this call.
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()>;
    /// Runs `task` later, never within this call.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Counts that a coverage site was reached.
    fn reach(&self, site: &'static str);
    /// What else the simulator replaces, such as the network. [`simulated`] finds each part by its type.
    fn parts(&self) -> &[Box<dyn Any + Send + Sync>] {
        &[]
    }
    /// Draws from the seed.
    fn random(&self) -> u64;
}

thread_local!(static SIMULATOR: RefCell<Option<Arc<dyn Simulator>>> = const { RefCell::new(None) });

/// Restores the thread's previous runtime when dropped.
#[must_use]
pub struct Entered(Option<Arc<dyn Simulator>>);

impl Drop for Entered {
    fn drop(&mut self) {
        SIMULATOR.set(self.0.take());
    }
}

/// Makes `simulator` the runtime of this thread. Has no effect without debug assertions.
pub fn enter(simulator: Arc<dyn Simulator>) -> Entered {
    Entered(SIMULATOR.replace(Some(simulator)))
}

/// Starts tasks from any thread, including threads that do not belong to the runtime.
pub enum Spawner {
    Tokio(Handle),
    Simulated(Arc<dyn Simulator>),
}

impl Spawner {
    /// Panics outside a runtime.
    pub fn current() -> Spawner {
        simulator().map_or_else(|| Spawner::Tokio(Handle::current()), Spawner::Simulated)
    }

    /// Returns `None` outside a runtime.
    pub fn try_current() -> Option<Spawner> {
        match simulator() {
            Some(simulator) => Some(Spawner::Simulated(simulator)),
            None => Handle::try_current().ok().map(Spawner::Tokio),
        }
    }

    /// Starts `task` and discards its output.
    pub fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        match self {
            Spawner::Tokio(handle) => drop(handle.spawn(task)),
            Spawner::Simulated(simulator) => simulator.spawn(task.map(drop).boxed()),
        }
    }

    /// Runs `job` on a thread that may block.
    pub fn spawn_blocking(&self, job: impl FnOnce() + Send + 'static) {
        match self {
            Spawner::Tokio(handle) => drop(handle.spawn_blocking(job)),
            Spawner::Simulated(simulator) => simulator.spawn(async move { job() }.boxed()),
        }
    }

    /// Returns true if a short job may run on the calling thread. The simulator always spawns it, so that other events can come
    /// first, as they can on the server's other threads.
    pub fn may_run_inline(&self) -> bool {
        matches!(self, Spawner::Tokio(_)) && Handle::try_current().is_ok()
    }
}

/// The error of [`timeout`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("deadline has elapsed")]
pub struct Elapsed;

/// The output of a [`task`]. Dropping it cancels the task, and awaiting it passes on the task's panic.
pub type Task<T> = RemoteHandle<T>;

#[inline]
pub fn now() -> MonoTime {
    MonoTime::now()
}

pub fn wall() -> WallTime {
    WallTime::now()
}

/// Returns a number for IDs and tokens, but not for keys. It comes from the kernel, so two clones of a process get different ones.
pub fn random() -> u64 {
    simulator().map_or_else(
        || rand::rand_core::UnwrapErr(SysRng).next_u64(),
        |simulator| simulator.random(),
    )
}

pub fn sleep(span: Duration) -> impl Future<Output = ()> {
    match simulator() {
        None => Either::Left(tokio::time::sleep(span)),
        Some(simulator) => Either::Right(simulator.sleep(span)),
    }
}

/// Returns the output of `work`, unless `span` passes first. `work` is polled at least once.
pub async fn timeout<F: Future>(span: Duration, work: F) -> Result<F::Output, Elapsed> {
    let Some(timer) = simulator().map(|simulator| simulator.sleep(span)) else {
        return tokio::time::timeout(span, work).await.map_err(|_| Elapsed);
    };
    match select(Box::pin(work), timer).await {
        Either::Left((output, _)) => Ok(output),
        Either::Right(_) => Err(Elapsed),
    }
}

/// Returns the output of `work`, or `None` if `deadline` comes first. `work` is polled at least once.
pub fn timeout_at<F: Future>(deadline: MonoTime, work: F) -> impl Future<Output = Option<F::Output>> {
    let span = deadline.since(now());
    match simulator() {
        None => Either::Left(tokio::time::timeout(span, work).map(Result::ok)),
        Some(simulator) => Either::Right(select(Box::pin(work), simulator.sleep(span)).map(|first| match first {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        })),
    }
}

pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    Spawner::current().spawn(task);
}

/// Starts `work`, which runs until it ends or the result is dropped.
pub fn task<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Task<T> {
    let (work, output) = work.remote_handle();
    spawn(work);
    output
}

/// Runs `job` on a thread that may block. Returns `None` if it panicked or the runtime is shutting down.
pub async fn unblock<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    Spawner::current().spawn_blocking(move || drop(sender.send(job())));
    receiver.await.ok()
}

#[inline]
pub fn is_simulated() -> bool {
    simulator().is_some()
}

/// Returns the simulator's part of type `T`, or `None` in production.
pub fn simulated<T: Any + Clone>() -> Option<T> {
    simulator()?.parts().iter().find_map(|part| part.downcast_ref()).cloned()
}

/// Marks a coverage site: a dangerous moment that a simulator campaign must reach.
#[inline]
pub fn reach(site: &'static str) {
    if let Some(simulator) = simulator() {
        simulator.reach(site);
    }
}

#[inline(always)]
pub(crate) fn simulator() -> Option<Arc<dyn Simulator>> {
    if cfg!(debug_assertions) {
        // The destructor of another thread-local value may read a clock.
        SIMULATOR.try_with(|current| current.borrow().clone()).ok().flatten()
    } else {
        None
    }
}
