//! Decides which part of an [`Index`] the sweeper reads next.
//!
//! **Problem.** Each entry that was swept leaves a tombstone until the cluster's GC drops it, by default after a day. A scan from
//! the start of the index would pass all of them, and time out on a busy pool. Yet entries can be anywhere: no proxy may have run
//! when they were due, or their commit may have been slow.
//!
//! **Rule.** The *front* follows the clock, and never looks further back than [`LAG_MS`]. A *review* covers the rest. It walks
//! from the front back to time 0, in slices that are as wide as one scan can pass quickly, and pauses between them.

use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;

use crate::error::Abort;
use crate::layout::{Index, Layout, Span};

/// How far the front stays behind the clock, to leave time for commits that are in flight.
const LAG_MS: u64 = 5000;
/// The width of a review's first slice, and the pause between two reviews.
const REVIEW_MS: u64 = 60_000;
/// The most by which a slice is wider or narrower than the one before.
const GROWTH_MAX: f64 = 8.0;
/// A slice should take this long, or less if requests time out soon.
const SLICE_TIME: Duration = Duration::from_secs(1);
/// The pause after an empty slice, as a multiple of the time that it took.
const PAUSE_RATIO: u32 = 50;

#[derive(Default)]
pub(super) struct Cursor {
    /// Where the front continues. It is `None` at first and after a failure.
    front: Option<Bytes>,
    review: Option<Review>,
    /// The Unix milliseconds before which no slice is read.
    paused_until_ms: u64,
}

/// The slice that a review has reached.
struct Review {
    end_ms: u64,
    width_ms: u64,
    /// The key at which the slice continues, if some of its entries have been swept.
    resume: Bytes,
}

impl Cursor {
    /// Sweeps a page at the front, and one of the review if that is due. Returns true if more entries may be due.
    ///
    /// `sweep` handles the first entries of a span, removes their range from it, and returns true if there were any. `timeout` is
    /// that of its requests.
    pub fn advance(
        &mut self,
        layout: &Layout,
        index: Index,
        now_ms: u64,
        timeout: Duration,
        mut sweep: impl FnMut(&mut Span) -> Result<bool, Abort>,
    ) -> Result<bool, Abort> {
        let lag_ms = now_ms.saturating_sub(LAG_MS);
        let recent = layout.due(index, lag_ms..now_ms + 1);
        let mut span = Span::new(self.front.get_or_insert(recent.start.clone()).clone(), recent.end);
        if !span.is_empty() {
            // The front may have fallen behind more tombstones than a scan can pass. A new review covers what it skips.
            sweep(&mut span).inspect_err(|abort| {
                if matches!(abort, Abort::Failed(_)) {
                    *self = Cursor::default();
                }
            })?;
        }
        let has_more = !span.is_empty();
        self.front = Some(if has_more { span.start } else { recent.start });
        if now_ms < self.paused_until_ms {
            return Ok(has_more);
        }

        let review = self.review.get_or_insert_with(|| Review::before(lag_ms, REVIEW_MS));
        let start_ms = review.end_ms.saturating_sub(review.width_ms);
        let mut slice = layout.due(index, start_ms..review.end_ms);
        slice.start = slice.start.max(review.resume.clone());
        let began = MonoTime::now();
        let has_found = sweep(&mut slice).inspect_err(|abort| {
            if matches!(abort, Abort::Failed(_)) {
                review.narrow();
            }
        })?;
        let took = MonoTime::now().since(began);
        if !slice.is_empty() {
            review.resume = slice.start;
            return Ok(true);
        }
        let goal = SLICE_TIME.min(timeout.div_f64(GROWTH_MAX));
        let growth = goal.div_duration_f64(took).clamp(GROWTH_MAX.recip(), GROWTH_MAX);
        let width_ms = (review.width_ms as f64 * growth) as u64;
        self.review = (start_ms > 0).then(|| Review::before(start_ms, width_ms));
        if self.review.is_none() {
            self.paused_until_ms = now_ms + REVIEW_MS;
        } else if !has_found {
            self.paused_until_ms = now_ms + (took.min(goal) * PAUSE_RATIO).as_millis() as u64;
        }
        Ok(has_more || has_found)
    }
}

impl Review {
    fn before(end_ms: u64, width_ms: u64) -> Review {
        Review {
            end_ms,
            width_ms: width_ms.max(1),
            resume: Bytes::new(),
        }
    }

    /// Drops the older part of a slice that has failed. A single millisecond is left to a later review, after the cluster's GC.
    fn narrow(&mut self) {
        let end_ms = self.end_ms.saturating_sub((self.width_ms == 1).into());
        *self = Review::before(end_ms, self.width_ms / GROWTH_MAX as u64);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::Error;
    use crate::layout::{Stamp, successor};

    const NOW_MS: u64 = 1_800_000_000_000;

    /// Runs a cursor for `passes` seconds over entries and tombstones at the given times. A scan returns up to two entries, and
    /// fails if it passes more than 100 tombstones. Returns the number of entries that are left.
    fn left_after(passes: u64, entries: &[u64], tombstones: impl IntoIterator<Item = u64>) -> usize {
        let layout = Layout::new(Bytes::new());
        let times = entries.iter().map(|time| (*time, true));
        let times = times.chain(tombstones.into_iter().map(|time| (time, false)));
        let record = |((time, is_live), n)| (layout.garbage(time, Stamp::new(n, 0)), is_live);
        let mut index: BTreeMap<Bytes, bool> = times.zip(0..).map(record).collect();
        let mut cursor = Cursor::default();
        for pass in 0..passes {
            let sweep = |span: &mut Span| {
                let (mut found, mut passed) = (Vec::new(), 0);
                for (key, is_live) in index.range(span.start.clone()..span.end.clone()) {
                    passed += usize::from(!is_live);
                    found.extend(is_live.then(|| key.clone()));
                    if passed > 100 {
                        return Err(Error::Unavailable("timed out".into()).into());
                    } else if found.len() == 2 {
                        break;
                    }
                }
                span.start = found.get(1).map_or(span.end.clone(), |last| successor(last));
                index.extend(found.iter().map(|key| (key.clone(), false)));
                Ok(!found.is_empty())
            };
            drop(cursor.advance(&layout, Index::Garbage, NOW_MS + pass * 1000, Duration::from_secs(60), sweep));
        }
        index.values().filter(|is_live| **is_live).count()
    }

    #[test]
    fn entries_of_any_age_are_found_and_later_ones_are_not() {
        let entries = [0, 1, 1, 1, NOW_MS / 2, NOW_MS - 7000, NOW_MS, NOW_MS + 9000, NOW_MS * 2];
        assert_eq!(left_after(1000, &entries, []), 1);
    }

    #[test]
    fn entries_between_many_tombstones_are_found() {
        let entries = [5, NOW_MS - 86_400_000, NOW_MS - 3_333_333, NOW_MS + 20_000];
        assert_eq!(left_after(3000, &entries, (1..2000).map(|n| NOW_MS - n * 10_000)), 0);
    }

    #[test]
    fn a_millisecond_that_no_scan_can_pass_hides_no_other() {
        let entries = [NOW_MS - 3001, NOW_MS - 2999, NOW_MS - 900_001, NOW_MS - 899_999];
        let crowded = [[NOW_MS - 3000; 200], [NOW_MS - 900_000; 200]];
        assert_eq!(left_after(3000, &entries, crowded.concat()), 0);
    }
}
