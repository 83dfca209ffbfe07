//! Reads that also return a value's commit timestamp and expiry.

use std::collections::BTreeSet;

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use futures::stream::BoxStream;
use proto::kvrpcpb::KvPair;

use super::{Snapshot, TxnClient};
use crate::call::Call;
use crate::keys::KeyRange;
use crate::route::Router;
use crate::scan::{self, Cursor, Pages, ScanOptions};
use crate::{Entry, Error};

impl Router {
    /// Converts the pairs of a response to entries with user keys.
    pub(super) fn user_entries(&self, pairs: Vec<KvPair>) -> Result<Vec<Entry>, Error> {
        let expiry = |pair: &KvPair| Expiry::from_wire(pair.ferrite_expires_at, pair.ferrite_expires_at_ms);
        let times = Vec::from_iter(pairs.iter().map(|pair| (Ts(pair.commit_ts), expiry(pair))));
        let pairs = self.user_pairs(pairs)?.into_iter().zip(times);
        let entries = pairs.map(|((key, value), (commit_ts, expiry))| Entry {
            key,
            value,
            commit_ts,
            expires_at: expiry.time(),
        });
        Ok(entries.collect())
    }
}

impl TxnClient {
    /// Returns the current entry of `key`, or `None` if it does not exist.
    pub async fn get_entry(&self, key: impl Into<Bytes>) -> Result<Option<Entry>, Error> {
        Ok(self.present().batch_get_entries([key.into()]).await?.pop())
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
        scan::pairs(EntryPages(self.with_commit_ts(true)), cursor)
    }

    async fn entries_wire(&self, call: &mut Call, keys: BTreeSet<Bytes>) -> Result<Vec<Entry>, Error> {
        let pairs = self.with_commit_ts(true).batch_get_wire(call, keys).await?;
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
