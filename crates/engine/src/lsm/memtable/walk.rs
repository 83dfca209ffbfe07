//! Iterates over a key range of a memtable.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::stripe::Stripe;
use super::{Group, Memtable, Place};

/// The number of keys that a walk fetches at once. It starts small, because most scans are short.
const STEP_MIN: usize = 2;
const STEP_MAX: usize = 64;

/// The state of a key as a reader sees it.
pub struct Entry {
    pub key: Bytes,
    /// `None` if it is deleted.
    pub value: Option<Bytes>,
}

/// An iterator over a range in one direction. It holds no lock between steps.
pub struct Walk {
    memtable: Arc<Memtable>,
    /// The group that has all keys of the range. Without one, the walk uses the sorted index.
    group: Option<Group>,
    seqno: u64,
    forward: bool,
    /// The bounds of the range that has not been fetched, if any remains.
    rest: Option<[Bound<Bytes>; 2]>,
    taken: VecDeque<Entry>,
    step: usize,
}

impl Walk {
    pub(super) fn new(
        memtable: Arc<Memtable>,
        group: Option<Group>,
        bounds: [Bound<&[u8]>; 2],
        seqno: u64,
        forward: bool,
    ) -> Walk {
        let mut walk = Walk {
            memtable,
            group,
            seqno,
            forward,
            rest: None,
            // A group has a key, but a range of the sorted index is often empty.
            taken: group.map_or_else(VecDeque::new, |_| VecDeque::with_capacity(STEP_MIN)),
            step: STEP_MIN,
        };
        walk.take_from(bounds);
        walk
    }

    fn take_from(&mut self, bounds @ [low, high]: [Bound<&[u8]>; 2]) {
        match self.group {
            Some(group) => self.take_from_group(group, bounds),
            None => self.take_from_order(bounds),
        }
        if let Some(last) = self.taken.get(self.step - 1) {
            let passed = Bound::Excluded(last.key.clone());
            self.rest = Some(if self.forward {
                [passed, high.map(Bytes::copy_from_slice)]
            } else {
                [low.map(Bytes::copy_from_slice), passed]
            });
        }
        self.step = (self.step * 4).min(STEP_MAX);
    }

    fn take_from_order(&mut self, [low, high]: [Bound<&[u8]>; 2]) {
        let order = self.memtable.order.read();
        let (mut range, forward) = (order.range::<[u8], _>((low, high)), self.forward);
        let mut places = std::iter::from_fn(|| Some(*(if forward { range.next() } else { range.next_back() })?.1));
        let mut next = [Place { stripe: 0, slot: 0 }; STEP_MAX];
        loop {
            let mut count = 0;
            for place in places.by_ref().take(self.step - self.taken.len()) {
                next[count] = place;
                count += 1;
            }
            if count == 0 {
                return;
            }
            self.taken.reserve(count);
            // Holding two stripes could deadlock with another walk, once writers wait for both.
            for same in next[..count].chunk_by(|a, b| a.stripe == b.stripe) {
                let stripe = self.memtable.stripes[same[0].stripe as usize].0.read();
                same.iter().for_each(|place| stripe.prefetch(place.slot));
                self.taken
                    .extend(same.iter().filter_map(|place| entry(&stripe, place.slot, self.seqno)));
            }
        }
    }

    fn take_from_group(&mut self, group: Group, [low, high]: [Bound<&[u8]>; 2]) {
        let stripe = self.memtable.stripes[group.stripe].0.read();
        let slots = stripe.group(group.hash);
        let count_above = |key: &[u8]| stripe.count_above(slots, |other| other > key);
        let count_from = |key: &[u8]| stripe.count_above(slots, |other| other >= key);
        let first = match high {
            Bound::Included(key) => count_above(key),
            Bound::Excluded(key) => count_from(key),
            Bound::Unbounded => 0,
        };
        let end = match low {
            Bound::Included(key) => count_from(key),
            Bound::Excluded(key) => count_above(key),
            Bound::Unbounded => slots.len(),
        };
        let mut descending = slots[first..end.max(first)].iter();
        while self.taken.len() < self.step
            && let Some(slot) = if self.forward {
                descending.next_back()
            } else {
                descending.next()
            }
        {
            if let Some(entry) = entry(&stripe, *slot, self.seqno) {
                self.taken.push_back(entry);
            }
        }
    }
}

impl Iterator for Walk {
    type Item = Entry;

    fn next(&mut self) -> Option<Entry> {
        if self.taken.is_empty()
            && let Some(rest) = self.rest.take()
        {
            self.take_from(rest.each_ref().map(|bound| bound.as_ref().map(|key| &**key)));
        }
        self.taken.pop_front()
    }
}

fn entry(stripe: &Stripe, slot: u32, seqno: u64) -> Option<Entry> {
    Some(Entry {
        value: stripe.value(slot, seqno)?.map(|value| stripe.share(value)),
        key: stripe.share_key(slot),
    })
}
