//! [`Recent`]: a bounded map that evicts its oldest key.

use std::collections::{BTreeMap, VecDeque};

/// Holds hints, whose loss costs time but never correctness.
#[derive(Debug)]
pub(crate) struct Recent<K, V> {
    entries: BTreeMap<K, V>,
    /// The keys in order of insertion.
    order: VecDeque<K>,
    capacity: usize,
}

impl<K: Clone + Ord, V: Copy + Ord> Recent<K, V> {
    pub fn new(capacity: usize) -> Recent<K, V> {
        Recent {
            entries: BTreeMap::new(),
            order: VecDeque::new(),
            capacity,
        }
    }

    pub fn get(&self, key: &K) -> Option<V> {
        self.entries.get(key).copied()
    }

    /// Raises the value of `key` to at least `value`. Returns true if the key is new.
    pub fn raise(&mut self, key: K, value: V) -> bool {
        if let Some(known) = self.entries.get_mut(&key) {
            *known = value.max(*known);
            return false;
        }
        if self.order.len() == self.capacity
            && let Some(oldest) = self.order.pop_front()
        {
            self.entries.remove(&oldest);
        }
        self.order.push_back(key.clone());
        self.entries.insert(key, value);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_only_rise_and_the_oldest_key_is_evicted() {
        let mut recent = Recent::new(2);
        let is_new = [('b', 5), ('a', 1), ('a', 3), ('a', 2), ('c', 9)].map(|(key, value)| recent.raise(key, value));
        assert_eq!(is_new, [true, true, false, false, true]);
        assert_eq!(['a', 'b', 'c'].map(|key| recent.get(&key)), [Some(3), None, Some(9)]);
    }
}
