//! Files of other engines, and blocks in the wrong place.

use std::fs;
use std::path::{Path, PathBuf};

use base::{ClusterLevel, WallTime};
use crypto::{Keyring, MasterKey, MasterKeys};
use tempfile::TempDir;

use crate::disk::Disk;
use crate::lsm::manifest::Manifest;
use crate::lsm::sst::Codec;
use crate::lsm::sst::block::{Handle, u32_at};
use crate::lsm::sst::file::HEADER_BYTES;
use crate::{Batch, Cf, Compression, Engine, EngineConfig, Error, LsmEngine};

const CF: Cf = Cf::Default;
const KEYS: u32 = 300;
const LEVELS: [ClusterLevel; 2] = [ClusterLevel::V0_3, ClusterLevel::V0_4];

fn open_on(disk: &Disk, dir: &Path) -> LsmEngine {
    let config = EngineConfig {
        compression: Compression::None,
        ..EngineConfig::default()
    };
    LsmEngine::open_inline_on(disk, dir, &config).unwrap()
}

fn open(dir: &Path) -> LsmEngine {
    open_on(&Disk::new(dir), dir)
}

fn key(number: u32) -> String {
    format!("key{number:05}")
}

/// Writes one SST with several blocks, and returns its path.
fn fill(engine: &LsmEngine, keys: u32, value: u8) -> PathBuf {
    let mut batch = Batch::new();
    (0..keys).for_each(|number| batch.put(CF, key(number), vec![value; 100]));
    engine.write(batch).unwrap();
    engine.compact_range(CF, b"", b"").unwrap();
    engine.sst_paths(CF).remove(0)
}

/// Returns a closed engine and its SST. The SSTs of two such engines differ only in their values and IDs.
fn filled(level: ClusterLevel, keys: u32, value: u8) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.set_cluster_level(level);
    let path = fill(&engine, keys, value);
    drop(engine);
    (dir, path)
}

fn format_of(dir: &Path) -> String {
    let line = fs::read_to_string(dir.join("FORMAT")).unwrap();
    line.split_once(" key ").unwrap().0.to_owned()
}

fn first_value(engine: &LsmEngine) -> Option<u8> {
    match engine.get(CF, key(0).as_bytes()) {
        Err(Error::Corrupt { .. }) => None,
        other => Some(other.unwrap().expect("the key was written")[0]),
    }
}

fn scrub(engine: &LsmEngine) {
    assert!(engine.scrub(u64::MAX).unwrap().is_pass_complete);
}

/// Rewrites the manifest as release 0.3.0 would.
fn drop_ids_from_manifest(dir: &Path) {
    let (mut manifest, ..) = Manifest::read(dir, &Keyring::default()).unwrap();
    for run in manifest.families.iter_mut().flat_map(|family| &mut family.runs) {
        run.extents.iter_mut().for_each(|extent| extent.unique_id = 0);
    }
    Manifest::install(&manifest.prepare(&Disk::new(dir), dir, &crypto::Key::default()).unwrap()).unwrap();
}

#[test]
fn an_sst_of_another_engine_is_corrupt_until_the_right_one_is_back() {
    for level in LEVELS {
        let ((dir, path), (_other, foreign)) = (filled(level, KEYS, 1), filled(level, KEYS, 2));
        let original = fs::read(&path).unwrap();
        assert_eq!(path.file_name(), foreign.file_name());
        fs::copy(&foreign, &path).unwrap();
        for _ in 0..2 {
            let (engine, mut batch) = (open(dir.path()), Batch::new());
            assert_eq!(engine.corruptions()[0].file, path);
            assert_eq!(first_value(&engine), None);
            // The next manifest must keep the original's ID.
            batch.put(Cf::Lock, "key", "value");
            engine.write(batch).unwrap();
            engine.compact_range(Cf::Lock, b"", b"").unwrap();
        }
        fs::write(&path, original).unwrap();
        assert_eq!(first_value(&open(dir.path())), Some(1));
    }
}

#[test]
fn the_scrub_finds_an_sst_that_was_overwritten_while_open() {
    for level in LEVELS {
        let ((dir, path), (_other, foreign)) = (filled(level, KEYS, 1), filled(level, KEYS, 2));
        let engine = open(dir.path());
        fs::copy(&foreign, &path).unwrap();
        scrub(&engine);
        assert_eq!(engine.corruptions()[0].file, path);
    }
}

#[test]
fn a_manifest_without_ids_still_checks_the_key_range() {
    let ((dir, path), (_other, foreign)) = (filled(LEVELS[0], KEYS, 1), filled(LEVELS[0], KEYS - 1, 2));
    drop_ids_from_manifest(dir.path());
    assert_eq!(first_value(&open(dir.path())), Some(1));
    drop_ids_from_manifest(dir.path());
    fs::copy(&foreign, &path).unwrap();
    assert_eq!(first_value(&open(dir.path())), None);
}

#[test]
fn a_block_from_another_offset_or_file_is_corrupt() {
    let ((dir, path), (_other, foreign)) = (filled(LEVELS[1], KEYS, 1), filled(LEVELS[1], KEYS, 2));
    let (ours, theirs) = (fs::read(&path).unwrap(), fs::read(foreign).unwrap());
    let length = HEADER_BYTES + u32_at(&ours, 21);
    for (block, expected) in [(&ours[..length], Some(1)), (&theirs[..length], None)] {
        fs::write(&path, [block, &ours[length..]].concat()).unwrap();
        assert_eq!(first_value(&open(dir.path())), expected);
    }

    // A neighbor may differ in length, so the first block is read from a copy at the end of the file.
    fs::write(&path, &ours).unwrap();
    let engine = open(dir.path());
    let version = engine.core.readers.version();
    let file = &version[CF].extents().next().unwrap().sst.file;
    fs::write(&path, [&ours[..], &ours[..length]].concat()).unwrap();
    let read = |offset: usize| {
        let handle = Handle {
            offset: offset as u64,
            bytes: length,
        };
        file.read(handle, Codec::None, &mut Default::default())
    };
    assert!(read(0).is_ok());
    assert!(matches!(read(ours.len()), Err(Error::Corrupt { .. })));
}

#[test]
fn the_format_waits_for_the_level_and_the_scrub_converts_old_files() {
    let (dir, old) = filled(LEVELS[0], KEYS, 1);
    let (dir, disk) = (dir.path(), Disk::new(dir.path()));
    let engine = open_on(&disk, dir);
    let convert = || {
        scrub(&engine);
        engine.tick().unwrap();
        (format_of(dir), engine.sst_paths(CF))
    };
    assert_eq!(convert(), ("ferrite engine 2".to_owned(), vec![old.clone()]));
    engine.set_cluster_level(LEVELS[1]);
    disk.inject_free_bytes(Some(64 << 20));
    assert_eq!(convert().1, std::slice::from_ref(&old), "the disk is almost full");
    disk.inject_free_bytes(Some(1 << 30));
    let converted = convert();
    assert_eq!((&*converted.0, old.exists()), ("ferrite engine 5", false));
    assert_eq!(convert(), converted);
    drop(engine);

    // An offline tool does not set the level.
    let engine = open(dir);
    assert_eq!(first_value(&engine), Some(1));
    fill(&engine, KEYS, 2);
    let version = engine.core.readers.version();
    assert!(version[CF].extents().all(|extent| extent.sst.identity().binds_blocks));
}

#[test]
fn format_5_follows_the_encryption() {
    let (dir, _) = filled(LEVELS[1], KEYS, 1);
    for (is_encrypted, format) in [(true, "ferrite engine 5 (encrypted)"), (false, "ferrite engine 5")] {
        let dir = dir.path();
        let masters = MasterKeys::of(MasterKey::from_bytes(&[1; 32]).unwrap()).encrypting(is_encrypted);
        let keyring = Keyring::open(dir, &masters, crate::is_encrypted(dir), WallTime(0)).unwrap();
        let engine = open_on(&Disk::with_keyring(dir, keyring.clone()), dir);
        engine.compact_range(CF, b"", b"").unwrap();
        engine.reseal().unwrap();
        let usage = || Ok::<_, crypto::Error>(engine.key_usage());
        keyring.retire(usage, || engine.sync().map(Ok).unwrap()).unwrap();
        engine.reseal().unwrap();
        assert_eq!((&*format_of(dir), crate::is_encrypted(dir)), (format, is_encrypted));
        assert_eq!(first_value(&engine), Some(1));
    }
}
