//! Builds the pairs of a batch get ([`PairCollector`]) or a scan ([`ScanCollector`]), with a limit on their size.

use base::codec;
use bytes::Bytes;
use limits::ResponseQuota;
use proto::batch::Pairs;
use proto::kvrpcpb::{KeyError, KvPair};
use txn::Error as TxnError;
use txn::lock::Locked;
use txn::mvcc::{BatchScanner, Found, ReadStats, Times};

use super::Result;
use super::wire::key_error;
use crate::offload::BATCH_BYTES;
use crate::trace;

pub struct PairCollector {
    pub collected: Collected,
    with_ts: bool,
    quota: ResponseQuota,
}

/// Encodes the pairs that a scanner lends to it.
pub struct ScanCollector {
    pub pairs: Pairs,
    pub stats: ReadStats,
    limit: usize,
    bytes_left: usize,
    sample_step: usize,
    /// The pairs and locked keys so far, including those that sampling has left out.
    rows: usize,
    has_ended: bool,
    quota: ResponseQuota,
}

#[derive(Default)]
pub struct Collected {
    pub pairs: Vec<KvPair>,
    pub stats: ReadStats,
    /// The first lock that a pair reports.
    pub first_lock: Option<Box<Locked>>,
}

/// A lock or conflict that fails the read of one key.
#[derive(Clone)]
pub struct Blocker {
    lock: Option<Box<Locked>>,
    error: Box<KeyError>,
}

impl Blocker {
    pub fn of(error: TxnError) -> Blocker {
        Blocker {
            lock: match &error {
                TxnError::Locked(locked) => Some(locked.clone()),
                _ => None,
            },
            error: Box::new(key_error(error)),
        }
    }
}

impl Collected {
    /// Adds the read to the current request's trace, and returns its pairs.
    pub fn finish(self) -> Vec<KvPair> {
        trace::record_read(self.stats);
        self.pairs
    }
}

impl PairCollector {
    pub fn new(with_ts: bool, quota: ResponseQuota) -> PairCollector {
        PairCollector {
            collected: Collected::default(),
            with_ts,
            quota,
        }
    }

    pub fn push(&mut self, key: Bytes, found: Found) -> Result<()> {
        let (ferrite_expires_at, ferrite_expires_at_ms) = found.expires_at.to_wire();
        self.add(KvPair {
            key,
            value: found.value,
            commit_ts: if self.with_ts { found.commit_ts.0 } else { 0 },
            ferrite_expires_at,
            ferrite_expires_at_ms,
            error: None,
        })
    }

    /// Reports a lock or a conflict as the error of one key. Any other error fails the whole request.
    pub fn fail(&mut self, key: Bytes, error: TxnError) -> Result<()> {
        match error {
            TxnError::Locked(_) | TxnError::WriteConflict { .. } => self.block(key, Blocker::of(error)),
            fatal => Err(fatal.into()),
        }
    }

    pub fn block(&mut self, key: Bytes, Blocker { lock, error }: Blocker) -> Result<()> {
        self.collected.first_lock = self.collected.first_lock.take().or(lock);
        self.add(KvPair {
            key,
            error: Some(error),
            ..KvPair::default()
        })
    }

    pub fn add(&mut self, pair: KvPair) -> Result<()> {
        self.quota
            .take(pair.key.len() + pair.value.len() + pair.error.as_deref().map_or(0, error_bytes))?;
        self.collected.pairs.push(pair);
        Ok(())
    }
}

/// A lock has its primary key, and may have thousands of secondaries.
fn error_bytes(error: &KeyError) -> usize {
    let secondaries = error.locked.as_ref().map_or(0, |lock| lock.secondaries.len());
    size_of::<KeyError>() + prost::Message::encoded_len(error) + secondaries * size_of::<Bytes>()
}

impl ScanCollector {
    /// Collects every `sample_step`-th pair and all locked keys, up to `limit` in total or until they have `page_bytes`.
    pub fn new(limit: usize, page_bytes: usize, sample_step: usize, quota: ResponseQuota) -> ScanCollector {
        ScanCollector {
            pairs: Pairs::default(),
            stats: ReadStats::default(),
            limit,
            bytes_left: page_bytes,
            sample_step,
            rows: 0,
            has_ended: false,
            quota,
        }
    }

    pub fn is_complete(&self) -> bool {
        self.has_ended || self.pairs.len() >= self.limit || self.bytes_left == 0
    }

    /// Reads a bounded part of the scan. A lock becomes the error of its key, and any other error fails the whole request.
    pub fn read_batch(&mut self, scanner: &mut BatchScanner) -> Result<()> {
        let (mut bytes, mut added) = (0, Ok(()));
        let outcome = scanner.read(&mut |key, value, times| {
            bytes += key.len() + value.len();
            added = self.add(key, value, times);
            added.is_ok() && !self.is_complete() && bytes < BATCH_BYTES
        });
        added?;
        match outcome {
            Ok(has_more) => self.has_ended = !has_more,
            // A reverse scan emits a pair when it meets the next key, and that key is no longer needed.
            Err(TxnError::WriteConflict { .. }) if self.is_complete() => {}
            Err(TxnError::Locked(locked)) => self.add_locked(locked)?,
            Err(fatal) => return Err(fatal.into()),
        }
        Ok(())
    }

    #[inline]
    fn add(&mut self, key: &[u8], value: &[u8], times: Times) -> Result<()> {
        if self.sample_step <= 1 || self.rows.is_multiple_of(self.sample_step) {
            self.quota.take(key.len() + value.len())?;
            self.bytes_left = self.bytes_left.saturating_sub(key.len() + value.len());
            self.pairs.push(key, value, times.commit_ts.0, times.expires_at.to_wire());
            self.stats.keys += 1;
            self.stats.bytes += (codec::encoded_len(key.len()) + value.len()) as u64;
        }
        self.rows += 1;
        Ok(())
    }

    fn add_locked(&mut self, locked: Box<Locked>) -> Result<()> {
        let key = locked.key.user()?;
        let error = key_error(TxnError::Locked(locked));
        self.quota.take(key.len() + error_bytes(&error))?;
        self.pairs.push_pair(&KvPair {
            key,
            error: Some(Box::new(error)),
            ..KvPair::default()
        });
        self.rows += 1;
        Ok(())
    }
}
