//! The engine's directory: its lock, its `FORMAT` file, and its creation.

use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher, Hasher};
use std::io::{self, ErrorKind};
use std::path::Path;

use base::durable::{self, Step};
use crypto::Keyring;

use super::dir::{fatal, sync_dir};
use super::log::{self, Writer};
use super::manifest::Manifest;
use super::migrate;
use super::sst::tables_dir;
use super::version::Version;
use crate::disk::Disk;
use crate::{Cf, Error, Result};

/// Contains the format, the directory's random key and a checksum. It is written last when a directory is created.
pub const FORMAT_FILE: &str = "FORMAT";
const PLAIN: &str = "ferrite engine 6";
/// A directory has this format while its keyring has a secret.
const ENCRYPTED: &str = "ferrite engine 6 (encrypted)";

/// The contents of [`FORMAT_FILE`].
#[derive(Clone, Copy)]
pub struct Format {
    pub name: &'static str,
    pub key: u32,
}

impl Format {
    /// Makes the current format for `keyring` durable, unless the directory has it.
    pub fn update(&mut self, dir: &Path, keyring: &Keyring) -> Result<()> {
        let current = Format::current(keyring, self.key);
        if self.name != current.name {
            current.write(dir)?;
            *self = current;
        }
        Ok(())
    }

    /// Records the format atomically. The directory's other entries must be durable.
    pub fn write(self, dir: &Path) -> Result<()> {
        let (path, line) = (dir.join(FORMAT_FILE), self.line());
        durable::replace(&path, &dir.join("FORMAT.new"), line.as_bytes()).map_err(|error| match error.step {
            // Only an error before the rename may be transient.
            Step::Create | Step::Write | Step::Rename => Error::from_io("write format", dir, error.source),
            Step::SyncDir => fatal("sync directory", dir, error.source),
        })
    }

    fn current(keyring: &Keyring, key: u32) -> Format {
        let name = if keyring.has_secrets() { ENCRYPTED } else { PLAIN };
        Format { name, key }
    }

    fn line(self) -> String {
        let line = format!("{} key {:08x}", self.name, self.key);
        format!("{line} crc {:08x}\n", crc32fast::hash(line.as_bytes()))
    }
}

/// Locks the directory for this process.
pub fn lock(dir: &Path) -> Result<base::FileLock> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join("LOCK"));
    let file = file.map_err(|e| Error::from_io("open lock file", dir, e))?;
    match base::FileLock::try_new(file) {
        Ok(lock) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(Error::Locked {
            dir: dir.display().to_string(),
        }),
        Err(TryLockError::Error(e)) => Err(Error::from_io("lock directory", dir, e)),
    }
}

/// Returns the format of a directory that has a manifest and a WAL. Creates them if the directory is new.
pub fn prepare(disk: &Disk, dir: &Path) -> Result<Format> {
    if let Some(format) = read_format(dir)? {
        migrate::maybe_add_manifest(disk, dir, format)?;
        return Ok(format);
    }
    let format = Format::current(disk.keyring(), create_wal(disk, dir)?);
    let manifest = Manifest::of(&Version::default(), None);
    Manifest::install(&manifest.prepare(disk, dir, &disk.keyring().current())?)?;
    format.write(dir)?;
    Ok(format)
}

/// Returns true if the engine in `dir` may contain encrypted data.
pub fn is_encrypted(dir: &Path) -> bool {
    matches!(read_format(dir), Ok(Some(format)) if format.name.ends_with("(encrypted)"))
}

/// Returns the directory's format, or `None` if its creation has not completed.
pub(super) fn read_format(dir: &Path) -> Result<Option<Format>> {
    migrate::rocksdb::check_converted(dir)?;
    let found = match fs::read(dir.join(FORMAT_FILE)) {
        Ok(found) => String::from_utf8_lossy(&found).into_owned(),
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(Error::from_io("read format", dir, e)),
        Err(_) if holds_data(dir).map_err(|e| Error::from_io("look for data", dir, e))? => String::new(),
        Err(_) => return Ok(None),
    };
    let parse = |name: &'static str| {
        let digits = found.strip_prefix(name)?.strip_prefix(" key ")?.get(..8)?;
        let key = u32::from_str_radix(digits, 16).ok()?;
        Some(Format { name, key }).filter(|format| found == format.line())
    };
    let unknown = || Error::Format {
        dir: dir.display().to_string(),
        found: format!("{:?}", found.trim_end()),
        wanted: format!("{PLAIN} and earlier"),
    };
    let mut names = [PLAIN, ENCRYPTED].into_iter().chain(migrate::OLD_FORMATS);
    names.find_map(parse).map(Some).ok_or_else(unknown)
}

/// Returns true if anything was ever written. A missing `FORMAT` file is then corruption.
fn holds_data(dir: &Path) -> io::Result<bool> {
    for cf in Cf::ALL {
        if !list(&tables_dir(dir, cf))?.is_empty() {
            return Ok(true);
        }
    }
    for segment in list(&dir.join("log"))? {
        if segment.metadata()?.len() > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A missing directory is empty, but one that cannot be read is not.
fn list(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed?.collect(),
    }
}

/// Creates an empty WAL with a new key, and makes the directory itself durable.
pub(super) fn create_wal(disk: &Disk, dir: &Path) -> Result<u32> {
    let io = |e| Error::from_io("create engine", dir, e);
    // The standard library seeds its hashers from the system's random source.
    let key = std::hash::RandomState::new().build_hasher().finish() as u32;
    let log = dir.join("log");
    match fs::remove_dir_all(&log) {
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(io(e)),
        _ => fs::create_dir(&log).map_err(io)?,
    }
    Writer::create(disk, &log, key, &log::Found::default())?.sync_locked()?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        sync_dir(parent)?;
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_new_only_if_it_is_known_to_be_empty() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        assert!(matches!(read_format(dir.path()), Ok(None)));
        fs::write(&log, "").unwrap();
        assert!(read_format(dir.path()).is_err(), "the WAL cannot be listed");
        fs::remove_file(&log).unwrap();
        fs::create_dir(&log).unwrap();
        fs::write(log.join("1"), "records").unwrap();
        assert!(matches!(read_format(dir.path()), Err(Error::Format { .. })));
    }
}
