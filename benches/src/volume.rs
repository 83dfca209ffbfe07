//! A file system on a block device of its own, which counts its I/O and can have the limits of a cloud volume. It requires root.
//!
//! The volume is ext4 on a loop device. Counts and limits therefore include the journal and the kernel's writeback.

mod device;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base::ByteSize;
use tempfile::TempDir;

pub use device::Limits;

const SECTOR_BYTES: u64 = 512;

/// Dropping it removes the volume. Stop the programs that use it first.
pub struct Volume {
    mount: Mount,
    /// The device's directory in sysfs.
    device: PathBuf,
    _dir: TempDir,
}

/// What the device has completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub reads: u64,
    pub writes: u64,
    pub syncs: u64,
}

/// Dropping it detaches the file system, which ends when its last file is closed.
struct Mount(PathBuf);

impl Volume {
    /// Creates a volume in a sparse file below `parent`.
    pub fn create(parent: &Path, size: ByteSize, limits: Option<Limits>) -> Result<Volume> {
        let dir =
            TempDir::with_prefix_in("volume-", parent).with_context(|| format!("create a directory in {}", parent.display()))?;
        let [image, limited, root] = ["image", "limited", "root"].map(|name| dir.path().join(name));
        let file = File::create_new(&image)?;
        file.set_len(size.0)?;
        // Lazy initialization would write during the measurement.
        run(Command::new("mkfs.ext4")
            .args(["-q", "-b4096", "-m0", "-Elazy_itable_init=0"])
            .arg(&image))?;
        let limited = limits.map(|limits| mount_limited(file, limits, limited)).transpose()?;
        let source = limited.as_ref().map_or(&image, |mount| &mount.0);
        fs::create_dir(&root)?;
        run(Command::new("mount").args(["-text4", "-oloop"]).args([source, &root]))?;
        let mount = Mount(root);
        let id = fs::metadata(&mount.0)?.dev() as rustix::fs::Dev;
        let device = format!("/sys/dev/block/{}:{}", rustix::fs::major(id), rustix::fs::minor(id)).into();
        Ok(Volume {
            mount,
            device,
            _dir: dir,
        })
    }

    pub fn path(&self) -> &Path {
        &self.mount.0
    }

    /// Returns running totals, which need not start at zero.
    pub fn counts(&self) -> Result<Counts> {
        let path = self.device.join("stat");
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        Counts::parse(&text).with_context(|| format!("{} has an unknown format: {text:?}", path.display()))
    }

    /// Writes all dirty pages, so that the counts include them.
    pub fn sync(&self) -> Result<()> {
        run(Command::new("sync").arg("-f").arg(self.path()))
    }
}

impl Counts {
    pub fn since(self, earlier: Counts) -> Counts {
        Counts {
            read_bytes: self.read_bytes - earlier.read_bytes,
            written_bytes: self.written_bytes - earlier.written_bytes,
            reads: self.reads - earlier.reads,
            writes: self.writes - earlier.writes,
            syncs: self.syncs - earlier.syncs,
        }
    }

    /// The kernel's `Documentation/block/stat.rst` lists the fields.
    fn parse(stat: &str) -> Option<Counts> {
        let field = |index| stat.split_whitespace().nth(index)?.parse::<u64>().ok();
        Some(Counts {
            read_bytes: field(2)? * SECTOR_BYTES,
            written_bytes: field(6)? * SECTOR_BYTES,
            reads: field(0)?,
            writes: field(4)?,
            syncs: field(15)?,
        })
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg("--lazy").arg(&self.0)) {
            eprintln!("warning: {error:#}");
        }
    }
}

/// Makes `image` available at `path`, within `limits`.
fn mount_limited(image: File, limits: Limits, path: PathBuf) -> Result<Mount> {
    let kernel = File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse")
        .context("open /dev/fuse")?;
    File::create_new(&path)?;
    let options = ["-i", "-tfuse", "-ofd=0,rootmode=100000,user_id=0,group_id=0", "ferrite-bench"];
    run(Command::new("mount").args(options).arg(&path).stdin(kernel.try_clone()?))?;
    base::thread::spawn("volume", move || {
        if let Err(error) = device::serve(&kernel, &image, limits) {
            eprintln!("warning: the limited volume failed: {error}");
        }
    });
    Ok(Mount(path))
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {}", error.trim());
    Ok(())
}
