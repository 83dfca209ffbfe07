//! The garbage collector: one thread that evicts blobs by size and age, compacts segments, and compacts the journal.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;

use crate::disk::Disk;
use crate::index::{Entry, Place};
use crate::journal::Record;
use crate::key::Key;
use crate::segments::SegmentFile;
use crate::store::{DIRECTORIES, Inner, now};
use crate::upload::JOURNAL_COST;
use crate::usage::Reservation;
use crate::{Error, metrics};

/// The interval between rounds while no upload waits for space.
const ROUND: Duration = Duration::from_secs(1);
/// How often uses are written to the journal. A kill loses this much of the LRU order.
const USES_INTERVAL: Duration = Duration::from_secs(10);
/// The blobs that are evicted under one acquisition of the lock.
const BATCH: usize = 64;
/// A segment with a higher percentage of live bytes is not compacted. Evicting more is cheaper.
const LIVE_PERCENT_MAX: u64 = 70;
/// A smaller log is never compacted.
const LOG_MIN: u64 = 1 << 20;
/// The size of a blob's journal record.
const RECORD: u64 = 79;

/// The main loop of the collector. `sweep` is true after an unclean shutdown, and makes it delete orphaned files, one directory
/// per round.
pub(crate) fn run(inner: &Arc<Inner>, sweep: bool) {
    let mut uses_journaled_at = MonoTime::now();
    let mut folders = if sweep { 0..DIRECTORIES } else { 0..0 };
    while !inner.stop.is_stopped() {
        match folders.next() {
            Some(folder) => sweep_directory(inner, folder),
            None => {
                inner.mark_swept();
                inner.usage.wait(ROUND);
            }
        }
        if inner.stop.is_stopped() {
            return;
        }
        let mut done = collect(inner);
        if MonoTime::now().since(uses_journaled_at) >= USES_INTERVAL {
            uses_journaled_at = MonoTime::now();
            done = done.and(inner.journal_uses());
        }
        if let Err(error) = done {
            tracing::error!(error = %base::log::chain(&error), "eviction failed");
        }
    }
}

/// Runs one round of collection.
pub(crate) fn collect(inner: &Inner) -> Result<(), Error> {
    let start = MonoTime::now();
    let target = target_usage(inner);
    let dropped = expire(inner)? + free_space(inner, target)?;
    delete_dead(inner);
    if dropped > 0 {
        measure_freed_space(inner);
    }
    // Retry removals that a full disk kept out of the journal. After a kill, those blobs would reappear without their files.
    ignore_disk_full(inner.flush(inner.journal.last()))?;
    if dropped > 0 {
        metrics::COLLECT.observe(MonoTime::now().since(start).as_secs_f64());
    }
    maybe_compact_journal(inner)
}

/// Measures the freed space immediately, before other programs use it. XFS reports it a few milliseconds late.
fn measure_freed_space(inner: &Inner) {
    for _ in 0..5 {
        let Some(disk) = Disk::of(&inner.config.dir) else { return };
        let is_awaited = {
            let mut shortage = inner.shortage.lock();
            shortage.observe(disk.free);
            shortage.is_awaited()
        };
        if !is_awaited {
            return;
        }
        #[allow(clippy::disallowed_methods)] // the file system sends no notification
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// By default, the disk keeps 1/`DISK_FREE_PART` of its size free, up to `DISK_FREE_MAX`.
const DISK_FREE_PART: u64 = 50;
const DISK_FREE_MAX: u64 = 1 << 30;

/// Blocks uploads while the disk is almost full. Returns the state of the disk and the free space to maintain.
pub(crate) fn check_disk(inner: &Inner) -> Option<(Disk, u64)> {
    let disk = Disk::of(&inner.config.dir)?;
    let default = (disk.size / DISK_FREE_PART).min(DISK_FREE_MAX);
    let free_min = inner.config.disk_free_min.unwrap_or(default);
    inner.usage.set_tight(disk.free < free_min / 2);
    Some((disk, free_min))
}

/// Returns the target for the used bytes: the soft limit, or slightly less once it is exceeded, and lower still if the disk is
/// short of space.
fn target_usage(inner: &Inner) -> u64 {
    let config = &inner.config;
    let used = inner.usage.used();
    let soft = if used > config.size_soft {
        config.size_soft - config.size_soft / 100
    } else {
        config.size_soft
    };
    let Some((disk, free_min)) = check_disk(inner) else {
        return soft;
    };
    let evictable = {
        let state = inner.state.lock();
        state.index.stored() + state.segments.dead()
    };
    let mut shortage = inner.shortage.lock();
    shortage.observe(disk.free);
    match shortage.evict(MonoTime::now(), free_min, evictable) {
        // The target must not be the current usage, or each new upload would evict an existing blob.
        0 => soft,
        bytes => soft.min(used.saturating_sub(bytes)),
    }
}

/// Removes the blobs that exceed the age limit. The lists are ordered by last use, except that blobs demoted to probation expire
/// late.
fn expire(inner: &Inner) -> Result<usize, Error> {
    let age = inner.config.age_max.as_secs();
    if age == 0 {
        return Ok(0);
    }
    let before = u64::from(now()).saturating_sub(age);
    let mut dropped = 0;
    loop {
        let due: Vec<(Key, Place)> = {
            let state = inner.state.lock();
            let old = state.index.oldest().filter(|entry| u64::from(entry.used_at) < before);
            old.map(|entry| (entry.key, entry.place())).collect()
        };
        if due.is_empty() || inner.stop.is_stopped() {
            return Ok(dropped);
        }
        for (key, place) in due {
            ignore_disk_full(inner.forget(&key, place, "age"))?;
            dropped += 1;
        }
    }
}

/// Evicts blobs and compacts segments until at most `target` bytes are used and the waiting uploads fit, or nothing is left.
/// Returns the number of evicted blobs.
fn free_space(inner: &Inner, target: u64) -> Result<usize, Error> {
    let mut dropped = 0;
    while !inner.stop.is_stopped() {
        let (stored, dead, emptiest) = {
            let state = inner.state.lock();
            (state.index.stored(), state.segments.dead(), state.segments.emptiest())
        };
        let over = inner.usage.over(target, stored + dead);
        if over == 0 {
            break;
        }
        match emptiest {
            Some((id, percent)) if dead >= over && percent <= LIVE_PERCENT_MAX => compact_segment(inner, id)?,
            _ => {
                let evicted = evict(inner, over.saturating_sub(dead).max(1))?;
                dropped += evicted;
                if evicted == 0 {
                    inner.state.lock().segments.seal();
                    if inner.state.lock().segments.emptiest().is_none() {
                        return Ok(dropped);
                    }
                }
            }
        }
        delete_dead(inner);
    }
    Ok(dropped)
}

/// Evicts about `bytes` of blobs, at most one batch.
fn evict(inner: &Inner, bytes: u64) -> Result<usize, Error> {
    let mut taken: Vec<(Entry, u64)> = Vec::new();
    {
        let mut state = inner.state.lock();
        let mut sum = 0;
        while sum < bytes && taken.len() < BATCH {
            let Some(key) = state.index.victim().map(|entry| entry.key) else {
                break;
            };
            let victim = inner.remove_from_index(&mut state, &key).expect("the victim is in the index");
            sum += victim.0.stored;
            taken.push(victim);
        }
    }
    let flushed = taken.last().map_or(Ok(()), |(_, number)| inner.flush(*number));
    for (entry, _) in &taken {
        inner.discard(entry);
        metrics::EVICTED_BYTES.inc_by(entry.stored);
    }
    metrics::DROPPED.with_label_values(&["room"]).inc_by(taken.len() as u64);
    ignore_disk_full(flushed).map(|()| taken.len())
}

/// Ignores a journal write that failed because the disk is full. Only further eviction can free space, and the records are
/// written later.
fn ignore_disk_full(result: Result<(), Error>) -> Result<(), Error> {
    result.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
}

fn delete_dead(inner: &Inner) {
    let dead = inner.state.lock().segments.take_dead();
    dead.iter().for_each(|segment| segment.delete());
}

/// A live blob of a segment that is being compacted, and the position of its copy.
struct Moved {
    entry: Entry,
    segment: u32,
    offset: u32,
}

/// Compacts a segment by copying its live blobs elsewhere. Evicts them if there is no space for the copies.
fn compact_segment(inner: &Inner, id: u32) -> Result<(), Error> {
    let (live, from) = {
        let state = inner.state.lock();
        let Some(segment) = state.segments.get(id) else {
            return Ok(());
        };
        let here = |entry: &&Entry| matches!(entry.place(), Place::Segment(at, _) if at == id);
        // A freed slot keeps its last entry, so check against the index.
        let is_live = |entry: &&Entry| state.index.get(&entry.key).is_some_and(|live| live.place() == entry.place());
        let entries = segment.slots.iter().filter_map(|slot| state.index.at(*slot));
        let mut live: Vec<Entry> = entries.filter(here).filter(is_live).copied().collect();
        live.sort_by_key(|entry| entry.place().pack());
        live.dedup_by_key(|entry| entry.place().pack());
        (live, segment.file.clone())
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
        .try_for_each(|entry| ignore_disk_full(inner.forget(&entry.key, entry.place(), "room")))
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

fn maybe_compact_journal(inner: &Inner) -> Result<(), Error> {
    let snapshot = inner.state.lock().index.len() as u64 * RECORD;
    if inner.journal.len() > LOG_MIN.max(2 * snapshot) {
        compact_journal(inner)
    } else {
        Ok(())
    }
}

/// Writes the index as a snapshot and starts a new log.
pub(crate) fn compact_journal(inner: &Inner) -> Result<(), Error> {
    let blobs = inner.state.lock().index.len() as u64;
    let bytes = blobs * RECORD + blobs * RECORD / 8 + (256 << 10);
    let mut reservation = Reservation::none(&inner.usage);
    if reservation.grow(bytes, Duration::ZERO).is_err() {
        free_space(inner, inner.config.size_soft.saturating_sub(bytes))?;
        reservation.grow(bytes, Duration::ZERO)?;
    }
    let generation = inner.journal.rotate()?;
    inner.journal.write_snapshot(generation, inner.records())
}

/// Sweeps all directories at once.
pub(crate) fn sweep(inner: &Inner) {
    (0..DIRECTORIES).for_each(|folder| sweep_directory(inner, folder));
}

/// Deletes the files under `files/` that belong to no blob. A crash between the rename and the journal write leaves them behind.
fn sweep_directory(inner: &Inner, folder: u32) {
    let dir = inner.config.dir.join("files").join(format!("{folder:02x}"));
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let owner = entry.file_name().to_str().and_then(owner);
        let is_owned = owner.is_some_and(|(key, id)| {
            let state = inner.state.lock();
            let place = state.index.get(&key).map(Entry::place);
            place == Some(Place::File(id)) || inner.is_new_file(id)
        });
        if !is_owned {
            tracing::info!(path = %entry.path().display(), "deleting an orphaned file");
            let _gone = fs::remove_file(entry.path());
        }
    }
}

/// Parses the key and the id from the name of a blob's file.
pub(crate) fn owner(name: &str) -> Option<(Key, u64)> {
    let (key, id) = name.split_once('.')?;
    Some((Key::from_hex(key)?, u64::from_str_radix(id, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rand::rngs::SmallRng;
    use rand::{RngCore, SeedableRng};

    use super::*;
    use crate::tests::wait_until;
    use crate::{Config, Content, SpaceId, Store};

    const LEN: usize = 50_000;

    /// Five blobs fill a segment of 256 KiB, and the sixth starts the next.
    fn six_blobs(dir: &Path) -> Store {
        let store = Store::open(Config::new(dir, 16 << 20)).expect("opens");
        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..6 {
            let mut bytes = vec![0; LEN];
            rng.fill_bytes(&mut bytes);
            let put = store.put(Key::sha256(&bytes), Content::Sha256, SpaceId::default(), &bytes);
            put.expect("is stored");
        }
        store
    }

    #[test]
    fn blobs_are_evicted_only_while_the_disk_is_short_of_space() {
        for (free_min, blobs) in [(1, 6), (u64::MAX, 0)] {
            let dir = tempfile::tempdir().expect("a folder");
            six_blobs(dir.path()).close().expect("closes");
            let mut config = Config::new(dir.path(), 16 << 20);
            config.disk_free_min = Some(free_min);
            let store = Store::open(config).expect("opens");
            store.collect().expect("collects");
            // The collector thread may be in the middle of its own round.
            wait_until(|| store.stats().blobs == blobs);
        }
    }

    #[test]
    fn eviction_works_when_the_journal_cannot_be_written() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = six_blobs(dir.path());
        let full = fs::File::options().write(true).open("/dev/full").expect("opens");
        let log = store.inner().journal.replace_file(full);
        assert_eq!(free_space(store.inner(), 0).expect("continues"), 6);
        assert_eq!(store.stats().segment_bytes, 0);
        store.inner().journal.replace_file(log);
        store.close().expect("writes the journal");
    }

    /// Otherwise the segment would have a writer forever, and its space would never be freed.
    #[test]
    fn a_failed_compaction_leaves_reclaimable_bytes() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = six_blobs(dir.path());
        fs::write(dir.path().join("segments/2"), b"in the way").expect("writes");
        assert!(matches!(compact_segment(store.inner(), 0), Err(Error::Io { .. })));
        let mut state = store.inner().state.lock();
        state.segments.seal();
        assert_eq!(state.segments.dead(), 4 * LEN as u64);
    }
}
