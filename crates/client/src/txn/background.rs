//! Runs work that must finish without a waiting caller: [`Background`] from the start, [`SpawnOnDrop`] after a cancellation.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base::runtime::{self, Spawner};
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of background jobs. Beyond it, the caller runs the job itself.
const AT_ONCE: u32 = 1024;

/// The time limit for cleaning up after a transaction. Other clients resolve the locks that remain.
pub(crate) const CLEAN_UP: Duration = Duration::from_secs(30);

/// A permit that a job holds until it finishes.
pub(crate) type Slot = OwnedSemaphorePermit;

pub(crate) struct Background(Arc<Semaphore>);

impl Default for Background {
    fn default() -> Background {
        Background(Arc::new(Semaphore::new(AT_ONCE as usize)))
    }
}

impl Background {
    /// Runs `work` in the background. If no slot is free, the caller runs it for at most `timeout`. The future is boxed, because
    /// the runtime moves it several times.
    pub async fn run(&self, work: BoxFuture<'static, ()>, timeout: Duration) {
        if let Err(work) = self.try_run(work) {
            // Other clients resolve the locks that remain.
            let _in_time = runtime::timeout(timeout, work).await;
        }
    }

    /// Starts `work` without waiting, or returns it if no slot is free.
    pub fn try_run(&self, work: BoxFuture<'static, ()>) -> Result<(), BoxFuture<'static, ()>> {
        let (Some(spawner), Some(slot)) = (Spawner::try_current(), self.slot()) else {
            return Err(work);
        };
        spawner.spawn(async move {
            work.await;
            drop(slot);
        });
        Ok(())
    }

    /// Reserves a slot for a job that the caller starts, if one is free.
    pub fn slot(&self) -> Option<Slot> {
        self.0.clone().try_acquire_owned().ok()
    }

    /// Waits for all jobs started so far.
    pub async fn settled(&self) {
        let all = self.0.acquire_many(AT_ONCE).await;
        drop(all.expect("the semaphore is never closed"));
    }
}

/// A future that runs inline, and continues as a task if it is dropped early. Spawning every such future would cost more than
/// most of them do.
pub(crate) struct SpawnOnDrop<F: Future<Output: Send> + Send + 'static> {
    /// `None` once it has ended.
    work: Option<Pin<Box<F>>>,
    spawner: Spawner,
}

impl<F: Future<Output: Send> + Send + 'static> SpawnOnDrop<F> {
    /// Wraps `work`. Must be called within a tokio runtime.
    pub fn new(work: F) -> SpawnOnDrop<F> {
        SpawnOnDrop {
            work: Some(Box::pin(work)),
            spawner: Spawner::current(),
        }
    }
}

impl<F: Future<Output: Send> + Send + 'static> Future for SpawnOnDrop<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let work = self.work.as_mut().expect("it is not polled after its end");
        let outcome = std::task::ready!(work.as_mut().poll(cx));
        self.work = None;
        Poll::Ready(outcome)
    }
}

impl<F: Future<Output: Send> + Send + 'static> Drop for SpawnOnDrop<F> {
    fn drop(&mut self) {
        if let Some(rest) = self.work.take() {
            self.spawner.spawn(rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn dropped_future_runs_to_completion() {
        let (go, gone) = oneshot::channel::<()>();
        let (done, finished) = oneshot::channel();
        let mut work = SpawnOnDrop::new(async move {
            gone.await.expect("the test resumes the job");
            done.send(()).expect("the receiver exists");
        });
        assert!((&mut work).now_or_never().is_none(), "it waits");
        drop(work);
        go.send(()).expect("it still waits");
        finished.await.expect("it ended");
    }
}
