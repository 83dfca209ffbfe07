//! Segments: files that small blobs share. Each is appended to once and deleted as a whole.
//!
//! A removed blob leaves dead bytes. A segment without live bytes is deleted, and one with few is compacted by copying them
//! ([`crate::gc`]).

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::Error;
use crate::disk::create_new;
use crate::index::{Entry, Index, Place};
use crate::journal::sync_dir;
use crate::usage::Usage;

/// A segment's file. Readers hold references to it, and a deleted file counts as used space until the last one is dropped.
pub(crate) struct SegmentFile {
    path: PathBuf,
    file: OnceLock<File>,
    len: AtomicU64,
    is_deleted: AtomicBool,
    /// The number of calls to [`SegmentFile::sync`].
    syncs: AtomicU64,
    /// How many of those calls are covered by a completed sync. It is 0 until the directory entry is durable too, and `None`
    /// after a failure.
    synced: Mutex<Option<u64>>,
    usage: Arc<Usage>,
}

impl SegmentFile {
    /// Returns the file. It is opened on first use, because old segments may never be read.
    pub(crate) fn file(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = OpenOptions::new().read(true).write(true).open(&self.path)?;
        Ok(self.file.get_or_init(|| file))
    }

    /// Syncs the written data, and on the first call the directory entry. One sync covers all waiting callers. A failure is
    /// permanent, because the kernel reports it only once and a later sync could succeed although bytes were lost.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        let own = self.syncs.fetch_add(1, Ordering::AcqRel) + 1;
        let mut synced = self.synced.lock();
        let before = synced.ok_or(Error::Poisoned)?;
        if before >= own {
            return Ok(());
        }
        if before == 0 {
            sync_dir(self.path.parent().expect("a segment is in a directory"))?;
        }
        let covered = self.syncs.load(Ordering::Acquire);
        let done = self.file().and_then(|file| file.sync_data());
        *synced = done.is_ok().then_some(covered);
        done.map_err(|_| Error::Poisoned)
    }

    /// Returns true if the file is open but no longer has a name.
    pub(crate) fn is_unlinked(&self) -> bool {
        let metadata = self.file.get().and_then(|file| file.metadata().ok());
        metadata.is_some_and(|metadata| metadata.nlink() == 0)
    }

    /// Unlinks the file. Readers that have it open are unaffected.
    pub(crate) fn delete(&self) {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::error!(path = %self.path.display(), %error, "failed to delete a segment");
            }
            _ => self.is_deleted.store(true, Ordering::Release),
        }
    }
}

impl Drop for SegmentFile {
    fn drop(&mut self) {
        if self.is_deleted.load(Ordering::Acquire) {
            self.usage.sub(self.len.load(Ordering::Acquire));
        }
    }
}

/// A segment and its live blobs.
pub(crate) struct Segment {
    pub(crate) file: Arc<SegmentFile>,
    pub(crate) live: u64,
    /// The index slots of the blobs that were written here. A slot may have been reused for another blob since.
    pub(crate) slots: Vec<u32>,
    /// The gaps that are known to be erased, in order.
    pub(crate) erased: Vec<Range<u64>>,
    erased_bytes: u64,
    writers: u32,
}

impl Segment {
    fn len(&self) -> u64 {
        self.file.len.load(Ordering::Acquire)
    }

    /// Returns true if anything is reading or writing the file.
    pub(crate) fn is_in_use(&self) -> bool {
        self.writers > 0 || Arc::strong_count(&self.file) > 1
    }

    /// Returns the live blobs of this segment, whose id is `id`, in the order of their offsets.
    pub(crate) fn blobs(&self, id: u32, index: &Index) -> Vec<Entry> {
        let here = |entry: &&Entry| matches!(entry.place(), Place::Segment(at, _) if at == id);
        // A freed slot keeps its last entry, so check against the index.
        let is_live = |entry: &&Entry| index.get(&entry.key).is_some_and(|live| live.place() == entry.place());
        let entries = self.slots.iter().filter_map(|slot| index.at(*slot));
        let mut live: Vec<Entry> = entries.filter(here).filter(is_live).copied().collect();
        live.sort_by_key(|entry| entry.place().pack());
        live.dedup_by_key(|entry| entry.place().pack());
        live
    }

    /// Returns the ranges that no live blob occupies, in order.
    pub(crate) fn gaps(&self, id: u32, index: &Index) -> Vec<Range<u64>> {
        let (mut gaps, mut end) = (Vec::new(), 0);
        for entry in self.blobs(id, index) {
            let Place::Segment(_, offset) = entry.place() else { continue };
            gaps.push(end..u64::from(offset));
            end = u64::from(offset) + entry.stored;
        }
        gaps.push(end..self.len());
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }
}

/// All segments. New blobs are appended to the newest one.
pub(crate) struct Segments {
    dir: PathBuf,
    bytes: u64,
    usage: Arc<Usage>,
    all: BTreeMap<u32, Segment>,
    active: Option<u32>,
    next: u32,
}

impl Segments {
    /// Opens the segments listed in `live`, which must be sorted, and deletes all other files in `dir`. None of them is appended
    /// to. The next segment gets an id that no blob in the journal refers to.
    pub(crate) fn open(dir: &Path, bytes: u64, usage: &Arc<Usage>, live: &[u32]) -> io::Result<Segments> {
        let mut segments = Segments {
            dir: dir.to_owned(),
            bytes,
            usage: usage.clone(),
            all: BTreeMap::new(),
            active: None,
            next: live.last().map_or(0, |last| last + 1),
        };
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let id = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
            match id {
                Some(id) if live.binary_search(&id).is_ok() => {
                    let file = segments.file(id, entry.metadata()?.len(), None);
                    usage.add(file.len.load(Ordering::Acquire));
                    segments.add(id, file);
                }
                _ => fs::remove_file(entry.path())?,
            }
        }
        Ok(segments)
    }

    fn file(&self, id: u32, len: u64, file: Option<File>) -> SegmentFile {
        SegmentFile {
            path: self.dir.join(id.to_string()),
            file: file.map_or_else(OnceLock::new, OnceLock::from),
            len: AtomicU64::new(len),
            is_deleted: AtomicBool::new(false),
            syncs: AtomicU64::new(0),
            synced: Mutex::new(Some(0)),
            usage: self.usage.clone(),
        }
    }

    fn add(&mut self, id: u32, file: SegmentFile) {
        self.next = self.next.max(id + 1);
        self.all.insert(
            id,
            Segment {
                file: Arc::new(file),
                live: 0,
                slots: Vec::new(),
                erased: Vec::new(),
                erased_bytes: 0,
                writers: 0,
            },
        );
    }

    /// Allocates `len` bytes that the caller has reserved, and returns the segment id, the offset and the file. The caller must
    /// follow up with [`Segments::publish`] or [`Segments::abandon`].
    pub(crate) fn allocate(&mut self, len: u64) -> io::Result<(u32, u32, Arc<SegmentFile>)> {
        let id = match self.active {
            Some(id) if self.all[&id].len() + len <= self.bytes => id,
            _ => self.make()?,
        };
        let segment = self.all.get_mut(&id).expect("the active segment exists");
        segment.writers += 1;
        let offset = segment.file.len.fetch_add(len, Ordering::AcqRel);
        let offset = u32::try_from(offset).expect("segments are below 4 GiB");
        Ok((id, offset, segment.file.clone()))
    }

    fn make(&mut self) -> io::Result<u32> {
        let id = self.next;
        let path = self.dir.join(id.to_string());
        let file = self.file(id, 0, Some(create_new(&path)?));
        self.add(id, file);
        self.active = Some(id);
        Ok(id)
    }

    /// Finishes a write, and records the blob as live.
    pub(crate) fn publish(&mut self, id: u32, slot: u32, len: u64) {
        self.abandon(id);
        self.fill(id, slot, len);
    }

    /// Records a live blob.
    pub(crate) fn fill(&mut self, id: u32, slot: u32, len: u64) {
        let segment = self.all.get_mut(&id).expect("a segment with writers or blobs exists");
        segment.live += len;
        segment.slots.push(slot);
    }

    /// Finishes a write whose blob is not published.
    pub(crate) fn abandon(&mut self, id: u32) {
        self.all.get_mut(&id).expect("a segment with writers exists").writers -= 1;
    }

    /// Records that a blob was removed.
    pub(crate) fn release(&mut self, id: u32, len: u64) {
        let segment = self.all.get_mut(&id).expect("a segment with blobs exists");
        assert!(segment.live >= len, "segment {id}: {len} bytes released of {}", segment.live);
        segment.live -= len;
    }

    pub(crate) fn get(&self, id: u32) -> Option<&Segment> {
        self.all.get(&id)
    }

    /// Returns the segments that may have dead bytes which are not erased.
    pub(crate) fn with_unerased_bytes(&self) -> Vec<u32> {
        let has_some = |segment: &Segment| segment.len() - segment.live > segment.erased_bytes;
        let found = self.all.iter().filter(|(_, segment)| has_some(segment));
        found.map(|(id, _)| *id).collect()
    }

    /// Records the gaps of a segment that are erased.
    pub(crate) fn set_erased(&mut self, id: u32, gaps: Vec<Range<u64>>) {
        if let Some(segment) = self.all.get_mut(&id) {
            segment.erased_bytes = gaps.iter().map(|gap| gap.end - gap.start).sum();
            segment.erased = gaps;
        }
    }

    /// Returns the dead bytes of all segments that can be compacted.
    pub(crate) fn dead(&self) -> u64 {
        self.idle().map(|(_, segment)| segment.len() - segment.live).sum()
    }

    /// Returns the segment with the smallest share of live bytes, and that share in percent.
    pub(crate) fn emptiest(&self) -> Option<(u32, u64)> {
        self.idle()
            .map(|(id, segment)| (*id, segment.live * 100 / segment.len().max(1)))
            .min_by_key(|(_, percent)| *percent)
    }

    /// Returns the segments that are not being written.
    fn idle(&self) -> impl Iterator<Item = (&u32, &Segment)> {
        self.all
            .iter()
            .filter(|(id, segment)| Some(**id) != self.active && segment.writers == 0)
    }

    /// Sets the size at which the next segment is started.
    pub(crate) fn set_size(&mut self, bytes: u64) {
        self.bytes = bytes;
    }

    /// Returns the live bytes of the segment that is being appended to.
    pub(crate) fn active_live(&self) -> u64 {
        self.active.map_or(0, |id| self.all[&id].live)
    }

    /// Closes the active segment, so that it can be compacted.
    pub(crate) fn seal(&mut self) {
        self.active = None;
    }

    /// Removes the segments without live blobs. The caller deletes their files.
    pub(crate) fn take_dead(&mut self) -> Vec<Arc<SegmentFile>> {
        let dead: Vec<u32> = self
            .idle()
            .filter(|(_, segment)| segment.live == 0)
            .map(|(id, _)| *id)
            .collect();
        dead.iter()
            .filter_map(|id| self.all.remove(id))
            .map(|segment| segment.file)
            .collect()
    }

    /// Returns the number of segments and their total size.
    pub(crate) fn count(&self) -> (usize, u64) {
        (self.all.len(), self.all.values().map(Segment::len).sum())
    }

    pub(crate) fn len_of(&self, id: u32) -> Option<u64> {
        self.all.get(&id).map(Segment::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a kill, the journal may refer to a deleted segment. If its id were reused, that blob would be read from the new
    /// segment.
    #[test]
    fn an_id_in_the_journal_is_not_reused() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut segments = Segments::open(dir.path(), 1 << 20, &Usage::new(1 << 30, 1 << 29), &[3, 7]).expect("opens");
        assert_eq!(segments.allocate(1).expect("allocates").0, 8);
    }

    /// Otherwise another upload to the same segment would be acknowledged although its bytes are lost.
    #[test]
    fn a_failed_sync_stays_failed() {
        let dir = tempfile::tempdir().expect("a folder");
        let usage = Usage::new(1 << 30, 1 << 29);
        let segments = Segments::open(dir.path(), 1 << 20, &usage, &[]).expect("opens");
        let unsyncable = OpenOptions::new().write(true).open("/dev/null").expect("opens");
        let mut segment = segments.file(0, 0, Some(unsyncable));
        assert!(matches!(segment.sync(), Err(Error::Poisoned)));
        segment.file = OnceLock::from(File::create(&segment.path).expect("makes"));
        assert!(matches!(segment.sync(), Err(Error::Poisoned)));
    }
}
