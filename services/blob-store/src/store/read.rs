//! Looks up and opens blobs, verifies suspect ones, and tracks the readers of each file.

use std::sync::Arc;
use std::{fs, io};

use super::{Inner, Store};
use crate::Error;
use crate::blob::{Blob, Found, Source};
use crate::index::{Entry, Place};
use crate::key::Key;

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

impl Store {
    /// Looks up `key` without disk access and without counting as a use.
    pub fn peek(&self, key: &Key) -> Presence {
        match self.0.inner.state.lock().index.get(key) {
            None => Presence::Absent,
            Some(entry) if entry.is_suspect() => Presence::Suspect,
            Some(entry) => Presence::Present(entry.len),
        }
    }

    /// Records a use of `key` if it is present. A blob whose file was deleted or truncated is removed and counts as absent. A
    /// suspect blob is verified first, which reads the disk.
    pub fn renew(&self, key: &Key) -> Result<Option<Used>, Error> {
        let Some((before, entry)) = self.0.inner.touch_stored(key)? else {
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
}

impl Inner {
    /// Like [`State::touch`](super::State::touch), but checks that the blob's file still holds it, and removes it otherwise.
    pub(crate) fn touch_stored(&self, key: &Key) -> Result<Option<(Entry, Entry)>, Error> {
        // The blob may be moved or replaced between the lookup and the check.
        for _ in 0..3 {
            let Some((before, entry)) = self.state.lock().touch(key) else {
                break;
            };
            let (path, end) = match entry.place() {
                Place::File(id) => (self.file_path(key, id), entry.stored),
                Place::Segment(id, offset) => (
                    self.config.dir.join(format!("segments/{id}")),
                    u64::from(offset) + entry.stored,
                ),
            };
            match fs::metadata(path) {
                Ok(metadata) if metadata.len() >= end => return Ok(Some((before, entry))),
                Ok(_) => self.forget(key, entry.place(), "damage")?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.forget(key, entry.place(), "missing")?,
                Err(error) => return Err(Error::io("look up a blob's file")(error)),
            }
        }
        Ok(None)
    }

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

    /// Clears the suspect mark of a verified blob, unless it has been replaced.
    fn trust(&self, key: &Key, place: Place) {
        self.state.lock().index.update(key, |entry| {
            if entry.place() == place {
                entry.set_suspect(false);
            }
        });
    }
}
