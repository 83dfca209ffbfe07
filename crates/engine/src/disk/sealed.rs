//! Finds the keys of the files in a directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use crypto::{Usage, stream};

/// Counts the files in `dir`, which must all be [streams](crypto::stream).
///
/// A file that is being written or renamed can be missed. Its writer therefore holds its [`Key`](crypto::Key) until it has its
/// final name.
pub fn stream_usage(dir: &Path) -> io::Result<Usage> {
    let mut usage = Usage::default();
    for entry in fs::read_dir(dir)? {
        let read = |file: File| Ok((stream::key_of(&file)?, file.metadata()?.len()));
        match File::open(entry?.path()).and_then(read) {
            Ok((_, 0)) => {}
            Ok((key, bytes)) => usage.add(key, bytes),
            // No key opens a file that is gone or has no valid header.
            Err(error) if [ErrorKind::NotFound, ErrorKind::UnexpectedEof, ErrorKind::InvalidData].contains(&error.kind()) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(usage)
}
