//! Replaces the manifest, and writes its base.

use std::fs;
use std::path::{Path, PathBuf};

use crypto::{Key, Usage};
use prost::Message;

use super::Manifest;
use super::base::Base;
use crate::Result;
use crate::disk::Disk;
use crate::lsm::dir::Dir;
use crate::lsm::format::Format;
use crate::lsm::version::Version;

/// A manifest gets a new base beyond this share of the memtable size, within the following limits. That keeps it a small part
/// of what a flush writes.
const MEMTABLE_PART: u64 = 128;
const BYTES_MIN: u64 = 2 << 10;
const BYTES_MAX: u64 = 128 << 10;

pub struct ManifestWriter {
    disk: Disk,
    dir: PathBuf,
    format: Format,
    bytes_max: usize,
    /// The base of the durable manifest.
    base: Option<Base>,
    /// Of the durable manifest and its base.
    usage: Usage,
}

/// A manifest that is durable under a temporary name.
pub struct Prepared {
    dir: Dir,
    /// Its base or lack of one, if that differs from the current manifest's.
    new_base: Option<Option<Base>>,
    usage: Usage,
}

impl ManifestWriter {
    pub fn new(disk: &Disk, dir: &Path, format: Format, base: Option<Base>, usage: Usage, memtable_bytes: u64) -> ManifestWriter {
        ManifestWriter {
            disk: disk.clone(),
            dir: dir.to_owned(),
            format,
            bytes_max: (memtable_bytes / MEMTABLE_PART).clamp(BYTES_MIN, BYTES_MAX) as usize,
            base,
            usage,
        }
    }

    /// Writes the manifest of `version`. A failure changes no data.
    pub fn prepare(&mut self, version: &Version) -> Result<Prepared> {
        let (manifest, key) = (Manifest::of(version, self.base.as_ref()), self.disk.keyring().current());
        // A base is not kept under an old key.
        if manifest.encoded_len() <= self.bytes_max && self.usage.is_only(key.id()) {
            return self.stage(&manifest, None, &key);
        }
        let whole = Manifest::of(version, None);
        if whole.encoded_len() <= self.bytes_max {
            return self.stage(&whole, Some(None), &key);
        }
        let number = self.base.as_ref().map_or(0, |base| base.number) + 1;
        let path = Base::path(&self.dir, number);
        let written = whole
            .write(&self.disk, &path, &key)
            .and_then(|()| Dir::open(&self.disk, &self.dir)?.sync());
        let base = Base::new(number, whole);
        let prepared = written.and_then(|()| self.stage(&Manifest::of(version, Some(&base)), Some(Some(base)), &key));
        prepared.inspect_err(|_| drop(fs::remove_file(&path)))
    }

    /// See [`Manifest::install`].
    pub fn install(&mut self, prepared: Prepared) -> Result<()> {
        Manifest::install(&prepared.dir)?;
        self.usage = prepared.usage;
        if let Some(base) = prepared.new_base {
            self.base = base;
            Base::remove_others(&self.dir, self.base.as_ref());
        }
        Ok(())
    }

    /// Does not include the size of a base that this process has written.
    pub fn key_usage(&self) -> Usage {
        self.usage.clone()
    }

    /// Rewrites the manifest of the installed `version` unless it has the current key. Records that the directory is
    /// no longer encrypted, once the keyring has no secret.
    pub fn reseal(&mut self, version: &Version) -> Result<()> {
        if !self.usage.is_only(self.disk.keyring().current().id()) {
            let prepared = self.prepare(version)?;
            self.install(prepared)?;
        }
        self.format.update(&self.dir, self.disk.keyring())
    }

    fn stage(&self, manifest: &Manifest, new_base: Option<Option<Base>>, key: &Key) -> Result<Prepared> {
        let (dir, mut usage) = (manifest.prepare(&self.disk, &self.dir, key)?, Usage::default());
        usage.add(key.id(), manifest.encoded_len() as u64);
        Ok(Prepared { dir, new_base, usage })
    }
}
