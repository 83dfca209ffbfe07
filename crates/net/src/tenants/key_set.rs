//! Sets of keys, and the keys of a keyspace.

use base::KeyRange;
use bytes::Bytes;

/// A union of ranges. In all methods, an empty `end` is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet {
    /// Ascending, not empty, and neither overlapping nor adjacent.
    ranges: Vec<KeyRange>,
}

impl KeySet {
    pub fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.ranges.get(self.position(key)).is_some_and(|range| *range.start <= *key)
    }

    /// Returns true if the set has every key of `[start, end)`.
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        let fits = |range: &KeyRange| *range.start <= *start && (range.end.is_empty() || (!end.is_empty() && *end <= *range.end));
        !is_before(start, end) || self.ranges.get(self.position(start)).is_some_and(fits)
    }

    /// Returns true if the set has any key of `[start, end)`.
    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        let next = self.ranges.get(self.position(start));
        is_before(start, end) && next.is_some_and(|range| is_before(&range.start, end))
    }

    /// Moves each open bound of a scan to the boundary of the set. It leaves a scan that has keys of several ranges, whose result
    /// would otherwise lack some of them.
    pub fn clamp_scan(&self, lower: &mut Bytes, upper: &mut Bytes) {
        if !lower.is_empty() && !upper.is_empty() {
            return;
        }
        let scanned = KeyRange::new(lower, upper);
        let mut parts = self.ranges.iter().filter_map(|range| range.intersection(&scanned));
        let (Some(part), None) = (parts.next(), parts.next()) else {
            return;
        };
        if lower.is_empty() {
            *lower = part.start;
        }
        if upper.is_empty() {
            *upper = part.end;
        }
    }

    /// Returns the index of the first range that ends after `key`.
    pub(super) fn position(&self, key: &[u8]) -> usize {
        self.ranges.partition_point(|range| !range.ends_after(key))
    }
}

impl FromIterator<KeyRange> for KeySet {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(given: I) -> KeySet {
        let mut given: Vec<KeyRange> = given.into_iter().filter(|range| !range.is_empty()).collect();
        given.sort_by(|a, b| a.start.cmp(&b.start));
        let mut ranges: Vec<KeyRange> = Vec::new();
        for range in given {
            match ranges.last_mut() {
                Some(last) if last.end.is_empty() => break,
                Some(last) if range.start <= last.end => {
                    if is_before(&last.end, &range.end) {
                        last.end = range.end;
                    }
                }
                _ => ranges.push(range),
            }
        }
        KeySet { ranges }
    }
}

/// Returns the raw and the transactional keys of a keyspace, with the bounds that clients of API V2 send.
pub fn keyspace_ranges(id: u32) -> [KeyRange; 2] {
    b"rx".map(|mode| {
        let prefix = u32::from(mode) << 24 | id;
        let [start, end] = [prefix, prefix.saturating_add(1)].map(|bound| Bytes::copy_from_slice(&bound.to_be_bytes()));
        KeyRange { start, end }
    })
}

/// Returns the keyspace of a key of API V2.
pub fn keyspace_of(key: &[u8]) -> Option<u32> {
    match *key {
        [b'r' | b'x', a, b, c, ..] => Some(u32::from_be_bytes([0, a, b, c])),
        _ => None,
    }
}

pub(super) fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}
