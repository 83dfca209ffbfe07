//! A compaction filter that drops old versions must keep each row's newest one, whatever inputs the picker chooses.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::ByteSize;
use bytes::Bytes;
use engine::{Batch, Cf, Engine, EngineConfig, LsmEngine};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const CF: Cf = Cf::Write;
const ROWS: u8 = 200;
const SEEDS: u64 = 8;

/// The newest version of a row sorts first.
fn key(row: u8, version: u8) -> Bytes {
    vec![row, !version].into()
}

fn value(bytes: usize) -> Bytes {
    vec![b'v'; bytes].into()
}

/// Opens an engine whose filter keeps only the first version that it sees of each row.
fn open(dir: &std::path::Path) -> LsmEngine {
    let config = EngineConfig {
        memtable_size: ByteSize::kib(8),
        compression: engine::Compression::None,
        ..EngineConfig::default()
    };
    let engine = LsmEngine::open_inline(dir, &config).unwrap();
    let filter = || -> engine::Pass {
        let mut row = None;
        Box::new(move |key, _| row.replace(key[0]) == Some(key[0]))
    };
    engine.set_filter(CF, Arc::new(filter));
    engine
}

fn newest(engine: &LsmEngine, row: u8) -> Option<u8> {
    let first = engine.snapshot().cursor(CF, &[row], &[row + 1]).unwrap().next().unwrap();
    first.map(|(key, _)| !key[1])
}

/// Returns a row whose newest version was lost, if there is one.
fn lost_row(seed: u64) -> Option<u8> {
    let (dir, rng) = (tempfile::tempdir().unwrap(), &mut SmallRng::seed_from_u64(seed));
    let (engine, mut model) = (open(dir.path()), BTreeMap::<u8, u8>::new());
    for _ in 0..150 {
        let first = rng.random_range(0..ROWS);
        let rows = first..ROWS.min(first + (1 << rng.random_range(0..6)));
        let (kind, version) = (rng.random_range(0..10), rng.random());
        if matches!(kind, 0..3) {
            engine.delete_range(CF, &[rows.start], &[rows.end]).unwrap();
            model.retain(|row, _| !rows.contains(row));
        }
        match kind {
            0 => {}
            // A restore follows a deletion. Small ingestions go to the memtable, and large ones to SSTs.
            1..6 => {
                let value = value(if rng.random_ratio(1, 4) { 20 } else { 520 });
                let mut pairs = rows.clone().map(|row| (key(row, version), value.clone()));
                engine.ingest(CF, &mut pairs).unwrap();
            }
            6 => {
                let mut batch = Batch::new();
                rows.clone().for_each(|row| batch.put(CF, key(row, version), value(20)));
                engine.write(batch).unwrap();
            }
            7..9 => {
                // The bounds can be between two versions of a row.
                let (start, end) = (key(rows.start, version), key(rows.end, version));
                engine.compact_range(CF, &start, &end).unwrap();
            }
            _ => engine.tick().unwrap(),
        }
        if matches!(kind, 1..7) {
            for row in rows {
                model.insert(row, version.max(model.get(&row).copied().unwrap_or(0)));
            }
        }
        let lost = (0..ROWS).find(|row| newest(&engine, *row) != model.get(row).copied());
        if lost.is_some() {
            return lost;
        }
    }
    None
}

/// `FERRITE_FILTER_SEEDS` sets the number of seeds.
#[test]
fn the_newest_version_survives_every_compaction() {
    let seeds = std::env::var("FERRITE_FILTER_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        assert_eq!(lost_row(seed), None, "seed {seed}");
    }
}

/// The deleted version is in the bottom level, and the range of the compaction starts after its tombstone.
fn is_restored_row_lost(is_tombstone_flushed: bool) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.ingest(CF, &mut (0..20).map(|row| (key(row, 9), value(100)))).unwrap();
    engine.compact_range(CF, b"", b"").unwrap();
    engine.delete_range(CF, &[10], &[11]).unwrap();
    if is_tombstone_flushed {
        let mut batch = Batch::new();
        batch.put(Cf::Default, "filler", value(8 << 10));
        engine.write(batch).unwrap();
    }
    engine.ingest(CF, &mut [(key(10, 1), value(600))].into_iter()).unwrap();
    engine.compact_range(CF, &key(10, 1), b"").unwrap();
    newest(&engine, 10) != Some(1)
}

#[test]
fn a_deleted_version_does_not_cover_a_restored_one() {
    assert_eq!([false, true].map(is_restored_row_lost), [false, false]);
}

#[test]
#[cfg(debug_assertions)]
fn these_tests_detect_the_injected_bug() {
    base::injected_bugs::inject(Some(engine::injected_bugs::Bug::FilterSeesDeletedPairs.name()));
    assert_eq!([false, true].map(is_restored_row_lost), [true, true]);
    assert!((0..SEEDS).any(|seed| lost_row(seed).is_some()));
}
