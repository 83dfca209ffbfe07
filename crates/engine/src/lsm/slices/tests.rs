//! Checks the summaries against scans, and counts what they read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base::{ByteSize, WallTime, codec};
use bytes::Bytes;
use crypto::{Keyring, MasterKey, MasterKeys};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::disk::Disk;
use crate::lsm::migrate::tests::close_as_format_2;
use crate::{Batch, Cursor, Engine, EngineConfig, LsmEngine, Snapshot};

const RAW: Cf = Cf::RawDefault;
const KEYS: u32 = 1500;

fn config(memtable_kib: u64) -> EngineConfig {
    EngineConfig {
        memtable_size: ByteSize::kib(memtable_kib),
        cache_size: ByteSize::kib(memtable_kib),
        blob_threshold: ByteSize(2000),
        ..EngineConfig::default()
    }
}

fn open(dir: &Path, memtable_kib: u64) -> LsmEngine {
    LsmEngine::open_inline(dir, &config(memtable_kib)).unwrap()
}

fn key(number: u32) -> Bytes {
    [&b"z"[..], &codec::encode_bytes(&number.to_be_bytes())].concat().into()
}

fn version(number: u32, ts: u64) -> Bytes {
    [&key(number)[..], &(!ts).to_be_bytes()].concat().into()
}

fn noise(seed: u32, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed.into()).fill(&mut bytes[..]);
    bytes
}

/// Writes pairs, and compacts them into the bottom level.
fn load(engine: &LsmEngine, cf: Cf, pairs: impl IntoIterator<Item = (Bytes, Vec<u8>)>) {
    engine
        .ingest(cf, &mut pairs.into_iter().map(|(key, value)| (key, value.into())))
        .unwrap();
    engine.compact_range(cf, b"", b"").unwrap();
}

fn total(engine: &LsmEngine, cf: Cf, start: &[u8], end: &[u8]) -> Summary {
    Summary::of(&engine.snapshot().slices(cf, start, end).unwrap())
}

fn scan(snapshot: &dyn Snapshot, cf: Cf, span: &Span, hint: impl FnOnce(&mut dyn Cursor)) -> BTreeMap<Bytes, Bytes> {
    let mut cursor = snapshot.cursor(cf, &span.start, &span.end).unwrap();
    hint(&mut *cursor);
    std::iter::from_fn(|| cursor.next().unwrap()).collect()
}

/// The bytes that this thread has read from files.
#[cfg(target_os = "linux")]
fn read_bytes() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Draws a commit record or a raw value of API V2. Its second byte is its expiry in seconds, or zero.
fn draw(rng: &mut SmallRng, cf: Cf, number: u32, ts: u64) -> (Bytes, Bytes) {
    let kind = if rng.random_ratio(1, 300) {
        b"DLR"[rng.random_range(0..3)]
    } else {
        b'P'
    };
    let seconds = if kind == b'P' && rng.random_ratio(1, 100) {
        rng.random::<u8>()
    } else {
        0
    };
    let (head, expiry) = ([kind, seconds, 0, 0, 0, 0, 0, 0, 0], u64::from(seconds).to_be_bytes());
    let body = noise(rng.random(), if rng.random_ratio(1, 100) { 3000 } else { 150 });
    match cf {
        Cf::Write => (version(number, ts), [&head[..], b"e", &expiry, b"v", &body].concat().into()),
        _ => (
            key(number),
            [&head[..], &body, &expiry, &[u8::from(seconds > 0)]].concat().into(),
        ),
    }
}

/// Asserts that the slices and the hints hide no pair of a scan. Returns the pairs and their bytes.
fn check(snapshot: &dyn Snapshot, cf: Cf, span: &Span, checkpoint: u64) -> (u64, u64) {
    let (slices, is_v2) = (snapshot.slices(cf, &span.start, &span.end).unwrap(), cf == RAW);
    assert!(slices.is_sorted_by(|a, b| (a.source, &a.end) <= (b.source, &b.start)));
    assert!((slices.iter()).all(|slice| span.start <= slice.start && slice.start < slice.end && slice.end <= span.end));
    let (pairs, time) = (scan(snapshot, cf, span, |_| {}), Expiry::from_seconds(100));
    let expired = scan(snapshot, cf, span, |cursor| cursor.skip_expiries_after(time, is_v2));
    let newer = (!is_v2).then(|| scan(snapshot, cf, span, |cursor| cursor.skip_versions_up_to(checkpoint)));
    let around = |key: &[u8]| Vec::from_iter(slices.iter().filter(|slice| *slice.start <= *key && *key < *slice.end));
    let mut previous: Option<(&Bytes, Ts)> = None;
    for (key, value) in &pairs {
        let (expiry, summary) = (Expiry::from_seconds(value[1].into()), Summary::of(around(key)));
        let expiring = if is_v2 { summary.expiring_v2 } else { summary.expiring };
        assert!(summary.pairs() > 0, "{key:?}");
        assert!(!expiry.is_some() || (expiring.first..=expiring.last).contains(&expiry));
        assert!(expiry > time || expired.get(key) == Some(value));
        let Some(newer) = &newer else { continue };
        let (user_key, ts) = codec::decode_ts_desc(key).unwrap();
        assert!((summary.ts_min..=summary.ts_max).contains(&ts));
        assert!(value[0] == b'P' || summary.garbage_at <= ts);
        assert!(value[0] != b'D' || summary.urgent_at <= ts);
        assert!(ts.0 <= checkpoint || newer.get(key) == Some(value));
        if let Some((hiding, hidden_at)) = previous.filter(|(hiding, _)| hiding.starts_with(user_key)) {
            let sources = BTreeSet::from_iter([around(key), around(hiding)].concat().iter().map(|slice| slice.source));
            assert!(summary.garbage_at <= hidden_at || sources.len() > 1);
        }
        if b"PD".contains(&value[0]) {
            previous = Some((key, ts));
        }
    }
    let is_valid = |key: &Bytes| pairs.contains_key(key) || codec::decode_ts_desc(key).unwrap().1.0 <= checkpoint;
    assert!(newer.iter().flat_map(BTreeMap::keys).all(is_valid));
    (
        pairs.len() as u64,
        pairs.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum(),
    )
}

#[test]
fn summaries_agree_with_a_scan() {
    for (seed, cf, memtable_kib) in [(0, Cf::Write, 16), (1, Cf::Write, 4096), (2, RAW, 4096), (3, RAW, 16)] {
        let (dir, rng) = (tempfile::tempdir().unwrap(), &mut SmallRng::seed_from_u64(seed));
        let masters = MasterKeys::of(MasterKey::from_bytes(&[1; 32]).unwrap()).encrypting(seed % 2 == 1);
        let disk = Disk::with_keyring(dir.path(), Keyring::open(dir.path(), &masters, false, WallTime(0)).unwrap());
        let open = || LsmEngine::open_inline_on(&disk, dir.path(), &config(memtable_kib)).unwrap();
        let mut engine = open();
        for ts in 1..80 {
            if ts == 20 {
                close_as_format_2(engine);
                engine = open();
            }
            let first = rng.random_range(0..KEYS);
            let numbers = first..first + (1 << rng.random_range(2..10));
            let (span, mut batch) = (Span::new(&key(numbers.start), &key(numbers.end)), Batch::new());
            let (action, step) = (rng.random_range(0..12), rng.random_range(1..4));
            let mut pairs = numbers.step_by(step).map(|number| draw(rng, cf, number, ts));
            match action {
                0 => engine.delete_range(cf, &span.start, &span.end).unwrap(),
                1 => engine.compact_range(cf, &span.start, &span.end).unwrap(),
                2 => {
                    (scan(&*engine.snapshot(), cf, &span, |_| {}).into_keys().step_by(step)).for_each(|key| batch.delete(cf, key))
                }
                3 => {
                    drop(engine);
                    engine = open();
                }
                4 | 5 => engine.core.flush_now().unwrap(),
                6 | 7 => engine.ingest(cf, &mut pairs).unwrap(),
                _ => pairs.for_each(|(key, value)| batch.put(cf, key, value)),
            }
            engine.write(batch).unwrap();
            let first = rng.random_range(0..KEYS);
            let span = Span::new(
                &version(first, ts / 2),
                &version(first + (1 << rng.random_range(0..11)), ts / 2),
            );
            check(&*engine.snapshot(), cf, &span, rng.random_range(0..ts));
        }
        engine.compact_range(cf, b"", b"").unwrap();
        let (all, stored) = (total(&engine, cf, b"", b""), engine.approximate_size(cf, b"", b"").unwrap());
        assert_eq!(
            (all.entries, all.bytes),
            check(&*engine.snapshot(), cf, &Span::new(b"", b""), 40)
        );
        assert!(all.stored_bytes.abs_diff(stored) < stored / 100 && !all.is_unknown());
        for first in (0..KEYS).step_by(97) {
            let span = Span::new(&key(first), &key(first + first / 5));
            let (_, bytes) = check(&*engine.snapshot(), cf, &span, 40);
            assert!(total(&engine, cf, &span.start, &span.end).bytes.abs_diff(bytes) <= bytes / 20);
        }
        assert_eq!(crate::is_encrypted(dir.path()), seed % 2 == 1);
        let has_plain_key = |path| std::fs::read(path).unwrap().windows(5).any(|bytes| bytes == b"\0\0\0\0\xfb");
        assert_eq!(engine.sst_paths(cf).into_iter().all(has_plain_key), seed % 2 == 0);
    }
}

#[test]
fn a_small_range_is_not_charged_for_its_neighbors() {
    for (is_old, len) in [(true, 1000), (true, 100_000), (false, 1000), (false, 100_000)] {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = open(dir.path(), 64 << 10);
        let large = (0..2_000_000 / len as u32).map(|number| (key(number), noise(number, len)));
        load(
            &engine,
            RAW,
            large.chain([1 << 24, 2 << 24].map(|number| (key(number), noise(number, 1000)))),
        );
        if is_old {
            close_as_format_2(engine);
            engine = open(dir.path(), 64 << 10);
        }
        let size = |start, end| engine.approximate_size(RAW, &key(start), &key(end)).unwrap();
        let sizes = [size(0, 1 << 24), size(1 << 24, 2 << 24), size(1 << 20, 1 << 24)];
        assert!(matches!(sizes, [2_000_000..2_200_000, 900..2000, 0]), "{sizes:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn slices_and_hints_read_a_small_part_of_the_data() {
    // Once another test has created a master key, only root can read this process's counters.
    if testkit::passed_alone() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), 16 << 10);
    let record = |number| {
        let is_new = u64::from(number == 2000);
        let record = [&b"P12345678e"[..], &is_new.to_be_bytes(), &noise(number, 1000)].concat();
        (version(number, 1 + is_new), record)
    };
    load(&engine, Cf::Write, (0..4000).map(record));
    let (before, snapshot, span) = (read_bytes(), engine.snapshot(), Span::new(&key(50), &key(3050)));
    assert!(total(&engine, Cf::Write, &span.start, &span.end).keys.abs_diff(3000) < 10);
    assert!(read_bytes() - before < 80_000);
    let newer = scan(&*snapshot, Cf::Write, &span, |cursor| cursor.skip_versions_up_to(1));
    let expired = scan(&*snapshot, Cf::Write, &span, |cursor| {
        cursor.skip_expiries_after(Expiry::from_seconds(1), false)
    });
    assert!(newer == expired && newer.contains_key(&version(2000, 2)) && newer.len() < 150);
}

#[test]
fn a_missing_or_corrupt_summary_is_estimated_until_the_scrub_has_the_file_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), 16 << 10);
    load(&engine, RAW, (0..5000).map(|number| (key(number), vec![0; 190])));
    close_as_format_2(engine);
    let engine = open(dir.path(), 16 << 10);
    engine.core.files.disk.inject_free_bytes(Some(1 << 30));
    for _ in 0..2 {
        let estimate = total(&engine, RAW, &key(1000), &key(4000));
        assert!(
            estimate.is_unknown() && estimate.bytes.abs_diff(600_000) < 60_000,
            "{estimate:?}"
        );
        engine.scrub(u64::MAX).unwrap();
        engine.tick().unwrap();
        assert_eq!(
            (total(&engine, RAW, b"", b"").bytes, engine.corruptions()),
            (1_000_000, Vec::new())
        );
        assert!(!total(&engine, RAW, b"", b"").is_unknown());
        // The summary is the first block of the type for metadata.
        let bytes = std::fs::read(&engine.sst_paths(RAW)[0]).unwrap();
        let offset = bytes.windows(5).position(|header| header == b"LSM\x03\x03").unwrap() + 50;
        engine.flip_bit(&[RAW], 8 * offset as u64).unwrap();
    }
}

#[test]
fn a_compaction_reports_only_the_intervals_in_which_it_dropped_pairs() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), 1024);
    engine.set_boundaries((0..10).map(|number| key(100 * number)).collect());
    load(&engine, RAW, (0..1000).map(|number| (key(number), vec![0; 90])));
    engine.set_filter(RAW, std::sync::Arc::new(|| Box::new(|at, _| *at == *key(950))));
    load(&engine, RAW, [10, 20].map(|number| (key(number), vec![0; 5])));
    engine.delete_range(RAW, &key(500), &key(510)).unwrap();
    let shrunk = Vec::from_iter(engine.take_shrunk().into_iter().map(|shrunk| (shrunk.start, shrunk.bytes)));
    assert_eq!(shrunk, [(key(10), 200), (key(500), u64::MAX), (key(950), 100)]);
    assert_eq!(engine.take_shrunk(), []);
}

#[test]
fn the_size_estimate_includes_memtables_that_wait_for_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut batch) = (
        LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap(),
        Batch::new(),
    );
    batch.put(Cf::Default, "key", "value");
    engine.write(batch).unwrap();
    engine.core.maybe_seal(&mut engine.core.front.lock()).unwrap();
    assert_eq!(engine.approximate_size(Cf::Default, b"", b"").unwrap(), 8);
}
