//! The reads of a database at one timestamp.

use base::Ts;
use bytes::Bytes;
use futures::stream::BoxStream;

use super::{Key, Keys, Scan};
use crate::{Entry, Error, Pair, ReadFrom, ScanOptions};

/// A view whose reads all see the same moment; see [`Database::snapshot`](super::Database::snapshot).
#[derive(Clone)]
pub struct Snapshot(pub(super) crate::Snapshot);

impl Snapshot {
    /// Selects the replicas that serve its reads.
    #[must_use]
    pub fn read_from(self, from: ReadFrom) -> Snapshot {
        Snapshot(self.0.read_from(from))
    }

    pub fn ts(&self) -> Ts {
        self.0.ts()
    }

    /// Returns when the primary had this state in Unix milliseconds, if this is the recovery point of a standby or a fenced cluster.
    pub fn stale_time_ms(&self) -> Option<u64> {
        self.0.stale_time_ms()
    }

    /// Returns the value of `key`, or `None` if there is none.
    pub async fn get(&self, key: impl Key) -> Result<Option<Bytes>, Error> {
        self.0.get(key.into_key()).await
    }

    /// Like [`Snapshot::get`], with the commit timestamp and the expiry.
    pub async fn get_entry(&self, key: impl Key) -> Result<Option<Entry>, Error> {
        self.0.get_entry(key.into_key()).await
    }

    /// Returns the values of `keys` in the same order.
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl Key>) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = Vec::from_iter(keys.into_iter().map(Key::into_key));
        Ok(values_of(&keys, &self.0.batch_get(keys.clone()).await?))
    }

    /// Like [`Snapshot::get_many`], with commit timestamps and expiries.
    pub async fn get_entries(&self, keys: impl IntoIterator<Item = impl Key>) -> Result<Vec<Option<Entry>>, Error> {
        let keys = Vec::from_iter(keys.into_iter().map(Key::into_key));
        let entries = self.0.batch_get_entries(keys.clone()).await?;
        let position = |key: &Bytes| entries.binary_search_by(|entry| entry.key.cmp(key)).ok();
        Ok(keys.iter().map(|key| position(key).map(|at| entries[at].clone())).collect())
    }

    /// Like [`Snapshot::scan_with`], with commit timestamps and expiries.
    pub fn scan_entries(&self, keys: impl Keys, options: ScanOptions) -> BoxStream<'static, Result<Entry, Error>> {
        self.0.scan_entries(keys.into_range(), options)
    }

    /// Streams the pairs of a prefix or a range in key order.
    pub fn scan(&self, keys: impl Keys) -> Scan {
        self.scan_with(keys, ScanOptions::default())
    }

    /// Like [`Snapshot::scan`], with a limit, in reverse or without values.
    pub fn scan_with(&self, keys: impl Keys, options: ScanOptions) -> Scan {
        self.0.scan(keys.into_range(), options)
    }
}

/// Looks up each key in `pairs`, which are sorted.
pub(super) fn values_of(keys: &[Bytes], pairs: &[Pair]) -> Vec<Option<Bytes>> {
    let position = |key: &Bytes| pairs.binary_search_by(|pair| pair.0.cmp(key)).ok();
    keys.iter().map(|key| position(key).map(|at| pairs[at].1.clone())).collect()
}
