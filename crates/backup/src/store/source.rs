//! [`Source`]: reads the pairs of a backup's file. Staging and checksums see every file format through it.

use std::sync::LazyLock;

use base::codec;
use bytes::Bytes;
use prometheus::IntCounter;
use proto::ferrite_backup::{Family, Rewrite, Span, StoredFile};
use proto::import_sstpb::SstMeta;
use storage::ApiVersion;
use storage::import::Writer;
use txn::mvcc::Version;

use super::{BackupService, Served, Slot, import_error};
use crate::data_file::Decoder;
use crate::directory::Directory;
use crate::error::Defect;
use crate::rewrite::Prefixes;
use crate::{Error, span};

static READ: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_backup_restored_bytes_total", "Compressed bytes staged from backups."));

/// A data file whose checksum has been verified.
pub struct Source {
    pub directory: Directory,
    pub name: String,
    pub body: Bytes,
}

/// The pairs of a file that a restore uses, and their keys in the target.
#[derive(Clone)]
pub struct Filter {
    pub api: ApiVersion,
    /// In rewritten keys.
    pub span: Span,
    pub rewrite: Option<Rewrite>,
}

impl BackupService {
    /// Downloads and verifies a file. With `keep`, the next request for it needs no download.
    pub(super) async fn load(&self, slot: &Slot, stored: StoredFile, keep: bool) -> Result<Source, Error> {
        let file = stored.file.unwrap_or_default();
        let directory = self.open(slot, stored.storage, &file.name).await?;
        let content = self.downloads.get(&directory, &file.name, keep).await?;
        Ok(Source {
            body: directory.unseal_expected(&file, content).await?,
            directory,
            name: file.name,
        })
    }
}

impl Source {
    /// Passes each pair to `visit`, in key order, with its region key and stored value. Blocks.
    pub fn for_each(&self, family: Family, mut visit: impl FnMut(Version) -> Served<()>) -> Served<()> {
        let defective = |defect| self.directory.defective(&self.name, defect);
        let mut decoder = Decoder::new(&self.body, family).map_err(defective)?;
        while let Some(version) = decoder.read().map_err(defective)? {
            visit(version)?;
        }
        Ok(())
    }

    /// Passes each pair to `put`, and stages what that has written. Blocks.
    pub fn stage(
        &self,
        mut writer: Writer,
        family: Family,
        mut put: impl FnMut(&mut Writer, Version) -> Served<()>,
    ) -> Served<Option<SstMeta>> {
        self.for_each(family, |version| put(&mut writer, version))?;
        self.finish(writer)
    }

    /// Stages the pairs of this file that were added to `writer`. Blocks.
    pub fn finish(&self, writer: Writer) -> Served<Option<SstMeta>> {
        READ.inc_by(self.body.len() as u64);
        writer.finish().map_err(import_error)
    }

    pub fn user_key(&self, region_key: &[u8]) -> Result<Vec<u8>, Error> {
        match codec::decode_bytes(region_key) {
            Ok((key, len)) if len == region_key.len() => Ok(key),
            _ => Err(self.directory.defective(&self.name, Defect::Corrupt("invalid key"))),
        }
    }
}

impl Filter {
    /// Passes the selected pairs of `source` to `visit`, with their rewritten keys. Blocks.
    pub fn for_each(&self, source: &Source, mut visit: impl FnMut(Version) -> Served<()>) -> Served<()> {
        let (api, span, family) = (self.api, &self.span, self.span.family());
        let mut select = |version: Version| match version.key >= span.start && span::is_before(version.key, &span.end) {
            true => visit(version),
            false => Ok(()),
        };
        let Some(rewrite) = &self.rewrite else {
            return source.for_each(family, select);
        };
        let prefixes = Prefixes::new(rewrite, api, family);
        source.for_each(family, |version| {
            let rewritten = match span::is_encoded(api, family) {
                true => prefixes.rewrite_key(&source.user_key(version.key)?),
                false => prefixes.rewrite_key(version.key),
            };
            let key = match (rewritten, family) {
                (None, _) => return Ok(()),
                (Some(key), Family::Txn) => codec::encode_bytes(&key).into(),
                (Some(key), _) => storage::raw::api::region_key(api, key.into())?,
            };
            select(Version { key: &key, ..version })
        })
    }
}
