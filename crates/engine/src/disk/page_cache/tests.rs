use std::os::unix::fs::FileExt;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::{Batch, Cf, Engine, EngineConfig, LsmEngine};

const CF: Cf = Cf::RawDefault;
const MIB: u64 = 1 << 20;
const WHOLE: Range<u64> = 0..1 << 30;

/// Writes one key in `step` of 16 MiB that do not compress, and compacts all data.
fn load(engine: &LsmEngine, step: usize) {
    let (rng, mut batch) = (&mut SmallRng::seed_from_u64(1), Batch::new());
    for number in (0..2048).step_by(step) {
        let mut value = vec![0; 8 << 10];
        rng.fill_bytes(&mut value);
        batch.put(CF, format!("key{number:05}"), value);
    }
    engine.write(batch).unwrap();
    engine.compact_range(CF, b"", b"").unwrap();
}

fn files(dir: &Path) -> Vec<File> {
    let entries = std::fs::read_dir(dir.join(CF.name()).join("tables")).unwrap();
    Vec::from_iter(entries.map(|entry| File::open(entry.unwrap().path()).unwrap()))
}

fn cached_bytes(file: &File, range: Range<u64>) -> u64 {
    let end = range.end.min(file.metadata().unwrap().len());
    let missing: u64 = (uncached_ranges(file, range.start..end).iter())
        .map(|hole| hole.end.min(end) - hole.start)
        .sum();
    end - range.start - missing
}

fn total_cached_bytes(dir: &Path) -> u64 {
    files(dir).iter().map(|file| cached_bytes(file, WHOLE)).sum()
}

fn evict_all(dir: &Path) {
    files(dir).iter().for_each(|file| evict(file, &WHOLE));
    assert!(total_cached_bytes(dir) < MIB);
}

#[test]
fn the_scrub_keeps_the_pages_that_were_cached_and_adds_few() {
    if !testkit::has_or_skip(testkit::Capability::PageEviction) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap();
    load(&engine, 1);
    evict_all(dir.path());
    let largest = files(dir.path())
        .into_iter()
        .max_by_key(|file| file.metadata().unwrap().len());
    let (file, hot) = (largest.unwrap(), MIB..MIB + 4096);
    file.read_exact_at(&mut [0; 4096], hot.start).unwrap();
    while !engine.scrub(MIB).unwrap().is_pass_complete {}
    assert_eq!(cached_bytes(&file, hot), 4096);
    assert!(total_cached_bytes(dir.path()) < 4 * MIB);
}

#[test]
fn a_compaction_caches_its_output_only_if_its_input_was_cached() {
    if !testkit::has_or_skip(testkit::Capability::PageEviction) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap();
    load(&engine, 1);
    assert!(total_cached_bytes(dir.path()) > 8 * MIB);
    evict_all(dir.path());
    load(&engine, 100);
    assert!(total_cached_bytes(dir.path()) < 8 * MIB);
}

#[test]
fn a_probe_backs_off_while_it_misses() {
    let (file, probe) = (tempfile::tempfile().unwrap(), Probe::default());
    let is_cached = || probe.read(&file, &mut [0], 0);
    assert!((0..101).all(|_| !is_cached()));
    file.write_all_at(b"x", 0).unwrap();
    if !testkit::has_or_skip(testkit::Capability::NowaitReads) {
        return;
    }
    assert_eq!((0..100).take_while(|_| !is_cached()).count(), usize::from(SKIPS_MAX));
    assert!((0..100).all(|_| is_cached()));
}
