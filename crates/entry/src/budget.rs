//! The memory of the large messages that the entry port buffers, from their prefix until the client's connection has taken them.
//!
//! Each client connection can hold only its [`Share`], so one that reads slowly leaves the rest to the others.
//!
//! The budget is separate from the store's budget for responses. Two entry nodes could otherwise each wait for memory that their
//! store's responses to the other one hold.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A message up to this size is limited only by the number of streams.
pub const UNCOUNTED_BYTES: usize = 256 << 10;
/// It takes this many connections to use up the budget.
pub const SHARES: usize = 8;

/// Its semaphores have one permit per KiB.
pub struct Budget {
    all: Arc<Semaphore>,
    share_kib: usize,
}

/// What one client connection may take of the budget.
#[derive(Clone)]
pub struct Share {
    own: Arc<Semaphore>,
    all: Arc<Semaphore>,
    kib: usize,
}

/// The memory of one message.
#[derive(Default)]
pub struct Reservation {
    _permits: Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)>,
}

impl Budget {
    pub fn new(bytes: usize) -> Budget {
        let share_kib = ((bytes >> 10) / SHARES).clamp(1, u32::MAX as usize);
        let all = Arc::new(Semaphore::new(share_kib * SHARES));
        Budget { all, share_kib }
    }

    /// Returns the share of a new connection.
    pub fn share(&self) -> Share {
        Share {
            own: Arc::new(Semaphore::new(self.share_kib)),
            all: self.all.clone(),
            kib: self.share_kib,
        }
    }
}

impl Share {
    /// Returns true if a message waits, or the next one would. The first in line holds all permits that are free.
    pub fn is_used_up(&self) -> bool {
        self.own.available_permits() == 0 || self.all.available_permits() == 0
    }

    /// Returns `None` unless the whole message fits now.
    pub fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        if bytes <= UNCOUNTED_BYTES {
            return Some(Reservation::default());
        }
        let take = |pool: &Arc<Semaphore>| pool.clone().try_acquire_many_owned((bytes >> 10) as u32).ok();
        let _permits = Some((take(&self.own)?, take(&self.all)?));
        Some(Reservation { _permits })
    }

    /// Waits for memory. A message that exceeds the share counts as all of it, so its size needs another limit.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        if bytes <= UNCOUNTED_BYTES {
            return Reservation::default();
        }
        let permits = (bytes >> 10).min(self.kib) as u32;
        // In this order, a connection never queues for more than its share.
        let own = self.own.clone().acquire_many_owned(permits).await.ok();
        let all = self.all.clone().acquire_many_owned(permits).await.ok();
        Reservation { _permits: own.zip(all) }
    }
}
