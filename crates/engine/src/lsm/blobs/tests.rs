//! Blob files in an inline engine: what is written, what is read, and what is freed.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base::{ByteSize, WallTime};
use bytes::Bytes;
use crypto::{Keyring, MasterKey, MasterKeys};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;

use super::in_use;
use crate::disk::Disk;
use crate::lsm::background::SPARE_BYTES;
use crate::lsm::migrate::tests::close_as_format_2;
use crate::lsm::schedule::Pick;
use crate::lsm::sst::{BLOBS_MAX, tables_dir};
use crate::lsm::workers::Progress;
use crate::span::Span;
use crate::{Batch, Cf, Engine, EngineConfig, Error, LsmEngine, Result, Snapshot, VALUE_TAIL_BYTES, nowait};

const CF: Cf = Cf::RawDefault;
/// They fill about 16 memtables.
const KEYS: u32 = 4_000;
const VALUE_BYTES: usize = 1024;

type Model = BTreeMap<Bytes, Bytes>;

struct Fixture {
    engine: LsmEngine,
    disk: Disk,
    config: EngineConfig,
    value_bytes: usize,
    model: Model,
    rng: SmallRng,
    dir: TempDir,
}

fn key(number: u32) -> Bytes {
    format!("key{number:05}").into()
}

fn read_all(snapshot: &dyn Snapshot) -> Result<Model> {
    let mut cursor = snapshot.cursor(CF, b"", b"")?;
    cursor.bypass_cache();
    std::iter::from_fn(|| cursor.next().transpose()).collect()
}

fn flip_middle_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

impl Fixture {
    fn new(is_encrypted: bool, memtable_kib: u64) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let masters = MasterKeys::of(MasterKey::from_bytes(&[1; 32]).unwrap()).encrypting(is_encrypted);
        let disk = Disk::with_keyring(dir.path(), Keyring::open(dir.path(), &masters, false, WallTime(0)).unwrap());
        disk.inject_free_bytes(Some(1 << 40));
        let config = EngineConfig {
            memtable_size: ByteSize::kib(memtable_kib),
            blob_threshold: ByteSize(VALUE_BYTES as u64),
            ..EngineConfig::default()
        };
        let engine = LsmEngine::open_inline_on(&disk, dir.path(), &config).unwrap();
        Fixture {
            engine,
            disk,
            config,
            value_bytes: VALUE_BYTES,
            model: Model::new(),
            rng: SmallRng::seed_from_u64(1),
            dir,
        }
    }

    fn empty() -> Fixture {
        Fixture::new(false, 256)
    }

    fn loaded() -> Fixture {
        let mut fixture = Fixture::empty();
        fixture.put_shuffled(0..KEYS);
        fixture
    }

    fn reopen(self) -> Fixture {
        drop(self.engine);
        let engine = LsmEngine::open_inline_on(&self.disk, self.dir.path(), &self.config).unwrap();
        Fixture { engine, ..self }
    }

    fn with_default_threshold(mut self) -> Fixture {
        self.config.blob_threshold = EngineConfig::default().blob_threshold;
        self.reopen()
    }

    /// Writes values that do not compress, and flushes them.
    fn put_shuffled(&mut self, numbers: impl Iterator<Item = u32>) {
        let mut numbers: Vec<_> = numbers.collect();
        numbers.shuffle(&mut self.rng);
        for chunk in numbers.chunks(10) {
            let mut batch = Batch::new();
            for number in chunk {
                let mut value = vec![0; self.value_bytes];
                self.rng.fill_bytes(&mut value);
                self.model.insert(key(*number), value.clone().into());
                batch.put(CF, key(*number), value);
            }
            self.engine.write(batch).unwrap();
        }
        self.engine.core.flush_now().unwrap();
    }

    fn delete_range(&mut self, start: &[u8], end: &[u8]) {
        self.engine.delete_range(CF, start, end).unwrap();
        self.model.retain(|key, _| !(start..end).contains(&&key[..]));
    }

    fn settle(&self) {
        (0..6).for_each(|_| self.engine.tick().unwrap());
    }

    fn files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(tables_dir(self.dir.path(), CF)).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    /// The size of the files, as a percentage of the live pairs.
    fn disk_percent(&self) -> u64 {
        let bytes: u64 = self.files().iter().map(|path| path.metadata().unwrap().len()).sum();
        assert_eq!(bytes, self.engine.core.files.bytes());
        100 * bytes / self.live_bytes()
    }

    fn live_bytes(&self) -> u64 {
        self.model.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn blobs_per_sst_max(&self) -> usize {
        let version = self.engine.core.readers.version();
        version[CF]
            .extents()
            .map(|extent| extent.sst.blobs.listed.len())
            .max()
            .unwrap()
    }

    /// Makes every read of a blob file fail, unless the block cache has the block.
    fn truncate_blobs(&self) {
        for path in self.engine.blob_paths(CF) {
            fs::File::create(path).unwrap();
        }
    }

    fn assert_reads(&self) {
        let snapshot = self.engine.snapshot();
        assert!(read_all(&*snapshot).unwrap() == self.model);
        let mut backward = snapshot.cursor(CF, b"", b"").unwrap();
        assert!(std::iter::from_fn(|| backward.prev().unwrap()).eq(self.model.clone().into_iter().rev()));
        for key in (0..KEYS).step_by(7).map(key) {
            assert!(snapshot.get(CF, &key).unwrap().as_ref() == self.model.get(&key), "{key:?}");
        }
    }
}

/// With the Raft log's copy, a store thus writes at most 3.5 bytes for each byte.
#[test]
fn a_random_load_writes_values_of_16_kib_once() {
    let mut fixture = Fixture::empty().with_default_threshold();
    fixture.value_bytes = 16 << 10;
    let free_before = fixture.disk.free_bytes().unwrap();
    fixture.put_shuffled(0..KEYS / 10);
    fixture.settle();
    assert!(fixture.engine.pressure().compacted_bytes > fixture.live_bytes());
    // The injected free space falls with every write. One of the copies is the WAL.
    let written = free_before - fixture.disk.free_bytes().unwrap();
    assert!(written < fixture.live_bytes() * 5 / 2, "{written}");
    let estimate = fixture.engine.approximate_size(CF, b"", b"").unwrap();
    assert!(
        estimate.abs_diff(fixture.live_bytes()) < fixture.live_bytes() / 5,
        "{estimate}"
    );
    fixture.reopen().assert_reads();
}

#[test]
fn only_large_values_of_some_families_are_separated_and_they_are_compressed() {
    let fixture = Fixture::empty();
    for cf in Cf::ALL {
        let ingest = |numbers: Range<u32>, bytes: usize| {
            let mut pairs = numbers.map(|number| (key(number), Bytes::from(vec![7; bytes])));
            fixture.engine.ingest(cf, &mut pairs).unwrap();
            fixture.engine.blob_paths(cf).len()
        };
        assert_eq!(ingest(0..100, VALUE_BYTES - 1), 0);
        assert_eq!(ingest(100..200, VALUE_BYTES), usize::from(cf == Cf::Default || cf.is_raw()));
    }
    assert!(fixture.engine.blob_paths(CF)[0].metadata().unwrap().len() < 10_000);
}

#[test]
fn older_files_convert() {
    let mut fixture = Fixture::empty();
    fixture.put_shuffled(0..600);
    close_as_format_2(fixture.engine);
    fixture.engine = LsmEngine::open_inline_on(&fixture.disk, fixture.dir.path(), &fixture.config).unwrap();
    assert!(fixture.engine.blob_paths(CF).is_empty());
    fixture.engine.scrub(u64::MAX).unwrap();
    fixture.settle();
    assert!(!fixture.engine.blob_paths(CF).is_empty());
    fixture.assert_reads();

    fixture.config.blob_threshold = ByteSize(0);
    let fixture = fixture.reopen();
    fixture.engine.compact_range(CF, b"", b"").unwrap();
    assert!(fixture.engine.blob_paths(CF).is_empty());
    fixture.assert_reads();
}

#[test]
fn ordinary_compactions_return_values_of_1_kib_to_the_ssts() {
    let mut fixture = Fixture::loaded().with_default_threshold();
    fixture.settle();
    assert!(fixture.blobs_per_sst_max() > 8, "a new threshold alone rewrites nothing");
    fixture.put_shuffled((0..KEYS).step_by(3));
    fixture.settle();
    assert!(fixture.engine.blob_paths(CF).is_empty());
    assert!(fixture.disk_percent() <= 130, "{}", fixture.disk_percent());
    fixture.reopen().assert_reads();
}

/// Each blob file spans all keys, so the copies would free nothing until the last SST is rewritten.
#[test]
fn values_below_the_threshold_stay_in_their_files_while_the_disk_lacks_space_for_copies() {
    let mut fixture = Fixture::new(false, 1024);
    fixture.put_shuffled(0..6 * KEYS);
    let fixture = fixture.with_default_threshold();
    let compact = || fixture.engine.core.compact_span(CF, Span::new(b"", b"")).unwrap();
    fixture.disk.inject_free_bytes(Some(fixture.live_bytes() / 4));
    compact();
    assert!(fixture.blobs_per_sst_max() > 8);
    fixture.disk.inject_free_bytes(Some(1 << 40));
    compact();
    assert!(fixture.engine.blob_paths(CF).is_empty());
    fixture.assert_reads();
}

#[test]
fn overwrites_and_deletes_free_their_space() {
    let mut fixture = Fixture::loaded();
    (0..3).for_each(|_| fixture.put_shuffled(0..KEYS));
    fixture.settle();
    // At this size, the runs in level 0 can hold a fifth of the data.
    assert!(fixture.disk_percent() <= 170, "{}", fixture.disk_percent());

    // Every blob file loses a part of its values, and none is read.
    fixture.delete_range(&key(200), &key(KEYS / 2 - 200));
    fixture.delete_range(&key(KEYS / 2 + 200), &key(KEYS - 200));
    let mut fixture = fixture.reopen();
    fixture.settle();
    assert!(fixture.disk_percent() <= 190, "{}", fixture.disk_percent());
    fixture.assert_reads();

    let (before, mut batch) = (fixture.engine.core.files.bytes(), Batch::new());
    for key in (0..KEYS).filter(|number| number % 4 != 0).map(key) {
        if fixture.model.remove(&key).is_some() {
            batch.delete(CF, key);
        }
    }
    fixture.engine.write(batch).unwrap();
    fixture.settle();
    assert!(fixture.engine.core.files.bytes() < before / 2);
    fixture.assert_reads();
}

/// Without rewrites, each file would stay until its last value is overwritten, which takes about ten rounds.
#[test]
fn sustained_overwrites_take_bounded_space() {
    let (mut fixture, mut numbers) = (Fixture::empty(), Vec::from_iter(0..1000));
    fixture.put_shuffled(0..1000);
    for round in 0..20 {
        numbers.shuffle(&mut fixture.rng);
        fixture.put_shuffled(numbers[..400].iter().copied());
        fixture.settle();
        // Level 0 can hold three quarters as much as the bottom level.
        assert!(fixture.disk_percent() <= 260, "round {round}: {}", fixture.disk_percent());
    }
    fixture.assert_reads();
}

/// An engine whose levels always need a compaction never gets to the later picks.
#[test]
fn only_overdue_garbage_is_reclaimed_before_the_levels_are_merged() {
    let is_reclaimed_with = |kept_keys: u32| {
        let mut fixture = Fixture::loaded();
        fixture.delete_range(&key(kept_keys / 2), &key(KEYS - kept_keys / 2));
        let core = &fixture.engine.core;
        core.catch_up().unwrap();
        let before = core.files.bytes();
        core.tick(false).unwrap();
        while core.compact_once(&[Pick::OversizedLevel]).unwrap() == Progress::Finished {}
        fixture.assert_reads();
        core.files.bytes() < before * 3 / 4
    };
    assert!(!is_reclaimed_with(KEYS / 2));
    assert!(is_reclaimed_with(KEYS / 10));
}

#[test]
fn garbage_is_reclaimed_in_batches_that_fit_on_the_disk() {
    let fixture = Fixture::loaded();
    let version = fixture.engine.core.readers.version();
    let mark = |free_bytes: u64| {
        let mut blobs = in_use(&version[CF]);
        blobs.iter_mut().for_each(|used| used.pair_bytes /= 2);
        super::mark_garbage(&mut blobs, version[CF].bytes() / 2, free_bytes, super::Urgency::Normal);
        let marked = blobs.iter().filter(|used| used.is_marked());
        marked.map(|used| used.live_bytes()).sum::<u64>()
    };
    assert!(mark(1 << 30) > 1 << 20);
    assert!((1..=256 << 10).contains(&mark(512 << 10)));
    assert!((1..=128 << 10).contains(&mark(0)));
}

#[test]
fn sizes_and_tails_are_read_without_the_blob_files() {
    let fixture = Fixture::loaded();
    fixture.truncate_blobs();
    let cursor = || fixture.engine.snapshot().cursor(CF, b"", b"").unwrap();
    let mut expected = fixture.model.iter();
    let walked = cursor().walk_sizes(&mut |found, value_bytes, tail| {
        let (key, value) = expected.next().unwrap();
        assert_eq!((found, value_bytes), (&key[..], value.len()));
        assert_eq!(tail, &value[VALUE_BYTES - VALUE_TAIL_BYTES..]);
        true
    });
    assert!(walked.is_ok() && expected.next().is_none());
    let mut keys = cursor();
    keys.omit_values();
    let (found, tail) = keys.seek(&key(9)).unwrap().unwrap();
    assert!(tail.len() == VALUE_TAIL_BYTES && fixture.model[&found].ends_with(&tail));
    assert!(matches!(cursor().next(), Err(Error::Corrupt { .. })));
}

#[test]
fn an_attempt_reads_only_cached_values_and_a_seek_only_its_own() {
    let fixture = Fixture::loaded();
    let get = |number| fixture.engine.get(CF, &key(number));
    let [first, fifth] = [0, 4].map(|number| get(number).unwrap());
    fixture.truncate_blobs();
    assert_eq!(nowait::attempt(|| get(0).unwrap()), Some(first));
    assert!(nowait::attempt(|| get(KEYS / 2)).is_none());
    let mut cursor = fixture.engine.snapshot().cursor(CF, b"", b"").unwrap();
    cursor.next().unwrap();
    assert_eq!(cursor.seek(&key(4)).unwrap().map(|(_, value)| value), fifth);
}

#[test]
fn an_attempt_names_scattered_values_together_and_reads_them_from_lent_bytes() {
    for is_encrypted in [false, true] {
        let mut fixture = Fixture::new(is_encrypted, 256);
        fixture.put_shuffled(0..KEYS);
        fixture.engine.core.compact_span(CF, Span::new(b"", b"")).unwrap();
        assert!(fixture.blobs_per_sst_max() > 8);
        // After the truncation, only these copies have the values.
        let paths = fs::read_dir(tables_dir(fixture.dir.path(), CF)).unwrap();
        let copy = |path: PathBuf| (fs::metadata(&path).unwrap().ino(), Bytes::from(fs::read(&path).unwrap()));
        let copies = BTreeMap::from_iter(paths.map(|entry| copy(entry.unwrap().path())));
        fixture.truncate_blobs();
        for (first, forward) in [(1000, true), (3000, false)] {
            let (start, end, mut fetched, mut rounds) = (key(first), key(first + 40), Vec::new(), 0);
            let scan = || -> Result<Model> {
                let mut cursor = fixture.engine.snapshot().cursor(CF, &start, &end)?;
                std::iter::from_fn(|| (if forward { cursor.next() } else { cursor.prev() }).transpose()).collect()
            };
            let found = loop {
                let misses = match nowait::lend(&mut fetched, || nowait::try_read(scan)) {
                    Ok(found) => break found.unwrap(),
                    Err(misses) => misses,
                };
                rounds += 1;
                assert!(!misses.is_empty() && rounds < 200);
                for miss in misses {
                    let file = &copies[&miss.file.metadata().unwrap().ino()];
                    let bytes = file.slice(miss.range.start as usize..miss.range.end as usize);
                    fetched.push(miss.into_fetched(bytes));
                }
            };
            assert!(found.iter().eq(fixture.model.range(start..end)));
            assert!(rounds < fetched.len(), "{} ranges in {rounds} rounds", fetched.len());
        }
    }
}

#[test]
fn short_scans_get_scattered_values_gathered() {
    let fixture = Fixture::loaded();
    fixture.settle();
    assert!(fixture.blobs_per_sst_max() > 8);
    for first in (0..KEYS).step_by(4) {
        let mut cursor = fixture.engine.snapshot().cursor(CF, &key(first), &key(first + 40)).unwrap();
        cursor.walk(true, &mut |_, _| true).unwrap();
    }
    fixture.settle();
    assert!(fixture.blobs_per_sst_max() <= 4, "{}", fixture.blobs_per_sst_max());
    fixture.assert_reads();
}

#[test]
fn a_compaction_gathers_the_values_that_scans_found_scattered() {
    let fixture = Fixture::loaded();
    let compact = || fixture.engine.core.compact_span(CF, Span::new(b"", b"")).unwrap();
    compact();
    assert!(fixture.blobs_per_sst_max() > 8);
    for first in (0..KEYS).step_by(10) {
        let mut cursor = fixture.engine.snapshot().cursor(CF, &key(first), &key(first + 40)).unwrap();
        cursor.walk(true, &mut |_, _| true).unwrap();
    }
    // No tick has marked an SST.
    compact();
    let version = fixture.engine.core.readers.version();
    let middle = version[CF].extents().find(|extent| extent.span.contains(&key(KEYS / 2)));
    assert!(middle.unwrap().sst.blobs.listed.len() <= 4);
}

#[test]
fn an_sst_lists_a_bounded_number_of_blob_files() {
    let mut fixture = Fixture::new(false, 2048);
    // Each file is too large to be merged for being small, and an SST takes values of all of them.
    let value = Bytes::from(vec![0; VALUE_BYTES]);
    for file in 0..BLOBS_MAX as u32 + 10 {
        let pairs: Model = (0..130).map(|row| (key(row * 300 + file), value.clone())).collect();
        fixture.engine.ingest(CF, &mut pairs.clone().into_iter()).unwrap();
        fixture.engine.core.catch_up().unwrap();
        fixture.model.extend(pairs);
    }
    fixture.engine.core.compact_span(CF, Span::new(b"", b"")).unwrap();
    assert_eq!(fixture.blobs_per_sst_max(), BLOBS_MAX);
    assert!(read_all(&*fixture.engine.snapshot()).unwrap() == fixture.model);
}

#[test]
fn a_manual_compaction_retires_the_old_key() {
    let mut fixture = Fixture::new(true, 256);
    fixture.put_shuffled(0..600);
    let (keyring, value) = (fixture.disk.keyring(), &fixture.model[&key(0)]);
    let has_value = |path: &PathBuf| fs::read(path).unwrap().windows(16).any(|window| window == &value[..16]);
    assert!(!fixture.files().iter().any(has_value));
    let old = keyring.current().id();
    keyring.rotate(WallTime(0)).unwrap();
    assert!(fixture.engine.core.files.key_usage().bytes(old) > Some(fixture.live_bytes()));
    fixture.engine.compact_range(CF, b"", b"").unwrap();
    assert!(fixture.engine.core.files.key_usage().is_only(keyring.current().id()));
    fixture.reopen().assert_reads();
}

/// `ferrite ctl data compact` takes one step for each region, and no step covers the blob file of a flush.
#[test]
fn a_manual_compaction_in_steps_replaces_every_blob_file() {
    let fixture = Fixture::loaded();
    let old = fixture.engine.blob_paths(CF);
    for first in (0..KEYS).step_by(500) {
        fixture.engine.compact_range(CF, &key(first), &key(first + 500)).unwrap();
    }
    assert!(old.iter().all(|path| !path.exists()));
    assert!(fixture.disk_percent() <= 120, "{}", fixture.disk_percent());
    fixture.assert_reads();
}

#[test]
fn a_manual_compaction_erases_a_deleted_range_from_shared_files() {
    let mut fixture = Fixture::loaded();
    let value = fixture.model[&key(110)].clone();
    fixture.delete_range(&key(100), &key(150));
    let has_value = |path: &PathBuf| fs::read(path).unwrap().windows(16).any(|window| window == &value[..16]);
    fixture.settle();
    assert!(fixture.files().iter().any(has_value), "too little garbage to be reclaimed");
    fixture.engine.compact_range(CF, &key(100), &key(150)).unwrap();
    fixture.settle();
    assert!(!fixture.files().iter().any(has_value));
    fixture.assert_reads();
}

#[test]
fn the_scrub_reports_the_key_range_of_a_corrupt_blob_and_deleting_it_repairs_the_file() {
    let mut fixture = Fixture::loaded();
    let path = fixture.engine.blob_paths(CF).remove(0);
    flip_middle_bit(&path);
    fixture.engine.scrub(u64::MAX).unwrap();
    fixture.settle();
    let corruptions = fixture.engine.corruptions();
    assert!(!corruptions.is_empty() && corruptions.iter().all(|corruption| corruption.file == path));
    let is_reported = |key: &Bytes| corruptions.iter().any(|found| (&found.start..&found.end).contains(&key));
    let failed: Vec<_> = (0..KEYS)
        .map(key)
        .filter(|key| fixture.engine.get(CF, key).is_err())
        .collect();
    assert!((1..=8).contains(&failed.len()) && failed.iter().all(is_reported));
    for corruption in &corruptions {
        fixture.delete_range(&corruption.start, &corruption.end);
    }
    fixture.settle();
    assert!(fixture.engine.corruptions().is_empty() && !path.exists());
    assert!(fixture.model.len() > KEYS as usize * 3 / 4);
    fixture.assert_reads();
}

#[test]
fn a_start_keeps_the_blob_files_of_an_unreadable_sst_and_deletes_unlisted_ones() {
    let mut fixture = Fixture::empty();
    fixture.put_shuffled(0..100);
    let (sst, blob) = (
        fixture.engine.sst_paths(CF).remove(0),
        fixture.engine.blob_paths(CF).remove(0),
    );
    let (original, partial) = (fs::read(&sst).unwrap(), blob.with_file_name("999.blob"));
    fs::write(&sst, "truncated").unwrap();
    fs::write(&partial, "left by a crash").unwrap();
    let fixture = fixture.reopen();
    fixture.settle();
    assert_eq!(fixture.engine.corruptions()[0].file, sst);
    fs::write(&sst, original).unwrap();
    let fixture = fixture.reopen();
    assert!(!partial.exists());
    fixture.assert_reads();

    fs::write(&blob, "truncated").unwrap();
    assert_eq!(fixture.reopen().engine.corruptions()[0].file, blob);
}

#[test]
fn a_full_disk_leaves_no_partial_blob_file() {
    let fixture = Fixture::empty();
    let mut pairs = (0..100).map(|number| {
        if number == 50 {
            fixture.disk.inject_free_bytes(Some(0));
        }
        (key(number), Bytes::from(vec![1; VALUE_BYTES]))
    });
    assert!(matches!(fixture.engine.ingest(CF, &mut pairs), Err(Error::DiskFull { .. })));
    assert!(fixture.files().is_empty());
}

#[test]
fn a_failed_manual_compaction_leaves_space_for_those_that_free_some() {
    let fixture = Fixture::loaded();
    fixture.settle();
    let (core, table_bytes) = (&fixture.engine.core, fixture.config.memtable_size.0 / 2);
    fixture.disk.inject_free_bytes(Some(SPARE_BYTES + 5 * table_bytes));
    assert!(matches!(
        fixture.engine.compact_range(CF, b"", b""),
        Err(Error::DiskFull { .. })
    ));
    core.check_room(table_bytes).unwrap();
    fixture.assert_reads();
}

fn snapshot_survives_a_compaction() -> bool {
    let mut fixture = Fixture::empty();
    fixture.put_shuffled(0..100);
    let snapshot = fixture.engine.snapshot();
    fixture.engine.compact_range(CF, b"", b"").unwrap();
    read_all(&*snapshot).is_ok_and(|found| found == fixture.model)
}

fn flush_survives_a_power_cut() -> bool {
    let (mut fixture, copy) = (Fixture::empty(), tempfile::tempdir().unwrap());
    fixture.put_shuffled(0..100);
    fixture.engine.copy_as_cut(copy.path(), |_| 0).unwrap();
    let engine = LsmEngine::open_inline(copy.path(), &fixture.config).unwrap();
    read_all(&*engine.snapshot()).is_ok_and(|found| found == fixture.model)
}

#[test]
fn blob_files_outlast_snapshots_and_power_cuts() {
    assert!(snapshot_survives_a_compaction() && flush_survives_a_power_cut());
}

#[test]
#[cfg(debug_assertions)]
fn these_tests_detect_the_injected_bugs() {
    use crate::injected_bugs::Bug;
    base::injected_bugs::inject(Some(Bug::BlobFreedUnderSnapshot.name()));
    assert!(!snapshot_survives_a_compaction());
    base::injected_bugs::inject(Some(Bug::SstDurableBeforeBlob.name()));
    assert!(!flush_survives_a_power_cut());
}
