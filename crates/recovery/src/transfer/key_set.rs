//! [`KeySet`]: a union of key ranges.

use client::KeyRange;

/// The ranges ascend, and neither overlap nor touch.
#[derive(Clone, Debug, Default)]
pub struct KeySet(Vec<KeyRange>);

impl KeySet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn ranges(&self) -> &[KeyRange] {
        &self.0
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        let after = self.0.partition_point(|range| *range.start <= *key);
        self.0[..after].last().is_some_and(|range| range.contains(key))
    }

    pub fn insert(&mut self, range: &KeyRange) {
        let reaches = |left: &KeyRange, right: &KeyRange| left.end.is_empty() || right.start <= left.end;
        let touching = self.0.extract_if(.., |other| reaches(other, range) && reaches(range, other));
        let joined = touching.fold(range.clone(), |joined, other| joined.hull(&other));
        let index = self.0.partition_point(|other| other.start < joined.start);
        self.0.insert(index, joined);
    }

    pub fn remove(&mut self, range: &KeyRange) {
        self.0 = self.0.iter().flat_map(|kept| kept.without(range)).collect();
    }

    /// Returns the parts of `range` that are not in the set.
    pub fn outside(&self, range: KeyRange) -> Vec<KeyRange> {
        let mut rest = KeySet(vec![range]);
        self.0.iter().for_each(|inside| rest.remove(inside));
        rest.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_with_different_boundaries_join_and_cancel() {
        let mut set = KeySet::default();
        for range in ["x".."", "d".."f", "b".."d", "c".."e"] {
            set.insert(&range.into());
        }
        assert_eq!(set.ranges(), [KeyRange::from("b".."f"), KeyRange::from("x"..)]);
        assert_eq!(
            [b"a", b"b", b"f", b"z"].map(|key| set.contains(key)),
            [false, true, false, true]
        );
        assert_eq!(set.outside(("c"..).into()), [KeyRange::from("f".."x")]);
        set.remove(&("a".."c").into());
        set.remove(&("c"..).into());
        assert!(set.is_empty());
    }
}
