//! The result cache. It has three tiers: memory, disk, and a Ferrite cluster that several servers share.
//!
//! The key of a result is a hash of all its inputs: the options, the formats that the client accepts, and the source. A result
//! stays until it is evicted or its source is purged. A purge is recorded as a timestamp (`purges`), which invalidates all older
//! results of that source.

mod memory;
mod purges;
mod shared;

use std::sync::Arc;

use anyhow::Context as _;
use blob_store::{Content, Key, SpaceId, Store};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio_util::task::TaskTracker;

use crate::config::CacheConfig;
use crate::format::Format;
use crate::metrics;
use crate::pipeline::Truncation;
use crate::source::Validators;
use memory::Memory;
use purges::Purges;
pub use shared::Shared;

/// The metadata of a cached result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// `None` for a `raw` source that is not an image.
    pub format: Option<Format>,
    /// The revision of the pipeline that produced the result.
    #[serde(default)]
    pub revision: u32,
    pub width: u32,
    pub height: u32,
    /// Set if the result has fewer frames than its source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub truncation: Option<Truncation>,
    /// The ETag of the result, including its quotes.
    pub etag: String,
    pub source: Validators,
    /// When the source was last fetched or revalidated, in milliseconds since the Unix epoch.
    pub checked_ms: u64,
}

/// A cached result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub head: Head,
    pub bytes: Bytes,
}

/// Where a result was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    Memory,
    Disk,
    /// The result may come from another server.
    Cluster,
}

impl Tier {
    /// Returns the name used in headers and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Tier::Memory => "memory",
            Tier::Disk => "disk",
            Tier::Cluster => "cluster",
        }
    }
}

/// The tiered result cache.
pub struct Cache {
    memory: Memory,
    disk: Option<Disk>,
    shared: Option<Shared>,
    purges: Purges,
}

struct Disk {
    store: Store,
    space: SpaceId,
    /// Disk writes in flight.
    writes: TaskTracker,
}

/// The size of the length prefix. An encoded entry is the length of its head (little-endian), the head as JSON, and the image.
const LEN: usize = 4;
const HEAD_MAX: usize = 64 << 10;

impl Cache {
    /// Opens the configured tiers.
    pub fn open(config: &CacheConfig, shared: Option<Shared>) -> anyhow::Result<Cache> {
        let disk = if config.dir.as_os_str().is_empty() {
            None
        } else {
            let mut options = blob_store::Config::new(config.dir.join("results"), config.disk_max.0);
            // The memory tier already holds the frequently read results, and image formats are already compressed.
            options.memory_max = 8 << 20;
            let store = Store::open(options).context("open the cache on disk")?;
            let space = store.space("results").context("open the cache on disk")?;
            Some(Disk {
                store,
                space,
                writes: TaskTracker::new(),
            })
        };
        let purges = match &disk {
            Some(_) => Purges::open(&config.dir.join("purges")).context("open the list of purges")?,
            None => Purges::default(),
        };
        Ok(Cache {
            memory: Memory::new(config.memory_max.0),
            disk,
            shared,
            purges,
        })
    }

    /// Looks up the result of `source` that is stored under `key`.
    pub async fn get(self: &Arc<Self>, key: Key, source: &str) -> Option<(Arc<Entry>, Tier)> {
        let is_valid = |entry: &Entry| !self.is_purged(entry, source);
        if let Some(entry) = self.memory.get(&key) {
            return is_valid(&entry).then_some((entry, Tier::Memory));
        }
        if let Some(entry) = self.on_disk(key).await.filter(|entry| is_valid(entry)) {
            self.memory.put(key, entry.clone());
            return Some((entry, Tier::Disk));
        }
        let entry = Arc::new(self.shared.as_ref()?.get(key, source).await?);
        if !is_valid(&entry) {
            return None;
        }
        self.keep(key, &entry);
        Some((entry, Tier::Cluster))
    }

    async fn on_disk(&self, key: Key) -> Option<Arc<Entry>> {
        let disk = self.disk.as_ref()?;
        if disk.store.peek(&key) == blob_store::Presence::Absent {
            return None;
        }
        let store = disk.store.clone();
        let read = tokio::task::spawn_blocking(move || store.read(&key)).await.ok()?;
        let bytes = match read {
            Ok(bytes) => bytes?,
            Err(error) => {
                tracing::warn!(error = %base::log::chain(&error), "failed to read a result from the disk cache");
                return None;
            }
        };
        Some(Arc::new(decode(bytes.into())?))
    }

    /// Returns true if `source` was purged after `entry` was last checked against it.
    pub fn is_purged(&self, entry: &Entry, source: &str) -> bool {
        entry.head.checked_ms <= self.purges.time(source)
    }

    /// Stores a result in all tiers, unless `source` was purged in the meantime. Disk and cluster writes run in the background,
    /// so their failure does not fail the request.
    pub fn put(&self, key: Key, source: &str, entry: &Arc<Entry>) {
        if self.is_purged(entry, source) {
            return;
        }
        self.keep(key, entry);
        if let Some(shared) = &self.shared {
            shared.put(key, source, entry.clone());
        }
    }

    /// Stores a result in the local tiers.
    fn keep(&self, key: Key, entry: &Arc<Entry>) {
        self.memory.put(key, entry.clone());
        let Some(disk) = &self.disk else { return };
        let (store, space, entry) = (disk.store.clone(), disk.space, entry.clone());
        let _in_background = disk.writes.spawn_blocking(move || {
            let bytes = encode(&entry);
            if let Err(error) = store.put(key, Content::Named, space, &bytes) {
                tracing::warn!(error = %base::log::chain(&error), "failed to write a result to the disk cache");
            }
            metrics::DISK_BYTES.set(i64::try_from(store.stats().used).unwrap_or(i64::MAX));
        });
    }

    /// Invalidates all results of `source`.
    pub async fn purge(self: &Arc<Self>, source: &str, now_ms: u64) -> anyhow::Result<()> {
        let (cache, name) = (self.clone(), source.to_owned());
        tokio::task::spawn_blocking(move || cache.purges.purge(&name, now_ms))
            .await?
            .context("record the purge")?;
        match &self.shared {
            Some(shared) => shared.purge(source).await.context("purge the cluster"),
            None => Ok(()),
        }
    }

    /// Waits for pending disk writes and closes the disk tier.
    pub async fn close(self: Arc<Self>) -> anyhow::Result<()> {
        let Some(disk) = &self.disk else { return Ok(()) };
        disk.writes.close();
        disk.writes.wait().await;
        let store = disk.store.clone();
        tokio::task::spawn_blocking(move || store.close())
            .await?
            .context("close the cache on disk")
    }
}

fn encode(entry: &Entry) -> Vec<u8> {
    let head = serde_json::to_vec(&entry.head).expect("a head is plain values");
    let mut out = Vec::with_capacity(LEN + head.len() + entry.bytes.len());
    out.extend((head.len() as u32).to_le_bytes());
    out.extend(head);
    out.extend_from_slice(&entry.bytes);
    out
}

/// Returns `None` if the bytes are not a valid entry of the current format.
fn decode(bytes: Bytes) -> Option<Entry> {
    let len = u32::from_le_bytes(bytes.get(..LEN)?.try_into().ok()?) as usize;
    if len > HEAD_MAX {
        return None;
    }
    let head = serde_json::from_slice(bytes.get(LEN..LEN + len)?).ok()?;
    Some(Entry {
        head,
        bytes: bytes.slice(LEN + len..),
    })
}

#[cfg(test)]
pub(crate) fn sample(text: &str, checked_ms: u64) -> Entry {
    Entry {
        head: Head {
            format: Some(Format::Webp),
            revision: 0,
            width: 3,
            height: 4,
            truncation: None,
            etag: "\"x\"".into(),
            source: Validators::default(),
            checked_ms,
        },
        bytes: Bytes::copy_from_slice(text.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::named(&[name])
    }

    #[test]
    fn entries_round_trip_and_garbage_is_rejected() {
        let mut entry = sample("picture", 5);
        entry.head.truncation = Some(Truncation { kept: 2, total: 9 });
        let bytes = encode(&entry);
        assert_eq!(decode(bytes.clone().into()), Some(entry));
        for cut in 0..LEN + 20 {
            assert_eq!(decode(bytes[..cut].to_vec().into()), None);
        }
        assert_eq!(decode(vec![255; 100].into()), None);
    }

    #[tokio::test]
    async fn results_and_purges_survive_a_restart() {
        let folder = tempfile::tempdir().expect("a directory");
        let config = CacheConfig {
            dir: folder.path().to_owned(),
            disk_max: base::ByteSize::mib(32),
            ..CacheConfig::default()
        };
        let cache = Arc::new(Cache::open(&config, None).expect("opens"));
        for source in ["a", "b"] {
            cache.put(key(source), source, &Arc::new(sample(source, 10)));
            assert_eq!(cache.get(key(source), source).await.map(|found| found.1), Some(Tier::Memory));
        }
        cache.purge("b", 20).await.expect("purges");
        assert!(cache.get(key("b"), "b").await.is_none());
        cache.clone().close().await.expect("closes");
        drop(cache);
        let cache = Arc::new(Cache::open(&config, None).expect("opens again"));
        let (entry, tier) = cache.get(key("a"), "a").await.expect("is present");
        assert_eq!((&entry.bytes[..], tier), (&b"a"[..], Tier::Disk));
        assert!(cache.get(key("b"), "b").await.is_none(), "purged before the restart");
        cache.put(key("b"), "b", &Arc::new(sample("new", 30)));
        assert_eq!(cache.get(key("b"), "b").await.expect("made after the purge").0.bytes, "new");
        cache.close().await.expect("closes");
    }
}
