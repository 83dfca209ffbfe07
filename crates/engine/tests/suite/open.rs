//! Opening a directory: peeking, locking and leftover files.

use engine::{Batch, Cf, Engine, EngineConfig, Error, LsmEngine};

#[test]
fn peek_reads_the_ssts_and_the_wal() {
    let dir = tempfile::tempdir().expect("a directory");
    let peek = || engine::peek(&engine::disk::Disk::new(dir.path()), dir.path(), Cf::Local).expect("reads");
    assert!(peek().is_none());
    let engine = engine::open(dir.path(), &EngineConfig::default()).expect("opens");
    let mut batch = Batch::new();
    for key in ["deleted", "flushed", "replaced"] {
        batch.put(Cf::Local, key, "old");
    }
    engine.write(batch).expect("writes");
    engine.compact_range(Cf::Local, b"", b"").expect("compacts");
    let mut batch = Batch::new();
    batch.delete(Cf::Local, "deleted");
    batch.put(Cf::Local, "replaced", "new");
    batch.put(Cf::Default, "flushed", "another family");
    engine.write(batch).and_then(|()| engine.sync()).expect("writes");
    drop(engine);

    let mut cursor = peek().expect("an engine").cursor(Cf::Local, b"", b"").expect("reads");
    let pairs: Vec<_> = std::iter::from_fn(|| cursor.next().expect("reads")).collect();
    assert_eq!(pairs, [("flushed".into(), "old".into()), ("replaced".into(), "new".into())]);
}

#[test]
fn a_second_engine_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let first = LsmEngine::open(dir.path(), &EngineConfig::default()).unwrap();
    let error = LsmEngine::open(dir.path(), &EngineConfig::default()).unwrap_err();
    assert!(
        matches!(&error, Error::Locked { dir: reported } if *reported == dir.path().display().to_string()),
        "{error:?}"
    );
    let snapshot = first.snapshot();
    drop(first);
    assert!(
        matches!(
            LsmEngine::open(dir.path(), &EngineConfig::default()),
            Err(Error::Locked { .. })
        ),
        "a snapshot still reads the files"
    );
    drop(snapshot);
    LsmEngine::open(dir.path(), &EngineConfig::default()).unwrap();
}

#[test]
fn a_new_directory_is_small() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), &Default::default()).unwrap();
    assert!(engine.disk_bytes() < 100_000, "{}", engine.disk_bytes());
    let files = walk_files(dir.path());
    assert!(files < 100_000, "{files} bytes in files");
}

fn walk_files(dir: &std::path::Path) -> u64 {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    entries
        .map(|entry| {
            if entry.path().is_dir() {
                walk_files(&entry.path())
            } else {
                entry.metadata().unwrap().len()
            }
        })
        .sum()
}
