//! [`TimestampQueue`]: gets the timestamps of batches, one-step commits and first reads from PD, with one request in flight per store.
//!
//! A caller never shares a request that was already sent. A write's timestamps must be issued after it has published its locks, and a
//! read's after it has arrived. If PD's leader is in this process, there is no request.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::runtime::{self, Spawner};
use base::{MonoTime, Ts};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The in-memory locks of a batch block readers while it waits, so it gives up sooner than other requests to PD.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A PD with slow disks needs longer. So a request may also take three times as long as the previous one, up to this.
const SLOW_TIMEOUT: Duration = Duration::from_secs(10);
/// A request takes no further caller beyond this count. With the largest one, it stays within the 2^18 that PD issues at once.
const COUNT_MAX: u32 = 1 << 17;

/// Returns the last of the given number of consecutive timestamps, which the TSO issued after the call. Returns `None` if it does
/// not respond by the given deadline.
pub type TimestampRanges = Arc<dyn Fn(u32, MonoTime) -> BoxFuture<'static, Option<Ts>> + Send + Sync>;

/// Like [`TimestampRanges`], but returns `None` instead of waiting.
pub type LocalTimestamps = Arc<dyn Fn(u32) -> Option<Ts> + Send + Sync>;

/// Gets the first timestamp of a caller's range.
type Reply = Box<dyn FnOnce(Option<Ts>) + Send>;

pub(super) struct TimestampQueue {
    ranges: TimestampRanges,
    pub local: OnceLock<LocalTimestamps>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The limits on requests and on running commands bound them.
    waiting: VecDeque<(u32, Reply)>,
    /// A task is sending the requests.
    is_serving: bool,
    /// How long the last request took, as of the end of that task.
    last_wait: Duration,
}

impl TimestampQueue {
    pub fn new(ranges: TimestampRanges) -> Arc<TimestampQueue> {
        let (local, state) = (OnceLock::new(), Mutex::default());
        Arc::new(TimestampQueue { ranges, local, state })
    }

    /// Returns the first of `count` timestamps, if that needs no request.
    pub fn try_take(&self, count: u32) -> Option<Ts> {
        // As in `serve`, the first one stays unused.
        let last = self.local.get()?(count + 1)?;
        Some(Ts(last.0 + 1 - u64::from(count)))
    }

    /// Returns the first of `count` timestamps, or `None` if PD does not respond in time.
    pub async fn take(self: &Arc<Self>, count: u32, deadline: MonoTime) -> Option<Ts> {
        if let Some(ts) = self.try_take(count) {
            return Some(ts);
        }
        let (sender, receiver) = oneshot::channel();
        self.request(&Spawner::current(), count, Box::new(move |ts| _ = sender.send(ts)));
        Box::pin(runtime::timeout_at(deadline, receiver)).await?.ok()?
    }

    /// Requests the timestamps of one group. It may be called on any thread, and `reply` runs on a task of `spawner`.
    pub fn request(self: &Arc<Self>, spawner: &Spawner, count: u32, reply: Reply) {
        let mut state = self.state.lock();
        state.waiting.push_back((count, reply));
        let was_serving = std::mem::replace(&mut state.is_serving, true);
        drop(state);
        if !was_serving {
            spawner.spawn(self.clone().serve());
        }
    }

    async fn serve(self: Arc<Self>) {
        let mut last_wait = self.state.lock().last_wait;
        while let Some(callers) = self.next_callers(last_wait) {
            let started = runtime::now();
            let total: u32 = callers.iter().map(|(count, _)| count).sum();
            // The first one stays unused, because an async commit or 1PC has often computed just that timestamp.
            let last = (self.ranges)(total + 1, started + (3 * last_wait).clamp(TIMEOUT, SLOW_TIMEOUT)).await;
            last_wait = runtime::now().since(started);
            let mut unused = last.map(|last| last.0 - u64::from(total));
            // The replies run their batches, which must not delay the next request.
            runtime::spawn(async move {
                for (count, reply) in callers {
                    reply(unused.map(|unused| Ts(unused + 1)));
                    unused = unused.map(|unused| unused + u64::from(count));
                }
            });
        }
    }

    fn next_callers(&self, last_wait: Duration) -> Option<Vec<(u32, Reply)>> {
        let mut state = self.state.lock();
        let mut total = 0;
        let fits = |(count, _): &&(u32, Reply)| {
            let before = total;
            total += count;
            before < COUNT_MAX
        };
        let callers = state.waiting.iter().take_while(fits).count();
        (state.is_serving, state.last_wait) = (callers > 0, last_wait);
        (callers > 0).then(|| state.waiting.drain(..callers).collect())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[tokio::test]
    async fn callers_share_the_next_request_but_never_one_in_flight() {
        let (sender, mut requests) = mpsc::unbounded_channel();
        let queue = TimestampQueue::new(Arc::new(move |count, _| {
            let (respond, response) = oneshot::channel::<Ts>();
            sender.send((count, respond)).unwrap();
            response.map(Result::ok).boxed()
        }));
        let request = |count| {
            let (reply, first) = oneshot::channel();
            queue.request(&Spawner::current(), count, Box::new(move |ts| reply.send(ts).unwrap()));
            first
        };
        let a = request(1);
        let (count, respond) = requests.recv().await.unwrap();
        let (b, c) = (request(3), request(2));
        respond.send(Ts(10)).unwrap();
        assert_eq!((count, a.await.unwrap()), (2, Some(Ts(10))));

        let (count, respond) = requests.recv().await.unwrap();
        respond.send(Ts(25)).unwrap();
        assert_eq!((count, b.await.unwrap(), c.await.unwrap()), (6, Some(Ts(21)), Some(Ts(24))));

        let d = request(1);
        drop(requests.recv().await);
        assert_eq!(d.await.unwrap(), None);
    }
}
