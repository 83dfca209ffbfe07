//! Latches that make compare-and-swap atomic: no other write of its key may be in flight on this leader.
//!
//! Plain writes share the latch of their key, and a compare-and-swap holds it exclusively. A range delete holds the latch of its
//! region exclusively, and every compare-and-swap in the region shares that latch.
//!
//! A write to a range that is journaled for change feeds takes the latches of a compare-and-swap, which order its timestamp.
//!
//! A latch is held until replication responds, even if the client has gone, because a write in flight must finish before the next
//! compare-and-swap reads. Writes from a term that has ended are applied or discarded before the next leader reads.
//!
//! Keys are hashed into a fixed table of latches. A collision causes an unnecessary wait, but never a wrong result. Waiters are
//! served in order of arrival, and their number is bounded by the requests in flight ([`limits`]). To prevent deadlocks, a
//! request takes the region latch first, and then the key latches in ascending order of their slots.

use std::sync::Arc;

use base::RegionId;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// The number of key latches. Collisions are rare, because at most a few thousand writes are in flight.
const KEYS: usize = 4096;
/// The number of region latches. Only a range delete makes other requests wait for one.
const REGIONS: usize = 64;

type Latch = Arc<RwLock<()>>;

/// The latches of one store.
pub struct Latches {
    keys: Box<[Latch]>,
    regions: Box<[Latch]>,
}

/// A guard that releases its latches when dropped.
#[derive(Default)]
pub struct Held {
    shared: Vec<OwnedRwLockReadGuard<()>>,
    exclusive: Vec<OwnedRwLockWriteGuard<()>>,
}

impl Held {
    pub fn is_exclusive(&self) -> bool {
        !self.exclusive.is_empty()
    }
}

impl Default for Latches {
    fn default() -> Latches {
        let table = |len: usize| (0..len).map(|_| Latch::default()).collect();
        Latches {
            keys: table(KEYS),
            regions: table(REGIONS),
        }
    }
}

impl Latches {
    /// Like [`Latches::share`], but returns `None` instead of waiting for an exclusive holder or waiter, which is rare. Because
    /// it never waits, it can take the latches in any order.
    pub fn try_share<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> Option<Held> {
        let shared = keys.map(|key| self.keys[slot(key)].clone().try_read_owned().ok());
        Some(Held {
            shared: shared.collect::<Option<_>>()?,
            exclusive: Vec::new(),
        })
    }

    /// Takes the latches for blind writes of `keys`.
    pub async fn share<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> Held {
        let slots = slots(keys);
        let mut held = Held {
            shared: Vec::with_capacity(slots.len()),
            exclusive: Vec::new(),
        };
        for slot in slots {
            held.shared.push(self.keys[slot].clone().read_owned().await);
        }
        held
    }

    /// Takes the latches for a read-modify-write of `keys` in `region`.
    pub async fn swap<'a>(&self, region: RegionId, keys: impl Iterator<Item = &'a [u8]>) -> Held {
        let mut held = Held {
            shared: vec![self.region(region).clone().read_owned().await],
            exclusive: Vec::new(),
        };
        for slot in slots(keys) {
            held.exclusive.push(self.keys[slot].clone().write_owned().await);
        }
        held
    }

    /// Takes the latch for a range delete in `region`.
    pub async fn range(&self, region: RegionId) -> Held {
        Held {
            shared: Vec::new(),
            exclusive: vec![self.region(region).clone().write_owned().await],
        }
    }

    fn region(&self, region: RegionId) -> &Latch {
        &self.regions[region.0 as usize % REGIONS]
    }
}

fn slot(key: &[u8]) -> usize {
    crc32fast::hash(key) as usize % KEYS
}

/// Returns the distinct table slots of `keys`, in the order of acquisition.
fn slots<'a>(keys: impl Iterator<Item = &'a [u8]>) -> Vec<usize> {
    let mut slots: Vec<usize> = keys.map(slot).collect();
    slots.sort_unstable();
    slots.dedup();
    slots
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const REGION: RegionId = RegionId(7);

    fn keys(keys: &'static [&'static str]) -> impl ExactSizeIterator<Item = &'static [u8]> {
        keys.iter().map(|key| key.as_bytes())
    }

    #[test]
    fn writes_share_a_latch_and_a_swap_is_exclusive() {
        let latches = Latches::default();
        let one = latches.try_share(keys(&["a", "b", "a"])).expect("free");
        let two = latches.share(keys(&["b", "a", "b"])).now_or_never().expect("shared");
        let mut swap = Box::pin(latches.swap(REGION, keys(&["b"])));
        assert!(swap.as_mut().now_or_never().is_none(), "two writes are in flight");
        drop(one);
        assert!(swap.as_mut().now_or_never().is_none(), "a write is in flight");
        let mut late = Box::pin(latches.share(keys(&["b"])));
        assert!(
            late.as_mut().now_or_never().is_none(),
            "a write that came after the swap waits behind it"
        );
        assert!(latches.try_share(keys(&["a", "b"])).is_none(), "nor does it pass");
        drop(two);
        let held = swap.now_or_never().expect("alone now");
        assert!(late.as_mut().now_or_never().is_none());
        latches.share(keys(&["a"])).now_or_never().expect("another key");
        drop(held);
        late.now_or_never().expect("free");
    }

    #[test]
    fn a_range_delete_waits_for_swaps_of_its_region_only() {
        let latches = Latches::default();
        let swap = latches.swap(REGION, keys(&["a"])).now_or_never().expect("free");
        assert!(latches.range(REGION).now_or_never().is_none());
        let other = latches.range(RegionId(8)).now_or_never().expect("another region");
        drop((swap, other));
        let range = latches.range(REGION).now_or_never().expect("free");
        assert!(latches.swap(REGION, keys(&["a"])).now_or_never().is_none());
        latches
            .share(keys(&["a"]))
            .now_or_never()
            .expect("plain writes need no order with a range delete");
        drop(range);
        latches.swap(REGION, keys(&["a"])).now_or_never().expect("free");
    }

    #[test]
    fn dropped_waiters_leave_nothing_held() {
        let latches = Latches::default();
        let held = latches.share(keys(&["a"])).now_or_never().expect("free");
        {
            let mut swap = Box::pin(latches.swap(REGION, keys(&["a"])));
            assert!(swap.as_mut().now_or_never().is_none());
        }
        drop(held);
        latches.swap(REGION, keys(&["a"])).now_or_never().expect("free");
    }
}
