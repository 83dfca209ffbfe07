//! [`RangeIndex`]: finds the ranges that contain a key, so that a write costs nothing for the subscriptions that it misses.

use engine::kv::Range;

/// An immutable interval tree. The ranges are sorted by their start, and the middle of each slice is the root of that slice.
pub struct RangeIndex<T> {
    nodes: Vec<Node<T>>,
}

struct Node<T> {
    range: Range,
    value: T,
    /// Contains all ranges of the subtree.
    hull: Range,
}

impl<T> RangeIndex<T> {
    pub fn new(entries: impl Iterator<Item = (Range, T)>) -> RangeIndex<T> {
        let node = |(range, value): (Range, T)| Node {
            hull: range.clone(),
            range,
            value,
        };
        let mut nodes: Vec<_> = entries.map(node).collect();
        nodes.sort_by(|left, right| left.range.start.cmp(&right.range.start));
        set_hulls(&mut nodes);
        RangeIndex { nodes }
    }

    /// Returns the values of the ranges that contain `key`.
    pub fn find(&self, key: &[u8]) -> Vec<&T> {
        let mut found = Vec::new();
        collect(&self.nodes, key, &mut found);
        found
    }
}

/// Returns the hull of the root.
fn set_hulls<T>(nodes: &mut [Node<T>]) -> Option<Range> {
    let (before, rest) = nodes.split_at_mut(nodes.len() / 2);
    let (root, after) = rest.split_first_mut()?;
    for child in [set_hulls(before), set_hulls(after)].into_iter().flatten() {
        root.hull = root.hull.hull(&child);
    }
    Some(root.hull.clone())
}

fn collect<'a, T>(nodes: &'a [Node<T>], key: &[u8], found: &mut Vec<&'a T>) {
    let (before, rest) = nodes.split_at(nodes.len() / 2);
    if let Some((root, after)) = rest.split_first().filter(|(root, _)| root.hull.contains(key)) {
        collect(before, key, found);
        found.extend(root.range.contains(key).then_some(&root.value));
        collect(after, key, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_what_a_linear_search_finds() {
        let bound = |number: usize| bytes::Bytes::from(vec![b'k'; number % 13]);
        for count in 0..60 {
            let ranges = (0..count).map(|number| Range::new(&bound(number * 5), &bound(number * number)));
            let ranges: Vec<Range> = ranges.filter(|range| !range.is_empty()).collect();
            let index = RangeIndex::new(ranges.iter().cloned().zip(0..));
            for key in (0..13).map(bound) {
                let mut found: Vec<usize> = index.find(&key).into_iter().copied().collect();
                found.sort_unstable();
                let expected: Vec<usize> = (0..ranges.len()).filter(|at| ranges[*at].contains(&key)).collect();
                assert_eq!(found, expected, "{count} ranges, {key:?}");
            }
        }
    }
}
