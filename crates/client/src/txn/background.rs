//! [`Background`]: work that must be finished although nobody waits for it. [`Unstoppable`]: the same once nobody waits any more.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Pieces of work at the same time. When so many run, the next is for its caller.
const AT_ONCE: u32 = 1024;

/// Time to clean up behind a transaction. What is not done by then others do when they meet the locks.
pub(crate) const CLEAN_UP: Duration = Duration::from_secs(30);

/// Held by a piece of work until it is done.
pub(crate) type Slot = OwnedSemaphorePermit;

pub(crate) struct Background(Arc<Semaphore>);

impl Default for Background {
    fn default() -> Background {
        Background(Arc::new(Semaphore::new(AT_ONCE as usize)))
    }
}

impl Background {
    /// Runs `work` to its end, whatever becomes of the caller; where too much is under way already the caller does it, for so long at most. It is
    /// boxed, as a runtime moves what it is given several times.
    pub async fn run(&self, work: BoxFuture<'static, ()>, patience: Duration) {
        if let Err(work) = self.try_run(work) {
            // What is left of it others do when they meet the locks.
            let _in_time = tokio::time::timeout(patience, work).await;
        }
    }

    /// Starts `work` if there is room, for callers that cannot wait. Returns it if there is none.
    pub fn try_run(&self, work: BoxFuture<'static, ()>) -> Result<(), BoxFuture<'static, ()>> {
        let (Ok(runtime), Some(slot)) = (Handle::try_current(), self.slot()) else {
            return Err(work);
        };
        runtime.spawn(async move {
            work.await;
            drop(slot);
        });
        Ok(())
    }

    /// Room for a piece of work that the caller sees to, if there is any.
    pub fn slot(&self) -> Option<Slot> {
        self.0.clone().try_acquire_owned().ok()
    }

    /// Returns once all work that was begun before is done.
    pub async fn settled(&self) {
        let all = self.0.acquire_many(AT_ONCE).await;
        drop(all.expect("the semaphore is never closed"));
    }
}

/// Runs as part of whoever waits for it. If they give up, the rest becomes a task; to make one of each from the beginning would cost
/// more than what most have to do.
pub(crate) struct Unstoppable<F: Future<Output: Send> + Send + 'static> {
    /// `None` once it has ended.
    work: Option<Pin<Box<F>>>,
    runtime: Handle,
}

impl<F: Future<Output: Send> + Send + 'static> Unstoppable<F> {
    /// Must be called on a runtime, which carries the rest.
    pub fn new(work: F) -> Unstoppable<F> {
        Unstoppable {
            work: Some(Box::pin(work)),
            runtime: Handle::current(),
        }
    }
}

impl<F: Future<Output: Send> + Send + 'static> Future for Unstoppable<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let work = self.work.as_mut().expect("it is not polled after its end");
        let outcome = std::task::ready!(work.as_mut().poll(cx));
        self.work = None;
        Poll::Ready(outcome)
    }
}

impl<F: Future<Output: Send> + Send + 'static> Drop for Unstoppable<F> {
    fn drop(&mut self) {
        if let Some(rest) = self.work.take() {
            self.runtime.spawn(rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn what_was_begun_ends_though_its_caller_left() {
        let (go, gone) = oneshot::channel::<()>();
        let (tell, told) = oneshot::channel();
        let mut work = Unstoppable::new(async move {
            gone.await.expect("told to go on");
            tell.send(()).expect("somebody listens");
        });
        assert!((&mut work).now_or_never().is_none(), "it waits");
        drop(work);
        go.send(()).expect("it still waits");
        told.await.expect("it ended");
    }
}
