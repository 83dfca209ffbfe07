//! [`Encoder`]: writes the ascending pairs of one family as TiKV's tables.

use base::{Ts, codec};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use proto::backup::File;
use proto::ferrite_backup::{DataFile, Family, TikvFiles};
use storage::ApiVersion;
use txn::mvcc::Version;

use super::{DATA_PREFIX, DEFAULT_CF, EncryptionKey, cf_name, raw_user_value, record, sha256};
use crate::span;

/// TiKV estimates the size of a region from this property, and fails on a table without it.
const RANGE_INDEX: &str = "tikv.range_index";
/// The range index has the first key, the last key, and one whenever this many bytes or keys have passed.
const RANGE_INDEX_BYTES: u64 = 4 << 20;
const RANGE_INDEX_KEYS: u64 = 40 << 10;
/// TiKV versions the raw keys of API v2, and Ferrite does not. Every later write on TiKV is newer than this.
const RAW_VERSION: Ts = Ts(1);

/// Builds the tables of one span in memory.
pub struct Encoder {
    api: ApiVersion,
    family: Family,
    key: Option<EncryptionKey>,
    /// Commit records, or raw pairs.
    primary: TableBuilder,
    long_values: TableBuilder,
    record: Vec<u8>,
}

#[derive(Default)]
struct TableBuilder {
    writer: rocksdb_table::Writer,
    /// The sums over the clients' keys and values, which BR compares with the cluster's.
    sums: File,
    last_key: Vec<u8>,
    written: Position,
    /// Of the last key in `range_index`.
    indexed: Position,
    range_index: Vec<u8>,
}

#[derive(Clone, Copy, Default)]
struct Position {
    bytes: u64,
    keys: u64,
}

impl Encoder {
    pub fn new(api: ApiVersion, family: Family, key: Option<EncryptionKey>) -> Encoder {
        Encoder {
            api,
            family,
            key,
            primary: TableBuilder::default(),
            long_values: TableBuilder::default(),
            record: Vec::new(),
        }
    }

    /// The size of the keys and values so far.
    pub fn bytes(&self) -> u64 {
        self.primary.written.bytes + self.long_values.written.bytes
    }

    pub fn push(&mut self, version: Version) {
        let (key, value) = (version.key, version.value.unwrap_or_default());
        let decoded = span::is_encoded(self.api, self.family).then(|| codec::first_key_from(key));
        let user_key = decoded.as_deref().unwrap_or(key);
        if self.family != Family::Txn {
            self.primary
                .push(key, (self.api == ApiVersion::V2).then_some(RAW_VERSION), value);
            let user_value = raw_user_value(self.api, value).ok().flatten();
            self.primary.count(user_key, user_value.unwrap_or(value));
            return;
        }
        self.record.clear();
        let is_inline = record::encode(version.value, version.start_ts, &mut self.record);
        self.primary.push(key, Some(version.commit_ts), &self.record);
        // A pair counts towards the table that holds its value.
        if is_inline {
            self.primary.count(user_key, value);
        } else {
            self.long_values.push(key, Some(version.start_ts), value);
            self.long_values.count(user_key, value);
        }
    }

    /// Returns the description of the tables, without their range, and the content of each. Returns `None` if there are no pairs.
    pub fn finish(self, stem: &str) -> Option<(DataFile, Vec<Bytes>)> {
        let (files, contents): (Vec<File>, Vec<Bytes>) = [(self.primary, cf_name(self.family)), (self.long_values, DEFAULT_CF)]
            .into_iter()
            .filter_map(|(table, cf)| table.finish(stem, cf, self.key.as_ref()))
            .unzip();
        let described = TikvFiles {
            files,
            ..TikvFiles::default()
        };
        (!contents.is_empty()).then(|| (super::index::data_file(described), contents))
    }
}

impl TableBuilder {
    fn push(&mut self, region_key: &[u8], ts: Option<Ts>, value: &[u8]) {
        self.last_key.clear();
        self.last_key.push(DATA_PREFIX);
        self.last_key.extend_from_slice(region_key);
        if let Some(ts) = ts {
            codec::encode_ts_desc(ts, &mut self.last_key);
        }
        self.writer.push(&self.last_key, value);
        self.written.bytes += (self.last_key.len() + value.len()) as u64;
        self.written.keys += 1;
        let (written, indexed) = (self.written, self.indexed);
        if written.keys == 1
            || written.bytes - indexed.bytes >= RANGE_INDEX_BYTES
            || written.keys - indexed.keys >= RANGE_INDEX_KEYS
        {
            self.index_last_key();
        }
    }

    fn count(&mut self, key: &[u8], value: &[u8]) {
        let mut crc = Digest::new(CrcAlgorithm::Crc64Xz);
        crc.update(key);
        crc.update(value);
        self.sums.crc64xor ^= crc.finalize();
        self.sums.total_kvs += 1;
        self.sums.total_bytes += (key.len() + value.len()) as u64;
    }

    fn index_last_key(&mut self) {
        self.range_index.extend((self.last_key.len() as u64).to_be_bytes());
        self.range_index.extend_from_slice(&self.last_key);
        self.range_index.extend(self.written.bytes.to_be_bytes());
        self.range_index.extend(self.written.keys.to_be_bytes());
        self.indexed = self.written;
    }

    fn finish(mut self, stem: &str, cf: &str, key: Option<&EncryptionKey>) -> Option<(File, Bytes)> {
        if self.indexed.keys < self.written.keys {
            self.index_last_key();
        }
        let mut content = self.writer.finish(&[(RANGE_INDEX, self.range_index.as_slice())])?;
        let cipher_iv = key.map(|key| key.encrypt(&mut content)).unwrap_or_default();
        let file = File {
            // BR pairs tables by the stem, and takes the column family from the rest.
            name: format!("{stem}_{cf}.sst"),
            cf: cf.to_owned(),
            size: content.len() as u64,
            sha256: sha256(&content),
            cipher_iv,
            ..self.sums
        };
        Some((file, content.into()))
    }
}
