//! [`Writer`]: builds a table in memory.

use std::collections::BTreeMap;

use zstd::bulk::Compressor;

use crate::block::Builder;
use crate::frame::{self, Checksum, Handle, TRAILER_BYTES, UNCOMPRESSED, ZSTD};
use crate::{
    BYTEWISE_COMPARATOR, COMPARATOR, ENTRY_COUNT, FOOTER_HANDLES_BYTES, INDEX_HAS_DELTAS, INDEX_TYPE, MAGIC, PROPERTIES_BLOCK,
    PUT_SUFFIX, varint,
};

/// TiKV's default, which all its versions read.
const FORMAT_VERSION: u32 = 2;
/// A block ends with the pair that reaches this size. TiKV serves reads from an ingested table, so this is its own block size.
const BLOCK_BYTES: usize = 32 << 10;
const RESTART_INTERVAL: usize = 16;
const ZSTD_LEVEL: i32 = 1;
/// Lets RocksDB ingest the table into any column family.
const UNKNOWN_COLUMN_FAMILY: u64 = i32::MAX as u64;

/// Builds a table that RocksDB can ingest, with format version 2, CRC-32C, zstd and no filter.
pub struct Writer {
    file: Vec<u8>,
    block: Builder,
    index: Builder,
    compressor: Compressor<'static>,
    /// The last key, with its suffix.
    key: Vec<u8>,
    blocks: u64,
    entries: u64,
    key_bytes: u64,
    value_bytes: u64,
}

impl Default for Writer {
    fn default() -> Writer {
        Writer {
            file: Vec::new(),
            block: Builder::new(RESTART_INTERVAL),
            index: Builder::new(1),
            compressor: Compressor::new(ZSTD_LEVEL).expect("the level is valid"),
            key: Vec::new(),
            blocks: 0,
            entries: 0,
            key_bytes: 0,
            value_bytes: 0,
        }
    }
}

impl Writer {
    /// Adds a pair. Panics unless the keys ascend strictly.
    #[inline]
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let last_key = self.key.strip_suffix(&PUT_SUFFIX);
        assert!(last_key.is_none_or(|last| last < key), "the keys of a table must ascend");
        key.clone_into(&mut self.key);
        self.key.extend_from_slice(&PUT_SUFFIX);
        self.block.push(&self.key, value);
        self.entries += 1;
        self.key_bytes += self.key.len() as u64;
        self.value_bytes += value.len() as u64;
        if self.block.bytes() >= BLOCK_BYTES {
            self.end_block();
        }
    }

    /// Returns the table with these additional properties, or `None` if it has no pairs, which RocksDB does not allow.
    pub fn finish(mut self, user_properties: &[(&str, &[u8])]) -> Option<Vec<u8>> {
        if self.entries == 0 {
            return None;
        }
        if self.block.bytes() > 0 {
            self.end_block();
        }
        let index = frame::append(&mut self.file, &self.index.finish(), UNCOMPRESSED);
        let properties = self.properties_block(index, user_properties);
        let properties = frame::append(&mut self.file, &properties, UNCOMPRESSED);
        let mut meta_index = Builder::new(1);
        meta_index.push(PROPERTIES_BLOCK.as_bytes(), &properties.encode());
        let meta_index = frame::append(&mut self.file, &meta_index.finish(), UNCOMPRESSED);

        let mut handles = [meta_index.encode(), index.encode()].concat();
        handles.resize(FOOTER_HANDLES_BYTES, 0);
        self.file.push(Checksum::Crc32c as u8);
        self.file.extend_from_slice(&handles);
        self.file.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        self.file.extend_from_slice(&MAGIC.to_le_bytes());
        Some(self.file)
    }

    fn end_block(&mut self) {
        let (block, mut compressed) = (self.block.finish(), Vec::new());
        varint::put(&mut compressed, block.len() as u64);
        compressed.append(&mut self.compressor.compress(&block).expect("the buffer has the worst-case size"));
        let handle = if compressed.len() < block.len() {
            frame::append(&mut self.file, &compressed, ZSTD)
        } else {
            frame::append(&mut self.file, &block, UNCOMPRESSED)
        };
        self.index.push(&self.key, &handle.encode());
        self.blocks += 1;
    }

    fn properties_block(&self, index: Handle, user_properties: &[(&str, &[u8])]) -> Vec<u8> {
        let numbers = [
            ("rocksdb.column.family.id", UNKNOWN_COLUMN_FAMILY),
            ("rocksdb.creation.time", 0),
            ("rocksdb.data.size", index.offset as u64),
            ("rocksdb.deleted.keys", 0),
            ("rocksdb.filter.size", 0),
            ("rocksdb.fixed.key.length", 0),
            ("rocksdb.format.version", FORMAT_VERSION.into()),
            ("rocksdb.index.key.is.user.key", 0),
            ("rocksdb.index.size", (index.size + TRAILER_BYTES) as u64),
            (INDEX_HAS_DELTAS, 0),
            ("rocksdb.merge.operands", 0),
            ("rocksdb.num.data.blocks", self.blocks),
            (ENTRY_COUNT, self.entries),
            ("rocksdb.num.range-deletions", 0),
            ("rocksdb.oldest.key.time", 0),
            ("rocksdb.raw.key.size", self.key_bytes),
            ("rocksdb.raw.value.size", self.value_bytes),
        ];
        let others: [(&str, &[u8]); 8] = [
            (INDEX_TYPE, &[0; 4]),
            (COMPARATOR, BYTEWISE_COMPARATOR.as_bytes()),
            ("rocksdb.compression", b"ZSTD"),
            ("rocksdb.external_sst_file.global_seqno", &[0; 8]),
            ("rocksdb.external_sst_file.version", &[2, 0, 0, 0]),
            ("rocksdb.merge.operator", b"nullptr"),
            ("rocksdb.prefix.extractor.name", b"nullptr"),
            ("rocksdb.property.collectors", b"[]"),
        ];
        let mut sorted: BTreeMap<&str, Vec<u8>> = BTreeMap::new();
        for (name, number) in numbers {
            varint::put(sorted.entry(name).or_default(), number);
        }
        for &(name, value) in others.iter().chain(user_properties) {
            sorted.insert(name, value.to_vec());
        }
        let mut block = Builder::new(RESTART_INTERVAL);
        for (name, value) in sorted {
            block.push(name.as_bytes(), &value);
        }
        block.finish()
    }
}
