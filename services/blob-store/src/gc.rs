//! The garbage collector: one thread that evicts blobs by size and age, compacts segments, and compacts the journal.

mod compaction;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;

use self::compaction::compact_segment;
use crate::config::segment_bytes;
use crate::disk::Disk;
use crate::error::ignore_disk_full;
use crate::frames::SMALL;
use crate::index::{Entry, Place};
use crate::key::Key;
use crate::marker::{self, End};
use crate::store::{DIRECTORIES, Inner, free_target, now};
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
/// The free space to restore after a write found the disk full, however low the configured minimum is.
const FREE_AFTER_FAILURE: u64 = 256 << 10;
/// An upload needs up to two inodes, for its file and a directory. With fewer, blobs are evicted until `INODES_GOAL` are free.
const INODES_MIN: u64 = 2;
const INODES_GOAL: u64 = 6;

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
    let _collecting = inner.collecting.lock();
    let has_failed_write = inner.usage.take_failed_write();
    let result = reclaim(inner, has_failed_write);
    inner.update_health(has_failed_write);
    result
}

fn reclaim(inner: &Inner, has_failed_write: bool) -> Result<(), Error> {
    let start = MonoTime::now();
    let disk = inner.measure_disk();
    adapt_to_capacity(inner);
    let deleted = inner.usage.counts().deleted_total;
    let disk_bytes = disk.as_ref().map_or(0, |disk| disk_shortfall(inner, disk, has_failed_write));
    let mut dropped = expire(inner)? + free_space(inner, target_usage(inner), deleted + disk_bytes)?;
    if disk.is_some_and(|disk| lacks_inodes(inner, &disk, INODES_MIN)) {
        dropped += free_inodes(inner)?;
    }
    delete_dead(inner);
    if dropped > 0 || disk_bytes > 0 {
        measure_freed_space(inner);
    }
    // Retry removals that a full disk kept out of the journal. After a kill, those blobs would reappear without their files.
    ignore_disk_full(inner.flush_all())?;
    if dropped > 0 {
        metrics::COLLECT.observe(MonoTime::now().since(start).as_secs_f64());
    }
    ignore_disk_full(maybe_compact_journal(inner))
}

/// Scales the segments and the hot cache's files to what the store can hold, which may be far less than its size limit.
pub(crate) fn adapt_to_capacity(inner: &Inner) {
    let capacity = inner.usage.capacity();
    inner.state.lock().segments.set_size(segment_bytes(capacity));
    inner.hot.set_disk_capacity(capacity);
}

/// Returns true if the disk has so little space or so few inodes that uploads are blocked.
pub(crate) fn is_disk_short(inner: &Inner) -> bool {
    Disk::of(&inner.config.dir)
        .is_some_and(|disk| disk.free < inner.disk_free_min(&disk) / 2 || lacks_inodes(inner, &disk, INODES_MIN))
}

/// Measures the freed space immediately, before other programs use it. XFS reports it a few milliseconds late.
fn measure_freed_space(inner: &Inner) {
    for _ in 0..5 {
        if inner.measure_disk().is_none() || !inner.shortage.lock().is_awaited() {
            break;
        }
        #[allow(clippy::disallowed_methods)] // the file system sends no notification
        std::thread::sleep(Duration::from_millis(10));
    }
    inner.shortage.lock().end_trial(MonoTime::now());
}

/// Returns the target for the used bytes: the soft limit, or slightly less once it is exceeded.
fn target_usage(inner: &Inner) -> u64 {
    let (soft, counts) = (inner.config.size_soft, inner.usage.counts());
    if counts.used - counts.provisional > soft {
        soft - soft / 100
    } else {
        soft
    }
}

/// Returns the bytes to delete so that the disk keeps its minimum of free space after the uploads in flight, the largest waiting
/// upload and a due snapshot are written.
fn disk_shortfall(inner: &Inner, disk: &Disk, has_failed_write: bool) -> u64 {
    let free_min = inner.disk_free_min(disk);
    if free_min == 0 {
        return 0;
    }
    let evictable = {
        let state = inner.state.lock();
        state.index.stored() + state.segments.dead()
    };
    let counts = inner.usage.counts();
    // Uploads that cannot fit any more will fail, so nothing is evicted for them.
    let unwritten = if counts.unwritten > disk.free + evictable {
        0
    } else {
        counts.unwritten
    };
    let snapshot = if is_compaction_due(inner) { snapshot_cost(inner) } else { 0 };
    let waiting = inner.usage.largest_waiting(evictable).max(snapshot);
    let margin = if has_failed_write { FREE_AFTER_FAILURE } else { 0 };
    let hard = (free_min / 2).max(margin) + unwritten + waiting;
    let target = free_target(free_min, inner.usage.capacity());
    let mut needed = hard.max(target.saturating_add(unwritten).saturating_sub(counts.provisional));
    if disk.free < needed {
        // Free a little more, so that not every upload starts a round.
        needed = needed.saturating_add(free_min / 4);
    }
    let (mut shortage, now) = (inner.shortage.lock(), MonoTime::now());
    match shortage.evict(now, needed, evictable) {
        0 => shortage.begin_trial(now, hard, evictable),
        bytes => bytes,
    }
}

/// Returns true if the disk has fewer than `count` free inodes. Some file systems derive that number from the free space, so it
/// is ignored on a full disk.
fn lacks_inodes(inner: &Inner, disk: &Disk, count: u64) -> bool {
    inner.disk_free_min(disk) > 0 && disk.free >= FREE_AFTER_FAILURE && disk.inodes_free.is_some_and(|free| free < count)
}

/// Evicts blobs until the disk has a few free inodes, or as many files are deleted. Returns the number of evicted blobs.
fn free_inodes(inner: &Inner) -> Result<usize, Error> {
    let (mut dropped, mut files) = (0, 0);
    while files < INODES_GOAL && Disk::of(&inner.config.dir).is_some_and(|disk| lacks_inodes(inner, &disk, INODES_GOAL)) {
        let has_files = {
            let state = inner.state.lock();
            state.index.stored() > state.segments.active_live()
        };
        if !has_files || inner.stop.is_stopped() {
            break;
        }
        for entry in evict(inner, SMALL as u64)? {
            dropped += 1;
            if let Place::File(id) = entry.place() {
                files += 1;
                let path = inner.file_path(&entry.key, id);
                let _only_if_empty = fs::remove_dir(path.parent().expect("a blob is in a directory"));
            }
        }
        files += delete_dead(inner);
    }
    Ok(dropped)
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
            inner.forget(&key, place, "age")?;
            dropped += 1;
        }
    }
}

/// Evicts blobs and compacts segments until at most `target` bytes are used, the waiting uploads fit and the sum of all
/// deleted bytes has reached `deleted_goal`, or nothing is left. Returns the number of evicted blobs.
fn free_space(inner: &Inner, target: u64, deleted_goal: u64) -> Result<usize, Error> {
    let mut dropped = 0;
    while !inner.stop.is_stopped() {
        let (stored, dead, emptiest) = {
            let state = inner.state.lock();
            (state.index.stored(), state.segments.dead(), state.segments.emptiest())
        };
        let over_disk = deleted_goal.saturating_sub(inner.usage.counts().deleted_total);
        let over = inner.usage.over(target, stored + dead).max(over_disk);
        if over == 0 {
            break;
        }
        match emptiest {
            Some((id, percent)) if dead >= over && percent <= LIVE_PERCENT_MAX => compact_segment(inner, id)?,
            _ => {
                let evicted = evict(inner, over.saturating_sub(dead).max(1))?.len();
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

/// Evicts about `bytes` of blobs, at most one batch, and returns them.
fn evict(inner: &Inner, bytes: u64) -> Result<Vec<Entry>, Error> {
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
    metrics::EVICTED_BYTES.inc_by(taken.iter().map(|(entry, _)| entry.stored).sum());
    inner.discard_removed(&taken, "room")?;
    Ok(taken.into_iter().map(|(entry, _)| entry).collect())
}

/// Deletes the segments without live blobs, and returns their number.
pub(crate) fn delete_dead(inner: &Inner) -> u64 {
    let dead = inner.state.lock().segments.take_dead();
    dead.iter().for_each(|segment| segment.delete());
    dead.len() as u64
}

fn maybe_compact_journal(inner: &Inner) -> Result<(), Error> {
    if inner.journal.is_unlinked() {
        tracing::warn!(dir = %inner.config.dir.display(), "the journal was deleted; writing it again");
        // The marker was probably deleted too, and a missing one means a clean shutdown.
        marker::write(&inner.config.dir, End::Lost)?;
    } else if !is_compaction_due(inner) {
        return Ok(());
    }
    compact_journal(inner)
}

fn is_compaction_due(inner: &Inner) -> bool {
    let snapshot = inner.state.lock().index.len() as u64 * RECORD;
    inner.journal.len() > LOG_MIN.max(2 * snapshot)
}

/// Returns the space to reserve for a snapshot. The index may grow while it is written.
fn snapshot_cost(inner: &Inner) -> u64 {
    let blobs = inner.state.lock().index.len() as u64;
    blobs * RECORD + blobs * RECORD / 8 + (256 << 10)
}

/// Writes the index as a snapshot and starts a new log. The caller holds [`Inner::collecting`].
pub(crate) fn compact_journal(inner: &Inner) -> Result<(), Error> {
    let bytes = snapshot_cost(inner);
    let mut reservation = Reservation::none(&inner.usage);
    if reservation.grow(bytes, Duration::ZERO).is_err() {
        free_space(inner, inner.config.size_soft.saturating_sub(bytes), 0)?;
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
    use rand::{Rng, SeedableRng};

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
        assert_eq!(free_space(store.inner(), 0, 0).expect("continues"), 6);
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
