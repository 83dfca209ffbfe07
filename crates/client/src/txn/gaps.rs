//! Remembers the ranges in which a transaction has deleted every key, so that its next scans start behind them.
//!
//! A loop that takes and deletes the first key of a range would otherwise read all deleted keys again in each round. The scan that
//! found a gap has read it, so the commit validates it. Keys are in wire form.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::keys::KeyRange;
use crate::scan::after;

/// A transaction can drain this many ranges in turn.
const GAPS_MAX: usize = 64;

/// Clones share the gaps, because a scan does not borrow its transaction.
#[derive(Clone, Default)]
pub(super) struct Gaps(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The most recent last.
    ranges: Vec<KeyRange>,
    /// Counts the keys that may have become visible.
    writes: u64,
}

impl Gaps {
    /// Returns `range` without the gap at which its scan would start.
    pub fn skip(&self, range: KeyRange, is_reverse: bool) -> KeyRange {
        let (state, mut rest) = (self.0.lock(), range.clone());
        for gap in state.ranges.iter().filter(|gap| range.hull(gap) == range) {
            if is_reverse && gap.end == range.end && (rest.end.is_empty() || gap.start < rest.end) {
                rest.end.clone_from(&gap.start);
            } else if !is_reverse && gap.start == range.start && !gap.end.is_empty() && gap.end > rest.start {
                rest.start.clone_from(&gap.end);
            }
        }
        rest
    }

    /// Starts a scan of `range`. Call the result with its first key.
    pub fn on_scan(&self, range: KeyRange, is_reverse: bool) -> impl FnOnce(Bytes) + use<> {
        let (shared, writes) = (self.0.clone(), self.0.lock().writes);
        move |first| {
            let gap = if is_reverse {
                KeyRange::from(after(&first)..range.end)
            } else {
                KeyRange::from(range.start..first.clone())
            };
            let mut state = shared.lock();
            // An empty end would be unbounded.
            if state.writes == writes && !first.is_empty() && !gap.is_empty() {
                state.ranges.retain(|known| gap.hull(known) != gap);
                let excess = state.ranges.len().saturating_sub(GAPS_MAX - 1);
                state.ranges.drain(..excess);
                state.ranges.push(gap);
            }
        }
    }

    /// Notes a key that scans may now return.
    pub fn on_visible(&self, key: &Bytes) {
        let mut state = self.0.lock();
        state.writes += 1;
        state.ranges.retain(|gap| !gap.contains(key));
    }
}
