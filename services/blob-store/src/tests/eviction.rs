//! Eviction, and that the size limit holds during it.

use super::*;

/// Returns a lower bound of the bytes on disk at one moment, from the files that two scans both saw. One scan alone would count
/// both new and already deleted files.
fn on_disk_between(before: &Sizes, after: &Sizes) -> u64 {
    let both = before.iter().filter_map(|(file, size)| Some(*size.min(after.get(file)?)));
    both.sum()
}

/// Four threads write ten times the limit and read it back, while the directory is measured continuously.
#[test]
fn ten_times_the_limit_never_exceeds_it() {
    const MAX: u64 = 32 << 20;
    let dir = tempfile::tempdir().expect("a folder");
    let store = Store::open(config(dir.path(), MAX)).expect("opens");
    let (stop, peak, written) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..4u64)
            .map(|writer| {
                let (store, written) = (&store, &written);
                scope.spawn(move || write_random_blobs(store, writer, 10 * MAX / 4, written))
            })
            .collect();
        let watch = scope.spawn(|| {
            let mut before = Sizes::new();
            while !stop.load(Ordering::Acquire) {
                let mut now = Sizes::new();
                sizes(dir.path(), &mut now);
                peak.fetch_max(on_disk_between(&before, &now), Ordering::AcqRel);
                before = now;
                assert!(store.stats().used <= MAX, "the count went over");
            }
        });
        for writer in writers {
            writer.join().expect("writes");
        }
        stop.store(true, Ordering::Release);
        watch.join().expect("the limit held");
    });
    let (peak, written) = (peak.into_inner(), written.into_inner());
    println!("written {written}, peak on disk {peak}, limit {MAX}");
    assert!(written >= 10 * MAX);
    assert!(peak <= MAX, "{peak} bytes on disk");
    assert!(peak > MAX / 2, "{peak} bytes on disk: nothing to evict");
    assert!(store.verify().expect("verifies").is_clean());
}

#[test]
fn the_journal_fits_when_uploads_have_taken_all_space() {
    const MAX: u64 = 32 << 20;
    let dir = tempfile::tempdir().expect("a folder");
    let store = Store::open(config(dir.path(), MAX)).expect("opens");
    let keys: Vec<Key> = (0..200).map(|seed| must_put(&store, &content(seed, 100))).collect();
    let _collector_is_late = store.inner().collecting.lock();
    let mut uploads = crate::usage::Reservation::none(&store.inner().usage);
    let stats = store.stats();
    uploads.grow(stats.capacity - stats.used, Duration::ZERO).expect("fits");
    for key in &keys {
        assert!(store.remove(key).expect("removes"));
    }
    assert!(store.stats().used <= MAX, "{:?}", store.stats());
}

/// Stores `bytes` of small and large random blobs, and reads each one back.
fn write_random_blobs(store: &Store, seed: u64, bytes: u64, written: &AtomicU64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let (mut sum, mut n) = (0, 0);
    while sum < bytes {
        n += 1;
        let len = if rng.random_bool(0.3) {
            rng.random_range(70_000..1_000_000)
        } else {
            rng.random_range(0..30_000)
        };
        let bytes = content((seed * 1_000_000 + n) * 2 + 1, len);
        let key = Key::sha256(&bytes);
        match store.put(key, Content::Sha256, SpaceId(0), &bytes) {
            Ok(()) => sum += len as u64,
            Err(Error::Full) => continue,
            Err(error) => panic!("{error}"),
        }
        if let Some(read) = store.read(&key).expect("reads") {
            assert_eq!(read, bytes);
        }
    }
    written.fetch_add(sum, Ordering::AcqRel);
}

#[test]
fn a_full_store_rejects_writes_and_serves_reads() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut config = config(dir.path(), 16 << 20);
    config.space_wait = Duration::from_millis(50);
    let store = Store::open(config).expect("opens");
    let small = must_put(&store, b"something");
    // An unfinished upload holds the space, and evicting everything else would not free enough.
    let mut hog = store.upload(Key([1; 32]), Content::Sha256, SpaceId(0), Some(13 << 20), 13 << 20);
    hog.write(&[0]).expect("reserves the space");
    let bytes = content(3, 3 << 20);
    let rejected = store.put(Key::sha256(&bytes), Content::Sha256, SpaceId(0), &bytes);
    assert!(matches!(rejected, Err(Error::Full)), "{rejected:?}");
    assert_eq!(must_read(&store, &small), b"something");
    drop(hog);
    store
        .put(Key::sha256(&bytes), Content::Sha256, SpaceId(0), &bytes)
        .expect("the space is free again");
}

/// Eviction to the soft limit alone would never free this much space at once.
#[test]
fn a_full_store_evicts_for_a_large_blob() {
    const MAX: u64 = 64 << 20;
    let dir = tempfile::tempdir().expect("a folder");
    let store = Store::open(config(dir.path(), MAX)).expect("opens");
    (0..70).for_each(|n| _ = must_put(&store, &content(2 * n + 1, 1 << 20)));
    std::thread::scope(|scope| {
        for seed in [1001, 1003] {
            let store = &store;
            scope.spawn(move || must_put(store, &content(seed, 16 << 20)));
        }
    });
    store.collect().expect("collects");
    let used = store.stats().used;
    assert!(used > MAX / 10 * 8, "{used} bytes left: too much was evicted");
}

#[test]
fn an_upload_of_unknown_length_evicts_only_once_it_is_complete() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(config(dir.path(), 16 << 20)).expect("opens");
    let piece = content(1, 256 << 10);
    let put = |name: usize, pieces: usize| {
        let mut upload = store.upload(Key::named(&[&name.to_string()]), Content::Named, SpaceId(0), None, u64::MAX);
        (0..pieces).try_for_each(|_| upload.write(&piece))?;
        upload.commit()
    };
    (0..50).for_each(|name| _ = put(name, 2).expect("evicts for a small upload"));
    store.collect().expect("collects");
    let blobs = store.stats().blobs;
    assert!(matches!(put(50, 100), Err(Error::Undeclared { .. })));
    store.collect().expect("collects");
    assert_eq!(store.stats().blobs, blobs);
}

#[test]
fn an_evicted_blob_stays_readable_while_open() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    for len in [3000, 500_000] {
        let bytes = content(3, len);
        let key = must_put(&store, &bytes);
        let blob = store.get(&key).expect("reads").expect("is there");
        let used = store.stats().used;
        assert!(store.remove(&key).expect("removes"));
        store.collect().expect("collects");
        if len > SMALL {
            assert!(store.stats().used >= used - 1000, "still on disk, still counted");
        }
        assert_eq!(blob.read_all().expect("reads"), bytes);
        assert!(len < SMALL || store.stats().used < used - 400_000);
    }
}

#[test]
fn segments_with_few_live_bytes_are_emptied() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut config = config(dir.path(), 16 << 20);
    config.size_soft = 8 << 20;
    let store = Store::open(config.clone()).expect("opens");
    let keys: Vec<Key> = (0..700)
        .map(|n| must_put(&store, &content(2 * n + 1, 10_000 + n as usize)))
        .collect();
    // Remove two of every three blobs, so that a third of each segment is live. Then add more than fits.
    for (n, key) in keys.iter().enumerate() {
        match n % 3 {
            0 => drop(must_read(&store, key)),
            _ => assert!(store.remove(key).expect("removes")),
        }
    }
    let before = store.stats();
    assert!(before.dead > 4 << 20, "{before:?}");
    (1000..1200).for_each(|n| _ = must_put(&store, &content(2 * n + 1, 10_000)));
    store.collect().expect("collects");
    let after = store.stats();
    assert!(after.used <= 8 << 20, "{after:?}");
    for (n, key) in keys.iter().enumerate().filter(|(n, _)| n % 3 == 0) {
        assert_eq!(
            must_read(&store, key),
            content(2 * n as u64 + 1, 10_000 + n),
            "the live were copied, not dropped"
        );
    }
    drop(store);
    let store = Store::open(config).expect("opens");
    for (n, key) in keys.iter().enumerate().filter(|(n, _)| n % 3 == 0) {
        assert_eq!(must_read(&store, key), content(2 * n as u64 + 1, 10_000 + n));
    }
    assert!(store.verify().expect("verifies").is_clean());
}

#[test]
fn old_blobs_expire() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    fill(&store, 0..20);
    store.close().expect("closes");
    drop(store);
    let mut config = config(dir.path(), 256 << 20);
    config.age_max = Duration::from_secs(1);
    // One blob is used repeatedly, and the others are not.
    let store = Store::open(config).expect("opens");
    let cached = must_put(&store, b"kept");
    wait_until(|| {
        assert!(store.renew(&cached).expect("looks").is_some());
        store.stats().blobs == 1
    });
}
