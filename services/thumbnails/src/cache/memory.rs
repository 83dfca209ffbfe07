//! The in-memory tier of the result cache.

use std::sync::Arc;

use blob_store::Key;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use super::Entry;
use crate::metrics;

/// The memory of an entry in addition to its bytes and headers.
const OVERHEAD: u64 = 512;
/// Keeps the most used results within a byte limit.
pub struct Memory(Mutex<Cache<Key, Arc<Entry>, BySize>>);

impl Memory {
    pub fn new(bytes_max: u64) -> Memory {
        Memory(Mutex::new(Cache::with_weighter(bytes_max, BySize)))
    }

    pub fn get(&self, key: &Key) -> Option<Arc<Entry>> {
        self.0.lock().get(key).cloned()
    }

    /// A result larger than an eighth of the limit is not kept, but still removes its predecessor.
    pub fn put(&self, key: Key, entry: Arc<Entry>) {
        let mut cache = self.0.lock();
        if BySize.weight(&key, &entry) <= cache.capacity() / 8 {
            cache.insert(key, entry);
        } else {
            cache.remove(&key);
        }
        metrics::MEMORY_BYTES.set(cache.weight() as i64);
    }
}

struct BySize;

impl Weighter<Key, Arc<Entry>> for BySize {
    fn weight(&self, _: &Key, entry: &Arc<Entry>) -> u64 {
        let source = &entry.head.source;
        let headers = [
            &source.etag,
            &source.last_modified,
            &source.cache_control,
            &source.expires,
            &source.content_type,
        ];
        (entry.bytes.len() + headers.into_iter().flatten().map(String::len).sum::<usize>()) as u64 + OVERHEAD
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::sample;

    #[test]
    fn a_popular_result_stays_and_the_limit_holds() {
        let memory = Memory::new(10 * (OVERHEAD + 10));
        let key = |number: usize| Key::named(&[&number.to_string()]);
        for number in 0..100 {
            memory.put(key(number), Arc::new(sample("0123456789", 1)));
            assert!(memory.get(&key(0)).is_some());
        }
        assert_eq!((0..100).filter_map(|number| memory.get(&key(number))).count(), 10);
        let mut large = sample("x", 1);
        large.head.source.etag = Some("x".repeat(9000));
        memory.put(key(0), Arc::new(large));
        assert!(
            memory.get(&key(0)).is_none(),
            "headers count, and the outdated result is gone"
        );
    }
}
