//! Finds the most requested keys with the Space-Saving sketch (Metwally, Agrawal, El Abbadi: Efficient computation of frequent
//! and top-k elements in data streams, ICDT 2005). It has a fixed number of counters, and a new key inherits the smallest one.

use std::hash::RandomState;

use hashbrown::HashMap;

/// Counters per thread. A key with more than 1/256 of all requests is guaranteed to have one.
const COUNTERS: usize = 256;
/// Longer keys are truncated to this length.
const KEY_MAX: usize = 128;
/// The number of largest keys to keep.
const BIG_MAX: usize = 64;
/// All counters are halved when their sum reaches this, so that keys that are no longer hot decay.
const TOTAL_MAX: u64 = 1 << 20;

/// Counters by key.
#[derive(Debug, Default)]
pub struct Sketch {
    // Clients choose the keys, so the hash is seeded.
    counts: HashMap<Vec<u8>, u64, RandomState>,
    big: HashMap<Vec<u8>, u64, RandomState>,
    total: u64,
    /// The smallest count at the last search, and the keys that had it.
    least: u64,
    coldest: Vec<Vec<u8>>,
}

impl Sketch {
    /// Counts one request for `key`.
    pub fn record(&mut self, key: &[u8]) {
        let key = key.get(..key.len().min(KEY_MAX)).unwrap_or_default();
        self.total += 1;
        if let Some(count) = self.counts.get_mut(key) {
            *count += 1;
        } else if self.counts.len() < COUNTERS {
            self.counts.insert(key.to_vec(), 1);
        } else {
            let count = self.evict();
            self.counts.insert(key.to_vec(), count + 1);
        }
        if self.total >= TOTAL_MAX {
            self.total /= 2;
            self.counts.retain(|_, count| {
                *count /= 2;
                *count > 0
            });
        }
    }

    /// Removes a key with the smallest count and returns that count. Called when all counters are in use.
    fn evict(&mut self) -> u64 {
        loop {
            while let Some(key) = self.coldest.pop() {
                // Its count may have grown since the search.
                if self.counts.get(&key) == Some(&self.least) {
                    self.counts.remove(&key);
                    return self.least;
                }
            }
            self.least = self.counts.values().copied().min().unwrap_or_default();
            let coldest = self.counts.iter().filter(|(_, count)| **count == self.least);
            self.coldest.extend(coldest.map(|(key, _)| key.clone()));
        }
    }

    /// Records the size of a big request or reply for `key`.
    pub fn record_big(&mut self, key: &[u8], bytes: u64) {
        if let Some(known) = self.big.get_mut(key) {
            *known = bytes.max(*known);
            return;
        }
        if self.big.len() >= BIG_MAX {
            let smallest = self.big.iter().min_by_key(|(_, bytes)| **bytes);
            let Some((smallest, least)) = smallest.map(|(key, bytes)| (key.clone(), *bytes)) else {
                return;
            };
            if least >= bytes {
                return;
            }
            self.big.remove(&smallest);
        }
        self.big.insert(key.to_vec(), bytes);
    }

    /// Returns the keys and their counts, unordered.
    pub fn counts(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.counts.iter().map(|(key, count)| (key.as_slice(), *count))
    }

    /// Returns the big keys and their sizes, unordered.
    pub fn big(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.big.iter().map(|(key, bytes)| (key.as_slice(), *bytes))
    }

    /// Returns the number of counted requests.
    pub fn total(&self) -> u64 {
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hot_key_is_found_among_many() {
        let mut sketch = Sketch::default();
        for number in 0..20_000u32 {
            sketch.record(format!("cold:{number}").as_bytes());
            if number % 10 == 0 {
                sketch.record(b"hot");
            }
        }
        let top = sketch.counts().max_by_key(|(_, count)| *count);
        let (key, count) = top.expect("has counters");
        assert_eq!(key, b"hot");
        assert!(count >= 2_000, "{count}");
        assert!(sketch.counts.len() <= COUNTERS);
    }

    #[test]
    fn the_biggest_are_kept() {
        let mut sketch = Sketch::default();
        (0..200u64).for_each(|number| sketch.record_big(&number.to_be_bytes(), number));
        assert_eq!(sketch.big().count(), BIG_MAX);
        assert!(sketch.big().all(|(_, bytes)| bytes >= 200 - BIG_MAX as u64));
    }
}
