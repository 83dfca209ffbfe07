//! The pairs that a transfer moves, and their chunks.

use std::time::Duration;

use base::expiry::Expiry;
use bytes::Bytes;
use client::Entry;

pub(crate) const CHUNK_BYTES_MAX: usize = 4 << 20;
pub(crate) const CHUNK_RECORDS_MAX: usize = 16 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    pub value: Bytes,
    /// The remaining time to live, which is never zero.
    pub ttl: Option<Duration>,
    /// The expiry from a cluster or a file. A transactional copy gets this one instead of `ttl`.
    pub expires_at: Expiry,
}

/// A lease loses its holder, who may have lost the lock by the time that the copy is used.
impl From<Entry> for Record {
    fn from(entry: Entry) -> Record {
        let (expires_at, value) = (Expiry::from(entry.expires_at), entry.value);
        Record {
            expires_at,
            ..Record::new(entry.key, base::lease::disown(&value, expires_at).unwrap_or(value))
        }
    }
}

impl Record {
    /// Creates a record that never expires.
    pub fn new(key: Bytes, value: Bytes) -> Record {
        Record {
            key,
            value,
            ttl: None,
            expires_at: Expiry::NEVER,
        }
    }

    pub fn size(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

#[derive(Default)]
pub struct Chunk {
    pub records: Vec<Record>,
    pub bytes: usize,
}

impl Chunk {
    pub fn push(&mut self, record: Record) {
        self.bytes += record.size();
        self.records.push(record);
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= CHUNK_BYTES_MAX || self.records.len() >= CHUNK_RECORDS_MAX
    }
}

/// The number of pairs, and the size of their keys and values.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    pub pairs: u64,
    pub bytes: u64,
}

impl Totals {
    pub fn add(&mut self, chunk: &Chunk) {
        self.pairs += chunk.records.len() as u64;
        self.bytes += chunk.bytes as u64;
    }
}
