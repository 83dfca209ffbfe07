//! Limits the requests in flight and their memory. One caller can take half of each budget, so a slow one does not block the rest.
//!
//! The budgets are separate from those of the relay and the store, which a request needs while it holds these.

use std::time::Duration;

use net::limits::{Budget, Reservation};

use crate::failure::{Code, Failure};

const REQUESTS_MAX: usize = 8192;
/// The memory of a watch without changes, or of a waiter.
const WAIT_BYTES: usize = 4 << 10;
const MEMORY_BYTES_MIN: usize = 32 << 20;
const MEMORY_BYTES_MAX: usize = 2 << 30;

/// The budgets of an entry port, or with [`Share`], one caller's parts of them.
pub struct Budgets<T = Budget> {
    pub requests: T,
    /// Watches, waits for locks, and the runs that a node keeps.
    pub waits: T,
    /// Large bodies, until their requests have finished.
    pub bodies: T,
    /// Large responses and events, until the connection has sent them.
    pub responses: T,
    /// The buffers of watches.
    pub watches: T,
}

/// One caller's half of a budget.
pub struct Share {
    budget: Budget,
    /// Completes "too many".
    what: &'static str,
}

impl Budgets {
    pub fn new(memory_bytes: usize) -> Budgets {
        let bytes = memory_bytes.clamp(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX);
        Budgets {
            requests: Budget::new(REQUESTS_MAX),
            waits: Budget::new(bytes / WAIT_BYTES),
            bodies: Budget::new(bytes),
            responses: Budget::new(bytes),
            watches: Budget::new(2 * bytes),
        }
    }

    /// Returns the shares of a new caller.
    pub fn shares(&self) -> Budgets<Share> {
        let share = |whole: &Budget, what| Share {
            budget: whole.share(2),
            what,
        };
        Budgets {
            requests: share(&self.requests, "requests"),
            waits: share(&self.waits, "watches and waiters"),
            bodies: share(&self.bodies, "large requests"),
            responses: share(&self.responses, "large responses"),
            watches: share(&self.watches, "busy watches"),
        }
    }
}

impl Share {
    /// An amount that exceeds the whole share takes all of it.
    pub fn try_take(&self, amount: usize) -> Option<Reservation> {
        self.budget.try_reserve(amount)
    }

    /// Takes one unit, or fails.
    pub fn admit(&self) -> Result<Reservation, Failure> {
        self.try_take(1).ok_or_else(|| self.busy())
    }

    /// Returns false, and changes nothing, unless the difference is free.
    pub fn try_grow(&self, reservation: &mut Reservation, amount: usize) -> bool {
        self.budget.try_grow(reservation, amount)
    }

    /// Like [`Share::try_take`], but waits in line for up to `patience`.
    pub async fn take(&self, amount: usize, patience: Duration) -> Result<Reservation, Failure> {
        if let Some(reservation) = self.try_take(amount) {
            return Ok(reservation);
        }
        let waited = Box::pin(tokio::time::timeout(patience, self.budget.reserve(amount))).await;
        waited.map_err(|_| self.busy())
    }

    pub fn busy(&self) -> Failure {
        let message = format!("the entry port has too many {}: retry later, or use another node", self.what);
        Failure::new(Code::Unavailable, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_caller_that_does_not_read_holds_only_half() {
        let budgets = Budgets::new(0);
        let [slow, second, third] = [(); 3].map(|()| budgets.shares().responses);
        let unsent = slow.try_take(usize::MAX).expect("free").attach(vec![1]);
        let mut queued = std::pin::pin!(slow.take(1, Duration::from_secs(600)));
        assert!(futures::poll!(&mut queued).is_pending());
        let _other_half = second.try_take(usize::MAX).expect("the slow caller waits in its own line");
        let rejected = third.take(1, Duration::ZERO).await.expect_err("used up");
        assert_eq!(rejected.code(), Code::Unavailable);
        drop(unsent);
        queued.await.expect("the response was sent");
    }
}
