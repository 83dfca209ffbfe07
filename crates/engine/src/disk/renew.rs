//! Makes a log file durable at startup, when its contents may exist only in the page cache.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use base::durable::{self, Step};

use super::is_full;

/// The extension of the temporary file of [`renew`]. If a crash leaves one, the next start renews the same file first and
/// overwrites it.
pub const NEW: &str = "new";

/// The size of the copy buffer.
const PART_BYTES: usize = 1 << 20;

/// Durably replaces a file with a copy of itself. Call it before treating a recovered log as durable.
///
/// After a failed sync, the page cache can keep returning bytes that never reached the disk, and later syncs skip them. Rewriting
/// them in place is not safe either, because the file system may consider their blocks allocated already.
///
/// If the disk is too full for a copy, this syncs the old file and keeps it. A store that cannot start could not free any space.
pub fn renew(path: &Path) -> io::Result<()> {
    let mut old = File::open(path)?;
    match durable::replace_with(path, &path.with_extension(NEW), &durable::overwriting(), |new| {
        copy(&mut old, new)
    }) {
        Err(error) if error.step != Step::SyncDir && is_full(&error.source) => {
            tracing::warn!(path = %path.display(), "disk is full: syncing the WAL in place");
            old.sync_all()
        }
        outcome => Ok(outcome?),
    }
}

fn copy(old: &mut File, new: &mut File) -> io::Result<()> {
    let mut part = vec![0; PART_BYTES];
    // Avoid `io::copy`, which on some file systems makes both files share their blocks.
    loop {
        match old.read(&mut part)? {
            0 => return Ok(()),
            read => new.write_all(&part[..read])?,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_renewed_file_is_another_with_the_same_bytes() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("1.log");
        let bytes: Vec<u8> = (0..PART_BYTES * 2 + 7).map(|at| (at / 5) as u8).collect();
        fs::write(&path, &bytes).expect("writes");
        fs::write(path.with_extension(NEW), vec![1; bytes.len() + 1]).expect("what a crash left");
        let before = fs::metadata(&path).expect("there").ino();
        renew(&path).expect("renews");
        assert_ne!(fs::metadata(&path).expect("there").ino(), before);
        assert!(fs::read(&path).expect("reads") == bytes);
        assert_eq!(fs::read_dir(dir.path()).expect("lists").count(), 1);
    }

    /// A store must start on a full disk, and must not leave a partial copy.
    #[test]
    #[cfg(target_os = "linux")]
    fn a_full_disk_keeps_the_old_file_alone() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("1.log");
        fs::write(&path, b"records").expect("writes");
        let before = fs::metadata(&path).expect("there").ino();
        std::os::unix::fs::symlink("/dev/full", path.with_extension(NEW)).expect("links");
        renew(&path).expect("goes on");
        assert_eq!(fs::metadata(&path).expect("there").ino(), before);
        assert_eq!(fs::read(&path).expect("reads"), b"records");
        assert_eq!(fs::read_dir(dir.path()).expect("lists").count(), 1);
    }
}
