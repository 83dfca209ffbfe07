//! What gaps prevent, and how the operator sees them. The log has one for each region and segment that an event has covered.

use proto::ferrite_backup::{Gap, Span};

use super::Interval;
use crate::{migrate, span};

/// The cause of the gap of fenced keys. The log has their last state, but their writes go to another cluster.
pub const SWITCHOVER: &str = "a switchover";

/// Returns true if a restore of the `selected` keys must avoid the times of `gap`.
///
/// Fenced keys are whole, and may stay so forever. They must not hold back the other keys of their cluster.
pub fn prevents(gap: &Gap, selected: &[Span]) -> bool {
    match &gap.span {
        Some(keys) if gap.cause == SWITCHOVER => span::has_all(keys, selected),
        keys => span::overlap(keys.as_slice(), selected),
    }
}

/// Joins the gaps of one cause that overlap in time and whose keys overlap or touch. The result covers them, and may cover
/// slightly more.
pub fn merge(gaps: Vec<Gap>) -> Vec<(Interval, String, Span)> {
    let periods = Interval::of_gaps(&gaps);
    let describe = |gap: Gap| (Interval::of_gap(&gap), migrate::gap_cause(&gap), gap.span.unwrap_or_default());
    let mut gaps = Vec::from_iter(gaps.into_iter().map(describe).filter(|(times, ..)| times.from <= times.to));
    let period = |times: &Interval| periods.partition_point(|period| period.to < times.from);
    gaps.sort_by_cached_key(|(times, cause, span)| (period(times), cause.clone(), span.family, span.start.clone()));
    gaps.dedup_by(|(times, cause, span), (merged_times, merged_cause, merged)| {
        let touches = span.family == merged.family && (merged.end.is_empty() || span.start <= merged.end);
        let joins = touches && cause == merged_cause && period(times) == period(merged_times);
        if joins {
            (merged_times.from, merged_times.to) = (merged_times.from.min(times.from), merged_times.to.max(times.to));
            if !merged.end.is_empty() && span::is_before(&merged.end, &span.end) {
                merged.end.clone_from(&span.end);
            }
        }
        joins
    });
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gap((keys, after_ts, before_ts): (&'static str, u64, u64)) -> Gap {
        let (start, end) = keys.split_once('-').unwrap();
        let span = Some(Span {
            family: 0,
            start: start.into(),
            end: end.into(),
        });
        Gap {
            span,
            after_ts,
            before_ts,
            ..Gap::default()
        }
    }

    #[test]
    fn the_regions_of_one_deletion_merge_and_other_deletions_stay_apart() {
        let recorded = [
            ("c-e", 10, 21),
            ("a-c", 10, 20),
            ("x-", 12, 22),
            ("y-z", 10, 20),
            ("b-d", 30, 40),
        ];
        let expected = [("a-e", 10, 21), ("x-", 10, 22), ("b-d", 30, 40)].map(gap);
        assert_eq!(
            merge(recorded.map(gap).into()),
            expected.map(|gap| (Interval::of_gap(&gap), "a range deletion".to_owned(), gap.span.unwrap()))
        );
    }
}
