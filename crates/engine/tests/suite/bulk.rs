//! Bulk loads. The tests of Raft snapshots in `raftstore` cut their power.

use std::collections::BTreeMap;
use std::path::Path;

use base::ByteSize;
use engine::bulk::{BulkLoader, BulkWriter, LoadId};
use engine::{Batch, Cf, Engine, EngineConfig, LsmEngine};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::common::{contents, keys, small};

const CF: Cf = Cf::RawDefault;

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(dir: &Path) -> LsmEngine {
    let config = EngineConfig {
        memtable_size: ByteSize::kib(8),
        blob_threshold: ByteSize(70),
        compaction_threads: 6,
        ..small()
    };
    LsmEngine::open_inline_on(&keys::disk(dir), dir, &config).unwrap()
}

fn key(number: u32) -> Vec<u8> {
    format!("{number:05}").into()
}

/// A fifth of the values go to blob files.
fn pairs(numbers: impl IntoIterator<Item = u32>, round: u8) -> Pairs {
    let pair = |number| (key(number), vec![round; 66 + number as usize % 5]);
    numbers.into_iter().map(pair).collect()
}

fn write(engine: &LsmEngine, pairs: &Pairs) -> Box<dyn BulkWriter> {
    let mut writer = engine.begin();
    writer.start_run(CF).unwrap();
    pairs
        .iter()
        .for_each(|(key, value)| writer.add(b"", &[(key, value)]).unwrap());
    writer
}

fn load(engine: &LsmEngine, pairs: &Pairs) -> LoadId {
    write(engine, pairs).finish().unwrap().unwrap()
}

fn put(engine: &LsmEngine, pairs: &Pairs) {
    let mut batch = Batch::new();
    pairs
        .iter()
        .for_each(|(key, value)| batch.put(CF, key.clone(), value.clone()));
    engine.write(batch).unwrap();
}

fn file_count(dir: &Path) -> usize {
    dir.join(CF.name()).join("tables").read_dir().unwrap().count()
}

#[test]
fn a_load_passes_the_ssts_that_only_span_it_and_nothing_is_flushed_or_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    // The first SST goes to the bottom level, where the load would have to split it if it had both keys.
    while engine.sst_paths(CF).is_empty() {
        put(&engine, &pairs([0], 1));
    }
    while engine.level_bytes(CF)[0] == 0 {
        put(&engine, &pairs([0, 9000], 1));
    }
    put(&engine, &pairs([1, 9001], 1));
    let (id, level0_bytes) = (load(&engine, &pairs(1000..2000, 2)), engine.level_bytes(CF)[0]);
    assert_eq!(engine.get(CF, &key(1000)).unwrap(), None);
    engine.install(id).unwrap();
    let installed = engine.sst_paths(CF);
    engine.release(id);
    engine.tick().unwrap();
    assert_eq!(engine.level_bytes(CF)[..6], [level0_bytes, 0, 0, 0, 0, 0]);
    assert_eq!(engine.sst_paths(CF), installed);
    assert_eq!(contents(&*engine.snapshot(), CF).len(), 1004);
    assert!(engine.install(id).is_err(), "it was released");
}

#[test]
fn a_load_holds_its_files_and_their_key_until_it_is_released() {
    let dir = tempfile::tempdir().unwrap();
    keys::encrypt(dir.path());
    let (engine, data) = (open(dir.path()), pairs(0..1000, 1));
    drop(write(&engine, &data));
    assert_eq!(file_count(dir.path()), 0);
    let id = load(&engine, &data);
    drop(engine);
    let disk = keys::disk(dir.path());
    let engine = LsmEngine::open_inline_on(&disk, dir.path(), &small()).unwrap();
    disk.keyring().rotate(base::WallTime(0)).unwrap();
    let state = || {
        engine.tick().unwrap();
        keys::retire(&engine, disk.keyring());
        (engine.loads(), file_count(dir.path()) > 0, disk.keyring().ids().len())
    };
    assert_eq!(state(), (vec![id], true, 2));
    engine.release(id);
    assert_eq!(state(), (vec![], false, 1));
}

#[test]
fn repeated_installations_match_a_model_through_compactions_deletions_and_restarts() {
    let (dir, mut rng) = (tempfile::tempdir().unwrap(), SmallRng::seed_from_u64(1));
    let (mut engine, mut model, mut loads) = (open(dir.path()), Pairs::new(), Vec::new());
    let mut installs_during_compactions = 0;
    for round in 0..200 {
        engine.overlap_compactions();
        let first = rng.random_range(0..1000);
        match rng.random_range(0..16) {
            0 => engine.compact_range(CF, &key(first), &key(first + 300)).unwrap(),
            1 => {
                engine.delete_range(CF, &key(first), &key(first + 200)).unwrap();
                model.retain(|found, _| !(key(first)..key(first + 200)).contains(found));
            }
            2 => {
                drop(engine);
                engine = open(dir.path());
            }
            3 | 4 => {
                let data = pairs((first..).step_by(2).take(1 << rng.random_range(0..8)), round);
                loads.push((load(&engine, &data), data));
            }
            5..10 if !loads.is_empty() => {
                let (id, data) = &loads[rng.random_range(0..loads.len())];
                engine.install(*id).unwrap();
                installs_during_compactions += engine.running_compactions().min(1);
                model.retain(|found, _| Some(found) < data.keys().next() || Some(found) > data.keys().next_back());
                model.extend(data.clone());
            }
            _ => {
                let (data, mut batch) = (pairs((0..60).map(|_| rng.random_range(0..1000)), round), Batch::new());
                batch.delete(CF, key(first));
                engine.write(batch).unwrap();
                model.remove(&key(first));
                put(&engine, &data);
                model.extend(data);
            }
        }
        assert!(contents(&*engine.snapshot(), CF) == model, "round {round}");
        for key in (0..1000).step_by(37).map(key) {
            assert_eq!(engine.get(CF, &key).unwrap().as_deref(), model.get(&key).map(Vec::as_slice));
        }
    }
    assert!(installs_during_compactions > 0);
    loads.into_iter().for_each(|(id, _)| engine.release(id));
    engine.tick().unwrap();
    engine.compact_range(CF, b"", b"").unwrap();
    assert_eq!(
        file_count(dir.path()),
        engine.sst_paths(CF).len() + engine.blob_paths(CF).len()
    );
}
