//! [`PairCollector`]: builds the pairs of a response, with a limit on their size.

use bytes::Bytes;
use limits::ResponseQuota;
use proto::kvrpcpb::{KeyError, KvPair};
use txn::Error as TxnError;
use txn::lock::Locked;
use txn::mvcc::{Found, ReadStats};

use super::Result;
use super::wire::key_error;
use crate::trace;

pub struct PairCollector {
    pub collected: Collected,
    with_ts: bool,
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
        self.add(KvPair {
            key,
            value: found.value,
            commit_ts: if self.with_ts { found.commit_ts.0 } else { 0 },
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
        self.quota.take(pair.key.len() + pair.value.len())?;
        self.collected.pairs.push(pair);
        Ok(())
    }
}
