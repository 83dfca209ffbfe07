//! Writes a gzip-compressed tar archive, which appears under its name only when it is complete.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use tempfile::NamedTempFile;

pub struct Archive {
    path: PathBuf,
    /// The directory that contains all files.
    root: String,
    /// The modification time of all files, in seconds since the Unix epoch.
    time: u64,
    files: tar::Builder<GzEncoder<NamedTempFile>>,
}

impl Archive {
    /// Fails if `path` exists. Only the owner can read the file.
    pub fn create(path: &Path, root: String, time: u64) -> anyhow::Result<Archive> {
        ensure!(!path.exists(), "{} exists; choose another file with --to", path.display());
        let file = NamedTempFile::new_in(path.parent().unwrap_or(Path::new("."))).map_err(|error| failed(path, &error))?;
        Ok(Archive {
            path: path.to_owned(),
            root,
            time,
            files: tar::Builder::new(GzEncoder::new(file, Compression::fast())),
        })
    }

    pub fn add(&mut self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let mut header = tar::Header::new_ustar();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.time);
        header.set_size(content.len() as u64);
        let written = self.files.append_data(&mut header, format!("{}/{name}", self.root), content);
        written.map_err(|error| failed(&self.path, &error))
    }

    pub fn finish(self) -> anyhow::Result<()> {
        let Archive { path, files, .. } = self;
        let finished = files.into_inner().and_then(GzEncoder::finish).and_then(|file| {
            file.as_file().sync_all()?;
            file.persist_noclobber(&path).map(drop).map_err(|failure| failure.error)
        });
        finished.map_err(|error| failed(&path, &error))
    }
}

/// The result does not wrap `error`, because `ctl` attributes an [`io::Error`] to standard output.
fn failed(path: &Path, error: &io::Error) -> anyhow::Error {
    anyhow!("write {}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host name or the name of a log can exceed the 100 bytes of a header's field.
    #[test]
    fn names_of_any_length_survive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bundle.tar.gz");
        let files = [("status.json".to_owned(), 513), (format!("logs/{}", "n".repeat(300)), 1)];
        let mut archive = Archive::create(&path, "bundle".to_owned(), 7).unwrap();
        for (name, size) in &files {
            archive.add(name, &vec![b'x'; *size]).unwrap();
        }
        archive.finish().unwrap();
        let mut stored = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(&path).unwrap()));
        let found = stored.entries().unwrap().map(|entry| {
            let entry = entry.unwrap();
            assert_eq!((entry.header().mode().unwrap(), entry.header().mtime().unwrap()), (0o644, 7));
            (entry.path().unwrap().into_owned(), io::read_to_string(entry).unwrap())
        });
        let expected = files.map(|(name, size)| (Path::new("bundle").join(name), "x".repeat(size)));
        assert_eq!(Vec::from_iter(found), expected);
    }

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
