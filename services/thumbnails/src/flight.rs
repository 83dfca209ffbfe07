//! Request coalescing (single-flight): concurrent identical requests share one job. The job is cancelled when all its waiters
//! leave.

use std::collections::HashMap;
use std::sync::Arc;

use blob_store::Key;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;

use crate::cache::Entry;
use crate::error::Error;

/// The outcome of a shared job.
pub type Outcome = Result<Arc<Entry>, Arc<Error>>;

type Flight = BoxFuture<'static, Outcome>;

/// The jobs in flight, by result key.
#[derive(Default)]
pub struct Flights(Mutex<HashMap<Key, WeakShared<Flight>>>);

impl Flights {
    /// Waits for the job in flight for `key`, or starts one with `make`. Also returns whether an existing job was joined.
    pub async fn join(&self, key: Key, make: impl FnOnce() -> Flight) -> (Outcome, bool) {
        let (flight, is_shared) = self.join_or_start(key, make);
        let outcome = flight.await;
        let mut flights = self.0.lock();
        // A new job for the same key may have started already, and must not be removed.
        let is_finished = |flight: Shared<Flight>| flight.peek().is_some();
        if flights.get(&key).and_then(WeakShared::upgrade).is_none_or(is_finished) {
            flights.remove(&key);
        }
        (outcome, is_shared)
    }

    fn join_or_start(&self, key: Key, make: impl FnOnce() -> Flight) -> (Shared<Flight>, bool) {
        let mut flights = self.0.lock();
        if let Some(flight) = flights.get(&key).and_then(WeakShared::upgrade) {
            return (flight, true);
        }
        // Jobs whose waiters all left are still in the map, so prune them.
        if flights.len() > 1024 {
            flights.retain(|_, flight| flight.upgrade().is_some());
        }
        let flight = make().shared();
        if let Some(weak) = flight.downgrade() {
            flights.insert(key, weak);
        }
        (flight, false)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::cache::sample;

    #[tokio::test]
    async fn identical_jobs_run_once_and_abandoned_jobs_are_cancelled() {
        let (flights, made, dropped) = (
            Arc::new(Flights::default()),
            Arc::new(AtomicUsize::new(0)),
            Arc::new(AtomicUsize::new(0)),
        );
        struct Guard(Arc<AtomicUsize>);
        impl Drop for Guard {
            fn drop(&mut self) {
                self.0.fetch_add(1, Ordering::SeqCst);
            }
        }
        let (go, wait) = tokio::sync::watch::channel(false);
        let join = |key: &'static str| {
            let (flights, made, guard, mut wait) = (flights.clone(), made.clone(), Guard(dropped.clone()), wait.clone());
            tokio::spawn(async move {
                let make = || {
                    made.fetch_add(1, Ordering::SeqCst);
                    async move {
                        let _guard = guard;
                        wait.wait_for(|go| *go).await.expect("is signalled");
                        Ok(Arc::new(sample("x", 1)))
                    }
                    .boxed()
                };
                flights.join(Key::named(&[key]), make).await.1
            })
        };
        let joined: Vec<_> = (0..5).map(|_| join("same")).collect();
        let left = join("left");
        while made.load(Ordering::SeqCst) < 2 || flights.0.lock().len() < 2 {
            tokio::task::yield_now().await;
        }
        left.abort();
        assert!(left.await.is_err());
        let before = dropped.load(Ordering::SeqCst);
        assert!(before >= 1, "the abandoned job is dropped");
        go.send(true).expect("has receivers");
        let mut shared = 0;
        for join in joined {
            shared += usize::from(join.await.expect("finishes"));
        }
        assert_eq!((shared, made.load(Ordering::SeqCst)), (4, 2));
    }

    #[tokio::test]
    async fn late_waiter_does_not_remove_the_next_job() {
        let (flights, key) = (Flights::default(), Key::named(&["a"]));
        let (go, wait) = tokio::sync::oneshot::channel();
        let first = || {
            async {
                wait.await.expect("is signalled");
                Ok(Arc::new(sample("x", 1)))
            }
            .boxed()
        };
        let mut early = pin!(flights.join(key, first));
        let mut late = pin!(flights.join(key, || unreachable!("a job is in flight")));
        assert!(early.as_mut().now_or_never().is_none() && late.as_mut().now_or_never().is_none());
        go.send(()).expect("has a receiver");
        assert!(early.await.0.is_ok());
        let endless = || futures::future::pending().boxed();
        let mut next = pin!(flights.join(key, endless));
        assert!(next.as_mut().now_or_never().is_none());
        assert!(late.await.0.is_ok());
        assert!(flights.join_or_start(key, endless).1, "the next one is still joined");
    }
}
