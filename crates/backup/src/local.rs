//! Writes and deletes the files of a local backup. They may hold the whole database in plain text, so only their owner may
//! read them.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use engine::disk::PacedFile;
use tempfile::NamedTempFile;

/// Part of the name of a file that is being written.
pub const PARTIAL: &str = ".partial-";

/// Writes a file atomically and durably, and creates its directory. Without `replace`, fails if the file exists. Blocks.
pub fn write(path: &Path, content: &[u8], replace: bool) -> io::Result<()> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let missing = directory.ancestors().take_while(|path| !path.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    // The name starts with the backup's id, so that a file left by a crash is deleted with the backup's other unused files.
    let mut prefix = name.to_owned();
    prefix.push(PARTIAL);
    let (file, partial) = NamedTempFile::with_prefix_in(prefix, directory)?.into_parts();
    let mut file = PacedFile::new(file);
    file.write_all(content)?;
    file.sync_all()?;
    if replace {
        partial.persist(path)
    } else {
        partial.persist_noclobber(path)
    }?;
    let mut changed = directory.ancestors().take(missing + 1);
    changed.try_for_each(|directory| File::open(directory)?.sync_all())
}

/// Deletes those of the files that exist, in order and durably. A symbolic link is deleted, not its target. Blocks.
pub fn delete(directory: &Path, names: &[String]) -> io::Result<()> {
    let unless_absent = |outcome: io::Result<()>| outcome.or_else(|error| if is_absent(&error) { Ok(()) } else { Err(error) });
    for name in names {
        unless_absent(std::fs::remove_file(directory.join(name)))
            .map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))?;
    }
    unless_absent(File::open(directory).and_then(|directory| directory.sync_all()))
}

/// Returns true if the error means that a path does not exist.
pub fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}
