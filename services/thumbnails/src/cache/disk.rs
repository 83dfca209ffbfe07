//! The disk tier of the result cache. It has its own threads, so a disk that hangs causes only misses.
//!
//! Besides the results, the store has a *trace* of each source: the time at which it last got a result. A trace is used whenever
//! one of those results is, so it is evicted after them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base::WallTime;
use blob_store::{Content, Key, Presence, SpaceId, Store};
use chassis::threads::Threads;
use tokio_util::task::TaskTracker;

use super::{Entry, decode, encode};
use crate::config::CacheConfig;
use crate::metrics;

const THREADS: usize = 32;
/// The limit on writes in flight. Further results are not stored.
const WRITES_MAX: usize = 256;
/// How long a request for an image waits for the disk.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

pub struct Disk {
    store: Store,
    space: SpaceId,
    threads: Threads,
    writes: TaskTracker,
}

impl Disk {
    /// Returns `None` if no directory is configured.
    pub fn open(config: &CacheConfig) -> anyhow::Result<Option<Arc<Disk>>> {
        if config.dir.as_os_str().is_empty() {
            return Ok(None);
        }
        let mut options = blob_store::Config::new(config.dir.join("results"), config.disk_max.0);
        // The memory tier already holds the frequently read results, and image formats are already compressed.
        options.memory_max = 8 << 20;
        let store = Store::open(options)?;
        Ok(Some(Arc::new(Disk {
            space: store.space("results")?,
            store,
            threads: Threads::new("cache-disk", THREADS)?,
            writes: TaskTracker::new(),
        })))
    }

    /// Reads a result of the source with these `names`.
    pub async fn get(self: &Arc<Self>, key: Key, names: &[String]) -> Option<Entry> {
        let entry = decode(self.read(key).await?.into())?;
        let traces = trace_keys(names);
        self.write(move |disk| {
            // A trace can be missing although its source has results.
            traces
                .into_iter()
                .try_for_each(|trace| disk.store.renew(&trace)?.map_or_else(|| disk.put_trace(trace), |_| Ok(())))
        });
        Some(entry)
    }

    /// Stores a result of the source with these `names`, in the background.
    pub fn put(self: &Arc<Self>, key: Key, names: &[String], entry: Arc<Entry>) {
        let traces = trace_keys(names);
        self.write(move |disk| {
            traces.into_iter().try_for_each(|trace| disk.put_trace(trace))?;
            disk.store.put(key, Content::Named, disk.space, &encode(&entry))
        });
    }

    /// Returns when a result of the source called `name` was last stored, in Unix milliseconds.
    pub async fn stored_ms(&self, name: &str) -> Option<u64> {
        self.read(trace_key(name))
            .await?
            .first_chunk()
            .copied()
            .map(u64::from_be_bytes)
    }

    /// Runs `work` on the disk's threads, and waits for it up to `wait_max`.
    pub async fn run<T, E>(&self, wait_max: Duration, work: impl FnOnce() -> Result<T, E> + Send + 'static) -> anyhow::Result<T>
    where
        T: Send + 'static,
        E: std::error::Error + Send + Sync + 'static,
    {
        let done = tokio::time::timeout(wait_max, self.threads.run_blocking(work)).await;
        Ok(done.context("cache.dir does not respond")???)
    }

    /// Waits up to `wait_max` for the writes in flight, and as long again to close the store.
    pub async fn close(&self, wait_max: Duration) -> anyhow::Result<()> {
        self.writes.close();
        let _in_time = tokio::time::timeout(wait_max, self.writes.wait()).await;
        let store = self.store.clone();
        self.run(wait_max, move || store.close()).await
    }

    async fn read(&self, key: Key) -> Option<Vec<u8>> {
        if self.store.peek(&key) == Presence::Absent {
            return None;
        }
        let store = self.store.clone();
        let read = self.run(WAIT_MAX, move || store.read(&key)).await;
        read.inspect_err(|error| tracing::warn!(error = format!("{error:#}"), "failed to read a result from the disk cache"))
            .ok()?
    }

    fn write(self: &Arc<Self>, work: impl FnOnce(&Disk) -> Result<(), blob_store::Error> + Send + 'static) {
        if self.writes.len() >= WRITES_MAX {
            return;
        }
        let (disk, owner) = (self.clone(), self.clone());
        let write = move || {
            if let Err(error) = work(&disk) {
                tracing::warn!(error = %base::log::chain(&error), "failed to write a result to the disk cache");
            }
            metrics::DISK_BYTES.set(i64::try_from(disk.store.stats().used).unwrap_or(i64::MAX));
        };
        let _in_background = self.writes.spawn(async move { owner.threads.run_blocking(write).await });
    }

    fn put_trace(&self, key: Key) -> Result<(), blob_store::Error> {
        self.store
            .put(key, Content::Named, self.space, &WallTime::now().0.to_be_bytes())
    }
}

fn trace_key(name: &str) -> Key {
    Key::named(&["trace", name])
}

fn trace_keys(names: &[String]) -> Vec<Key> {
    names.iter().map(|name| trace_key(name)).collect()
}
