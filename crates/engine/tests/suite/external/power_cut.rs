//! Real power cuts. The engine runs on an ext4 image, which is shut down without flushing its journal and then remounted.
//! Unsynced data may be lost or torn, but synced data must survive.
//!
//! The tests need root and loop devices, and report a skip without them. Setting `FERRITE_POWER_CUTS` selects the number of cuts,
//! and turns that skip into a failure.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use engine::{Batch, Cf, Engine, Error, LsmEngine};
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

use crate::common;
use crate::common::{keys, small};
use crate::parallel_writer;
use crate::writer;

/// The environment variable with the number of cuts.
const CUTS: &str = "FERRITE_POWER_CUTS";

fn cuts() -> u64 {
    std::env::var(CUTS).ok().and_then(|n| n.parse().ok()).unwrap_or(4)
}

#[test]
#[ignore = "requires root; `cargo xtask test` runs it"]
fn power_cut_leaves_a_prefix() {
    must_leave_a_prefix(false);
}

/// The writer also rotates master keys and data keys, and retires them.
#[test]
#[ignore = "slow: further rounds of random faults; requires root; `cargo xtask test` runs it"]
fn power_cut_during_key_rotations_leaves_a_prefix() {
    must_leave_a_prefix(true);
}

fn must_leave_a_prefix(is_encrypted: bool) {
    let Some(disk) = Disk::maybe_create() else { return };
    if is_encrypted {
        keys::encrypt(&disk.data());
    }
    let mut random = StdRng::seed_from_u64(11);
    let mut held = 0;
    for cut in 0..cuts() {
        let mut child = writer::start("crash::child", &disk.data());
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        // Ignore acknowledgements after the cut, because ext4 reports success for an in-flight sync although it has aborted the
        // journal. A loop of `write` and `fdatasync` loses its last record in half of such cuts.
        let acknowledged = writer::acknowledged(&mut lines, random.random_range(1..120));
        disk.lose_power();
        child.kill().unwrap();
        child.wait().unwrap();
        disk.remount();
        let engine = common::open(&disk.data(), &small()).unwrap();
        let found = writer::check(&engine, &format!("cut {cut}"));
        println!("cut {cut}: {acknowledged} batches synced, {found} found");
        assert!(
            found >= acknowledged,
            "cut {cut}: {found} batches, but sync acknowledged {acknowledged}"
        );
        assert!(found >= held, "cut {cut}: {found} batches, {held} were there before");
        held = found;
    }
    assert!(held > 100, "only {held} batches: the test tests nothing");
}

#[test]
#[ignore = "slow: further rounds of random faults; requires root; `cargo xtask test` runs it"]
fn power_cut_during_parallel_compactions_leaves_a_prefix() {
    let Some(disk) = Disk::maybe_create() else { return };
    parallel_writer::interrupt_and_check(&disk.data(), cuts(), || disk.lose_power(), || disk.remount());
    keys::encrypt(&disk.data());
    parallel_writer::interrupt_and_check(&disk.data(), cuts(), || disk.lose_power(), || disk.remount());
}

#[test]
#[ignore = "requires root; `cargo xtask test` runs it"]
fn full_disk_rejects_writes_until_space_is_freed() {
    let Some(disk) = Disk::maybe_create() else { return };
    let ballast = disk.mount.join("ballast");
    let ballast_file = File::create(&ballast).unwrap();
    rustix::fs::fallocate(&ballast_file, rustix::fs::FallocateFlags::empty(), 0, 170 << 20).unwrap();
    let engine = LsmEngine::open(&disk.data(), &small()).unwrap();
    let put = |number: u64| {
        let mut batch = Batch::new();
        let mut random = StdRng::seed_from_u64(number);
        let mut value = vec![0; 8000]; // does not compress
        random.fill_bytes(&mut value);
        batch.put(Cf::Default, number.to_be_bytes().to_vec(), value);
        engine.write(batch)
    };
    let mut held = 0;
    let error = loop {
        match put(held) {
            Ok(()) => held += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::DiskFull { .. }), "after {held} batches: {error:?}");
    assert!(held > 1000, "full after {held} batches");
    for number in (0..held).step_by(101) {
        assert!(
            engine.get(Cf::Default, &number.to_be_bytes()).unwrap().is_some(),
            "{number} is not readable on a full disk"
        );
    }
    std::fs::remove_file(&ballast).unwrap();
    drop(ballast_file);
    let deadline = base::MonoTime::now() + std::time::Duration::from_secs(20);
    while let Err(error) = put(held) {
        assert!(matches!(error, Error::DiskFull { .. }), "{error:?}");
        assert!(
            base::MonoTime::now() < deadline,
            "writes still fail although there is free space"
        );
        std::thread::yield_now();
    }
    engine.sync().unwrap();
    drop(engine);
    let engine = LsmEngine::open(&disk.data(), &small()).unwrap();
    for number in 0..=held {
        assert!(
            engine.get(Cf::Default, &number.to_be_bytes()).unwrap().is_some(),
            "{number} of {held} is lost"
        );
    }
}

#[test]
#[ignore = "slow: further rounds of random faults; requires root; `cargo xtask test` runs it"]
fn deleting_a_range_recovers_a_full_disk() {
    let Some(disk) = Disk::maybe_create() else { return };
    let ballast = File::create(disk.mount.join("ballast")).unwrap();
    let free_bytes = || rustix::fs::statvfs(&disk.mount).map(|fs| fs.f_bavail * fs.f_frsize).unwrap();
    rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, free_bytes() - (40 << 20)).unwrap();
    let config = engine::EngineConfig {
        memtable_size: base::ByteSize::mib(1),
        ..small()
    };
    let engine = LsmEngine::open(&disk.data(), &config).unwrap();
    let mut random = StdRng::seed_from_u64(1);
    let mut put = || {
        let (mut batch, mut value) = (Batch::new(), vec![0; 8000]);
        random.fill_bytes(&mut value);
        batch.put(Cf::Default, value[..8].to_vec(), value);
        engine.write(batch)
    };
    let written = std::iter::from_fn(|| put().ok()).count() * 8000;
    assert!(written > 26 << 20, "a disk of 40 MiB was full after {written} bytes");

    // The memtables cannot be flushed until the first attempt has freed the SSTs.
    let deadline = base::MonoTime::now() + std::time::Duration::from_secs(60);
    while let Err(error) = engine.delete_range(Cf::Default, b"", b"").and_then(|()| put()) {
        assert!(matches!(error, Error::DiskFull { .. }), "{error:?}");
        assert!(base::MonoTime::now() < deadline, "the disk is still full");
    }
    engine.compact_range(Cf::Default, b"", b"").unwrap();
    assert!(free_bytes() > 36 << 20, "{} bytes are free", free_bytes());
}

/// An ext4 file system in a file.
struct Disk {
    dir: tempfile::TempDir,
    mount: PathBuf,
}

fn run(program: &str, args: &[&std::ffi::OsStr]) -> bool {
    let status = Command::new(program)
        .args(args)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success())
}

impl Disk {
    /// Creates a disk, or reports a skip if the machine cannot. Panics instead if `FERRITE_POWER_CUTS` is set.
    fn maybe_create() -> Option<Disk> {
        (std::env::var_os(CUTS).is_some() || testkit::has_or_skip(testkit::Capability::LoopDevices)).then(Disk::create)
    }

    fn create() -> Disk {
        let dir = tempfile::tempdir().unwrap();
        let mount = dir.path().join("mount");
        let image = dir.path().join("image");
        std::fs::create_dir(&mount).unwrap();
        File::create(&image).unwrap().set_len(256 << 20).unwrap();
        let disk = Disk { dir, mount };
        let made = run("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), image.as_os_str()]) && disk.mount();
        assert!(made, "cannot create a disk, which requires root, mkfs.ext4 and loop devices");
        disk
    }

    fn data(&self) -> PathBuf {
        self.mount.join("data")
    }

    fn mount(&self) -> bool {
        let image = self.dir.path().join("image");
        run(
            "mount",
            &["-o".as_ref(), "loop".as_ref(), image.as_os_str(), self.mount.as_os_str()],
        )
    }

    fn unmount(&self) -> bool {
        run("umount", &[self.mount.as_os_str()])
    }

    /// Stops all further writes to the image, including those of the journal.
    #[allow(unsafe_code)]
    fn lose_power(&self) {
        unsafe extern "C" {
            fn ioctl(fd: i32, request: u64, ...) -> i32;
        }
        const EXT4_IOC_SHUTDOWN: u64 = 0x8004_587d;
        const NO_LOG_FLUSH: u32 = 2;
        let file = File::open(&self.mount).unwrap();
        // SAFETY: the request reads one `u32` through the pointer, which lives past the call.
        let outcome = unsafe { ioctl(file.as_raw_fd(), EXT4_IOC_SHUTDOWN, &NO_LOG_FLUSH) };
        assert_eq!(outcome, 0, "shut down: {}", std::io::Error::last_os_error());
    }

    fn remount(&self) {
        // A child that another test has just forked can hold a file of this disk for a moment.
        let unmount = || Ok(self.unmount().then_some(()));
        testkit::wait_until("the dead file system is unused", std::time::Duration::from_secs(30), unmount).unwrap();
        // This detaches the copies of the mount in other mount namespaces, which would keep the dead file system.
        std::fs::remove_dir(&self.mount).unwrap();
        std::fs::create_dir(&self.mount).unwrap();
        assert!(self.mount(), "mount again");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
    }
}
