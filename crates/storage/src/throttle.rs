//! Delays writes to the rate that the engines of a region's stores can sustain ([`engine::limiter`]), or at which a
//! lagging store catches up.
//!
//! A write waits here before it takes a latch or reaches Raft, so it holds up nothing else. Only writes that store new values wait.
//! Commits, rollbacks, lock requests and deletes pass, because they release locks or space.
//!
//! Each limiting store has a token bucket with a queue, in which priorities share the bytes by their weights. A write passes the
//! bucket of every limiting store of its region. It is rejected as busy if the queue is full or the wait is too long.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::priority::{FairQueue, Priority};
use base::token_bucket::{Limit, TokenBucket};
use base::{MonoTime, RegionId, StoreId, runtime};
use engine::kv;
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter};
use tokio::sync::oneshot;
use txn::Command;
use txn::apply::UpdateOp;

use crate::call::Call;
use crate::trace::{self, Stage};

/// The longest wait. It is below the 3 s for which clients' locks live by default.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The waiting writes per store and priority. This leaves half of a `BatchCommands` stream to reads and commits.
const WAITING_MAX: usize = limits::STREAM_COMMANDS_MAX / 2;
/// An idle bucket saves the tokens of this much time.
const BURST: Duration = Duration::from_millis(50);
/// The bounds of a queue's pause, after which it reads the limit again.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// What the engine counts for a change, in addition to its key and value.
const CHANGE_BYTES: usize = 64;

const BUSY: kv::Error = kv::Error::Busy {
    reason: "writes are limited, because a store is behind with its flushes, compactions or replicas",
};

static DELAYS: LazyLock<Histogram> = LazyLock::new(|| {
    base::metrics::latency(
        "ferrite_storage_throttle_seconds",
        "Time that writes waited because a store was behind with its flushes, compactions or replicas.",
    )
});
static REJECTED: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_storage_throttle_rejected_total",
        "Writes that were rejected as busy, because they would have waited too long for a store that is behind.",
    )
});

/// The write limits of the stores, as far as this store knows them.
pub trait WriteLimits: Send + Sync + 'static {
    /// Returns the stores that limit the writes to a region, the slowest first. Every write calls this.
    fn limiting_stores(&self, region: RegionId) -> Vec<StoreId>;
    /// Returns the bytes per second that this store may write to `store`, if there is a limit.
    fn rate(&self, store: StoreId) -> Option<u64>;
}

/// The entrance for writes. Clones share their rates. The default delays nothing.
#[derive(Clone, Default)]
pub struct Throttle(Option<Arc<Buckets>>);

struct Buckets {
    limits: Box<dyn WriteLimits>,
    by_store: Mutex<BTreeMap<StoreId, Bucket<oneshot::Sender<()>>>>,
}

/// A token bucket and the writes that wait for it. A write passes while there is no debt, so its size is not limited.
struct Bucket<W> {
    /// In bytes.
    tokens: TokenBucket,
    waiting: FairQueue<(u64, W)>,
    /// A task is releasing the waiting writes.
    is_draining: bool,
}

impl Throttle {
    pub fn new(limits: impl WriteLimits) -> Throttle {
        LazyLock::force(&DELAYS);
        LazyLock::force(&REJECTED);
        Throttle(Some(Arc::new(Buckets {
            limits: Box::new(limits),
            by_store: Mutex::default(),
        })))
    }

    /// Waits until a write may proceed. `cost` is called only while there is a limit, and returns 0 for a write that passes.
    pub(crate) async fn admit(&self, call: &Call, cost: impl FnOnce() -> u64) -> Result<(), kv::Error> {
        let Some(buckets) = &self.0 else { return Ok(()) };
        let stores = buckets.limits.limiting_stores(call.ctx.region);
        match (!stores.is_empty()).then(cost) {
            None | Some(0) => Ok(()),
            // Boxed, so that this rare path does not enlarge every write.
            Some(cost) => trace::wait(Stage::Queue, Box::pin(buckets.pass(call, stores, cost))).await,
        }
    }
}

/// Returns the cost of a raw put.
pub(crate) fn put_cost(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + CHANGE_BYTES) as u64
}

/// Returns the cost of a command. A prewrite also pays for its commit, which removes each lock and adds a commit record.
pub(crate) fn command_cost(command: &Command) -> u64 {
    if let Command::Apply(apply) = command {
        let puts = apply.updates().map(|update| match &update.op {
            UpdateOp::Put(value) => put_cost(update.key.encoded(), value),
            UpdateOp::Counter(_) => put_cost(update.key.encoded(), b""),
            UpdateOp::Delete => 0,
        });
        return puts.sum();
    }
    let Command::Prewrite(prewrite) = command else { return 0 };
    let puts = prewrite.mutations.iter().filter_map(|mutation| {
        let key = mutation.key.encoded();
        Some(put_cost(key, mutation.op.value()?) + 2 * put_cost(key, b""))
    });
    puts.sum()
}

impl Buckets {
    async fn pass(self: &Arc<Self>, call: &Call, stores: Vec<StoreId>, cost: u64) -> Result<(), kv::Error> {
        // Leave half of the request's time for replication, so that its outcome is known.
        let start = runtime::now();
        let until = start + WAIT_MAX.min(call.deadline.since(start) / 2);
        let passed = async {
            for store in stores {
                if let Some(turn) = self.enter(store, call.ctx.priority, cost)? {
                    turn.await.or(Err(kv::Error::Shutdown))?;
                }
            }
            Ok(())
        };
        let outcome = runtime::timeout_at(until, pin!(passed)).await.unwrap_or(Err(BUSY));
        DELAYS.observe(runtime::now().since(start).as_secs_f64());
        outcome.inspect_err(|_| REJECTED.inc())
    }

    /// Takes `cost` from a store's bucket, or queues for it and returns the signal to wait for.
    fn enter(
        self: &Arc<Self>,
        store: StoreId,
        priority: Priority,
        cost: u64,
    ) -> Result<Option<oneshot::Receiver<()>>, kv::Error> {
        let Some(rate) = self.limits.rate(store) else {
            return Ok(None);
        };
        let (now, mut by_store) = (runtime::now(), self.by_store.lock());
        let bucket = by_store.entry(store).or_insert_with(|| Bucket::new(now));
        if bucket.try_take(now, rate, cost) {
            return Ok(None);
        }
        if bucket.waiting.len_of(priority) >= WAITING_MAX {
            return Err(BUSY);
        }
        let (sender, receiver) = oneshot::channel();
        bucket.waiting.push(priority, (cost, sender));
        if !std::mem::replace(&mut bucket.is_draining, true) {
            runtime::spawn(self.clone().drain(store));
        }
        Ok(Some(receiver))
    }

    /// Releases the waiting writes of a store at its current rate, until none is left.
    async fn drain(self: Arc<Self>, store: StoreId) {
        while let Some(pause) = self.release(store) {
            runtime::sleep(pause).await;
        }
    }

    /// Returns the time until the next call, if writes still wait.
    fn release(&self, store: StoreId) -> Option<Duration> {
        let rate = self.limits.rate(store).unwrap_or(u64::MAX);
        let mut by_store = self.by_store.lock();
        let bucket = by_store.get_mut(&store)?;
        bucket.waiting.extract(|(_, sender)| sender.is_closed());
        // A write that has just timed out is charged anyway.
        let pause = bucket.release(runtime::now(), rate, |sender| sender.send(()).unwrap_or_default());
        bucket.is_draining = pause.is_some();
        pause
    }
}

impl<W> Bucket<W> {
    fn new(now: MonoTime) -> Bucket<W> {
        Bucket {
            tokens: TokenBucket::holding(now, 0.0),
            waiting: FairQueue::default(),
            is_draining: false,
        }
    }

    /// Takes `cost` unless the write has to queue.
    fn try_take(&mut self, now: MonoTime, rate: u64, cost: u64) -> bool {
        let limit = Limit::with_burst(rate as f64, BURST);
        self.tokens.refill(now, limit);
        self.waiting.is_empty() && self.tokens.reserve(now, limit, cost as f64, Duration::ZERO).is_some()
    }

    /// Passes the writes that are due to `wake`. Returns the time until the next call, if writes still wait.
    fn release(&mut self, now: MonoTime, rate: u64, mut wake: impl FnMut(W)) -> Option<Duration> {
        let limit = Limit::with_burst(rate as f64, BURST);
        self.tokens.refill(now, limit);
        while self.tokens.balance(now, limit) >= 0.0 {
            let (cost, write) = self.waiting.pop(|(cost, _)| *cost)?;
            self.tokens.take(now, limit, cost as f64);
            wake(write);
        }
        (!self.waiting.is_empty()).then(|| self.tokens.wait(now, limit, 0.0).clamp(PAUSE_MIN, PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests;
