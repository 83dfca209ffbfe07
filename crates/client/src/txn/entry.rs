//! Reads that also return a value's commit timestamp and expiry.

use std::collections::BTreeSet;

use base::Ts;
use bytes::Bytes;
use futures::stream::BoxStream;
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
    /// When the value expires, in seconds since the Unix epoch.
    pub expires_at: Option<u64>,
}

impl Router {
    /// Converts the pairs of a response to entries with user keys.
    pub(super) fn user_entries(&self, pairs: Vec<KvPair>) -> Result<Vec<Entry>, Error> {
        let times: Vec<(u64, u64)> = pairs.iter().map(|pair| (pair.commit_ts, pair.ferrite_expires_at)).collect();
        let entries = self.user_pairs(pairs)?.into_iter().zip(times);
        Ok(Vec::from_iter(entries.map(|((key, value), (commit_ts, expires_at))| Entry {
            key,
            value,
            commit_ts: Ts(commit_ts),
            expires_at: (expires_at > 0).then_some(expires_at),
        })))
    }
}

impl TxnClient {
    /// Returns the current entry of `key`, or `None` if it does not exist.
    pub async fn get_entry(&self, key: impl Into<Bytes>) -> Result<Option<Entry>, Error> {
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

    /// Like [`Snapshot::batch_get`], with commit timestamps and expiries.
    pub async fn batch_get_entries(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<Vec<Entry>, Error> {
        let keys = keys.into_iter().map(|key| self.router().form.wire(key.into())).collect();
        self.entries_wire(&mut self.begin(), keys).await
    }

    /// Like [`Snapshot::scan`], with commit timestamps and expiries.
    pub fn scan_entries(&self, range: impl Into<KeyRange>, options: ScanOptions) -> BoxStream<'static, Result<Entry, Error>> {
        let cursor = Cursor::new(self.router().form.wire_range(range.into()), options);
        scan::pairs(EntryPages(self.with_commit_ts()), cursor)
    }

    pub(super) async fn entries_wire(&self, call: &mut Call, keys: BTreeSet<Bytes>) -> Result<Vec<Entry>, Error> {
        let pairs = self.with_commit_ts().batch_get_wire(call, keys).await?;
        self.router().user_entries(pairs)
    }
}

struct EntryPages(Snapshot);

impl Pages<Entry> for EntryPages {
    async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<Entry>, Error> {
        let pairs = self.0.page_wire(&mut self.0.begin(), cursor).await?;
        self.0.router().user_entries(pairs)
    }
}
