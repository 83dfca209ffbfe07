//! Reads that also return a value's commit timestamp and expiry.

use std::collections::BTreeSet;

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use proto::kvrpcpb::KvPair;

use super::{Snapshot, TxnClient};
use crate::Error;
use crate::call::Call;
use crate::keys::KeyRange;
use crate::route::Router;
use crate::scan::{self, Cursor, Pages, ScanOptions};

/// A key with its value and the value's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    /// When the value was committed. Zero for a transaction's own write, and if the store is too old to report it.
    pub commit_ts: Ts,
    /// When the value expires, in seconds since the Unix epoch, rounded up.
    pub expires_at: Option<u64>,
}

/// An [`Entry`] with its expiry in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExactEntry {
    pub entry: Entry,
    /// When the value expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
}

impl ExactEntry {
    pub(super) fn new(key: Bytes, value: Bytes, commit_ts: Ts, expiry: Expiry) -> ExactEntry {
        let expires_at = expiry.is_some().then(|| expiry.seconds());
        ExactEntry {
            entry: Entry {
                key,
                value,
                commit_ts,
                expires_at,
            },
            expires_at_ms: expiry.ms(),
        }
    }

    pub(super) fn expiry(&self) -> Expiry {
        self.expires_at_ms.map_or(Expiry::NEVER, Expiry::from_ms)
    }
}

impl Router {
    /// Converts the pairs of a response to entries with user keys.
    pub(super) fn user_entries(&self, pairs: Vec<KvPair>) -> Result<Vec<ExactEntry>, Error> {
        let expiry = |pair: &KvPair| Expiry::from_wire(pair.ferrite_expires_at, pair.ferrite_expires_at_ms);
        let times = Vec::from_iter(pairs.iter().map(|pair| (Ts(pair.commit_ts), expiry(pair))));
        let pairs = self.user_pairs(pairs)?.into_iter().zip(times);
        let entries = pairs.map(|((key, value), (commit_ts, expiry))| ExactEntry::new(key, value, commit_ts, expiry));
        Ok(entries.collect())
    }
}

impl TxnClient {
    /// Returns the current entry of `key`, or `None` if it does not exist.
    pub async fn get_entry(&self, key: impl Into<Bytes>) -> Result<Option<Entry>, Error> {
        Ok(self.get_exact_entry(key).await?.map(|exact| exact.entry))
    }

    /// Like [`TxnClient::get_entry`], with the expiry in milliseconds.
    pub async fn get_exact_entry(&self, key: impl Into<Bytes>) -> Result<Option<ExactEntry>, Error> {
        let (router, mut call) = (&self.core.router, self.call());
        let keys = [router.form.wire(key.into())].into();
        let snapshot = self.snapshot(router.pd.timestamp_within(&mut call).await?);
        Ok(snapshot.entries_wire(&mut call, keys).await?.pop())
    }
}

impl Snapshot {
    /// Like [`Snapshot::get`], with the commit timestamp and the expiry.
    pub async fn get_entry(&self, key: impl Into<Bytes>) -> Result<Option<Entry>, Error> {
        Ok(self.batch_get_entries([key]).await?.pop())
    }

    /// Like [`Snapshot::get_entry`], with the expiry in milliseconds.
    pub async fn get_exact_entry(&self, key: impl Into<Bytes>) -> Result<Option<ExactEntry>, Error> {
        Ok(self.batch_get_exact_entries([key]).await?.pop())
    }

    /// Like [`Snapshot::batch_get`], with commit timestamps and expiries.
    pub async fn batch_get_entries(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<Vec<Entry>, Error> {
        let entries = self.batch_get_exact_entries(keys).await?;
        Ok(entries.into_iter().map(|exact| exact.entry).collect())
    }

    /// Like [`Snapshot::batch_get_entries`], with expiries in milliseconds.
    pub async fn batch_get_exact_entries(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<ExactEntry>, Error> {
        let keys = keys.into_iter().map(|key| self.router().form.wire(key.into())).collect();
        self.entries_wire(&mut self.begin(), keys).await
    }

    /// Like [`Snapshot::scan`], with commit timestamps and expiries.
    pub fn scan_entries(&self, range: impl Into<KeyRange>, options: ScanOptions) -> BoxStream<'static, Result<Entry, Error>> {
        self.scan_exact_entries(range, options).map_ok(|exact| exact.entry).boxed()
    }

    /// Like [`Snapshot::scan_entries`], with expiries in milliseconds.
    pub fn scan_exact_entries(
        &self,
        range: impl Into<KeyRange>,
        options: ScanOptions,
    ) -> BoxStream<'static, Result<ExactEntry, Error>> {
        let cursor = Cursor::new(self.router().form.wire_range(range.into()), options);
        scan::pairs(EntryPages(self.with_commit_ts(true)), cursor)
    }

    pub(super) async fn entries_wire(&self, call: &mut Call, keys: BTreeSet<Bytes>) -> Result<Vec<ExactEntry>, Error> {
        let pairs = self.with_commit_ts(true).batch_get_wire(call, keys).await?;
        self.router().user_entries(pairs)
    }
}

struct EntryPages(Snapshot);

impl Pages<ExactEntry> for EntryPages {
    async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<ExactEntry>, Error> {
        let pairs = self.0.page_wire(&mut self.0.begin(), cursor).await?;
        self.0.router().user_entries(pairs)
    }
}
