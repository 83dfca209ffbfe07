//! Limits how many Raft snapshots are received at once. The others wait in a queue, where repairs come first.
//!
//! A transfer is never interrupted, and one that balances is slow during a repair. So balancing leaves a quarter of the slots
//! free. With four slots and ten balancing moves, three run, and a repair starts as soon as it arrives.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Why a snapshot is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A region lacks this replica: it is lost, corrupt, far behind, or on a store that is being removed.
    Repair,
    Balancing,
}

#[derive(Clone, Default)]
pub struct Slots(Arc<Mutex<State>>);

/// The arrays are indexed by priority.
#[derive(Default)]
struct State {
    count: usize,
    taken: [usize; 2],
    waiting: [VecDeque<oneshot::Sender<Slot>>; 2],
}

/// The right to transfer a snapshot, until it is dropped.
pub struct Slot {
    slots: Slots,
    priority: Priority,
}

impl Slots {
    /// Changes the number of slots. Transfers in progress keep theirs.
    pub fn set_count(&self, count: usize) {
        self.0.lock().count = count;
        self.grant();
    }

    /// Joins the queue, unless `waiting_max` others of this priority are in it. Dropping the result leaves the queue.
    pub fn request(&self, priority: Priority, waiting_max: usize) -> Option<oneshot::Receiver<Slot>> {
        let ((sender, receiver), mut state) = (oneshot::channel(), self.0.lock());
        let waiting = &mut state.waiting[priority as usize];
        if waiting.len() >= waiting_max {
            waiting.retain(|waiter| !waiter.is_closed());
        }
        if waiting.len() >= waiting_max {
            return None;
        }
        waiting.push_back(sender);
        drop(state);
        self.grant();
        Some(receiver)
    }

    fn grant(&self) {
        loop {
            let Some((priority, waiter)) = self.0.lock().take_next() else {
                return;
            };
            let slots = self.clone();
            // If the waiter has just left, the slot is dropped, and so passed on.
            drop(waiter.send(Slot { slots, priority }));
        }
    }
}

impl State {
    fn take_next(&mut self) -> Option<(Priority, oneshot::Sender<Slot>)> {
        if self.taken.iter().sum::<usize>() >= self.count {
            return None;
        }
        let limits = [
            (Priority::Repair, self.count),
            (Priority::Balancing, (self.count * 3 / 4).max(1)),
        ];
        limits.into_iter().find_map(|(priority, taken_max)| {
            let (taken, waiting) = (&mut self.taken[priority as usize], &mut self.waiting[priority as usize]);
            let waiter =
                std::iter::from_fn(|| waiting.pop_front_if(|_| *taken < taken_max)).find(|waiter| !waiter.is_closed())?;
            *taken += 1;
            Some((priority, waiter))
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.0.lock().taken[self.priority as usize] -= 1;
        self.slots.grant();
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::{Balancing, Repair};
    use super::*;

    #[test]
    fn a_repair_finds_a_free_slot_or_gets_the_next_one() {
        let slots = Slots::default();
        slots.set_count(4);
        let request = |priority| slots.request(priority, 1).unwrap();
        let mut running = Vec::from([Balancing; 3].map(|priority| request(priority).try_recv().unwrap()));
        let mut balancing = request(Balancing);
        assert!(slots.request(Balancing, 1).is_none(), "the queue is full");
        let _first = request(Repair).try_recv().unwrap();
        drop(request(Repair));
        let mut second = request(Repair);
        assert!(second.try_recv().is_err());
        running.pop();
        let _second = second.try_recv().unwrap();
        assert!(balancing.try_recv().is_err());
        slots.set_count(5);
        assert!(balancing.try_recv().is_ok());
    }
}
