//! Remembers the keys on which this client's pessimistic locks or blind writes recently met other transactions.

use std::hash::{DefaultHasher, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::MonoTime;

const SLOTS: usize = 2048;
/// How long a key counts as contended after a conflict.
const MEMORY: Duration = Duration::from_secs(1);

/// For each hash of a key, the time until which it is contended. A collision only costs round trips.
pub(crate) struct Contention(Box<[AtomicU64]>);

impl Default for Contention {
    fn default() -> Contention {
        Contention((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Contention {
    pub fn record(&self, key: &[u8], now: MonoTime) {
        self.slot(key).store((now + MEMORY).0, Ordering::Relaxed);
    }

    pub fn contains(&self, key: &[u8], now: MonoTime) -> bool {
        now.0 < self.slot(key).load(Ordering::Relaxed)
    }

    fn slot(&self, key: &[u8]) -> &AtomicU64 {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        &self.0[hasher.finish() as usize % SLOTS]
    }
}
