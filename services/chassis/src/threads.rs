//! Threads of its own for each dependency that can hang, such as a directory on a network mount.
//!
//! A blocking call cannot be cancelled, so one that times out keeps its thread. On a shared pool, a hung dependency would soon
//! hold all threads, and stop requests that do not need it.

use std::future::poll_fn;
use std::io;
use std::num::NonZero;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most threads for the tasks that calls spawn, such as those of network connections.
const WORKERS_MAX: usize = 4;
/// The most calls that are running, or were cancelled and may have left work in the queue. Further calls wait.
const CALLS_MAX: usize = 1024;

/// A bounded pool of threads. Dropping it does not wait for those that hang.
pub struct Threads {
    handle: Handle,
    calls: Arc<Semaphore>,
    /// `None` only while the pool is dropped.
    runtime: Option<Runtime>,
}

/// A running call. If it is cancelled, its permit queues behind the work that it has left.
struct Call<'a> {
    handle: &'a Handle,
    permit: Option<OwnedSemaphorePermit>,
}

impl Threads {
    /// Creates a pool in which up to `blocking_max` threads can block. Those start on demand.
    pub fn new(name: &str, blocking_max: usize) -> io::Result<Threads> {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let runtime = Builder::new_multi_thread()
            .worker_threads(cores.min(WORKERS_MAX))
            .max_blocking_threads(blocking_max)
            .thread_name(name)
            .enable_all()
            .build()?;
        Ok(Threads {
            handle: runtime.handle().clone(),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            runtime: Some(runtime),
        })
    }

    /// Runs `future` so that all it spawns, also inside libraries, uses these threads. The caller sets the timeout.
    pub async fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut call = Call {
            handle: &self.handle,
            permit: self.calls.clone().acquire_owned().await.ok(),
        };
        let mut future = Box::pin(future);
        let poll = poll_fn(|cx| {
            let _entered = self.handle.enter();
            future.as_mut().poll(cx)
        });
        let output = poll.await;
        drop(call.permit.take());
        output
    }

    /// Runs a blocking function. Fails if it panics.
    pub async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        Ok(self.run(async { tokio::task::spawn_blocking(work).await }).await?)
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            self.handle.spawn_blocking(move || drop(permit));
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Waker};

    use super::*;

    fn abandon(future: impl Future) {
        assert!(
            Box::pin(future)
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
    }

    #[test]
    fn a_hung_pool_queues_a_bounded_number_of_calls_and_recovers() {
        let (threads, ran) = (Threads::new("hung", 1).expect("starts"), Arc::new(AtomicUsize::new(0)));
        let (release, hang) = std::sync::mpsc::sync_channel::<()>(1);
        abandon(threads.run_blocking(move || hang.recv()));
        for ran in std::iter::repeat_n(ran.clone(), 2 * CALLS_MAX) {
            abandon(threads.run_blocking(move || ran.fetch_add(1, Ordering::SeqCst)));
        }
        drop(release);
        let count = threads
            .handle
            .block_on(threads.run_blocking(move || ran.load(Ordering::SeqCst)));
        assert_eq!(count.expect("runs"), CALLS_MAX - 1);
    }
}
