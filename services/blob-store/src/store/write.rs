//! Adds blobs to the index and removes them, and deletes the files that they leave.

use std::time::Duration;
use std::{fs, io};

use super::{Inner, State, Store};
use crate::error::ignore_disk_full;
use crate::index::{Entry, Place};
use crate::journal::Record;
use crate::key::{Content, Key};
use crate::spaces::SpaceId;
use crate::spool::Spool;
use crate::upload::Upload;
use crate::usage::file_cost;
use crate::{Error, gc, metrics};

impl Store {
    /// Starts an upload for `key`. `len` is the exact length if it is known, and `len_max` is the limit. Nothing is written or
    /// reserved yet. An upload of unknown length may use all free space, but blobs are evicted for it only while it is small.
    pub fn upload(&self, key: Key, content: Content, space: SpaceId, len: Option<u64>, len_max: u64) -> Upload {
        Upload::new(self.0.inner.clone(), key, content, space, len, len_max)
    }

    /// Creates a spool for incoming bytes that cannot be processed yet. Nothing is written or reserved yet. Like an upload of
    /// unknown length, it causes little eviction.
    pub fn spool(&self) -> Spool {
        Spool::new(self.0.inner.clone(), None)
    }

    /// Like [`Store::spool`], for an upload whose content has a declared length of `len`.
    pub fn spool_for(&self, len: u64) -> Spool {
        Spool::new(self.0.inner.clone(), Some(len))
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
        let was_present = self.0.inner.remove_key(key)?;
        // An absent blob may be one whose removal has failed to reach the journal.
        self.settle()?;
        Ok(was_present)
    }

    /// Removes every blob of a space, and returns their number.
    pub fn remove_space(&self, space: SpaceId) -> Result<u64, Error> {
        let removed = self.0.inner.remove_matching(|entry| entry.space == space.0)?;
        self.settle()?;
        Ok(removed)
    }

    /// Removes `key` and every blob of `spaces`, and returns their number. In any sync mode, a power failure does not undo that.
    ///
    /// On a full disk it fails at once. The blobs are then gone, but a restart can bring them back until a repetition succeeds.
    pub fn purge(&self, key: Option<Key>, spaces: &[SpaceId]) -> Result<u64, Error> {
        let inner = &self.0.inner;
        let mut removed = key.map_or(Ok(false), |key| inner.remove_key(&key)).map(u64::from)?;
        for space in spaces {
            removed += inner.remove_matching(|entry| entry.space == space.0)?;
        }
        inner.flush_all()?;
        inner.guard(inner.journal.sync())?;
        Ok(removed)
    }

    /// Removes every blob and frees its disk space, and returns their number. Reads and uploads continue, so a blob that is
    /// published during the call may remain. A kill leaves some of the blobs, all of them intact.
    pub fn clear(&self) -> Result<u64, Error> {
        let inner = &self.0.inner;
        inner.check_poison()?;
        let removed = inner.remove_matching(|_| true)?;
        inner.hot.clear();
        {
            let _collecting = inner.collecting.lock();
            inner.state.lock().segments.seal();
            gc::delete_dead(inner);
            inner.measure_disk();
            // The snapshot is synced, so a power failure does not restore the blobs.
            ignore_disk_full(gc::compact_journal(inner))?;
        }
        self.settle()?;
        Ok(removed)
    }
}

impl Inner {
    fn remove_key(&self, key: &Key) -> Result<bool, Error> {
        let removed = self.remove_from_index(&mut self.state.lock(), key);
        self.discard_removed(removed.as_slice(), "asked")?;
        Ok(removed.is_some())
    }

    /// Removes the blobs for which `matches` returns true, in batches, and returns their number.
    fn remove_matching(&self, matches: impl Fn(&Entry) -> bool) -> Result<u64, Error> {
        const CHUNK: u32 = 1024;
        let (mut start, mut count) = (0, 0);
        loop {
            let mut state = self.state.lock();
            let (entries, more) = state.index.chunk(start, CHUNK);
            let matching = entries.iter().filter(|entry| matches(entry));
            let removed: Vec<_> = matching
                .filter_map(|entry| self.remove_from_index(&mut state, &entry.key))
                .collect();
            drop(state);
            self.discard_removed(&removed, "asked")?;
            count += removed.len() as u64;
            if !more {
                return Ok(count);
            }
            start += CHUNK;
        }
    }

    /// Journals removals from [`Inner::remove_from_index`], and then deletes their files. This works on a full disk too.
    pub(crate) fn discard_removed(&self, removed: &[(Entry, u64)], reason: &'static str) -> Result<(), Error> {
        let Some((_, last)) = removed.last() else { return Ok(()) };
        let flushed = self.flush(*last);
        removed.iter().for_each(|(entry, _)| self.discard(entry));
        metrics::DROPPED.with_label_values(&[reason]).inc_by(removed.len() as u64);
        ignore_disk_full(flushed)
    }

    /// Makes a written blob visible, and as durable as the sync mode requires. If `keeps_existing` is set and the key already has
    /// a blob, it discards the new one and returns false. On a full disk, it waits up to `timeout` for space in the journal.
    pub(crate) fn publish(&self, entry: Entry, keeps_existing: bool, timeout: Duration) -> Result<bool, Error> {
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
                    self.with_space(timeout, || self.flush_all()).map(|()| false)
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
        let flushed = self.with_space(timeout, || self.flush(number));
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
        if reason == "damage" {
            tracing::warn!(key = %entry.key, stored = entry.stored, "removed a corrupt blob");
        }
        self.discard_removed(&[(entry, number)], reason)
    }
}
