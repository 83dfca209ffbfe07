//! Combines the single reads of concurrent clients into one request.
//!
//! A request costs the proxy and the store more than looking up its key does. A busy thread therefore gathers the reads that it
//! receives in one turn of its event loop. It never waits for more, and a thread with few reads in flight gathers none.
//!
//! The reads of a request all wait for its slowest key. If that takes long or fails, each is repeated alone, so that a locked key
//! or an unavailable region does not hold up the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Pair;

/// A read is sent alone unless this many others are in flight.
const IN_FLIGHT_MIN: usize = 8;
/// For up to this many keys, a store waits for a lock instead of making the client back off.
const KEYS_MAX: usize = 32;
const SLOW: Duration = Duration::from_millis(20);
/// After a request was slow or has failed, reads are sent alone for this long.
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Gatherer {
    in_flight: AtomicUsize,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// One task is pending for each [`KEYS_MAX`] of these, rounded up.
    waiting: Vec<(Bytes, oneshot::Sender<Option<Bytes>>)>,
    paused_until: Option<MonoTime>,
}

/// Counts a read until it is dropped.
pub(super) struct Read<'a> {
    gatherer: &'a Gatherer,
    others: usize,
}

impl Gatherer {
    pub fn begin(&self) -> Read<'_> {
        Read {
            gatherer: self,
            others: self.in_flight.fetch_add(1, Ordering::Relaxed),
        }
    }
}

impl Read<'_> {
    /// Returns the value of `key`, or `None` if the caller must read it alone. The function that `batch_get` makes must return
    /// the pairs that exist in key order, or `None` after a failure.
    pub async fn try_shared<G, F>(&self, key: &Bytes, batch_get: impl FnOnce() -> G) -> Option<Option<Bytes>>
    where
        G: FnOnce(Vec<Bytes>) -> F + Send + 'static,
        F: Future<Output = Option<Vec<Pair>>> + Send + 'static,
    {
        if self.others < IN_FLIGHT_MIN {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let needs_task = {
            let mut state = self.gatherer.state.lock();
            state.paused_until.take_if(|until| MonoTime::now() >= *until);
            if state.paused_until.is_some() {
                return None;
            }
            state.waiting.push((key.clone(), sender));
            state.waiting.len() % KEYS_MAX == 1
        };
        if needs_task {
            tokio::spawn(send(Arc::clone(&self.gatherer.state), batch_get()));
        }
        receiver.await.ok()
    }
}

impl Drop for Read<'_> {
    fn drop(&mut self) {
        self.gatherer.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Answers the first waiting reads. The request starts after all of them did, so none gets a value older than its start.
async fn send<F: Future<Output = Option<Vec<Pair>>>>(state: Arc<Mutex<State>>, batch_get: impl FnOnce(Vec<Bytes>) -> F) {
    let reads: Vec<_> = {
        let waiting = &mut state.lock().waiting;
        waiting.drain(..waiting.len().min(KEYS_MAX)).collect()
    };
    let request = Box::pin(batch_get(reads.iter().map(|(key, _)| key.clone()).collect()));
    let Ok(Some(pairs)) = tokio::time::timeout(SLOW, request).await else {
        state.lock().paused_until = Some(MonoTime::now() + PAUSE);
        return;
    };
    for (key, sender) in reads {
        let found = pairs.binary_search_by(|(other, _)| other.cmp(&key));
        // The receiver is gone if its client is.
        drop(sender.send(found.ok().map(|at| pairs[at].1.clone())));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::future::{pending, ready};

    use futures::FutureExt as _;
    use futures::future::{BoxFuture, join_all};

    use super::*;

    type Response = BoxFuture<'static, Option<Vec<Pair>>>;

    /// Starts reads of the keys 0 to 49 at once, and then one of 20 again. Returns their results and the sizes of the requests.
    async fn read_all(gatherer: &Gatherer, respond: fn(Vec<Bytes>) -> Response) -> (Vec<Option<Option<Bytes>>>, Vec<usize>) {
        let sizes = Arc::new(Mutex::new(Vec::new()));
        let batch_get = || {
            let sizes = Arc::clone(&sizes);
            move |keys: Vec<Bytes>| {
                sizes.lock().push(keys.len());
                respond(keys)
            }
        };
        let reads: Vec<_> = (0..50)
            .chain([20])
            .map(|n| (gatherer.begin(), Bytes::from(vec![n])))
            .collect();
        let results = join_all(reads.iter().map(|(read, key)| read.try_shared(key, batch_get))).await;
        let sizes = sizes.lock().clone();
        (results, sizes)
    }

    #[tokio::test]
    async fn concurrent_reads_share_requests_and_get_their_own_values() {
        let even = |keys: Vec<Bytes>| {
            let keys: BTreeSet<Bytes> = keys.into_iter().filter(|key| key[0] % 2 == 0).collect();
            ready(Some(keys.into_iter().map(|key| (key.clone(), key)).collect())).boxed()
        };
        let gatherer = Gatherer::default();
        for _ in 0..2 {
            let (results, sizes) = read_all(&gatherer, even).await;
            let expected = |n: u8| (usize::from(n) >= IN_FLIGHT_MIN).then(|| n.is_multiple_of(2).then(|| vec![n].into()));
            assert_eq!(results, (0..50).chain([20]).map(expected).collect::<Vec<_>>());
            assert_eq!(sizes, [32, 11]);
        }
    }

    #[tokio::test]
    async fn reads_go_alone_after_a_slow_or_failed_request() {
        let responses: [fn(Vec<Bytes>) -> Response; 2] = [|_| pending().boxed(), |_| ready(None).boxed()];
        for respond in responses {
            let gatherer = Gatherer::default();
            assert_eq!(read_all(&gatherer, respond).await.0, vec![None; 51]);
            let until = gatherer.state.lock().paused_until.expect("is paused");
            gatherer.state.lock().paused_until = Some(until + Duration::from_secs(3600));
            assert_eq!(read_all(&gatherer, respond).await, (vec![None; 51], Vec::new()));
        }
    }
}
