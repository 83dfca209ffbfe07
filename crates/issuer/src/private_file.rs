//! Reads and writes the small files that hold keys and settings.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context, Result};
use base::durable;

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
    let next = dir.join(format!(".{}.next", name.display()));
    let _usually_absent = std::fs::remove_file(&next);
    let write = |file: &mut File| file.write_all(text.as_bytes()).and_then(|()| prepare(file));
    durable::replace_with(path, &next, File::options().write(true).create_new(true).mode(0o600), write)
        .map_err(|error| failed("write", path, &error.source))
}

/// Keeps only the text of `error`, because `ctl` takes an [`io::Error`] for one of its standard output.
fn failed(action: &str, path: &Path, error: &io::Error) -> anyhow::Error {
    anyhow::anyhow!("{action} {}: {error}", path.display())
}
