//! Rotates a log file by size: `log` becomes `log.1`, `log.1` becomes `log.2`, and the oldest is replaced.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::config::LoggingConfig;

/// Returns the path of an old file. Number 1 is the newest.
pub fn old_path(path: &Path, number: usize) -> PathBuf {
    with_suffix(path, &number.to_string())
}

pub(super) fn open(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let file = File::options().append(true).create(true).mode(0o640).open(path)?;
    // The file may have audit lines. One that belongs to another user keeps the mode that its owner has chosen.
    if let Some(named) = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file) {
        let _not_the_owner = file.set_permissions(Permissions::from_mode(named.mode() & 0o770));
    }
    Ok(file)
}

/// Returns the file that must replace `current`, if it is too large, was deleted, or was replaced by another process. After an
/// error, `current` stays in use and the call can be repeated.
pub(super) fn successor(config: &LoggingConfig, current: &File) -> io::Result<Option<File>> {
    let (path, held) = (&config.file, current.metadata()?);
    // A link, a pipe or a device, such as `/dev/stdout`, is never renamed.
    let named = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file);
    match named {
        None if held.is_file() && held.nlink() == 0 => open(path).map(Some),
        Some(named) if (named.dev(), named.ino()) != (held.dev(), held.ino()) => open(path).map(Some),
        Some(_) if (1..=held.len()).contains(&config.file_size.0) => rotate(path, held.mode(), config.old_files_max).map(Some),
        _ => Ok(None),
    }
}

fn rotate(path: &Path, mode: u32, old_files_max: usize) -> io::Result<File> {
    // Create the file first, so that nothing is renamed or deleted if that is impossible.
    let next_path = with_suffix(path, "next");
    let next = File::options()
        .append(true)
        .create(true)
        .mode(mode & 0o777)
        .open(&next_path)?;
    // Stop at a gap, which a failed attempt leaves. Otherwise each retry would delete another file.
    let free = (1..old_files_max).find(|number| !old_path(path, *number).exists());
    for number in (1..free.unwrap_or(old_files_max)).rev() {
        fs::rename(old_path(path, number), old_path(path, number + 1))?;
    }
    fs::rename(path, old_path(path, 1))?;
    if let Err(error) = fs::rename(&next_path, path) {
        fs::rename(old_path(path, 1), path)?;
        return Err(error);
    }
    Ok(next)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.extend([".".as_ref(), std::ffi::OsStr::new(suffix)]);
    name.into()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use base::ByteSize;

    use super::*;

    struct Log {
        config: LoggingConfig,
        file: File,
        _dir: tempfile::TempDir,
    }

    #[test]
    fn other_users_cannot_read_a_new_file_or_an_old_one() {
        let log = Log::new();
        let mode = || log.config.file.metadata().unwrap().mode() & 0o777;
        assert_eq!(mode() & 0o037, 0);
        fs::set_permissions(&log.config.file, Permissions::from_mode(0o644)).unwrap();
        open(&log.config.file).unwrap();
        assert_eq!(mode(), 0o640);
    }

    impl Log {
        fn new() -> Log {
            let dir = tempfile::tempdir().unwrap();
            let config = LoggingConfig {
                file: dir.path().join("ferrite.log"),
                file_size: ByteSize(2),
                old_files_max: 3,
                ..LoggingConfig::default()
            };
            let file = open(&config.file).unwrap();
            Log { config, file, _dir: dir }
        }

        fn write(&mut self, text: &str) -> io::Result<()> {
            self.file.write_all(text.as_bytes())?;
            if let Some(next) = successor(&self.config, &self.file)? {
                self.file = next;
            }
            Ok(())
        }

        /// Newest first, with `-` for a missing file.
        fn contents(&self) -> Vec<String> {
            let path = &self.config.file;
            let paths = [path.clone()].into_iter().chain((1..=4).map(|number| old_path(path, number)));
            paths
                .map(|path| fs::read_to_string(path).unwrap_or_else(|_| "-".into()))
                .collect()
        }
    }

    #[test]
    fn only_the_newest_files_are_kept() {
        let mut log = Log::new();
        ["aa", "bb", "c", "c", "dd", "e"]
            .iter()
            .for_each(|text| log.write(text).unwrap());
        assert_eq!(log.contents(), ["e", "dd", "cc", "bb", "-"]);
        log.config.file_size = ByteSize(0);
        log.write("eee").unwrap();
        assert_eq!(log.contents()[0], "eeee");
    }

    #[test]
    fn failed_rotation_loses_nothing() {
        let mut log = Log::new();
        ["aa", "bb", "cc"].iter().for_each(|text| log.write(text).unwrap());
        let obstacle = with_suffix(&log.config.file, "next");
        fs::create_dir(&obstacle).unwrap();
        assert!(log.write("dd").is_err() && log.write("d").is_err());
        assert_eq!(log.contents(), ["ddd", "cc", "bb", "aa", "-"]);
        fs::remove_dir(&obstacle).unwrap();
        fs::remove_file(old_path(&log.config.file, 1)).unwrap();
        log.write("").unwrap();
        assert_eq!(log.contents(), ["", "ddd", "bb", "aa", "-"]);
    }

    #[test]
    fn deleted_file_is_recreated_and_links_are_not_rotated() {
        let mut log = Log::new();
        let path = log.config.file.clone();
        fs::remove_file(&path).unwrap();
        ["", "a"].iter().for_each(|text| log.write(text).unwrap());
        assert_eq!(log.contents()[0], "a");
        let target = path.with_file_name("target");
        fs::rename(&path, &target).unwrap();
        std::os::unix::fs::symlink(&target, &path).unwrap();
        log.write("aaa").unwrap();
        assert_eq!(log.contents()[..2], ["aaaa", "-"]);
    }
}
