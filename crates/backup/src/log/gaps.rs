//! What gaps prevent, and how the operator sees them. The log has one for each region and segment that an event has covered.

use proto::ferrite_backup::{Family, Gap, Span};

use super::Interval;
use crate::{migrate, span};

/// The cause of the gap of fenced keys. The log has their last state, but their writes go to another cluster.
pub const SWITCHOVER: &str = "a switchover";
/// The cause of a standby's gap. A follower that resumes recognizes the gap by it.
pub const STANDBY: &str = "a standby";

/// Returns the times that a restore of the `selected` keys must avoid.
///
/// Fenced keys are whole, and may stay so forever. They must not hold back the other keys of their cluster. Nor may the kind of
/// keys that a switchover has fenced first hide the last writes of the other kind.
pub fn preventing(mut gaps: Vec<Gap>, selected: &[Span]) -> Vec<Gap> {
    gaps.retain(|gap| match &gap.span {
        Some(keys) if gap.cause == SWITCHOVER => span::has_all(keys, selected),
        keys => span::overlap(keys.as_slice(), selected),
    });
    let is_txn = |gap: &Gap| gap.span.as_ref().is_some_and(|span| span.family() == Family::Txn);
    let [raw, txn] = [false, true].map(|of_txn| {
        let fences = gaps.iter().filter(|gap| gap.cause == SWITCHOVER && is_txn(gap) == of_txn);
        Interval::of_gaps(&Vec::from_iter(fences.cloned()))
    });
    for gap in gaps.iter_mut().filter(|gap| gap.cause == SWITCHOVER) {
        let (own, others) = if is_txn(gap) { (&txn, &raw) } else { (&raw, &txn) };
        let period = own.iter().find(|period| period.contains(Interval::of_gap(gap).from));
        if let Some(both) = period.and_then(|period| others.iter().find_map(|other| other.intersect(*period))) {
            gap.after_ts = gap.after_ts.max(both.from.0 - 1);
        }
    }
    gaps
}

/// Returns false for a transactional gap among the raw keys of API V2, such as the destruction of a keyspace leaves.
pub fn may_have_keys(gap: &Gap) -> bool {
    let is_raw = |key: &[u8]| key.starts_with(b"r");
    let span = gap.span.as_ref().filter(|span| span.family() == Family::Txn);
    !span.is_some_and(|span| is_raw(&span.start) && is_raw(&span.end))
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
    fn a_switchover_prevents_only_the_times_after_its_last_fence() {
        let all = |family| span::new_span(family, "".into(), "".into());
        let (txn, raw) = (Family::Txn, Family::RawDefault);
        let recorded = [(raw, 10, 12), (raw, 10, 31), (txn, 14, 31), (raw, 50, 60)].map(|(family, after_ts, before_ts)| Gap {
            span: Some(all(family)),
            cause: SWITCHOVER.to_owned(),
            ..gap(("-", after_ts, before_ts))
        });
        let prevented = |selected: &[Span]| {
            let periods = Interval::of_gaps(&preventing(recorded.to_vec(), selected));
            Vec::from_iter(periods.iter().map(|times| (times.from.0, times.to.0)))
        };
        assert_eq!(prevented(&[all(txn), all(raw)]), [(15, 30), (51, 59)]);
        assert_eq!(prevented(&[all(raw)]), [(11, 30), (51, 59)]);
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
