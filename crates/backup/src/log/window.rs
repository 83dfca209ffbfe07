//! Computes the restorable times from the names of segments.

use base::Ts;

use super::Interval;
use super::name::{SegmentKind, SegmentName};

/// How a track continues a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// The changes after this timestamp must be applied to the backup.
    pub start: Ts,
    /// The latest time that can be restored.
    pub end: Ts,
}

/// Returns `None` if the log starts after the snapshot. `segments` ascend by their start.
///
/// Replay starts before the snapshot. A raw write, a range deletion or an ingestion can have an earlier timestamp than a backup
/// and still be missing from it, because a backup does not wait for them. It does contain every change that the follower had
/// received before the snapshot was taken. Applying a change twice is harmless.
pub fn reach(segments: &[SegmentName], snapshot_ts: Ts) -> Option<Reach> {
    // An idle segment may be replaced by a longer one, so relying on it would let pruning delete too much.
    let earlier = segments
        .iter()
        .filter(|name| name.to <= snapshot_ts && name.kind != SegmentKind::Idle);
    let start = earlier.map(|name| name.confirmed).max().filter(|ts| *ts > Ts(0))?;
    let (mut covered, mut end) = (start, start);
    for name in segments.iter().filter(|name| name.to > start) {
        if name.from > covered {
            break;
        }
        (covered, end) = (covered.max(name.to), end.max(name.confirmed));
    }
    Some(Reach { start, end })
}

/// Merges the intervals that overlap, and sorts them.
pub fn union(mut intervals: Vec<Interval>) -> Vec<Interval> {
    intervals.sort_by_key(|interval| interval.from);
    intervals.dedup_by(|next, previous| {
        let overlaps = next.from <= previous.to;
        if overlaps {
            previous.to = previous.to.max(next.to);
        }
        overlaps
    });
    check_windows(&intervals);
    intervals
}

/// Returns the latest time up to `ts` that is in none of the `gaps`, which are the result of [`union`].
pub fn last_outside(ts: Ts, gaps: &[Interval]) -> Ts {
    let step = |ts, gap: &Interval| {
        if gap.contains(ts) {
            Ts(gap.from.0.saturating_sub(1))
        } else {
            ts
        }
    };
    gaps.iter().rev().fold(ts, step)
}

/// Like [`last_outside`], for the earliest time from `ts` on.
pub fn first_outside(ts: Ts, gaps: &[Interval]) -> Ts {
    let step = |ts, gap: &Interval| {
        if gap.contains(ts) {
            Ts(gap.to.0.saturating_add(1))
        } else {
            ts
        }
    };
    gaps.iter().fold(ts, step)
}

/// Returns the parts of `window` that are in none of the `gaps`, which are the result of [`union`].
pub fn without(window: Interval, gaps: &[Interval]) -> Vec<Interval> {
    let starts = [Ts(0)]
        .into_iter()
        .chain(gaps.iter().map(|gap| Ts(gap.to.0.saturating_add(1))));
    let ends = gaps.iter().map(|gap| Ts(gap.from.0.saturating_sub(1))).chain([Ts::MAX]);
    starts
        .zip(ends)
        .filter_map(|(from, to)| window.intersect(Interval { from, to }))
        .collect()
}

/// Panics unless the restorable times ascend without overlaps.
fn check_windows(windows: &[Interval]) {
    assert!(
        windows.is_sorted_by(|earlier, later| earlier.to < later.from),
        "the windows must be sorted and disjoint: {windows:?}"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each segment is its start, its end and its confirmed timestamp.
    fn reach_of(segments: &[[u64; 3]], snapshot_ts: u64) -> Option<(u64, u64)> {
        let names = segments.iter().map(|&[from, to, confirmed]| SegmentName {
            from: Ts(from),
            to: Ts(to),
            confirmed: Ts(confirmed),
            id: String::new(),
            files: 0,
            kind: SegmentKind::Plain,
        });
        reach(&Vec::from_iter(names), Ts(snapshot_ts)).map(|reach| (reach.start.0, reach.end.0))
    }

    #[test]
    fn replay_starts_at_what_was_confirmed_before_the_snapshot() {
        let log = [[10, 10, 0], [10, 20, 18], [20, 30, 28], [30, 40, 38]];
        assert_eq!(reach_of(&log, 15), None);
        assert_eq!(reach_of(&log, 29), Some((18, 38)));
        assert_eq!(reach_of(&log, 30), Some((28, 38)));
    }

    #[test]
    fn a_missing_segment_ends_the_reach() {
        let log = [[10, 20, 18], [20, 30, 28], [40, 50, 48], [50, 60, 58]];
        assert_eq!(reach_of(&log, 25), Some((18, 28)));
        assert_eq!(reach_of(&log, 45), Some((28, 28)));
        assert_eq!(reach_of(&log, 55), Some((48, 58)));
        // The follower was still catching up, and the changes after 18 were pruned.
        assert_eq!(reach_of(&[[30, 40, 18], [40, 50, 48]], 45), Some((18, 18)));
    }

    #[test]
    fn segments_of_a_replaced_follower_may_overlap() {
        let log = [[10, 20, 18], [20, 25, 23], [20, 30, 28], [30, 40, 38]];
        assert_eq!(reach_of(&log, 21), Some((18, 38)));
    }

    #[test]
    fn the_nearest_times_skip_gaps_that_touch() {
        let gaps = [(3, 5), (6, 8), (10, 12)].map(|(from, to)| Interval {
            from: Ts(from),
            to: Ts(to),
        });
        let around = [4, 7, 9, 12].map(|ts| (last_outside(Ts(ts), &gaps).0, first_outside(Ts(ts), &gaps).0));
        assert_eq!(around, [(2, 9), (2, 9), (9, 9), (9, 13)]);
        let rest = without(Interval { from: Ts(4), to: Ts(20) }, &gaps);
        assert_eq!(
            Vec::from_iter(rest.iter().map(|times| (times.from.0, times.to.0))),
            [(9, 9), (13, 20)]
        );
    }

    #[test]
    fn overlapping_windows_merge() {
        let intervals = |pairs: &[(u64, u64)]| {
            let interval = |&(from, to)| Interval {
                from: Ts(from),
                to: Ts(to),
            };
            Vec::from_iter(pairs.iter().map(interval))
        };
        assert_eq!(
            union(intervals(&[(8, 9), (3, 6), (1, 6), (2, 4)])),
            intervals(&[(1, 6), (8, 9)])
        );
    }
}
