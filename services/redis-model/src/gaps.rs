//! Ranges of a collection that are known to contain no element.
//!
//! A removed element leaves a tombstone in the cluster until GC drops it. A scan for the first element of a queue would pass the
//! tombstone of every earlier pop. The head therefore lists a few empty ranges, and scans skip them. Forgetting a gap costs only
//! time, but a gap must never contain an element.

use bytes::Bytes;

use crate::layout::{Span, successor};

pub(crate) const GAPS_MAX: usize = 8;
/// Longer bounds are rounded towards the inside of the gap.
const BOUND_BYTES_MAX: usize = 64;

/// Disjoint empty ranges of folded subkeys, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gaps(Vec<Span>);

impl Gaps {
    pub fn from_spans(spans: Vec<Span>) -> Gaps {
        Gaps(spans)
    }

    pub fn spans(&self) -> &[Span] {
        &self.0
    }

    /// Returns the parts of `span` that can contain elements, in ascending order.
    pub fn subtract_from(&self, span: &Span) -> Vec<Span> {
        let (mut parts, mut rest) = (Vec::new(), span.clone());
        for gap in &self.0 {
            if gap.end > rest.start && gap.start < rest.end {
                parts.push(Span::new(rest.start, gap.start.clone()));
                rest.start = gap.end.clone();
            }
        }
        parts.push(rest);
        parts.retain(|part| !part.is_empty());
        parts
    }

    /// Records that `span` is empty.
    pub fn add(&mut self, span: Span) {
        let Some(mut span) = shorten(span) else { return };
        self.0.retain(|gap| {
            let touches = gap.start <= span.end && span.start <= gap.end;
            if touches {
                span = Span::new((&gap.start).min(&span.start).clone(), (&gap.end).max(&span.end).clone());
            }
            !touches
        });
        let at = self.0.partition_point(|gap| gap.start < span.start);
        self.0.insert(at, span);
        self.evict(Some(at));
    }

    /// Splits the gap that contains a new element.
    pub fn on_insert(&mut self, subkey: &[u8]) {
        let Some(at) = self.0.iter().position(|gap| gap.contains(subkey)) else {
            return;
        };
        let Span { start, end } = self.0[at].clone();
        let halves = [
            Span::new(start, Bytes::copy_from_slice(subkey)),
            Span::new(successor(subkey), end),
        ];
        self.0.splice(at..=at, halves.into_iter().filter_map(shorten));
        self.evict(None);
    }

    /// Extends the gaps that end or start exactly at a removed element.
    pub fn on_remove(&mut self, subkey: &[u8]) {
        let is_adjacent = |gap: &Span| gap.end == subkey || gap.start.strip_suffix(&[0]) == Some(subkey);
        if self.0.iter().any(is_adjacent) {
            self.add(Span::new(Bytes::copy_from_slice(subkey), successor(subkey)));
        }
    }

    /// Forgets the narrowest gap other than `keep`, if there are too many.
    fn evict(&mut self, keep: Option<usize>) {
        let candidates = (0..self.0.len()).filter(|at| Some(*at) != keep);
        if self.0.len() > GAPS_MAX
            && let Some(narrowest) = candidates.max_by_key(|at| narrowness(&self.0[*at]))
        {
            self.0.remove(narrowest);
        }
    }
}

/// Orders gaps from wide to narrow: by the length of their bounds' common prefix, and then by the difference of the next bytes.
fn narrowness(gap: &Span) -> (usize, u8) {
    let common = gap.start.iter().zip(&gap.end).take_while(|(start, end)| start == end).count();
    let next = |bound: &Bytes| bound.get(common).copied().unwrap_or(0);
    (common, u8::MAX - next(&gap.end).wrapping_sub(next(&gap.start)))
}

fn shorten(mut span: Span) -> Option<Span> {
    if span.start.len() > BOUND_BYTES_MAX {
        span.start = base::codec::prefix_end(&span.start[..BOUND_BYTES_MAX])?.into();
    }
    span.end.truncate(BOUND_BYTES_MAX);
    (!span.is_empty()).then_some(span)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_insert_splits_a_gap_and_its_removal_joins_the_halves() {
        let mut gaps = Gaps::default();
        gaps.add(Span::new("b", "y"));
        gaps.on_insert(b"m");
        let parts = [Span::new("a", "b"), Span::new("m", "m\0"), Span::new("y", "z")];
        assert_eq!(gaps.subtract_from(&Span::new("a", "z")), parts);
        gaps.on_remove(b"m");
        assert_eq!(gaps.spans(), [Span::new("b", "y")]);
    }

    #[test]
    fn a_burst_of_inserts_keeps_the_wide_gaps() {
        let mut gaps = Gaps::default();
        gaps.add(Span::new("a", "z"));
        (0..100).for_each(|n| gaps.on_insert(format!("m{n:03}").as_bytes()));
        assert_eq!(gaps.spans().len(), GAPS_MAX);
        assert_eq!(gaps.spans().first(), Some(&Span::new("a", "m000")));
        assert_eq!(gaps.spans().last(), Some(&Span::new("m099\0", "z")));
    }

    #[test]
    fn long_bounds_shrink_the_gap() {
        let (mut gaps, long) = (Gaps::default(), [b'm'; 100]);
        gaps.add(Span::new("a", "z"));
        gaps.on_insert(&long);
        assert!(
            gaps.spans()
                .iter()
                .all(|gap| !gap.contains(&long) && gap.end.len() <= BOUND_BYTES_MAX)
        );
        assert_eq!(gaps.spans().len(), 2);
    }
}
