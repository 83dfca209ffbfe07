//! [`Range`]: a half-open range of region keys.

use bytes::Bytes;
use proto::metapb::Region;

/// The region keys `[start, end)`. An empty end is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    pub start: Bytes,
    pub end: Bytes,
}

impl Range {
    pub fn new(start: &Bytes, end: &Bytes) -> Range {
        Range {
            start: start.clone(),
            end: end.clone(),
        }
    }

    pub fn of_region(region: &Region) -> Range {
        Range::new(&region.start_key, &region.end_key)
    }

    pub fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.ends_after(key)
    }

    /// Returns true if `key` is below the end.
    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.is_empty() || *key < *self.end
    }

    /// Returns the common keys, or `None` if there are none.
    pub fn intersection(&self, other: &Range) -> Option<Range> {
        let end = if other.outlasts(self) { &self.end } else { &other.end };
        Some(Range::new((&self.start).max(&other.start), end)).filter(|common| !common.is_empty())
    }

    /// Returns the smallest range that contains both.
    pub fn hull(&self, other: &Range) -> Range {
        let end = if other.outlasts(self) { &other.end } else { &self.end };
        Range::new((&self.start).min(&other.start), end)
    }

    /// Returns the parts that are not in `other`, in order.
    pub fn without(&self, other: &Range) -> Vec<Range> {
        let Some(common) = self.intersection(other) else {
            return vec![self.clone()];
        };
        let before = (self.start < common.start).then(|| Range::new(&self.start, &common.start));
        let after = self.outlasts(&common).then(|| Range::new(&common.end, &self.end));
        before.into_iter().chain(after).collect()
    }

    /// Returns true if this range ends after `other` does.
    pub fn outlasts(&self, other: &Range) -> bool {
        !other.end.is_empty() && self.ends_after(&other.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_agree_with_sets_of_keys() {
        const KEYS: [&str; 5] = ["", "a", "b", "c", "d"];
        let pairs = KEYS.into_iter().flat_map(|start| KEYS.map(|end| (start, end)));
        let ranges = pairs.map(|(start, end)| Range::new(&start.into(), &end.into()));
        let ranges: Vec<Range> = ranges.filter(|range| !range.is_empty()).collect();
        for (left, right) in ranges.iter().flat_map(|left| ranges.iter().map(move |right| (left, right))) {
            let (common, rest) = (left.intersection(right), left.without(right));
            assert!(!rest.iter().any(Range::is_empty), "{left:?} {right:?}");
            for key in KEYS.map(str::as_bytes) {
                let (in_left, in_right) = (left.contains(key), right.contains(key));
                assert_eq!(common.iter().any(|range| range.contains(key)), in_left && in_right);
                assert_eq!(rest.iter().any(|range| range.contains(key)), in_left && !in_right);
                assert!(left.hull(right).contains(key) || !(in_left || in_right));
            }
        }
    }
}
