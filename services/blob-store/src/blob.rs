//! Reads a blob in pieces: any range of it, either as uploaded or as zstd.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use rustix::io::{Errno, ReadWriteFlags};
use xxhash_rust::xxh3::Xxh3;

use crate::frames::{FRAME, Form, SMALL, Table, frame_len, frames_of, table_len, wrap_raw};
use crate::hot::{AS_STORED, Cached, CachedFile, Frame};
use crate::index::{Entry, Place};
use crate::loan::{LOAN_MIN, Lender, Loan};
use crate::segments::SegmentFile;
use crate::store::Inner;
use crate::{Error, metrics};

/// The size of a piece that is returned in its stored form. A multiple of [`FRAME`].
const PIECE: u64 = 2 * FRAME as u64;

/// Where a blob's bytes are read from. It keeps them readable after a deletion.
pub(crate) enum Source {
    Segment(Arc<SegmentFile>, u64),
    /// A separate file, under a lease that ends when the [`Blob`] is dropped.
    Leased(u64),
}

/// The encoding in which a reader receives content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Identity,
    Zstd,
}

/// A blob that is open for reading. It stays readable even if it is evicted or replaced.
pub struct Blob {
    store: Arc<Inner>,
    entry: Entry,
    source: Source,
    file: Option<File>,
    table: OnceLock<Table>,
    /// The blob has been read before, so its content is worth caching.
    is_popular: bool,
    used_before: u32,
}

/// The result of looking up a blob in the index.
pub(crate) struct Found {
    pub(crate) entry: Entry,
    pub(crate) source: Source,
    pub(crate) is_popular: bool,
    pub(crate) used_before: u32,
}

impl Drop for Blob {
    fn drop(&mut self) {
        if let Source::Leased(id) = self.source {
            self.file = None;
            self.store.end_lease(id);
        }
    }
}

impl Blob {
    pub(crate) fn open(store: Arc<Inner>, found: Found) -> io::Result<Blob> {
        let Found {
            entry,
            source,
            is_popular,
            used_before,
        } = found;
        let mut blob = Blob {
            store,
            entry,
            source,
            is_popular,
            used_before,
            file: None,
            table: OnceLock::new(),
        };
        match &blob.source {
            Source::Leased(id) => blob.file = Some(File::open(blob.store.file_path(&entry.key, *id))?),
            Source::Segment(segment, _) => _ = segment.file()?,
        }
        Ok(blob)
    }

    /// Returns the length of the content.
    pub fn len(&self) -> u64 {
        self.entry.len
    }

    pub fn is_empty(&self) -> bool {
        self.entry.len == 0
    }

    pub fn form(&self) -> Form {
        self.entry.form()
    }

    /// Returns the time of the previous use, in Unix seconds.
    pub fn used_before(&self) -> u32 {
        self.used_before
    }

    /// Returns the XXH3-64 of the content.
    pub fn checksum(&self) -> u64 {
        self.entry.check
    }

    /// Returns the length of the whole blob in [`Encoding::Zstd`].
    pub fn zstd_len(&self) -> u64 {
        match self.form() {
            Form::Zstd => self.frames_end(),
            Form::Raw => {
                let (whole, rest) = (self.len() / PIECE, self.len() % PIECE);
                let last = (rest > 0 || whole == 0).then(|| wrapped_len(rest));
                whole * wrapped_len(PIECE) + last.unwrap_or(0)
            }
        }
    }

    /// Returns a cursor over the content in `start..end`, clamped to the blob's length.
    pub fn range(self: &Arc<Self>, start: u64, end: u64) -> Cursor {
        let end = end.min(self.len());
        self.cursor(Encoding::Identity, start.min(end), end)
    }

    /// Returns a cursor over the content from `start` on. Stored zstd frames are returned unchanged, except for one that `start`
    /// falls into.
    pub fn from(self: &Arc<Self>, start: u64, encoding: Encoding) -> Cursor {
        self.cursor(encoding, start.min(self.len()), self.len())
    }

    fn cursor(self: &Arc<Self>, encoding: Encoding, at: u64, end: u64) -> Cursor {
        Cursor {
            blob: self.clone(),
            encoding,
            at,
            end,
            stored_at: None,
            is_empty_due: encoding == Encoding::Zstd && at == end,
        }
    }

    /// Reads the whole content. Use it only for blobs that are known to be small.
    pub fn read_all(self) -> Result<Vec<u8>, Error> {
        let mut content = Vec::with_capacity(self.len() as usize);
        let mut cursor = Arc::new(self).range(0, u64::MAX);
        while let Step::Data(piece) = cursor.next(true)? {
            content.extend_from_slice(&piece);
        }
        Ok(content)
    }

    /// Reads the whole content and verifies its checksum. Returns [`Error::Corrupt`] on a mismatch.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let mut hasher = Xxh3::new();
        let mut at = 0;
        while at < self.len() {
            let piece = match self.content(at, self.len(), true)? {
                Some(piece) => piece,
                None => return Err(Error::Corrupt),
            };
            hasher.update(&piece);
            at += piece.len() as u64;
        }
        if hasher.digest() == self.entry.check {
            Ok(())
        } else {
            Err(Error::Corrupt)
        }
    }

    fn has_table(&self) -> bool {
        self.form() == Form::Zstd && self.len() >= SMALL as u64
    }

    /// Returns the offset where the zstd frames end and the seek table begins.
    fn frames_end(&self) -> u64 {
        if self.has_table() {
            self.entry.stored - table_len(frames_of(self.len()))
        } else {
            self.entry.stored
        }
    }

    /// Returns the stored range of a frame, or `None` if that would block on the disk.
    fn frame(&self, frame: u64, wait: bool) -> Result<Option<(u64, u64)>, Error> {
        if !self.has_table() {
            return Ok(Some((0, self.entry.stored)));
        }
        if self.table.get().is_none() {
            let Some(bytes) = self.stored(self.frames_end(), self.entry.stored, wait)? else {
                return Ok(None);
            };
            let table = Table::decode(&bytes, self.len(), self.entry.stored)?;
            let _same = self.table.set(table);
        }
        Ok(self.table.get().map(|table| table.frame(frame)))
    }

    /// Returns content from `at` up to at most `end`, or `None` if that would block on the disk.
    fn content(&self, at: u64, end: u64, wait: bool) -> Result<Option<Bytes>, Error> {
        if self.form() == Form::Raw {
            return self.piece(at, end.min(at + PIECE), wait);
        }
        let number = at / FRAME as u64;
        let Some(content) = self.frame_content(number, wait)? else {
            return Ok(None);
        };
        let first = number * FRAME as u64;
        Ok(Some(content.slice(
            (at - first) as usize..(end - first).min(content.len() as u64) as usize,
        )))
    }

    /// Returns the content of frame `number`, or `None` if that would block on the disk.
    fn frame_content(&self, number: u64, wait: bool) -> Result<Option<Bytes>, Error> {
        if let Some(cached) = self.cached(number) {
            let content = cached.read(frame_len(self.len(), number) as usize, wait);
            if let Some(content) = content.map_err(Error::io("read cached content"))? {
                metrics::HOT_HITS.inc();
                return Ok(Some(content));
            }
        }
        let Some((start, stop)) = self.frame(number, wait)? else {
            return Ok(None);
        };
        let Some(frame) = self.stored(start, stop, wait)? else {
            return Ok(None);
        };
        let content = Bytes::from(self.store.codec.decompress(&frame, frame_len(self.len(), number) as usize)?);
        if self.is_hot() {
            self.store.hot.put(self.hot_frame(number), &content);
        } else if !self.entry.is_suspect() {
            self.store.hot.put_if_spare(self.hot_frame(number), &content);
        }
        Ok(Some(content))
    }

    fn hot_frame(&self, number: u64) -> Frame {
        Frame {
            key: self.entry.key,
            check: self.entry.check,
            len: self.entry.len,
            number,
        }
    }

    /// Returns true if the blob may use the hot cache. A suspect blob may not, because its check must read the disk.
    fn is_hot(&self) -> bool {
        self.is_popular && !self.entry.is_suspect()
    }

    /// Returns frame `number` from the hot cache.
    fn cached(&self, number: u64) -> Option<Cached> {
        self.is_hot().then(|| self.store.hot.get(&self.hot_frame(number))).flatten()
    }

    /// Returns the file that contains the blob.
    pub(crate) fn file(&self) -> io::Result<&File> {
        match (&self.source, &self.file) {
            (Source::Segment(segment, _), _) => segment.file(),
            (Source::Leased(_), Some(file)) => Ok(file),
            (Source::Leased(_), None) => unreachable!("a leased blob is always open"),
        }
    }

    /// Returns the blob's offset in that file.
    fn base(&self) -> u64 {
        match self.source {
            Source::Segment(_, offset) => offset,
            Source::Leased(_) => 0,
        }
    }

    /// Removes the corrupt blob from the store.
    pub(crate) fn remove_corrupt(&self) -> Result<(), Error> {
        self.store.forget(&self.entry.key, self.entry.place(), "damage")
    }

    /// Returns the stored bytes `start..end` for a reader. Small popular blobs are also cached in this form, because copying one
    /// from the page cache takes a seventh of the time of a GET.
    fn piece(&self, start: u64, end: u64, wait: bool) -> Result<Option<Bytes>, Error> {
        let is_cached_blob = self.is_hot() && start == 0 && end == self.entry.stored && end < LOAN_MIN;
        // The same content may have been stored earlier in another form or with other frames.
        let frame = self.hot_frame(AS_STORED + self.form() as u64);
        if is_cached_blob
            && let Some(Cached::Heap(piece)) = self.store.hot.get(&frame)
            && piece.len() as u64 == end
        {
            metrics::HOT_HITS.inc();
            return Ok(Some(piece));
        }
        let piece = self.stored(start, end, wait)?.map(Bytes::from);
        if let Some(piece) = piece.as_ref().filter(|_| is_cached_blob) {
            self.store.hot.put(frame, piece);
        }
        Ok(piece)
    }

    /// Reads the stored bytes `start..end`.
    fn stored(&self, start: u64, end: u64, wait: bool) -> Result<Option<Vec<u8>>, Error> {
        let file = self.file().map_err(Error::io("open a blob file"))?;
        let base = self.base();
        let mut bytes = vec![0; (end - start) as usize];
        let read = if wait {
            Ok(false)
        } else {
            read_nonblocking(file, &mut bytes, base + start)
        };
        match read {
            Ok(true) => Ok(Some(bytes)),
            Ok(false) if wait => match file.read_exact_at(&mut bytes, base + start) {
                Ok(()) => Ok(Some(bytes)),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(Error::Corrupt),
                Err(source) => Err(Error::Io {
                    act: "read a blob",
                    source,
                }),
            },
            Ok(false) => Ok(None),
            Err(source) => Err(Error::Io {
                act: "read a blob",
                source,
            }),
        }
    }
}

/// Fills `bytes` from the page cache. Returns false if that would block on the disk. A file system without `RWF_NOWAIT` is
/// assumed to be in memory.
pub(crate) fn read_nonblocking(file: &File, bytes: &mut [u8], at: u64) -> io::Result<bool> {
    let len = bytes.len();
    let read = rustix::io::preadv2(file, &mut [IoSliceMut::new(bytes)], at, ReadWriteFlags::NOWAIT);
    match read {
        Ok(got) => Ok(got == len),
        Err(Errno::AGAIN) => Ok(false),
        Err(Errno::OPNOTSUPP) => match file.read_exact_at(bytes, at) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(error) => Err(error),
        },
        Err(errno) => Err(errno.into()),
    }
}

/// Returns the length of [`wrap_raw`]'s output for `len` bytes.
fn wrapped_len(len: u64) -> u64 {
    6 + len + 3 * len.div_ceil(128 << 10).max(1)
}

/// The result of [`Cursor::next`].
#[derive(Debug)]
pub enum Step {
    Data(Bytes),
    /// The read would block on the disk. Call again from a thread that may block.
    Wait,
    End,
}

/// Reads a blob's content piece by piece.
pub struct Cursor {
    blob: Arc<Blob>,
    encoding: Encoding,
    /// The next offset in the content.
    at: u64,
    end: u64,
    /// The next stored offset, once frames are being returned unchanged.
    stored_at: Option<u64>,
    /// Empty content must still produce one zstd frame.
    is_empty_due: bool,
}

impl Cursor {
    /// Returns the next piece. It blocks on the disk only if `wait` is true. A corrupt blob is removed from the store.
    pub fn next(&mut self, wait: bool) -> Result<Step, Error> {
        if std::mem::take(&mut self.is_empty_due) {
            return Ok(Step::Data(wrap_raw(&[]).into()));
        }
        let step = match (self.encoding, self.blob.form()) {
            (Encoding::Identity, _) => self.next_content(wait),
            (Encoding::Zstd, Form::Zstd) => self.next_frames(wait),
            (Encoding::Zstd, Form::Raw) => self.next_wrapped(wait),
        };
        if let Err(Error::Corrupt) = step {
            self.blob.remove_corrupt()?;
        }
        step
    }

    /// Returns the next bytes as a file range that can be sent without reading it. The range may be longer than a piece of
    /// [`Cursor::next`]. Returns `None` if the bytes are not in a file in this form, or are not in the page cache.
    pub fn lend(&mut self) -> Result<Option<Loan>, Error> {
        if self.is_empty_due || self.end.saturating_sub(self.at) < LOAN_MIN {
            return Ok(None);
        }
        let loan = match (self.encoding, self.blob.form()) {
            (Encoding::Identity, Form::Raw) => self.lend_stored(self.at, self.end),
            (Encoding::Identity, Form::Zstd) => self.lend_cached(),
            (Encoding::Zstd, Form::Zstd) => self.lend_frames(),
            (Encoding::Zstd, Form::Raw) => Ok(None),
        };
        let loan = loan.map_err(Error::io("prepare a blob for sendfile"))?;
        let len = loan.as_ref().map_or(0, |loan| loan.left() as u64);
        match &mut self.stored_at {
            Some(at) => *at += len,
            None => self.at += len,
        }
        Ok(loan)
    }

    fn lend_stored(&self, start: u64, end: u64) -> io::Result<Option<Loan>> {
        Loan::new(&self.blob, Lender::Stored, self.blob.base() + start, end - start)
    }

    /// Lends as much as one file of the hot cache holds.
    fn lend_cached(&self) -> io::Result<Option<Loan>> {
        let number = self.at / FRAME as u64;
        let cached = self
            .blob
            .is_hot()
            .then(|| self.blob.store.hot.file(&self.blob.hot_frame(number)));
        let Some(CachedFile { file, at, frames }) = cached.flatten() else {
            return Ok(None);
        };
        let first = number * FRAME as u64;
        let end = self.end.min(first + frames * FRAME as u64);
        metrics::HOT_HITS.inc_by(frames_of(end - first));
        Loan::new(&self.blob, Lender::Cached(file), at + self.at - first, end - self.at)
    }

    /// Lends the remaining frames, without the seek table.
    fn lend_frames(&mut self) -> io::Result<Option<Loan>> {
        let end = self.blob.frames_end();
        let start = match self.stored_at {
            None if self.at == 0 => 0,
            None => return Ok(None),
            Some(start) => start,
        };
        if end - start < LOAN_MIN {
            return Ok(None);
        }
        let loan = self.lend_stored(start, end)?;
        if loan.is_some() {
            self.stored_at = Some(start);
        }
        Ok(loan)
    }

    fn next_content(&mut self, wait: bool) -> Result<Step, Error> {
        if self.at >= self.end {
            return Ok(Step::End);
        }
        let Some(piece) = self.blob.content(self.at, self.end, wait)? else {
            return Ok(Step::Wait);
        };
        self.at += piece.len() as u64;
        Ok(Step::Data(piece))
    }

    fn next_wrapped(&mut self, wait: bool) -> Result<Step, Error> {
        Ok(match self.next_content(wait)? {
            Step::Data(piece) => Step::Data(wrap_raw(&piece).into()),
            other => other,
        })
    }

    fn next_frames(&mut self, wait: bool) -> Result<Step, Error> {
        let Some(at) = self.stored_at else {
            return self.first_frames(wait);
        };
        let end = self.blob.frames_end();
        if at >= end {
            return Ok(Step::End);
        }
        let stop = end.min(at + PIECE);
        let Some(piece) = self.blob.piece(at, stop, wait)? else {
            return Ok(Step::Wait);
        };
        self.stored_at = Some(stop);
        Ok(Step::Data(piece))
    }

    /// Finds the first stored frame to return. If the start is inside a frame, the rest of that frame is compressed again.
    fn first_frames(&mut self, wait: bool) -> Result<Step, Error> {
        let number = self.at / FRAME as u64;
        if self.at >= self.end {
            return Ok(Step::End);
        }
        if self.at.is_multiple_of(FRAME as u64) {
            let Some((start, _)) = (if number == 0 {
                Some((0, 0))
            } else {
                self.blob.frame(number, wait)?
            }) else {
                return Ok(Step::Wait);
            };
            self.stored_at = Some(start);
            return self.next_frames(wait);
        }
        let Some((_, stop)) = self.blob.frame(number, wait)? else {
            return Ok(Step::Wait);
        };
        let Some(rest) = self.blob.content(self.at, self.end, wait)? else {
            return Ok(Step::Wait);
        };
        self.stored_at = Some(stop);
        Ok(Step::Data(self.blob.store.codec.compress(&rest)?.into()))
    }
}

impl std::fmt::Debug for Blob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let place: Place = self.entry.place();
        write!(f, "blob {} at {place:?}", self.entry.key)
    }
}
