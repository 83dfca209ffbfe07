//! A budget of memory or of requests, from which each caller can get a limited share.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An amount that callers reserve and return. Waiters are served in order. Clones draw on the same amount.
///
/// A reservation that exceeds the whole budget takes all of it, so the size of an input needs another limit.
#[derive(Clone)]
pub struct Budget {
    free: Arc<Semaphore>,
    size: usize,
    /// What is free in the budget that this one is a share of.
    whole: Option<Arc<Semaphore>>,
}

/// An amount that returns to its budget when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    own: OwnedSemaphorePermit,
    whole: Option<OwnedSemaphorePermit>,
}

struct Attached<B> {
    bytes: B,
    _reservation: Reservation,
}

impl Budget {
    pub fn new(size: usize) -> Budget {
        let size = size.clamp(1, Semaphore::MAX_PERMITS);
        Budget {
            free: Arc::new(Semaphore::new(size)),
            size,
            whole: None,
        }
    }

    /// Returns the budget of one caller, which can hold one of this many `parts`. Its reservations also count in this budget.
    pub fn share(&self, parts: usize) -> Budget {
        assert!(self.whole.is_none(), "a share has no shares");
        Budget {
            whole: Some(self.free.clone()),
            ..Budget::new(self.size / parts)
        }
    }

    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns true if nothing is free. That is always so while a caller waits, because the first in line holds what is free.
    pub fn is_exhausted(&self) -> bool {
        self.whole
            .iter()
            .chain([&self.free])
            .any(|free| free.available_permits() == 0)
    }

    /// Returns `None` unless the amount is free now.
    pub fn try_reserve(&self, amount: usize) -> Option<Reservation> {
        self.try_take(self.permits(amount))
    }

    /// Waits in line until the amount is free.
    pub async fn reserve(&self, amount: usize) -> Reservation {
        let take = async |free: &Arc<Semaphore>| {
            let permit = free.clone().acquire_many_owned(self.permits(amount)).await;
            permit.expect("the semaphore is never closed")
        };
        // In this order, a caller never queues for more than its share.
        let own = take(&self.free).await;
        let whole = match &self.whole {
            Some(whole) => Some(take(whole).await),
            None => None,
        };
        Reservation { own, whole }
    }

    /// Raises a `reservation` of this budget to `amount`. Returns false, and changes nothing, unless the difference is free now.
    #[must_use]
    pub fn try_grow(&self, reservation: &mut Reservation, amount: usize) -> bool {
        let Some(more) = self.try_take(self.permits(amount).saturating_sub(reservation.amount() as u32)) else {
            return false;
        };
        reservation.own.merge(more.own);
        if let Some((whole, more)) = reservation.whole.as_mut().zip(more.whole) {
            whole.merge(more);
        }
        true
    }

    fn try_take(&self, permits: u32) -> Option<Reservation> {
        let take = |free: &Arc<Semaphore>| free.clone().try_acquire_many_owned(permits).ok();
        let own = take(&self.free)?;
        let whole = match &self.whole {
            Some(whole) => Some(take(whole)?),
            None => None,
        };
        Some(Reservation { own, whole })
    }

    /// A semaphore grants at most `u32::MAX` permits at once.
    fn permits(&self, amount: usize) -> u32 {
        u32::try_from(amount.min(self.size)).unwrap_or(u32::MAX)
    }
}

impl Reservation {
    pub fn amount(&self) -> usize {
        self.own.num_permits()
    }

    /// Returns all but `amount` to the budget.
    pub fn shrink_to(&mut self, amount: usize) {
        let excess = self.amount().saturating_sub(amount);
        for permit in self.whole.iter_mut().chain([&mut self.own]) {
            drop(permit.split(excess));
        }
    }

    /// Keeps the reservation for as long as the result, or a part of it, exists.
    pub fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(Attached {
            bytes,
            _reservation: self,
        })
    }
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Attached<B> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_caller_holds_only_its_share_and_waits_in_its_own_line() {
        let budget = Budget::new(100);
        let [slow, second, third] = [(); 3].map(|()| budget.share(2));
        let unsent = slow.try_reserve(usize::MAX).unwrap().attach(vec![1, 2]).slice(1..);
        let mut queued = Box::pin(slow.reserve(1));
        assert!(queued.as_mut().now_or_never().is_none());
        assert!(slow.is_exhausted() && !second.is_exhausted());
        let _other_half = second.try_reserve(50).unwrap();
        assert!(third.is_exhausted() && third.try_reserve(1).is_none());
        drop(unsent);
        assert_eq!(queued.now_or_never().unwrap().amount(), 1);
        assert_eq!(third.try_reserve(50).unwrap().amount(), 50);
    }

    #[test]
    fn a_reservation_grows_and_shrinks_in_the_share_and_in_the_whole() {
        let budget = Budget::new(100);
        let (share, _taken) = (budget.share(2), budget.try_reserve(60).unwrap());
        let mut reservation = share.try_reserve(10).unwrap();
        assert!(!share.try_grow(&mut reservation, 41));
        assert!(share.try_grow(&mut reservation, 40) && budget.is_exhausted());
        reservation.shrink_to(5);
        assert!(budget.try_reserve(36).is_none() && share.try_reserve(35).is_some());
    }
}
