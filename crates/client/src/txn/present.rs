//! [`Present`]: the reads of a caller that needs the latest data, and no transaction.

use base::Ts;
use bytes::Bytes;
use futures::stream::BoxStream;

use super::TxnClient;
use super::start::{Start, StoredPages};
use crate::keys::{KeyRange, Pair};
use crate::route::Router;
use crate::scan::{self, Cursor, Pages, ScanOptions};
use crate::{Entry, Error};

/// Like a [`Snapshot`](super::Snapshot) whose timestamp is taken by its first read.
#[derive(Clone)]
pub struct Present(Start);

impl TxnClient {
    /// For Ferrite's own interfaces. It sends nothing yet.
    #[doc(hidden)]
    pub fn present(&self) -> Present {
        Present(Start::new(self.core.clone(), self.deadline))
    }
}

impl Present {
    /// Returns its timestamp, and takes one if it has not read yet.
    pub async fn ts(&self) -> Result<Ts, Error> {
        Ok(self.0.take(&mut self.0.call()).await?.snapshot.ts())
    }

    pub async fn get(&self, key: Bytes) -> Result<Option<Bytes>, Error> {
        let (_, pair) = self.0.get(&mut self.0.call(), self.router().form.wire(key)).await?;
        Ok(pair.map(|pair| pair.value))
    }

    /// Returns the entries that exist, in key order.
    pub async fn batch_get_entries(&self, keys: impl IntoIterator<Item = Bytes>) -> Result<Vec<Entry>, Error> {
        let keys = keys.into_iter().map(|key| self.router().form.wire(key)).collect();
        let (_, pairs) = self.0.batch_get(&mut self.0.call(), keys, true).await?;
        self.router().user_entries(pairs)
    }

    pub async fn batch_get(&self, keys: impl IntoIterator<Item = Bytes>) -> Result<Vec<Pair>, Error> {
        let keys = keys.into_iter().map(|key| self.router().form.wire(key)).collect();
        let (_, pairs) = self.0.batch_get(&mut self.0.call(), keys, false).await?;
        self.router().user_pairs(pairs)
    }

    pub fn scan(&self, range: KeyRange, options: ScanOptions) -> BoxStream<'static, Result<Pair, Error>> {
        let (start, cursor) = (self.0.clone(), Cursor::new(self.router().form.wire_range(range), options));
        scan::pairs(StoredPages { start, reads: None }, cursor)
    }

    pub fn scan_entries(&self, range: KeyRange, options: ScanOptions) -> BoxStream<'static, Result<Entry, Error>> {
        scan::pairs(self.clone(), Cursor::new(self.router().form.wire_range(range), options))
    }

    fn router(&self) -> &Router {
        &self.0.core.router
    }
}

impl Pages<Entry> for Present {
    async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<Entry>, Error> {
        self.router().user_entries(self.0.page(cursor, true).await?.1)
    }
}
