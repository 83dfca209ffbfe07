//! The hot cache: the decompressed content of popular blobs, which clients without zstd would otherwise have decompressed on
//! every read. Small blobs are also cached in their stored form.
//!
//! Frames are cached in unnamed files, eight frames of a blob per file, so that one `sendfile` call sends all of them. The cache
//! and the uploads in flight share one memory limit, and uploads take precedence.
//!
//! The files are in the store's directory and not in a memfd. A disk file system uses larger pages in its cache than a memfd does
//! (4 KiB, unless configured system-wide), which cuts the cost of sending 1 MiB by a third. The files count against the disk
//! limit, but use only spare space below the soft limit, so no blob is evicted for them. The kernel writes a file to disk once if
//! it lives for 30 seconds. Without spare space or `O_TMPFILE` support, the cache uses a memfd.

use std::collections::VecDeque;
use std::collections::hash_map::{self, HashMap};
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, Mode, OFlags};
use rustix::process::{Resource, getrlimit};

use crate::blob::read_nonblocking;
use crate::frames::FRAME;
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
/// The frames in one chunk, which is the size of one loan.
const CHUNK_FRAMES: u64 = (LOAN_MAX / FRAME) as u64;
const _: () = assert!(CHUNK_FRAMES == 8, "a byte has a bit for each frame of a chunk");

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
    /// The number of consecutive cached frames, starting with this one.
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
    Heap(Vec<(u32, Bytes)>),
    /// Each frame is written once, by the thread that claimed it first. Pages that a socket has yet to send are never
    /// overwritten.
    File {
        file: Arc<UnnamedFile>,
        written: u8,
    },
}

impl Storage {
    /// Uses `file`, or the heap if there is none.
    fn new(file: Option<UnnamedFile>) -> Storage {
        match file {
            Some(file) => Storage::File {
                file: Arc::new(file),
                written: 0,
            },
            None => Storage::Heap(Vec::new()),
        }
    }

    fn files(&self) -> u64 {
        u64::from(matches!(self, Storage::File { .. }))
    }

    fn get(&self, index: u32) -> Option<Cached> {
        match self {
            Storage::Heap(frames) => {
                let (_, content) = frames.iter().find(|(at, _)| *at == index)?;
                Some(Cached::Heap(content.clone()))
            }
            Storage::File { file, written } => {
                let frames = u64::from((written >> index).trailing_ones());
                let at = u64::from(index) * FRAME as u64;
                let file = file.clone();
                (frames > 0).then_some(Cached::File(CachedFile { file, at, frames }))
            }
        }
    }
}

struct Entry {
    storage: Storage,
    /// One bit for each frame that is cached or being written.
    taken: u8,
    bytes: u64,
    was_used: bool,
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

    /// Claims and accounts for a frame. Returns the file to write its content to, or `None` if it was cached on the heap or
    /// cannot be cached.
    fn claim(&mut self, frame: &Frame, content: &Bytes, capacity: u64, allocator: &FileAllocator) -> Option<Arc<UnnamedFile>> {
        let (chunk, index) = (frame.chunk(), frame.index());
        let entry = match self.entries.entry(chunk) {
            hash_map::Entry::Occupied(entry) => entry.into_mut(),
            hash_map::Entry::Vacant(vacant) => {
                let storage = Storage::new(allocator.file(chunk.len(), self.files));
                self.files += storage.files();
                self.bytes += ENTRY_COST;
                self.order.push_back(chunk);
                vacant.insert(Entry {
                    storage,
                    taken: 0,
                    bytes: ENTRY_COST,
                    was_used: false,
                })
            }
        };
        let len = content.len() as u64;
        // Another thread may have claimed it first.
        if entry.taken & 1 << index != 0 || entry.bytes + len > capacity / 8 {
            return None;
        }
        entry.taken |= 1 << index;
        entry.bytes += len;
        self.bytes += len;
        let file = match &mut entry.storage {
            Storage::Heap(frames) => {
                frames.push((index, content.clone()));
                None
            }
            Storage::File { file, .. } => Some(file.clone()),
        };
        self.shrink(capacity);
        file
    }

    /// Makes a frame visible after it has been written to `file`, unless its chunk has been evicted.
    fn publish(&mut self, frame: &Frame, file: &Arc<UnnamedFile>) {
        let entry = self.entries.get_mut(&frame.chunk());
        if let Some(Storage::File { file: same, written }) = entry.map(|entry| &mut entry.storage)
            && Arc::ptr_eq(file, same)
        {
            *written |= 1 << frame.index();
        }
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
        entry.was_used = true;
        entry.storage.get(frame.index())
    }

    /// Caches a frame, unless its chunk would take more than an eighth of the capacity. A failed write is not retried while the
    /// chunk is cached.
    pub(crate) fn put(&self, frame: Frame, content: &Bytes) {
        let capacity = self.capacity();
        if ENTRY_COST + content.len() as u64 > capacity / 8 {
            return;
        }
        let file = {
            let mut inner = self.inner.lock();
            let file = inner.claim(&frame, content, capacity, &self.allocator);
            metrics::HOT_BYTES.set(inner.bytes as i64);
            file
        };
        if let Some(file) = file
            && file
                .file
                .write_all_at(content, u64::from(frame.index()) * FRAME as u64)
                .is_ok()
        {
            self.inner.lock().publish(&frame, &file);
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

    fn frames_at(hot: &Hot, number: u64) -> u64 {
        match hot.get(&frame(number)) {
            Some(Cached::File(cached)) => cached.frames,
            Some(Cached::Heap(_)) => 1,
            None => 0,
        }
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
        assert_eq!(frames_at(&small, 0), 3, "a chunk takes at most an eighth");
    }

    #[test]
    fn frames_that_follow_each_other_are_found_together() {
        let hot = hot_of(64 << 20);
        for number in [0, 1, 3, 4, 5, 6, 7, 8] {
            hot.put(frame(number), &content(number));
        }
        let found: Vec<u64> = (0..10).map(|number| frames_at(&hot, number)).collect();
        assert_eq!(found, [2, 1, 0, 5, 4, 3, 2, 1, 1, 0], "up to a gap, or the end of the file");
        let before = hot.bytes();
        hot.put(frame(3), &content(99));
        assert_eq!(hot.bytes(), before, "written once");
        for number in [0, 3, 7, 8] {
            let cached = hot.get(&frame(number)).expect("is kept");
            assert_eq!(cached.read(FRAME, true).expect("reads"), Some(content(number)));
        }
        assert_eq!(hot.inner.lock().files, 2);
        // A write to a chunk that was evicted does not become visible.
        let old = hot
            .inner
            .lock()
            .claim(&frame(16), &content(16), 64 << 20, &hot.allocator)
            .expect("a file");
        hot.inner.lock().shrink(0);
        hot.put(frame(17), &content(17));
        hot.inner.lock().publish(&frame(16), &old);
        assert_eq!((frames_at(&hot, 16), frames_at(&hot, 17)), (0, 1));
    }

    fn is_on_disk(hot: &Hot, number: u64) -> bool {
        matches!(hot.get(&frame(number)), Some(Cached::File(cached)) if cached.file.is_on_disk())
    }

    #[test]
    fn disk_files_are_counted_and_use_only_spare_space() {
        let cost = file_cost(LOAN_MAX as u64);
        let (hot, usage) = hot_with(64 << 20, 3 * cost);
        let put = |chunk: u64| hot.put(frame(chunk * CHUNK_FRAMES), &content(chunk));
        put(0);
        if !is_on_disk(&hot, 0) {
            return testkit::skip_unsupported("the file system does not support O_TMPFILE");
        }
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
            assert_eq!(cached.read(FRAME, true).expect("reads"), Some(content(chunk)));
        }
    }

    #[test]
    fn a_non_blocking_read_skips_evicted_pages() {
        let hot = hot_of(64 << 20);
        hot.put(frame(0), &content(0));
        let Some(Cached::File(cached)) = hot.get(&frame(0)) else {
            panic!("is kept in a file");
        };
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
        for number in (0..40).map(|chunk| chunk * CHUNK_FRAMES) {
            hot.put(frame(number), &content(number));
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
