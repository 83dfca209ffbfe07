//! The upgrade from format 1, in which `lsm-tree` kept a list of SSTs for each column family.
//!
//! The lists become one manifest. The SSTs and the WAL stay as they are. Until `FORMAT` is replaced the directory is still
//! valid in format 1, so an interrupted upgrade starts again.

use std::fs;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

use crate::disk::Disk;
use crate::lsm::dir::sync_dir;
use crate::lsm::manifest::{ExtentRecord, FamilyRecord, Manifest, RunRecord};
use crate::lsm::sst::{Expected, Files, corrupt, read_error, take};
use crate::{Cf, Error, Result};

/// Names the current list (`v<number>`) and holds its checksum.
const CURRENT: &str = "current";

/// An SST in a list of format 1.
struct Listed {
    id: u64,
    /// Added to the sequence numbers in the file, if it was ingested.
    seqno_offset: u64,
}

/// Returns the manifest that is equivalent to the directory's lists. Changes nothing.
pub fn convert(disk: &Disk, dir: &Path) -> Result<Manifest> {
    let files = Files::new(disk, dir, 0);
    let family = |cf: Cf| {
        if cf.is_raw() {
            Ok(FamilyRecord::default())
        } else {
            convert_family(dir, cf, &files)
        }
    };
    Ok(Manifest {
        families: Cf::ALL.into_iter().map(family).collect::<Result<_>>()?,
        ..Manifest::default()
    })
}

fn convert_family(dir: &Path, cf: Cf, files: &Files) -> Result<FamilyRecord> {
    let dir = dir.join(cf.name());
    let levels = parse_list(&read_list(&dir)?).ok_or_else(|| corrupt(&dir, "the SST list has an unknown format"))?;
    // Only level 0 can have several runs now. Moving the upper levels there keeps the order of the runs.
    let last_of_level0 = levels.iter().rposition(|runs| runs.len() > 1).unwrap_or(0);
    let mut family = FamilyRecord::default();
    for (level, runs) in levels.into_iter().enumerate() {
        for run in runs {
            for listed in &run {
                let seqno = files.open(cf, listed.id, &Expected::default())?.highest_seqno + listed.seqno_offset;
                family.flushed = family.flushed.max(seqno);
            }
            let extent = |listed: &Listed| ExtentRecord {
                sst: listed.id,
                ..ExtentRecord::default()
            };
            family.runs.push(RunRecord {
                level: if level <= last_of_level0 { 0 } else { level as u32 },
                extents: run.iter().map(extent).collect(),
            });
        }
    }
    Ok(family)
}

/// Reads the current list and verifies its checksum.
fn read_list(dir: &Path) -> Result<Vec<u8>> {
    let current_path = dir.join(CURRENT);
    let current = fs::read(&current_path).map_err(|e| read_error(&current_path, e))?;
    let Ok(current) = <[u8; 25]>::try_from(current) else {
        return Err(corrupt(&current_path, "has the wrong length"));
    };
    let number = u64::from_le_bytes(current[..8].try_into().expect("eight bytes"));
    let checksum = u128::from_le_bytes(current[8..24].try_into().expect("sixteen bytes"));
    let path = dir.join(format!("v{number}"));
    let list = fs::read(&path).map_err(|e| read_error(&path, e))?;
    if current[24] != 0 || xxh3_128(&list) != checksum {
        return Err(corrupt(&path, "checksum mismatch"));
    }
    Ok(list)
}

/// Returns the SSTs by level and run, newest first.
fn parse_list(list: &[u8]) -> Option<Vec<Vec<Vec<Listed>>>> {
    let sections = sfa::Reader::from_reader(&mut std::io::Cursor::new(list)).ok()?;
    let mut rest = list.get(sections.toc().section(b"tables")?.pos() as usize..)?;
    let mut levels = Vec::new();
    for _ in 0..u8::from_le_bytes(take(&mut rest)?) {
        let mut runs = Vec::new();
        for _ in 0..u8::from_le_bytes(take(&mut rest)?) {
            let mut run = Vec::new();
            for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
                let id = u64::from_le_bytes(take(&mut rest)?);
                let _checksum: [u8; 1 + 16] = take(&mut rest)?;
                let seqno_offset = u64::from_le_bytes(take(&mut rest)?);
                run.push(Listed { id, seqno_offset });
            }
            runs.push(run);
        }
        levels.push(runs);
    }
    Some(levels)
}

/// Deletes the lists of format 1 from a directory that has the current format.
pub fn remove_old_lists(dir: &Path) -> Result<()> {
    for cf in Cf::ALL {
        let family = dir.join(cf.name());
        if !family.join(CURRENT).exists() {
            continue;
        }
        // After a crash the new `FORMAT` may be only in the page cache.
        sync_dir(dir)?;
        let io = |e| Error::from_io("remove the SST lists of format 1", &family, e);
        for file in fs::read_dir(&family).map_err(io)? {
            let file = file.map_err(io)?;
            if file.file_name().as_encoded_bytes().starts_with(b"v") {
                fs::remove_file(file.path()).map_err(io)?;
            }
        }
        fs::remove_file(family.join(CURRENT)).map_err(io)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use bytes::Bytes;
    use lsm_tree::compaction::Leveled;
    use lsm_tree::{AbstractTree, SequenceNumberCounter};
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::lsm::migrate::FORMAT_1;
    use crate::lsm::record::Body;
    use crate::lsm::{format, log};
    use crate::{Batch, Engine, EngineConfig, LsmEngine};

    fn key(number: u32) -> Bytes {
        format!("{number:04}").into()
    }

    /// Writes a directory of format 1 with several levels, several versions of a key in one SST, an ingestion and a WAL.
    fn write_format_1(dir: &Path) -> BTreeMap<Bytes, Bytes> {
        let seqno = SequenceNumberCounter::new(1);
        let open = |cf: Cf| lsm_tree::Config::new(dir.join(cf.name()), seqno.clone(), Default::default()).open();
        let [tree, ..] = [Cf::Default, Cf::Lock, Cf::Write, Cf::Local].map(|cf| open(cf).unwrap());
        let (mut model, mut rng) = (BTreeMap::new(), SmallRng::seed_from_u64(1));
        for round in 0..30 {
            for _ in 0..300 {
                let (key, seqno) = (key(rng.random_range(0..2000)), seqno.next());
                if rng.random_ratio(1, 4) {
                    tree.remove(&*key, seqno);
                    model.remove(&key);
                } else {
                    let value = Bytes::from(format!("{seqno:060}"));
                    tree.insert(&*key, &*value, seqno);
                    model.insert(key, value);
                }
            }
            tree.flush_active_memtable(0).unwrap();
            for _ in 0..if round < 28 { 10 } else { 0 } {
                let strategy = Leveled::default().with_table_target_size(16 << 10);
                tree.compact(Arc::new(strategy), 0).unwrap();
            }
        }
        assert!(tree.current_version().iter_levels().filter(|level| !level.is_empty()).count() >= 2);

        let disk = Disk::new(dir);
        let wal_key = format::create_wal(&disk, dir).unwrap();
        let found = log::replay(&dir.join("log"), wal_key, disk.keyring(), 0, |_, _| {}).unwrap();
        let mut wal = log::Writer::create(&disk, &dir.join("log"), wal_key, &found).unwrap();
        let mut append = |number: u32, value: &'static str| {
            let mut batch = Batch::new();
            batch.put(Cf::Default, key(number), value);
            wal.append(seqno.next(), &Body::encode(batch.ops())).unwrap();
        };
        append(1, "replaced by the ingestion, and must not be replayed");
        let mut ingestion = tree.ingestion().unwrap();
        ingestion.write(&*key(1), "ingested").unwrap();
        ingestion.finish().unwrap();
        append(2, "only in the WAL");
        wal.sync_locked().unwrap();
        model.extend([(key(1), "ingested".into()), (key(2), "only in the WAL".into())]);
        let (name, key) = (FORMAT_1, wal_key);
        format::Format { name, key }.write(dir).unwrap();
        model
    }

    fn assert_holds(engine: &LsmEngine, model: &BTreeMap<Bytes, Bytes>) {
        let cursor = || engine.snapshot().cursor(Cf::Default, b"", b"").unwrap();
        let (mut forward, mut backward) = (cursor(), cursor());
        assert!(std::iter::from_fn(|| forward.next().unwrap()).eq(model.clone()));
        assert!(std::iter::from_fn(|| backward.prev().unwrap()).eq(model.clone().into_iter().rev()));
        for key in (0..2000).map(key) {
            assert_eq!(engine.get(Cf::Default, &key).unwrap().as_ref(), model.get(&key));
        }
    }

    #[test]
    fn format_1_opens_with_all_data() {
        let dir = tempfile::tempdir().unwrap();
        let model = write_format_1(dir.path());
        fs::write(dir.path().join("MANIFEST"), "from an interrupted upgrade").unwrap();
        for _ in 0..2 {
            let engine = LsmEngine::open(dir.path(), &EngineConfig::default()).unwrap();
            assert_holds(&engine, &model);
            engine.compact_range(Cf::Default, b"", b"").unwrap();
            assert_holds(&engine, &model);
        }
        assert_eq!(fs::read_dir(dir.path().join("default")).unwrap().count(), 1);
    }

    #[test]
    fn corrupt_list_stops_the_upgrade() {
        let dir = tempfile::tempdir().unwrap();
        write_format_1(dir.path());
        fs::write(dir.path().join("lock/v0"), "corrupt").unwrap();
        let error = LsmEngine::open(dir.path(), &EngineConfig::default()).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{error:?}");
        let format = fs::read_to_string(dir.path().join("FORMAT")).unwrap();
        assert!(format.starts_with(FORMAT_1));
    }
}
