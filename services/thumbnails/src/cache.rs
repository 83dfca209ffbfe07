//! The result cache. It has three tiers: memory, disk, and a Ferrite cluster that several servers share.
//!
//! The key of a result is a hash of all its inputs: the options, the formats that the client accepts, and the source. A result
//! stays until it is evicted, an operator purges its source, or the origin withdraws it.
//!
//! A purge is recorded as a timestamp, locally (`purges`) and in the cluster. It invalidates the results of all earlier downloads
//! of that source. Revalidation does not make a download later, because an origin may answer 304 for a wrong image.
//!
//! The other servers of a cluster learn of a purge from its log, and each server erases the results from its disk (`upkeep`).
//!
//! A purge covers all spellings of its source, because it is also recorded under the canonical one.
//!
//! A withdrawal works like a purge. Clients can request any number of missing sources, however, so it is only kept in memory unless
//! the source is known to have results. They also choose the spelling, so it is recorded only under that.

mod disk;
mod memory;
mod purges;
mod shared;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use blob_store::Key;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::config::CacheConfig;
use crate::format::Format;
use crate::pipeline::Truncation;
use crate::source::{Identities, Validators};
use disk::Disk;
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
    /// When the source was downloaded, if it has been revalidated since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fetched_ms: Option<u64>,
    /// The identity of the source ([`Identities`]). It can be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub identity: String,
    /// The source lacked its end, and may be complete soon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

impl Head {
    /// Returns when the download that this result was made from began.
    pub fn downloaded_ms(&self) -> u64 {
        self.fetched_ms.unwrap_or(self.checked_ms)
    }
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
    disk: Option<Arc<Disk>>,
    shared: Option<Shared>,
    purges: Arc<Purges>,
    /// Wakes the task that erases purged results from the disk.
    wake_eraser: Notify,
    /// Stops the tasks of `upkeep`.
    stop: CancellationToken,
    /// The times of recent withdrawals, by the hash of the source.
    withdrawals: Mutex<quick_cache::unsync::Cache<Key, u64>>,
    /// The latest download among the results that were recently kept, by the hash of each name of their source.
    downloads: Mutex<quick_cache::unsync::Cache<Key, u64>>,
    identities: Identities,
}

/// Where a purge has found results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Purged {
    pub on_server: bool,
    pub in_cluster: bool,
}

/// The size of the length prefix. An encoded entry is the length of its head (little-endian), the head as JSON, and the image.
const LEN: usize = 4;
const HEAD_MAX: usize = 64 << 10;
/// The limit on withdrawals that are kept only in memory.
const WITHDRAWALS_MAX: usize = 10_000;
const DOWNLOADS_MAX: usize = 50_000;
/// How long a purge or a shutdown waits for the disk.
const SAVE_WAIT_MAX: Duration = Duration::from_secs(30);

impl Cache {
    /// Opens the configured tiers.
    pub fn open(config: &CacheConfig, identities: Identities, shared: Option<Shared>) -> anyhow::Result<Cache> {
        let disk = Disk::open(config).context("open the cache on disk")?;
        let purges = disk.as_ref().map(|disk| disk.purges.clone()).unwrap_or_default();
        Ok(Cache {
            memory: Memory::new(config.memory_max.0),
            disk,
            shared,
            purges,
            wake_eraser: Notify::new(),
            stop: CancellationToken::new(),
            withdrawals: Mutex::new(quick_cache::unsync::Cache::new(WITHDRAWALS_MAX)),
            downloads: Mutex::new(quick_cache::unsync::Cache::new(DOWNLOADS_MAX)),
            identities,
        })
    }

    /// Returns the identity that the results of `source` must have.
    pub fn identity(&self, source: &str) -> &str {
        self.identities.of(source)
    }

    /// Looks up the result of `source` that is stored under `key`.
    pub async fn get(self: &Arc<Self>, key: Key, source: &str) -> Option<(Arc<Entry>, Tier)> {
        if let Some(entry) = self.memory.get(&key) {
            if self.is_valid(&entry, source).await {
                return Some((entry, Tier::Memory));
            }
        } else if let Some(disk) = &self.disk
            && let Some(entry) = disk.get(key, &self.identities.names(source)).await.map(Arc::new)
            && self.is_valid(&entry, source).await
        {
            self.memory.put(key, entry.clone());
            return Some((entry, Tier::Disk));
        }
        let entry = Arc::new(self.shared.as_ref()?.get(key, source).await?);
        if !self.is_valid(&entry, source).await {
            return None;
        }
        self.keep(key, source, &entry);
        Some((entry, Tier::Cluster))
    }

    async fn is_valid(self: &Arc<Self>, entry: &Entry, source: &str) -> bool {
        let identity = &entry.head.identity;
        if self.is_purged(entry, source) || !(identity.is_empty() || identity == self.identity(source)) {
            return false;
        }
        !self.apply_removal(entry, source, self.withdrawn_ms(source)).await
    }

    /// Returns true if another server has purged or withdrawn the source of a local result.
    pub async fn is_purged_in_cluster(self: &Arc<Self>, entry: &Entry, source: &str) -> bool {
        let Some(shared) = &self.shared else { return false };
        let purged_ms = shared.purged_ms(source).await;
        self.apply_removal(entry, source, purged_ms).await
    }

    /// Returns true if a removal at `time_ms` invalidates `entry`, and then records it as a purge.
    async fn apply_removal(self: &Arc<Self>, entry: &Entry, source: &str, time_ms: u64) -> bool {
        let is_removed = entry.head.downloaded_ms() <= time_ms;
        if is_removed {
            self.record_removal(source, time_ms).await;
        }
        is_removed
    }

    async fn record_removal(self: &Arc<Self>, source: &str, time_ms: u64) {
        self.purges.purge(source, time_ms);
        if let Err(error) = self.save_purges(disk::WAIT_MAX).await {
            tracing::warn!(
                error = format!("{error:#}"),
                "a restart may bring back the results of a removed source"
            );
        }
    }

    fn withdrawn_ms(&self, source: &str) -> u64 {
        self.latest(source, |name| {
            self.withdrawals.lock().get(&Key::named(&[name])).copied().unwrap_or(0)
        })
    }

    fn purged_ms(&self, source: &str) -> u64 {
        self.latest(source, |name| self.purges.time(name))
    }

    /// Returns the latest `time` of any name of `source`.
    fn latest(&self, source: &str, time: impl Fn(&str) -> u64) -> u64 {
        self.identities.names(source).iter().map(|name| time(name)).max().unwrap_or(0)
    }

    /// Returns true if this server has kept a result of the source called `name` since its last purge.
    async fn has_results(&self, name: &str) -> bool {
        let purged_ms = Some(self.purged_ms(name));
        let is_recent = self.downloads.lock().get(&Key::named(&[name])).copied() > purged_ms;
        match &self.disk {
            Some(disk) if !is_recent => disk.stored_ms(name).await > purged_ms,
            _ => is_recent,
        }
    }

    /// Returns true if `source` was purged after the download that `entry` was made from.
    pub fn is_purged(&self, entry: &Entry, source: &str) -> bool {
        entry.head.downloaded_ms() <= self.purged_ms(source)
    }

    /// Stores a result in all tiers, unless `source` was removed in the meantime. Disk and cluster writes run in the background,
    /// so their failure does not fail the request.
    pub fn put(&self, key: Key, source: &str, entry: &Arc<Entry>) {
        if self.is_purged(entry, source) || entry.head.downloaded_ms() <= self.withdrawn_ms(source) {
            return;
        }
        self.keep(key, source, entry);
        if let Some(shared) = &self.shared {
            shared.put(key, source, entry.clone());
        }
    }

    /// Stores a result in the local tiers.
    fn keep(&self, key: Key, source: &str, entry: &Arc<Entry>) {
        let names = self.identities.names(source);
        for name in names.iter().map(|name| Key::named(&[name])) {
            let mut downloads = self.downloads.lock();
            let latest = downloads.get(&name).copied().unwrap_or(0).max(entry.head.downloaded_ms());
            downloads.insert(name, latest);
        }
        self.memory.put(key, entry.clone());
        if let Some(disk) = &self.disk {
            disk.put(key, &names, entry.clone());
        }
    }

    /// Invalidates all results of `source`, in any spelling. After an error, the purge must be repeated.
    pub async fn purge(self: &Arc<Self>, source: &str, now_ms: u64) -> anyhow::Result<Purged> {
        let (mut purged, names) = (Purged::default(), self.identities.names(source));
        for name in &names {
            purged.on_server |= self.has_results(name).await;
        }
        // A full disk here must not keep the purge from the other servers.
        let removed = self.remove_untagged().await;
        names.iter().for_each(|name| self.purges.purge(name, now_ms));
        let saved = self.save_purges(SAVE_WAIT_MAX).await.and(removed);
        if let Some(shared) = &self.shared {
            purged.in_cluster = shared.purge(source, now_ms).await.context("purge the cluster")?;
        }
        saved.map(|()| purged)
    }

    /// Call it before a purge is applied, so that erasing the purged results also covers these.
    async fn remove_untagged(&self) -> anyhow::Result<()> {
        let Some(disk) = self.disk.as_ref().filter(|disk| disk.has_untagged()) else {
            return Ok(());
        };
        let owner = disk.clone();
        let removed = disk.run(SAVE_WAIT_MAX, move || owner.remove_untagged()).await;
        removed.context("remove the results of an earlier release")
    }

    /// Makes the purges durable, and starts to erase their results.
    async fn save_purges(self: &Arc<Self>, wait_max: Duration) -> anyhow::Result<()> {
        let Some(disk) = &self.disk else { return Ok(()) };
        self.wake_eraser.notify_one();
        let cache = self.clone();
        disk.run(wait_max, move || cache.purges.save())
            .await
            .context("record the purge")
    }

    /// Invalidates the results of a source that a request at `checked_ms` found to be deleted or private. `known` is one of them.
    pub async fn withdraw(self: &Arc<Self>, source: &str, checked_ms: u64, known: Option<&Entry>) {
        // The result of that request itself stays valid for its own response.
        let time_ms = checked_ms
            .saturating_sub(1)
            .max(known.map_or(0, |known| known.head.downloaded_ms()));
        let (name, latest) = (Key::named(&[source]), time_ms.max(self.withdrawn_ms(source)));
        self.withdrawals.lock().insert(name, latest);
        let has_results = known.is_some() || self.has_results(source).await;
        if let Some(shared) = &self.shared {
            shared.withdraw(source, time_ms, has_results);
        }
        if has_results {
            self.record_removal(source, time_ms).await;
        }
    }

    /// Waits for pending disk writes and closes the disk tier.
    pub async fn close(self: Arc<Self>) -> anyhow::Result<()> {
        self.stop.cancel();
        let Some(disk) = &self.disk else { return Ok(()) };
        let saved = self.save_purges(SAVE_WAIT_MAX).await;
        disk.close(SAVE_WAIT_MAX).await.context("close the cache on disk").and(saved)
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
            fetched_ms: None,
            identity: String::new(),
            is_partial: false,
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
    async fn revalidation_does_not_escape_a_purge_and_results_of_another_place_are_misses() {
        let cache = Cache::open(&CacheConfig::default(), Identities::default(), None);
        let cache = Arc::new(cache.expect("opens"));
        let (mut revalidated, mut foreign) = (sample("a", 30), sample("b", 30));
        revalidated.head.fetched_ms = Some(10);
        foreign.head.identity = "elsewhere".to_owned();
        cache.put(key("a"), "a", &Arc::new(revalidated));
        cache.put(key("b"), "b", &Arc::new(foreign));
        assert!(cache.get(key("a"), "a").await.is_some());
        cache.purge("a", 20).await.expect("purges");
        assert!(cache.get(key("a"), "a").await.is_none() && cache.get(key("b"), "b").await.is_none());
    }

    #[tokio::test]
    async fn a_withdrawal_is_recorded_only_if_it_invalidates_a_result() {
        let cache = Cache::open(&CacheConfig::default(), Identities::default(), None);
        let cache = Arc::new(cache.expect("opens"));
        cache.put(key("a"), "a", &Arc::new(sample("a", 10)));
        for source in ["a", "never cached"] {
            cache.withdraw(source, 21, None).await;
            assert!(cache.get(key(source), source).await.is_none());
        }
        assert_eq!((cache.purges.time("a"), cache.purges.time("never cached")), (20, 0));
    }

    #[tokio::test]
    async fn results_and_purges_survive_a_restart() {
        let folder = tempfile::tempdir().expect("a directory");
        let config = CacheConfig {
            dir: folder.path().to_owned(),
            disk_max: base::ByteSize::mib(32),
            ..CacheConfig::default()
        };
        let cache = Arc::new(Cache::open(&config, Identities::default(), None).expect("opens"));
        for source in ["a", "b"] {
            cache.put(key(source), source, &Arc::new(sample(source, 10)));
            assert_eq!(cache.get(key(source), source).await.map(|found| found.1), Some(Tier::Memory));
        }
        cache.purge("b", 20).await.expect("purges");
        assert!(cache.get(key("b"), "b").await.is_none());
        cache.clone().close().await.expect("closes");
        drop(cache);
        let cache = Arc::new(Cache::open(&config, Identities::default(), None).expect("opens again"));
        let (entry, tier) = cache.get(key("a"), "a").await.expect("is present");
        assert_eq!((&entry.bytes[..], tier), (&b"a"[..], Tier::Disk));
        assert!(cache.get(key("b"), "b").await.is_none(), "purged before the restart");
        cache.put(key("b"), "b", &Arc::new(sample("new", 30)));
        assert_eq!(cache.get(key("b"), "b").await.expect("made after the purge").0.bytes, "new");
        cache.close().await.expect("closes");
    }
}
