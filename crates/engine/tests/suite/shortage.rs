//! The engine on a full disk and without free file descriptors: it serves reads, loses nothing, and resumes.

use std::path::Path;
use std::time::Duration;

use base::{ByteSize, MonoTime};
use bytes::Bytes;
use engine::disk::Disk;
use engine::{Batch, Cf, Engine, EngineConfig, Error, LsmEngine};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

const CF: Cf = Cf::RawDefault;
const MEMTABLE_BYTES: u64 = 64 << 10;
const VALUE_BYTES: usize = 2_000;

fn config() -> EngineConfig {
    EngineConfig {
        memtable_size: ByteSize(MEMTABLE_BYTES),
        blob_threshold: ByteSize::kib(1),
        ..EngineConfig::default()
    }
}

/// The keys are scattered, so that compactions merge. The values do not compress.
fn pair(number: u32) -> (Bytes, Bytes) {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(number.into()).fill_bytes(&mut value);
    (number.reverse_bits().to_be_bytes().to_vec().into(), value.into())
}

/// Writes pair number `count`, and counts it if that succeeds.
fn put(engine: &LsmEngine, count: &mut u32) -> engine::Result<()> {
    let ((key, value), mut batch) = (pair(*count), Batch::new());
    batch.put(CF, key, value);
    engine.write(batch).map(|()| *count += 1)
}

/// Returns the number of pairs, after checking that they are the first ones.
fn stored(engine: &LsmEngine) -> u32 {
    let mut cursor = engine.snapshot().cursor(CF, b"", b"").unwrap();
    let found: Vec<_> = std::iter::from_fn(|| cursor.next().unwrap()).collect();
    let mut expected: Vec<_> = (0..found.len() as u32).map(pair).collect();
    expected.sort();
    assert!(found == expected, "the pairs are not a prefix of the writes");
    found.len() as u32
}

#[allow(clippy::disallowed_methods, reason = "polls background threads")]
fn retry(mut call: impl FnMut() -> engine::Result<()>) {
    let deadline = MonoTime::now() + Duration::from_secs(120);
    while let Err(error) = call() {
        assert!(error.is_transient() && MonoTime::now() < deadline, "{error:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn open(disk: &Disk, dir: &Path, has_threads: bool) -> LsmEngine {
    if has_threads {
        LsmEngine::open_on(disk, dir, &config()).unwrap()
    } else {
        LsmEngine::open_inline_on(disk, dir, &config()).unwrap()
    }
}

fn survives(inject: fn(&Disk, bool), is_expected: fn(&Error) -> bool) {
    for has_threads in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(dir.path());
        let (engine, mut count) = (open(&disk, dir.path(), has_threads), 0);
        (0..200).for_each(|_| put(&engine, &mut count).unwrap());
        inject(&disk, true);
        let error = (0..8 * MEMTABLE_BYTES / VALUE_BYTES as u64).find_map(|_| put(&engine, &mut count).err());
        assert!(error.as_ref().is_some_and(is_expected), "{error:?}");
        let mut pairs = (0..100u8).map(|number| (vec![number].into(), pair(0).1));
        assert!(is_expected(&engine.ingest(Cf::Default, &mut pairs).unwrap_err()));
        assert!(is_expected(&engine.compact_range(CF, b"", b"").unwrap_err()));
        assert_eq!(stored(&engine), count);
        inject(&disk, false);
        (0..200).for_each(|_| retry(|| put(&engine, &mut count)));
        retry(|| engine.compact_range(CF, b"", b""));
        engine.sync().unwrap();
        drop(engine);
        assert_eq!(stored(&open(&disk, dir.path(), has_threads)), count);
    }
}

#[test]
fn a_full_disk_pauses_writes() {
    survives(
        |disk, is_full| disk.inject_free_bytes(is_full.then_some(0)),
        |error| matches!(error, Error::DiskFull { .. }),
    );
}

#[test]
fn a_lack_of_descriptors_pauses_writes() {
    survives(Disk::inject_descriptor_shortage, |error| {
        matches!(error, Error::OutOfDescriptors { .. })
    });
}

#[test]
fn the_engine_opens_on_a_full_disk() {
    for pairs_in_wal in [0, 10] {
        let dir = tempfile::tempdir().unwrap();
        let (disk, mut count) = (Disk::new(dir.path()), 0);
        let engine = open(&disk, dir.path(), true);
        (0..100).for_each(|_| put(&engine, &mut count).unwrap());
        engine.compact_range(CF, b"", b"").unwrap();
        (0..pairs_in_wal).for_each(|_| put(&engine, &mut count).unwrap());
        drop(engine);
        disk.inject_free_bytes(Some(0));
        drop(open(&disk, dir.path(), true));
        let engine = open(&disk, dir.path(), true);
        assert_eq!(stored(&engine), count);
        put(&engine, &mut count).unwrap();
        assert!(matches!(engine.sync(), Err(Error::DiskFull { .. })));
        disk.inject_free_bytes(None);
        engine.sync().unwrap();
        drop(engine);
        assert_eq!(stored(&open(&disk, dir.path(), true)), count);
    }
}

/// Another program takes the space after the ingestion has written its SST, but before the manifest lists it.
#[test]
fn a_failed_manifest_write_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(dir.path());
    let engine = open(&disk, dir.path(), false);
    let large = (
        Bytes::from("key"),
        (0..20).flat_map(|number| pair(number).1).collect::<Bytes>(),
    );
    let fill = std::iter::from_fn(|| {
        disk.inject_free_bytes(Some(0));
        None
    });
    let outcome = engine.ingest(CF, &mut [large.clone()].into_iter().chain(fill));
    assert!(matches!(outcome, Err(Error::DiskFull { .. })), "{outcome:?}");
    assert_eq!(std::fs::read_dir(dir.path().join("raw-default/tables")).unwrap().count(), 0);
    disk.inject_free_bytes(None);
    engine.ingest(CF, &mut [large.clone()].into_iter()).unwrap();
    assert_eq!(engine.get(CF, &large.0).unwrap(), Some(large.1));
}

#[test]
fn power_cuts_on_a_full_disk_keep_every_synced_write() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let (disk, mut dir) = (Disk::new(&std::env::temp_dir()), tempfile::tempdir().unwrap());
    let (mut engine, mut count, mut synced, mut failures) = (open(&disk, dir.path(), false), 0, 0, 0);
    for _ in 0..1_500 {
        let outcome = match rng.random_range(0..100) {
            0..4 => {
                disk.inject_free_bytes(rng.random_bool(0.6).then(|| rng.random_range(0..20_000)));
                Ok(())
            }
            4 => {
                let next = tempfile::tempdir().unwrap();
                engine
                    .copy_as_cut(next.path(), |unsynced| rng.random_range(0..=unsynced))
                    .unwrap();
                (engine, dir) = (open(&disk, next.path(), false), next);
                let survivors = stored(&engine);
                assert!((synced..=count).contains(&survivors), "{survivors} of {synced} to {count}");
                (count, synced) = (survivors, survivors);
                Ok(())
            }
            5..8 => engine.tick(),
            8..18 => engine.sync().map(|()| synced = count),
            _ => put(&engine, &mut count),
        };
        failures += u32::from(outcome.is_err());
        assert!(outcome.as_ref().err().is_none_or(Error::is_transient), "{outcome:?}");
    }
    assert!(
        failures > 20 && count > 200,
        "{failures} failures and {count} writes in {dir:?}"
    );
    assert_eq!(stored(&engine), count);
}

/// The deletes are too few and too scattered to be worth a compaction otherwise.
#[test]
fn a_store_that_is_short_of_space_frees_every_deleted_value() {
    for has_blobs in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(dir.path());
        let config = EngineConfig {
            blob_threshold: ByteSize::kib(has_blobs.into()),
            ..config()
        };
        let (engine, mut count) = (LsmEngine::open_inline_on(&disk, dir.path(), &config).unwrap(), 0);
        (0..400).for_each(|_| put(&engine, &mut count).unwrap());
        engine.compact_range(CF, b"", b"").unwrap();
        assert_eq!(engine.blob_paths(CF).is_empty(), !has_blobs);
        let mut batch = Batch::new();
        (392..400).for_each(|number| batch.delete(CF, pair(number).0));
        engine.write(batch).unwrap();
        let left_on_disk = [false, true].map(|is_short| {
            disk.set_short_of_space(is_short);
            (0..5).for_each(|_| engine.tick().unwrap());
            let paths = [engine.sst_paths(CF), engine.blob_paths(CF)].concat();
            let files = Vec::from_iter(paths.iter().flat_map(|path| std::fs::read(path).unwrap()));
            let is_on_disk = |value: &Bytes| files.windows(16).any(|bytes| bytes == &value[..16]);
            (392..400).map(|number| pair(number).1).filter(is_on_disk).count()
        });
        assert!(
            matches!(left_on_disk, [4..=8, 0]),
            "{left_on_disk:?}, blob files: {has_blobs}"
        );
        assert_eq!(stored(&engine), 392);
    }
}

/// Each flush adds a run to a column family without tombstones, as a store's applied indexes do.
#[test]
fn flushes_of_deletes_do_not_fill_level_0_of_a_store_at_its_capacity() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(dir.path());
    let engine = open(&disk, dir.path(), false);
    disk.set_capacity_left(0);
    disk.set_short_of_space(true);
    for number in 0..30 {
        let mut batch = Batch::new();
        batch.delete(CF, pair(number).0);
        batch.put(Cf::Local, "applied", number.to_string());
        engine.write(batch).and_then(|()| engine.tick()).unwrap();
    }
    let runs = engine.pressure().level0_runs.current;
    assert!((10..=20).contains(&runs), "{runs} runs");
}
