//! Adds blobs to the index and removes them, and deletes the files that they leave.

use std::{fs, io};

use super::{Inner, State, Store};
use crate::index::{Entry, Place};
use crate::journal::Record;
use crate::key::{Content, Key};
use crate::spaces::SpaceId;
use crate::spool::Spool;
use crate::upload::Upload;
use crate::usage::file_cost;
use crate::{Error, metrics};

impl Store {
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
}

impl Inner {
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
}
