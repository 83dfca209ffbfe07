//! Notices that a directory of a store or a PD member is a copy, which may lack writes that its node has acknowledged.
//!
//! The file `FINGERPRINT` holds its own inode number and birth time. A copy of it is a new file, so they no longer match. Each start
//! replaces the file, so that copying an older one over it is noticed too. A snapshot of the whole block device is not.
//!
//! A directory without the file counts as the original. Deleting it is therefore how an operator accepts a copy.

use std::fs::{File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base::durable;
use tracing::warn;

/// Longer contents are not a fingerprint.
const BYTES_MAX: u64 = 64;

#[derive(Clone)]
pub struct Fingerprint(PathBuf);

impl Fingerprint {
    pub fn of(dir: &Path) -> Fingerprint {
        Fingerprint(dir.join("FINGERPRINT"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn is_copy(&self) -> io::Result<bool> {
        let file = match File::open(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        let mut recorded = Vec::new();
        (&file).take(BYTES_MAX).read_to_end(&mut recorded)?;
        Ok(recorded != describe(&file.metadata()?).as_bytes())
    }

    /// Declares the directory to be the original. A failure, as on a full disk, leaves the earlier file. Blocks.
    pub fn renew(&self) {
        let write = |file: &mut File| file.write_all(describe(&file.metadata()?).as_bytes());
        if let Err(error) = durable::replace_with(&self.0, &self.0.with_extension("new"), &durable::overwriting(), write) {
            warn!(file = %self.0.display(), error = %base::log::chain(&error), "failed to renew the directory's fingerprint");
        }
    }
}

/// Some file systems record no birth time.
fn describe(file: &Metadata) -> String {
    let born = file
        .created()
        .ok()
        .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    format!("{} {}\n", file.ino(), born.unwrap_or_default().as_nanos())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_copy_is_noticed_until_it_is_accepted_and_a_move_is_none() {
        let root = tempfile::tempdir().unwrap();
        let [original, copy, moved] = ["original", "copy", "moved"].map(|name| Fingerprint::of(&root.path().join(name)));
        for dir in ["original", "copy"] {
            fs::create_dir(root.path().join(dir)).unwrap();
        }
        assert!(!original.is_copy().unwrap());
        original.renew();
        fs::copy(original.path(), copy.path()).unwrap();
        assert!(copy.is_copy().unwrap() && !original.is_copy().unwrap());

        fs::rename(root.path().join("original"), root.path().join("moved")).unwrap();
        assert!(!moved.is_copy().unwrap());
        moved.renew();
        fs::copy(copy.path(), moved.path()).unwrap();
        assert!(moved.is_copy().unwrap(), "an older file was copied over it");
        fs::remove_file(moved.path()).unwrap();
        assert!(!moved.is_copy().unwrap());
    }
}
