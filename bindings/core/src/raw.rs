//! The raw client as a handle.

use std::time::Duration;

use bytes::Bytes;
use client::{KeyRange, Pair, RawClient};

use crate::local::Client;
use crate::{Failure, Outcome, Reply, Scan, ScanRequest, Watch, options};

/// A raw (non-transactional) client. Cheap to clone.
#[derive(Clone)]
pub struct Raw(Client<RawClient>);

impl Raw {
    /// Connects with the text forms of [`options`]. Returns [`Reply::Raw`].
    pub async fn connect(endpoints: String, options: String) -> Outcome {
        let (endpoints, options) = options::connection(&endpoints, &options)?;
        let client = RawClient::connect(&endpoints, options).await?;
        Ok(Reply::Raw(Raw(Client::new(Ok(client)))))
    }

    /// Returns a clone with a different deadline per call.
    pub fn with_deadline(&self, deadline: Duration) -> Raw {
        Raw(Client::new(self.0.get().map(|client| client.with_deadline(deadline))))
    }

    /// Returns a clone that spreads gets and scans over all replicas.
    pub fn with_replica_reads(&self) -> Raw {
        Raw(Client::new(self.0.get().map(|client| client.with_replica_reads())))
    }

    /// Returns [`Reply::Value`].
    pub fn get(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(Reply::Value(client?.get(key).await?)) }
    }

    /// Without a `ttl`, the key never expires. Returns [`Reply::Done`].
    pub fn put(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move {
            match ttl {
                None => client?.put(key, value).await?,
                Some(ttl) => client?.put_with_ttl(key, value, ttl).await?,
            }
            Ok(Reply::Done)
        }
    }

    /// Returns [`Reply::Done`].
    pub fn delete(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(client?.delete(key).await.map(|()| Reply::Done)?) }
    }

    /// Returns [`Reply::Pairs`].
    pub fn batch_get(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(Reply::Pairs(client?.batch_get(keys).await?)) }
    }

    /// Returns [`Reply::Done`].
    pub fn batch_put(&self, pairs: Vec<Pair>, ttl: Option<Duration>) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move {
            match ttl {
                None => client?.batch_put(pairs).await?,
                Some(ttl) => client?.batch_put_with_ttl(pairs, ttl).await?,
            }
            Ok(Reply::Done)
        }
    }

    /// Returns [`Reply::Done`].
    pub fn batch_delete(&self, keys: Vec<Bytes>) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(client?.batch_delete(keys).await.map(|()| Reply::Done)?) }
    }

    /// Returns [`Reply::Done`].
    pub fn delete_range(&self, range: KeyRange) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(client?.delete_range(range).await.map(|()| Reply::Done)?) }
    }

    /// Returns [`Reply::Swap`].
    pub fn compare_and_swap(
        &self,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(Reply::Swap(client?.compare_and_swap(key, expected, new).await?)) }
    }

    /// Returns [`Reply::Ttl`].
    pub fn ttl(&self, key: Bytes) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(Reply::Ttl(client?.ttl(key).await?)) }
    }

    /// Returns [`Reply::Checksum`].
    pub fn checksum(&self, range: KeyRange) -> impl Future<Output = Outcome> + Send + use<> {
        let client = self.0.get();
        async move { Ok(Reply::Checksum(client?.checksum(range).await?)) }
    }

    /// Starts a watch with the text form of [`options::watch`]. Returns [`Reply::Watch`].
    pub fn watch(&self, range: KeyRange, options: String) -> impl Future<Output = Outcome> + Send + use<> {
        Watch::open(self.0.clone(), range, options, |client, range, options| async move {
            client.watch(range, options).await
        })
    }

    /// Returns the client's metrics in the Prometheus text format.
    pub fn metrics(&self) -> Result<String, Failure> {
        Ok(self.0.get()?.metrics().to_string())
    }

    /// Ends the client's watches, and fails later calls on this handle. Everything else that was started continues.
    pub fn close(&self) {
        if let Some(client) = self.0.take() {
            client.close();
        }
    }

    /// Creates a scan, which starts when its first page is read.
    pub fn scan(&self, request: ScanRequest) -> Scan {
        let open = |client: RawClient| Scan::ready(client.scan(request.range, request.options));
        self.0.get().map_or_else(Scan::failed, open)
    }
}
