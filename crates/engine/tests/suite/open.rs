//! Opening a directory: engine detection, locking and leftover files.

use engine::{Batch, Cf, Engine, EngineConfig, Error, Kind, LsmEngine};

fn config(kind: Kind) -> EngineConfig {
    EngineConfig {
        kind,
        ..EngineConfig::default()
    }
}

/// Opens one directory with each kind in turn. The first creates it, and the engine must be `name` both times.
fn must_stay(kinds: [Kind; 2], name: &str) {
    let dir = tempfile::tempdir().expect("a directory");
    for (round, kind) in kinds.into_iter().enumerate() {
        let engine = engine::open(dir.path(), &config(kind)).expect("opens");
        assert_eq!(engine.name(), name);
        let found = engine.get(Cf::Default, b"k").expect("reads");
        assert_eq!(found.as_deref(), (round > 0).then_some(&b"v"[..]));
        let mut batch = Batch::new();
        batch.put(Cf::Default, &b"k"[..], &b"v"[..]);
        engine.write(batch).and_then(|()| engine.sync()).expect("writes");
    }
}

#[test]
fn data_is_opened_by_the_engine_that_wrote_it() {
    must_stay([Kind::Lsm, Kind::RocksDb], "fjall");
    #[cfg(feature = "rocksdb")]
    must_stay([Kind::RocksDb, Kind::Lsm], "rocksdb");
}

fn must_peek(kind: Kind) {
    let dir = tempfile::tempdir().expect("a directory");
    let peek = || engine::peek(&engine::disk::Disk::new(dir.path()), dir.path(), Cf::Local).expect("reads");
    assert!(peek().is_none());
    let engine = engine::open(dir.path(), &config(kind)).expect("opens");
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
fn peek_reads_the_ssts_and_the_wal() {
    must_peek(Kind::Lsm);
    #[cfg(feature = "rocksdb")]
    must_peek(Kind::RocksDb);
}

#[test]
fn fjall_is_an_alias_of_lsm() {
    assert_eq!(config(Kind::Fjall).validate(), [""; 0]);
    must_stay([Kind::Fjall, Kind::Lsm], "fjall");
    must_stay([Kind::Lsm, Kind::Fjall], "fjall");
}

#[cfg(not(feature = "rocksdb"))]
#[test]
fn missing_rocksdb_error_names_the_feature() {
    let faults = config(Kind::RocksDb).validate();
    assert!(faults[0].contains("--features rocksdb"), "{faults:?}");
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("CURRENT"), "MANIFEST-000005\n").expect("writes");
    let error = engine::open(dir.path(), &EngineConfig::default()).expect_err("the data is unreadable");
    assert!(error.to_string().contains("--features rocksdb"), "{error}");
}

#[cfg(feature = "rocksdb")]
#[test]
fn a_table_of_rocksdb_that_a_crash_left_under_two_names_is_not_written_over() {
    use engine::Engine as _;
    let dir = tempfile::tempdir().unwrap();
    let ingest = |key: &'static str| {
        let engine = engine::RocksEngine::open(dir.path(), &EngineConfig::default()).unwrap();
        engine
            .ingest(engine::Cf::Default, &mut [(key.into(), "v".into())].into_iter())
            .unwrap();
    };
    ingest("first");
    let mut files = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
    let table = files.find(|path| path.extension().is_some_and(|kind| kind == "sst"));
    std::fs::hard_link(table.unwrap(), dir.path().join("ingest-0.tmp")).unwrap();
    ingest("second");
    let engine = engine::RocksEngine::open(dir.path(), &EngineConfig::default()).unwrap();
    assert_eq!(engine.get(engine::Cf::Default, b"first").unwrap(), Some("v".into()));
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
