//! What is counted on the way of a request: per thread, so that nobody waits; read by others as it stands.
//!
//! Each thread adds to numbers of its own, and who asks adds those of all threads. What threads share, as in `prometheus-client` and `metrics`,
//! costs a locked instruction for each number, and histograms of `hdrhistogram` a lock or a queue: more than the rest of the counting.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::MonoTime;

use crate::clock;
use crate::hot::Sketch;
use crate::insight::{Insight, SlowRequest};
use crate::memcached::binary;
use crate::resp::word;

/// A number that one thread writes and others read: no locked instruction, since nobody else writes.
#[derive(Debug, Default)]
pub struct Count(AtomicU64);

impl Count {
    /// By its one writer alone.
    pub fn add(&self, value: u64) {
        self.0.store(self.get().wrapping_add(value), Ordering::Relaxed);
    }

    /// By its one writer alone.
    pub fn sub(&self, value: u64) {
        self.0.store(self.get().wrapping_sub(value), Ordering::Relaxed);
    }

    /// As it stands.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Buckets of latency: below 16 µs, 32 µs, … doubling; the last takes the rest.
pub const BUCKETS: usize = 21;

/// Upper bound of a bucket in microseconds.
pub fn bucket_bound(at: usize) -> u64 {
    16 << at
}

/// How long something took.
#[derive(Debug, Default)]
pub struct Latencies {
    pub micros: Count,
    pub buckets: [Count; BUCKETS],
}

impl Latencies {
    /// So many took so long each.
    #[inline]
    pub fn add(&self, micros: u64, count: u64) {
        self.micros.add(micros * count);
        let bucket = (u64::BITS - (micros >> 4).leading_zeros()) as usize;
        if let Some(bucket) = self.buckets.get(bucket.min(BUCKETS - 1)) {
            bucket.add(count);
        }
    }
}

/// Of one command.
#[derive(Debug, Default)]
pub struct CommandSheet {
    pub requests: Count,
    pub errors: Count,
    pub latencies: Latencies,
}

/// Of a pool on a thread.
#[derive(Debug, Default)]
pub struct Sheet {
    pub commands: Vec<CommandSheet>,
    pub clients: Count,
    pub clients_total: Count,
    pub bytes_in: Count,
    pub bytes_out: Count,
    pub big: Count,
    pub rate_limited: Count,
    pub malformed: Count,
    pub private: Count,
    pub redirects: Count,
    pub mirrored: Count,
    pub unmirrored: Count,
    pub hedges: Count,
}

impl Sheet {
    /// For so many commands; those learnt later share the last place.
    pub fn new(commands: usize) -> Sheet {
        Sheet {
            commands: (0..=commands).map(|_| CommandSheet::default()).collect(),
            ..Sheet::default()
        }
    }

    /// Of the command with this index.
    pub fn command(&self, at: u16) -> Option<&CommandSheet> {
        self.commands.get(usize::from(at)).or_else(|| self.commands.last())
    }
}

/// Of a server on a thread.
#[derive(Debug, Default)]
pub struct NodeSheet {
    pub requests: Count,
    pub failures: Count,
    pub refused: Count,
    pub timeouts: Count,
    pub in_flight: Count,
    pub connections: Count,
    pub connects: Count,
    pub bytes_in: Count,
    pub bytes_out: Count,
    pub errors: Count,
    pub latencies: Latencies,
}

impl NodeSheet {
    /// So many replies came together, the first of them to a request that was sent then. They are counted as one, since most were sent together too.
    pub fn answered(&self, sent: MonoTime, count: u64) {
        self.latencies.add(clock::now().0.saturating_sub(sent.0) / 1000, count);
    }
}

/// Bytes of a key that the slow log shows, in words: there are so many for every request in flight.
const WORDS: usize = 4;

/// What is remembered of a request until its reply leaves.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub command: u16,
    pub started: MonoTime,
    /// Words, since these go through registers: bytes would be written one way and read another, which a processor waits for.
    key: [u64; WORDS],
    key_len: u8,
    /// The client wants no reply: it is counted and dropped.
    pub is_silent: bool,
    /// Known when the reply has come.
    pub is_error: bool,
}

/// Whether a reply, of whichever protocol, counts as an error. That a key is missing or taken is none.
#[inline]
pub fn is_error(reply: &[u8]) -> bool {
    match reply.first() {
        Some(first @ ..b'A') => *first == b'-',
        _ => crate::memcached::is_error(reply) || binary::is_error(reply),
    }
}

impl Tally {
    /// Begins now.
    pub fn new(command: u16) -> Tally {
        Tally {
            command,
            started: clock::now(),
            ..Tally::default()
        }
    }

    /// Remembers the front of a key.
    pub fn with_key(self, key: &[u8]) -> Tally {
        self.with_key_of(key, key)
    }

    /// The same for one that lies at the front of `bytes`, of which there may be more: these are cheaper to take along than to cut
    /// off.
    pub fn with_key_of(self, key: &[u8], bytes: &[u8]) -> Tally {
        let key_len = key.len().min(8 * WORDS) as u8;
        // Nearly always there is enough for an array, whose length need not be looked at for each word.
        let key = match bytes.first_chunk::<{ 8 * WORDS }>() {
            Some(front) => std::array::from_fn(|at| word(front.get(8 * at..).unwrap_or_default())),
            None => std::array::from_fn(|at| word(bytes.get(8 * at..).unwrap_or_default())),
        };
        Tally { key, key_len, ..self }
    }

    /// What was remembered of the key.
    pub fn key(&self) -> Vec<u8> {
        let bytes = self.key.iter().flat_map(|word| word.to_le_bytes());
        bytes.take(usize::from(self.key_len)).collect()
    }
}

/// Counts for a pool on a thread.
#[derive(Default)]
pub struct Meter {
    pub sheet: Arc<Sheet>,
    pub insight: Arc<Insight>,
    pub hot: Arc<parking_lot::Mutex<Sketch>>,
    pub pool: String,
    /// Requests that take so many nanoseconds are logged; zero: none.
    pub slow: Cell<u64>,
    /// Replies and requests of so many bytes are big; zero: none.
    pub big: Cell<u64>,
    /// Requests until the next key is looked at.
    skipped: Cell<u32>,
    /// What that number is drawn from.
    dice: Cell<u32>,
}

/// Of so many requests one has its key looked at, on average.
pub const HOT_SAMPLE: u32 = 64;

impl Meter {
    /// For a pool on a thread.
    pub fn new(pool: &str, sheet: Arc<Sheet>, insight: Arc<Insight>, hot: Arc<parking_lot::Mutex<Sketch>>) -> Meter {
        Meter {
            sheet,
            insight,
            hot,
            pool: pool.into(),
            ..Meter::default()
        }
    }

    /// A reply of so many bytes left.
    #[inline]
    pub fn done(&self, tally: &Tally, bytes: usize) {
        let nanos = clock::now().0.saturating_sub(tally.started.0);
        let micros = nanos / 1000;
        if let Some(command) = self.sheet.command(tally.command) {
            command.requests.add(1);
            command.latencies.add(micros, 1);
            if tally.is_error {
                command.errors.add(1);
            }
        }
        let slow = self.slow.get();
        if nanos >= slow && slow > 0 {
            self.insight.slow(SlowRequest {
                command: tally.command,
                key: tally.key(),
                pool: self.pool.clone(),
                micros,
            });
        }
        if self.is_big(bytes) {
            self.note_big(&tally.key(), bytes);
        }
    }

    /// Notes a request for `key` if it is big.
    #[inline]
    pub fn weigh(&self, key: &[u8], bytes: usize) {
        if self.is_big(bytes) {
            self.note_big(key, bytes);
        }
    }

    fn is_big(&self, bytes: usize) -> bool {
        (1..=bytes as u64).contains(&self.big.get())
    }

    #[cold]
    fn note_big(&self, key: &[u8], bytes: usize) {
        self.sheet.big.add(1);
        // As much of it as is known when a reply comes, so that it has one name.
        if let key @ [_, ..] = key.get(..8 * WORDS).unwrap_or(key) {
            self.hot.lock().note_big(key, bytes as u64);
        }
    }

    /// A request for `key` came in. One in [`HOT_SAMPLE`] is looked at.
    pub fn touch(&self, key: &[u8]) {
        match self.skipped.get().checked_sub(1) {
            Some(left) => self.skipped.set(left),
            None => self.sample(key),
        }
    }

    /// Gaps are of chance: with even ones, a key that comes in a rhythm would be seen always or never.
    #[cold]
    fn sample(&self, key: &[u8]) {
        self.hot.lock().note(key);
        // A linear congruential generator, whose high bits are good enough for this.
        self.dice
            .set(self.dice.get().wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
        self.skipped.set((self.dice.get() >> 16) % (2 * HOT_SAMPLE - 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_come_in_a_rhythm_are_seen_alike() {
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
    fn errors_are_known_in_each_protocol() {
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
