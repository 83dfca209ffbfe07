//! The memory budget of responses, which count from their first pair until the connection has sent them.
//!
//! The size of a response is not known in advance, so a read takes [`ResponseQuota`] as its response grows. If the budget is used
//! up, the read drops what it has built and queues for the [`Turn`]. One read at a time holds the turn. It starts again once the
//! total is within the budget, and may then exceed it. Memory is therefore bounded by the budget plus about one response, and a
//! read that waits holds none, which rules out deadlocks.
//!
//! Small responses never wait, so other work continues while the budget is used up. A finished response only counts ([`Share`]).

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use prometheus::IntGauge;
use proto::kvrpcpb::KvPair;
use tokio::sync::{Mutex, MutexGuard, Notify};

use super::{
    BATCH_RESPONSE_BYTES, LimitExceeded, RESPONSE_BUDGET_BYTES, RESPONSE_BYTES_MAX, RESPONSES_WAITING_MAX, SMALL_RESPONSE_BYTES,
};

/// Responses up to this size are not counted, because a stream has at most about a thousand pending.
const UNCOUNTED_BYTES: usize = 2 << 10;

static BYTES_MAX: AtomicUsize = AtomicUsize::new(RESPONSE_BYTES_MAX);

static PROCESS: LazyLock<Budget> = LazyLock::new(|| {
    let held = base::metrics::gauge(
        "ferrite_server_answer_bytes",
        "Bytes of responses that are being built or waiting for the client to read them.",
    );
    let waiting = base::metrics::gauge(
        "ferrite_server_responses_waiting",
        "Reads that wait for memory for their response.",
    );
    Budget::new(RESPONSE_BUDGET_BYTES, held, waiting)
});

struct Budget {
    bytes_max: AtomicUsize,
    held: IntGauge,
    waiting: IntGauge,
    /// Fair, so reads get the turn in their order of arrival.
    turn: Mutex<()>,
    /// Wakes the holder of the turn.
    freed: Notify,
}

impl Budget {
    fn new(bytes_max: usize, held: IntGauge, waiting: IntGauge) -> Budget {
        Budget {
            bytes_max: AtomicUsize::new(bytes_max),
            held,
            waiting,
            turn: Mutex::new(()),
            freed: Notify::new(),
        }
    }

    fn has_capacity_for(&self, bytes: usize) -> bool {
        self.held.get() as usize + bytes <= self.bytes_max.load(Ordering::Relaxed)
    }

    async fn wait_for_turn(&'static self) -> Result<Turn, LimitExceeded> {
        struct Waiting(&'static IntGauge);
        impl Drop for Waiting {
            fn drop(&mut self) {
                assert!(self.0.get() > 0, "the budget counts every read that waits");
                self.0.dec();
            }
        }
        if self.waiting.get() as usize >= RESPONSES_WAITING_MAX {
            return Err(LimitExceeded::Answers);
        }
        self.waiting.inc();
        let _waiting = Waiting(&self.waiting);
        let turn = self.turn.lock().await;
        while !self.has_capacity_for(0) {
            self.freed.notified().await;
        }
        Ok(Turn { _guard: turn })
    }
}

/// Sets the memory of all responses in the process, beyond which large responses wait, and the limit of one. Call it before
/// serving requests.
pub fn set_response_limits(budget_bytes: usize, bytes_max: usize) {
    PROCESS.bytes_max.store(budget_bytes, Ordering::Relaxed);
    BYTES_MAX.store(bytes_max, Ordering::Relaxed);
}

/// Returns the limit on the keys and values of one response.
pub fn response_bytes_max() -> usize {
    BYTES_MAX.load(Ordering::Relaxed)
}

/// The right to build one response that exceeds the budget, with [`ResponseQuota::beyond_budget`].
pub struct Turn {
    _guard: MutexGuard<'static, ()>,
}

impl Turn {
    /// Waits for earlier reads, and until responses are within the budget. Fails at once if too many reads wait.
    pub async fn wait() -> Result<Turn, LimitExceeded> {
        PROCESS.wait_for_turn().await
    }
}

/// Bytes that count against the response budget until this is dropped.
pub struct Share {
    budget: &'static Budget,
    bytes: usize,
}

impl Share {
    /// Counts a finished response.
    pub fn of(bytes: usize) -> Share {
        let mut share = Share::empty(&PROCESS);
        if bytes > UNCOUNTED_BYTES {
            share.grow(bytes);
        }
        share
    }

    /// Returns true if this is a small response that should be dropped: the budget is used up, and the client has fallen behind
    /// by `unread` responses. Nothing else limits small responses that were started before their size was known.
    pub fn is_excess(&self, unread: usize) -> bool {
        self.bytes <= SMALL_RESPONSE_BYTES && self.bytes * unread >= BATCH_RESPONSE_BYTES && !self.budget.has_capacity_for(0)
    }

    fn empty(budget: &'static Budget) -> Share {
        Share { budget, bytes: 0 }
    }

    fn grow(&mut self, bytes: usize) {
        self.budget.held.add(bytes as i64);
        self.bytes += bytes;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if self.bytes > 0 {
            assert!(self.budget.held.get() >= self.bytes as i64, "the budget counts every share");
            self.budget.held.sub(self.bytes as i64);
            self.budget.freed.notify_one();
        }
    }
}

/// Wraps `bytes`, so that they count against the budget until the connection has sent them or closed.
pub fn counted(bytes: Bytes) -> Bytes {
    struct Counted {
        bytes: Bytes,
        _share: Share,
    }
    impl AsRef<[u8]> for Counted {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    match Share::of(bytes.len()) {
        Share { bytes: 0, .. } => bytes,
        _share => Bytes::from_owner(Counted { bytes, _share }),
    }
}

/// The remaining size allowance of a response that is being built.
pub struct ResponseQuota {
    /// Bytes of keys and values.
    left: usize,
    /// Memory that is not in `share` yet. The share grows in steps, and the first step is allowed even if the budget is used up.
    uncounted: usize,
    may_exceed_budget: bool,
    share: Share,
}

impl Default for ResponseQuota {
    fn default() -> ResponseQuota {
        ResponseQuota::of(response_bytes_max())
    }
}

impl ResponseQuota {
    /// Allows `bytes` of keys and values.
    pub fn of(bytes: usize) -> ResponseQuota {
        ResponseQuota {
            left: bytes,
            uncounted: 0,
            may_exceed_budget: false,
            share: Share::empty(&PROCESS),
        }
    }

    /// For the response of the read that holds the [`Turn`].
    pub fn beyond_budget() -> ResponseQuota {
        ResponseQuota {
            may_exceed_budget: true,
            ..ResponseQuota::default()
        }
    }

    /// Accounts for a pair of `bytes` bytes. A failure changes nothing.
    pub fn take(&mut self, bytes: usize) -> Result<(), LimitExceeded> {
        let left = self.left.checked_sub(bytes).ok_or(LimitExceeded::Answer)?;
        let mut uncounted = self.uncounted + size_of::<KvPair>() + bytes;
        if uncounted > SMALL_RESPONSE_BYTES {
            if !self.may_exceed_budget && !self.share.budget.has_capacity_for(uncounted) {
                return Err(LimitExceeded::Answers);
            }
            self.share.grow(std::mem::take(&mut uncounted));
        }
        (self.left, self.uncounted) = (left, uncounted);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt as _, poll};

    use super::*;

    const MIB: usize = 1 << 20;

    fn budget(bytes_max: usize) -> &'static Budget {
        let gauge = || IntGauge::new("test", "test").expect("a valid name");
        Box::leak(Box::new(Budget::new(bytes_max, gauge(), gauge())))
    }

    fn within(budget: &'static Budget, quota: ResponseQuota) -> ResponseQuota {
        let share = Share::empty(budget);
        ResponseQuota { share, ..quota }
    }

    #[tokio::test]
    async fn large_responses_take_turns_and_small_ones_do_not_wait() {
        let budget = budget(4 * MIB);
        assert_eq!(
            within(budget, ResponseQuota::default()).take(5 * MIB),
            Err(LimitExceeded::Answers)
        );
        let first = budget.wait_for_turn().await.expect("no read waits");
        let mut unsent = within(budget, ResponseQuota::beyond_budget());
        unsent.take(5 * MIB).expect("the holder of the turn may exceed the budget");
        let (mut second, mut third) = (pin!(budget.wait_for_turn()), pin!(budget.wait_for_turn()));
        assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
        drop(first);
        assert!(poll!(&mut second).is_pending(), "the first response has not been sent");
        within(budget, ResponseQuota::default()).take(1000).expect("it is small");
        drop(unsent);
        assert!(poll!(&mut third).is_pending(), "it arrived later");
        drop(second.await.expect("the memory is free"));
        drop(third.await.expect("the turn is free"));
        assert_eq!((budget.held.get(), budget.waiting.get()), (0, 0));
    }

    #[test]
    fn small_responses_are_dropped_only_beyond_the_budget_and_for_a_client_that_is_behind() {
        let budget = budget(MIB);
        let share = |bytes| {
            let mut share = Share::empty(budget);
            share.grow(bytes);
            share
        };
        let small = share(SMALL_RESPONSE_BYTES);
        assert!(!small.is_excess(1000));
        let large = share(MIB);
        assert_eq!([3, 4].map(|unread| small.is_excess(unread)), [false, true]);
        assert!(!large.is_excess(1000), "it has waited for its turn");
    }

    #[tokio::test]
    async fn the_queue_is_bounded() {
        let budget = budget(MIB);
        let _turn = budget.wait_for_turn().await.expect("no read waits");
        let mut queue: Vec<_> = (0..RESPONSES_WAITING_MAX).map(|_| Box::pin(budget.wait_for_turn())).collect();
        assert!(queue.iter_mut().all(|read| read.now_or_never().is_none()));
        assert_eq!(budget.wait_for_turn().await.err(), Some(LimitExceeded::Answers));
        drop(queue);
        assert_eq!(budget.waiting.get(), 0);
    }
}
