//! The WAL: compressed batches, and segments that are deleted without a sync.

use std::path::Path;

use engine::{Batch, Cf, Engine, LsmEngine, Snapshot};
use testkit::power::{self, Effort, Progress};

use crate::common::{contents, keys, small};

const VALUE_BYTES: usize = 10_000;

fn open(dir: &Path) -> LsmEngine {
    LsmEngine::open_inline_on(&keys::disk(dir), dir, &small()).unwrap()
}

/// Writes and syncs a value. Returns true if the WAL has compressed it.
fn put(engine: &LsmEngine, number: u8) -> bool {
    let (before, mut batch) = (engine.disk_bytes(), Batch::new());
    batch.put(Cf::Default, vec![number], vec![number; VALUE_BYTES]);
    engine.write(batch).and_then(|()| engine.sync()).unwrap();
    engine.disk_bytes() - before < VALUE_BYTES as u64 / 10
}

#[test]
fn batches_are_compressed_and_survive_cuts() {
    for is_encrypted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        if is_encrypted {
            keys::encrypt(dir.path());
        }
        let engine = open(dir.path());
        assert!((0..3).all(|number| put(&engine, number)));
        drop(engine);

        let engine = open(dir.path());
        let recording = power::record(dir.path(), |progress| {
            for number in 3..6 {
                assert!(put(&engine, number));
                progress.raise(number.into());
            }
            drop(engine);
        });
        recording.check(Effort::EverySync { recoveries: 2 }, |dir, progress| {
            let engine = open(dir);
            for number in 0..=progress.get().max(2) as u8 {
                let found = engine.get(Cf::Default, &[number]).unwrap();
                assert_eq!(found, Some(vec![number; VALUE_BYTES].into()));
            }
        });
    }
}

/// Returns the number of batches that [`append`] has written, which must have no gap.
fn count(snapshot: &dyn Snapshot) -> u8 {
    let keys = Vec::from_iter(contents(snapshot, Cf::Local).into_keys().flatten());
    assert!(keys.iter().copied().eq(0..keys.len() as u8), "{keys:?}");
    keys.len() as u8
}

/// Writes one more batch, and returns their number.
fn append(engine: &LsmEngine, bytes: u64) -> u64 {
    let (number, mut batch) = (count(&*engine.snapshot()), Batch::new());
    batch.put(Cf::Local, vec![number], vec![number; bytes as usize]);
    engine.write(batch).unwrap();
    u64::from(number) + 1
}

fn fill_memtable(engine: &LsmEngine) -> u64 {
    append(engine, small().memtable_size.0)
}

fn append_and_sync(engine: &LsmEngine, progress: &Progress) {
    let batches = append(engine, 10);
    engine.sync().unwrap();
    progress.raise(batches);
}

#[test]
fn flushes_that_discard_their_segments_survive_cuts() {
    let dir = tempfile::tempdir().unwrap();
    let disk = keys::disk(dir.path());
    let engine = LsmEngine::open_inline_on(&disk, dir.path(), &small()).unwrap();
    fill_memtable(&engine);
    let recording = power::record(dir.path(), |progress| {
        progress.raise(fill_memtable(&engine));
        append_and_sync(&engine, progress);
        // A lack of space delays the next flush until a later batch is synced. Only the manifest then links to that batch.
        disk.inject_free_bytes(Some(1 << 20));
        fill_memtable(&engine);
        append_and_sync(&engine, progress);
        disk.inject_free_bytes(None);
        engine.tick().unwrap();
        drop(engine);
    });
    recording.check(Effort::EverySync { recoveries: 1 }, |dir, progress| {
        let peeked = count(&*engine::peek(&keys::disk(dir), dir, Cf::Local).unwrap().unwrap());
        let engine = open(dir);
        assert_eq!(count(&*engine.snapshot()), peeked);
        assert!(u64::from(peeked) >= progress.get(), "only {peeked} batches are left");
        // The chain must continue across the segments that were lost.
        append_and_sync(&engine, progress);
    });
}

#[test]
fn a_flush_does_not_sync_the_wal() {
    if testkit::passed_alone() {
        return;
    }
    let syncs = || {
        let families = prometheus::gather();
        let family = families.iter().find(|family| family.name() == "ferrite_engine_sync_seconds");
        family.unwrap().get_metric()[0].get_histogram().get_sample_count()
    };
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let before = syncs();
    fill_memtable(&engine);
    assert_eq!((syncs() - before, engine.sst_paths(Cf::Local).len()), (0, 1));
}
