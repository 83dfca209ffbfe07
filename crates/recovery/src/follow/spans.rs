//! [`SpanSet`]: a set of keys of one family, which a feed reports region by region.

use backup::span;
use base::Ts;
use proto::ferrite_backup::Span;

/// Ascending spans that neither overlap nor touch. Each has the earliest timestamp with which a part of it was inserted.
#[derive(Default)]
pub struct SpanSet(Vec<(Span, Ts)>);

impl SpanSet {
    pub fn insert(&mut self, mut span: Span, mut ts: Ts) {
        let first = self.0.partition_point(|(old, _)| ends_before(old, &span));
        let end = self.0.partition_point(|(old, _)| !ends_before(&span, old));
        for (old, since) in self.0.drain(first..end) {
            if !span.end.is_empty() && span::is_before(&span.end, &old.end) {
                span.end = old.end;
            }
            span.start = span.start.min(old.start);
            ts = ts.min(since);
        }
        self.0.insert(first, (span, ts));
    }

    /// Returns the earliest timestamp of the removed keys.
    pub fn remove(&mut self, span: &Span) -> Option<Ts> {
        let mut removed = Vec::new();
        for (old, since) in std::mem::take(&mut self.0) {
            let Some(shared) = span::clip(&old, &span.start, &span.end) else {
                self.0.push((old, since));
                continue;
            };
            removed.push(since);
            let above = span::after(&old, &shared.end);
            let below = (old.start < shared.start).then_some(Span {
                end: shared.start,
                ..old
            });
            self.0.extend(below.into_iter().chain(above).map(|rest| (rest, since)));
        }
        removed.into_iter().min()
    }

    pub fn covers(&self, span: &Span) -> bool {
        self.iter()
            .any(|(old, _)| span::clip(span, &old.start, &old.end).as_ref() == Some(span))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &(Span, Ts)> {
        self.0.iter()
    }
}

/// Returns true if some keys lie between the two spans.
fn ends_before(lower: &Span, upper: &Span) -> bool {
    !lower.end.is_empty() && lower.end < upper.start
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(text: &'static str) -> Span {
        let (start, end) = text.split_once('-').unwrap();
        let (start, end) = (start.into(), end.into());
        Span { family: 0, start, end }
    }

    #[test]
    fn parts_join_and_are_removed_at_other_boundaries() {
        let mut set = SpanSet::default();
        for (text, ts) in [("e-g", 7), ("x-", 9), ("-c", 6), ("c-e", 5), ("d-f", 8), ("y-z", 9)] {
            set.insert(span(text), Ts(ts));
        }
        assert_eq!(set.0, [(span("-g"), Ts(5)), (span("x-"), Ts(9))]);
        assert!(set.covers(&span("b-f")) && !set.covers(&span("f-y")));
        let removed = ["g-x", "b-d", "f-y"].map(|text| set.remove(&span(text)));
        assert_eq!(removed, [None, Some(Ts(5)), Some(Ts(5))]);
        assert_eq!(set.0, [(span("-b"), Ts(5)), (span("d-f"), Ts(5)), (span("y-"), Ts(9))]);
        set.remove(&span("-"));
        assert!(set.is_empty());
    }
}
