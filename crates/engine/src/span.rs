//! Half-open key ranges.

use std::ops::Bound;

use bytes::Bytes;

use crate::KEY_BYTES_MAX;

/// Sorts after every valid key, and represents a missing upper bound.
static AFTER_ALL_KEYS: [u8; KEY_BYTES_MAX + 1] = [0xff; KEY_BYTES_MAX + 1];

/// The keys in `[start, end)`. It is empty if `start >= end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub start: Bytes,
    pub end: Bytes,
}

/// Returns the smallest key that is greater than `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Sorts the spans, and joins those that overlap or touch.
pub fn coalesce(spans: &mut Vec<Span>) {
    spans.sort_by(|a, b| a.start.cmp(&b.start));
    spans.dedup_by(|next, previous| {
        let touches = next.start <= previous.end;
        if touches {
            *previous = previous.hull(next);
        }
        touches
    });
}

impl Span {
    /// Converts a range of the [`Engine`](crate::Engine) trait, in which an empty `end` means no upper bound.
    pub fn new(start: &[u8], end: &[u8]) -> Span {
        // One buffer for both saves allocations, and every cursor needs a span.
        let mut rest = Bytes::from([start, end].concat());
        let start = rest.split_to(start.len());
        let end = if rest.is_empty() {
            Bytes::from_static(&AFTER_ALL_KEYS)
        } else {
            rest
        };
        Span { start, end }
    }

    /// The keys from `first` up to and including `last`.
    pub fn inclusive(first: &[u8], last: &[u8]) -> Span {
        Span {
            start: Bytes::copy_from_slice(first),
            end: successor(last),
        }
    }

    /// The bounds for a walk over a memtable.
    pub fn bounds(&self) -> [Bound<&[u8]>; 2] {
        let is_unbounded = self.end.as_ptr() == AFTER_ALL_KEYS.as_ptr();
        let end = if is_unbounded {
            Bound::Unbounded
        } else {
            Bound::Excluded(&*self.end)
        };
        [Bound::Included(&*self.start), end]
    }

    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && *key < *self.end
    }

    pub fn covers(&self, other: &Span) -> bool {
        self.start <= other.start && other.end <= self.end
    }

    pub fn overlaps(&self, other: &Span) -> bool {
        (&self.start).max(&other.start) < (&self.end).min(&other.end)
    }

    pub fn intersection(&self, other: &Span) -> Span {
        Span {
            start: (&self.start).max(&other.start).clone(),
            end: (&self.end).min(&other.end).clone(),
        }
    }

    /// The smallest span that covers both.
    pub fn hull(&self, other: &Span) -> Span {
        Span {
            start: (&self.start).min(&other.start).clone(),
            end: (&self.end).max(&other.end).clone(),
        }
    }

    /// The non-empty parts before and after `other`.
    pub fn without(&self, other: &Span) -> impl Iterator<Item = Span> + use<> {
        let before = Span {
            start: self.start.clone(),
            end: (&self.end).min(&other.start).clone(),
        };
        let after = Span {
            start: (&self.start).max(&other.end).clone(),
            end: self.end.clone(),
        };
        [before, after].into_iter().filter(|part| !part.is_empty())
    }

    /// The non-empty parts outside all of `others`.
    pub fn without_all(&self, others: &[Span]) -> Vec<Span> {
        let cut = |parts: Vec<Span>, other| parts.iter().flat_map(|part| part.without(other)).collect();
        others.iter().fold(vec![self.clone()], cut)
    }

    /// Estimates the share of this span's keys that are in `part`, assuming that they are evenly distributed. That is
    /// good enough only to schedule compactions, which must not wait for the disk. Sizes come from [summaries](crate::summary).
    pub fn share_of(&self, part: &Span) -> f64 {
        (self.position(&part.end) - self.position(&part.start)).max(0.0)
    }

    /// Interpolates `key` between the bounds, from 0 to 1.
    fn position(&self, key: &[u8]) -> f64 {
        if *key <= *self.start {
            return 0.0;
        }
        if *key >= *self.end {
            return 1.0;
        }
        let shared = self.start.iter().zip(&self.end).take_while(|(a, b)| a == b).count();
        let number = |key: &[u8]| {
            let mut head = [0u8; 8];
            let rest = key.get(shared..).unwrap_or_default();
            let len = rest.len().min(8);
            head[..len].copy_from_slice(&rest[..len]);
            u64::from_be_bytes(head) as f64
        };
        let (low, high) = (number(&self.start), number(&self.end));
        if high > low {
            ((number(key) - low) / (high - low)).clamp(0.0, 1.0)
        } else {
            0.5
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span::new(start.as_bytes(), end.as_bytes())
    }

    #[test]
    fn without_keeps_the_parts_on_both_sides() {
        let without = |start, end| span("c", "f").without(&span(start, end)).collect::<Vec<_>>();
        assert_eq!(without("d", "e"), [span("c", "d"), span("e", "f")]);
        assert_eq!(without("a", "d"), [span("d", "f")]);
        assert_eq!(without("e", ""), [span("c", "e")]);
        assert_eq!(without("a", "c"), [span("c", "f")]);
        assert_eq!(without("c", "f"), []);
    }

    #[test]
    fn missing_upper_bound_includes_the_greatest_key() {
        assert!(span("", "").contains(&[0xff; KEY_BYTES_MAX]));
    }

    #[test]
    fn position_is_monotone_and_bounded() {
        assert_eq!([b"a", b"c", b"e"].map(|key| span("b", "d").position(key)), [0.0, 0.5, 1.0]);
        let whole = Span::new(b"prefix\0\0\0\0", b"prefix\0\0\x03\xe8");
        let positions = (0..1000u32).map(|number| whole.position(&[b"prefix".as_slice(), &number.to_be_bytes()].concat()));
        assert!(positions.chain([1.0]).is_sorted());
    }
}
