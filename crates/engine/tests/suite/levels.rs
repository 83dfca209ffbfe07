//! The on-disk engine with several levels: results under compaction, and the disk space of deleted data.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base::{ByteSize, MonoTime};
use bytes::Bytes;
use engine::{Batch, BottomCompression, Cf, Engine, EngineConfig, LsmEngine, Snapshot, nowait};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::common;

const CF: Cf = Cf::RawDefault;
const MIB: u64 = 1 << 20;

type Model = BTreeMap<Bytes, Bytes>;

fn config(memtable_kib: u64) -> EngineConfig {
    testkit::reserve_core();
    EngineConfig {
        memtable_size: ByteSize::kib(memtable_kib),
        // Small enough that later SSTs get partitioned indexes.
        cache_size: ByteSize::kib(128),
        ..EngineConfig::default()
    }
}

fn with_blobs(memtable_kib: u64) -> EngineConfig {
    EngineConfig {
        blob_threshold: ByteSize(100),
        ..config(memtable_kib)
    }
}

fn key(number: u32) -> Bytes {
    format!("key{number:07}").into()
}

/// Does not compress.
fn value(rng: &mut SmallRng, bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    rng.fill_bytes(&mut value);
    value.into()
}

/// Writes `count` keys with values of 1,000 bytes, in scattered order.
fn fill(engine: &LsmEngine, count: u32) {
    let rng = &mut SmallRng::seed_from_u64(1);
    for number in 0..count {
        let mut batch = Batch::new();
        batch.put(CF, key(number * 7919 % count), value(rng, 1000));
        engine.write(batch).unwrap();
    }
}

fn delete(engine: &LsmEngine, numbers: impl Iterator<Item = u32>) {
    for number in numbers {
        let mut batch = Batch::new();
        batch.delete(CF, key(number));
        engine.write(batch).unwrap();
    }
}

fn directory_bytes(dir: &Path) -> u64 {
    // A file can be deleted while it is listed.
    let files = std::fs::read_dir(dir).unwrap().filter_map(|file| {
        let file = file.ok()?;
        Some((file.path(), file.metadata().ok()?))
    });
    let size = |(path, metadata): (std::path::PathBuf, std::fs::Metadata)| {
        if metadata.is_dir() {
            directory_bytes(&path)
        } else {
            metadata.len()
        }
    };
    files.map(size).sum()
}

#[allow(clippy::disallowed_methods, reason = "polls the file system")]
fn wait_until_smaller(dir: &Path, bytes: u64) {
    let deadline = MonoTime::now() + Duration::from_secs(120);
    while directory_bytes(dir) >= bytes {
        assert!(
            MonoTime::now() < deadline,
            "{} bytes, expected under {bytes}",
            directory_bytes(dir)
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn truncate_ssts(dir: &Path) {
    for sst in std::fs::read_dir(dir.join(CF.name()).join("tables")).unwrap() {
        std::fs::File::create(sst.unwrap().path()).unwrap();
    }
}

fn count(snapshot: &dyn Snapshot) -> usize {
    common::contents(snapshot, CF).len()
}

#[test]
fn range_deletion_frees_its_space_and_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), &config(256)).unwrap();
    fill(&engine, 10_000);
    engine.delete_range(CF, &key(100), &key(9_900)).unwrap();
    assert_eq!(count(&*engine.snapshot()), 200);
    wait_until_smaller(dir.path(), MIB);
    drop(engine);
    let engine = LsmEngine::open(dir.path(), &config(256)).unwrap();
    assert_eq!(count(&*engine.snapshot()), 200);
}

#[test]
fn point_deletes_free_their_space_without_further_writes() {
    // The tombstones fill several memtables in the first case, and stay in one in the second.
    for memtable_kib in [128, 2048] {
        let dir = tempfile::tempdir().unwrap();
        let engine = LsmEngine::open(dir.path(), &config(memtable_kib)).unwrap();
        fill(&engine, 10_000);
        delete(
            &engine,
            (0..10_000)
                .map(|number| number * 4391 % 10_000)
                .filter(|number| number % 100 != 0),
        );
        wait_until_smaller(dir.path(), MIB);
        assert_eq!(count(&*engine.snapshot()), 100);
    }
}

#[test]
fn a_few_deleted_large_values_free_their_space_among_many_small_ones() {
    for is_compacted in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let engine = LsmEngine::open_inline(dir.path(), &config(4 << 10)).unwrap();
        let (mut batch, rng) = (Batch::new(), &mut SmallRng::seed_from_u64(1));
        (0..20_000).for_each(|number| batch.put(CF, key(number), value(rng, 16)));
        engine.write(batch).unwrap();
        engine.compact_range(CF, b"", b"").unwrap();
        let (large, mut batch) = ((0..20_000).step_by(2_500), Batch::new());
        large
            .clone()
            .for_each(|number| batch.put(CF, key(number), value(rng, 400_000)));
        engine.write(batch).unwrap();
        // Otherwise the values are only in the WAL.
        if is_compacted {
            engine.compact_range(CF, b"", b"").unwrap();
        }
        assert!(directory_bytes(dir.path()) > 3 * MIB);
        delete(&engine, large);
        (0..5).for_each(|_| engine.tick().unwrap());
        assert!(directory_bytes(dir.path()) < MIB, "{}", directory_bytes(dir.path()));
        assert_eq!(count(&*engine.snapshot()), 20_000 - 8);
    }
}

#[test]
fn snapshot_keeps_deleted_files_and_they_count_as_used() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), &config(256)).unwrap();
    fill(&engine, 4_000);
    // Otherwise the snapshot may keep some pairs in memtables.
    engine.compact_range(CF, b"", b"").unwrap();
    let snapshot = engine.snapshot();
    engine.delete_range(CF, b"", b"").unwrap();
    engine.compact_range(CF, b"", b"").unwrap();
    assert!(engine.disk_bytes() > 3 * MIB, "{}", engine.disk_bytes());
    assert_eq!(count(&*snapshot), 4_000);
    drop(snapshot);
    wait_until_smaller(dir.path(), MIB / 10);
    // A background thread may have deleted a file, but not subtracted its size yet.
    let is_subtracted = || Ok((engine.disk_bytes() < MIB / 10).then_some(()));
    testkit::wait_until("the files no longer count", Duration::from_secs(30), is_subtracted).unwrap();
}

#[test]
fn scans_over_tombstones_get_them_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), &config(64 << 10)).unwrap();
    fill(&engine, 1_001);
    engine.compact_range(CF, b"", b"").unwrap();
    // Too few to trigger a flush by themselves.
    delete(&engine, 0..1_000);
    for _ in 0..501 {
        let mut cursor = engine.snapshot().cursor(CF, b"", b"").unwrap();
        // Other cursors would skip a dead range.
        cursor.bypass_cache();
        assert_eq!(cursor.next().unwrap().unwrap().0, key(1_000));
    }
    wait_until_smaller(dir.path(), MIB / 10);
}

#[test]
fn overwritten_values_take_a_small_share_of_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &config(128)).unwrap();
    (0..3).for_each(|_| fill(&engine, 8_000));
    let (bytes, live) = (directory_bytes(dir.path()), 8_000 * 1_010);
    assert!(bytes < live * 5 / 4, "{bytes} bytes on disk for {live}");
}

#[test]
fn start_deletes_partial_files() {
    let dir = tempfile::tempdir().unwrap();
    fill(&LsmEngine::open(dir.path(), &config(64)).unwrap(), 500);
    let partial = dir.path().join(CF.name()).join("tables/999999");
    std::fs::write(&partial, "left by a crash").unwrap();
    let engine = LsmEngine::open(dir.path(), &config(64)).unwrap();
    assert!(!partial.exists());
    assert_eq!(count(&*engine.snapshot()), 500);
}

#[test]
fn a_write_burst_loses_nothing_and_is_compacted_when_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), &config(64)).unwrap();
    let (mut model, rng) = (Model::new(), &mut SmallRng::seed_from_u64(1));
    for step in 1..=20_000 {
        let (first, mut batch) = (rng.random_range(0..KEYS / 2), Batch::new());
        let value = value(rng, 1000);
        batch.put(CF, key(first), value.clone());
        model.insert(key(first), value);
        if step % 20 == 0 {
            batch.delete(CF, key(first / 2));
            model.remove(&key(first / 2));
        }
        engine.write(batch).unwrap();
        if step % 1_500 == 0 {
            let (start, end) = (key(first), key(first + 50));
            engine.delete_range(CF, &start, &end).unwrap();
            model.retain(|key, _| !(&start..&end).contains(&key));
        }
    }
    assert_same(&*engine.snapshot(), &model, rng, "during the burst");
    wait_until_smaller(dir.path(), model.len() as u64 * 1_010 * 3 / 2);
    assert_same(&*engine.snapshot(), &model, rng, "after the burst");
}

#[test]
fn an_attempt_reads_only_cached_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap();
    fill(&engine, 1_000);
    engine.compact_range(CF, b"", b"").unwrap();
    let read = |number| engine.snapshot().cursor(CF, &key(number), b"")?.next();
    let cached = read(0).unwrap();
    // Truncation is the only certain way to empty the page cache.
    truncate_ssts(dir.path());
    assert_eq!(nowait::attempt(|| read(0).unwrap()), Some(cached));
    assert!(nowait::attempt(|| read(500)).is_none());
    assert!(nowait::attempt(|| engine.get(CF, &key(500))).is_none());
    assert!(matches!(read(500), Err(engine::Error::Corrupt { .. })));
}

#[test]
fn a_cursor_can_bypass_the_block_cache() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap();
    fill(&engine, 1_000);
    engine.compact_range(CF, b"", b"").unwrap();
    let mut cursor = engine.snapshot().cursor(CF, b"", b"").unwrap();
    cursor.bypass_cache();
    assert_eq!(std::iter::from_fn(|| cursor.next().unwrap()).count(), 1_000);
    truncate_ssts(dir.path());
    assert!(matches!(engine.get(CF, &key(500)), Err(engine::Error::Corrupt { .. })));
}

#[test]
fn disjoint_ingestions_are_not_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &config(256)).unwrap();
    let rng = &mut SmallRng::seed_from_u64(1);
    // Each one is a full SST and a short one.
    for first in (0..1_500).step_by(150) {
        let mut pairs = (first..first + 150).map(|number| (key(number), value(rng, 1000)));
        engine.ingest(CF, &mut pairs).unwrap();
    }
    // A write runs the pending compactions.
    fill(&engine, 1);
    assert!((0..20).all(|id| dir.path().join(format!("{}/tables/{id}", CF.name())).exists()));
}

#[test]
fn a_start_opens_many_ssts_through_a_manifest_with_a_base() {
    let [dir, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (engine, rng) = (
        LsmEngine::open_inline(dir.path(), &config(1)).unwrap(),
        &mut SmallRng::seed_from_u64(1),
    );
    // Each value fills an SST.
    let mut model: Model = (0..300).map(|number| (key(number), value(rng, 5_000))).collect();
    engine.ingest(CF, &mut model.clone().into_iter()).unwrap();
    engine.delete_range(CF, &key(101), &key(111)).unwrap();
    model.retain(|other, _| !(key(101)..key(111)).contains(other));
    engine.copy_as_cut(copy.path(), |_| 0).unwrap();
    let (base, moved) = (copy.path().join("MANIFEST.base-1"), copy.path().join("moved"));
    std::fs::rename(&base, &moved).unwrap();
    let error = LsmEngine::open(copy.path(), &config(1)).unwrap_err();
    assert!(error.to_string().contains("MANIFEST.base-1: is missing"), "{error}");
    std::fs::rename(&moved, &base).unwrap();
    let engine = LsmEngine::open(copy.path(), &config(1)).unwrap();
    assert!(engine.sst_paths(CF).len() > 256);
    assert_same(&*engine.snapshot(), &model, rng, "after the start");
}

#[test]
fn deleting_the_range_between_two_boundaries_rewrites_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &config(256)).unwrap();
    // Each range fills less than half of an SST.
    engine.set_boundaries((0..2_000).step_by(50).map(key).collect());
    fill(&engine, 2_000);
    engine.compact_range(CF, b"", b"").unwrap();
    let before = engine.sst_paths(CF);
    engine.delete_range(CF, &key(400), &key(550)).unwrap();
    engine.tick().unwrap();
    let after = engine.sst_paths(CF);
    assert!(after.len() < before.len() && after.iter().all(|path| before.contains(path)));
    assert_eq!(count(&*engine.snapshot()), 2_000 - 150);
}

#[test]
fn a_manual_compaction_applies_the_bottom_compression() {
    let (dir, rng) = (tempfile::tempdir().unwrap(), &mut SmallRng::seed_from_u64(1));
    let mut text = || -> Bytes { (0..200).map(|_| rng.random_range(b'a'..=b'p')).collect() };
    let model: Model = (0..3_000).map(|number| (key(number), text())).collect();
    (LsmEngine::open_inline(dir.path(), &config(256))
        .unwrap()
        .ingest(CF, &mut model.clone().into_iter()))
    .unwrap();
    let mut rewrite = |config: EngineConfig| {
        let engine = LsmEngine::open_inline(dir.path(), &config).unwrap();
        assert_same(&*engine.snapshot(), &model, rng, "before the compaction");
        engine.compact_range(CF, b"", b"").unwrap();
        directory_bytes(dir.path())
    };
    let [zstd, lz4] = [BottomCompression::Zstd, BottomCompression::Inherit].map(|bottom_compression| {
        rewrite(EngineConfig {
            bottom_compression,
            ..config(256)
        })
    });
    assert!(zstd < lz4 * 2 / 3, "{zstd}, {lz4}");
}

/// Each writer has its own keys, which are interleaved with those of the others. All of them also overwrite one shared key.
#[test]
fn concurrent_writers_and_compactions_lose_nothing() {
    const WRITERS: u32 = 8;
    let dir = tempfile::tempdir().unwrap();
    let engine = common::open_parallel(dir.path(), &with_blobs(64));
    let write = |writer: u32| {
        let (mut model, rng) = (Model::new(), &mut SmallRng::seed_from_u64(writer.into()));
        for step in 1..=300 {
            let mut batch = Batch::new();
            for _ in 0..10 {
                let (key, value) = (key(rng.random_range(0..KEYS / WRITERS) * WRITERS + writer), value(rng, 300));
                if rng.random_ratio(1, 5) {
                    model.remove(&key);
                    batch.delete(CF, key);
                } else {
                    model.insert(key.clone(), value.clone());
                    batch.put(CF, key, value);
                }
            }
            let shared = value(rng, 8);
            Cf::TXN.into_iter().for_each(|cf| batch.put(cf, "shared", shared.clone()));
            engine.write(batch).unwrap();
            let (snapshot, own) = (engine.snapshot(), key(rng.random_range(0..KEYS / WRITERS) * WRITERS + writer));
            assert_eq!(snapshot.get(CF, &own).unwrap().as_ref(), model.get(&own));
            let shared = Cf::TXN.map(|cf| snapshot.get(cf, b"shared").unwrap());
            assert!(shared.iter().all(|value| *value == shared[0]));
            if step % 100 == writer {
                engine.compact_range(CF, &own, &key(KEYS / 2)).unwrap();
            }
        }
        model
    };
    let model: Model = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });
    let (shared, rng) = (engine.get(Cf::Lock, b"shared").unwrap(), &mut SmallRng::seed_from_u64(1));
    assert_same(&*engine.snapshot(), &model, rng, "after the writes");
    drop(engine);
    let engine = common::open_parallel(dir.path(), &with_blobs(64));
    assert_same(&*engine.snapshot(), &model, rng, "after a restart");
    assert_eq!(engine.get(Cf::Lock, b"shared").unwrap(), shared);
}

const KEYS: u32 = 12_000;

fn assert_same(snapshot: &dyn Snapshot, model: &Model, rng: &mut SmallRng, what: &str) {
    let mut cursor = snapshot.cursor(CF, b"", b"").unwrap();
    assert!(std::iter::from_fn(|| cursor.next().unwrap()).eq(model.clone()), "{what}");
    for _ in 0..30 {
        let first = rng.random_range(0..KEYS);
        let (start, end) = (key(first), key(first + rng.random_range(1..400)));
        assert_eq!(snapshot.get(CF, &start).unwrap().as_ref(), model.get(&start), "{what}");
        let cursor = || snapshot.cursor(CF, &start, &end).unwrap();
        let (mut forward, mut backward) = (cursor(), cursor());
        let expected = model
            .range(start.clone()..end.clone())
            .map(|(key, value)| (key.clone(), value.clone()));
        assert!(std::iter::from_fn(|| forward.next().unwrap()).eq(expected.clone()), "{what}");
        // A walk that is interrupted continues after the last pair that it has lent.
        let (mut walker, mut walked) = (cursor(), Vec::new());
        for _ in 0..=expected.clone().count() / 7 {
            let mut visit = |key: &[u8], value: &[u8]| {
                walked.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                walked.len() % 7 != 0
            };
            walker.walk(true, &mut visit).unwrap();
        }
        assert!(walked.into_iter().eq(expected.clone()), "{what}");
        assert!(std::iter::from_fn(|| backward.prev().unwrap()).eq(expected.rev()), "{what}");
    }
}

/// With `threads`, range deletions and ingestions race with parallel compactions. Without them, blob files begin halfway.
fn random_operations(seed: u64, threads: bool) {
    let dir = tempfile::tempdir().unwrap();
    let open = |step| {
        if threads {
            common::open_parallel(dir.path(), &with_blobs(32))
        } else {
            LsmEngine::open_inline(dir.path(), &if step < 600 { config(32) } else { with_blobs(32) }).unwrap()
        }
    };
    let (mut engine, mut model, rng) = (open(0), Model::new(), &mut SmallRng::seed_from_u64(seed));
    let (mut earlier, mut had_dictionary) = (None, false);
    for step in 0..1_200 {
        if step == 600 {
            earlier = None;
            drop(engine);
            engine = open(step);
        }
        let first = rng.random_range(0..KEYS);
        let numbers = first..first + (1 << rng.random_range(0..11));
        let (start, end) = (key(numbers.start), key(numbers.end));
        match rng.random_range(0..100) {
            0..5 => {
                engine.delete_range(CF, &start, &end).unwrap();
                model.retain(|key, _| !(&start..&end).contains(&key));
            }
            5..13 => {
                let mut next = || {
                    if step % 3 == 0 {
                        common::text(rng.random())
                    } else {
                        value(rng, 200)
                    }
                };
                let pairs: Vec<_> = numbers.map(|number| (key(number), next())).collect();
                engine.ingest(CF, &mut pairs.iter().cloned()).unwrap();
                had_dictionary = had_dictionary || common::has_dictionary(&engine, CF);
                model.extend(pairs);
            }
            13..15 => engine.compact_range(CF, &start, &end).unwrap(),
            15 => {
                earlier = None;
                drop(engine);
                engine = open(step);
            }
            kind => {
                let mut batch = Batch::new();
                for _ in 0..30 {
                    let key = key(rng.random_range(if kind % 2 == 0 { numbers.clone() } else { 0..KEYS }));
                    if kind < 30 {
                        model.remove(&key);
                        batch.delete(CF, key);
                    } else {
                        let value = value(rng, 200);
                        model.insert(key.clone(), value.clone());
                        batch.put(CF, key, value);
                    }
                }
                engine.write(batch).unwrap();
            }
        }
        if step % 40 == 39 {
            let (what, snapshot) = (format!("seed {seed}, step {step}"), engine.snapshot());
            assert_same(&*snapshot, &model, rng, &what);
            if let Some((snapshot, model)) = earlier.replace((snapshot, model.clone())) {
                assert_same(&*snapshot, &model, rng, &format!("{what}, earlier snapshot"));
            }
        }
    }
    assert!(had_dictionary);
    assert!(model.len() > 4_000, "{} keys are too few for three levels", model.len());
}

/// `FERRITE_LEVEL_SEEDS` sets the number of seeds.
#[test]
fn random_operations_match_a_model() {
    let seeds = std::env::var("FERRITE_LEVEL_SEEDS").map_or(2, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        random_operations(seed, seed % 4 != 0);
    }
}
