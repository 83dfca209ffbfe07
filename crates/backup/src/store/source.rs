//! [`Source`]: reads the pairs of a backup's file. Staging and checksums see every file format through it.

use std::sync::LazyLock;

use base::expiry::Expiry;
use base::{WallTime, codec, lease};
use bytes::Bytes;
use prometheus::IntCounter;
use proto::ferrite_backup::{Family, Revival, Rewrite, Span, StoredFile};
use proto::import_sstpb::SstMeta;
use storage::ApiVersion;
use storage::import::Writer;
use storage::raw::api::{Value, decode_value, encode_value};
use txn::mvcc::Version;

use super::{BackupService, Served, Slot, import_error};
use crate::data_file::{Decoder, stored_files};
use crate::directory::Directory;
use crate::error::Defect;
use crate::rewrite::Prefixes;
use crate::tikv::Tables;
use crate::{Error, span};

pub static READ: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_backup_restored_bytes_total", "Compressed bytes staged from backups."));

/// A data file whose checksum has been verified.
pub struct Source {
    directory: Directory,
    name: String,
    content: Content,
}

enum Content {
    /// The body of the file.
    Ferrite(Bytes),
    Tikv(Tables),
    /// Blocks of the sorted changes of a log.
    Sorted(Vec<Bytes>),
}

/// The pairs of a file that a restore uses, and their keys in the target.
#[derive(Clone)]
pub struct Filter {
    pub api: ApiVersion,
    /// In rewritten keys.
    pub span: Span,
    pub rewrite: Option<Rewrite>,
    pub revival: Option<Revival>,
    /// Leases lose their holders, and are never revived.
    pub disowns_leases: bool,
}

impl BackupService {
    /// Downloads and verifies a file. With `keep`, the next request for it needs no download.
    pub(super) async fn load(&self, slot: &Slot, stored: StoredFile, keep: bool) -> Result<Source, Error> {
        let mut file = stored.file.unwrap_or_default();
        if let Some(slice) = file.run.take() {
            return Ok(Source {
                directory: self.open(slot, stored.storage, &file.name).await?,
                name: file.name,
                content: Content::Sorted(self.read_slice(slice).await?),
            });
        }
        let names = Vec::from_iter(stored_files(&file).into_iter().map(|(name, _)| name.to_owned()));
        let (mut opened, mut contents) = (None, Vec::new());
        for name in names.iter().take(Tables::FILES_MAX) {
            // Opening checks the access to each name.
            let directory = self.open(slot, stored.storage.clone(), name).await?;
            contents.push(match std::mem::take(&mut file.content) {
                content if content.is_empty() => self.downloads.get(&directory, name, keep).await?,
                content => content,
            });
            opened = Some(directory);
        }
        let Some(directory) = opened.filter(|_| contents.len() == names.len()) else {
            return Err(Error::Unsupported("a span with no table or more than two"));
        };
        let content = match file.tikv.take() {
            None => Content::Ferrite(directory.unseal_expected(&file, contents.remove(0)).await?),
            Some(described) => {
                let (api, directory) = (self.parts.api, directory.clone());
                Content::Tikv(slot.run(move || Tables::new(api, &directory, described, contents)).await?)
            }
        };
        Ok(Source {
            directory,
            name: names[0].clone(),
            content,
        })
    }
}

impl Source {
    /// Passes each pair to `visit`, in key order, with its region key and stored value. Blocks.
    pub fn for_each(&self, family: Family, mut visit: impl FnMut(Version) -> Served<()>) -> Served<()> {
        let body = match &self.content {
            Content::Ferrite(body) => body,
            Content::Tikv(tables) => return tables.for_each(family, visit),
            Content::Sorted(blocks) => return crate::sort::for_each(blocks, visit),
        };
        let defective = |defect| self.directory.defective(&self.name, defect);
        let mut decoder = Decoder::new(body, family).map_err(defective)?;
        while let Some(version) = decoder.read().map_err(defective)? {
            visit(version)?;
        }
        Ok(())
    }

    /// Checks that the pairs can be read, unless the checksum proves it. Blocks.
    pub fn check(&self) -> Result<(), Error> {
        match &self.content {
            Content::Ferrite(_) | Content::Sorted(_) => Ok(()),
            Content::Tikv(tables) => tables.check(),
        }
    }

    /// Stages the pairs of this file that were added to `writer`. Blocks.
    pub fn finish(&self, writer: Writer) -> Served<Option<SstMeta>> {
        READ.inc_by(match &self.content {
            Content::Ferrite(body) => body.len() as u64,
            Content::Tikv(tables) => tables.stored_bytes(),
            Content::Sorted(blocks) => blocks.iter().map(|block| block.len() as u64).sum(),
        });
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
        let mut select = |version: Version| match version.value {
            _ if !span::contains(span, version.key) => Ok(()),
            Some(value)
                if self.disowns_leases
                    && let Some(record) = lease::disown(value, version.expires_at) =>
            {
                visit(Version {
                    value: Some(&record),
                    ..version
                })
            }
            Some(_) if self.revives(version.expires_at) => visit(Version {
                expires_at: Expiry::NEVER,
                ..version
            }),
            Some(stored) if self.revival.is_some() && family != Family::Txn => {
                let raw = decode_value(api, Bytes::copy_from_slice(stored), WallTime(0))?;
                let expired = raw.filter(|raw| self.revives(Expiry::from_seconds(raw.expiry)));
                let revived = expired.map(|raw| encode_value(api, Value { expiry: 0, ..raw }));
                visit(Version {
                    value: revived.as_deref().or(version.value),
                    ..version
                })
            }
            _ => visit(version),
        };
        let Some(rewrite) = &self.rewrite else {
            return source.for_each(family, select);
        };
        let prefixes = Prefixes::new(rewrite, api, family);
        source.for_each(family, |version| {
            let rewritten = if span::is_encoded(api, family) {
                prefixes.rewrite_key(&source.user_key(version.key)?)
            } else {
                prefixes.rewrite_key(version.key)
            };
            let key: Bytes = match rewritten {
                None => return Ok(()),
                Some(key) if span::is_encoded(api, family) => codec::encode_bytes(&key).into(),
                Some(key) => key.into(),
            };
            select(Version { key: &key, ..version })
        })
    }

    /// Fails if the stores would reject a pair that [`Filter::for_each`] has passed on.
    pub fn check_stageable(&self, source: &Source, version: Version) -> Served<()> {
        let Version { key, value, .. } = version;
        let checked = match self.span.family() {
            Family::Txn => Writer::check_txn(self.api, &source.user_key(key)?, value, version.start_ts, version.commit_ts),
            _ => Writer::check_stored(self.api, key, value),
        };
        checked.map_err(|error| {
            let (place, advice) = match self.rewrite {
                Some(_) => (" under its new prefix", "choose a shorter prefix, or select other keys"),
                None => ("", "select other keys"),
            };
            let (path, error) = (source.directory.show(&source.name), base::log::chain(&error));
            Error::Infeasible(format!("a pair of {path} cannot be stored{place} ({error}); {advice}")).into()
        })
    }

    /// A pair that had expired before the backup stays absent, although the backup may still hold it.
    fn revives(&self, expiry: Expiry) -> bool {
        self.revival
            .is_some_and(|times| !expiry.has_passed(WallTime(times.after_ms)) && expiry.has_passed(WallTime(times.until_ms)))
    }
}
