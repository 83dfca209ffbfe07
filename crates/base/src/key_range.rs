//! [`KeyRange`]: a range of keys in any encoding. The client exports it, so its public items are a released API.

use std::ops;

use bytes::Bytes;

use crate::codec;

/// A half-open key range. An empty end is unbounded. Create one from `"a".."b"`, `"a"..`, `..` or a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    pub start: Bytes,
    pub end: Bytes,
}

impl KeyRange {
    /// The keys from `start` up to, but not including, `end`.
    pub fn new(start: &Bytes, end: &Bytes) -> KeyRange {
        KeyRange::from(start.clone()..end.clone())
    }

    /// Only `key`.
    pub fn key(key: impl Into<Bytes>) -> KeyRange {
        let start = key.into();
        let end = [&start[..], &[0]].concat().into();
        KeyRange { start, end }
    }

    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> KeyRange {
        let start = prefix.into();
        let end = codec::prefix_end(&start).unwrap_or_default().into();
        KeyRange { start, end }
    }

    /// Returns true if the range has no key.
    pub fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    /// Returns true if `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.ends_after(key)
    }

    /// Returns true if `key` is below the end.
    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.is_empty() || *key < *self.end
    }

    /// Returns the common keys, or `None` if there are none.
    pub fn intersection(&self, other: &KeyRange) -> Option<KeyRange> {
        let end = if other.outlasts(self) { &self.end } else { &other.end };
        Some(KeyRange::new((&self.start).max(&other.start), end)).filter(|common| !common.is_empty())
    }

    /// Returns the smallest range that contains both.
    pub fn hull(&self, other: &KeyRange) -> KeyRange {
        let end = if other.outlasts(self) { &other.end } else { &self.end };
        KeyRange::new((&self.start).min(&other.start), end)
    }

    /// Returns the parts that are not in `other`, in order.
    pub fn without(&self, other: &KeyRange) -> Vec<KeyRange> {
        let Some(common) = self.intersection(other) else {
            return vec![self.clone()];
        };
        let before = (self.start < common.start).then(|| KeyRange::new(&self.start, &common.start));
        let after = self.outlasts(&common).then(|| KeyRange::new(&common.end, &self.end));
        before.into_iter().chain(after).collect()
    }

    /// Returns true if this range ends after `other` does.
    pub fn outlasts(&self, other: &KeyRange) -> bool {
        !other.end.is_empty() && self.ends_after(&other.end)
    }
}

impl<K: Into<Bytes>> From<ops::Range<K>> for KeyRange {
    fn from(range: ops::Range<K>) -> KeyRange {
        KeyRange {
            start: range.start.into(),
            end: range.end.into(),
        }
    }
}

impl<K: Into<Bytes>> From<ops::RangeFrom<K>> for KeyRange {
    fn from(range: ops::RangeFrom<K>) -> KeyRange {
        KeyRange {
            start: range.start.into(),
            end: Bytes::new(),
        }
    }
}

impl<K: Into<Bytes>> From<ops::RangeTo<K>> for KeyRange {
    fn from(range: ops::RangeTo<K>) -> KeyRange {
        KeyRange {
            start: Bytes::new(),
            end: range.end.into(),
        }
    }
}

impl From<ops::RangeFull> for KeyRange {
    fn from(_: ops::RangeFull) -> KeyRange {
        KeyRange::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_half_open() {
        assert_eq!(
            KeyRange::from(..),
            KeyRange {
                start: "".into(),
                end: "".into()
            }
        );
        assert_eq!(
            KeyRange::from(.."b"),
            KeyRange {
                start: "".into(),
                end: "b".into()
            }
        );
        assert_eq!(KeyRange::prefix("ab"), ("ab".."ac").into());
        assert_eq!(KeyRange::prefix(vec![255, 255]), (vec![255, 255]..).into());
    }

    #[test]
    fn the_range_of_a_key_has_no_other_key() {
        let range = KeyRange::key("a");
        assert_eq!(
            ["", "a", "a\0", "b"].map(|key| range.contains(key.as_bytes())),
            [false, true, false, false]
        );
        assert!(!KeyRange::key("").is_empty() && KeyRange::from("a".."a").is_empty());
    }

    #[test]
    fn operations_agree_with_sets_of_keys() {
        const KEYS: [&str; 5] = ["", "a", "b", "c", "d"];
        let pairs = KEYS.into_iter().flat_map(|start| KEYS.map(|end| (start, end)));
        let ranges = pairs.map(|(start, end)| KeyRange::new(&start.into(), &end.into()));
        let ranges: Vec<KeyRange> = ranges.filter(|range| !range.is_empty()).collect();
        for (left, right) in ranges.iter().flat_map(|left| ranges.iter().map(move |right| (left, right))) {
            let (common, rest) = (left.intersection(right), left.without(right));
            assert!(!rest.iter().any(KeyRange::is_empty), "{left:?} {right:?}");
            for key in KEYS.map(str::as_bytes) {
                let (in_left, in_right) = (left.contains(key), right.contains(key));
                assert_eq!(common.iter().any(|range| range.contains(key)), in_left && in_right);
                assert_eq!(rest.iter().any(|range| range.contains(key)), in_left && !in_right);
                assert!(left.hull(right).contains(key) || !(in_left || in_right));
            }
        }
    }
}
