//! The store, which ties together the index, segments, files, journal and garbage collector under one lock.
//!
//! This module has the shared state. `lifecycle`, `read`, `write`, `erase`, `durability` and `space` have the operations on it.

mod durability;
mod erase;
mod lifecycle;
mod read;
mod space;
mod write;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base::WallTime;
use base::shutdown::Shutdown;
use parking_lot::Mutex;

pub(crate) use self::lifecycle::index_of;
pub use self::read::{Presence, Used};
use self::space::Health;
pub(crate) use self::space::free_target;
use crate::config::Config;
use crate::disk::{Disk, Shortage};
use crate::error::ignore_disk_full;
use crate::frames::Codec;
use crate::hot::Hot;
use crate::index::{Entry, Index};
use crate::journal::Journal;
use crate::key::Key;
use crate::segments::Segments;
use crate::spaces::{SpaceId, Spaces};
use crate::usage::Usage;
use crate::{Error, gc};

/// The number of directories under `files/`. Each is named after the first two hexadecimal digits of its keys.
pub(crate) const DIRECTORIES: u32 = 256;
/// The most uses that are written to the journal at once (2.8 MB). A kill loses the order of further ones.
const USES_MAX: usize = 1 << 16;
/// The longest name of a space.
const SPACE_NAME_MAX: usize = 255;

/// The statistics of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub blobs: u64,
    /// Bytes that count against the limit, uploads in flight included.
    pub used: u64,
    pub size_max: u64,
    /// What the store can hold: almost `size_max`, or less if the disk is too small or other files fill it.
    pub capacity: u64,
    /// The free disk space, or zero if it is unknown.
    pub disk_free: u64,
    /// The stored size of all blobs.
    pub stored: u64,
    pub segments: u64,
    pub segment_bytes: u64,
    /// The bytes of removed blobs that segments still hold.
    pub dead: u64,
    pub index_memory: u64,
    /// The size of the hot cache.
    pub hot: u64,
    /// The name, blob count and stored size of each non-empty space.
    pub spaces: Vec<(String, u64, u64)>,
}

/// A handle to a store. Dropping the last clone stops the collector and leaves the store as a killed process would; see
/// [`Store::close`].
#[derive(Clone)]
pub struct Store(Arc<Handle>);

struct Handle {
    inner: Arc<Inner>,
    collector: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.inner.stop.stop();
        self.inner.usage.kick();
        if let Some(collector) = self.collector.lock().take() {
            let _panic = collector.join();
        }
    }
}

pub(crate) struct Inner {
    pub(crate) config: Config,
    pub(crate) usage: Arc<Usage>,
    pub(crate) shortage: Mutex<Shortage>,
    health: Mutex<Health>,
    /// Held during a round of collection, and by everything else that compacts the journal. It is taken before all other locks.
    pub(crate) collecting: Mutex<()>,
    pub(crate) codec: Codec,
    pub(crate) hot: Hot,
    pub(crate) journal: Journal,
    /// While this is held, the only other locks that are taken are the journal's queue, `usage` and `leases`.
    pub(crate) state: Mutex<State>,
    pub(crate) stop: Shutdown,
    /// The readers of each file by id, and the space to release when the last reader of a deleted file is done.
    leases: Mutex<BTreeMap<u64, Lease>>,
    next_file: AtomicU64,
    /// Files with this id or a higher one were created since startup.
    first_file: u64,
    poisoned: AtomicBool,
    /// True once the sweep for orphaned files has finished.
    swept: AtomicBool,
    /// Held while a suspect blob is verified, by the first byte of its key. Other readers of the blob wait for the result.
    checks: [Mutex<()>; 256],
    /// Holds the lock on the directory.
    _lock: File,
}

#[derive(Default)]
struct Lease {
    readers: u32,
    freed: Option<u64>,
}

/// The state that changes atomically.
pub(crate) struct State {
    pub(crate) index: Index,
    pub(crate) segments: Segments,
    spaces: Spaces,
    /// The blobs that were used since uses were last written to the journal, each once and at most [`USES_MAX`].
    uses: Vec<Key>,
    /// No more blobs are published.
    is_closed: bool,
}

impl State {
    /// Records a use of a blob. Returns its entry before and after.
    pub(crate) fn touch(&mut self, key: &Key) -> Option<(Entry, Entry)> {
        let touched = self.index.touch_from(key, now())?;
        if !touched.0.is_use_queued() && self.uses.len() < USES_MAX {
            self.uses.push(*key);
            self.index.update(key, |entry| entry.set_use_queued(true));
        }
        Some(touched)
    }
}

impl Store {
    /// Returns the id of the space called `name`, and assigns one if necessary. If all ids are taken, it reuses that of an empty
    /// space that was not requested for a day, or else returns [`crate::SHARED_SPACE`].
    pub fn space(&self, name: &str) -> Result<SpaceId, Error> {
        if name.len() > SPACE_NAME_MAX {
            return Err(Error::SpaceName);
        }
        let inner = &self.0.inner;
        let (id, number) = {
            let mut state = inner.state.lock();
            match state.spaces.get_or_assign(name) {
                (id, None) => return Ok(id),
                (id, Some(record)) => (id, inner.journal.queue(&record)),
            }
        };
        // On a full disk, the record stays queued ahead of the space's first blob.
        ignore_disk_full(inner.flush(number))?;
        Ok(id)
    }

    /// Returns the id of the space called `name`, if it exists.
    pub fn find_space(&self, name: &str) -> Option<SpaceId> {
        self.0.inner.state.lock().spaces.find(name)
    }

    /// Runs one round of garbage collection on this thread, for tests and `verify`.
    pub fn collect(&self) -> Result<(), Error> {
        gc::collect(&self.0.inner)
    }

    /// Returns the current statistics.
    pub fn stats(&self) -> Stats {
        let inner = &self.0.inner;
        let disk = Disk::of(&inner.config.dir).unwrap_or_default();
        let state = inner.state.lock();
        let (segments, segment_bytes) = state.segments.count();
        let spaces = state.spaces.iter().filter(|space| space.blobs > 0);
        Stats {
            blobs: state.index.len() as u64,
            used: inner.usage.used(),
            size_max: inner.config.size_max,
            capacity: inner.usage.capacity(),
            disk_free: disk.free,
            stored: state.index.stored(),
            segments: segments as u64,
            segment_bytes,
            dead: state.segments.dead(),
            index_memory: state.index.memory() as u64,
            hot: inner.hot.bytes(),
            spaces: spaces.map(|space| (space.name.clone(), space.blobs, space.stored)).collect(),
        }
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.0.inner
    }
}

impl Inner {
    /// Returns the path of a blob's file.
    pub(crate) fn file_path(&self, key: &Key, id: u64) -> PathBuf {
        let hex = key.to_string();
        self.config.dir.join(format!("files/{}/{hex}.{id:x}", &hex[..2]))
    }

    pub(crate) fn next_file(&self) -> u64 {
        self.next_file.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns true if the file was created since startup.
    pub(crate) fn is_new_file(&self, id: u64) -> bool {
        id >= self.first_file
    }

    pub(crate) fn mark_swept(&self) {
        self.swept.store(true, Ordering::Release);
    }

    /// Waits until the collector has finished its sweep or has stopped.
    pub(crate) fn wait_swept(&self) {
        while !self.swept.load(Ordering::Acquire) && !self.stop.is_stopped() {
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }
}

/// Returns the time in Unix seconds.
pub(crate) fn now() -> u32 {
    u32::try_from(WallTime::now().seconds()).unwrap_or(u32::MAX)
}
