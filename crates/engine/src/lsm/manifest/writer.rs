//! Replaces the manifest, and keeps the directory's format as old as its contents allow.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crypto::{Key, Usage};
use prost::Message;

use super::Manifest;
use super::base::Base;
use crate::Result;
use crate::disk::Disk;
use crate::lsm::dir::Dir;
use crate::lsm::format::{
    self, FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_5, FORMAT_5_ENCRYPTED, FORMAT_6, FORMAT_6_ENCRYPTED, Format,
};
use crate::lsm::sst::Sst;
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

    /// Writes the manifest of `version`, in which the SSTs `new` appear for the first time. A failure changes no data.
    pub fn prepare(&mut self, version: &Version, new: &[Arc<Sst>]) -> Result<Prepared> {
        let has_secrets = self.disk.keyring().has_secrets();
        if !self.format.has_summaries() && new.iter().any(|sst| sst.has_summary()) {
            self.write_format(if has_secrets { FORMAT_6_ENCRYPTED } else { FORMAT_6 })?;
        }
        if !self.format.has_bound_blocks() && new.iter().any(|sst| sst.identity().binds_blocks) {
            self.write_format(if has_secrets { FORMAT_5_ENCRYPTED } else { FORMAT_5 })?;
        }
        if new.iter().any(|sst| sst.is_zstd()) {
            self.set_format(FORMAT_3)?;
        }
        let (manifest, key) = (Manifest::of(version, self.base.as_ref()), self.disk.keyring().current());
        // A base is not kept under an old key.
        if manifest.encoded_len() <= self.bytes_max && self.usage.is_only(key.id()) {
            return self.stage(&manifest, None, &key);
        }
        let whole = Manifest::of(version, None);
        if whole.encoded_len() <= self.bytes_max {
            return self.stage(&whole, Some(None), &key);
        }
        self.set_format(FORMAT_3)?;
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

    /// The directory's durable format.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Does not include the size of a base that this process has written.
    pub fn key_usage(&self) -> Usage {
        self.usage.clone()
    }

    /// Rewrites the manifest of the installed `version` unless it has the current key, and lowers the format if possible.
    pub fn reseal(&mut self, version: &Version) -> Result<()> {
        if !self.usage.is_only(self.disk.keyring().current().id()) {
            let prepared = self.prepare(version, &[])?;
            self.install(prepared)?;
        }
        self.lower_format(version)
    }

    /// Replaces a manifest that has a base by a whole one, and [lowers the format](ManifestWriter::lower_format).
    pub fn close(&mut self, version: &Version) -> Result<()> {
        if self.base.is_some() {
            let prepared = self.stage(&Manifest::of(version, None), Some(None), &self.disk.keyring().current())?;
            self.install(prepared)?;
        }
        self.lower_format(version)
    }

    /// Returns the directory to format 2 if the installed `version` allows it, so that release 0.2.0 can open it again.
    pub fn lower_format(&mut self, version: &Version) -> Result<()> {
        if self.format.name == FORMAT_6_ENCRYPTED && !self.disk.keyring().has_secrets() {
            self.write_format(FORMAT_6)?;
        }
        if self.format.name == FORMAT_5_ENCRYPTED && !self.disk.keyring().has_secrets() {
            self.write_format(FORMAT_5)?;
        }
        if self.format.name == FORMAT_4 && !self.disk.keyring().has_secrets() {
            self.set_format(FORMAT_3)?;
        }
        if self.format.name == FORMAT_3
            && self.base.is_none()
            && !version.extents_from(0).any(|(.., extent)| extent.sst.is_zstd())
        {
            self.set_format(FORMAT_2)?;
        }
        Ok(())
    }

    fn stage(&self, manifest: &Manifest, new_base: Option<Option<Base>>, key: &Key) -> Result<Prepared> {
        let (dir, mut usage) = (manifest.prepare(&self.disk, &self.dir, key)?, Usage::default());
        usage.add(key.id(), manifest.encoded_len() as u64);
        Ok(Prepared { dir, new_base, usage })
    }

    fn set_format(&mut self, name: &'static str) -> Result<()> {
        // Formats 4 to 6 include the others.
        if self.format.name != name && !self.disk.keyring().has_secrets() && !self.format.has_bound_blocks() {
            self.write_format(name)?;
        }
        Ok(())
    }

    fn write_format(&mut self, name: &'static str) -> Result<()> {
        format::write_format(&self.dir, name, self.format.key)?;
        self.format.name = name;
        Ok(())
    }
}
