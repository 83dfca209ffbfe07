//! Cursors over the versions of one key, which skip memtables and SSTs by their prefix filters.

use std::collections::{BTreeMap, BTreeSet};

use base::{ByteSize, Ts, codec};
use bytes::Bytes;
use engine::{Batch, Cf, Engine, EngineConfig, LsmEngine, Result, keys};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const KEYS: u64 = 8000;

fn version(number: u64, ts: u64) -> Bytes {
    let mut key = codec::encode_bytes(format!("{number:05}{}", "x".repeat(number as usize % 20)).as_bytes());
    codec::encode_ts_desc(Ts(ts), &mut key);
    keys::data_key(&key)
}

fn scan(engine: &LsmEngine, start: &[u8], end: &[u8], forward: bool) -> Result<BTreeSet<Bytes>> {
    let mut found = BTreeSet::new();
    let mut cursor = engine.snapshot().cursor(Cf::Write, start, end)?;
    cursor.walk(forward, &mut |key, _| found.insert(Bytes::copy_from_slice(key)))?;
    Ok(found)
}

#[test]
fn every_version_is_found_across_partitions_files_and_levels() {
    let dir = tempfile::tempdir().unwrap();
    let config = EngineConfig {
        memtable_size: ByteSize::kib(256),
        // Small enough for partitioned filters.
        cache_size: ByteSize::kib(32),
        ..EngineConfig::default()
    };
    let open = || LsmEngine::open_inline(dir.path(), &config).unwrap();
    let (mut engine, mut model, rng) = (open(), BTreeSet::new(), &mut SmallRng::seed_from_u64(1));
    for ts in 1..=30_000 {
        // The versions of the middle key fill several partitions and files.
        let mut batch = Batch::new();
        for key in [version(rng.random_range(0..KEYS), ts), version(KEYS / 2, ts)] {
            batch.put(Cf::Write, key.clone(), "value");
            model.insert(key);
        }
        if let Some(key) = model.range(version(rng.random_range(0..4 * KEYS), ts)..).next().cloned() {
            model.remove(&key);
            batch.delete(Cf::Write, key);
        }
        engine.write(batch).unwrap();
        if ts == 25_000 {
            drop(engine);
            engine = open();
        }
    }
    let all_versions = (0..KEYS).map(|number| version(number, u64::MAX)..version(number + number % 5 / 4, 0));
    let some_versions = (0..300).map(|step| version(KEYS / 2, 100 * step + 100)..version(KEYS / 2, 100 * step));
    for range in all_versions.chain(some_versions) {
        let found = scan(&engine, &range.start, &range.end, rng.random()).unwrap();
        assert!(found.iter().eq(model.range(range.clone())), "{range:?}");
    }
}

#[test]
fn an_absent_key_needs_no_data_block() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap();
    let mut pairs = (0..KEYS).step_by(2).map(|number| (version(number, 1), vec![0; 500].into()));
    engine.ingest(Cf::Write, &mut pairs).unwrap();
    let read = |number| scan(&engine, &version(number, u64::MAX), &version(number, 0), true);
    // This loads the filter. Every later read of the file fails.
    assert_eq!(read(0).unwrap().len(), 1);
    for sst in std::fs::read_dir(dir.path().join("write/tables")).unwrap() {
        std::fs::File::create(sst.unwrap().path()).unwrap();
    }
    assert!(read(KEYS / 2).is_err());
    let false_positives = (1..KEYS).step_by(2).filter(|number| read(*number).is_err()).count();
    assert!(false_positives < 100, "{false_positives}");
}

#[test]
fn the_newest_version_needs_no_older_sst() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap();
    for ts in [1, 2] {
        let mut batch = Batch::new();
        batch.put(Cf::Write, version(7, ts), "value");
        engine.write(batch).unwrap();
        if ts == 1 {
            engine.compact_range(Cf::Write, b"", b"").unwrap();
        }
    }
    // Every read of the file fails.
    std::fs::File::create(&engine.sst_paths(Cf::Write)[0]).unwrap();
    let cursor = |oldest| {
        engine
            .snapshot()
            .cursor(Cf::Write, &version(7, 9), &version(7, oldest))
            .unwrap()
    };
    let (mut all, mut recent) = (cursor(0), cursor(3));
    assert_eq!(all.next().unwrap().unwrap().0, version(7, 2));
    assert!(all.next().is_err());
    assert_eq!(recent.next().unwrap(), None);
}

/// A late prewrite must find its own rollback record, whose timestamp is the oldest that it asks for.
#[test]
fn an_sst_is_skipped_only_from_the_timestamp_after_its_newest() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap();
    let mut pairs = [version(7, 5), version(8, 4)].into_iter().map(|key| (key, "value".into()));
    engine.ingest(Cf::Write, &mut pairs).unwrap();
    let since = |ts| scan(&engine, &version(7, u64::MAX), &[&version(7, ts)[..], &[0]].concat(), true);
    assert_eq!([4, 5, 6].map(|ts| since(ts).unwrap().len()), [1, 1, 0]);
}

/// Restores, rollbacks and GC write old timestamps to new SSTs.
#[test]
fn versions_that_arrive_out_of_order_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    let config = EngineConfig {
        memtable_size: ByteSize::kib(2),
        ..EngineConfig::default()
    };
    let engine = LsmEngine::open_inline(dir.path(), &config).unwrap();
    let (mut model, rng) = (BTreeMap::new(), &mut SmallRng::seed_from_u64(1));
    for step in 0..2_000u64 {
        // The timestamps of one memtable are close to each other.
        let (number, ts) = (rng.random_range(0..4), step / 25 * 7 % 20 + rng.random_range(1..5));
        let (mut key, mut batch) = (version(number, ts), Batch::new());
        key.truncate(
            key.len()
                - if rng.random_ratio(1, 100) {
                    rng.random_range(1..=8)
                } else {
                    0
                },
        );
        if rng.random_ratio(1, 3) {
            model.remove(&key);
            batch.delete(Cf::Write, key);
        } else {
            model.insert(key.clone(), Bytes::from(step.to_string()));
            batch.put(Cf::Write, key, step.to_string());
        }
        engine.write(batch).unwrap();
        let (mut start, end) = (
            version(number, rng.random_range(12..26)),
            version(number, rng.random_range(0..12)),
        );
        start.truncate(start.len() - if rng.random() { 8 } else { 0 });
        let mut cursor = engine.snapshot().cursor(Cf::Write, &start, &end).unwrap();
        let expected = model.range(start..end).map(|(key, value)| (key.clone(), value.clone()));
        assert!(std::iter::from_fn(|| cursor.next().unwrap()).eq(expected), "step {step}");
    }
}

#[test]
fn a_scan_for_new_versions_skips_old_files() {
    let dir = tempfile::tempdir().unwrap();
    let config = EngineConfig {
        memtable_size: ByteSize::kib(64),
        ..EngineConfig::default()
    };
    let engine = LsmEngine::open_inline(dir.path(), &config).unwrap();
    let of = |ts: u64| version(ts * 7919 % KEYS, ts);
    let write = |timestamps: std::ops::RangeInclusive<u64>| {
        for ts in timestamps {
            let mut batch = Batch::new();
            batch.put(Cf::Write, of(ts), "value");
            engine.write(batch).unwrap();
        }
    };
    write(1..=20_000);
    engine.compact_range(Cf::Write, b"", b"").unwrap();
    write(20_001..=21_000);
    for (checkpoint, forward) in [(0, true), (19_999, true), (20_000, true), (20_000, false), (20_900, true)] {
        let (mut cursor, mut found) = (engine.snapshot().cursor(Cf::Write, b"", b"").unwrap(), BTreeSet::new());
        cursor.skip_versions_up_to(checkpoint);
        cursor.walk(forward, &mut |key, _| found.insert(key.to_vec())).unwrap();
        assert!(
            (checkpoint + 1..=21_000).all(|ts| found.contains(&of(ts)[..])),
            "{checkpoint}"
        );
        assert!(checkpoint < 20_000 || found.len() <= 1000, "{checkpoint}: {}", found.len());
    }
}
