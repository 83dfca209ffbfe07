//! The disk tier of the result cache. It has its own threads, so a disk that hangs causes only misses.
//!
//! Besides the results, the store has a *trace* of each source: the time at which it last got a result. A trace is used whenever
//! one of those results is, so it is evicted after them.
//!
//! A result's key on disk ends with two *tags*: the start of the hashes of its source's spelling, and of the canonical spelling.
//! One pass over the store's index thus finds the results of any number of purged sources.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base::WallTime;
use blob_store::{Content, Key, Presence, SpaceId, Store};
use chassis::threads::Threads;
use parking_lot::RwLock;
use tokio_util::task::TaskTracker;

use super::purges::{self, Purges};
use super::{Entry, decode, encode};
use crate::config::CacheConfig;
use crate::metrics;
use crate::migrate::UntaggedResults;

const THREADS: usize = 32;
/// The limit on writes in flight. Further results are not stored.
const WRITES_MAX: usize = 256;
/// How long a request for an image waits for the disk.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

type Tag = [u8; 8];

pub struct Disk {
    pub dir: PathBuf,
    pub purges: Arc<Purges>,
    untagged: UntaggedResults,
    /// Held for reading from when a write has found its result not purged until it is stored.
    storing: RwLock<()>,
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
        blob_store::private::create_dir(&config.dir).context("create cache.dir")?;
        let mut options = blob_store::Config::new(config.dir.join("results"), config.disk_max.0);
        // The memory tier already holds the frequently read results, and image formats are already compressed.
        options.memory_max = 8 << 20;
        let store = Store::open(options)?;
        Ok(Some(Arc::new(Disk {
            dir: config.dir.clone(),
            purges: Arc::new(Purges::open(&config.dir.join("purges")).context("open the list of purges")?),
            untagged: UntaggedResults::of(&store),
            storing: RwLock::default(),
            space: store.space("tagged")?,
            store,
            threads: Threads::new("cache-disk", THREADS)?,
            writes: TaskTracker::new(),
        })))
    }

    /// Reads a result of the source with these `names`.
    pub async fn get(self: &Arc<Self>, key: Key, names: &[String]) -> Option<Entry> {
        let Some(bytes) = self.read(tagged(key, names)).await else {
            return self.get_untagged(key, names).await;
        };
        let entry = decode(bytes.into())?;
        let traces = trace_keys(names);
        self.write(move |disk| {
            // A trace can be missing although its source has results.
            traces
                .into_iter()
                .try_for_each(|trace| disk.store.renew(&trace)?.map_or_else(|| disk.put_trace(trace), |_| Ok(())))
        });
        Some(entry)
    }

    /// Reads a result that is stored under its plain key, and moves it to where a purge finds it.
    async fn get_untagged(self: &Arc<Self>, key: Key, names: &[String]) -> Option<Entry> {
        if !self.untagged.may_exist() {
            return None;
        }
        let entry = decode(self.read(key).await?.into())?;
        let (moved, names) = (entry.clone(), names.to_vec());
        self.write(move |disk| {
            disk.store_result(key, &names, &moved, false)?;
            disk.store.remove(&key).map(drop)
        });
        Some(entry)
    }

    /// Stores a result of the source with these `names`, in the background.
    pub fn put(self: &Arc<Self>, key: Key, names: &[String], entry: Arc<Entry>) {
        let names = names.to_vec();
        self.write(move |disk| disk.store_result(key, &names, &entry, true));
    }

    fn store_result(&self, key: Key, names: &[String], entry: &Entry, replaces: bool) -> Result<(), blob_store::Error> {
        let (_storing, key) = (self.storing.read(), tagged(key, names));
        let is_purged = |name: &String| entry.head.downloaded_ms() <= self.purges.time(name);
        if names.iter().any(is_purged) || (!replaces && self.store.peek(&key) != Presence::Absent) {
            return Ok(());
        }
        trace_keys(names).into_iter().try_for_each(|trace| self.put_trace(trace))?;
        self.store.put(key, Content::Named, self.space, &encode(entry))
    }

    pub fn has_untagged(&self) -> bool {
        self.untagged.may_exist()
    }

    /// Removes the results whose source is unknown, because any of them may be of a purged one. It blocks.
    pub fn remove_untagged(&self) -> Result<(), blob_store::Error> {
        self.untagged.remove(&self.store)
    }

    /// Erases the results of the purged sources from the disk. Returns false if it must be called again. It blocks.
    pub fn erase_purged(&self) -> Result<bool, blob_store::Error> {
        let unerased = self.purges.unerased();
        if unerased.is_empty() {
            return Ok(true);
        }
        // The writes that begin from now on see these purges.
        drop(self.storing.write());
        let times: HashMap<Tag, u64> = unerased.iter().map(|(name, time_ms)| (tag(name), *time_ms)).collect();
        let purged_ms = |key: &Key| {
            let tags = key.0[16..].as_chunks::<8>().0;
            tags.iter().filter_map(|tag| times.get(tag).copied()).max()
        };
        for key in self.store.keys(|key| purged_ms(key).is_some()) {
            // A result that was rendered after the purge stays. One that cannot be read goes.
            let bytes = self.store.look(&key).ok().flatten().and_then(|blob| blob.read_all().ok());
            let downloaded_ms = bytes
                .and_then(|bytes| decode(bytes.into()))
                .map(|entry| entry.head.downloaded_ms());
            if downloaded_ms <= purged_ms(&key) {
                self.store.remove(&key)?;
            }
        }
        let is_done = self.store.erase_removed()?;
        if is_done {
            self.purges.set_erased(&unerased);
        }
        Ok(is_done)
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
    pub async fn close(self: &Arc<Self>, wait_max: Duration) -> anyhow::Result<()> {
        self.writes.close();
        let _in_time = tokio::time::timeout(wait_max, self.writes.wait()).await;
        let disk = self.clone();
        let close = move || {
            let _repeated_at_the_next_start = disk.erase_purged();
            disk.store.close()
        };
        self.run(wait_max, close).await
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

/// Returns the key on disk of a result of the source with these `names`, of which the last is canonical.
fn tagged(mut key: Key, names: &[String]) -> Key {
    for (at, name) in [(16, names.first()), (24, names.last())] {
        key.0[at..at + 8].copy_from_slice(&tag(&purges::name(name.expect("a source has a name"))));
    }
    key
}

fn tag(name: &purges::Name) -> Tag {
    *name.first_chunk().expect("a name is longer than a tag")
}

fn trace_key(name: &str) -> Key {
    Key::named(&["trace", name])
}

fn trace_keys(names: &[String]) -> Vec<Key> {
    names.iter().map(|name| trace_key(name)).collect()
}
