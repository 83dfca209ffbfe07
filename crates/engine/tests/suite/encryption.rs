//! Turning encryption on and off, retiring keys, and what a wrong key or a forged file causes. The crash, power-cut and
//! corruption tests run with encryption too.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use base::WallTime;
use crypto::{KEYS_FILE, KeyId, Keyring};
use engine::disk::Disk;
use engine::{Batch, Cf, Compression, Engine, EngineConfig, Error, LsmEngine};

use crate::common::{contents, keys, small, without_blobs};

const MARKER: &str = "marker-91c7";
const PAIRS: usize = 3000;

fn open_on(disk: &Disk, dir: &Path) -> engine::Result<LsmEngine> {
    let config = EngineConfig {
        compression: Compression::None,
        memtable_size: base::ByteSize::kib(16),
        ..without_blobs(small())
    };
    LsmEngine::open_inline_on(disk, dir, &config)
}

fn open(dir: &Path) -> (LsmEngine, Keyring) {
    let disk = keys::disk(dir);
    (open_on(&disk, dir).unwrap(), disk.keyring().clone())
}

/// Leaves the marker in SSTs, in a manifest with a base, and in the WAL.
fn fill(engine: &LsmEngine) {
    for number in 0..PAIRS {
        let mut batch = Batch::new();
        batch.put(Cf::Default, format!("{MARKER}{number:0100}"), MARKER);
        engine.write(batch).unwrap();
    }
    engine.sync().unwrap();
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match fs::read(&path) {
            Ok(bytes) => drop(found.insert(path, bytes)),
            Err(_) => found.extend(files(&path)),
        }
    }
    found
}

/// The paths of the files with the marker, as one text.
fn marked(dir: &Path) -> String {
    let has_marker = |bytes: &[u8]| bytes.windows(MARKER.len()).any(|window| window == MARKER.as_bytes());
    let files = files(dir).into_iter().filter(|(_, bytes)| has_marker(bytes));
    files.map(|(path, _)| path.display().to_string()).collect()
}

fn compact_and_retire(engine: &LsmEngine, keyring: &Keyring) {
    engine.compact_range(Cf::Default, b"", b"").unwrap();
    keys::retire(engine, keyring);
    assert_eq!(keyring.ids(), [keyring.current().id()]);
    assert_eq!(contents(&*engine.snapshot(), Cf::Default).len(), PAIRS);
}

#[test]
fn encryption_turns_on_rotates_and_turns_off() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let (engine, _) = open(dir);
    fill(&engine);
    let found = marked(dir);
    assert!(
        ["tables", ".log", "MANIFEST.base"].iter().all(|kind| found.contains(kind)),
        "{found}"
    );
    drop(engine);

    keys::encrypt(dir);
    let (engine, keyring) = open(dir);
    keys::retire(&engine, &keyring);
    assert!(engine::is_encrypted(dir) && !marked(dir).contains("MANIFEST") && !marked(dir).contains(".log"));
    assert!(engine.key_usage().bytes(KeyId::PLAIN) > Some(10_000));
    compact_and_retire(&engine, &keyring);
    fill(&engine);
    assert_eq!(marked(dir), "");

    // A snapshot keeps its files, and so their key.
    let (snapshot, old) = (engine.snapshot(), keyring.epoch());
    keyring.rotate(WallTime(0)).unwrap();
    engine.compact_range(Cf::Default, b"", b"").unwrap();
    keys::retire(&engine, &keyring);
    assert!(keyring.ids().contains(&old) && contents(&*snapshot, Cf::Default).len() == PAIRS);
    drop(snapshot);
    compact_and_retire(&engine, &keyring);
    drop(engine);

    Keyring::open(dir, &keys::masters(0).encrypting(false), true, WallTime(0)).unwrap();
    let (engine, keyring) = open(dir);
    compact_and_retire(&engine, &keyring);
    engine.reseal().unwrap();
    keyring.maybe_delete().unwrap();
    drop(engine);
    assert!(
        fs::read_to_string(dir.join("FORMAT"))
            .unwrap()
            .starts_with("ferrite engine 6 key")
    );
    assert_eq!(contents(&*open(dir).0.snapshot(), Cf::Default).len(), PAIRS);
}

#[test]
fn plain_files_are_rewritten_without_a_manual_compaction() {
    for blob_threshold in [small().blob_threshold, without_blobs(small()).blob_threshold] {
        let dir = tempfile::tempdir().unwrap();
        let config = EngineConfig {
            compression: Compression::None,
            memtable_size: base::ByteSize::kib(16),
            blob_threshold,
            ..small()
        };
        fill(&LsmEngine::open_inline(dir.path(), &config).unwrap());
        keys::encrypt(dir.path());
        let disk = keys::disk(dir.path());
        let engine = LsmEngine::open_inline_on(&disk, dir.path(), &config).unwrap();
        for _ in 0..3 {
            keys::retire(&engine, disk.keyring());
            engine.tick().unwrap();
        }
        assert_eq!((marked(dir.path()), disk.keyring().ids().len()), (String::new(), 1));
        assert_eq!(contents(&*engine.snapshot(), Cf::Default).len(), PAIRS);
    }
}

#[test]
fn other_keys_are_an_error_of_their_own_and_change_nothing() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    [&dir, &other].into_iter().for_each(|dir| keys::encrypt(dir.path()));
    fill(&open(dir.path()).0);
    let before = files(dir.path());
    for disk in [Disk::new(dir.path()), keys::disk(other.path())] {
        assert!(matches!(open_on(&disk, dir.path()), Err(Error::Key { .. })));
    }
    assert!(files(dir.path()) == before);
}

#[test]
fn plain_files_are_rejected_once_plain_text_is_retired() {
    let [plain, encrypted] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    fill(&open(plain.path()).0);
    keys::encrypt(encrypted.path());
    let (engine, keyring) = open(encrypted.path());
    keys::retire(&engine, &keyring);
    fs::copy(encrypted.path().join(KEYS_FILE), plain.path().join(KEYS_FILE)).unwrap();
    let error = open_on(&keys::disk(plain.path()), plain.path()).unwrap_err();
    assert!(base::log::chain(&error).to_string().contains("is not encrypted"), "{error:?}");
}
