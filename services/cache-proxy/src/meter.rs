//! Request statistics. Each thread writes its own counters without locking, and readers sum them over all threads.
//!
//! Shared counters, as in `prometheus-client` and `metrics`, cost a locked instruction for each update, and `hdrhistogram` needs
//! a lock or a queue. Either would cost more than all the other accounting together.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::MonoTime;

use crate::clock;
use crate::hot::Sketch;
use crate::memcached::binary;
use crate::registry::{Registry, SlowRequest};
use crate::resp::word;

/// A counter with one writing thread and any number of readers. It needs no locked instruction.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `value`. Only the owning thread may call this.
    pub fn add(&self, value: u64) {
        self.0.store(self.get().wrapping_add(value), Ordering::Relaxed);
    }

    /// Subtracts `value`. Only the owning thread may call this.
    pub fn sub(&self, value: u64) {
        self.0.store(self.get().wrapping_sub(value), Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The number of latency buckets. The bounds start at 16 µs and double, and the last bucket is unbounded.
pub const BUCKETS: usize = 21;

/// Returns the upper bound of a bucket in microseconds.
pub fn bucket_bound(at: usize) -> u64 {
    16 << at
}

/// A latency histogram.
#[derive(Debug, Default)]
pub struct Latencies {
    pub micros: Counter,
    pub buckets: [Counter; BUCKETS],
}

impl Latencies {
    /// Records `count` samples of `micros` each.
    #[inline]
    pub fn add(&self, micros: u64, count: u64) {
        self.micros.add(micros * count);
        let bucket = (u64::BITS - (micros >> 4).leading_zeros()) as usize;
        if let Some(bucket) = self.buckets.get(bucket.min(BUCKETS - 1)) {
            bucket.add(count);
        }
    }
}

/// The statistics of one command.
#[derive(Debug, Default)]
pub struct CommandStats {
    pub requests: Counter,
    pub errors: Counter,
    pub latencies: Latencies,
}

/// The statistics of one pool on one thread.
#[derive(Debug, Default)]
pub struct PoolStats {
    pub commands: Vec<CommandStats>,
    pub clients: Counter,
    pub clients_total: Counter,
    pub bytes_in: Counter,
    pub bytes_out: Counter,
    pub big: Counter,
    pub rate_limited: Counter,
    pub malformed: Counter,
    pub dedicated: Counter,
    pub redirects: Counter,
    pub mirrored: Counter,
    pub unmirrored: Counter,
    pub hedges: Counter,
}

impl PoolStats {
    /// Creates statistics for `commands` commands. Commands that are learned later share one extra entry.
    pub fn new(commands: usize) -> PoolStats {
        PoolStats {
            commands: (0..=commands).map(|_| CommandStats::default()).collect(),
            ..PoolStats::default()
        }
    }

    /// Returns the statistics of the command with this index.
    pub fn command(&self, at: u16) -> Option<&CommandStats> {
        self.commands.get(usize::from(at)).or_else(|| self.commands.last())
    }
}

/// The statistics of one server on one thread.
#[derive(Debug, Default)]
pub struct NodeStats {
    pub requests: Counter,
    pub failures: Counter,
    pub rejected: Counter,
    pub timeouts: Counter,
    pub in_flight: Counter,
    pub connections: Counter,
    pub connects: Counter,
    pub bytes_in: Counter,
    pub bytes_out: Counter,
    pub errors: Counter,
    pub latencies: Latencies,
}

impl NodeStats {
    /// Records `count` replies that arrived together. All get the latency of the first, which was sent at `sent`, because most of
    /// them were also sent together.
    pub fn answered(&self, sent: MonoTime, count: u64) {
        self.latencies.add(clock::now().0.saturating_sub(sent.0) / 1000, count);
    }
}

/// The length of the key prefix in the slow log, in 64-bit words. Every request in flight stores this much.
const WORDS: usize = 4;

/// What the statistics need to know about a request until its reply is released.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestRecord {
    pub command: u16,
    pub started: MonoTime,
    /// Stored as words, which pass through registers. Writing bytes and reading them back as words would stall store forwarding.
    key: [u64; WORDS],
    key_len: u8,
    /// The client suppressed the reply, so it is counted and dropped.
    pub is_suppressed: bool,
    /// Set when the reply arrives.
    pub is_error: bool,
}

/// Returns true if a reply in any protocol is an error. A missing or already existing key is not.
#[inline]
pub fn is_error(reply: &[u8]) -> bool {
    match reply.first() {
        Some(first @ ..b'A') => *first == b'-',
        _ => crate::memcached::is_error(reply) || binary::is_error(reply),
    }
}

impl RequestRecord {
    /// Starts timing a request.
    pub fn new(command: u16) -> RequestRecord {
        RequestRecord {
            command,
            started: clock::now(),
            ..RequestRecord::default()
        }
    }

    /// Stores a prefix of `key`.
    pub fn with_key(self, key: &[u8]) -> RequestRecord {
        self.with_key_of(key, key)
    }

    /// Like [`RequestRecord::with_key`], for a key at the start of `bytes`. Copying the bytes after the key is cheaper than
    /// cutting them off.
    pub fn with_key_of(self, key: &[u8], bytes: &[u8]) -> RequestRecord {
        let key_len = key.len().min(8 * WORDS) as u8;
        // There are almost always enough bytes for an array, which avoids a bounds check for each word.
        let key = match bytes.first_chunk::<{ 8 * WORDS }>() {
            Some(front) => std::array::from_fn(|at| word(front.get(8 * at..).unwrap_or_default())),
            None => std::array::from_fn(|at| word(bytes.get(8 * at..).unwrap_or_default())),
        };
        RequestRecord { key, key_len, ..self }
    }

    /// Returns the stored prefix of the key.
    pub fn key(&self) -> Vec<u8> {
        let bytes = self.key.iter().flat_map(|word| word.to_le_bytes());
        bytes.take(usize::from(self.key_len)).collect()
    }
}

/// Records the statistics of one pool on one thread.
#[derive(Default)]
pub struct Meter {
    pub stats: Arc<PoolStats>,
    pub registry: Arc<Registry>,
    pub hot: Arc<parking_lot::Mutex<Sketch>>,
    pub pool: String,
    /// The threshold of the slow log in nanoseconds. 0 disables it.
    pub slow: Cell<u64>,
    /// The size in bytes from which a request or reply is big. 0 disables the check.
    pub big: Cell<u64>,
    /// The requests to skip before the next key is sampled.
    skipped: Cell<u32>,
    /// The random state that `skipped` is drawn from.
    random_state: Cell<u32>,
}

/// On average, the key of one in this many requests is sampled.
pub const HOT_SAMPLE: u32 = 64;

impl Meter {
    /// Creates the meter of a pool on this thread.
    pub fn new(pool: &str, stats: Arc<PoolStats>, registry: Arc<Registry>, hot: Arc<parking_lot::Mutex<Sketch>>) -> Meter {
        Meter {
            stats,
            registry,
            hot,
            pool: pool.into(),
            ..Meter::default()
        }
    }

    /// Records a completed request whose reply has `bytes` bytes.
    #[inline]
    pub fn done(&self, record: &RequestRecord, bytes: usize) {
        let nanos = clock::now().0.saturating_sub(record.started.0);
        let micros = nanos / 1000;
        if let Some(command) = self.stats.command(record.command) {
            command.requests.add(1);
            command.latencies.add(micros, 1);
            if record.is_error {
                command.errors.add(1);
            }
        }
        let slow = self.slow.get();
        if nanos >= slow && slow > 0 {
            self.registry.slow(SlowRequest {
                command: record.command,
                key: record.key(),
                pool: self.pool.clone(),
                micros,
            });
        }
        if self.is_big(bytes) {
            self.record_big(&record.key(), bytes);
        }
    }

    /// Records a request for `key` if it is big.
    #[inline]
    pub fn check_size(&self, key: &[u8], bytes: usize) {
        if self.is_big(bytes) {
            self.record_big(key, bytes);
        }
    }

    fn is_big(&self, bytes: usize) -> bool {
        (1..=bytes as u64).contains(&self.big.get())
    }

    #[cold]
    fn record_big(&self, key: &[u8], bytes: usize) {
        self.stats.big.add(1);
        // Use the same key prefix as for replies, so that a key has only one entry.
        if let key @ [_, ..] = key.get(..8 * WORDS).unwrap_or(key) {
            self.hot.lock().record_big(key, bytes as u64);
        }
    }

    /// Records a request for `key`. One in [`HOT_SAMPLE`] is sampled.
    pub fn touch(&self, key: &[u8]) {
        match self.skipped.get().checked_sub(1) {
            Some(left) => self.skipped.set(left),
            None => self.sample(key),
        }
    }

    /// Samples `key` and picks a random gap. With a fixed gap, a periodic key would be sampled always or never.
    #[cold]
    fn sample(&self, key: &[u8]) {
        self.hot.lock().record(key);
        // A linear congruential generator, whose high bits are good enough for this.
        self.random_state
            .set(self.random_state.get().wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
        self.skipped.set((self.random_state.get() >> 16) % (2 * HOT_SAMPLE - 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_keys_are_sampled_evenly() {
        for period in [2, 4, HOT_SAMPLE as u8] {
            let meter = Meter::default();
            for _ in 0..200 * HOT_SAMPLE {
                (0..period).for_each(|key| meter.touch(&[key]));
            }
            let counts: Vec<u64> = meter.hot.lock().counts().map(|(_, count)| count).collect();
            assert_eq!(counts.len(), usize::from(period));
            assert!(counts.iter().all(|count| (140..260).contains(count)), "{counts:?}");
        }
    }

    #[test]
    fn errors_are_recognized_in_each_protocol() {
        let packet = |status| binary::packet(0, status, 7, b"");
        for error in [
            &b"-ERR x\r\n"[..],
            b"SERVER_ERROR x\r\n",
            b"ERROR\r\n",
            &packet(binary::STATUS_FAILED),
        ] {
            assert!(is_error(error), "{error:?}");
        }
        for other in [
            &b""[..],
            b"$-1\r\n",
            b"END\r\n",
            b"STORED\r\n",
            b"_\r\n",
            &packet(0),
            &packet(1),
        ] {
            assert!(!is_error(other), "{other:?}");
        }
    }
}
