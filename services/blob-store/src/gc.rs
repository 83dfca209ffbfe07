//! The deleter: one thread that drops what is too much or too old, empties segments and keeps the journal short.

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
use crate::store::{FOLDERS, Inner, now};
use crate::upload::JOURNAL_COST;
use crate::usage::Reservation;
use crate::{Error, metrics};

/// Looks this often where nobody asks for room.
const ROUND: Duration = Duration::from_secs(1);
/// How often the journal is told what was used: a kill loses the order of so much.
const NOTE_USES: Duration = Duration::from_secs(10);
/// Blobs dropped under one hold of the lock.
const BATCH: usize = 64;
/// A segment with more percent alive is not emptied: rather evict more.
const ALIVE_MAX: u64 = 70;
/// A log below this is never compacted.
const LOG_MIN: u64 = 1 << 20;
/// Bytes of a record of the journal.
const RECORD: u64 = 79;

/// The deleter's life. `sweep`: the last stop was not clean, so look for files that no blob owns, a folder at a time.
pub(crate) fn run(inner: &Arc<Inner>, sweep: bool) {
    let mut noted = MonoTime::now();
    let mut folders = if sweep { 0..FOLDERS } else { 0..0 };
    while !inner.stop.is_stopped() {
        match folders.next() {
            Some(folder) => sweep_folder(inner, folder),
            None => {
                inner.note_swept();
                inner.usage.wait(ROUND);
            }
        }
        if inner.stop.is_stopped() {
            return;
        }
        let mut done = collect(inner);
        if MonoTime::now().since(noted) >= NOTE_USES {
            noted = MonoTime::now();
            done = done.and(inner.note_uses());
        }
        if let Err(error) = done {
            tracing::error!(error = %base::log::chain(&error), "eviction failed");
        }
    }
}

/// One round.
pub(crate) fn collect(inner: &Inner) -> Result<(), Error> {
    let start = MonoTime::now();
    let wanted = wanted(inner);
    let dropped = expire(inner)? + make_room(inner, wanted)?;
    delete_dead(inner);
    if dropped > 0 {
        see_what_went(inner);
    }
    // What went while the journal had no room would be back after a kill, without its files.
    despite_full(inner.flush(inner.journal.last()))?;
    if dropped > 0 {
        metrics::COLLECT.observe(MonoTime::now().since(start).as_secs_f64());
    }
    maybe_compact_journal(inner)
}

/// At once, before others take what was given back; XFS tells of it a few milliseconds later.
fn see_what_went(inner: &Inner) {
    for _ in 0..5 {
        let Some(disk) = Disk::of(&inner.config.dir) else { return };
        let is_awaited = {
            let mut shortage = inner.shortage.lock();
            shortage.see(disk.free);
            shortage.is_awaited()
        };
        if !is_awaited {
            return;
        }
        #[allow(clippy::disallowed_methods)] // the file system tells nobody
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Free bytes that a disk keeps unless told otherwise: one part in so many, up to a bound.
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

/// Bytes that should be in use at most: the soft limit with a little below it, less what the disk lacks.
fn wanted(inner: &Inner) -> u64 {
    let config = &inner.config;
    let used = inner.usage.used();
    let soft = match used > config.size_soft {
        true => config.size_soft - config.size_soft / 100,
        false => config.size_soft,
    };
    let Some((disk, free_min)) = check_disk(inner) else {
        return soft;
    };
    let evictable = {
        let state = inner.state.lock();
        state.index.stored() + state.segments.dead()
    };
    let mut shortage = inner.shortage.lock();
    shortage.see(disk.free);
    match shortage.evict(MonoTime::now(), free_min, evictable) {
        // Not what is in use just now: what comes next would push out what is there.
        0 => soft,
        bytes => soft.min(used.saturating_sub(bytes)),
    }
}

/// Drops what was not used for too long. Lists are in order of use, but for what fell back to probation, which goes later.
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
            despite_full(inner.forget(&key, place, "age"))?;
            dropped += 1;
        }
    }
}

/// Evicts and empties until at most `wanted` bytes are in use and there is room for who waits, or nothing is left.
/// How many blobs were dropped.
fn make_room(inner: &Inner, wanted: u64) -> Result<usize, Error> {
    let mut dropped = 0;
    while !inner.stop.is_stopped() {
        let (stored, dead, emptiest) = {
            let state = inner.state.lock();
            (state.index.stored(), state.segments.dead(), state.segments.emptiest())
        };
        let over = inner.usage.over(wanted, stored + dead);
        if over == 0 {
            break;
        }
        match emptiest {
            Some((id, percent)) if dead >= over && percent <= ALIVE_MAX => empty(inner, id)?,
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

/// Drops the next victims: about `bytes`, at most a batch.
fn evict(inner: &Inner, bytes: u64) -> Result<usize, Error> {
    let mut taken: Vec<(Entry, u64)> = Vec::new();
    {
        let mut state = inner.state.lock();
        let mut sum = 0;
        while sum < bytes && taken.len() < BATCH {
            let Some(key) = state.index.victim().map(|entry| entry.key) else {
                break;
            };
            let victim = inner.take_out(&mut state, &key).expect("the victim is in the index");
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
    despite_full(flushed).map(|()| taken.len())
}

/// A disk without room for the journal to tell what went gets some only by going on. The journal tells it later.
fn despite_full(told: Result<(), Error>) -> Result<(), Error> {
    told.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
}

fn delete_dead(inner: &Inner) {
    let dead = inner.state.lock().segments.take_dead();
    dead.iter().for_each(|segment| segment.delete());
}

/// A live blob of a segment that is being emptied, and its copy.
struct Moved {
    entry: Entry,
    segment: u32,
    offset: u32,
}

/// Copies what lives in a segment elsewhere, or drops it where there is no room to copy.
fn empty(inner: &Inner, id: u32) -> Result<(), Error> {
    let (live, from) = {
        let state = inner.state.lock();
        let Some(segment) = state.segments.get(id) else {
            return Ok(());
        };
        let here = |entry: &&Entry| matches!(entry.place(), Place::Segment(at, _) if at == id);
        // Entries gone since keep their slot's last content: the index decides.
        let is_live = |entry: &&Entry| state.index.get(&entry.key).is_some_and(|live| live.place() == entry.place());
        let entries = segment.slots.iter().filter_map(|slot| state.index.at(*slot));
        let mut live: Vec<Entry> = entries.filter(here).filter(is_live).copied().collect();
        live.sort_by_key(|entry| entry.place().pack());
        live.dedup_by_key(|entry| entry.place().pack());
        (live, segment.file.clone())
    };
    let mut room = Reservation::none(&inner.usage);
    let bytes: u64 = live.iter().map(|entry| entry.stored + JOURNAL_COST).sum();
    let mut moved = Vec::new();
    let copied = room
        .grow(bytes, Duration::ZERO)
        .and_then(|()| copy(inner, &live, &from, &mut room, &mut moved));
    let Err(error) = copied else {
        return despite_full(relocate(inner, &moved));
    };
    {
        let mut state = inner.state.lock();
        moved.iter().for_each(|copy| state.segments.abandon(copy.segment));
    }
    if !error.is_full() {
        return Err(error);
    }
    live.iter()
        .try_for_each(|entry| despite_full(inner.forget(&entry.key, entry.place(), "room")))
}

/// Copies what lives in a segment; `moved` tells of the copies made, also where it fails.
fn copy(inner: &Inner, live: &[Entry], from: &SegmentFile, room: &mut Reservation, moved: &mut Vec<Moved>) -> Result<(), Error> {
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
        room.hand_over(entry.stored);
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

/// Points the index at the copies of blobs that are still there.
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
    match inner.journal.len() > LOG_MIN.max(2 * snapshot) {
        true => compact_journal(inner),
        false => Ok(()),
    }
}

/// Writes the index as a snapshot and starts a new log.
pub(crate) fn compact_journal(inner: &Inner) -> Result<(), Error> {
    let blobs = inner.state.lock().index.len() as u64;
    let bytes = blobs * RECORD + blobs * RECORD / 8 + (256 << 10);
    let mut room = Reservation::none(&inner.usage);
    if room.grow(bytes, Duration::ZERO).is_err() {
        make_room(inner, inner.config.size_soft.saturating_sub(bytes))?;
        room.grow(bytes, Duration::ZERO)?;
    }
    let generation = inner.journal.rotate()?;
    inner.journal.write_snapshot(generation, inner.records())
}

/// All that the deleter sweeps folder by folder, at once.
pub(crate) fn sweep(inner: &Inner) {
    (0..FOLDERS).for_each(|folder| sweep_folder(inner, folder));
}

/// Deletes files under `files/` that no blob owns: left by a crash between the file's name and the journal.
fn sweep_folder(inner: &Inner, folder: u32) {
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

/// Key and id in the name of a blob's file.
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

    /// Five blobs fill a segment of 256 KiB, the sixth begins the next.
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
    fn blobs_go_for_the_disk_only_while_it_lacks_room() {
        for (free_min, blobs) in [(1, 6), (u64::MAX, 0)] {
            let dir = tempfile::tempdir().expect("a folder");
            six_blobs(dir.path()).close().expect("closes");
            let mut config = Config::new(dir.path(), 16 << 20);
            config.disk_free_min = Some(free_min);
            let store = Store::open(config).expect("opens");
            store.collect().expect("collects");
            // The deleter may have begun by itself, and be at it.
            wait_until(|| store.stats().blobs == blobs);
        }
    }

    #[test]
    fn a_disk_too_full_for_the_journal_gets_room() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = six_blobs(dir.path());
        let full = fs::File::options().write(true).open("/dev/full").expect("opens");
        let log = store.inner().journal.replace_file(full);
        assert_eq!(make_room(store.inner(), 0).expect("goes on"), 6);
        assert_eq!(store.stats().segment_bytes, 0);
        store.inner().journal.replace_file(log);
        store.close().expect("tells the journal");
    }

    /// Its segment would count as being written for ever, and its bytes never come back.
    #[test]
    fn a_copy_that_fails_midway_leaves_dead_bytes_that_can_go() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = six_blobs(dir.path());
        fs::write(dir.path().join("segments/2"), b"in the way").expect("writes");
        assert!(matches!(empty(store.inner(), 0), Err(Error::Io { .. })));
        let mut state = store.inner().state.lock();
        state.segments.seal();
        assert_eq!(state.segments.dead(), 4 * LEN as u64);
    }
}
