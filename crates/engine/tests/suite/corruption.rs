//! Corrupt SSTs: what fails, what keeps working, and how the corruption is found and removed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::{ByteSize, MonoTime};
use bytes::Bytes;
use engine::{Batch, Cf, Corruption, Engine, EngineConfig, Error, LsmEngine};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use tempfile::TempDir;

use crate::common::{has_dictionary, keys, text};

const CF: Cf = Cf::RawDefault;
const KEYS: u32 = 3_000;

/// An inline engine and the pairs that were written to it.
struct Fixture {
    engine: LsmEngine,
    config: EngineConfig,
    model: BTreeMap<Bytes, Bytes>,
    rng: SmallRng,
    dir: TempDir,
}

fn config() -> EngineConfig {
    EngineConfig {
        memtable_size: ByteSize::kib(128),
        // Small enough that most SSTs get partitioned indexes.
        cache_size: ByteSize::kib(32),
        ..EngineConfig::default()
    }
}

fn open(dir: &Path, config: &EngineConfig) -> LsmEngine {
    LsmEngine::open_inline_on(&keys::disk(dir), dir, config).unwrap()
}

fn key(number: u32) -> Bytes {
    format!("key{number:05}").into()
}

fn contains(corruption: &Corruption, key: &Bytes) -> bool {
    (&corruption.start..&corruption.end).contains(&key)
}

/// Flips a bit in the byte that `at` chooses from the file's contents.
fn flip(path: &Path, at: impl FnOnce(&[u8]) -> usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = at(&bytes);
    bytes[at] ^= 4;
    fs::write(path, bytes).unwrap();
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        Fixture::create(seed, false)
    }

    /// A plain and an encrypted engine.
    fn both(seed: u64) -> impl Iterator<Item = Fixture> {
        [false, true]
            .into_iter()
            .map(move |is_encrypted| Fixture::create(seed, is_encrypted))
    }

    /// Starts with all keys in the bottom level.
    fn create(seed: u64, is_encrypted: bool) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        if is_encrypted {
            keys::encrypt(dir.path());
        }
        let mut fixture = Fixture {
            engine: open(dir.path(), &config()),
            config: config(),
            model: BTreeMap::new(),
            rng: SmallRng::seed_from_u64(seed),
            dir,
        };
        fixture.put(0..KEYS);
        fixture.engine.compact_range(CF, b"", b"").unwrap();
        fixture
    }

    fn reopen(self) -> Fixture {
        drop(self.engine);
        let engine = open(self.dir.path(), &self.config);
        Fixture { engine, ..self }
    }

    fn put(&mut self, numbers: impl IntoIterator<Item = u32>) {
        let mut batch = Batch::new();
        for number in numbers {
            let mut value = vec![0; 150];
            self.rng.fill_bytes(&mut value);
            self.model.insert(key(number), value.clone().into());
            batch.put(CF, key(number), value);
        }
        self.engine.write(batch).unwrap();
    }

    fn put_random(&mut self, count: usize) {
        let numbers: Vec<_> = (0..count).map(|_| self.rng.random_range(0..KEYS)).collect();
        self.put(numbers);
    }

    fn delete_range(&mut self, start: &Bytes, end: &Bytes) {
        self.engine.delete_range(CF, start, end).unwrap();
        self.model.retain(|key, _| !(start..end).contains(&key));
    }

    fn corrupt_a_data_block(&self) -> PathBuf {
        let path = self.engine.sst_paths(CF).remove(1);
        flip(&path, |bytes| bytes.len() / 2);
        path
    }

    fn scrub(&self) -> Vec<Corruption> {
        while !self.engine.scrub(20_000).unwrap().is_pass_complete {}
        self.engine.corruptions()
    }

    fn scan(&self, start: &[u8], end: &[u8], forward: bool) -> engine::Result<Vec<(Bytes, Bytes)>> {
        let mut cursor = self.engine.snapshot().cursor(CF, start, end)?;
        std::iter::from_fn(|| if forward { cursor.next() } else { cursor.prev() }.transpose()).collect()
    }

    /// Every read is correct, except that those in a reported range may fail.
    fn assert_reads(&self) {
        for key in (0..KEYS).map(key) {
            match self.engine.get(CF, &key) {
                Ok(value) => assert_eq!(value.as_ref(), self.model.get(&key), "{key:?}"),
                Err(Error::Corrupt { .. }) => assert!(self.engine.corruptions().iter().any(|found| contains(found, &key))),
                Err(error) => panic!("{key:?}: {error:?}"),
            }
        }
        let (mut corruptions, mut start) = (self.scrub(), Bytes::new());
        corruptions.sort_by_key(|corruption| corruption.start.clone());
        let ranges = corruptions.into_iter().map(|corruption| (corruption.start, corruption.end));
        for (end, next) in ranges.chain([(key(KEYS), key(KEYS))]) {
            if start < end {
                let expected = self.model.range(start.clone()..end.clone());
                let expected = expected.map(|(key, value)| (key.clone(), value.clone()));
                assert!(expected.clone().eq(self.scan(&start, &end, true).unwrap()));
                assert!(expected.rev().eq(self.scan(&start, &end, false).unwrap()));
            }
            start = start.max(next);
        }
    }

    /// Deletes the corrupt ranges, as a store does when it gives up their replicas.
    fn repair(&mut self) {
        for corruption in self.scrub() {
            self.delete_range(&corruption.start, &corruption.end);
        }
        (0..2).for_each(|_| self.engine.tick().unwrap());
        assert_eq!(self.scrub(), []);
        self.assert_reads();
    }
}

#[test]
fn a_corrupt_block_fails_only_its_own_key_range() {
    for fixture in Fixture::both(1) {
        let file = fixture.corrupt_a_data_block();
        assert_eq!(fixture.engine.corruptions(), []);
        assert!(matches!(fixture.scan(b"", b"", true), Err(Error::Corrupt { .. })));
        let [corruption] = fixture.engine.corruptions().try_into().unwrap();
        assert_eq!((corruption.cf, &corruption.file), (CF, &file));
        assert!(fixture.model.keys().filter(|key| contains(&corruption, key)).count() < 30);
        fixture.assert_reads();
    }
}

#[test]
fn the_scrub_reads_in_bounded_steps() {
    let fixture = Fixture::new(1);
    fixture.corrupt_a_data_block();
    for _ in 0..2 {
        let mut steps = vec![fixture.engine.scrub(10_000).unwrap()];
        while !steps.last().unwrap().is_pass_complete {
            steps.push(fixture.engine.scrub(10_000).unwrap());
        }
        assert!(steps.iter().all(|step| step.bytes < 20_000), "{steps:?}");
        assert!(steps.iter().map(|step| step.bytes).sum::<u64>() > u64::from(KEYS) * 150);
        assert_eq!(fixture.engine.corruptions().len(), 1);
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "polls a background thread")]
fn the_background_scrub_finds_corruption_without_reads() {
    let fixture = Fixture::new(1);
    fixture.corrupt_a_data_block();
    drop(fixture.engine);
    let engine = LsmEngine::open(fixture.dir.path(), &config()).unwrap();
    let deadline = MonoTime::now() + Duration::from_secs(120);
    while engine.corruptions().is_empty() {
        assert!(MonoTime::now() < deadline, "the scrub has found nothing");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The last replica of a range stays corrupt indefinitely.
#[test]
fn writes_and_compactions_continue_around_corruption() {
    for mut fixture in Fixture::both(1) {
        let file = fixture.corrupt_a_data_block();
        assert!(matches!(
            fixture.engine.compact_range(CF, b"", b""),
            Err(Error::Corrupt { .. })
        ));
        let corruptions = fixture.engine.corruptions();
        // More flushes than level 0 may have runs.
        (0..50).for_each(|_| fixture.put_random(600));
        assert!(
            fixture.engine.disk_bytes() < 4 * u64::from(KEYS) * 160,
            "{}",
            fixture.engine.disk_bytes()
        );
        assert_eq!(fixture.engine.corruptions(), corruptions);
        let mut fixture = fixture.reopen();
        fixture.assert_reads();
        assert!(file.exists());
        fixture.repair();
        assert!(!file.exists());
    }
}

#[test]
fn deleting_a_part_of_a_corrupt_range_keeps_the_rest_and_uncovers_nothing() {
    let mut fixture = Fixture::new(1);
    let older = fixture.engine.sst_paths(CF);
    fixture.put((0..KEYS).step_by(5));
    let newer = fixture.engine.sst_paths(CF).into_iter().filter(|path| !older.contains(path));
    let file = newer.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    flip(&file, |bytes| bytes.len() / 2);
    let [corruption] = fixture.scrub().try_into().unwrap();
    let middle = fixture
        .model
        .keys()
        .filter(|key| contains(&corruption, key))
        .nth(20)
        .unwrap()
        .clone();
    fixture.delete_range(&corruption.start, &middle);
    fixture.engine.tick().unwrap();
    assert_eq!(
        fixture.engine.corruptions(),
        [Corruption {
            start: middle,
            ..corruption
        }]
    );
    fixture.assert_reads();
    fixture.repair();
    assert!(!file.exists());
}

#[test]
fn a_range_deletion_removes_corruption_that_was_not_found_before() {
    let mut fixture = Fixture::new(1);
    fixture.corrupt_a_data_block();
    let [corruption] = fixture.scrub().try_into().unwrap();
    fixture = fixture.reopen();
    fixture.delete_range(&corruption.start, &corruption.end);
    assert_eq!(fixture.scrub(), []);
    fixture.assert_reads();
}

#[test]
fn a_corrupt_bloom_filter_loses_nothing() {
    for fixture in Fixture::both(1) {
        let file = fixture.engine.sst_paths(CF).remove(1);
        // The header of a block starts with a magic number and its type.
        flip(&file, |bytes| {
            bytes.windows(5).rposition(|header| header == b"LSM\x03\x02").unwrap() + 50
        });
        fixture.assert_reads();
        fixture.engine.tick().unwrap();
        assert_eq!((fixture.scrub(), file.exists()), (Vec::new(), false));
        fixture.assert_reads();
    }
}

#[test]
fn a_truncated_file_is_reported_at_startup() {
    for fixture in Fixture::both(1) {
        let file = fixture.engine.sst_paths(CF).remove(1);
        fs::File::options().write(true).open(&file).unwrap().set_len(1_000).unwrap();
        let mut fixture = fixture.reopen();
        assert_eq!(fixture.engine.corruptions()[0].file, file);
        (0..6).for_each(|_| fixture.put_random(600));
        fixture = fixture.reopen();
        fixture.assert_reads();
        fixture.repair();
        assert!(!file.exists());
    }
}

/// The second half of each run has blob files and dictionaries. `FERRITE_FLIP_SEEDS` sets the number of seeds.
#[test]
#[ignore = "slow: further rounds of random faults"]
fn random_bit_flips_never_cause_a_wrong_read_or_stop_the_engine() {
    let seeds = std::env::var("FERRITE_FLIP_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    for mut fixture in (0..seeds).flat_map(Fixture::both) {
        for step in 0..80 {
            if step == 40 {
                fixture.config.blob_threshold = ByteSize(100);
                fixture = fixture.reopen();
                let pairs = (KEYS / 2..KEYS).map(|number| (key(number), text(number)));
                fixture.engine.ingest(CF, &mut pairs.clone()).unwrap();
                fixture.model.extend(pairs);
                assert!(has_dictionary(&fixture.engine, CF));
            }
            let first = fixture.rng.random_range(0..KEYS);
            match fixture.rng.random_range(0..20) {
                0..4 => assert!(fixture.engine.flip_bit(&[CF], fixture.rng.random()).unwrap()),
                4 => fixture.delete_range(&key(first), &key(first + 100)),
                5 => fixture = fixture.reopen(),
                6 => fixture.assert_reads(),
                7 => fixture.engine.tick().unwrap(),
                8 => {
                    let mut batch = Batch::new();
                    for key in (first..first + 400).map(key) {
                        fixture.model.remove(&key);
                        batch.delete(CF, key);
                    }
                    fixture.engine.write(batch).unwrap();
                }
                _ => fixture.put_random(400),
            }
        }
        fixture.assert_reads();
        fixture.repair();
    }
}
