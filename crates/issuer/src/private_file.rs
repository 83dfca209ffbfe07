//! Reads and writes the small files that hold keys and settings.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::path::Path;

use anyhow::{Context, Result};

const BYTES_MAX: u64 = 4 << 20;

/// Returns `None` if the file does not exist.
pub fn read_optional(path: &Path) -> Result<Option<String>> {
    match File::open(path).and_then(read_from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|error| failed("read", path, &error)),
    }
}

pub fn read(path: &Path) -> Result<String> {
    read_optional(path)?.with_context(|| format!("{} does not exist", path.display()))
}

/// Reads UTF-8 text of a limited size, without its byte order mark.
pub fn read_from(input: impl Read) -> io::Result<String> {
    let text = io::read_to_string(input.take(BYTES_MAX + 1))?;
    if text.len() as u64 > BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Replaces a file atomically and durably. Only its owner can read it. `path` must include a directory, which the caller must
/// have locked.
pub fn write(path: &Path, text: &str) -> Result<()> {
    write_with(path, text, &|_| Ok(()))
}

/// Like [`write()`], but `prepare` can change the owner and the mode before the file takes its place.
pub fn write_with(path: &Path, text: &str, prepare: &dyn Fn(&File) -> io::Result<()>) -> Result<()> {
    let (dir, name) = path.parent().zip(path.file_name()).expect("the path includes a directory");
    // With a fixed name, a repetition removes the copy of a key that a killed command has left.
    let next = format!(".{}.next", name.display());
    let _usually_absent = std::fs::remove_file(dir.join(&next));
    let replace = || -> io::Result<()> {
        let mut file = tempfile::Builder::new().prefix(&next).rand_bytes(0).tempfile_in(dir)?;
        file.as_file_mut().write_all(text.as_bytes())?;
        prepare(file.as_file())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(dir)?.sync_all()
    };
    replace().map_err(|error| failed("write", path, &error))
}

/// Keeps only the text of `error`, because `ctl` takes an [`io::Error`] for one of its standard output.
fn failed(action: &str, path: &Path, error: &io::Error) -> anyhow::Error {
    anyhow::anyhow!("{action} {}: {error}", path.display())
}
