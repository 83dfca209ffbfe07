//! The cache tier in a Ferrite cluster, which several servers share.
//!
//! A result's key is the configured prefix, 16 bytes of the hash of its source, and its 32-byte cache key, so a purge deletes one
//! range. The tier is optional: a slow or unavailable cluster causes a cache miss.

use std::sync::Arc;
use std::time::Duration;

use blob_store::Key;
use bytes::Bytes;
use client::KeyRange;
use tokio::sync::Semaphore;

use super::{Entry, decode, encode};
use crate::cluster::Cluster;
use crate::config::FerriteConfig;
use crate::metrics;

/// The limit on concurrent writes. Further results are cached only locally.
const SENDS_MAX: usize = 64;

/// The key range of the cluster that holds results.
#[derive(Clone)]
pub struct Shared {
    cluster: Arc<Cluster>,
    prefix: String,
    ttl: Duration,
    bytes_max: u64,
    sends: Arc<Semaphore>,
}

impl Shared {
    /// Returns `None` if no cluster or no result prefix is configured.
    pub fn new(cluster: Option<Arc<Cluster>>, config: &FerriteConfig) -> Option<Shared> {
        let cluster = cluster.filter(|_| !config.results.is_empty())?;
        Some(Shared {
            cluster,
            prefix: config.results.clone(),
            ttl: config.results_ttl.0,
            bytes_max: config.result_max.0,
            sends: Arc::new(Semaphore::new(SENDS_MAX)),
        })
    }

    fn source_prefix(&self, source: &str) -> Vec<u8> {
        let mut start = self.prefix.clone().into_bytes();
        start.extend(&Key::sha256(source.as_bytes()).0[..16]);
        start
    }

    fn cluster_key(&self, key: Key, source: &str) -> Bytes {
        let mut cluster_key = self.source_prefix(source);
        cluster_key.extend(key.0);
        cluster_key.into()
    }

    /// Returns the result, or `None` if it is absent or the cluster fails.
    pub async fn get(&self, key: Key, source: &str) -> Option<Entry> {
        if self.cluster.is_breaker_open() {
            return self.count("rests", None);
        }
        let read = async { self.cluster.client().await?.get(self.cluster_key(key, source)).await };
        let read = read.await;
        self.cluster.record(read.is_ok());
        match read {
            Ok(Some(bytes)) => match decode(bytes) {
                Some(entry) => self.count("hit", Some(entry)),
                None => self.count("damaged", None),
            },
            Ok(None) => self.count("miss", None),
            Err(error) => {
                tracing::debug!(error = %base::log::chain(&error), "failed to read a result from the cluster");
                self.count("failed", None)
            }
        }
    }

    fn count(&self, outcome: &'static str, entry: Option<Entry>) -> Option<Entry> {
        metrics::CLUSTER.with_label_values(&["get", outcome]).inc();
        entry
    }

    /// Writes a result to the cluster in the background.
    pub fn put(&self, key: Key, source: &str, entry: Arc<Entry>) {
        let counted = |outcome| metrics::CLUSTER.with_label_values(&["put", outcome]).inc();
        if entry.bytes.len() as u64 > self.bytes_max {
            return counted("large");
        }
        let (false, Ok(permit)) = (self.cluster.is_breaker_open(), self.sends.clone().try_acquire_owned()) else {
            return counted("dropped");
        };
        let (shared, cluster_key) = (self.clone(), self.cluster_key(key, source));
        let _in_background = tokio::spawn(async move {
            let _permit = permit;
            let sent = shared.send(cluster_key, encode(&entry).into()).await;
            shared.cluster.record(sent.is_ok());
            if let Err(error) = &sent {
                tracing::debug!(error = %base::log::chain(error), "failed to send a result to the cluster");
            }
            counted(if sent.is_ok() { "sent" } else { "failed" });
        });
    }

    async fn send(&self, cluster_key: Bytes, value: Bytes) -> Result<(), client::Error> {
        let client = self.cluster.client().await?;
        if self.ttl.is_zero() {
            client.put(cluster_key, value).await
        } else {
            client.put_with_ttl(cluster_key, value, self.ttl).await
        }
    }

    /// Removes every result of `source` for all servers.
    pub async fn purge(&self, source: &str) -> Result<(), client::Error> {
        let start = self.source_prefix(source);
        let range = KeyRange {
            end: successor(&start).into(),
            start: start.into(),
        };
        self.cluster.client().await?.delete_range(range).await
    }
}

/// Returns the first key after all keys that start with `prefix`. The prefix must not consist only of 0xff bytes.
fn successor(prefix: &[u8]) -> Vec<u8> {
    let kept = prefix.iter().rposition(|byte| *byte != 0xff).map_or(0, |at| at + 1);
    let mut end = prefix[..kept].to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_range_covers_exactly_the_prefix() {
        assert_eq!(successor(b"ab"), b"ac");
        assert_eq!(successor(b"a\xff\xff"), b"b");
        assert!(b"ab\xff\xff".as_slice() < successor(b"ab").as_slice());
    }
}
