//! A disk that is smaller than the size limit, that another program fills, or that runs out of inodes.

use std::io::Write as _;
use std::process::Command;

use super::*;

const MIB: usize = 1 << 20;

/// A tmpfs, which is unmounted on drop.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    /// Returns `None` and records the skip if this process may not mount.
    fn mount(options: &str) -> Option<SmallDisk> {
        if !testkit::has_or_skip(testkit::Capability::TmpfsMounts) {
            return None;
        }
        let dir = tempfile::tempdir().expect("a directory");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "none"]).arg(dir.path());
        assert!(
            mount.status().expect("mount starts").success(),
            "mount a tmpfs with {options}"
        );
        Some(SmallDisk(dir))
    }

    /// Opens a store whose size limit is far above the size of the disk.
    fn open(&self) -> Store {
        let mut config = config(&self.0.path().join("store"), 10 << 30);
        config.space_wait = Duration::from_secs(30);
        Store::open(config).expect("opens")
    }

    /// Takes all free space, as another program would.
    fn fill(&self) {
        let file = fs::File::options()
            .create(true)
            .append(true)
            .open(self.0.path().join("filler"));
        let mut file = file.expect("an empty file needs no space");
        while file.write_all(&[1; 1 << 16]).is_ok() {}
    }

    fn use_up_inodes(&self) {
        let create = |number: &u32| fs::File::create(self.0.path().join(number.to_string())).is_ok();
        assert!((0..).take_while(create).count() > 0);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _unmounted = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

/// Stores incompressible blobs under names, which is cheap in an unoptimized build.
fn put_named(store: &Store, numbers: std::ops::Range<usize>, len: usize) {
    let bytes = content(1, len);
    for number in numbers {
        let stored = store.put(Key::named(&[&number.to_string()]), Content::Named, SpaceId(0), &bytes);
        stored.unwrap_or_else(|error| panic!("blob {number}: {error:?}"));
    }
}

#[test]
fn uploads_evict_by_the_free_space() {
    let Some(disk) = SmallDisk::mount("size=24m") else { return };
    let store = disk.open();
    put_named(&store, 0..20, 2 * MIB);
    put_named(&store, 20..21, 14 * MIB);
    assert!(store.stats().stored >= 18 * MIB as u64, "too much was evicted");
    put_named(&store, 100..700, 50_000);
    assert!(store.stats().stored >= 18 * MIB as u64, "too much was evicted");
    store.check_writable().expect("is healthy");
    assert!(store.verify().expect("verifies").is_clean());
}

#[test]
fn an_upload_that_is_larger_than_the_disk_evicts_nothing() {
    let Some(disk) = SmallDisk::mount("size=16m") else { return };
    let store = disk.open();
    put_named(&store, 0..100, MIB / 4);
    store.collect().expect("collects");
    let blobs = store.stats().blobs;
    for len in [Some(20 * MIB as u64), None] {
        let mut upload = store.upload(Key([1; 32]), Content::Named, SpaceId(0), len, u64::MAX);
        let piece = content(1, FRAME);
        let error = (0..160).try_for_each(|_| upload.write(&piece)).expect_err("does not fit");
        assert!(error.is_full(), "{error:?}");
        store.collect().expect("collects");
        assert_eq!(store.stats().blobs, blobs, "declared length {len:?}");
    }
}

#[test]
fn an_upload_in_flight_survives_another_program_filling_the_disk() {
    let Some(disk) = SmallDisk::mount("size=24m") else { return };
    let store = disk.open();
    put_named(&store, 0..12, MIB);
    let (key, bytes) = (Key::named(&["late"]), content(3, 2 * MIB));
    let mut upload = store.upload(key, Content::Named, SpaceId(0), Some(bytes.len() as u64), u64::MAX);
    upload.write(&bytes[..MIB]).expect("writes");
    disk.fill();
    upload.write(&bytes[MIB..]).expect("waits for eviction");
    upload.commit().expect("commits");
    disk.fill();
    put_named(&store, 100..110, 50_000);
    assert!(must_read(&store, &key) == bytes);
}

#[test]
fn a_store_opens_and_closes_on_a_full_disk() {
    let Some(disk) = SmallDisk::mount("size=16m") else { return };
    let store = disk.open();
    put_named(&store, 0..8, MIB);
    disk.fill();
    store.close().expect("closes");
    drop(store);
    disk.fill();
    let store = disk.open();
    store.space("new").expect("assigns an id");
    store.check_writable().expect("has freed space");
    put_named(&store, 8..9, MIB);
    assert!(store.stats().blobs >= 5, "{:?}", store.stats());
    assert!(store.verify().expect("verifies").is_clean());
}

#[test]
fn a_store_with_nothing_to_evict_is_not_writable_until_space_returns() {
    let Some(disk) = SmallDisk::mount("size=8m") else { return };
    disk.fill();
    let store = disk.open();
    store.space("new").expect("assigns an id");
    assert!(matches!(store.check_writable(), Err(Error::Full)));
    fs::remove_file(disk.0.path().join("filler")).expect("deletes");
    put_named(&store, 0..1, MIB);
    wait_until(|| store.check_writable().is_ok());
}

#[test]
fn blobs_are_evicted_when_inodes_run_out() {
    let Some(disk) = SmallDisk::mount("size=32m,nr_inodes=100") else {
        return;
    };
    let store = disk.open();
    put_named(&store, 0..20, SMALL);
    store.close().expect("closes");
    drop(store);
    disk.use_up_inodes();
    let store = disk.open();
    put_named(&store, 20..80, SMALL);
    let blobs = store.stats().blobs;
    assert!(blobs >= 10, "{blobs} blobs");
    drop(store);
    let store = disk.open();
    assert!(store.verify().expect("verifies").is_clean());
    assert!(store.stats().blobs >= 10);
}
