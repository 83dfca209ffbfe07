//! Simulated power cuts at every sync of the engine's rare operations. `external::power_cut` cuts a real file system at random
//! times.

use std::io::{Read, Write};
use std::path::Path;

use base::{ByteSize, RegionId, WallTime};
use bytes::Bytes;
use engine::disk::Disk;
use engine::staging::{DirStaging, Pin, Staging};
use engine::{Batch, Cf, Engine, LsmEngine};
use testkit::power::{self, Effort, Progress};

use crate::common::{contents, keys, small, with_zstd};
use crate::writer;

const EFFORT: Effort = Effort::EverySync { recoveries: 2 };

fn open(dir: &Path) -> (LsmEngine, Disk) {
    let disk = keys::disk(dir);
    let engine = LsmEngine::open_inline_on(&disk, &dir.join("engine"), &with_zstd(small())).unwrap();
    (engine, disk)
}

/// Continues with `count` batches, and syncs some of them.
fn write(engine: &LsmEngine, count: usize, progress: &Progress) {
    for number in (writer::number(engine) + 1..).take(count) {
        engine.write(writer::changes(number)).unwrap();
        if number.is_multiple_of(8) {
            engine.sync().unwrap();
            progress.raise(number);
        }
    }
}

fn must_have_a_prefix(dir: &Path, progress: &Progress) {
    let found = writer::check(&open(dir).0, "after the cut");
    assert!(found >= progress.get(), "only {found} batches are left");
    progress.raise(found);
}

/// Each recovery writes an SST, which needs the directories that an interrupted creation has left.
#[test]
fn the_first_start_survives_cuts() {
    let dir = tempfile::tempdir().unwrap();
    let recording = power::record(dir.path(), |_| drop(open(dir.path())));
    recording.check(Effort::EverySync { recoveries: 3 }, |dir, progress| {
        let (engine, mut batch) = (open(dir).0, Batch::new());
        if progress.get() == 1 {
            return assert!(Cf::ALL.iter().all(|cf| engine.get(*cf, b"key").unwrap().is_some()));
        }
        Cf::ALL.into_iter().for_each(|cf| batch.put(cf, "key", "value"));
        engine.write(batch).and_then(|()| engine.sync()).unwrap();
        progress.raise(1);
        engine.compact_range(Cf::Default, b"", b"").unwrap();
    });
}

#[test]
fn flushes_and_compactions_survive_cuts() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, _) = open(dir.path());
    let recording = power::record(dir.path(), |progress| {
        for _ in 0..2 {
            write(&engine, 20, progress);
            engine.compact_range(Cf::Default, b"", b"").unwrap();
        }
        assert!(!engine.blob_paths(Cf::Default).is_empty());
        drop(engine);
    });
    recording.check(EFFORT, must_have_a_prefix);
}

#[test]
fn encryption_and_key_rotations_survive_cuts() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).0.write(writer::changes(1)).unwrap();
    let recording = power::record(dir.path(), |progress| {
        keys::encrypt(dir.path());
        let (engine, disk) = open(dir.path());
        write(&engine, 10, progress);
        disk.keyring().maybe_change_master(&keys::masters(1), WallTime(0)).unwrap();
        Cf::ALL.into_iter().for_each(|cf| engine.compact_range(cf, b"", b"").unwrap());
        keys::retire(&engine, disk.keyring());
        assert_eq!(disk.keyring().ids().len(), 1);
        write(&engine, 10, progress);
    });
    recording.check(EFFORT, must_have_a_prefix);
}

/// Follows the steps of a restore or a Raft snapshot, which a recovery repeats for as long as the file is pinned.
#[test]
fn an_ingestion_that_replaces_a_range_survives_cuts() {
    const PIN: Pin = Pin {
        region: RegionId(1),
        version: 1,
        conf_ver: 1,
        term: 1,
        number: 1,
    };
    let pairs = |value: Vec<u8>| (0..4).map(move |n| (vec![b'k', n + value[0]], value.clone()));
    let (old, new) = (vec![1; 9000], vec![2; 9000]);
    let load = |engine: &LsmEngine, value| {
        engine.delete_range(Cf::Default, b"k", b"l").unwrap();
        let mut pairs = pairs(value).map(|(key, value)| (Bytes::from(key), Bytes::from(value)));
        engine.ingest(Cf::Default, &mut pairs).and_then(|()| engine.sync()).unwrap();
    };
    let recover = |dir: &Path, progress: &Progress| {
        let (engine, staging) = (open(dir).0, DirStaging::open(dir, ByteSize(0)).unwrap());
        for pin in staging.pinned().unwrap() {
            let mut value = Vec::new();
            staging.open(pin).unwrap().read_to_end(&mut value).unwrap();
            load(&engine, value);
            staging.remove(pin);
        }
        let has = |value: &[u8]| {
            contents(&*engine.snapshot(), Cf::Default)
                .into_iter()
                .eq(pairs(value.to_vec()))
        };
        assert!(has(&new) || (progress.get() == 0 && has(&old)));
    };
    let dir = tempfile::tempdir().unwrap();
    load(&open(dir.path()).0, old.clone());
    let recording = power::record(dir.path(), |progress| {
        let mut file = DirStaging::open(dir.path(), ByteSize(0)).unwrap().create().unwrap();
        file.write_all(&new).and_then(|()| file.finish()).unwrap();
        file.pin(PIN).unwrap();
        progress.raise(1);
        recover(dir.path(), progress);
    });
    recording.check(EFFORT, recover);
}
