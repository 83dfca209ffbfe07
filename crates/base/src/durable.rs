//! Replaces a file so that a power cut leaves either its old or its new contents.
//!
//! The new contents are written to a temporary file in the same directory, and synced. That file is then renamed, and the directory
//! is synced. Callers name the temporary file, because their recovery must know what a crash can leave.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

/// A failed replacement. Converting it to an [`io::Error`] yields its source.
#[derive(Debug, thiserror::Error)]
#[error("cannot replace a file")]
pub struct Error {
    pub step: Step,
    pub source: io::Error,
}

/// Where a replacement has failed. Before [`Step::SyncDir`], the old file is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Opening the directory, or creating the temporary file.
    Create,
    /// Writing or syncing the temporary file.
    Write,
    Rename,
    /// The new file is in place, but a power cut may bring the old one back.
    SyncDir,
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        error.source
    }
}

/// Gives `path` the contents `bytes`, and the default mode. A failure removes `temporary`.
pub fn replace(path: &Path, temporary: &Path, bytes: &[u8]) -> Result<(), Error> {
    replace_with(path, temporary, &overwriting(), |file| file.write_all(bytes))
}

/// Like [`replace`], but `options` open the temporary file, and `write` fills it.
pub fn replace_with(
    path: &Path,
    temporary: &Path,
    options: &OpenOptions,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<(), Error> {
    // Opening can fail for lack of descriptors, which must not happen after the rename.
    let dir = File::open(path.with_file_name(".")).map_err(at(Step::Create))?;
    let renamed = stage(temporary, options, write).and_then(|()| fs::rename(temporary, path).map_err(at(Step::Rename)));
    // A partial file would only occupy space.
    renamed.inspect_err(|_| drop(fs::remove_file(temporary)))?;
    dir.sync_all().map_err(at(Step::SyncDir))
}

/// Writes and syncs a temporary file, for a caller that stages several before it renames any.
pub fn stage(temporary: &Path, options: &OpenOptions, write: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(), Error> {
    let mut file = options.open(temporary).map_err(at(Step::Create))?;
    write(&mut file).and_then(|()| file.sync_all()).map_err(at(Step::Write))
}

/// Returns the options of [`File::create`].
pub fn overwriting() -> OpenOptions {
    File::options().write(true).create(true).truncate(true).clone()
}

/// Makes the names in a directory durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn at(step: Step) -> impl Fn(io::Error) -> Error {
    move |source| Error { step, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_its_step_and_leaves_only_the_old_file() {
        let dir = std::env::temp_dir().join(format!("ferrite-durable-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let (path, temporary) = (dir.join("file"), dir.join("file.new"));
        fs::write(&temporary, "left by a crash").unwrap();
        replace(&path, &temporary, b"old").unwrap();
        let write_half = |file: &mut File| file.write_all(b"n").and(Err(io::ErrorKind::StorageFull.into()));
        let failures = [
            replace(&path, &dir.join("missing/file.new"), b"new"),
            replace_with(&path, &temporary, &overwriting(), write_half),
            replace(&dir, &temporary, b"new"),
        ];
        let steps = failures.map(|failure| failure.unwrap_err().step);
        assert_eq!(steps, [Step::Create, Step::Write, Step::Rename]);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        fs::remove_dir_all(dir).unwrap();
    }
}
