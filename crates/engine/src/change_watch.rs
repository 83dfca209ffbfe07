//! [`ChangeWatch`]: reports to one consumer where sizes may have changed, so that it need not measure the other key ranges.
//!
//! A write is reported as those of the consumer's ranges that it touches. A flush, a compaction, an ingestion or a range deletion
//! is reported with its own range, which may be much wider than what has changed.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use base::KeyRange;
use parking_lot::{Mutex, RwLock};

use crate::Cf;
use crate::batch::Batch;
use crate::span::{Span, coalesce};

/// More resized ranges than this are reported as their hull.
const RESIZED_MAX: usize = 1024;

/// A change is reported after it has become visible. Until ranges are set, it costs a write one atomic load.
#[derive(Debug, Default)]
pub struct ChangeWatch {
    is_used: AtomicBool,
    /// A flag is set while its range is in `written`, whose lock is taken after this one.
    ranges: RwLock<Vec<(KeyRange, AtomicBool)>>,
    written: Mutex<Vec<usize>>,
    resized: Mutex<Vec<Span>>,
}

impl ChangeWatch {
    /// Replaces the ranges, which must ascend and not overlap. Returns what [`ChangeWatch::take`] would have returned.
    pub fn replace(&self, ranges: impl Iterator<Item = KeyRange>) -> Vec<KeyRange> {
        let new = ranges.map(|range| (range, AtomicBool::new(false))).collect();
        let mut ranges = self.ranges.write();
        self.is_used.store(true, SeqCst);
        let old = std::mem::replace(&mut *ranges, new);
        let written = self.take_from(&old);
        // Writers do not wait while the old ranges are freed.
        drop(ranges);
        written
    }

    /// Returns the ranges that have changed since the last call, in any column family. They may overlap.
    pub fn take(&self) -> Vec<KeyRange> {
        self.take_from(&self.ranges.write())
    }

    pub(crate) fn on_written(&self, batch: &Batch) {
        if !self.is_used.load(SeqCst) {
            return;
        }
        let (ranges, mut at) = (self.ranges.read(), 0);
        let contains = |at: usize, key: &[u8]| ranges.get(at).is_some_and(|(range, _)| range.contains(key));
        for key in batch.ops().iter().map(|op| &op.key()[..]) {
            // Most keys are in the same range or gap as the one before.
            let ends_after = |at: usize| ranges.get(at).is_none_or(|(range, _)| range.ends_after(key));
            if !ends_after(at) || (at > 0 && ends_after(at - 1)) {
                at = ranges.partition_point(|(range, _)| !range.ends_after(key));
            }
            if contains(at, key) && !ranges[at].1.load(SeqCst) && !ranges[at].1.swap(true, SeqCst) {
                self.written.lock().push(at);
            }
        }
    }

    pub(crate) fn on_resized<'a>(&self, spans: impl IntoIterator<Item = (Cf, &'a Span)>) {
        if !self.is_used.load(SeqCst) {
            return;
        }
        let mut resized = self.resized.lock();
        // A compaction of the local family can be unbounded, but changes no data.
        resized.extend(
            spans
                .into_iter()
                .filter(|(cf, _)| *cf != Cf::Local)
                .map(|(_, span)| span.clone()),
        );
        if resized.len() > RESIZED_MAX {
            let hull = resized.drain(..).reduce(|a, b| a.hull(&b));
            resized.extend(hull);
        }
    }

    /// The caller holds the write lock, so it also sees the data of a writer that found a flag set.
    fn take_from(&self, ranges: &[(KeyRange, AtomicBool)]) -> Vec<KeyRange> {
        let reset = |at: usize| {
            ranges[at].1.store(false, SeqCst);
            ranges[at].0.clone()
        };
        let mut resized = std::mem::take(&mut *self.resized.lock());
        coalesce(&mut resized);
        let resized = resized.into_iter().map(|Span { start, end }| KeyRange { start, end });
        self.written.lock().drain(..).map(reset).chain(resized).collect()
    }
}
