//! What a start reads from a file is not always on disk.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use super::is_full;

/// Extension of a file that [`renew`] makes. One that a crash leaves is taken up by the next start, which renews the same file first.
pub const NEW: &str = "new";

/// Bytes that are copied at once.
const PART_BYTES: usize = 1 << 20;

/// Puts a new file with the same bytes in the place of this one, durably: for whoever takes what a log holds at start for durable.
///
/// After a failed sync the system may go on to show bytes that never reached the disk, and sync them no more. Nor is it safe to write them to the
/// same place again, which the file system may believe to be in use already.
///
/// Where the disk has no room for that, the old file is synced and stays: a store that could not start would make no room either.
pub fn renew(path: &Path) -> io::Result<()> {
    let beside = path.with_extension(NEW);
    match copy(path, &beside).and_then(|()| fs::rename(&beside, path)) {
        Ok(()) => File::open(path.parent().expect("a file is in a directory"))?.sync_all(),
        Err(error) => {
            drop(fs::remove_file(&beside));
            if !is_full(&error) {
                return Err(error);
            }
            tracing::warn!(path = %path.display(), "disk is full: syncing the WAL in place");
            File::open(path)?.sync_all()
        }
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let (mut old, mut new) = (File::open(from)?, File::create(to)?);
    let mut part = vec![0; PART_BYTES];
    // Not by `io::copy`: some file systems would let both files share what lies on disk.
    loop {
        match old.read(&mut part)? {
            0 => break,
            read => new.write_all(&part[..read])?,
        }
    }
    new.sync_all()
}

#[cfg(test)]
mod tests {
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

    /// A store on a full disk could not start, and each try left it fuller.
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
