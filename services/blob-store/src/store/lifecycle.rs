//! Opens a store by replaying its journal, and closes it.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::WallTime;
use base::shutdown::Shutdown;
use parking_lot::Mutex;

use super::{DIRECTORIES, Handle, Inner, State, Store};
use crate::config::{Config, segment_bytes};
use crate::error::ignore_disk_full;
use crate::frames::Codec;
use crate::hot::Hot;
use crate::index::{Entry, Index, Place};
use crate::journal::{Journal, Record};
use crate::marker::{self, End};
use crate::segments::Segments;
use crate::spaces::Spaces;
use crate::usage::{Usage, file_cost};
use crate::{Error, gc, private};

impl Store {
    /// Opens or creates the store in `config.dir`. It is ready immediately, without walking the blob directories.
    ///
    /// After an unclean shutdown, orphaned files are deleted in the background. If the machine also stopped or a sync failed,
    /// blobs are verified on first use. On a full disk, it evicts blobs before it returns.
    pub fn open(config: Config) -> Result<Store, Error> {
        config.check()?;
        let dir = &config.dir;
        private::create_dir(dir).map_err(Error::io("create the data directory"))?;
        for sub in ["files", "tmp", "segments", "journal"].map(|name| dir.join(name)) {
            private::create_dir(&sub).map_err(Error::io("create the data directories"))?;
            private::restrict(&sub).map_err(Error::io("restrict the data directories"))?;
        }
        let lock = lock(dir)?;
        // This comes first, because it may free the space that the following steps need.
        clear(&dir.join("tmp")).map_err(Error::io("clear unfinished uploads"))?;
        let last = marker::read(dir).map_err(Error::io("read the shutdown marker"))?;
        let was_clean = last == End::Clean;
        let usage = Usage::new(config.reservable(), config.size_soft.min(config.reservable()));
        usage.add(u64::from(DIRECTORIES) * 4096);

        let mut loaded = Loaded::new();
        let journal = Journal::open(&dir.join("journal"), config.sync, &usage, |record| loaded.apply(record))?;
        // A crashed run may have left files that its journal does not list, and the next run may crash before it journals any.
        // Ids that start at the current time in microseconds are above those of all such runs, so the sweep can distinguish their
        // files from ours. If the clock was set back, a later start deletes them.
        let first_file = if was_clean {
            loaded.next_file
        } else {
            loaded.next_file.max(WallTime::now().0 * 1000)
        };
        let state = loaded
            .into_state(&config, &usage, last == End::Lost)
            .map_err(Error::io("open the segments"))?;
        // The suspect marks reach the disk only in a clean shutdown. Until then, a kill must still count as `Lost`.
        marker::write(dir, if last == End::Lost { last } else { End::Killed })?;
        tracing::info!(dir = %dir.display(), blobs = state.index.len(), used = usage.used(), ?last, "store opened");
        let inner = Arc::new(Inner {
            codec: Codec::new(config.level),
            hot: Hot::new(config.memory_max, &dir.join("tmp"), &usage),
            config,
            usage,
            shortage: Mutex::default(),
            health: Mutex::default(),
            collecting: Mutex::default(),
            journal,
            state: Mutex::new(state),
            stop: Shutdown::default(),
            leases: Mutex::default(),
            next_file: AtomicU64::new(first_file),
            first_file,
            poisoned: AtomicBool::new(false),
            swept: AtomicBool::new(was_clean),
            checks: [const { Mutex::new(()) }; 256],
            _lock: lock,
        });
        inner.measure_disk();
        gc::adapt_to_capacity(&inner);
        if gc::is_disk_short(&inner) {
            // Free the space now, so that the first uploads and the caller's own files find it.
            if let Err(error) = gc::collect(&inner) {
                tracing::error!(error = %base::log::chain(&error), "eviction failed");
            }
        } else {
            inner.update_health(false);
        }
        let work = inner.clone();
        let collector = base::thread::spawn("blob-gc", move || gc::run(&work, !was_clean));
        Ok(Store(Arc::new(Handle {
            inner,
            collector: Mutex::new(Some(collector)),
        })))
    }

    /// Stops the collector, writes the index and syncs everything, so that the next start trusts every blob that is not already
    /// suspect. Uploads that finish later are rejected. An error or a full disk leaves the store as a killed process would.
    pub fn close(&self) -> Result<(), Error> {
        let inner = &self.0.inner;
        inner.stop.stop();
        inner.usage.kick();
        if let Some(collector) = self.0.collector.lock().take() {
            let _panic = collector.join();
        }
        inner.state.lock().is_closed = true;
        inner.check_poison()?;
        if !inner.swept.load(Ordering::Acquire) {
            // Nothing is swept after a clean shutdown, so finish now.
            gc::sweep(inner);
        }
        let dir = &inner.config.dir;
        let _collecting = inner.collecting.lock();
        match gc::compact_journal(inner) {
            Err(error) if error.is_full() => {
                tracing::warn!(dir = %dir.display(), "no space for a snapshot of the index; the next start replays the journal");
                return ignore_disk_full(inner.flush_all());
            }
            other => other?,
        }
        inner.guard(marker::sync_all(dir).map_err(|_| Error::Poisoned))?;
        marker::write(dir, End::Clean)
    }
}

/// The state that journal replay produces.
struct Loaded {
    index: Index,
    spaces: BTreeMap<u16, String>,
    next_file: u64,
}

impl Loaded {
    fn new() -> Loaded {
        Loaded {
            index: Index::loading(),
            spaces: BTreeMap::new(),
            next_file: 0,
        }
    }

    fn apply(&mut self, record: Record) {
        match record {
            Record::Put(entry) => {
                if let Place::File(id) = entry.place() {
                    self.next_file = self.next_file.max(id + 1);
                }
                self.index.insert(entry);
            }
            Record::Remove(key, place) => {
                if self.index.get(&key).is_some_and(|entry| entry.place() == place) {
                    self.index.remove(&key);
                }
            }
            Record::Used(key, at) => drop(self.index.touch(&key, at)),
            Record::Space(id, name) => drop(self.spaces.insert(id, name)),
            Record::End(_) => {}
        }
    }

    /// Orders the entries by last use and counts their space.
    fn into_state(self, config: &Config, usage: &Arc<Usage>, suspect: bool) -> io::Result<State> {
        let mut entries = self.index.chunk(0, u32::MAX).0;
        drop(self.index);
        // Insert the protected blobs last. Otherwise the first of them would exceed their share and be demoted.
        entries.sort_by_key(|entry| (entry.is_protected(), entry.used_at));
        let mut live: Vec<u32> = entries.iter().filter_map(segment_of).collect();
        live.sort_unstable();
        live.dedup();
        let segments = Segments::open(&config.dir.join("segments"), segment_bytes(config.size_max), usage, &live)?;
        let mut state = State {
            index: Index::default(),
            segments,
            spaces: Spaces::new(self.spaces),
            uses: Vec::new(),
            is_closed: false,
        };
        for mut entry in entries {
            if let Place::Segment(id, offset) = entry.place() {
                let end = u64::from(offset) + entry.stored;
                if state.segments.len_of(id).is_none_or(|len| len < end) {
                    continue; // truncated by a machine crash, or deleted just before a kill
                }
            }
            entry.set_suspect(suspect || entry.is_suspect());
            let (_, slot) = state.index.insert(entry);
            state.spaces.count(&entry, 1);
            match entry.place() {
                Place::Segment(id, _) => state.segments.fill(id, slot, entry.stored),
                Place::File(_) => usage.add(file_cost(entry.stored)),
            }
        }
        Ok(state)
    }
}

/// Returns the index that replaying `log` produces.
pub(crate) fn index_of(log: &[u8]) -> Index {
    let mut loaded = Loaded::new();
    crate::journal::replay(log, |record| loaded.apply(record));
    loaded.index
}

fn segment_of(entry: &Entry) -> Option<u32> {
    match entry.place() {
        Place::Segment(id, _) => Some(id),
        Place::File(_) => None,
    }
}

fn lock(dir: &Path) -> Result<File, Error> {
    let path = dir.join("lock");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(private::FILE_MODE)
        .open(&path);
    let file = file.map_err(Error::io("create the lock file"))?;
    let locked = rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    match locked {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::Locked {
            path: dir.display().to_string(),
        }),
        Err(errno) => Err(Error::io("lock the store")(errno.into())),
    }
}

fn clear(dir: &Path) -> io::Result<()> {
    fs::read_dir(dir)?.try_for_each(|entry| fs::remove_file(entry?.path()))
}
