//! A disk that can simulate a power failure: an ext4 image on a loop device.
//!
//! A power cut shuts the file system down without flushing its journal (`EXT4_IOC_SHUTDOWN`). All data that has not reached the
//! device is lost, and every later call fails. Remounting replays the journal, as after a real power failure. The device keeps
//! all data that it received, like a disk with a working cache flush.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

/// Shut down without flushing the journal (linux/ext4.h).
const GOING_FLAGS_NOLOGFLUSH: u32 = 2;
const EXT4_IOC_SHUTDOWN: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(b'X', 125);

/// A mounted image in a temporary directory. Unmounted and removed when dropped.
pub struct Disk {
    image: PathBuf,
    mount: PathBuf,
    mounted: bool,
    _dir: tempfile::TempDir,
}

impl Disk {
    /// Creates and mounts a sparse image of `mib` MiB. An error says what the machine lacks.
    pub fn create(mib: u64) -> Result<Disk> {
        let dir = tempfile::Builder::new()
            .prefix("ferrite-disk-")
            .tempdir()
            .context("make a directory for the image")?;
        let (image, mount) = (dir.path().join("image"), dir.path().join("mount"));
        File::create(&image)
            .and_then(|file| file.set_len(mib << 20))
            .context("make the image")?;
        must("mkfs.ext4", &["-q", "-F"], &[&image])?;
        let mut disk = Disk {
            image,
            mount,
            mounted: false,
            _dir: dir,
        };
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    pub fn mount(&mut self) -> Result<()> {
        std::fs::create_dir(&self.mount).context("make the mount point")?;
        must("mount", &["-o", "loop"], &[&self.image, &self.mount])?;
        self.mounted = true;
        Ok(())
    }

    /// Cuts the power of the disk and of `processes`. Every call on the file system fails until it is remounted.
    ///
    /// A sync that is in progress when ext4 shuts down can report success for data that is lost. The processes get SIGKILL first, so
    /// that they cannot act on that result. The cut does not wait for them to exit, and so still interrupts their syncs.
    #[allow(unsafe_code)] // the one system call that rustix does not wrap
    pub fn cut(&self, processes: &[Pid]) -> Result<()> {
        let root = File::open(&self.mount).context("open the mount point")?;
        for process in processes {
            kill_process(*process, Signal::KILL).context("kill a process on the disk")?;
        }
        // SAFETY: the call reads one u32 through the pointer, which `Setter` keeps alive; it writes nothing to our memory.
        let done = unsafe {
            rustix::ioctl::ioctl(
                &root,
                rustix::ioctl::Setter::<EXT4_IOC_SHUTDOWN, u32>::new(GOING_FLAGS_NOLOGFLUSH),
            )
        };
        done.context("shut the file system down")
    }

    /// Unmounts the disk. No process may have a file open on it.
    pub fn unmount(&mut self) -> Result<()> {
        must("umount", &[], &[&self.mount])?;
        self.mounted = false;
        // Every mount namespace that was created meanwhile has a copy of the mount, and the next mount would get that dead file
        // system back. Removing the mount point detaches the copies.
        std::fs::remove_dir(&self.mount).context("remove the mount point")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.mounted {
            // Unmount lazily, because a process that is still exiting may have files open.
            let _ = must("umount", &["--lazy"], &[&self.mount]);
        }
    }
}

fn must(program: &str, flags: &[&str], paths: &[&Path]) -> Result<()> {
    let output = Command::new(program)
        .args(flags)
        .args(paths)
        .output()
        .with_context(|| format!("start {program}"))?;
    if !output.status.success() {
        bail!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

#[test]
fn power_cut_loses_only_unsynced_data() {
    use std::io::Write;
    if !testkit::has_or_skip(testkit::Capability::LoopDevices) || !testkit::has_or_skip(testkit::Capability::Namespaces) {
        return;
    }
    let mut disk = Disk::create(64).expect("create a disk");
    let mut unshare = Command::new("unshare");
    let bystander = testkit::Process::spawn("unshare", unshare.args(["--mount", "sleep", "infinity"])).expect("start");
    let name = format!("/proc/{}/comm", bystander.id());
    let has_namespace = || Ok((std::fs::read_to_string(&name)? == "sleep\n").then_some(()));
    testkit::wait_until("another namespace has the mount", test_cluster::TIMEOUT, has_namespace).expect("in time");
    let (synced, unsynced) = (disk.path().join("synced"), disk.path().join("unsynced"));
    let mut file = File::create(&synced).expect("create");
    file.write_all(b"kept").expect("write");
    file.sync_all().expect("sync");
    File::open(disk.path())
        .expect("open the directory")
        .sync_all()
        .expect("sync the directory");
    std::fs::write(&unsynced, b"lost").expect("write");
    disk.cut(&[]).expect("cut");
    assert!(
        file.write_all(b"more").and_then(|()| file.sync_all()).is_err(),
        "the disk still works after the cut"
    );
    drop(file);
    disk.unmount().expect("unmount");
    disk.mount().expect("mount");
    assert_eq!(std::fs::read(&synced).expect("the synced file is there"), b"kept");
    assert_ne!(
        std::fs::read(&unsynced).unwrap_or_default(),
        b"lost",
        "a cut that loses nothing proves nothing"
    );
}
