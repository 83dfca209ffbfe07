//! The steps of the conversion, with made-up pairs in place of RocksDB's. The server's tests convert the files of real releases.

use std::cell::Cell;

use testkit::power::{self, Effort};

use super::*;

const PAIRS: u32 = 60;

/// The file `CURRENT` names its fault, if it has one.
struct MadeUp {
    fault: String,
    passes: Cell<usize>,
}

/// The default column family has enough for two ingestions and for blob files. The others go through the WAL.
fn pairs(cf: Cf) -> impl Iterator<Item = (Bytes, Bytes)> {
    let length = move |number| if cf == Cf::Default { 200 * number as usize } else { 10 };
    (0..PAIRS).map(move |number| (format!("key{number:03}").into(), vec![cf as u8; length(number)].into()))
}

impl Source for MadeUp {
    fn pairs(&self, cf: Cf) -> Box<dyn Iterator<Item = Result<(Bytes, Bytes)>> + '_> {
        let is_copying = self.passes.replace(self.passes.get() + 1) < Cf::ALL.len();
        let mut all = Vec::from_iter(pairs(cf).map(Ok));
        match &*self.fault {
            _ if cf != Cf::Write => {}
            "unreadable" => all[7] = Err(failed("unreadable".into())),
            "short" if is_copying => drop(all.pop()),
            "long" if is_copying => all.push(Ok(("last".into(), "value".into()))),
            "flipped" if is_copying => all[7].as_mut().unwrap().1 = "other".into(),
            _ => {}
        }
        Box::new(all.into_iter())
    }
}

fn config() -> EngineConfig {
    EngineConfig {
        memtable_size: ByteSize::kib(16),
        ..EngineConfig::default()
    }
}

fn store(fault: &str) -> tempfile::TempDir {
    let store = tempfile::tempdir().unwrap();
    fs::create_dir(store.path().join("engine")).unwrap();
    fs::write(store.path().join("engine/CURRENT"), fault).unwrap();
    store
}

fn convert(store: &Path, free_bytes: u64) -> Result<Converted> {
    let open_source = |dir: &Path| -> Result<Box<dyn Source>> {
        let (fault, passes) = (fs::read_to_string(dir.join("CURRENT")).unwrap(), Cell::new(0));
        Ok(Box::new(MadeUp { fault, passes }))
    };
    let (dir, disk) = (store.join("engine"), Disk::new(store));
    disk.inject_free_bytes(Some(free_bytes));
    Converter { dir, open_source }.run_on(&disk, &config())
}

fn names(dir: &Path) -> Vec<String> {
    let mut names = Vec::from_iter(
        fs::read_dir(dir)
            .unwrap()
            .map(|file| file.unwrap().file_name().into_string().unwrap()),
    );
    names.sort();
    names
}

fn must_have_all_pairs(dir: &Path) {
    let snapshot = crate::open_read_only(&Disk::new(dir), dir).unwrap().snapshot();
    for cf in Cf::ALL {
        let mut cursor = snapshot.cursor(cf, b"", b"").unwrap();
        assert!(std::iter::from_fn(|| cursor.next().unwrap()).eq(pairs(cf)), "{cf:?}");
    }
}

#[test]
fn a_conversion_keeps_the_original_and_can_be_repeated() {
    let store = store("");
    for pairs in [Some(7 * u64::from(PAIRS)), None] {
        let original = Some(store.path().join("engine.rocksdb"));
        assert_eq!(convert(store.path(), 1 << 30).unwrap(), Converted { pairs, original });
        assert_eq!(names(store.path()), ["engine", "engine.rocksdb"]);
        assert_eq!(names(&store.path().join("engine.rocksdb")), ["CURRENT"]);
        must_have_all_pairs(&store.path().join("engine"));
    }
}

#[test]
fn a_failed_conversion_changes_nothing() {
    for (fault, free_bytes, expected) in [
        ("", 200 << 20, "requires 256MiB of free disk space, but only 200MiB is free"),
        ("unreadable", 1 << 30, "unreadable"),
        ("short", 1 << 30, "the copy of column family write differs"),
        ("long", 1 << 30, "the copy of column family write differs"),
        ("flipped", 1 << 30, "the copy of column family write differs"),
    ] {
        let store = store(fault);
        let error = convert(store.path(), free_bytes).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(names(store.path()), ["engine"]);
        assert_eq!(names(&store.path().join("engine")), ["CURRENT"]);
    }
}

#[test]
fn another_rocksdb_directory_is_never_replaced() {
    for name in ["engine.converting", "engine.rocksdb"] {
        let store = store("");
        fs::create_dir(store.path().join(name)).unwrap();
        fs::write(store.path().join(name).join("CURRENT"), "").unwrap();
        let error = convert(store.path(), 1 << 30).unwrap_err().to_string();
        assert!(error.contains(&format!("{name} holds another RocksDB directory")), "{error}");
        assert_eq!(names(&store.path().join(name)), ["CURRENT"]);
    }
}

#[test]
fn a_repetition_finishes_after_any_cut() {
    let store = store("");
    let recording = power::record(store.path(), |progress| {
        convert(store.path(), 1 << 30).unwrap();
        progress.raise(1);
    });
    recording.check(Effort::EverySync { recoveries: 1 }, |store, progress| {
        let dir = store.join("engine");
        // A server that starts now must find either all data or the instructions.
        match crate::open_read_only(&Disk::new(&dir), &dir).map(drop) {
            Ok(()) => must_have_all_pairs(&dir),
            Err(error) => assert!(
                progress.get() == 0 && error.to_string().contains("convert-rocksdb"),
                "{error}"
            ),
        }
        convert(store, 1 << 30).unwrap();
        assert_eq!(names(store), ["engine", "engine.rocksdb"]);
        assert_eq!(names(&store.join("engine.rocksdb")), ["CURRENT"]);
        must_have_all_pairs(&dir);
    });
}

#[test]
fn the_engine_rejects_rocksdb_with_the_command_that_converts_it() {
    for name in ["CURRENT", "IDENTITY"] {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("store/engine");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(name), "").unwrap();
        let command = format!("`ferrite ctl offline convert-rocksdb {}`", data.path().display());
        let peeked = crate::peek(&Disk::new(&dir), &dir, Cf::Local);
        for outcome in [LsmEngine::open(&dir, &config()).map(drop), peeked.map(drop)] {
            let error = outcome.unwrap_err().to_string();
            assert!(error.contains("--features rocksdb") && error.contains(&command), "{error}");
        }
        assert_eq!(names(&dir), [name]);
    }
}
