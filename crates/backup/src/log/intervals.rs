//! Arithmetic on lists of [`Interval`]s.

use base::Ts;

use super::Interval;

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
