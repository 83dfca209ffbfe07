//! Writes a gzip-compressed tar archive, which appears under its name only when it is complete.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use tempfile::NamedTempFile;

const BLOCK: usize = 512;
/// The size of a header's name field.
const NAME_BYTES_MAX: usize = 100;

pub struct Archive {
    path: PathBuf,
    /// The directory that contains all files.
    root: String,
    /// The modification time of all files, in seconds since the Unix epoch.
    time: i64,
    file: GzEncoder<NamedTempFile>,
}

impl Archive {
    /// Fails if `path` exists. Only the owner can read the file.
    pub fn create(path: &Path, root: String, time: i64) -> anyhow::Result<Archive> {
        ensure!(!path.exists(), "{} exists; choose another file with --to", path.display());
        let file = NamedTempFile::new_in(path.parent().unwrap_or(Path::new("."))).map_err(|error| failed(path, &error))?;
        Ok(Archive {
            path: path.to_owned(),
            root,
            time,
            file: GzEncoder::new(file, Compression::fast()),
        })
    }

    pub fn add(&mut self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let header = self.header(name, content.len());
        let padding = &[0; BLOCK][..content.len().next_multiple_of(BLOCK) - content.len()];
        let written = [&header[..], content, padding]
            .into_iter()
            .try_for_each(|part| self.file.write_all(part));
        written.map_err(|error| failed(&self.path, &error))
    }

    pub fn finish(self) -> anyhow::Result<()> {
        let Archive { path, mut file, .. } = self;
        let finished = file.write_all(&[0; 2 * BLOCK]).and_then(|()| {
            let file = file.finish()?;
            file.as_file().sync_all()?;
            file.persist_noclobber(&path).map(drop).map_err(|failure| failure.error)
        });
        finished.map_err(|error| failed(&path, &error))
    }

    /// Builds a POSIX ustar header.
    fn header(&self, name: &str, size: usize) -> [u8; BLOCK] {
        assert!(name.len() <= NAME_BYTES_MAX, "{name} is too long for a tar header");
        let mut header = [0; BLOCK];
        let fields: [(usize, &str); 10] = [
            (0, name),
            (100, "0000644"),
            (108, "0000000"), // owner
            (116, "0000000"), // group
            (124, &format!("{size:011o}")),
            (136, &format!("{:011o}", self.time)),
            (148, "        "), // the checksum counts its own field as spaces
            (156, "0"),        // a regular file
            (257, "ustar\x0000"),
            (345, &self.root),
        ];
        for (at, text) in fields {
            header[at..at + text.len()].copy_from_slice(text.as_bytes());
        }
        let checksum: u32 = header.iter().copied().map(u32::from).sum();
        header[148..155].copy_from_slice(format!("{checksum:06o}\0").as_bytes());
        header
    }
}

/// The result does not wrap `error`, because `ctl` attributes an [`io::Error`] to standard output.
fn failed(path: &Path, error: &io::Error) -> anyhow::Error {
    anyhow!("write {}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_replaces_no_file_even_if_it_appears_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bundle.tar.gz");
        let archive = Archive::create(&path, "bundle".to_owned(), 0).unwrap();
        std::fs::write(&path, "other").unwrap();
        assert!(archive.finish().is_err() && Archive::create(&path, "bundle".to_owned(), 0).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "other");
    }
}
