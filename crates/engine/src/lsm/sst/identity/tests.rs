//! Files of other engines, and blocks in the wrong place.

use std::fs;
use std::path::{Path, PathBuf};

use base::WallTime;
use crypto::{Keyring, MasterKey, MasterKeys};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_128;

use crate::disk::Disk;
use crate::lsm::migrate::tests::{close_as_format_2, format_of};
use crate::lsm::sst::Codec;
use crate::lsm::sst::block::{Handle, u32_at};
use crate::lsm::sst::file::HEADER_BYTES;
use crate::{Batch, Cf, Compression, Engine, EngineConfig, Error, LsmEngine};

const CF: Cf = Cf::Default;
const KEYS: u32 = 300;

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
fn filled(close: fn(LsmEngine), keys: u32, value: u8) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let path = fill(&engine, keys, value);
    close(engine);
    (dir, path)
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

/// Writes a new manifest, which has the IDs of all SSTs.
fn commit(engine: &LsmEngine) {
    let mut batch = Batch::new();
    batch.put(Cf::Lock, "key", "value");
    engine.write(batch).unwrap();
    engine.compact_range(Cf::Lock, b"", b"").unwrap();
}

#[test]
fn an_sst_of_another_engine_is_corrupt_until_the_right_one_is_back() {
    for close in [close_as_format_2, drop] {
        let ((dir, path), (_other, foreign)) = (filled(close, KEYS, 1), filled(close, KEYS, 2));
        commit(&open(dir.path()));
        let original = fs::read(&path).unwrap();
        assert_eq!(path.file_name(), foreign.file_name());
        fs::copy(&foreign, &path).unwrap();
        for _ in 0..2 {
            let engine = open(dir.path());
            assert_eq!(engine.corruptions()[0].file, path);
            assert_eq!(first_value(&engine), None);
            // The next manifest must keep the original's ID.
            commit(&engine);
        }
        fs::write(&path, original).unwrap();
        assert_eq!(first_value(&open(dir.path())), Some(1));
    }
}

#[test]
fn the_scrub_finds_an_sst_that_was_overwritten_while_open() {
    for close in [close_as_format_2, drop] {
        let ((dir, path), (_other, foreign)) = (filled(close, KEYS, 1), filled(close, KEYS, 2));
        let engine = open(dir.path());
        fs::copy(&foreign, &path).unwrap();
        scrub(&engine);
        assert_eq!(engine.corruptions()[0].file, path);
    }
}

#[test]
fn a_manifest_without_ids_still_checks_the_key_range() {
    let ((dir, path), (_other, foreign)) = (filled(close_as_format_2, KEYS, 1), filled(close_as_format_2, KEYS - 1, 2));
    assert_eq!(first_value(&open(dir.path())), Some(1));
    fs::copy(&foreign, &path).unwrap();
    assert_eq!(first_value(&open(dir.path())), None);
}

#[test]
fn a_block_from_another_offset_or_file_is_corrupt() {
    let ((dir, path), (_other, foreign)) = (filled(drop, KEYS, 1), filled(drop, KEYS, 2));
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
fn a_block_with_repaired_checksums_fails_authentication() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, masters) = (dir.path(), MasterKeys::of(MasterKey::from_bytes(&[1; 32]).unwrap()));
    let disk = Disk::with_keyring(dir, Keyring::open(dir, &masters, false, WallTime(0)).unwrap());
    let engine = open_on(&disk, dir);
    let path = fill(&engine, KEYS, 1);
    let identity = engine.core.readers.version()[CF].extents().next().unwrap().sst.identity();
    drop(engine);
    let mut bytes = fs::read(&path).unwrap();
    let read_error = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        open_on(&disk, dir).get(CF, key(0).as_bytes()).unwrap_err().to_string()
    };
    bytes[40] ^= 1;
    assert!(read_error(&bytes).contains("checksum mismatch"));
    let checksum = xxh3_128(&bytes[HEADER_BYTES..][..u32_at(&bytes, 21)]);
    bytes[5..21].copy_from_slice(&checksum.to_le_bytes());
    let checksum = identity.header_checksum(&bytes[..29], 0);
    bytes[29..HEADER_BYTES].copy_from_slice(&checksum);
    assert!(read_error(&bytes).contains("authentication failed"));
}

#[test]
fn the_scrub_converts_old_files_if_the_disk_has_space() {
    let (dir, old) = filled(close_as_format_2, KEYS, 1);
    let (dir, disk) = (dir.path(), Disk::new(dir.path()));
    let engine = open_on(&disk, dir);
    let convert = || {
        scrub(&engine);
        engine.tick().unwrap();
        engine.sst_paths(CF)
    };
    disk.inject_free_bytes(Some(64 << 20));
    assert_eq!(convert(), std::slice::from_ref(&old), "the disk is almost full");
    disk.inject_free_bytes(Some(1 << 30));
    let converted = convert();
    assert!(!old.exists());
    assert_eq!(convert(), converted);
    assert_eq!(first_value(&engine), Some(1));
    let version = engine.core.readers.version();
    assert!(version[CF].extents().all(|extent| extent.sst.identity().binds_blocks));
}

#[test]
fn the_format_follows_the_encryption() {
    let (dir, _) = filled(drop, KEYS, 1);
    for (is_encrypted, format) in [(true, "ferrite engine 6 (encrypted)"), (false, "ferrite engine 6")] {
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
