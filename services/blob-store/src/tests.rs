use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use super::*;

mod deleted_files;
mod eviction;
mod privacy;
mod small_disk;

const SIZES: [usize; 12] = [
    0,
    1,
    1000,
    SMALL - 1,
    SMALL,
    SMALL + 1,
    FRAME - 1,
    FRAME,
    FRAME + 1,
    3 * FRAME,
    3 * FRAME + 7,
    1_000_003,
];

fn open(dir: &Path) -> Store {
    Store::open(config(dir, 256 << 20)).expect("opens")
}

fn config(dir: &Path, size_max: u64) -> Config {
    Config::new(dir, size_max)
}

/// Returns compressible text for an even seed, and random bytes for an odd one.
fn content(seed: u64, len: usize) -> Vec<u8> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut bytes = vec![0; len];
    rng.fill_bytes(&mut bytes);
    if seed.is_multiple_of(2) {
        bytes.iter_mut().for_each(|byte| *byte = b'a' + *byte % 8);
    }
    bytes
}

fn must_put(store: &Store, bytes: &[u8]) -> Key {
    let key = Key::sha256(bytes);
    store.put(key, Content::Sha256, SpaceId::default(), bytes).expect("is stored");
    key
}

fn must_read(store: &Store, key: &Key) -> Vec<u8> {
    store.read(key).expect("reads").expect("is there")
}

/// The allocated size of each file of a store. File names are never reused.
type Sizes = BTreeMap<PathBuf, u64>;

fn sizes(dir: &Path, sizes_of: &mut Sizes) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => sizes(&entry.path(), sizes_of),
            Ok(metadata) => drop(sizes_of.insert(entry.path(), metadata.blocks() * 512)),
            Err(_) => {}
        }
    }
}

/// Returns the allocated size of a store's files. They must not change during the call.
fn on_disk(dir: &Path) -> u64 {
    let mut found = Sizes::new();
    sizes(dir, &mut found);
    found.into_values().sum()
}

/// Simulates a power cut, after which unsynced writes may be lost.
fn cut_power(dir: &Path) {
    fs::write(dir.join("marker"), "whole in-another-run\n").expect("writes");
}

fn collect(mut cursor: Cursor) -> Vec<u8> {
    let mut all = Vec::new();
    while let Step::Data(piece) = cursor.next(true).expect("reads") {
        all.extend_from_slice(&piece);
    }
    all
}

#[test]
fn content_round_trips_in_every_encoding_and_range() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let mut rng = SmallRng::seed_from_u64(1);
    for (n, len) in SIZES.iter().flat_map(|len| [(2, *len), (3, *len)]) {
        let bytes = content(n + len as u64 * 2, len);
        let key = must_put(&store, &bytes);
        assert_eq!(must_read(&store, &key), bytes, "{len}");
        let blob = Arc::new(store.get(&key).expect("reads").expect("is there"));
        let zstd = collect(blob.from(0, Encoding::Zstd));
        assert_eq!(zstd.len() as u64, blob.zstd_len(), "{len} {:?}", blob.form());
        assert_eq!(zstd::stream::decode_all(&zstd[..]).expect("is zstd"), bytes, "{len}");
        for _ in 0..20 {
            let (a, b) = (rng.random_range(0..=len), rng.random_range(0..=len));
            let (start, end) = (a.min(b), a.max(b));
            assert_eq!(
                collect(blob.range(start as u64, end as u64)),
                bytes[start..end],
                "{start}..{end} of {len}"
            );
            let tail = collect(blob.from(start as u64, Encoding::Zstd));
            assert_eq!(
                zstd::stream::decode_all(&tail[..]).expect("is zstd"),
                bytes[start..],
                "{start}.. of {len}"
            );
        }
        let aligned = collect(blob.from(FRAME as u64, Encoding::Zstd));
        assert_eq!(
            zstd::stream::decode_all(&aligned[..]).expect("is zstd"),
            bytes[FRAME.min(len)..],
            "{len}"
        );
    }
}

#[test]
fn text_is_compressed_and_noise_is_not() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let form = |bytes: &[u8]| store.get(&must_put(&store, bytes)).expect("reads").expect("is there").form();
    for len in [5000, 500_000] {
        assert_eq!(form(&content(2, len)), Form::Zstd);
        assert_eq!(form(&content(3, len)), Form::Raw);
        let gzip = [&[0x1F, 0x8B][..], &content(2, len)].concat();
        assert_eq!(form(&gzip), Form::Raw, "what is compressed already is left alone");
    }
}

#[test]
fn a_stored_file_is_plain_zstd() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let bytes = content(2, 700_000);
    let key = must_put(&store, &bytes);
    let folder = dir.path().join("files").join(&key.to_string()[..2]);
    let file = fs::read_dir(folder)
        .expect("the folder")
        .next()
        .expect("a file")
        .expect("an entry");
    let read = fs::read(file.path()).expect("reads");
    assert_eq!(zstd::stream::decode_all(&read[..]).expect("is zstd"), bytes);
}

#[test]
fn an_invalid_upload_leaves_nothing() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let empty = store.stats().used;
    for len in SIZES.iter().filter(|len| **len > 0) {
        let bytes = content(2, *len);
        let key = Key::sha256(&bytes);
        let try_put = |declared: Option<u64>, max: u64, content: Content, sent: &[u8]| {
            let mut upload = store.upload(key, content, SpaceId(0), declared, max);
            upload.write(sent)?;
            upload.commit()
        };
        let whole = *len as u64;
        let mut wrong = bytes.clone();
        wrong[len / 2] ^= 1;
        assert!(matches!(
            try_put(None, whole, Content::Sha256, &wrong),
            Err(Error::Mismatch { .. })
        ));
        assert!(matches!(
            try_put(Some(whole), whole, Content::Blake3, &bytes),
            Err(Error::Mismatch { .. })
        ));
        assert!(matches!(
            try_put(Some(whole + 1), whole + 1, Content::Sha256, &bytes),
            Err(Error::Short { .. })
        ));
        assert!(matches!(
            try_put(None, whole - 1, Content::Sha256, &bytes),
            Err(Error::TooLarge { .. })
        ));
        assert!(matches!(
            try_put(Some(whole - 1), whole, Content::Sha256, &bytes),
            Err(Error::TooLarge { .. })
        ));
        assert_eq!(store.peek(&key), Presence::Absent);
    }
    assert_eq!(store.stats().used, empty);
    // The collector briefly creates a file there to test the disk.
    wait_until(|| fs::read_dir(dir.path().join("tmp")).expect("lists").count() == 0);
    assert!(store.verify().expect("verifies").is_clean());
}

#[test]
fn both_digests_are_verified_and_names_replace() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let bytes = content(2, 200_000);
    let key = Key::blake3(&bytes);
    store.put(key, Content::Blake3, SpaceId(0), &bytes).expect("stored");
    assert_eq!(must_read(&store, &key), bytes);
    let name = Key::named(&["ac", "x"]);
    for (n, len) in [(1, 300_000), (2, 100), (3, 200_000), (4, 50_000)] {
        let bytes = content(n, len);
        store.put(name, Content::Named, SpaceId(0), &bytes).expect("stored");
        assert_eq!(must_read(&store, &name), bytes);
    }
    assert_eq!(store.stats().blobs, 2);
    assert!(store.verify().expect("verifies").is_clean());
}

/// Bazel does not name its digest function over HTTP.
#[test]
fn a_sha256_upload_also_accepts_a_blake3_key() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    for (n, len) in SIZES.iter().flat_map(|len| [(2, *len), (3, *len)]) {
        let bytes = content(n, len);
        let key = Key::blake3(&bytes);
        let mut upload = store.upload(key, Content::Sha256, SpaceId(0), None, len as u64);
        for part in bytes.chunks(100_000) {
            upload.write(part).expect("takes it");
            upload.park().expect("parks");
        }
        assert_eq!(upload.commit().expect("is the content"), len as u64);
        assert_eq!(must_read(&store, &key), bytes, "{len}");
    }
}

/// Otherwise the old file would stay on a disk that is already full.
#[test]
fn a_replaced_file_is_deleted_when_the_journal_is_full() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let name = Key::named(&["ac", "x"]);
    let put = |seed| store.put(name, Content::Named, SpaceId(0), &content(seed, 300_000));
    put(3).expect("stored");
    let full = fs::File::options().write(true).open("/dev/full").expect("opens");
    let log = store.inner().journal.replace_file(full);
    assert!(matches!(put(5), Err(Error::Io { .. })));
    store.inner().journal.replace_file(log);
    let folder = dir.path().join("files").join(&name.to_string()[..2]);
    assert_eq!(fs::read_dir(folder).expect("lists").count(), 1);
    put(7).expect("stored");
    assert!(store.verify().expect("verifies").is_clean());
}

/// Stores blobs of mixed sizes, and returns them.
fn fill(store: &Store, seeds: std::ops::Range<u64>) -> BTreeMap<Key, Vec<u8>> {
    let mut rng = SmallRng::seed_from_u64(seeds.start);
    seeds
        .map(|seed| {
            let len = match rng.random_range(0..4) {
                0 => rng.random_range(70_000..400_000),
                _ => rng.random_range(0..20_000),
            };
            let bytes = content(seed, len);
            (must_put(store, &bytes), bytes)
        })
        .collect()
}

fn assert_contains(store: &Store, expected: &BTreeMap<Key, Vec<u8>>) {
    for (key, bytes) in expected {
        assert_eq!(&must_read(store, key), bytes);
    }
}

#[test]
fn a_closed_store_is_trusted_and_one_that_lost_power_checked() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let space = store.space("ci/main").expect("a space");
    assert_eq!(space, store.space("ci/main").expect("the same"));
    let mut expected = fill(&store, 0..60);
    let used = store.stats().used;
    store.close().expect("closes");
    drop(store);

    let store = open(dir.path());
    assert_eq!(store.find_space("ci/main"), Some(space));
    assert!(expected.keys().all(|key| matches!(store.peek(key), Presence::Present(_))));
    assert_contains(&store, &expected);
    assert!(store.stats().used.abs_diff(used) < 100_000, "only the journal differs");
    expected.extend(fill(&store, 100..160));
    drop(store);
    cut_power(dir.path());

    let store = open(dir.path());
    assert!(expected.keys().all(|key| store.peek(key) == Presence::Suspect));
    // After a clean shutdown, the verified blob is trusted and the others are still suspect.
    let (checked, rest) = (expected.keys().next().expect("some"), expected.keys().skip(1));
    must_read(&store, checked);
    store.close().expect("closes");
    drop(store);
    let store = open(dir.path());
    assert!(matches!(store.peek(checked), Presence::Present(_)));
    assert!(rest.into_iter().all(|key| store.peek(key) == Presence::Suspect));
    assert_contains(&store, &expected);
    assert!(expected.keys().all(|key| matches!(store.peek(key), Presence::Present(_))));
    assert!(store.verify().expect("verifies").is_clean());
}

#[test]
fn a_kill_neither_sets_nor_clears_suspect_marks() {
    let dir = tempfile::tempdir().expect("a folder");
    let expected = fill(&open(dir.path()), 0..30);
    let store = open(dir.path());
    assert!(expected.keys().all(|key| matches!(store.peek(key), Presence::Present(_))));
    assert_contains(&store, &expected);
    drop(store);
    cut_power(dir.path());
    for run in ["after the power cut", "after a kill in the run after it"] {
        let store = open(dir.path());
        assert!(expected.keys().all(|key| store.peek(key) == Presence::Suspect), "{run}");
    }
}

#[test]
fn uploads_after_close_are_rejected() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    store.close().expect("closes");
    for len in [1000, 300_000] {
        let late = content(3, len);
        let rejected = store.put(Key::sha256(&late), Content::Sha256, SpaceId::default(), &late);
        assert!(matches!(rejected, Err(Error::Closed)), "{rejected:?}");
    }
    drop(store);
    let store = open(dir.path());
    assert_eq!(store.stats().blobs, 0);
}

#[test]
fn corruption_after_a_power_cut_is_a_miss() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let small = must_put(&store, &content(3, 3000));
    let large = must_put(&store, &content(3, 300_000));
    let packed = must_put(&store, &content(2, 300_000));
    let gone = must_put(&store, &content(5, 300_000));
    drop(store);
    cut_power(dir.path());
    let file_of = |key: &Key| {
        let folder = dir.path().join("files").join(&key.to_string()[..2]);
        let mut files = fs::read_dir(folder).expect("lists").flatten().map(|entry| entry.path());
        files
            .find(|path| path.to_string_lossy().contains(&key.to_string()))
            .expect("its file")
    };
    for path in [file_of(&large), file_of(&packed), dir.path().join("segments/0")] {
        let mut bytes = fs::read(&path).expect("reads");
        bytes[1500] ^= 4;
        fs::write(&path, bytes).expect("writes");
    }
    fs::remove_file(file_of(&gone)).expect("deletes");
    let store = open(dir.path());
    for key in [small, large, packed, gone] {
        assert_eq!(store.renew(&key).expect("looks"), None);
        assert!(store.get(&key).expect("looks").is_none());
    }
    assert_eq!(store.stats().blobs, 0);
    let again = must_put(&store, &content(3, 300_000));
    assert_eq!(must_read(&store, &again), content(3, 300_000));
}

#[test]
fn corruption_fails_the_read_and_removes_the_blob() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let key = must_put(&store, &content(2, 300_000));
    let folder = dir.path().join("files").join(&key.to_string()[..2]);
    let path = fs::read_dir(folder)
        .expect("lists")
        .next()
        .expect("one")
        .expect("entry")
        .path();
    let mut bytes = fs::read(&path).expect("reads");
    bytes[5000] ^= 1;
    fs::write(&path, bytes).expect("writes");
    assert!(matches!(store.read(&key), Err(Error::Corrupt)));
    assert_eq!(store.peek(&key), Presence::Absent);
}

#[test]
fn leftovers_are_swept_and_torn_journals_cut() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let expected = fill(&store, 0..30);
    drop(store);
    let key = Key::sha256(b"orphan");
    let folder = dir.path().join("files").join(&key.to_string()[..2]);
    fs::create_dir_all(&folder).expect("makes");
    let orphan = folder.join(format!("{key}.7"));
    fs::write(&orphan, b"orphan").expect("writes");
    fs::write(dir.path().join("tmp/5"), b"unfinished").expect("writes");
    let log = dir.path().join("journal/0.log");
    let mut bytes = fs::read(&log).expect("reads");
    bytes.extend(&bytes[..50].to_vec());
    fs::write(&log, bytes).expect("writes");
    let store = open(dir.path());
    assert!(!dir.path().join("tmp/5").exists());
    assert_contains(&store, &expected);
    wait_until(|| !orphan.exists());
    assert!(store.verify().expect("verifies").is_clean());
}

/// Nothing is swept after a clean shutdown.
#[test]
fn a_close_soon_after_a_crash_leaves_no_leftovers() {
    let dir = tempfile::tempdir().expect("a folder");
    drop(open(dir.path()));
    let folder = dir.path().join("files/ff");
    fs::create_dir_all(&folder).expect("makes");
    let orphan = folder.join(format!("{}.7", Key([0xFF; 32])));
    fs::write(&orphan, b"orphan").expect("writes");
    open(dir.path()).close().expect("closes");
    assert!(!orphan.exists());
}

/// A run that is killed between a rename and its journal record leaves no trace of the file's id. The next run must not take the
/// file for its own.
#[test]
fn files_of_a_run_without_records_are_swept() {
    let dir = tempfile::tempdir().expect("a folder");
    let expected = fill(&open(dir.path()), 0..30);
    let key = Key::sha256(b"orphan");
    let folder = dir.path().join("files").join(&key.to_string()[..2]);
    fs::create_dir_all(&folder).expect("makes");
    for _ in 0..3 {
        let number = open(dir.path()).inner().next_file();
        let orphan = folder.join(format!("{key}.{number:x}"));
        fs::write(&orphan, b"orphan").expect("writes");
        let killed = base::WallTime::now();
        wait_until(|| base::WallTime::now() > killed);
        let store = open(dir.path());
        assert_contains(&store, &expected);
        wait_until(|| !orphan.exists());
        assert!(store.verify().expect("verifies").is_clean());
    }
}

/// Polls until another thread makes `condition` true.
pub(crate) fn wait_until(condition: impl Fn() -> bool) {
    testkit::Wait::up_to(Duration::from_secs(30)).must_hold("the condition holds", condition);
}

#[test]
fn one_process_at_a_time() {
    let dir = tempfile::tempdir().expect("a folder");
    let _store = open(dir.path());
    assert!(matches!(
        Store::open(config(dir.path(), 256 << 20)),
        Err(Error::Locked { .. })
    ));
}

#[test]
fn journal_compaction_keeps_all_entries() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let mut rng = SmallRng::seed_from_u64(3);
    for n in 0..30_000u32 {
        let key = Key::named(&[&rng.random_range(0..500u32).to_string()]);
        store.put(key, Content::Named, SpaceId(0), &n.to_le_bytes()).expect("stored");
    }
    wait_until(|| on_disk(&dir.path().join("journal")) < 1_500_000);
    let values: Vec<_> = (0..500)
        .map(|n| store.read(&Key::named(&[&n.to_string()])).expect("reads"))
        .collect();
    drop(store);
    let store = open(dir.path());
    for (n, value) in values.into_iter().enumerate() {
        assert_eq!(store.read(&Key::named(&[&n.to_string()])).expect("reads"), value);
    }
}

#[test]
fn spaces_are_counted_and_purged() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let (a, b) = (store.space("a").expect("new"), store.space("b").expect("new"));
    for n in 0..20u64 {
        let space = if n < 5 { a } else { b };
        let bytes = content(n, 100_000);
        store
            .put(Key::sha256(&bytes), Content::Sha256, space, &bytes)
            .expect("stored");
    }
    let count = |store: &Store| {
        store
            .stats()
            .spaces
            .iter()
            .map(|(name, blobs, _)| (name.clone(), *blobs))
            .collect::<Vec<_>>()
    };
    assert_eq!(count(&store), [("a".into(), 5), ("b".into(), 15)]);
    drop(store);
    let store = open(dir.path());
    assert_eq!(store.remove_space(a).expect("purges"), 5);
    assert_eq!(count(&store), [("b".into(), 15)]);
    let folders = fs::read_dir(dir.path().join("files")).expect("lists").flatten();
    let files = folders.map(|folder| fs::read_dir(folder.path()).expect("lists").count());
    assert_eq!(files.sum::<usize>(), 15);
}

#[test]
fn space_ids_are_shared_or_reused_when_exhausted() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let spaces: Vec<SpaceId> = (0..18).map(|n| store.space(&format!("ci/{n}")).expect("a space")).collect();
    assert_eq!(spaces[16], spaces[17], "shared once all are taken");
    assert_eq!(store.find_space(SHARED_SPACE), Some(spaces[16]));
    store
        .put(Key::named(&["x"]), Content::Named, spaces[0], b"x")
        .expect("stored");
    drop(store);
    // No space has been requested since the restart.
    let store = open(dir.path());
    assert_eq!(store.space("main").expect("a space"), spaces[1]);
    assert_eq!(store.find_space("ci/1"), None);
    drop(store);
    let store = open(dir.path());
    assert_eq!(
        [store.find_space("ci/0"), store.find_space("main")],
        [Some(spaces[0]), Some(spaces[1])]
    );
}

#[test]
fn sync_always_syncs_each_blob_and_record() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut config = config(dir.path(), 64 << 20);
    config.sync = SyncMode::Always;
    let store = Store::open(config).expect("opens");
    let before = metrics::SYNCS.get();
    let expected = fill(&store, 0..20);
    assert!(
        metrics::SYNCS.get() >= before + 40,
        "each blob and each change of the journal waits for the disk"
    );
    assert_contains(&store, &expected);
}

#[test]
fn aligned_frames_are_stored_unchanged() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let pack = |bytes: &[u8]| zstd::bulk::compress(bytes, 15).expect("compresses");
    for len in [1000, SMALL - 1, SMALL, FRAME, 2 * FRAME, 2 * FRAME + 9, 700_000] {
        let bytes = content(2, len);
        let key = Key::sha256(&bytes);
        let mut upload = store.upload(key, Content::Sha256, SpaceId(0), Some(len as u64), len as u64);
        let mut sent = Vec::new();
        for part in bytes.chunks(FRAME) {
            let frame = pack(part);
            upload.write_frame(part, &frame).expect("takes");
            sent.extend(frame);
        }
        upload.commit().expect("stores");
        let blob = Arc::new(store.get(&key).expect("reads").expect("is there"));
        assert!(collect(blob.from(0, Encoding::Zstd)) == sent, "{len}: not compressed again");
        assert!(must_read(&store, &key) == bytes, "{len}");
        assert!(collect(blob.range(len as u64 / 2, len as u64)) == bytes[len / 2..], "{len}");
    }
}

#[test]
fn unaligned_frames_are_recompressed() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let mut rng = SmallRng::seed_from_u64(5);
    for round in 0..60 {
        let bytes = content(4 + round % 2, rng.random_range(1..5 * FRAME));
        let key = Key::sha256(&bytes);
        let len = bytes.len() as u64;
        let mut upload = store.upload(key, Content::Sha256, SpaceId(0), Some(len), len);
        // Frames of random sizes, some of exactly `FRAME`, mixed with uncompressed writes.
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let size = if rng.random_bool(0.4) {
                FRAME
            } else {
                rng.random_range(1..2 * FRAME)
            };
            let (now, later) = rest.split_at(size.min(rest.len()));
            if rng.random_bool(0.7) {
                upload.write_frame(now, &zstd::bulk::compress(now, 3).expect("compresses"))
            } else {
                upload.write(now)
            }
            .expect("takes");
            rest = later;
        }
        upload.commit().expect("stores");
        assert!(must_read(&store, &key) == bytes, "round {round}");
        let blob = Arc::new(store.get(&key).expect("reads").expect("is there"));
        let from = rng.random_range(0..len);
        assert!(collect(blob.range(from, len)) == bytes[from as usize..], "round {round}");
    }
    assert!(store.verify().expect("verifies").is_clean());
}

#[test]
fn copies_are_verified_and_keep_existing_blobs() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let key = Key::named(&["name"]);
    let check = xxhash_rust::xxh3::xxh3_64(b"copy");
    let copy = |bytes: &[u8], check| {
        let mut upload = store.upload(key, Content::Named, SpaceId(0), None, 100);
        upload.set_check(check);
        upload.set_keeps_existing(true);
        upload.write(bytes)?;
        upload.commit()
    };
    assert!(matches!(copy(b"cope", check), Err(Error::Corrupt)));
    assert_eq!(store.peek(&key), Presence::Absent);
    copy(b"copy", check).expect("stores");
    assert_eq!(must_read(&store, &key), b"copy");
    store.put(key, Content::Named, SpaceId(0), b"newer").expect("stores");
    copy(b"copy", check).expect("is nothing to do");
    assert_eq!(must_read(&store, &key), b"newer");
}

#[test]
fn journaled_uses_survive_a_kill() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let all = fill(&store, 0..60);
    let cached: Vec<Key> = all.keys().copied().step_by(3).collect();
    for key in &cached {
        must_read(&store, key);
    }
    store.inner().journal_uses().expect("writes");
    drop(store); // as a kill leaves it
    let store = open(dir.path());
    // The blobs that were used are evicted last.
    let mut order = Vec::new();
    let mut state = store.inner().state.lock();
    while let Some(victim) = state.index.victim().map(|entry| entry.key) {
        state.index.remove(&victim);
        order.push(victim);
    }
    drop(state);
    assert_eq!(order.len(), all.len());
    let last: std::collections::BTreeSet<Key> = order[all.len() - cached.len()..].iter().copied().collect();
    assert_eq!(last, cached.into_iter().collect());
}

#[test]
fn hot_cache_serves_current_content() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let bytes = content(2, 700_000);
    let key = must_put(&store, &bytes);
    must_read(&store, &key);
    assert!(store.stats().hot >= bytes.len() as u64);
    assert!(must_read(&store, &key) == bytes);
    let blob = Arc::new(store.get(&key).expect("reads").expect("is there"));
    let lend = || blob.range(1, u64::MAX).lend().expect("reads");
    let loan = lend().or_else(lend).expect("has moved to a file");
    assert_eq!(loan.left(), bytes.len() - 1, "all of it lies in one file");
    let name = Key::named(&["name"]);
    for n in 0..5 {
        let bytes = content(2 * n, 50_000);
        store.put(name, Content::Named, SpaceId(0), &bytes).expect("stores");
        for _ in 0..3 {
            assert!(must_read(&store, &name) == bytes, "never what was there before");
        }
    }
}

#[test]
fn cached_small_blobs_match_their_stored_form() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let bytes = content(4, 20_000);
    let key = must_put(&store, &bytes);
    let mut hot = 0;
    for level in [0, 1, 12, -7] {
        if level != 0 {
            assert!(store.remove(&key).expect("removes"));
            let mut upload = store.upload(key, Content::Sha256, SpaceId(0), Some(bytes.len() as u64), 1 << 20);
            let frame = zstd::bulk::compress(&bytes, level).expect("compresses");
            upload.write_frame(&bytes, &frame).expect("takes");
            upload.commit().expect("stores");
        }
        for round in 0..3 {
            let blob = Arc::new(store.get(&key).expect("reads").expect("is there"));
            let zstd = collect(blob.from(0, Encoding::Zstd));
            assert_eq!(zstd.len() as u64, blob.zstd_len(), "level {level}, round {round}");
            assert!(zstd::stream::decode_all(&zstd[..]).expect("is zstd") == bytes);
        }
        assert!(store.stats().hot > hot || level != 0, "kept");
        hot = store.stats().hot;
    }
    let noise = content(5, 20_000);
    let key = must_put(&store, &noise);
    (0..3).for_each(|_| assert!(must_read(&store, &key) == noise));
    assert!(store.stats().hot >= hot + noise.len() as u64);
}

#[test]
fn a_paused_upload_frees_its_buffer_and_resumes() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let mut rng = SmallRng::seed_from_u64(8);
    for round in 0..40 {
        let bytes = content(round, rng.random_range(1..6 * FRAME));
        let key = Key::sha256(&bytes);
        let mut upload = store.upload(key, Content::Sha256, SpaceId(0), Some(bytes.len() as u64), 1 << 20);
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rng.random_range(1..=rest.len().min(FRAME)));
            upload.write(now).expect("takes");
            rest = later;
            if rng.random_bool(0.7) {
                upload.park().expect("parks");
                assert!(upload.buffered() < SMALL, "round {round}");
            }
        }
        upload.commit().expect("stores");
        assert!(must_read(&store, &key) == bytes, "round {round}");
    }
    assert!(store.verify().expect("verifies").is_clean());
}
