//! [`Writer`]: converts a client's pairs to their stored form, in a staged file.

use std::sync::Arc;

use base::expiry::Expiry;
use base::{RegionId, StoreId, Ts, codec, runtime};
use bytes::Bytes;
use engine::staging::{Encoder, Value};
use engine::{Cf, kv};
use proto::import_sstpb::SstMeta;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use txn::{SHORT_VALUE_MAX, Write, WriteKind};

use super::{Content, Entry, Error, IMPORT_LIFETIME, Importer, Result, STAGED_LIFETIME, StagedFiles, widen};
use crate::ApiVersion;
use crate::raw::{self, api};
use crate::txn::keys::Keys;

const FILE_BYTES_MAX: u64 = 4 << 30;
/// The limit of a staged file's format.
const VALUE_BYTES_MAX: usize = 64 << 20;
const UUID_BYTES_MAX: usize = 64;

/// Writes one staged file. Keys must ascend. Every method may block, and dropping the writer deletes the file.
pub struct Writer {
    store: StoreId,
    api: ApiVersion,
    meta: SstMeta,
    encoder: Encoder,
    content: Content,
    /// Reused for each versioned key.
    key: Vec<u8>,
    staged: StagedFiles,
    slot: OwnedSemaphorePermit,
    _open: OwnedSemaphorePermit,
}

impl Writer {
    pub(super) fn new(importer: &Importer, meta: &SstMeta) -> Result<Writer> {
        if !(1..=UUID_BYTES_MAX).contains(&meta.uuid.len()) || meta.region_id == 0 {
            return Err(Error::Invalid("a file requires a UUID of 1 to 64 bytes and a region id"));
        }
        let acquire = |permits: &Arc<Semaphore>| {
            let reason = "too many files are waiting to be ingested";
            (permits.clone().try_acquire_owned()).map_err(|_| Error::not_proposed(kv::Error::Busy { reason }))
        };
        let (slot, _open) = (acquire(&importer.slots)?, acquire(&importer.writers)?);
        let store = importer.parts.store;
        let encoder = importer.parts.staging.create().and_then(Encoder::new);
        Ok(Writer {
            store,
            api: importer.parts.api,
            meta: SstMeta {
                // The original would keep its whole request in memory.
                uuid: Bytes::copy_from_slice(&meta.uuid),
                total_kvs: 0,
                total_bytes: 0,
                ..meta.clone()
            },
            encoder: encoder.map_err(|error| Error::of_file(store, error))?,
            content: Content {
                is_import: meta.ferrite_is_import,
                ..Content::default()
            },
            key: Vec::new(),
            staged: importer.staged.clone(),
            slot,
            _open,
        })
    }

    /// Fails if [`Writer::put_txn`] would reject the version, whatever the file holds.
    pub fn check_txn(api: ApiVersion, key: &[u8], value: Option<&[u8]>, start_ts: Ts, commit_ts: Ts) -> Result<()> {
        check_version(api, key, start_ts, commit_ts)?;
        check_value(value)
    }

    /// Fails unless a raw pair in its stored form can be staged, and a client can name its key.
    pub fn check_stored(api: ApiVersion, region_key: &[u8], stored: Option<&[u8]>) -> Result<()> {
        api::region_key(api, api::user_key(api, Bytes::copy_from_slice(region_key))?)?;
        check_value(stored)
    }

    /// Adds a committed version of a transactional key. `None` is a delete. The versions of one key go from new to old.
    pub fn put_txn(&mut self, key: &[u8], value: Option<&[u8]>, start_ts: Ts, commit_ts: Ts) -> Result<()> {
        self.put_txn_until(key, value, (start_ts, commit_ts), Expiry::NEVER)
    }

    /// Like [`Writer::put_txn`], with an expiry.
    pub fn put_txn_until(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        (start_ts, commit_ts): (Ts, Ts),
        expires_at: Expiry,
    ) -> Result<()> {
        self.admit_version(key, start_ts, commit_ts)?;
        let mut record = match value {
            None => Write::new(WriteKind::Delete, start_ts, None),
            Some(value) if value.len() <= SHORT_VALUE_MAX => {
                Write::new(WriteKind::Put, start_ts, Some(Bytes::copy_from_slice(value)))
            }
            Some(value) => {
                self.add_version(Cf::Default, key, start_ts, value)?;
                Write::new(WriteKind::Put, start_ts, None)
            }
        };
        record.expires_at = value.map_or(Expiry::NEVER, |_| expires_at);
        self.count(key, value);
        self.add_version(Cf::Write, key, commit_ts, &record.encode())
    }

    /// Adds a put without its value, which [`Writer::put_txn_value`] adds to another file of the same ingestion.
    pub fn put_txn_record(&mut self, key: &[u8], start_ts: Ts, commit_ts: Ts) -> Result<()> {
        self.admit_version(key, start_ts, commit_ts)?;
        self.count(key, None);
        self.add_version(
            Cf::Write,
            key,
            commit_ts,
            &Write::new(WriteKind::Put, start_ts, None).encode(),
        )
    }

    /// Adds the value of a put that [`Writer::put_txn_record`] adds.
    pub fn put_txn_value(&mut self, key: &[u8], value: &[u8], start_ts: Ts) -> Result<()> {
        Keys::containing(self.api, key)?.check(key)?;
        self.meta.total_bytes += value.len() as u64;
        self.add_version(Cf::Default, key, start_ts, value)
    }

    /// Adds a raw pair as a client sends it. `None` is a delete. A `ttl` in seconds counts from the ingestion; zero means none.
    pub fn put_raw(&mut self, key: Bytes, value: Option<Bytes>, ttl: u64) -> Result<()> {
        if ttl != 0 && !api::has_ttl(self.api) {
            return Err(raw::Error::TtlNotEnabled.into());
        }
        self.count(&key, value.as_deref());
        let stored = value.map(|user| api::encode_value(self.api, api::Value { user, expiry: ttl }));
        let from_end = api::expiry_from_end(self.api);
        let value = match &stored {
            None => Value::Delete,
            Some(value) if ttl == 0 => Value::Put(value),
            Some(value) => Value::PutWithTtl { value, from_end },
        };
        self.add(Cf::RawDefault, &api::region_key(self.api, key)?, value)
    }

    /// Adds a raw pair in its stored form, which includes its expiry.
    pub fn put_stored(&mut self, cf: Cf, region_key: &[u8], stored: &[u8]) -> Result<()> {
        if !cf.is_raw() {
            return Err(Error::Invalid("only raw pairs can be written in their stored form"));
        }
        self.count(region_key, Some(stored));
        self.add(cf, region_key, Value::Put(stored))
    }

    /// Stages the file, replacing any with the same UUID, and returns its description. Returns `None` if it has no pairs.
    pub fn finish(self) -> Result<Option<SstMeta>> {
        let Some((file, summary)) = self.encoder.finish().map_err(|error| Error::of_file(self.store, error))? else {
            return Ok(None);
        };
        let cf = if self.content.commits.is_none() {
            Cf::Default
        } else {
            Cf::Write
        };
        let meta = SstMeta {
            cf_name: cf.name().to_owned(),
            crc32: summary.checksum,
            length: summary.file_bytes,
            ..self.meta
        };
        let lifetime = if self.content.is_import {
            IMPORT_LIFETIME
        } else {
            STAGED_LIFETIME
        };
        let entry = Entry {
            file,
            summary,
            content: self.content,
            expires: runtime::now() + lifetime,
            _slot: self.slot,
        };
        let _replaced = self
            .staged
            .lock()
            .insert((RegionId(meta.region_id), meta.uuid.clone()), entry);
        Ok(Some(meta))
    }

    fn admit_version(&mut self, key: &[u8], start_ts: Ts, commit_ts: Ts) -> Result<()> {
        check_version(self.api, key, start_ts, commit_ts)?;
        self.content.commits = widen(self.content.commits, Some((commit_ts, commit_ts)));
        Ok(())
    }

    fn count(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.meta.total_kvs += 1;
        self.meta.total_bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
    }

    fn add_version(&mut self, cf: Cf, key: &[u8], ts: Ts, value: &[u8]) -> Result<()> {
        let mut versioned = std::mem::take(&mut self.key);
        versioned.clear();
        codec::encode_bytes_to(key, &mut versioned);
        codec::encode_ts_desc(ts, &mut versioned);
        self.add(cf, &versioned, Value::Put(value))?;
        self.key = versioned;
        Ok(())
    }

    fn add(&mut self, cf: Cf, key: &[u8], value: Value) -> Result<()> {
        if self.encoder.file_bytes() > FILE_BYTES_MAX {
            return Err(Error::Invalid("a file exceeds 4 GiB; split the region first"));
        }
        self.content.has_raw |= cf.is_raw();
        self.content.has_txn |= !cf.is_raw();
        self.encoder
            .add(cf, key, value)
            .map_err(|error| Error::of_file(self.store, error))
    }
}

fn check_version(api: ApiVersion, key: &[u8], start_ts: Ts, commit_ts: Ts) -> Result<()> {
    Keys::containing(api, key)?.check(key)?;
    if start_ts == Ts(0) || commit_ts < start_ts {
        return Err(Error::Invalid("a version requires 0 < start_ts <= commit_ts"));
    }
    Ok(())
}

fn check_value(value: Option<&[u8]>) -> Result<()> {
    let fits = value.is_none_or(|value| value.len() <= VALUE_BYTES_MAX);
    fits.then_some(()).ok_or(Error::Invalid("a value exceeds 64 MiB"))
}
