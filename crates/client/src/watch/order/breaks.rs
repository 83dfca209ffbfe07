//! The breaks in history that a follower's watch has received and not delivered. A batch ends at the first of them.

use std::collections::BTreeSet;

use base::Ts;

use crate::watch::Break;

/// Breaks may use this much memory even if the watch's buffer is smaller. Beyond the limit, the watch ends as too old.
pub(super) const BYTES_MIN: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Breaks {
    waiting: BTreeSet<Break>,
    bytes: usize,
}

impl Breaks {
    /// Adds a break unless it is a duplicate, and returns the memory in use.
    pub fn insert(&mut self, found: Break) -> usize {
        let size = found.size();
        if self.waiting.insert(found) {
            self.bytes += size;
        }
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the timestamp of the first break above `checkpoint`.
    pub fn first_after(&self, checkpoint: Ts) -> Option<Ts> {
        self.waiting.iter().map(|found| found.ts).find(|ts| *ts > checkpoint)
    }

    pub fn take_up_to(&mut self, checkpoint: Ts) -> Vec<Break> {
        let mut taken = Vec::new();
        while self.waiting.first().is_some_and(|first| first.ts <= checkpoint) {
            taken.extend(self.waiting.pop_first());
        }
        self.bytes -= taken.iter().map(Break::size).sum::<usize>();
        taken
    }
}
