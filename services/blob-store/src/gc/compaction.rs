//! Segment compaction: copies the live blobs of a segment elsewhere, so that its file can be deleted.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use crate::error::ignore_disk_full;
use crate::index::{Entry, Place};
use crate::journal::Record;
use crate::segments::SegmentFile;
use crate::store::Inner;
use crate::upload::JOURNAL_COST;
use crate::usage::Reservation;
use crate::{Error, metrics};

/// A live blob of a segment that is being compacted, and the position of its copy.
struct Moved {
    entry: Entry,
    segment: u32,
    offset: u32,
}

/// Compacts a segment by copying its live blobs elsewhere. Evicts them if there is no space for the copies.
pub(super) fn compact_segment(inner: &Inner, id: u32) -> Result<(), Error> {
    let (live, from) = {
        let state = inner.state.lock();
        let Some(segment) = state.segments.get(id) else {
            return Ok(());
        };
        (segment.blobs(id, &state.index), segment.file.clone())
    };
    let mut reservation = Reservation::none(&inner.usage);
    let bytes: u64 = live.iter().map(|entry| entry.stored + JOURNAL_COST).sum();
    let mut moved = Vec::new();
    let copied = reservation
        .grow(bytes, Duration::ZERO)
        .and_then(|()| copy(inner, &live, &from, &mut reservation, &mut moved));
    let Err(error) = copied else {
        return ignore_disk_full(relocate(inner, &moved));
    };
    {
        let mut state = inner.state.lock();
        moved.iter().for_each(|copy| state.segments.abandon(copy.segment));
    }
    if !error.is_full() {
        return Err(error);
    }
    live.iter()
        .try_for_each(|entry| inner.forget(&entry.key, entry.place(), "room"))
}

/// Copies the live blobs of a segment. `moved` lists the completed copies, even after an error.
fn copy(
    inner: &Inner,
    live: &[Entry],
    from: &SegmentFile,
    reservation: &mut Reservation,
    moved: &mut Vec<Moved>,
) -> Result<(), Error> {
    let mut files = BTreeMap::new();
    for entry in live {
        let Place::Segment(_, offset) = entry.place() else { continue };
        let mut bytes = vec![0; entry.stored as usize];
        let read = from.file().and_then(|file| file.read_exact_at(&mut bytes, u64::from(offset)));
        if read.is_err() {
            inner.forget(&entry.key, entry.place(), "damage")?;
            continue;
        }
        let allocated = inner.state.lock().segments.allocate(entry.stored);
        let (segment, offset, file) = allocated.map_err(Error::io("create a segment"))?;
        reservation.commit(entry.stored);
        metrics::COPIED_BYTES.inc_by(entry.stored);
        let written = file.file().and_then(|file| file.write_all_at(&bytes, u64::from(offset)));
        if let Err(source) = written {
            inner.state.lock().segments.abandon(segment);
            let act = "copy a blob";
            return Err(Error::Io { act, source });
        }
        files.insert(segment, file);
        moved.push(Moved {
            entry: *entry,
            segment,
            offset,
        });
    }
    if inner.is_synced() {
        files.values().try_for_each(|file| inner.guard(file.sync()))?;
    }
    Ok(())
}

/// Points the index at the copies of the blobs that still exist.
fn relocate(inner: &Inner, moved: &[Moved]) -> Result<(), Error> {
    let mut number = 0;
    for Moved { entry, segment, offset } in moved {
        let mut state = inner.state.lock();
        let Place::Segment(old, _) = entry.place() else { continue };
        let same = state
            .index
            .get(&entry.key)
            .is_some_and(|current| current.place() == entry.place());
        if !same {
            state.segments.abandon(*segment);
            continue;
        }
        let slot = state
            .index
            .relocate(&entry.key, Place::Segment(*segment, *offset))
            .expect("it is in the index");
        state.segments.release(old, entry.stored);
        state.segments.publish(*segment, slot, entry.stored);
        let current = *state.index.at(slot).expect("it is in the index");
        number = inner.journal.queue(&Record::Put(current));
    }
    inner.flush(number)
}
