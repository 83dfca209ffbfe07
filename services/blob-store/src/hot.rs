//! The hot cache: the decompressed content of popular blobs, which clients without zstd would otherwise have decompressed on
//! every read. Small blobs are also cached in their stored form.
//!
//! A frame is first cached on the heap, which only keeps the buffer that it was decompressed into. The first read of a blob does
//! that if the cache has spare capacity, and later reads also evict for it. When a chunk of eight frames keeps being requested
//! for `sendfile`, it moves to an unnamed file, so that one call sends all of it. No read pays for both decompressing and writing
//! a file. The cache and the uploads in flight share one memory limit, and uploads take precedence.
//!
//! The files are in the store's directory and not in a memfd. A disk file system uses larger pages in its cache than a memfd does
//! (4 KiB, unless configured system-wide), which cuts the cost of sending 1 MiB by a third. The files count against the disk
//! limit, but use only spare space below the soft limit, so no blob is evicted for them. The kernel writes a file to disk once if
//! it lives for 30 seconds. Without spare space or `O_TMPFILE` support, the cache uses a memfd.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, Mode, OFlags};
use rustix::process::{Resource, getrlimit};

use crate::blob::read_nonblocking;
use crate::frames::{FRAME, frames_of};
use crate::key::Key;
use crate::loan::{LOAN_MAX, LOAN_MIN};
use crate::metrics;
use crate::usage::{Reservation, Usage, file_cost};

/// The most memory that an upload in flight holds: a frame of content, its compressed form, and the caller's buffer.
pub(crate) const UPLOAD_COST: u64 = 160 << 10;
/// The cache may use 1/`FILES_SHARE` of the process's file descriptors.
const FILES_SHARE: u64 = 4;
/// The cache may use 1/`DISK_SHARE` of the store's size limit.
const DISK_SHARE: u64 = 64;
/// The overhead of an entry.
const ENTRY_COST: u64 = 128;
/// Frame numbers from here on identify small blobs in their stored form, offset by [`Form`](crate::Form). No blob has this many
/// frames.
pub(crate) const AS_STORED: u64 = 1 << 40;
/// A complete chunk moves to a file with this request for a loan. Writing the file costs more than one send from the heap.
const REQUESTS_FOR_FILE: u8 = 2;
/// The frames in one chunk, which is the size of one loan.
const CHUNK_FRAMES: u64 = (LOAN_MAX / FRAME) as u64;

/// Identifies one frame of one content. A named blob that is overwritten has a different checksum, so a lookup never finds its
/// old content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) key: Key,
    /// The XXH3-64 and the length of the blob's content.
    pub(crate) check: u64,
    pub(crate) len: u64,
    pub(crate) number: u64,
}

impl Frame {
    fn chunk(&self) -> Chunk {
        Chunk {
            key: self.key,
            check: self.check,
            len: self.len,
            number: self.number / CHUNK_FRAMES,
        }
    }

    /// Returns the frame's index within its chunk.
    fn index(&self) -> u32 {
        (self.number % CHUNK_FRAMES) as u32
    }
}

/// [`CHUNK_FRAMES`] consecutive frames, or fewer at the end of the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Chunk {
    key: Key,
    check: u64,
    len: u64,
    number: u64,
}

impl Chunk {
    /// Returns the length of its content.
    fn len(&self) -> u64 {
        self.len.saturating_sub(self.number * LOAN_MAX as u64).min(LOAN_MAX as u64)
    }
}

impl Hash for Chunk {
    /// The checksum already distinguishes contents, so the other fields need not be hashed.
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.check ^ self.number);
    }
}

/// A cached frame.
pub(crate) enum Cached {
    Heap(Bytes),
    File(CachedFile),
}

/// The position of a frame in an unnamed file, which can be sent to sockets.
pub(crate) struct CachedFile {
    pub(crate) file: Arc<UnnamedFile>,
    /// The offset of the frame.
    pub(crate) at: u64,
    /// The number of frames from this one to the end of the chunk.
    pub(crate) frames: u64,
}

/// An unnamed file. It disappears with its last reference or with the process.
pub(crate) struct UnnamedFile {
    // Declared first, so that the file is closed before its space is released.
    pub(crate) file: File,
    /// For a file on disk, its reservations in the cache's share and in the store's limit.
    reservations: Option<[Reservation; 2]>,
}

impl UnnamedFile {
    /// Returns true if its pages can be evicted from memory.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.reservations.is_some()
    }
}

/// Creates the unnamed files.
struct FileAllocator {
    dir: PathBuf,
    usage: Arc<Usage>,
    /// The cache's share of `usage`.
    share: Arc<Usage>,
    /// The limit of file descriptors, which leaves the rest for connections.
    files_max: u64,
}

impl FileAllocator {
    /// Creates a file for a chunk of `len` bytes, on disk if possible and otherwise in memory. `files` is the number that already
    /// exist.
    fn file(&self, len: u64, files: u64) -> Option<UnnamedFile> {
        if len < LOAN_MIN || files >= self.files_max {
            return None;
        }
        self.disk_file(file_cost(len)).or_else(|| {
            let file = rustix::fs::memfd_create("blob-frames", MemfdFlags::CLOEXEC).ok()?;
            Some(UnnamedFile {
                file: file.into(),
                reservations: None,
            })
        })
    }

    fn disk_file(&self, cost: u64) -> Option<UnnamedFile> {
        let reserved = [&self.share, &self.usage].map(|usage| Reservation::spare(usage, cost).ok());
        let [Some(share), Some(rest)] = reserved else { return None };
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::open(&self.dir, flags, Mode::RUSR | Mode::WUSR).ok()?;
        Some(UnnamedFile {
            file: file.into(),
            reservations: Some([share, rest]),
        })
    }
}

impl Cached {
    /// Returns the `len` bytes of the frame. Unless `wait` is true, returns `None` if that would block on the disk.
    pub(crate) fn read(&self, len: usize, wait: bool) -> io::Result<Option<Bytes>> {
        match self {
            Cached::Heap(content) => Ok(Some(content.clone())),
            Cached::File(CachedFile { file, at, .. }) => {
                let mut content = vec![0; len];
                if wait || !file.is_on_disk() {
                    file.file.read_exact_at(&mut content, *at)?;
                } else if !read_nonblocking(&file.file, &mut content, *at)? {
                    return Ok(None);
                }
                Ok(Some(content.into()))
            }
        }
    }
}

/// Where the frames of a chunk are stored.
enum Storage {
    /// Some of the frames, each with its index, in order.
    Heap(Vec<(u32, Bytes)>),
    /// All frames. The file is never written again, so pages that a socket has yet to send do not change.
    File(Arc<UnnamedFile>),
}

impl Storage {
    fn files(&self) -> u64 {
        u64::from(matches!(self, Storage::File(_)))
    }

    fn get(&self, frame: &Frame) -> Option<Cached> {
        match self {
            Storage::Heap(frames) => {
                let (_, content) = frames.iter().find(|(at, _)| *at == frame.index())?;
                Some(Cached::Heap(content.clone()))
            }
            Storage::File(file) => Some(Cached::File(CachedFile::new(file, frame))),
        }
    }
}

impl CachedFile {
    fn new(file: &Arc<UnnamedFile>, frame: &Frame) -> CachedFile {
        let index = u64::from(frame.index());
        CachedFile {
            file: file.clone(),
            at: index * FRAME as u64,
            frames: frames_of(frame.chunk().len()) - index,
        }
    }
}

struct Entry {
    storage: Storage,
    bytes: u64,
    was_used: bool,
    /// The requests for a loan while it was complete and on the heap. It wraps around, so a failed move is retried rarely.
    requests: u8,
}

#[derive(Default)]
struct Inner {
    entries: HashMap<Chunk, Entry>,
    /// In insertion order. Entries that were used since get a second chance, as in CLOCK (Corbato, 1968).
    order: VecDeque<Chunk>,
    bytes: u64,
    files: u64,
}

impl Inner {
    fn shrink(&mut self, max: u64) {
        while self.bytes > max
            && let Some(chunk) = self.order.pop_front()
        {
            let entry = self.entries.get_mut(&chunk).expect("every queued chunk has an entry");
            if std::mem::take(&mut entry.was_used) {
                self.order.push_back(chunk);
                continue;
            }
            self.bytes -= entry.bytes;
            self.files -= entry.storage.files();
            self.entries.remove(&chunk);
        }
    }

    /// Adds a frame to the heap, unless it is cached already or its chunk would exceed an eighth of `capacity`.
    fn insert(&mut self, frame: &Frame, content: &Bytes, capacity: u64) {
        let entry = self.entries.entry(frame.chunk()).or_insert_with(|| {
            self.bytes += ENTRY_COST;
            self.order.push_back(frame.chunk());
            Entry {
                storage: Storage::Heap(Vec::new()),
                bytes: ENTRY_COST,
                was_used: false,
                requests: 0,
            }
        });
        let len = content.len() as u64;
        if let Storage::Heap(frames) = &mut entry.storage
            && let Err(at) = frames.binary_search_by_key(&frame.index(), |(index, _)| *index)
            && entry.bytes + len <= capacity / 8
        {
            frames.insert(at, (frame.index(), content.clone()));
            entry.bytes += len;
            self.bytes += len;
        }
        self.shrink(capacity);
    }
}

/// The hot cache.
pub(crate) struct Hot {
    max: u64,
    allocator: FileAllocator,
    /// The memory that is reserved for uploads in flight.
    reserved: AtomicU64,
    inner: Mutex<Inner>,
}

impl Hot {
    /// Creates a cache of at most `max` bytes, including uploads. Its files in `dir` stay below the soft limit of `usage`, and
    /// within a share of the hard limit.
    pub(crate) fn new(max: u64, dir: &Path, usage: &Arc<Usage>) -> Hot {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let share = usage.capacity() / DISK_SHARE;
        Hot {
            max,
            allocator: FileAllocator {
                dir: dir.to_owned(),
                usage: usage.clone(),
                share: Usage::new(share, share),
                files_max: descriptors / FILES_SHARE,
            },
            reserved: AtomicU64::new(0),
            inner: Mutex::default(),
        }
    }

    fn capacity(&self) -> u64 {
        self.max.saturating_sub(self.reserved.load(Ordering::Relaxed))
    }

    pub(crate) fn get(&self, frame: &Frame) -> Option<Cached> {
        let mut inner = self.inner.lock();
        let entry = inner.entries.get_mut(&frame.chunk())?;
        let cached = entry.storage.get(frame)?;
        entry.was_used = true;
        Some(cached)
    }

    /// Returns the file that holds a frame, for a loan. Repeated requests move a complete chunk from the heap to a file.
    pub(crate) fn file(&self, frame: &Frame) -> Option<CachedFile> {
        let chunk = frame.chunk();
        let (frames, files) = {
            let inner = &mut *self.inner.lock();
            let entry = inner.entries.get_mut(&chunk)?;
            let frames = match &entry.storage {
                Storage::File(file) => {
                    entry.was_used = true;
                    return Some(CachedFile::new(file, frame));
                }
                Storage::Heap(frames) if frame.index() == 0 && frames.len() as u64 == frames_of(chunk.len()) => frames,
                Storage::Heap(_) => return None,
            };
            entry.requests = entry.requests.wrapping_add(1);
            if entry.requests != REQUESTS_FOR_FILE {
                return None;
            }
            (frames.clone(), inner.files)
        };
        let file = Arc::new(self.allocator.file(chunk.len(), files)?);
        let slices: Vec<IoSlice<'_>> = frames.iter().map(|(_, content)| IoSlice::new(content)).collect();
        if rustix::io::pwritev(&file.file, &slices, 0).ok()? as u64 != chunk.len() {
            return None;
        }
        let inner = &mut *self.inner.lock();
        // The chunk may have been evicted in the meantime, and then partly cached again.
        if let Some(entry) = inner.entries.get_mut(&chunk)
            && matches!(&entry.storage, Storage::Heap(cached) if cached.len() == frames.len())
        {
            (entry.storage, entry.was_used) = (Storage::File(file.clone()), true);
            inner.files += 1;
        }
        Some(CachedFile::new(&file, frame))
    }

    /// Caches a frame, unless its chunk would take more than an eighth of the capacity.
    pub(crate) fn put(&self, frame: Frame, content: &Bytes) {
        self.insert(frame, content, true);
    }

    /// Like [`Hot::put`], but evicts nothing. It is meant for content that may never be read again.
    pub(crate) fn put_if_spare(&self, frame: Frame, content: &Bytes) {
        self.insert(frame, content, false);
    }

    fn insert(&self, frame: Frame, content: &Bytes, may_evict: bool) {
        let (capacity, cost) = (self.capacity(), ENTRY_COST + content.len() as u64);
        let mut inner = self.inner.lock();
        if cost <= capacity / 8 && (may_evict || inner.bytes + cost <= capacity) {
            inner.insert(&frame, content, capacity);
            metrics::HOT_BYTES.set(inner.bytes as i64);
        }
    }

    /// Reserves memory for a new upload, and shrinks the cache if necessary.
    pub(crate) fn begin_upload(&self) {
        self.reserved.fetch_add(UPLOAD_COST, Ordering::Relaxed);
        let mut inner = self.inner.lock();
        if inner.bytes > self.capacity() {
            inner.shrink(self.capacity());
            metrics::HOT_BYTES.set(inner.bytes as i64);
        }
    }

    pub(crate) fn end_upload(&self) {
        self.reserved.fetch_sub(UPLOAD_COST, Ordering::Relaxed);
    }

    /// Limits the files on disk to their share of `capacity`, and empties the cache if they take more than twice that.
    pub(crate) fn set_disk_capacity(&self, capacity: u64) {
        let share = capacity / DISK_SHARE;
        self.allocator.share.set_disk_limits(share, share);
        if self.allocator.share.used() > 2 * share {
            self.clear();
        }
    }

    pub(crate) fn clear(&self) {
        let _dropped_after_unlocking = std::mem::take(&mut *self.inner.lock());
        metrics::HOT_BYTES.set(0);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.inner.lock().bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 100 * LOAN_MAX as u64;

    /// Creates a cache of at most `max` bytes, with `spare` bytes of disk space.
    fn hot_with(max: u64, spare: u64) -> (Hot, Arc<Usage>) {
        let usage = Usage::new(spare * DISK_SHARE, spare);
        (Hot::new(max, &std::env::temp_dir(), &usage), usage)
    }

    fn hot_of(max: u64) -> Hot {
        hot_with(max, 64 << 20).0
    }

    fn frame(number: u64) -> Frame {
        Frame {
            key: Key([1; 32]),
            check: 2,
            len: LEN,
            number,
        }
    }

    fn content(frame: u64) -> Bytes {
        vec![frame as u8; FRAME].into()
    }

    fn put_chunk(hot: &Hot, chunk: u64) {
        (chunk * CHUNK_FRAMES..(chunk + 1) * CHUNK_FRAMES).for_each(|number| hot.put(frame(number), &content(number)));
    }

    /// Caches a chunk, and requests it until it moves to a file.
    fn put_in_file(hot: &Hot, chunk: u64) -> Option<CachedFile> {
        put_chunk(hot, chunk);
        (0..REQUESTS_FOR_FILE).find_map(|_| hot.file(&frame(chunk * CHUNK_FRAMES)))
    }

    #[test]
    fn it_stays_within_its_bound_and_keeps_what_is_used() {
        let hot = hot_of(16 << 20);
        hot.put(frame(0), &content(0));
        for number in 8..400 {
            assert!(hot.get(&frame(0)).is_some(), "used each time, {number}");
            hot.put(frame(number), &content(number));
            assert!(hot.bytes() <= 16 << 20);
        }
        assert!(hot.get(&frame(8)).is_none() && hot.get(&frame(399)).is_some());
        let other = Frame { check: 3, ..frame(399) };
        assert!(hot.get(&other).is_none(), "another content under the same name");
        let small = hot_of(4 << 20);
        (0..8).for_each(|number| small.put(frame(number), &content(number)));
        let cached = (0..8).filter(|number| small.get(&frame(*number)).is_some());
        assert_eq!(cached.count(), 3, "a chunk takes at most an eighth");
    }

    #[test]
    fn a_first_read_uses_only_spare_capacity() {
        let hot = hot_of(16 << 20);
        (0..400).for_each(|number| hot.put_if_spare(frame(number), &content(number)));
        assert!(hot.get(&frame(0)).is_some() && hot.get(&frame(399)).is_none());
    }

    #[test]
    fn only_a_complete_chunk_that_is_requested_again_moves_to_a_file() {
        let hot = hot_of(64 << 20);
        for number in [7, 0, 1, 3, 4, 5, 6] {
            hot.put(frame(number), &content(number));
        }
        assert!((0..10).all(|_| hot.file(&frame(0)).is_none()));
        hot.put(frame(2), &content(2));
        let before = hot.bytes();
        hot.put(frame(3), &content(99));
        assert!(hot.file(&frame(0)).is_none(), "the first request is served from the heap");
        assert_eq!(
            [0, 3].map(|number| hot.file(&frame(number)).expect("has moved").frames),
            [8, 5]
        );
        for number in 0..CHUNK_FRAMES {
            let cached = hot.get(&frame(number)).expect("is kept");
            assert_eq!(cached.read(FRAME, true).expect("reads"), Some(content(number)));
        }
        assert_eq!((hot.bytes(), hot.inner.lock().files), (before, 1));
    }

    fn is_on_disk(hot: &Hot, number: u64) -> bool {
        matches!(hot.get(&frame(number)), Some(Cached::File(cached)) if cached.file.is_on_disk())
    }

    #[test]
    fn disk_files_are_counted_and_use_only_spare_space() {
        if !testkit::has_or_skip(testkit::Capability::UnnamedFiles) {
            return;
        }
        let cost = file_cost(LOAN_MAX as u64);
        let (hot, usage) = hot_with(64 << 20, 3 * cost);
        let put = |chunk: u64| drop(put_in_file(&hot, chunk));
        put(0);
        assert!(is_on_disk(&hot, 0));
        assert_eq!(usage.used(), cost);
        usage.add(cost);
        (1..4).for_each(put);
        let found = [0, 1, 2, 3].map(|chunk| is_on_disk(&hot, chunk * CHUNK_FRAMES));
        assert_eq!(found, [true, true, false, false], "only spare space is used");
        assert_eq!(usage.used(), 3 * cost);
        let lent = hot.get(&frame(0)).expect("is kept");
        hot.inner.lock().shrink(0);
        assert_eq!(usage.used(), 2 * cost, "a lent file stays counted");
        assert_eq!(lent.read(FRAME, true).expect("reads"), Some(content(0)));
        drop(lent);
        assert_eq!(usage.used(), cost);
        usage.sub(cost);
        (0..4).for_each(put);
        let found = [0, 1, 2, 3].map(|chunk| is_on_disk(&hot, chunk * CHUNK_FRAMES));
        assert_eq!(found, [true, true, true, false], "no more than its share");
        for chunk in 0..4 {
            let cached = hot.get(&frame(chunk * CHUNK_FRAMES)).expect("is kept");
            assert_eq!(cached.read(FRAME, true).expect("reads"), Some(content(chunk * CHUNK_FRAMES)));
        }
        hot.set_disk_capacity(cost * DISK_SHARE);
        assert_eq!(usage.used(), 0, "a shrinking disk gets the space back");
    }

    #[test]
    fn a_non_blocking_read_skips_evicted_pages() {
        let hot = hot_of(64 << 20);
        let cached = put_in_file(&hot, 0).expect("moves to a file");
        cached.file.file.sync_all().expect("syncs");
        rustix::fs::fadvise(&cached.file.file, 0, None, rustix::fs::Advice::DontNeed).expect("advises");
        // On an in-memory file system, the pages are still there.
        let read = |wait| hot.get(&frame(0)).expect("is kept").read(FRAME, wait).expect("reads");
        assert!(read(false).is_none_or(|found| found == content(0)));
        assert_eq!(read(true), Some(content(0)));
        assert_eq!(read(false), Some(content(0)));
    }

    #[test]
    fn descriptors_are_left_for_others() {
        let mut hot = hot_of(64 << 20);
        hot.allocator.files_max = 5;
        for number in (0..10).map(|chunk| chunk * CHUNK_FRAMES) {
            put_in_file(&hot, number / CHUNK_FRAMES);
            let cached = hot.get(&frame(number)).expect("is kept");
            assert_eq!(cached.read(FRAME, true).expect("reads"), Some(content(number)));
            assert_eq!(matches!(cached, Cached::File(_)), number < 5 * CHUNK_FRAMES);
        }
        (0..501).for_each(|_| hot.begin_upload());
        assert_eq!((hot.bytes(), hot.inner.lock().files), (0, 0), "all are given back");
    }

    #[test]
    fn uploads_come_first() {
        let hot = hot_of(64 * UPLOAD_COST);
        (0..60).for_each(|number| hot.put(frame(number), &content(number)));
        let before = hot.bytes();
        (0..32).for_each(|_| hot.begin_upload());
        assert!(hot.bytes() <= 32 * UPLOAD_COST && hot.bytes() < before);
        (0..40).for_each(|_| hot.begin_upload());
        assert_eq!(hot.bytes(), 0);
        hot.put(frame(1), &content(1));
        assert_eq!(hot.bytes(), 0);
        (0..72).for_each(|_| hot.end_upload());
        hot.put(frame(1), &content(1));
        assert!(hot.bytes() > 0);
    }
}
