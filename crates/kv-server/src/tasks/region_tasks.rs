//! A queue of background tasks for regions, whose requesters repeat them until they have taken effect.
//!
//! A region has at most one task running and one waiting, and a newer task replaces the waiting one. The queue is therefore
//! bounded by the number of regions, however long the tasks take. A task must check that it is still needed when it starts.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::RegionId;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Clones share the queue.
#[derive(Clone)]
pub struct RegionTasks(Arc<Inner>);

struct Inner {
    runtime: Handle,
    permits: Semaphore,
    /// The regions that have a worker, each with its waiting task.
    waiting: Mutex<BTreeMap<RegionId, Option<BoxFuture<'static, ()>>>>,
}

impl RegionTasks {
    /// Creates a queue that runs the tasks of at most `concurrent_max` regions at once. Requires a Tokio runtime.
    pub fn new(concurrent_max: usize) -> RegionTasks {
        RegionTasks(Arc::new(Inner {
            runtime: Handle::current(),
            permits: Semaphore::new(concurrent_max),
            waiting: Mutex::default(),
        }))
    }

    /// Queues a task. It never blocks, and may be called on any thread.
    pub fn submit(&self, region: RegionId, task: impl Future<Output = ()> + Send + 'static) {
        let replaced = self.0.waiting.lock().insert(region, Some(Box::pin(task)));
        if replaced.is_none() {
            self.0.runtime.spawn(self.0.clone().work(region));
        }
    }
}

impl Inner {
    async fn work(self: Arc<Inner>, region: RegionId) {
        loop {
            // The semaphore is fair, so a region's next task waits behind the other regions.
            let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
            let task = self.waiting.lock().get_mut(&region).and_then(Option::take);
            task.expect("a worker continues only if a task waits").await;
            let mut waiting = self.waiting.lock();
            if waiting.get(&region).is_some_and(Option::is_none) {
                waiting.remove(&region);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[tokio::test]
    async fn repeats_are_merged_and_wait_behind_other_regions() {
        let tasks = RegionTasks::new(1);
        let (started, mut starts) = mpsc::unbounded_channel();
        let (release, released) = oneshot::channel::<()>();
        let first = started.clone();
        tasks.submit(RegionId(1), async move {
            first.send((1, 0)).unwrap();
            released.await.unwrap();
        });
        assert_eq!(starts.recv().await, Some((1, 0)));
        for repeat in 1..=100 {
            for region in [1, 2] {
                let started = started.clone();
                tasks.submit(RegionId(region), async move { started.send((region, repeat)).unwrap() });
            }
        }
        drop(started);
        tokio::task::yield_now().await;
        assert!(starts.is_empty(), "only one task runs at a time");
        release.send(()).unwrap();
        assert_eq!(starts.recv().await, Some((2, 100)));
        assert_eq!(starts.recv().await, Some((1, 100)));
        assert_eq!(starts.recv().await, None);
        assert!(tasks.0.waiting.lock().is_empty());
    }
}
