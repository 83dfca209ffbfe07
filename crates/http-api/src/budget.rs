//! Limits the requests in flight and their memory. One caller can take half of each budget, so a slow one does not block the rest.
//!
//! The budgets are separate from those of the relay and the store, which a request needs while it holds these.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::failure::{Code, Failure};

const REQUESTS_MAX: usize = 8192;
const MEMORY_BYTES_MIN: usize = 32 << 20;
/// A semaphore grants at most `u32::MAX` permits at once.
const MEMORY_BYTES_MAX: usize = 2 << 30;

/// The budgets of an entry port, or with [`Share`], one caller's parts of them.
pub struct Budgets<T = Budget> {
    pub requests: T,
    /// Large bodies, until their requests have finished. Also the buffers that watches borrow for a large transaction.
    pub bodies: T,
    /// Large responses and events, until the connection has sent them.
    pub responses: T,
    /// The buffers of watches.
    pub watches: T,
}

#[derive(Clone)]
pub struct Budget {
    free: Arc<Semaphore>,
    size: usize,
    /// Completes "too many".
    what: &'static str,
}

/// One caller's access to a budget.
pub struct Share {
    own: Budget,
    all: Budget,
}

/// An amount that returns to its budget when this is dropped.
#[derive(Debug)]
pub struct Held {
    _permits: [OwnedSemaphorePermit; 2],
}

struct Counted {
    bytes: Vec<u8>,
    _held: Held,
}

impl Budgets {
    pub fn new(memory_bytes: usize) -> Budgets {
        let bytes = memory_bytes.clamp(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX);
        Budgets {
            requests: Budget::new(REQUESTS_MAX, "requests"),
            bodies: Budget::new(bytes, "large requests"),
            responses: Budget::new(bytes, "large responses"),
            watches: Budget::new(2 * bytes, "watches"),
        }
    }

    /// Returns the shares of a new caller.
    pub fn shares(&self) -> Budgets<Share> {
        let share = |all: &Budget| Share {
            own: Budget::new(all.size / 2, all.what),
            all: all.clone(),
        };
        Budgets {
            requests: share(&self.requests),
            bodies: share(&self.bodies),
            responses: share(&self.responses),
            watches: share(&self.watches),
        }
    }
}

impl Budget {
    fn new(size: usize, what: &'static str) -> Budget {
        let free = Arc::new(Semaphore::new(size));
        Budget { free, size, what }
    }
}

impl Share {
    /// An amount that exceeds the whole share takes all of it.
    pub fn try_take(&self, amount: usize) -> Option<Held> {
        let take = |budget: &Budget| budget.free.clone().try_acquire_many_owned(self.permits(amount)).ok();
        let _permits = [take(&self.own)?, take(&self.all)?];
        Some(Held { _permits })
    }

    /// Like [`Share::try_take`], but waits in line for up to `patience`.
    pub async fn take(&self, amount: usize, patience: Duration) -> Result<Held, Failure> {
        if let Some(held) = self.try_take(amount) {
            return Ok(held);
        }
        let take = |budget: &Budget| budget.free.clone().acquire_many_owned(self.permits(amount));
        let both = async { Some([take(&self.own).await.ok()?, take(&self.all).await.ok()?]) };
        match Box::pin(tokio::time::timeout(patience, both)).await {
            Ok(Some(_permits)) => Ok(Held { _permits }),
            Ok(None) | Err(_) => Err(self.busy()),
        }
    }

    pub fn busy(&self) -> Failure {
        let message = format!(
            "the entry port has too many {}: retry later, or use another node",
            self.all.what
        );
        Failure::new(Code::Unavailable, message)
    }

    fn permits(&self, amount: usize) -> u32 {
        amount.min(self.own.size) as u32
    }
}

impl Held {
    /// Keeps the amount for as long as the result, or a part of it, exists.
    pub fn attach(self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Counted { bytes, _held: self })
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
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
