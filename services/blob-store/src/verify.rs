//! Verifies all stored blobs against the index, for operators and for tests that kill processes, and content in transit.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;

use xxhash_rust::xxh3::Xxh3;

use crate::gc::owner;
use crate::index::{Entry, Place};
use crate::key::{Content, Hasher, Key};
use crate::{Error, Store};

/// The result of [`Store::verify`].
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub blobs: u64,
    pub bytes: u64,
    /// Corrupt blobs. They are removed.
    pub corrupt: Vec<Key>,
    /// Blobs without a file. They are removed.
    pub missing: Vec<Key>,
    /// Files without a blob.
    pub leftover: Vec<PathBuf>,
}

impl Report {
    /// Returns true if the index and the disk agree.
    pub fn is_clean(&self) -> bool {
        self.corrupt.is_empty() && self.missing.is_empty() && self.leftover.is_empty()
    }
}

/// Verifies content that is passed on without being stored, as an [`Upload`](crate::Upload) would.
pub struct Verifier {
    key: Key,
    expected_len: u64,
    expected_check: u64,
    len: u64,
    /// The digest functions that the key may have been computed with.
    hashers: Vec<Hasher>,
    check: Box<Xxh3>,
}

impl Verifier {
    /// Expects `len` bytes with the [checksum](crate::Blob::checksum) `check`.
    pub fn new(key: Key, content: Content, len: u64, check: u64) -> Verifier {
        let functions: &[Content] = match content {
            Content::Sha256 => &[Content::Sha256, Content::Blake3],
            Content::Blake3 => &[Content::Blake3],
            Content::Named => &[],
        };
        Verifier {
            key,
            expected_len: len,
            expected_check: check,
            len: 0,
            hashers: functions.iter().copied().map(Hasher::new).collect(),
            check: Box::default(),
        }
    }

    /// Adds content. Fails if it exceeds the expected length.
    pub fn update(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.len += bytes.len() as u64;
        if self.len > self.expected_len {
            return Err(Error::TooLarge { max: self.expected_len });
        }
        self.hashers.iter_mut().for_each(|hasher| hasher.update(bytes));
        self.check.update(bytes);
        Ok(())
    }

    /// Fails unless the length, the digest and the checksum match.
    pub fn finish(self) -> Result<(), Error> {
        let digests: Vec<Key> = self.hashers.into_iter().filter_map(Hasher::finish).collect();
        if self.len != self.expected_len {
            let (expected, got) = (self.expected_len, self.len);
            Err(Error::Short { expected, got })
        } else if let Some(&got) = digests.first().filter(|_| !digests.contains(&self.key)) {
            Err(Error::Mismatch { expected: self.key, got })
        } else if self.check.digest() != self.expected_check {
            Err(Error::Corrupt)
        } else {
            Ok(())
        }
    }
}

impl Store {
    /// Reads and verifies every blob. The store should have no other users, because a concurrent upload may be reported as a
    /// leftover.
    pub fn verify(&self) -> Result<Report, Error> {
        const CHUNK: u32 = 1024;
        // Orphans from a crash are deleted in the background after startup. Only those that remain afterwards are errors.
        self.inner().wait_swept();
        // A blob that is evicted during the check would be reported as missing.
        let _collecting = self.inner().collecting.lock();
        let mut report = Report::default();
        let mut files = BTreeSet::new();
        let mut start = Some(0);
        while let Some(from) = start {
            let (entries, more) = self.inner().state.lock().index.chunk(from, CHUNK);
            for entry in &entries {
                self.verify_entry(entry, &mut report)?;
                if let Place::File(id) = entry.place() {
                    files.insert(self.inner().file_path(&entry.key, id));
                }
            }
            start = more.then_some(from + CHUNK);
        }
        report.leftover = self
            .files()
            .map_err(Error::io("list blobs"))?
            .into_iter()
            .filter(|path| !files.contains(path))
            .collect();
        Ok(report)
    }

    fn verify_entry(&self, entry: &Entry, report: &mut Report) -> Result<(), Error> {
        report.blobs += 1;
        report.bytes += entry.len;
        let Some(blob) = self.get(&entry.key)? else {
            // `get` also returns `None` for a suspect blob that failed its check.
            report.missing.push(entry.key);
            return Ok(());
        };
        match blob.check() {
            Err(Error::Corrupt) => {
                report.corrupt.push(entry.key);
                self.inner().forget(&entry.key, entry.place(), "damage")
            }
            other => other,
        }
    }

    /// Lists every file under `files/` that is named like a blob.
    fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for folder in fs::read_dir(self.inner().config.dir.join("files"))? {
            for file in fs::read_dir(folder?.path())? {
                let file = file?;
                if file.file_name().to_str().and_then(owner).is_some() {
                    found.push(file.path());
                }
            }
        }
        Ok(found)
    }
}
