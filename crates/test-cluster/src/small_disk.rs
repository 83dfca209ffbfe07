//! A small tmpfs that a test can fill completely.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Unmounted when dropped.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Replaces a directory by a disk with the same contents. Returns `None`, and records a skip, if this process may not mount.
    pub fn under(dir: &Path, mib: u32) -> Option<SmallDisk> {
        if !testkit::has_or_skip(testkit::Capability::TmpfsMounts) {
            return None;
        }
        std::fs::create_dir_all(dir).expect("a directory");
        let kept = dir.with_extension("kept");
        std::fs::rename(dir, &kept).expect("a directory can be renamed");
        std::fs::create_dir(dir).expect("its place is free");
        let options = format!("size={mib}m");
        assert!(succeeds(
            Command::new("mount").args(["-t", "tmpfs", "-o", &options, "none"]).arg(dir)
        ));
        let disk = SmallDisk(dir.to_owned());
        assert!(succeeds(Command::new("cp").arg("-a").arg(kept.join(".")).arg(dir)));
        Some(disk)
    }

    /// Takes all space that is free now, except for `leave` bytes.
    pub fn fill(&self, leave: u64) {
        let filler = std::fs::File::options().create(true).append(true).open(self.filler());
        let mut filler = filler.expect("an empty file needs no space");
        let full = std::iter::repeat_with(|| filler.write_all(&[1; 1 << 16])).find_map(Result::err);
        assert_eq!(full.expect("every disk has an end").kind(), std::io::ErrorKind::StorageFull);
        let length = filler.metadata().expect("a file").len();
        filler.set_len(length - leave).expect("a file can shrink");
    }

    /// Frees what [`SmallDisk::fill`] took.
    pub fn free(&self) {
        std::fs::remove_file(self.filler()).expect("the disk was filled");
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazy, because a process that is still exiting may have files open.
        succeeds(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.status().expect("every Linux has it").success()
}
