//! Manifests of a store with 16,000 SSTs, and those that contradict themselves.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::lsm::format;
use crate::lsm::made_up::{MadeUp, span};
use crate::{Batch, Engine, EngineConfig, LsmEngine};

const SSTS: u64 = 16_000;
const CF: Cf = Cf::Write;

fn bases(dir: &Path) -> usize {
    let names = fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().contains("base")).count()
}

fn assert_stored(dir: &Path, version: &Version) {
    let (mut stored, ..) = Manifest::read(dir, &Keyring::default()).unwrap();
    (stored.base, stored.base_has_ids) = (0, false);
    assert!(stored.encode_to_vec() == Manifest::of(version, None).encode_to_vec());
}

#[test]
fn a_change_writes_a_small_part_of_a_large_manifest() {
    let (dir, ssts, rng) = (tempfile::tempdir().unwrap(), MadeUp::new(), &mut SmallRng::seed_from_u64(1));
    let (dir, bottom) = (dir.path(), Position::of_level(BOTTOM));
    let disk = Disk::new(dir);
    let mut writer = ManifestWriter::new(
        &disk,
        dir,
        format::prepare(&disk, dir).unwrap(),
        None,
        Usage::default(),
        1 << 20,
    );
    let mut commit = |version: &Version| {
        let prepared = writer.prepare(version)?;
        writer.install(prepared)
    };
    let mut version = Version::default();
    version[CF].insert(bottom, ssts.extents(0..100 * SSTS, 100 * SSTS, 100));
    let whole_bytes = Manifest::of(&version, None).encoded_len() as u64;

    disk.inject_free_bytes(Some(whole_bytes + 10));
    assert!(commit(&version).unwrap_err().is_transient());
    assert_eq!(bases(dir), 0);
    assert_stored(dir, &Version::default());

    disk.inject_free_bytes(Some(u64::MAX / 2));
    for change in 1..=60 {
        let start = rng.random_range(0..100 * SSTS);
        version[CF].remove(bottom, &span(start..start + 800));
        version[CF].insert(bottom, ssts.extents(start..start + 800, 800, 100));
        commit(&version).unwrap();
        if change % 20 == 0 {
            assert_stored(dir, &version);
        }
    }
    let written = u64::MAX / 2 - disk.free_bytes().unwrap();
    assert!(
        (2 * whole_bytes..4 * whole_bytes).contains(&written),
        "{written} of {whole_bytes}"
    );
    assert_eq!(bases(dir), 1);
}

#[test]
fn overlapping_extents_with_a_valid_checksum_are_an_error() {
    for repeats_the_run in [false, true] {
        let (dir, config, mut batch) = (tempfile::tempdir().unwrap(), EngineConfig::default(), Batch::new());
        let (dir, engine) = (dir.path(), LsmEngine::open(dir.path(), &config).unwrap());
        batch.put(CF, "key", "value");
        engine.write(batch).unwrap();
        engine.compact_range(CF, b"", b"").unwrap();
        drop(engine);

        let (mut manifest, ..) = Manifest::read(dir, &Keyring::default()).unwrap();
        let runs = &mut manifest.families[CF as usize].runs;
        let (level, extents) = (BOTTOM.into(), runs[0].extents.clone());
        runs[0].level = level;
        if repeats_the_run {
            runs.push(RunRecord { level, extents });
        } else {
            runs[0].extents.extend(extents);
        }
        manifest.write(&Disk::new(dir), &dir.join(FILE), &Key::default()).unwrap();
        let error = LsmEngine::open(dir, &config).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{error:?}");
    }
}

#[test]
fn the_ids_of_a_base_are_void_once_an_older_release_has_referred_to_it() {
    let (dir, ssts, mut version) = (tempfile::tempdir().unwrap(), MadeUp::new(), Version::default());
    let (dir, disk, key) = (dir.path(), Disk::new(dir.path()), Key::default());
    version[CF].insert(Position::of_level(BOTTOM), ssts.extents(0..1, 1, 1));
    let mut manifest = Manifest::of(&version, Some(&Base::new(1, Manifest::of(&version, None))));
    let mut whole = Manifest::of(&version, None);
    whole.families[CF as usize].runs[0].extents[0].unique_id = 7;
    whole.write(&disk, &Base::path(dir, 1), &key).unwrap();
    for (base_has_ids, unique_id) in [(true, 7), (false, 0)] {
        manifest.base_has_ids = base_has_ids;
        manifest.write(&disk, &dir.join(FILE), &key).unwrap();
        let (read, ..) = Manifest::read(dir, &Keyring::default()).unwrap();
        assert_eq!(read.families[CF as usize].runs[0].extents[0].unique_id, unique_id);
    }
    // The base's record is for another file with the same number and bounds.
    let abbreviated = Manifest::of(&version, Some(&Base::new(1, whole)));
    assert_eq!(abbreviated.families[CF as usize].runs[0].extents[0].base_count, 0);
}

/// `docs/reference/formats.md` describes these fields.
#[test]
fn golden() {
    let (ssts, bottom, mut version) = (MadeUp::new(), Position::of_level(BOTTOM), Version::default());
    version[Cf::Default].insert(bottom, ssts.extents(0..3, 3, 1));
    let base = Base::new(7, Manifest::of(&version, None));
    version[Cf::Default].remove(bottom, &span(0..1));
    let bytes = Manifest::of(&version, Some(&base)).encode_to_vec();
    assert_eq!(
        hex::encode(bytes),
        format!("0a0a12080806120420012802{}10071801", "0a00".repeat(6))
    );
}
