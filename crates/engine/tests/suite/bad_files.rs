//! Bit flips in each kind of file, and truncated or missing files. Each must cause an error, or leave a valid earlier state if
//! the loss is undetectable. None may cause a panic or a wrong result.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use engine::{Batch, Cf, Engine, Error};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tempfile::TempDir;

use crate::common;
use crate::common::{keys, small};

/// Values that the store below holds.
fn value(number: u32) -> String {
    format!("value {number} {}", "v".repeat(100))
}

const KEYS: u32 = 2000;

/// Each file is corrupted in a copy of all, so blob files would multiply the time. They have tests of their own.
fn config() -> engine::EngineConfig {
    common::without_blobs(small())
}

/// A store with tables in each family and a log that is not flushed; every batch synced.
fn store(dir: &Path) {
    let engine = common::open(dir, &config()).unwrap();
    for number in 0..KEYS {
        let mut batch = Batch::new();
        for cf in Cf::ALL {
            batch.put(cf, format!("key{number:05}"), value(number));
        }
        engine.write(batch).unwrap();
    }
    engine.sync().unwrap();
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path))
        } else {
            found.push(path)
        }
    }
    found.sort();
    found
}

fn copy(from: &Path, to: &Path) {
    for file in files(from) {
        let target = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(&file, &target).unwrap();
    }
    fs::create_dir_all(to.join("log")).unwrap();
}

/// Opens the engine, reads everything and returns the number of batches. Panics unless they are a correct prefix.
fn read_all(dir: &Path) -> engine::Result<u32> {
    let engine = common::open(dir, &config())?;
    let snapshot = engine.snapshot();
    let mut counts = BTreeMap::new();
    for cf in Cf::ALL {
        let mut cursor = snapshot.cursor(cf, b"", b"")?;
        let mut number = 0;
        while let Some((key, found)) = cursor.next()? {
            assert_eq!(key, format!("key{number:05}"), "{}", cf.name());
            assert_eq!(found, value(number), "{}", cf.name());
            number += 1;
        }
        counts.insert(number, cf);
        for number in (0..KEYS).step_by(97) {
            let found = snapshot.get(cf, format!("key{number:05}").as_bytes())?;
            assert!(found.is_none_or(|found| found == value(number)), "{} {number}", cf.name());
        }
    }
    assert_eq!(counts.len(), 1, "families differ: {counts:?}");
    Ok(*counts.first_key_value().unwrap().0)
}

fn is_corruption_error(error: &Error) -> bool {
    matches!(error, Error::Corrupt { .. } | Error::Format { .. })
}

/// Declares each test for a plain and for an encrypted directory.
macro_rules! suite {
    ($($test:ident)*) => {
        mod plain { $(#[test] fn $test() { super::$test(tempfile::tempdir().unwrap()); })* }
        mod encrypted { $(#[test] fn $test() { super::$test(super::encrypted_dir()); })* }
    };
}

suite! { flipped_bits truncated_wal missing_files }

fn encrypted_dir() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    keys::encrypt(dir.path());
    dir
}

fn flipped_bits(whole: TempDir) {
    store(whole.path());
    let mut random = StdRng::seed_from_u64(3);
    let mut kinds: BTreeMap<String, (u32, u32)> = BTreeMap::new();
    for file in files(whole.path()) {
        let name = file.strip_prefix(whole.path()).unwrap().to_path_buf();
        let len = fs::metadata(&file).unwrap().len() as usize;
        let tries = if len == 0 { 0 } else { 4 };
        for _ in 0..tries {
            let dir = tempfile::tempdir().unwrap();
            copy(whole.path(), dir.path());
            let mut bytes = fs::read(&file).unwrap();
            // Half of the flips hit the trailer at the end of the file.
            let at = if random.random() {
                random.random_range(0..len)
            } else {
                len - 1 - random.random_range(0..len.min(200))
            };
            bytes[at] ^= 1 << random.random_range(0..8);
            fs::write(dir.path().join(&name), bytes).unwrap();
            let outcome = read_all(dir.path());
            let kind = name.components().nth(1).map_or(name.clone(), |part| part.as_os_str().into());
            let kind = kind
                .display()
                .to_string()
                .trim_matches(|c: char| c.is_ascii_digit())
                .to_owned();
            let seen = kinds.entry(kind).or_default();
            match outcome {
                // The flip hit unused bytes, or a WAL mark after the last batch.
                Ok(count) => {
                    assert_eq!(
                        count,
                        KEYS,
                        "{} byte {at}: batches were lost without an error",
                        name.display()
                    );
                    seen.1 += 1;
                }
                Err(error) => {
                    assert!(is_corruption_error(&error), "{} byte {at}: {error:?}", name.display());
                    seen.0 += 1;
                }
            }
        }
    }
    println!("kind: (rejected, harmless) {kinds:?}");
    let detected: u32 = kinds.values().map(|(detected, _)| detected).sum();
    assert!(detected > 20, "{kinds:?}");
}

fn truncated_wal(whole: TempDir) {
    {
        let engine = common::open(whole.path(), &Default::default()).unwrap();
        for number in 0..KEYS {
            let mut batch = Batch::new();
            for cf in Cf::ALL {
                batch.put(cf, format!("key{number:05}"), value(number));
            }
            engine.write(batch).unwrap();
        }
    }
    let log = files(&whole.path().join("log")).pop().unwrap();
    let len = fs::metadata(&log).unwrap().len();
    let mut random = StdRng::seed_from_u64(5);
    for _ in 0..12 {
        let dir = tempfile::tempdir().unwrap();
        copy(whole.path(), dir.path());
        let cut = random.random_range(0..len);
        let copied = dir.path().join("log").join(log.file_name().unwrap());
        fs::OpenOptions::new()
            .write(true)
            .open(&copied)
            .unwrap()
            .set_len(cut)
            .unwrap();
        let count = read_all(dir.path()).unwrap();
        let about = (u64::from(KEYS) * cut / len) as u32;
        assert!(count.abs_diff(about) <= 20, "cut to {cut} of {len}: {count} batches");
        // The truncated batches stay lost, and new writes succeed.
        let engine = common::open(dir.path(), &config()).unwrap();
        let mut batch = Batch::new();
        batch.put(Cf::Lock, "new", "batch");
        engine.write(batch).unwrap();
        drop(engine);
        let engine = common::open(dir.path(), &config()).unwrap();
        assert!(engine.get(Cf::Lock, b"new").unwrap().is_some());
    }
}

fn missing_files(whole: TempDir) {
    store(whole.path());
    for file in files(whole.path()) {
        let name = file.strip_prefix(whole.path()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        copy(whole.path(), dir.path());
        fs::remove_file(dir.path().join(name)).unwrap();
        match read_all(dir.path()) {
            // Nothing else refers to the newest WAL segment, so its loss looks like a truncation.
            Ok(count) => assert!(
                count == KEYS || name.starts_with("log"),
                "{} is missing: only {count} batches",
                name.display()
            ),
            Err(Error::Key { .. }) if name == Path::new(crypto::KEYS_FILE) => {}
            Err(error) => assert!(is_corruption_error(&error), "{} is missing: {error:?}", name.display()),
        }
    }
}

#[test]
fn other_formats_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    store(dir.path());
    for text in ["ferrite engine 2 key 00000001\n", "", "something else"] {
        fs::write(dir.path().join("FORMAT"), text).unwrap();
        let error = common::open(dir.path(), &config()).unwrap_err();
        assert!(matches!(error, Error::Format { .. }), "{text:?}: {error:?}");
    }
}

#[test]
fn an_interrupted_creation_is_begun_again() {
    let whole = tempfile::tempdir().unwrap();
    common::open(whole.path(), &config()).unwrap();
    for keep in ["", "default", "log"] {
        let dir = tempfile::tempdir().unwrap();
        for file in files(whole.path()) {
            let name = file.strip_prefix(whole.path()).unwrap();
            if name.starts_with(keep) && !keep.is_empty() {
                let target = dir.path().join(name);
                fs::create_dir_all(target.parent().unwrap()).unwrap();
                let bytes = if keep == "log" { Vec::new() } else { fs::read(&file).unwrap() };
                fs::write(target, bytes).unwrap();
            }
        }
        assert_eq!(read_all(dir.path()).unwrap(), 0, "left: {keep:?}");
    }
}
