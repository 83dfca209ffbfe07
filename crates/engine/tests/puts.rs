//! The search for put records, with which scans skip the delete records of keys that never existed.

use std::collections::BTreeMap;

use base::ByteSize;
use bytes::Bytes;
use engine::{Batch, Cf, Cursor, Engine, EngineConfig, LsmEngine, MemEngine, PUT_TAG};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

const KEYS: u32 = 20_000;

fn key(number: u32) -> Bytes {
    format!("key{number:05}").into()
}

fn open(dir: &std::path::Path, memtable_kib: u64) -> LsmEngine {
    let config = EngineConfig {
        memtable_size: ByteSize::kib(memtable_kib),
        ..EngineConfig::default()
    };
    LsmEngine::open_inline(dir, &config).unwrap()
}

/// Repeats the search until it makes no progress. Returns its result and the number of searches.
fn search(cursor: &dyn Cursor, mut from: Bytes, forward: bool) -> (Option<Bytes>, usize) {
    let mut searches = 1;
    loop {
        match cursor.find_put(&from, forward).unwrap() {
            Some(found) if found != from => (from, searches) = (found, searches + 1),
            found => return (found, searches),
        }
    }
}

#[test]
fn a_search_never_passes_a_put() {
    let dir = tempfile::tempdir().unwrap();
    let engines: [Box<dyn Engine>; 2] = [Box::new(open(dir.path(), 256)), Box::new(MemEngine::new())];
    for engine in engines {
        let (mut is_put, rng) = (BTreeMap::new(), &mut SmallRng::seed_from_u64(1));
        for _ in 0..60 {
            let (first, mut batch) = (rng.random_range(0..KEYS), Batch::new());
            for key in (first..first + 1_000).map(key) {
                let tag = if rng.random_ratio(1, 700) { PUT_TAG } else { b'D' };
                is_put.insert(key.clone(), tag == PUT_TAG);
                batch.put(Cf::Write, key, vec![tag, 1]);
            }
            engine.write(batch).unwrap();
            for _ in 0..30 {
                let mut numbers = [(); 3].map(|()| rng.random_range(0..KEYS));
                numbers.sort_unstable();
                let ([start, from, end], forward) = (numbers.map(key), rng.random());
                let cursor = engine.snapshot().cursor(Cf::Write, &start, &end).unwrap();
                let found = cursor.find_put(&from, forward).unwrap();
                let is_ahead = |key: &Bytes, of: &Bytes| key == of || (key > of) == forward;
                assert!(
                    found
                        .as_ref()
                        .is_none_or(|found| is_ahead(found, &from) && (&start..&end).contains(&found))
                );
                for (put, _) in is_put
                    .range(start..end)
                    .filter(|(key, is_put)| **is_put && is_ahead(key, &from))
                {
                    assert!(
                        found.as_ref().is_some_and(|found| is_ahead(put, found)),
                        "{found:?} is past {put:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_repeated_search_passes_all_deletes_at_once() {
    // The records are in SSTs in the first case, and in a memtable in the second.
    for (memtable_kib, forward) in [(256, true), (256, false), (16 << 10, true), (16 << 10, false)] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut batch) = (open(dir.path(), memtable_kib), Batch::new());
        for number in 0..=KEYS {
            batch.put(
                Cf::Write,
                key(number),
                vec![if number % KEYS == 0 { PUT_TAG } else { b'D' }, 1],
            );
        }
        engine.write(batch).unwrap();
        let (from, put) = if forward {
            (key(1), key(KEYS))
        } else {
            (key(KEYS - 1), key(0))
        };
        let cursor = engine.snapshot().cursor(Cf::Write, b"", b"").unwrap();
        assert_eq!(search(&*cursor, from.clone(), forward).0, Some(put.clone()));
        assert_eq!(search(&*cursor, from.clone(), forward), (Some(put), 2));
        let between = engine.snapshot().cursor(Cf::Write, &key(1), &key(KEYS)).unwrap();
        assert_eq!(search(&*between, from, forward), (None, 1));
    }
}
