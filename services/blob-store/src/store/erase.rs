//! Erases the bytes that removed blobs have left in segments.
//!
//! Removing a large blob deletes its file. A small one only leaves the index, and its bytes stay in the segment until that is
//! compacted. So do those of every blob that was replaced or evicted. The store does not remember whose bytes they were, so it
//! erases all *gaps* between the live blobs. Each segment remembers its erased gaps, so a later call erases only the new ones.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use rustix::fs::{FallocateFlags, fallocate};

use super::{Inner, Store};
use crate::Error;
use crate::frames::SMALL;
use crate::key::Key;
use crate::segments::SegmentFile;

impl Store {
    /// Returns the keys for which `matches` returns true. It reads the whole index, in batches.
    pub fn keys(&self, matches: impl Fn(&Key) -> bool) -> Vec<Key> {
        const CHUNK: u32 = 1024;
        let (mut start, mut keys) = (0, Vec::new());
        loop {
            let (entries, more) = self.0.inner.state.lock().index.chunk(start, CHUNK);
            keys.extend(entries.iter().map(|entry| entry.key).filter(&matches));
            if !more {
                return keys;
            }
            start += CHUNK;
        }
    }

    /// Durably erases what is left of the blobs that were removed, replaced or evicted before the call.
    ///
    /// It skips a segment that is being read or written, and then returns false. Call it again until it returns true.
    pub fn erase_removed(&self) -> Result<bool, Error> {
        let inner = &self.0.inner;
        // A running compaction may still copy a removed blob into another segment.
        drop(inner.collecting.lock());
        inner.hot.clear();
        let ids = inner.state.lock().segments.with_unerased_bytes();
        ids.into_iter()
            .try_fold(true, |is_done, id| Ok(inner.erase_gaps(id)? && is_done))
    }
}

impl Inner {
    /// Returns false if the segment is in use.
    fn erase_gaps(&self, id: u32) -> Result<bool, Error> {
        let (file, gaps, erased) = {
            let state = self.state.lock();
            let Some(segment) = state.segments.get(id) else {
                return Ok(true);
            };
            // A reader may still have a removed blob, and the place of an unpublished one looks like a gap.
            if segment.is_in_use() {
                return Ok(false);
            }
            let gaps = segment.gaps(id, &state.index);
            (Arc::clone(&segment.file), gaps, segment.erased.clone())
        };
        // After a kill, the journal is trusted. It must not refer to erased bytes.
        self.flush_all()?;
        let is_new = |gap: &&Range<u64>| {
            let found = erased.binary_search_by_key(&(gap.start, gap.end), |old| (old.start, old.end));
            found.is_err()
        };
        match gaps.iter().filter(is_new).try_for_each(|gap| zero(&file, gap)) {
            // The file was deleted by hand.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            zeroed => {
                zeroed.map_err(Error::io("erase a removed blob"))?;
                self.guard(file.sync())?;
            }
        }
        self.state.lock().segments.set_erased(id, gaps);
        Ok(true)
    }
}

fn zero(segment: &SegmentFile, gap: &Range<u64>) -> io::Result<()> {
    let (file, hole) = (segment.file()?, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE);
    if fallocate(file, hole, gap.start, gap.end - gap.start).is_ok() {
        return Ok(());
    }
    // Not every file system has holes.
    let zeros = vec![0; SMALL];
    gap.clone()
        .step_by(SMALL)
        .try_for_each(|at| file.write_all_at(&zeros[..SMALL.min((gap.end - at) as usize)], at))
}
