//! The engine's directory: its lock, its `FORMAT` file, and its creation.

use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher, Hasher};
use std::io::{self, ErrorKind};
use std::path::Path;

use base::durable::{self, Step};
use crypto::Key;

use super::dir::{fatal, sync_dir};
use super::log::{self, Writer};
use super::manifest::Manifest;
use super::migrate::format_1;
use super::sst::tables_dir;
use super::version::Version;
use crate::disk::Disk;
use crate::{Cf, Error, Result};

/// Contains the format, the directory's random key and a checksum. It is written last when a directory is created.
pub const FORMAT_FILE: &str = "FORMAT";
pub(super) const FORMAT_1: &str = "ferrite engine 1";
pub(super) const FORMAT_2: &str = "ferrite engine 2";
/// Adds SSTs with zstd, and manifests with a base. A directory has this format only while it may contain either.
pub(super) const FORMAT_3: &str = "ferrite engine 3";
/// Adds encryption to format 3. A directory has this format while its keyring has a secret. Older releases quote the name.
pub(super) const FORMAT_4: &str = "ferrite engine 4 (encrypted)";
/// Adds blob files, and checksums that depend on the file and the offset, to format 3 or 4. It requires cluster level 4, and is
/// permanent.
pub(super) const FORMAT_5: &str = "ferrite engine 5";
pub(super) const FORMAT_5_ENCRYPTED: &str = "ferrite engine 5 (encrypted)";
/// Adds the summaries of SSTs and compressed WAL records to format 5. It requires cluster level 6, and is permanent.
pub(super) const FORMAT_6: &str = "ferrite engine 6";
pub(super) const FORMAT_6_ENCRYPTED: &str = "ferrite engine 6 (encrypted)";

/// The contents of [`FORMAT_FILE`].
#[derive(Clone, Copy)]
pub struct Format {
    pub name: &'static str,
    pub key: u32,
}

impl Format {
    pub fn has_bound_blocks(self) -> bool {
        matches!(self.name, FORMAT_5 | FORMAT_5_ENCRYPTED) || self.has_summaries()
    }

    pub fn has_summaries(self) -> bool {
        matches!(self.name, FORMAT_6 | FORMAT_6_ENCRYPTED)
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

/// Creates the directory or upgrades it from format 1, if necessary.
pub fn prepare(disk: &Disk, dir: &Path) -> Result<Format> {
    let (found, has_secrets) = (read_format(dir)?, disk.keyring().has_secrets());
    // The manifest comes before the format, so it may be sealed only if the directory is new.
    let manifest_key = if found.is_none() {
        disk.keyring().current()
    } else {
        Key::default()
    };
    let (manifest, mut name, key) = match found {
        Some((FORMAT_1, key)) => (Some(format_1::convert(disk, dir)?), FORMAT_2, key),
        Some((name, key)) => (None, name, key),
        None => (
            Some(Manifest::of(&Version::default(), None)),
            FORMAT_2,
            create_wal(disk, dir)?,
        ),
    };
    if let Some(manifest) = &manifest {
        Manifest::install(&manifest.prepare(disk, dir, &manifest_key)?)?;
    }
    let encrypted = match name {
        FORMAT_5 | FORMAT_5_ENCRYPTED => FORMAT_5_ENCRYPTED,
        FORMAT_6 | FORMAT_6_ENCRYPTED => FORMAT_6_ENCRYPTED,
        _ => FORMAT_4,
    };
    if manifest.is_some() || (has_secrets && name != encrypted) {
        name = if has_secrets { encrypted } else { name };
        write_format(dir, name, key)?;
    }
    format_1::remove_old_lists(dir)?;
    Ok(Format { name, key })
}

/// Returns true if the engine in `dir` may contain encrypted data.
pub fn is_encrypted(dir: &Path) -> bool {
    matches!(
        read_format(dir),
        Ok(Some((FORMAT_4 | FORMAT_5_ENCRYPTED | FORMAT_6_ENCRYPTED, _)))
    )
}

/// Returns the directory's format and key, or `None` if its creation has not completed.
pub(super) fn read_format(dir: &Path) -> Result<Option<(&'static str, u32)>> {
    let found = match fs::read(dir.join(FORMAT_FILE)) {
        Ok(found) => String::from_utf8_lossy(&found).into_owned(),
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(Error::from_io("read format", dir, e)),
        Err(_) if holds_data(dir).map_err(|e| Error::from_io("look for data", dir, e))? => String::new(),
        Err(_) => return Ok(None),
    };
    let parse = |format: &'static str| {
        let digits = found.strip_prefix(format)?.strip_prefix(" key ")?.get(..8)?;
        let key = u32::from_str_radix(digits, 16).ok()?;
        (found == format_line(format, key)).then_some((format, key))
    };
    let format = || Error::Format {
        dir: dir.display().to_string(),
        found: format!("{:?}", found.trim_end()),
        wanted: format!("{FORMAT_6} and earlier"),
    };
    [
        FORMAT_1,
        FORMAT_2,
        FORMAT_3,
        FORMAT_4,
        FORMAT_5,
        FORMAT_5_ENCRYPTED,
        FORMAT_6,
        FORMAT_6_ENCRYPTED,
    ]
    .into_iter()
    .find_map(parse)
    .map(Some)
    .ok_or_else(format)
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

fn format_line(format: &str, key: u32) -> String {
    let line = format!("{format} key {key:08x}");
    format!("{line} crc {:08x}\n", crc32fast::hash(line.as_bytes()))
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

/// Records the format atomically. The directory's other entries must be durable.
pub(super) fn write_format(dir: &Path, format: &str, key: u32) -> Result<()> {
    let (path, line) = (dir.join(FORMAT_FILE), format_line(format, key));
    durable::replace(&path, &dir.join("FORMAT.new"), line.as_bytes()).map_err(|error| match error.step {
        // Only an error before the rename may be transient.
        Step::Create | Step::Write | Step::Rename => Error::from_io("write format", dir, error.source),
        Step::SyncDir => fatal("sync directory", dir, error.source),
    })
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
