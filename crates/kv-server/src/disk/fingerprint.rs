//! Notices that a directory of a store or a PD member is a copy, which may lack writes that its node has acknowledged.
//!
//! The file `FINGERPRINT` holds its own inode number and birth time. A copy of it is a new file, so they no longer match. A running
//! node replaces the file regularly and when it stops, so that copying an older one over it is noticed too, also by a tool that skips
//! unchanged files. A snapshot of the whole block device is not.
//!
//! A directory without the file counts as the original. Deleting it is therefore how an operator accepts a copy.

use std::fs::{File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base::durable;
use parking_lot::Mutex;
use tracing::warn;

/// Longer contents are not a fingerprint.
const BYTES_MAX: u64 = 64;
/// A copy that is younger when its node crashes can be put back unnoticed.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Clones share their renewals.
#[derive(Clone)]
pub struct Fingerprint {
    path: PathBuf,
    /// Whether the last renewal has failed. Held during each.
    has_failed: Arc<Mutex<bool>>,
}

impl Fingerprint {
    pub fn of(dir: &Path) -> Fingerprint {
        Fingerprint {
            path: dir.join("FINGERPRINT"),
            has_failed: Arc::default(),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn is_copy(&self) -> io::Result<bool> {
        let file = match File::open(&self.path) {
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
        let mut has_failed = self.has_failed.lock();
        let replaced = durable::replace_with(&self.path, &self.path.with_extension("new"), &durable::overwriting(), write);
        if let (Err(error), false) = (&replaced, *has_failed) {
            warn!(file = %self.path.display(), error = %base::log::chain(error), "failed to renew the directory's fingerprint");
        }
        *has_failed = replaced.is_err();
    }

    /// Like [`Fingerprint::renew`], on a thread that may block.
    pub async fn renew_unblocked(&self) {
        let fingerprint = self.clone();
        // This fails only during a shutdown.
        drop(tokio::task::spawn_blocking(move || fingerprint.renew()).await);
    }

    /// Runs until aborted.
    pub async fn keep_renewed(self) {
        self.renew_every(RENEW_INTERVAL).await;
    }

    async fn renew_every(&self, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            self.renew_unblocked().await;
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

    #[tokio::test]
    async fn a_running_node_outdates_the_copies_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let (fingerprint, link) = (Fingerprint::of(dir.path()), dir.path().join("link"));
        fingerprint.renew();
        // The link keeps the inode number from being used again.
        fs::hard_link(fingerprint.path(), &link).unwrap();
        let renewed = async {
            while fs::read(fingerprint.path()).unwrap() == fs::read(&link).unwrap() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = fingerprint.renew_every(Duration::from_millis(1)) => unreachable!(),
            () = renewed => {}
        }
        // No renewal that has begun can finish from here on.
        let _held = fingerprint.has_failed.lock();
        assert!(!fingerprint.is_copy().unwrap());
        fs::write(fingerprint.path(), fs::read(link).unwrap()).unwrap();
        assert!(fingerprint.is_copy().unwrap());
    }
}
