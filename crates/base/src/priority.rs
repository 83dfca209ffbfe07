//! Request priorities, and weighted fair queueing between them.
//!
//! A priority matters only while requests wait. Each priority that has waiting requests then gets a share of the resource in the
//! ratio 16:4:1, so a low priority is slow but never starves. The algorithm is stride scheduling.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    Low,
    #[default]
    Medium,
    High,
}

impl Priority {
    /// All priorities, highest first.
    pub const ALL: [Priority; 3] = [Priority::High, Priority::Medium, Priority::Low];

    /// Returns the share of a contended resource, relative to the other priorities.
    pub const fn weight(self) -> u64 {
        match self {
            Priority::Low => 1,
            Priority::Medium => 4,
            Priority::High => 16,
        }
    }
}

/// One value for each priority.
#[derive(Clone, Debug, Default)]
pub struct PerPriority<T>([T; 3]);

impl<T> PerPriority<T> {
    pub fn from_fn(value: impl FnMut(Priority) -> T) -> PerPriority<T> {
        PerPriority([Priority::Low, Priority::Medium, Priority::High].map(value))
    }
}

impl<T> Index<Priority> for PerPriority<T> {
    type Output = T;

    fn index(&self, priority: Priority) -> &T {
        &self.0[priority as usize]
    }
}

impl<T> IndexMut<Priority> for PerPriority<T> {
    fn index_mut(&mut self, priority: Priority) -> &mut T {
        &mut self.0[priority as usize]
    }
}

/// Decides which priority is served next.
#[derive(Debug, Default)]
pub struct Shares {
    /// How far each priority is ahead of the last one served, in cost divided by weight.
    lead: PerPriority<u64>,
}

impl Shares {
    /// Returns the waiting priority that is furthest behind its share.
    pub fn next(&self, is_waiting: impl Fn(Priority) -> bool) -> Option<Priority> {
        let waiting = Priority::ALL.into_iter().filter(|priority| is_waiting(*priority));
        waiting.min_by_key(|priority| self.lead[*priority])
    }

    /// Records that `priority` was served. An idle priority earns no credit for later.
    pub fn charge(&mut self, priority: Priority, cost: u64) {
        let served = self.lead[priority];
        for lead in &mut self.lead.0 {
            *lead = lead.saturating_sub(served);
        }
        self.lead[priority] = cost.saturating_mul(Priority::High.weight() / priority.weight());
    }
}

/// A queue that is FIFO within each priority. The caller limits its length.
#[derive(Debug)]
pub struct FairQueue<T> {
    queues: PerPriority<VecDeque<T>>,
    shares: Shares,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue {
            queues: PerPriority::default(),
            shares: Shares::default(),
        }
    }
}

impl<T> FairQueue<T> {
    pub fn len(&self) -> usize {
        self.queues.0.iter().map(VecDeque::len).sum()
    }

    pub fn len_of(&self, priority: Priority) -> usize {
        self.queues[priority].len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn push(&mut self, priority: Priority, item: T) {
        self.queues[priority].push_back(item);
    }

    /// Removes the next item, and charges its cost to its priority.
    pub fn pop(&mut self, cost: impl FnOnce(&T) -> u64) -> Option<T> {
        let priority = self.shares.next(|priority| self.len_of(priority) > 0)?;
        let item = self.queues[priority].pop_front()?;
        self.shares.charge(priority, cost(&item));
        Some(item)
    }

    /// Removes and returns the items that match, without charging for them.
    pub fn extract(&mut self, matches: impl Fn(&T) -> bool) -> Vec<T> {
        let mut extracted = Vec::new();
        for queue in self.queues.0.iter_mut().filter(|queue| queue.iter().any(&matches)) {
            let (matching, rest): (VecDeque<T>, _) = queue.drain(..).partition(&matches);
            *queue = rest;
            extracted.extend(matching);
        }
        extracted
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::{High, Low, Medium};
    use super::*;

    fn serve(queue: &mut FairQueue<Priority>, items: usize, cost: fn(&Priority) -> u64) -> [usize; 3] {
        let served: Vec<_> = (0..items).filter_map(|_| queue.pop(cost)).collect();
        Priority::ALL.map(|priority| served.iter().filter(|served| **served == priority).count())
    }

    fn fill(queue: &mut FairQueue<Priority>, priorities: &[Priority]) {
        for priority in priorities {
            (0..1000).for_each(|_| queue.push(*priority, *priority));
        }
    }

    #[test]
    fn waiting_priorities_share_by_weight_and_cost() {
        let mut queue = FairQueue::default();
        fill(&mut queue, &Priority::ALL);
        assert_eq!(serve(&mut queue, 210, |_| 1), [160, 40, 10]);
        assert_eq!(serve(&mut queue, 60, |item| if *item == High { 16 } else { 1 }), [10, 40, 10]);
    }

    #[test]
    fn an_idle_priority_earns_no_credit() {
        let mut queue = FairQueue::default();
        fill(&mut queue, &[Medium]);
        assert_eq!(serve(&mut queue, 500, |_| 1), [0, 500, 0]);
        fill(&mut queue, &[Low]);
        assert_eq!(serve(&mut queue, 50, |_| 1), [0, 40, 10]);
        assert_eq!(queue.extract(|item| *item == Low).len(), 990);
        assert_eq!(queue.len(), 460);
    }
}
