//! The store, which ties together the index, segments, files, journal and garbage collector under one lock.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base::WallTime;
use base::shutdown::Shutdown;
use parking_lot::Mutex;

use crate::blob::{Blob, Found, Source};
use crate::config::{Config, SyncMode};
use crate::disk::{Disk, Shortage};
use crate::frames::Codec;
use crate::hot::Hot;
use crate::index::{Entry, Index, Place};
use crate::journal::{Journal, Record, USED_COST};
use crate::key::{Content, Key};
use crate::marker::{self, End};
use crate::segments::Segments;
use crate::spaces::{SpaceId, Spaces};
use crate::spool::Spool;
use crate::upload::Upload;
use crate::usage::{Reservation, Usage, file_cost};
use crate::{Error, gc, metrics};

/// The number of directories under `files/`. Each is named after the first two hexadecimal digits of its keys.
pub(crate) const DIRECTORIES: u32 = 256;
/// The most uses that are written to the journal at once (2.8 MB). A kill loses the order of further ones.
const USES_MAX: usize = 1 << 16;
/// The longest name of a space.
const SPACE_NAME_MAX: usize = 255;

/// What the index knows about a key, without disk access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Absent,
    /// Present, with this content length.
    Present(u64),
    /// Present, but it must be verified before it is reported. [`Store::get`] does that, and reads the disk.
    Suspect,
}

/// The result of renewing a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Used {
    /// The length of the content.
    pub len: u64,
    /// The time of the previous use, in Unix seconds.
    pub before: u32,
}

/// The statistics of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub blobs: u64,
    /// Bytes that count against the limit, uploads in flight included.
    pub used: u64,
    pub size_max: u64,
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
    pub(crate) codec: Codec,
    pub(crate) hot: Hot,
    pub(crate) journal: Journal,
    /// While this is held, the only other locks that are taken are the journal's queue and `leases`.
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
        if !touched.0.is_noted() && self.uses.len() < USES_MAX {
            self.uses.push(*key);
            self.index.update(key, |entry| entry.set_noted(true));
        }
        Some(touched)
    }
}

impl Store {
    /// Opens or creates the store in `config.dir`. It is ready immediately, without walking the blob directories.
    ///
    /// After an unclean shutdown, orphaned files are deleted in the background. If the machine also stopped or a sync failed,
    /// blobs are verified on first use.
    pub fn open(config: Config) -> Result<Store, Error> {
        config.check()?;
        let dir = &config.dir;
        for sub in ["files", "tmp", "segments"] {
            fs::create_dir_all(dir.join(sub)).map_err(Error::io("create the data directories"))?;
        }
        let lock = lock(dir)?;
        let last = marker::read(dir).map_err(Error::io("read the shutdown marker"))?;
        let was_clean = last == End::Clean;
        let usage = Usage::new(config.size_max, config.size_soft);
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
        clear(&dir.join("tmp")).map_err(Error::io("clear unfinished uploads"))?;
        // The suspect marks reach the disk only in a clean shutdown. Until then, a kill must still count as `Lost`.
        marker::write(dir, if last == End::Lost { last } else { End::Killed })?;
        tracing::info!(dir = %dir.display(), blobs = state.index.len(), used = usage.used(), ?last, "store opened");
        let inner = Arc::new(Inner {
            codec: Codec::new(config.level),
            hot: Hot::new(config.memory_max, &dir.join("tmp"), &usage),
            config,
            usage,
            shortage: Mutex::default(),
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
        gc::check_disk(&inner);
        let work = inner.clone();
        let collector = base::thread::spawn("blob-gc", move || gc::run(&work, !was_clean));
        Ok(Store(Arc::new(Handle {
            inner,
            collector: Mutex::new(Some(collector)),
        })))
    }

    /// Stops the collector, writes the index and syncs everything, so that the next start trusts every blob that is not already
    /// suspect. Uploads that finish later are rejected. An error leaves the store as a killed process would.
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
        gc::compact_journal(inner)?;
        let dir = &inner.config.dir;
        inner.guard(marker::sync_all(dir).map_err(|_| Error::Poisoned))?;
        marker::write(dir, End::Clean)
    }

    /// Looks up `key` without disk access and without counting as a use.
    pub fn peek(&self, key: &Key) -> Presence {
        match self.0.inner.state.lock().index.get(key) {
            None => Presence::Absent,
            Some(entry) if entry.is_suspect() => Presence::Suspect,
            Some(entry) => Presence::Present(entry.len),
        }
    }

    /// Returns once all published blobs are durable, if the sync mode requires that.
    pub fn settle(&self) -> Result<(), Error> {
        self.0.inner.flush_all()
    }

    /// Records a use of `key` if it is present. A suspect blob is verified first, which reads the disk.
    pub fn renew(&self, key: &Key) -> Result<Option<Used>, Error> {
        let touched = self.0.inner.state.lock().touch(key);
        let Some((before, entry)) = touched else {
            return Ok(None);
        };
        let len = if entry.is_suspect() {
            self.look(key)?.map(|blob| blob.len())
        } else {
            Some(entry.len)
        };
        let before = before.used_at;
        Ok(len.map(|len| Used { len, before }))
    }

    /// Opens the blob of `key` and records the use. A suspect blob is verified first. If it is corrupt or its file is missing, it
    /// is removed and counts as absent.
    pub fn get(&self, key: &Key) -> Result<Option<Blob>, Error> {
        self.open_blob(key, true)
    }

    /// Like [`Store::get`], but does not count as a use. It is meant for copying blobs elsewhere.
    pub fn look(&self, key: &Key) -> Result<Option<Blob>, Error> {
        self.open_blob(key, false)
    }

    fn open_blob(&self, key: &Key, is_use: bool) -> Result<Option<Blob>, Error> {
        // The file may be deleted between the lookup and the open, and the key may have a new file by then.
        for _ in 0..3 {
            let Some(found) = self.0.inner.find(key, is_use) else {
                return Ok(None);
            };
            let entry = found.entry;
            let blob = match Blob::open(self.0.inner.clone(), found) {
                Ok(blob) => blob,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.0.inner.forget(key, entry.place(), "missing")?;
                    continue;
                }
                Err(source) => {
                    let act = "open a blob";
                    return Err(Error::Io { act, source });
                }
            };
            if !entry.is_suspect() {
                return Ok(Some(blob));
            }
            let _check = self.0.inner.checks[usize::from(key.0[0])].lock();
            if self.peek(key) != Presence::Suspect {
                continue; // another thread has verified it
            }
            match blob.check() {
                Ok(()) => {
                    self.0.inner.trust(key, entry.place());
                    return Ok(Some(blob));
                }
                Err(Error::Corrupt) => self.0.inner.forget(key, entry.place(), "damage")?,
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Reads the whole content of `key`. Use it only for blobs that are known to be small.
    pub fn read(&self, key: &Key) -> Result<Option<Vec<u8>>, Error> {
        self.get(key)?.map(|blob| blob.read_all()).transpose()
    }

    /// Starts an upload for `key`. `len` is the exact length if it is known, and `len_max` is the limit. Nothing is written or
    /// reserved yet.
    pub fn upload(&self, key: Key, content: Content, space: SpaceId, len: Option<u64>, len_max: u64) -> Upload {
        Upload::new(self.0.inner.clone(), key, content, space, len, len_max)
    }

    /// Creates a spool for incoming bytes that cannot be processed yet. Nothing is written or reserved yet.
    pub fn spool(&self) -> Spool {
        Spool::new(self.0.inner.clone())
    }

    /// Stores `bytes` under `key`. Blocks until there is space.
    pub fn put(&self, key: Key, content: Content, space: SpaceId, bytes: &[u8]) -> Result<(), Error> {
        let len = bytes.len() as u64;
        let mut upload = self.upload(key, content, space, Some(len), len);
        upload.write(bytes)?;
        upload.commit().map(drop)
    }

    /// Removes `key`. Returns true if it was present.
    pub fn remove(&self, key: &Key) -> Result<bool, Error> {
        let place = self.0.inner.state.lock().index.get(key).map(Entry::place);
        let Some(place) = place else { return Ok(false) };
        self.0.inner.forget(key, place, "asked")?;
        Ok(true)
    }

    /// Removes every blob of a space, and returns their number.
    pub fn remove_space(&self, space: SpaceId) -> Result<u64, Error> {
        const CHUNK: u32 = 1024;
        let (mut start, mut dropped) = (0, 0);
        loop {
            let (entries, more) = self.0.inner.state.lock().index.chunk(start, CHUNK);
            for entry in entries.iter().filter(|entry| entry.space == space.0) {
                self.0.inner.forget(&entry.key, entry.place(), "asked")?;
                dropped += 1;
            }
            if !more {
                return Ok(dropped);
            }
            start += CHUNK;
        }
    }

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
        inner.flush(number)?;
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
    fn find(self: &Arc<Self>, key: &Key, is_use: bool) -> Option<Found> {
        let mut state = self.state.lock();
        let (before, entry) = if is_use {
            state.touch(key)?
        } else {
            let entry = *state.index.get(key)?;
            (entry, entry)
        };
        let source = match entry.place() {
            Place::Segment(id, offset) => {
                let segment = state.segments.get(id).expect("a segment with blobs exists");
                Source::Segment(segment.file.clone(), u64::from(offset))
            }
            Place::File(id) => {
                self.leases.lock().entry(id).or_default().readers += 1;
                Source::Leased(id)
            }
        };
        Some(Found {
            entry,
            source,
            is_popular: is_use && before.was_used(),
            used_before: before.used_at,
        })
    }

    /// Releases a reader's lease on a file.
    pub(crate) fn end_lease(&self, id: u64) {
        let mut leases = self.leases.lock();
        let lease = leases.get_mut(&id).expect("a reader has a lease");
        lease.readers -= 1;
        if lease.readers == 0 {
            let freed = leases.remove(&id).and_then(|lease| lease.freed);
            drop(leases);
            if let Some(bytes) = freed {
                self.usage.sub(bytes);
            }
        }
    }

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

    pub(crate) fn check_poison(&self) -> Result<(), Error> {
        if self.poisoned.load(Ordering::Acquire) {
            Err(Error::Poisoned)
        } else {
            Ok(())
        }
    }

    /// Returns `result`. If it is a failed sync, the store becomes read-only.
    pub(crate) fn guard<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(Error::Poisoned) = &result
            && !self.poisoned.swap(true, Ordering::AcqRel)
        {
            tracing::error!(dir = %self.config.dir.display(), "fsync failed; the store is read-only until it is restarted");
            // The page cache may now hold data that is not on disk.
            let _best_effort = marker::write(&self.config.dir, End::Lost);
        }
        result
    }

    pub(crate) fn flush(&self, number: u64) -> Result<(), Error> {
        self.guard(self.journal.flush(number))
    }

    /// Returns once all published blobs are as durable as the sync mode requires.
    pub(crate) fn flush_all(&self) -> Result<(), Error> {
        if self.is_synced() {
            self.flush(self.journal.last())
        } else {
            Ok(())
        }
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.config.sync == SyncMode::Always
    }

    /// Makes a written blob visible, and as durable as the sync mode requires. If `keeps_existing` is set and the key already has
    /// a blob, it discards the new one and returns false.
    pub(crate) fn publish(&self, entry: Entry, keeps_existing: bool) -> Result<bool, Error> {
        let (replaced, number) = {
            let mut state = self.state.lock();
            let existing = state.index.get(&entry.key).filter(|existing| !existing.is_suspect());
            let exists = keeps_existing && existing.is_some();
            let is_closed = state.is_closed;
            if exists || is_closed {
                if let Place::Segment(id, _) = entry.place() {
                    state.segments.abandon(id);
                }
                drop(state);
                self.discard(&entry);
                return if is_closed {
                    Err(Error::Closed)
                } else {
                    self.flush_all().map(|()| false)
                };
            }
            let (replaced, slot) = state.index.insert(entry);
            if let Place::Segment(id, _) = entry.place() {
                state.segments.publish(id, slot, entry.stored);
            }
            if let Some(old) = &replaced {
                state.spaces.count(old, -1);
                if let Place::Segment(id, _) = old.place() {
                    state.segments.release(id, old.stored);
                }
            }
            state.spaces.count(&entry, 1);
            (replaced, self.journal.queue(&Record::Put(entry)))
        };
        let flushed = self.flush(number);
        // Nothing refers to the old file any more. Only after a failed sync can a restart still find it in the journal.
        if let Some(old) = replaced
            && !matches!(flushed, Err(Error::Poisoned))
        {
            self.discard(&old);
        }
        flushed.map(|()| true)
    }

    /// Removes a blob from the index. Returns it with the sequence number of the change. [`Inner::discard`] frees its bytes.
    pub(crate) fn remove_from_index(&self, state: &mut State, key: &Key) -> Option<(Entry, u64)> {
        let entry = state.index.remove(key)?;
        state.spaces.count(&entry, -1);
        if let Place::Segment(id, _) = entry.place() {
            state.segments.release(id, entry.stored);
        }
        Some((entry, self.journal.queue(&Record::Remove(*key, entry.place()))))
    }

    /// Deletes the file of a blob that is no longer in the index. The collector handles segments.
    ///
    /// Call it after the journal write, because the journal is trusted after a kill. Also call it if that write failed on a full
    /// disk, because it frees space.
    pub(crate) fn discard(&self, entry: &Entry) {
        let Place::File(id) = entry.place() else { return };
        let path = self.file_path(&entry.key, id);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                // The file stays on disk, so it stays counted. The sweep after the next unclean shutdown deletes it.
                tracing::error!(path = %path.display(), %error, "failed to delete a blob");
                return;
            }
            _ => {}
        }
        let cost = file_cost(entry.stored);
        match self.leases.lock().get_mut(&id) {
            Some(lease) => lease.freed = Some(cost),
            None => self.usage.sub(cost),
        }
    }

    /// Removes the blob of `key` if it is still stored at `place`.
    pub(crate) fn forget(&self, key: &Key, place: Place, reason: &'static str) -> Result<(), Error> {
        let taken = {
            let mut state = self.state.lock();
            match state.index.get(key) {
                Some(entry) if entry.place() == place => self.remove_from_index(&mut state, key),
                _ => None,
            }
        };
        let Some((entry, number)) = taken else { return Ok(()) };
        metrics::DROPPED.with_label_values(&[reason]).inc();
        if reason == "damage" {
            tracing::warn!(key = %entry.key, stored = entry.stored, "removed a corrupt blob");
        }
        let flushed = self.flush(number);
        self.discard(&entry);
        flushed
    }

    /// Clears the suspect mark of a verified blob, unless it has been replaced.
    fn trust(&self, key: &Key, place: Place) {
        self.state.lock().index.update(key, |entry| {
            if entry.place() == place {
                entry.set_suspect(false);
            }
        });
    }

    /// Writes the recent uses to the journal, so that a kill loses little of the eviction order. Skips them if there is no space.
    pub(crate) fn journal_uses(&self) -> Result<(), Error> {
        let mut reservation = Reservation::none(&self.usage);
        let number = {
            let mut state = self.state.lock();
            let keys = std::mem::take(&mut state.uses);
            let has_space = reservation.grow(keys.len() as u64 * USED_COST, Duration::ZERO).is_ok();
            let mut number = 0;
            for key in keys {
                state.index.update(&key, |entry| entry.set_noted(false));
                if let Some(entry) = state.index.get(&key).filter(|_| has_space) {
                    number = self.journal.queue(&Record::Used(key, entry.used_at));
                }
            }
            number
        };
        // The flush counts the written bytes, and the reservation is released afterwards.
        self.flush(number)
    }

    /// Returns all entries as snapshot records, in chunks. Each chunk is read atomically.
    pub(crate) fn records(&self) -> impl Iterator<Item = Vec<Record>> {
        const CHUNK: u32 = 1024;
        let spaces = self.state.lock().spaces.records();
        let mut start = Some(0);
        let chunks = std::iter::from_fn(move || {
            let from = start?;
            let (entries, more) = self.state.lock().index.chunk(from, CHUNK);
            start = more.then_some(from + CHUNK);
            Some(entries.into_iter().map(Record::Put).collect())
        });
        std::iter::once(spaces).chain(chunks)
    }
}

/// Returns the time in Unix seconds.
pub(crate) fn now() -> u32 {
    u32::try_from(WallTime::now().seconds()).unwrap_or(u32::MAX)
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
        let segments = Segments::open(&config.dir.join("segments"), config.segment_bytes(), usage, &live)?;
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
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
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
