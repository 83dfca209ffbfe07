//! Checks that the on-disk engine skips runs of tombstones, and that no snapshot can tell. `ferrite-txn` tests runs of versions.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use base::ByteSize;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::{Batch, Engine, EngineConfig, LsmEngine, Snapshot, nowait};

const CF: Cf = Cf::RawDefault;

fn key(number: u32) -> Bytes {
    format!("key{number:05}").into()
}

fn open(dir: &Path, memtable_kib: u64) -> LsmEngine {
    let config = EngineConfig {
        memtable_size: ByteSize::kib(memtable_kib),
        cache_size: ByteSize::mib(1),
        ..EngineConfig::default()
    };
    LsmEngine::open_inline(dir, &config).unwrap()
}

fn put(engine: &LsmEngine, cf: Cf, numbers: impl IntoIterator<Item = u32>) {
    let mut batch = Batch::new();
    numbers.into_iter().for_each(|number| batch.put(cf, key(number), "value"));
    engine.write(batch).unwrap();
}

fn delete(engine: &LsmEngine, cf: Cf, numbers: impl IntoIterator<Item = u32>) {
    let mut batch = Batch::new();
    numbers.into_iter().for_each(|number| batch.delete(cf, key(number)));
    engine.write(batch).unwrap();
}

fn head(snapshot: &dyn Snapshot, cf: Cf, forward: bool) -> crate::Result<Option<Bytes>> {
    let mut cursor = snapshot.cursor(cf, b"", b"")?;
    Ok(if forward { cursor.next()? } else { cursor.prev()? }.map(|(key, _)| key))
}

/// Returns `None` if the cursor steps over thousands of tombstones. They must be in the memtables.
fn head_at_once(engine: &LsmEngine, cf: Cf, forward: bool) -> Option<Option<Bytes>> {
    nowait::attempt(|| head(&*engine.snapshot(), cf, forward)).map(Result::unwrap)
}

#[test]
fn the_head_of_a_raw_queue_is_found_at_once() {
    for forward in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), 16 << 10);
        let item = |number: u32| if forward { number } else { 20_000 - number };
        delete(&engine, CF, (0..5_000).map(item));
        put(&engine, CF, (5_000..5_300).map(item));
        assert_eq!(head_at_once(&engine, CF, forward), None);
        for number in 5_000..5_300 {
            assert_eq!(head_at_once(&engine, CF, forward), Some(Some(key(item(number)))));
            delete(&engine, CF, [item(number)]);
        }
    }
}

#[test]
fn a_consumer_locks_keys_among_the_tombstones_of_its_producer() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), 16 << 10);
    delete(&engine, Cf::Lock, 0..10_000);
    assert_eq!(head(&*engine.snapshot(), Cf::Lock, true).unwrap(), None);
    for number in 5_000..5_300 {
        put(&engine, Cf::Lock, [number]);
        assert_eq!(head_at_once(&engine, Cf::Lock, true), Some(Some(key(number))));
        delete(&engine, Cf::Lock, [number]);
        assert_eq!(head_at_once(&engine, Cf::Lock, true), Some(None));
    }
}

#[test]
fn an_old_snapshot_records_no_range_that_has_changed() {
    // The number of flushes before the write, and after it. An ingestion is in no memtable.
    for (before, after, is_ingested) in [(0, 0, false), (1, 0, false), (1, 1, false), (0, 0, true)] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), 64);
        let flush = |_| put(&engine, Cf::Default, 0..1_000);
        delete(&engine, CF, (0..100).map(|number| 1_000 * number));
        let old = engine.snapshot();
        (0..before).for_each(flush);
        if is_ingested {
            let mut pairs = (50_001..50_900).map(|number| (key(number), Bytes::from("value")));
            engine.ingest(CF, &mut pairs).unwrap();
        } else {
            put(&engine, CF, [50_001]);
        }
        (0..after).for_each(flush);
        assert_eq!(head(&*old, CF, true).unwrap(), None);
        assert_eq!(head(&*engine.snapshot(), CF, true).unwrap(), Some(key(50_001)));
    }
}

#[test]
fn a_scan_sees_each_write_while_another_thread_records() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(open(dir.path(), 16 << 10));
    delete(&engine, CF, 0..300);
    let writing = engine.clone();
    let writer = base::thread::spawn("test-writer", move || {
        for number in (0..3_000).map(|round| round * 7 % 300) {
            put(&writing, CF, [number]);
            assert_eq!(head(&*writing.snapshot(), CF, true).unwrap(), Some(key(number)));
            delete(&writing, CF, [number]);
        }
    });
    while !writer.is_finished() {
        head(&*engine.snapshot(), CF, true).unwrap();
    }
    writer.join().unwrap();
}

#[test]
fn a_change_during_the_check_of_a_stretch_neither_waits_nor_is_hidden() {
    let (start, end, moment) = (key(1), key(9), Moment { seqno: 1, generation: 0 });
    let stretch = |from, to| Stretch {
        from,
        to,
        forward: true,
        floor: 0,
        ts: 0,
    };
    for (number, is_ingested) in [(5, false), (5, true), (9, false), (9, true)] {
        let (ranges, key) = (DeadRanges::default(), key(number));
        ranges.pass(Kind::Tombstones(CF), &stretch(Some(&start[..]), &end[..]), moment, |_| {
            if is_ingested {
                ranges.on_replaced(CF, &Span::inclusive(&key, &key), 1);
            } else {
                let (key, value) = (key.clone(), Bytes::new());
                ranges.on_write(&[Op::Put { cf: CF, key, value }]);
            }
            true
        });
        let target = ranges.pass(Kind::Tombstones(CF), &stretch(None, &start[..]), moment, |_| true);
        assert_eq!(target, (key == end).then(|| end.clone()));
    }
}

#[test]
fn unused_ranges_expire() {
    let (ranges, moment) = (DeadRanges::default(), Moment { seqno: 1, generation: 0 });
    let stretch = Stretch {
        from: Some(&b"a"[..]),
        to: b"b",
        forward: true,
        floor: 0,
        ts: 0,
    };
    ranges.pass(Kind::Versions, &stretch, moment, |_| true);
    let is_active_after_period = || {
        (0..UNUSED_TICKS).for_each(|_| ranges.on_tick());
        ranges.versions.is_active.load(Relaxed)
    };
    assert_eq!([is_active_after_period(), is_active_after_period()], [true, false]);
}

#[test]
fn snapshots_agree_with_a_model() {
    const KEYS: u32 = 400;
    let (dir, rng) = (tempfile::tempdir().unwrap(), &mut SmallRng::seed_from_u64(1));
    let (mut engine, mut model) = (open(dir.path(), 32), BTreeSet::new());
    let mut snapshots: Vec<(Arc<dyn Snapshot>, BTreeSet<u32>)> = Vec::new();
    for round in 1..=600 {
        let first = rng.random_range(0..KEYS);
        let numbers = first..first + rng.random_range(1..80);
        let (start, end) = (key(numbers.start), key(numbers.end));
        match rng.random_range(0..40) {
            0 => engine.compact_range(CF, &start, &end).unwrap(),
            1 | 2 => {
                engine.delete_range(CF, &start, &end).unwrap();
                model.retain(|number| !numbers.contains(number));
            }
            3 | 4 => {
                let mut pairs = numbers.clone().map(|number| (key(number), Bytes::from(vec![0; 100])));
                engine.ingest(CF, &mut pairs).unwrap();
                model.extend(numbers);
            }
            5..20 => {
                delete(&engine, CF, numbers.clone());
                model.retain(|number| !numbers.contains(number));
            }
            _ => {
                put(&engine, CF, [first]);
                model.insert(first);
            }
        }
        if round % 250 == 0 {
            snapshots.clear();
            drop(engine);
            engine = open(dir.path(), 32);
        }
        if snapshots.len() == 6 {
            snapshots.remove(rng.random_range(0..6));
        }
        snapshots.push((engine.snapshot(), model.clone()));
        for index in [rng.random_range(0..snapshots.len()), snapshots.len() - 1] {
            let ((snapshot, model), forward) = (&snapshots[index], rng.random::<bool>());
            let numbers = rng.random_range(0..KEYS / 2)..rng.random_range(KEYS / 2..KEYS + 80);
            let mut cursor = snapshot.cursor(CF, &key(numbers.start), &key(numbers.end)).unwrap();
            let pairs = std::iter::from_fn(|| if forward { cursor.next() } else { cursor.prev() }.unwrap());
            let mut found: Vec<_> = pairs.map(|(key, _)| key).collect();
            if !forward {
                found.reverse();
            }
            let expected: Vec<_> = model.range(numbers).copied().map(key).collect();
            assert_eq!(found, expected, "round {round}");
        }
    }
}
