//! Writes a blob. It is hashed and compressed as it arrives, and published atomically.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::Xxh3;

use crate::disk::create_new;
use crate::frames::{FRAME, FRAME_GROWTH, Form, SMALL, Table, is_compressed, is_compressible, stored_max};
use crate::index::{Entry, Place};
use crate::journal::sync_dir;
use crate::key::{Content, Hasher, Key};
use crate::segments::SegmentFile;
use crate::spaces::SpaceId;
use crate::store::{Inner, now};
use crate::usage::{Reservation, file_cost};
use crate::{Error, metrics};

/// The journal bytes that a blob needs for its insertion and its removal.
pub(crate) const JOURNAL_COST: u64 = 128;

/// An upload in progress. Dropping it before [`Upload::commit`] leaves nothing behind. It buffers at most [`FRAME`] bytes of
/// content, and as much again if they came with a zstd frame.
pub struct Upload {
    store: Arc<Inner>,
    key: Key,
    space: SpaceId,
    expected_len: Option<u64>,
    len_max: u64,
    len: u64,
    hasher: Hasher,
    check: Box<Xxh3>,
    buffer: Vec<u8>,
    /// A zstd frame with exactly the content of `buffer`.
    frame: Option<Vec<u8>>,
    file: Option<Spill>,
    reservation: Reservation,
    timeout: Duration,
    expected_check: Option<u64>,
    keeps_existing: bool,
}

/// The temporary file of a large blob.
struct Spill {
    file: File,
    path: PathBuf,
    id: u64,
    form: Form,
    written: u64,
    /// The buffered bytes of a paused upload, stored after the `written` bytes.
    parked: usize,
    /// The highest offset that was ever written.
    high_water: u64,
    is_published: bool,
    sizes: Vec<u32>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.store.hot.end_upload();
    }
}

impl Drop for Spill {
    fn drop(&mut self) {
        if !self.is_published {
            let _gone = fs::remove_file(&self.path);
        }
    }
}

impl Upload {
    pub(crate) fn new(store: Arc<Inner>, key: Key, content: Content, space: SpaceId, len: Option<u64>, len_max: u64) -> Upload {
        store.hot.begin_upload();
        Upload {
            key,
            space,
            expected_len: len,
            len_max: len.unwrap_or(len_max).min(len_max),
            len: 0,
            hasher: Hasher::new(content),
            check: Box::default(),
            buffer: Vec::new(),
            frame: None,
            file: None,
            reservation: len.map_or_else(|| Reservation::provisional(&store.usage), |_| Reservation::none(&store.usage)),
            timeout: store.config.space_wait,
            expected_check: None,
            keeps_existing: false,
            store,
        }
    }

    /// Makes writes fail immediately instead of waiting for space, for callers that must not block.
    pub fn set_nonblocking(&mut self, nonblocking: bool) {
        self.timeout = if nonblocking {
            Duration::ZERO
        } else {
            self.store.config.space_wait
        };
    }

    /// Sets the required [`crate::Blob::checksum`], for named blobs, whose keys do not verify the content. A mismatch is
    /// [`Error::Corrupt`].
    pub fn set_check(&mut self, check: u64) {
        self.expected_check = Some(check);
    }

    /// Makes the commit keep an existing blob, even a named one. It is meant for copies, which may be older than that blob.
    pub fn set_keeps_existing(&mut self, keeps: bool) {
        self.keeps_existing = keeps;
    }

    /// Returns the content length so far.
    pub fn len(&self) -> u64 {
        self.len
    }

    #[cfg(test)]
    pub(crate) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends content.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        self.take(bytes)?;
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(FRAME - self.buffer.len()));
            self.frame = None;
            if self.buffer.is_empty() {
                // Allocate once, instead of growing and copying with each piece.
                let left = self.expected_len.map_or(0, |expected| expected - self.len) + bytes.len() as u64;
                self.buffer.reserve_exact(left.min(FRAME as u64) as usize);
            }
            self.buffer.extend_from_slice(now);
            bytes = later;
            self.spill_full()?;
        }
        Ok(())
    }

    /// Returns true if the next byte starts a stored frame, so that [`Upload::write_frame`] can keep a frame unchanged.
    pub fn is_aligned(&self) -> bool {
        self.buffer.is_empty() && self.file.as_ref().is_none_or(|spill| spill.parked == 0)
    }

    /// Appends content together with a zstd frame that the caller has decoded to exactly that content. The frame is stored
    /// unchanged if the layout allows it: every frame but the last must hold [`FRAME`] bytes. Otherwise this is like
    /// [`Upload::write`].
    pub fn write_frame(&mut self, content: &[u8], frame: &[u8]) -> Result<(), Error> {
        if !self.is_aligned() || content.is_empty() || content.len() > FRAME || frame.len() > content.len() + FRAME_GROWTH {
            return self.write(content);
        }
        self.take(content)?;
        self.buffer.extend_from_slice(content);
        self.frame = Some(frame.to_vec());
        self.spill_full()
    }

    /// Moves the buffer of a large blob to its file until more content arrives, to free memory while the client pauses. The file
    /// stays within its reservation.
    pub fn park(&mut self) -> Result<(), Error> {
        self.maybe_begin_file()?;
        let Some(spill) = &mut self.file else { return Ok(()) };
        if self.buffer.is_empty() {
            return Ok(());
        }
        let buffer = std::mem::take(&mut self.buffer);
        // Keeping the frame would defeat the purpose. The content is compressed again later.
        self.frame = None;
        self.store.with_space(self.timeout, || spill.write(&buffer))?;
        spill.parked = buffer.len();
        spill.high_water = spill.high_water.max(spill.written + buffer.len() as u64);
        self.reservation.set_written(spill.high_water);
        Ok(())
    }

    fn unpark(&mut self) -> Result<(), Error> {
        let Some(spill) = self.file.as_mut().filter(|spill| spill.parked > 0) else {
            return Ok(());
        };
        let mut buffer = Vec::with_capacity(FRAME);
        buffer.resize(spill.parked, 0);
        let read = spill.file.read_exact_at(&mut buffer, spill.written);
        read.map_err(Error::io("read a blob"))?;
        spill.parked = 0;
        self.buffer = buffer;
        Ok(())
    }

    /// Counts and hashes `bytes`, and reserves space for them.
    fn take(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.store.check_poison()?;
        self.len += bytes.len() as u64;
        if self.len > self.len_max {
            return Err(Error::TooLarge { max: self.len_max });
        }
        self.reserve_space()?;
        self.unpark()?;
        self.hasher.update(bytes);
        self.check.update(bytes);
        Ok(())
    }

    /// Writes a full buffer immediately, so that an upload whose client pauses holds little memory.
    fn spill_full(&mut self) -> Result<(), Error> {
        if self.buffer.len() >= FRAME {
            self.maybe_begin_file()?;
            self.spill()?;
        }
        Ok(())
    }

    fn reserve_space(&mut self) -> Result<(), Error> {
        let bytes = match self.expected_len {
            Some(len) if len >= SMALL as u64 => file_cost(stored_max(len)),
            Some(len) => len,
            None if self.len < SMALL as u64 => self.len,
            // The frames that are already written count with their compressed size.
            None => {
                let (frames, written) = self.file.as_ref().map_or((0, 0), |spill| (spill.sizes.len(), spill.written));
                file_cost(stored_max(self.len) + written - (frames * FRAME) as u64)
            }
        };
        let taken = self.store.reserve(&mut self.reservation, bytes + JOURNAL_COST, self.timeout);
        if taken.is_err() {
            metrics::REJECTED.inc();
        }
        taken
    }

    /// Creates the file of a large blob, and decides from the buffer whether to compress. The frame of that trial is kept.
    fn maybe_begin_file(&mut self) -> Result<(), Error> {
        if self.file.is_some() || self.buffer.len() < SMALL {
            return Ok(());
        }
        if self.frame.is_none() && !is_compressed(&self.buffer) {
            self.frame = Some(self.store.codec.compress(&self.buffer)?);
        }
        let form = match &self.frame {
            Some(frame) if is_compressible(self.buffer.len(), frame.len()) => Form::Zstd,
            _ => Form::Raw,
        };
        self.file = Some(self.store.with_space(self.timeout, || Spill::create(&self.store, form))?);
        Ok(())
    }

    /// Writes the buffer to the file and frees it.
    fn spill(&mut self) -> Result<(), Error> {
        let spill = self.file.as_mut().expect("made with the first bytes");
        let buffer = std::mem::take(&mut self.buffer);
        let frame = self.frame.take();
        let stored = match (spill.form, frame) {
            (Form::Raw, _) => buffer,
            (Form::Zstd, Some(frame)) => frame,
            (Form::Zstd, None) => self.store.codec.compress(&buffer)?,
        };
        spill.sizes.push(stored.len() as u32);
        self.store.with_space(self.timeout, || spill.append(&stored))?;
        self.reservation.set_written(spill.written);
        Ok(())
    }

    /// Computes the BLAKE3 of all content so far.
    fn blake3(&mut self) -> Result<Key, Error> {
        self.unpark()?;
        let mut hasher = Hasher::new(Content::Blake3);
        if let Some(spill) = &self.file {
            let mut at = 0;
            for size in &spill.sizes {
                let mut stored = vec![0; *size as usize];
                spill.file.read_exact_at(&mut stored, at).map_err(Error::io("read a blob"))?;
                at += u64::from(*size);
                match spill.form {
                    Form::Raw => hasher.update(&stored),
                    Form::Zstd => hasher.update(&self.store.codec.decompress(&stored, FRAME)?),
                }
            }
        }
        hasher.update(&self.buffer);
        Ok(hasher.finish().expect("a digest"))
    }

    /// Verifies and publishes the blob, and returns its length. If the digest or length is wrong, it fails and leaves nothing
    /// behind.
    pub fn commit(self) -> Result<u64, Error> {
        let len = self.len;
        self.finish().map(|_| len)
    }

    /// Like [`Upload::commit`], but keeps a blob that already has the key and returns `None`. The check is atomic.
    pub fn commit_if_absent(mut self) -> Result<Option<u64>, Error> {
        self.keeps_existing = true;
        let len = self.len;
        Ok(self.finish()?.then_some(len))
    }

    /// Verifies and publishes the blob. Returns false if an existing blob was kept instead.
    fn finish(mut self) -> Result<bool, Error> {
        self.store.check_poison()?;
        if let Some(expected) = self.expected_len.filter(|expected| *expected != self.len) {
            return Err(Error::Short { expected, got: self.len });
        }
        let hasher = std::mem::replace(&mut self.hasher, Hasher::Named);
        let (is_content, is_sha256) = (!matches!(hasher, Hasher::Named), matches!(hasher, Hasher::Sha256(_)));
        if let Some(got) = hasher.finish().filter(|got| *got != self.key)
            && !(is_sha256 && self.blake3()? == self.key)
        {
            return Err(Error::Mismatch { expected: self.key, got });
        }
        if self.expected_check.is_some_and(|expected| expected != self.check.digest()) {
            return Err(Error::Corrupt);
        }
        if (is_content || self.keeps_existing) && self.exists()? {
            // The first upload of this content may still be waiting for its sync.
            self.store.with_space(self.timeout, || self.store.flush_all())?;
            return Ok(false);
        }
        self.maybe_begin_file()?;
        let entry = match self.file {
            None => self.finish_in_segment()?,
            Some(_) => self.finish_in_file()?,
        };
        metrics::CONTENT_BYTES.inc_by(entry.len);
        metrics::STORED_BYTES.inc_by(entry.stored);
        self.store.publish(entry, self.keeps_existing, self.timeout)
    }

    /// Returns true if another upload has already stored the key and its file still exists, and renews that blob.
    fn exists(&self) -> Result<bool, Error> {
        Ok(self
            .store
            .touch_stored(&self.key)?
            .is_some_and(|(_, entry)| !entry.is_suspect()))
    }

    fn entry(&self, place: Place, form: Form, stored: u64) -> Entry {
        let mut entry = Entry::new(self.key, place, form);
        entry.len = self.len;
        entry.stored = stored;
        entry.check = self.check.digest();
        entry.used_at = now();
        entry.space = self.space.0;
        entry
    }

    fn finish_in_segment(&mut self) -> Result<Entry, Error> {
        let (form, mut bytes) = match self.frame.take() {
            Some(frame) if is_compressible(self.buffer.len(), frame.len()) => (Form::Zstd, frame),
            Some(_) => (Form::Raw, std::mem::take(&mut self.buffer)),
            None => self.store.codec.fit(&self.buffer)?,
        };
        if bytes.is_empty() {
            // A segment is kept only while it has live bytes, so an empty blob takes one byte.
            bytes.push(0);
        }
        let stored = bytes.len() as u64;
        let (id, offset, segment) = self.allocate(stored)?;
        let write = || {
            let written = segment.file().and_then(|file| file.write_all_at(&bytes, u64::from(offset)));
            written.map_err(Error::io("write a blob"))
        };
        let written = self.store.with_space(self.timeout, write).and_then(|()| {
            if self.store.is_synced() {
                metrics::SYNCS.inc();
                self.store.guard(segment.sync())
            } else {
                Ok(())
            }
        });
        if let Err(error) = written {
            self.store.state.lock().segments.abandon(id);
            return Err(error);
        }
        Ok(self.entry(Place::Segment(id, offset), form, stored))
    }

    /// Allocates `stored` bytes in a segment. A segment whose file was deleted by hand is sealed, because its blobs would not
    /// survive a restart.
    fn allocate(&mut self, stored: u64) -> Result<(u32, u32, Arc<SegmentFile>), Error> {
        loop {
            self.store
                .reserve(&mut self.reservation, stored + JOURNAL_COST, self.timeout)?;
            let (id, offset, segment) = self.store.with_space(self.timeout, || {
                let allocated = self.store.state.lock().segments.allocate(stored);
                allocated.map_err(Error::io("create a segment"))
            })?;
            self.reservation.commit(stored);
            if !segment.is_unlinked() {
                return Ok((id, offset, segment));
            }
            let mut state = self.store.state.lock();
            state.segments.abandon(id);
            state.segments.seal();
        }
    }

    fn finish_in_file(&mut self) -> Result<Entry, Error> {
        self.unpark()?;
        if !self.buffer.is_empty() {
            self.spill()?;
        }
        let mut spill = self.file.take().expect("a larger blob has a file");
        if spill.form == Form::Zstd {
            let table = Table::from_sizes(&spill.sizes).encode(self.len);
            self.store.with_space(self.timeout, || spill.append(&table))?;
        }
        // Parked bytes may extend beyond the compressed data that replaced them.
        if spill.high_water > spill.written {
            spill.file.set_len(spill.written).map_err(Error::io("write a blob"))?;
        }
        let path = self.store.file_path(&self.key, spill.id);
        self.store.guard(spill.publish(&self.store, &path, self.timeout))?;
        self.reservation.commit(file_cost(spill.written));
        Ok(self.entry(Place::File(spill.id), spill.form, spill.written))
    }
}

impl Spill {
    fn create(store: &Inner, form: Form) -> Result<Spill, Error> {
        let id = store.next_file();
        let path = store.config.dir.join("tmp").join(format!("{id:x}"));
        let file = create_new(&path).map_err(Error::io("create a temporary upload file"))?;
        Ok(Spill {
            file,
            path,
            id,
            form,
            written: 0,
            parked: 0,
            high_water: 0,
            is_published: false,
            sizes: Vec::new(),
        })
    }

    /// Writes `bytes` after the `written` bytes.
    fn write(&self, bytes: &[u8]) -> Result<(), Error> {
        self.file.write_all_at(bytes, self.written).map_err(Error::io("write a blob"))
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.write(bytes)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    fn publish(&mut self, store: &Inner, path: &Path, timeout: Duration) -> Result<(), Error> {
        let sync = store.is_synced();
        if sync {
            metrics::SYNCS.inc();
            self.file.sync_data().map_err(|_| Error::Poisoned)?;
        }
        let folder = path.parent().expect("a blob is in a directory");
        store.with_space(timeout, || {
            move_into(&self.path, path, folder).map_err(Error::io("publish a blob"))
        })?;
        path.clone_into(&mut self.path);
        if sync {
            sync_dir(folder)?;
            sync_dir(folder.parent().expect("blob directories have a parent"))?;
        }
        self.is_published = true;
        Ok(())
    }
}

/// Renames a file to `to` in `folder`, which is created if necessary.
fn move_into(from: &Path, to: &Path, folder: &Path) -> io::Result<()> {
    // The collector deletes empty directories when the disk has no inodes left, possibly the one that was just created.
    for _ in 0..3 {
        match fs::rename(from, to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => crate::private::create_dir(folder)?,
            other => return other,
        }
    }
    fs::rename(from, to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Store, SyncMode};

    /// Otherwise it would be acknowledged, and then lost in a power cut.
    #[test]
    fn a_large_blob_that_cannot_be_synced_is_rejected() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut config = Config::new(dir.path(), 64 << 20);
        config.sync = SyncMode::Always;
        let store = Store::open(config).expect("opens");
        let bytes = vec![7; 3 * SMALL];
        let mut upload = store.upload(Key::sha256(&bytes), Content::Sha256, SpaceId(0), None, 1 << 20);
        upload.write(&bytes).expect("takes it");
        let unsyncable = File::options().write(true).open("/dev/null").expect("opens");
        upload.file.as_mut().expect("is large").file = unsyncable;
        assert!(matches!(upload.commit(), Err(Error::Poisoned)));
        assert!(store.get(&Key::sha256(&bytes)).expect("looks").is_none());
    }
}
