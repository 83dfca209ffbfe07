//! The memory of the large messages that the entry port buffers, from their prefix until the client's connection has taken them.
//!
//! Each client connection can hold only its [`Share`], so one that reads slowly leaves the rest to the others.
//!
//! The budget is separate from the store's budget for responses. Two entry nodes could otherwise each wait for memory that their
//! store's responses to the other one hold.

use net::limits::{Budget, Reservation};

/// A message up to this size is limited only by the number of streams.
pub const UNCOUNTED_BYTES: usize = 256 << 10;
/// It takes this many connections to use up the budget.
pub const SHARES: usize = 8;

/// What one client connection may take of the budget.
#[derive(Clone)]
pub struct Share(Budget);

/// The memory of one message, unless that is small.
pub type Memory = Option<Reservation>;

impl Share {
    pub fn of(budget: &Budget) -> Share {
        Share(budget.share(SHARES))
    }

    /// Returns true if a message waits, or the next one would.
    pub fn is_used_up(&self) -> bool {
        self.0.is_exhausted()
    }

    /// Returns `None` unless the whole message fits now.
    pub fn try_reserve(&self, bytes: usize) -> Option<Memory> {
        match bytes {
            ..=UNCOUNTED_BYTES => Some(None),
            _ if bytes > self.0.size() => None,
            _ => self.0.try_reserve(bytes).map(Some),
        }
    }

    /// Waits for memory. A message that exceeds the share counts as all of it.
    pub async fn reserve(&self, bytes: usize) -> Memory {
        match bytes {
            ..=UNCOUNTED_BYTES => None,
            _ => Some(self.0.reserve(bytes).await),
        }
    }
}
