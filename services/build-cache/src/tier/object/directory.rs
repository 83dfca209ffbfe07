//! Notices that the directory of a `file://` tier is on a share that is not mounted.
//!
//! The path then leads to nothing, or to an empty mount point. A purge would find nothing there, and what it or a send wrote would
//! be hidden when the share returns. A server therefore remembers that it has seen the tier, and treats its absence as an outage.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

/// A directory with one of these is a tier.
const FOLDERS: [&str; 4] = ["named", "cas", "cas-blake3", "purged"];

/// What an operation requires of the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Require {
    /// It is a tier, or was never seen to be one. The first send creates it.
    NotLost,
    /// It is a tier. A new one looks like a share that has never been mounted, so it cannot confirm a purge.
    Present,
}

/// The directory of a tier.
pub(super) struct Directory {
    path: PathBuf,
    /// The local file that keeps `seen`.
    record: PathBuf,
    /// The device and inode numbers that the directory had when it last was a tier, and its path.
    seen: Mutex<Option<String>>,
}

impl Directory {
    /// Reads `record`, but does not touch `path`, which may hang.
    pub(super) fn new(path: PathBuf, record: PathBuf) -> Arc<Directory> {
        let is_of_path = |seen: &String| seen.splitn(3, ' ').nth(2) == Some(&*path.to_string_lossy());
        let seen = Mutex::new(fs::read_to_string(&record).ok().filter(is_of_path));
        Arc::new(Directory { path, record, seen })
    }

    pub(super) async fn check(self: &Arc<Self>, require: Require) -> object_store::Result<()> {
        let directory = self.clone();
        let checked = tokio::task::spawn_blocking(move || directory.check_blocking(require)).await?;
        checked.map_err(|error| object_store::Error::Generic {
            store: "directory",
            source: error.into(),
        })
    }

    fn check_blocking(&self, require: Require) -> io::Result<()> {
        // This is read first, because a concurrent send may create the tier.
        let is_new = self.seen.lock().is_none();
        if self.is_present()? || (is_new && require == Require::NotLost) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{0} is missing or empty: mount its share, or create {0}/named if the tier is new or was deleted",
            self.path.display()
        )))
    }

    /// A directory that was emptied in place is still the tier.
    fn is_present(&self) -> io::Result<bool> {
        let identity = match fs::metadata(&self.path) {
            Ok(metadata) => format!("{} {} {}", metadata.dev(), metadata.ino(), self.path.display()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        };
        if self.seen.lock().as_ref() == Some(&identity) {
            return Ok(true);
        }
        for folder in FOLDERS {
            if self.path.join(folder).try_exists()? {
                self.remember(identity);
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn remember(&self, identity: String) {
        let mut seen = self.seen.lock();
        let created = self.record.parent().map_or(Ok(()), fs::create_dir_all);
        if let Err(error) = created.and_then(|()| fs::write(&self.record, &identity)) {
            tracing::warn!(path = %self.record.display(), %error, "failed to record the tier's directory");
        }
        *seen = Some(identity);
    }
}
