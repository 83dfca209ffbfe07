//! The cache tier in a Ferrite cluster, which several servers share.
//!
//! After the configured prefix, the keys are:
//!
//! - 16 bytes of the hash of the source's canonical URL, the source's identity ([`Identities`]), 16 bytes of the hash of its
//!   spelling if that differs, and the 32-byte cache key: a result. The results of one source are therefore one range, and so are
//!   those of one spelling.
//! - `purged/` and 16 bytes of the hash of identity and URL: the time up to which downloads of that source are invalid, in Unix
//!   milliseconds (8 bytes, big-endian). It has no TTL, because a server may revalidate its own result forever.
//! - `purged/log/`, the time of a purge and 16 bytes of the hash of the URL: an entry of the log that every server follows.
//!
//! The tier is optional: a slow or unavailable cluster causes a cache miss.

use std::sync::Arc;
use std::time::Duration;

use blob_store::Key;
use bytes::Bytes;
use client::{KeyRange, ScanOptions};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::Semaphore;

use super::purges::{self, Name};
use super::{Entry, decode, encode};
use crate::cluster::Cluster;
use crate::config::FerriteConfig;
use crate::metrics;
use crate::source::{Identities, kind_of};

/// The limit on concurrent writes. Further results are cached only locally.
const SENDS_MAX: usize = 64;
/// The limit on concurrent withdrawals. Further ones apply only locally.
const WITHDRAWALS_MAX: usize = 64;

/// The key range of the cluster that holds results.
#[derive(Clone)]
pub struct Shared {
    cluster: Arc<Cluster>,
    prefix: String,
    identities: Identities,
    ttl: Duration,
    bytes_max: u64,
    sends: Arc<Semaphore>,
    withdrawals: Arc<Semaphore>,
}

impl Shared {
    /// Returns `None` if no cluster or no result prefix is configured.
    pub fn new(cluster: Option<Arc<Cluster>>, config: &FerriteConfig, identities: Identities) -> Option<Shared> {
        let cluster = cluster.filter(|_| !config.results.is_empty())?;
        Some(Shared {
            cluster,
            prefix: config.results.clone(),
            identities,
            ttl: config.results_ttl.0,
            bytes_max: config.result_max.0,
            sends: Arc::new(Semaphore::new(SENDS_MAX)),
            withdrawals: Arc::new(Semaphore::new(WITHDRAWALS_MAX)),
        })
    }

    /// Returns the prefix of the results of all sources with this canonical URL, with any identity or none.
    fn url_prefix(&self, source: &str) -> Vec<u8> {
        [self.prefix.as_bytes(), &Key::sha256(source.as_bytes()).0[..16]].concat()
    }

    fn source_prefix(&self, source: &str) -> Vec<u8> {
        let canonical = self.identities.names(source).pop().expect("a source has a name");
        let mut start = self.url_prefix(&canonical);
        start.extend(self.identities.of(source).as_bytes());
        if canonical != source {
            start.extend(purges::name(source));
        }
        start
    }

    fn log_key(&self, entry: &[u8]) -> Bytes {
        [self.prefix.as_bytes(), b"purged/log/", entry].concat().into()
    }

    /// Returns the logged purges from `from_ms` on, in the order of their times.
    pub async fn purges_from(
        &self,
        from_ms: u64,
    ) -> Result<BoxStream<'static, Result<(Name, u64), client::Error>>, client::Error> {
        let log = KeyRange::prefix(self.log_key(b""));
        let (range, skip) = (
            KeyRange::new(&self.log_key(&from_ms.to_be_bytes()), &log.end),
            log.start.len(),
        );
        let pairs = self.cluster.client().await?.scan(range, ScanOptions::default());
        let entries = pairs.try_filter_map(move |(key, _)| std::future::ready(Ok(decode_log_entry(&key[skip..]))));
        Ok(entries.boxed())
    }

    fn cluster_key(&self, key: Key, source: &str) -> Bytes {
        let mut cluster_key = self.source_prefix(source);
        cluster_key.extend(key.0);
        cluster_key.into()
    }

    fn purge_key(&self, source: &str) -> Bytes {
        // The identity of an HTTP source only says who may read it, so its purge applies to all sites.
        let is_http = matches!(kind_of(source), Ok("http"));
        purge_key(&self.prefix, if is_http { "" } else { self.identities.of(source) }, source)
    }

    /// Returns the keys of all purges that apply to `source`.
    fn purge_keys(&self, source: &str) -> Vec<Bytes> {
        self.identities
            .names(source)
            .iter()
            .map(|name| self.purge_key(name))
            .collect()
    }

    /// Returns the result, or `None` if it is absent or purged, or the cluster fails.
    pub async fn get(&self, key: Key, source: &str) -> Option<Entry> {
        if !self.cluster.reads.allows_call() {
            return self.count("rests", None);
        }
        let (key, mut keys) = (self.cluster_key(key, source), self.purge_keys(source));
        keys.push(key.clone());
        let read = async { self.cluster.client().await?.batch_get(keys).await };
        let Some(pairs) = self.cluster.reads.record(read.await) else {
            return self.count("failed", None);
        };
        let (mut result, purges): (Vec<_>, Vec<_>) = pairs.into_iter().partition(|pair| pair.0 == key);
        match result.pop().map(|(_, bytes)| decode(bytes)) {
            Some(Some(entry)) if entry.head.downloaded_ms() > latest_purge(&purges) => self.count("hit", Some(entry)),
            Some(None) => self.count("damaged", None),
            Some(Some(_)) | None => self.count("miss", None),
        }
    }

    fn count(&self, outcome: &'static str, entry: Option<Entry>) -> Option<Entry> {
        metrics::CLUSTER.with_label_values(&["get", outcome]).inc();
        entry
    }

    /// Returns the time up to which `source` was purged, or 0 if it never was or the cluster fails.
    pub async fn purged_ms(&self, source: &str) -> u64 {
        if !self.cluster.reads.allows_call() {
            return 0;
        }
        let read = async { self.cluster.client().await?.batch_get(self.purge_keys(source)).await };
        latest_purge(&self.cluster.reads.record(read.await).unwrap_or_default())
    }

    /// Writes a result to the cluster in the background.
    pub fn put(&self, key: Key, source: &str, entry: Arc<Entry>) {
        let counted = |outcome| metrics::CLUSTER.with_label_values(&["put", outcome]).inc();
        if entry.bytes.len() as u64 > self.bytes_max {
            return counted("large");
        }
        let permit = self.sends.clone().try_acquire_owned().ok();
        let Some(permit) = permit.filter(|_| self.cluster.writes.allows_call()) else {
            return counted("dropped");
        };
        let (shared, cluster_key) = (self.clone(), self.cluster_key(key, source));
        let _in_background = tokio::spawn(async move {
            let _permit = permit;
            let sent = shared.send(cluster_key, encode(&entry).into()).await;
            counted(if shared.cluster.writes.record(sent).is_some() {
                "sent"
            } else {
                "failed"
            });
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

    /// Invalidates the results of `source` that any server downloaded until `time_ms`, and deletes those in the cluster.
    /// Returns true if it had any. The other servers learn of the purge from the log.
    pub async fn purge(&self, source: &str, time_ms: u64) -> Result<bool, client::Error> {
        let mut found = false;
        for name in self.identities.names(source) {
            found |= self.has_results(&name).await?;
            self.remove(&name, time_ms, self.url_prefix(&name)).await?;
            let entry = [&time_ms.to_be_bytes()[..], &purges::name(&name)].concat();
            self.cluster.client().await?.put(self.log_key(&entry), "1").await?;
        }
        Ok(found)
    }

    /// Like [`Shared::purge`], in the background and without retries: each server also learns it from the origin. Unless the
    /// source `is_known` to have results, nothing is written if the cluster has none, because clients choose the missing URLs.
    pub fn withdraw(&self, source: &str, time_ms: u64, is_known: bool) {
        let (true, Ok(permit)) = (self.cluster.reads.is_up(), self.withdrawals.clone().try_acquire_owned()) else {
            return;
        };
        let (shared, source) = (self.clone(), source.to_owned());
        let _in_background = tokio::spawn(async move {
            let _permit = permit;
            if is_known || shared.cluster.reads.record(shared.has_results(&source).await) == Some(true) {
                let removed = shared.remove(&source, time_ms, shared.source_prefix(&source)).await;
                shared.cluster.writes.record(removed);
            }
        });
    }

    async fn has_results(&self, source: &str) -> Result<bool, client::Error> {
        let options = ScanOptions {
            limit: 1,
            keys_only: true,
            ..ScanOptions::default()
        };
        let range = KeyRange::prefix(self.source_prefix(source));
        let mut results = self.cluster.client().await?.scan(range, options);
        Ok(results.try_next().await?.is_some())
    }

    async fn remove(&self, source: &str, time_ms: u64, results: Vec<u8>) -> Result<(), client::Error> {
        let client = self.cluster.client().await?;
        let recorded = self.record_purge(source, time_ms).await;
        // A full cluster rejects the record but allows the deletion, which frees space for the repetition.
        let deleted = client.delete_range(KeyRange::prefix(results)).await;
        recorded.and(deleted)
    }

    /// Raises the purge time of `source`. A swap fails only if another server has raised it, so the loop ends.
    async fn record_purge(&self, source: &str, time_ms: u64) -> Result<(), client::Error> {
        let client = self.cluster.client().await?;
        let time = Bytes::copy_from_slice(&time_ms.to_be_bytes());
        let mut current = None;
        while purge_time(current.as_ref()) < time_ms {
            let swap = client
                .compare_and_swap(self.purge_key(source), current, Some(time.clone()))
                .await?;
            if swap.done {
                break;
            }
            current = swap.previous;
        }
        Ok(())
    }
}

fn purge_key(prefix: &str, identity: &str, source: &str) -> Bytes {
    [prefix.as_bytes(), b"purged/", &Key::named(&[identity, source]).0[..16]]
        .concat()
        .into()
}

fn decode_log_entry(entry: &[u8]) -> Option<(Name, u64)> {
    let (time, name) = entry.split_first_chunk()?;
    Some((name.try_into().ok()?, u64::from_be_bytes(*time)))
}

fn latest_purge(records: &[(Bytes, Bytes)]) -> u64 {
    records.iter().map(|(_, time)| purge_time(Some(time))).max().unwrap_or(0)
}

fn purge_time(value: Option<&Bytes>) -> u64 {
    let time = value.and_then(|value| value.first_chunk::<8>());
    time.map_or(0, |time| u64::from_be_bytes(*time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_purge_records_of_release_0_4_0_are_found() {
        let key: &[u8] = b"p/purged/\x2d\xba\x18\xd2\xe2\x29\x70\x2c\x3e\xcb\xaa\x6f\x10\x52\x3a\x01";
        assert_eq!(purge_key("p/", "0123456789abcdef", "local:///a.jpg"), key);
        assert_eq!(
            purge_time(Some(&Bytes::from_static(b"\0\0\x01\xa0\0\0\0\x02"))),
            0x1a0_0000_0002
        );
    }
}
