//! Directories of format 2, whose SSTs the `lsm-tree` crate writes. `tests/releases` has directories of the other formats.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use base::ByteSize;
use bytes::Bytes;
use lsm_tree::{CompressionType, InternalValue, ValueType};
use testkit::power::{self, Effort};

use super::*;
use crate::lsm::format::{self, FORMAT_FILE};
use crate::lsm::sst::{Access, SstCursor, key_hash};
use crate::{Batch, Cf, Engine, EngineConfig, LsmEngine};

const CF: Cf = Cf::Default;

/// Closes `engine`, and rewrites its directory in format 2: the SSTs have no IDs, summaries, blob files or encryption.
pub fn close_as_format_2(engine: LsmEngine) {
    engine.core.flush_now().unwrap();
    let (disk, dir) = (engine.core.files.disk.clone(), engine.core.dir.clone());
    let version = engine.core.readers.version();
    let extents = Cf::ALL.into_iter().flat_map(|cf| version[cf].extents());
    let ssts = BTreeMap::from_iter(extents.map(|extent| (extent.sst.path().to_owned(), extent.sst.clone())));
    for (path, sst) in ssts {
        let writer = lsm_tree::table::Writer::new(path.with_extension("old"), sst.id, 0).unwrap();
        let mut writer = writer.use_data_block_compression(CompressionType::Lz4);
        let mut open = SstCursor::open(sst.clone(), &sst.span.start, &sst.span.end, Access::Forward).unwrap();
        while let Some(mut cursor) = open {
            let key = cursor.entry.key();
            let entry = match sst.get(key, key_hash(key)).unwrap().unwrap() {
                Some(value) => InternalValue::from_components(key, &*value, 0, ValueType::Value),
                None => InternalValue::new_tombstone(key, 0),
            };
            writer.write(entry).unwrap();
            open = cursor.advance().unwrap().then_some(cursor);
        }
        writer.finish().unwrap();
        fs::rename(path.with_extension("old"), path).unwrap();
    }
    let mut manifest = Manifest::of(&version, None);
    drop((version, engine));
    for run in manifest.families.iter_mut().flat_map(|family| &mut family.runs) {
        run.extents.iter_mut().for_each(|extent| extent.unique_id = 0);
    }
    Manifest::install(&manifest.prepare(&disk, &dir, &Key::default()).unwrap()).unwrap();
    rename_format(&dir, "ferrite engine 2");
}

pub fn format_of(dir: &Path) -> String {
    let line = fs::read_to_string(dir.join(FORMAT_FILE)).unwrap();
    line.split_once(" key ").unwrap().0.to_owned()
}

fn rename_format(dir: &Path, name: &'static str) {
    let format = format::read_format(dir).unwrap().unwrap();
    Format { name, ..format }.write(dir).unwrap();
}

fn open(dir: &Path) -> Result<LsmEngine> {
    let config = EngineConfig {
        memtable_size: ByteSize::kib(64),
        ..EngineConfig::default()
    };
    let disk = Disk::new(dir);
    disk.inject_free_bytes(Some(1 << 30));
    LsmEngine::open_inline_on(&disk, dir, &config)
}

fn pairs() -> impl Iterator<Item = (Bytes, Bytes)> {
    let key = |number| format!("{number:010} is the number of an order that was paid in euros, and shipped in a green parcel");
    (0..600).map(move |number| (key(number).into(), Bytes::new()))
}

fn old_directory() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    engine.ingest(CF, &mut pairs()).unwrap();
    close_as_format_2(engine);
    dir
}

fn must_have_all_pairs(engine: &dyn Engine) {
    let mut cursor = engine.snapshot().cursor(CF, b"", b"").unwrap();
    assert!(std::iter::from_fn(|| cursor.next().unwrap()).eq(pairs()));
    assert!(pairs().all(|(key, value)| engine.get(CF, &key).unwrap() == Some(value)));
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match fs::read(&path) {
        Ok(bytes) => [(path, bytes)].into(),
        Err(_) => files(&path),
    };
    paths.flat_map(read).collect()
}

#[test]
fn reading_changes_nothing_and_opening_raises_the_format() {
    for name in &OLD_FORMATS[1..] {
        let dir = old_directory();
        let (dir, disk) = (dir.path(), Disk::new(dir.path()));
        rename_format(dir, name);
        assert_eq!(crate::is_encrypted(dir), name.ends_with("(encrypted)"));
        let before = files(dir);
        assert!(crate::peek(&disk, dir, CF).unwrap().is_some());
        let read_only = crate::open_read_only(&disk, dir).unwrap();
        must_have_all_pairs(&*read_only);
        assert!(read_only.delete_range(CF, b"", b"").is_err() && read_only.write(Batch::new()).is_err());
        drop(read_only);
        assert!(files(dir) == before, "{name}");

        must_have_all_pairs(&open(dir).unwrap());
        assert_eq!(format_of(dir), "ferrite engine 6");
    }
}

#[test]
fn a_directory_that_does_not_open_keeps_its_format() {
    let dir = old_directory();
    fs::write(dir.path().join("MANIFEST"), "corrupt").unwrap();
    assert!(open(dir.path()).is_err());
    assert_eq!(format_of(dir.path()), "ferrite engine 2");
}

/// An old release would misread new files and records, so a directory that it accepts must have none.
#[test]
fn the_format_is_durable_before_any_new_form_and_the_rewrite_survives_cuts() {
    let dir = old_directory();
    let recording = power::record(dir.path(), |progress| {
        let (engine, mut batch) = (open(dir.path()).unwrap(), Batch::new());
        progress.raise(1);
        batch.put(Cf::Lock, "compressed", vec![0; 10_000]);
        engine.write(batch).and_then(|()| engine.sync()).unwrap();
        engine.scrub(u64::MAX).and_then(|_| engine.tick()).unwrap();
        let version = engine.core.readers.version();
        assert!(version[CF].extents().all(|extent| !is_old(&extent.sst)));
        assert!(version[CF].extents().any(|extent| extent.sst.has_dictionary()));
    });
    recording.check(Effort::EverySync { recoveries: 2 }, |dir, progress| {
        assert!(progress.get() == 0 || format_of(dir) == "ferrite engine 6");
        must_have_all_pairs(&open(dir).unwrap());
        progress.raise(1);
    });
}
