//! Notices that the directory of a `file://` tier is on a share that is not mounted.
//!
//! The path then leads to nothing, or to an empty mount point. A purge would find nothing there, and what it or a send wrote would
//! be hidden when the share returns. A server therefore remembers that it has seen the tier, and treats its absence as an outage.
//!
//! The tier's folders are closed to everyone but their owner and their group, through which servers with different users share
//! them.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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
    /// The existing folders are still to be closed to other users. A server that only reads leaves them as they are.
    must_restrict: AtomicBool,
}

impl Directory {
    /// Reads `record`, but does not touch `path`, which may hang.
    pub(super) fn new(path: PathBuf, record: PathBuf, is_writable: bool) -> Arc<Directory> {
        let is_of_path = |seen: &String| seen.splitn(3, ' ').nth(2) == Some(&*path.to_string_lossy());
        let seen = Mutex::new(fs::read_to_string(&record).ok().filter(is_of_path));
        let must_restrict = AtomicBool::new(is_writable);
        Arc::new(Directory {
            path,
            record,
            seen,
            must_restrict,
        })
    }

    pub(super) async fn check(self: &Arc<Self>, require: Require) -> object_store::Result<()> {
        let directory = self.clone();
        blocking(move || directory.check_blocking(require)).await
    }

    /// Creates one of the tier's folders, unless it exists.
    pub(super) async fn create(&self, folder: String) -> object_store::Result<()> {
        let path = self.path.clone();
        blocking(move || {
            let folder = path.join(folder);
            if folder.is_dir() {
                return Ok(());
            }
            fs::create_dir_all(path)?;
            DirBuilder::new().recursive(true).mode(0o770).create(folder)
        })
        .await
    }

    /// Only the owner of a folder can change its mode, and that may be another server.
    fn restrict(&self) {
        for folder in FOLDERS.map(|folder| self.path.join(folder)) {
            if let Some(mode) = fs::metadata(&folder)
                .ok()
                .map(|folder| folder.mode())
                .filter(|mode| mode & 0o007 != 0)
            {
                let _only_by_its_owner = fs::set_permissions(&folder, Permissions::from_mode(mode & 0o7770));
            }
        }
    }

    fn check_blocking(&self, require: Require) -> io::Result<()> {
        // This is read first, because a concurrent send may create the tier.
        let is_new = self.seen.lock().is_none();
        let is_present = self.is_present()?;
        if is_present && self.must_restrict.swap(false, Ordering::Relaxed) {
            self.restrict();
        }
        if is_present || (is_new && require == Require::NotLost) {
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
        let created = self.record.parent().map_or(Ok(()), blob_store::private::create_dir);
        if let Err(error) = created.and_then(|()| fs::write(&self.record, &identity)) {
            tracing::warn!(path = %self.record.display(), %error, "failed to record the tier's directory");
        }
        *seen = Some(identity);
    }
}

async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> object_store::Result<()> {
    let done = tokio::task::spawn_blocking(work).await?;
    done.map_err(|error| object_store::Error::Generic {
        store: "directory",
        source: error.into(),
    })
}
