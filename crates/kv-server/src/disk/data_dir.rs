//! Creates and exclusively locks a process's data directory, and checks its free space.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};

use base::{ByteSize, FileLock};

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("data directory {} is in use by another process{}; stop it, or choose another with --data-dir", .dir.display(), holder(.pid))]
    DirLocked { dir: PathBuf, pid: Option<u32> },
    #[error("{act} {}", .path.display())]
    Dir {
        act: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("user {user} may not write to data directory {}; change its owner, or choose another with --data-dir", .dir.display())]
    Denied { dir: PathBuf, user: u32 },
    #[error("disk of {} is full: {free} free, a new data directory requires {required}, a quarter of server.disk-reserve; free up space", .dir.display())]
    DiskFull {
        dir: PathBuf,
        free: base::ByteSize,
        required: base::ByteSize,
    },
}

impl Error {
    fn of_io(act: &'static str, dir: &Path, source: std::io::Error) -> Error {
        let path = dir.to_owned();
        if source.kind() != ErrorKind::PermissionDenied {
            return Error::Dir { act, path, source };
        }
        let user = rustix::process::geteuid().as_raw();
        Error::Denied { dir: path, user }
    }
}

fn holder(pid: &Option<u32>) -> String {
    pid.map_or_else(String::new, |pid| format!(" (pid {pid})"))
}

/// The file that is locked while the directory is in use. It contains the holder's process id, for error messages.
const LOCK_FILE: &str = "LOCK";

/// A data directory that this process holds until the value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: FileLock,
}

impl DataDir {
    /// Creates `path` if it is missing, and locks it. Fails if another process holds the lock, or if the directory is new and the
    /// disk has less than a quarter of `reserve` free. An existing directory opens even on a full disk, so that its data can be
    /// read.
    pub fn open(path: &Path, reserve: ByteSize) -> Result<DataDir, Error> {
        let fail = |act| move |source| Error::of_io(act, path, source);
        crate::disk::private_dir::create(path).map_err(fail("create directory"))?;
        let lock_path = path.join(LOCK_FILE);
        let mut lock = OpenOptions::new()
            .create(true)
            .read(true)
            .write(true)
            .truncate(false)
            .open(&lock_path)
            .map_err(fail("open the lock file of"))?;
        let held = match FileLock::try_new(lock.try_clone().map_err(fail("lock"))?) {
            Err(TryLockError::WouldBlock) => {
                return Err(Error::DirLocked {
                    dir: path.to_owned(),
                    pid: read_pid(&mut lock),
                });
            }
            outcome => outcome.map_err(|error| fail("lock")(error.into()))?,
        };
        let free = free_bytes(path).map_err(fail("read the free space of"))?;
        let is_new = !["store", "pd"].iter().any(|part| path.join(part).exists());
        let required = ByteSize(reserve.0 / 4);
        if is_new && free < required {
            return Err(Error::DiskFull {
                dir: path.to_owned(),
                free,
                required,
            });
        }
        match lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id())) {
            // Only error messages use the content.
            Err(error) if engine::disk::is_full(&error) => {}
            written => written.map_err(fail("write the lock file of"))?,
        }
        Ok(DataDir {
            path: path.to_owned(),
            _lock: held,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn read_pid(lock: &mut File) -> Option<u32> {
    let mut text = String::new();
    lock.rewind().ok()?;
    lock.take(16).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// Returns the space available to this process on the disk of `path`.
pub fn free_bytes(path: &Path) -> std::io::Result<ByteSize> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(ByteSize(disk.f_bavail.saturating_mul(disk.f_frsize)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("a/b");
        let held = DataDir::open(&path, ByteSize(0)).expect("a fresh directory");
        let rejected = DataDir::open(&path, ByteSize(0)).expect_err("a directory in use").to_string();
        assert!(
            rejected.contains(&format!("is in use by another process (pid {})", std::process::id())),
            "{rejected}"
        );
        drop(held);
        DataDir::open(&path, ByteSize(0)).expect("a released directory");
    }

    #[test]
    fn only_a_denial_advises_another_owner() {
        let message = |kind: ErrorKind| Error::of_io("lock", Path::new("data"), kind.into()).to_string();
        assert!(message(ErrorKind::PermissionDenied).contains("may not write to data directory data; change its owner"));
        assert_eq!(message(ErrorKind::NotFound), "lock data");
    }

    #[test]
    fn a_full_disk_rejects_only_a_new_directory() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let rejected = DataDir::open(dir.path(), ByteSize(u64::MAX)).expect_err("no disk is that large");
        assert!(matches!(rejected, Error::DiskFull { .. }), "{rejected}");
        std::fs::create_dir(dir.path().join("store")).expect("a directory");
        DataDir::open(dir.path(), ByteSize(u64::MAX)).expect("existing data stays readable");
    }
}
