//! Encodes one SST or blob file: its data blocks, and then the sections for the index, the Bloom filter, the summary, the
//! dictionary and the metadata.

use std::fs::File;
use std::io::{self, Write};

use xxhash_rust::xxh3::xxh3_128;

use super::blob::Listed;
use super::block::{BlockBuilder, Handle, Separated};
use super::codec::{Codec, Compressor};
use super::file::HEADER_BYTES;
use super::identity::Identity;
use super::seal::{self, Seal};
use super::summary::SummaryWriter;
use super::{
    BLOB_BYTES_PROPERTY, BLOB_FILES_PROPERTY, BLOCK_MAGIC, BLOCKED_FILTER_PROPERTY, BOUND_VERSION, DATA_BYTES_PROPERTY,
    PREFIX_PROPERTY, REFERRING_VERSION, SUFFIX_PROPERTY, UNIQUE_ID_PROPERTY, bloom, key_hash,
};
use crate::disk::{Disk, PacedFile};
use crate::{Cf, prefix};

/// The keys of a block between two that are stored without prefix compression. A lookup decodes half of them on average.
const RESTART_INTERVAL: u8 = 8;
/// A block ends at this size, so that it usually fits an allocation of 4 KiB.
const BLOCK_BYTES: usize = 3840;
/// A block with few entries continues to this size, because scans pay for each block. With zstd, lookups would pay more.
const LARGE_BLOCK_BYTES: usize = 7 << 10;
const BLOCK_ENTRIES_MIN: usize = 8;
/// Without a dictionary, zstd finds too few repetitions in smaller blocks.
const ZSTD_BLOCK_BYTES: usize = 15 << 10;
/// The keys in one partition of a Bloom filter.
const FILTER_KEYS: usize = 3000;
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Sst,
    /// An SST whose Bloom filter also has the [prefixes](prefix) of its keys.
    SstWithPrefixes,
    /// It has no Bloom filter, because it is asked only for keys that it has.
    Blob,
}

/// The numbers are the tags in a block's header.
#[derive(Clone, Copy)]
enum BlockType {
    Data = 0,
    Index = 1,
    Filter = 2,
    Meta = 3,
}

pub struct Writer {
    disk: Disk,
    file: sfa::Writer<PacedFile>,
    /// What follows the `written` bytes of the file.
    buffer: Vec<u8>,
    written: u64,
    id: u64,
    identity: Identity,
    compressor: Compressor,
    seal: Seal,
    is_partitioned: bool,
    role: Role,
    data: BlockBuilder,
    index: BlockBuilder,
    hashes: Vec<u64>,
    indexes: Vec<Partition>,
    filters: Vec<Partition>,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
    blocks: u64,
    unpacked_bytes: u64,
    entries: u64,
    tombstones: u64,
    pair_bytes: u64,
    suffix_min: u64,
    summary: Option<SummaryWriter>,
}

/// A finished block of the index or the filter.
struct Partition {
    last_key: Vec<u8>,
    block: Vec<u8>,
}

impl Writer {
    pub fn new(
        disk: &Disk,
        file: File,
        id: u64,
        identity: Identity,
        compressor: Compressor,
        is_partitioned: bool,
        role: Role,
    ) -> io::Result<Writer> {
        let mut file = sfa::Writer::from_writer(PacedFile::on(disk, file));
        file.start("data")?;
        Ok(Writer {
            disk: disk.clone(),
            file,
            buffer: Vec::new(),
            written: 0,
            id,
            identity,
            compressor,
            seal: Seal::for_new_file(disk.keyring()),
            is_partitioned,
            role,
            data: BlockBuilder::new(RESTART_INTERVAL),
            index: BlockBuilder::new(1),
            hashes: Vec::new(),
            indexes: Vec::new(),
            filters: Vec::new(),
            first_key: Vec::new(),
            last_key: Vec::new(),
            blocks: 0,
            unpacked_bytes: 0,
            entries: 0,
            tombstones: 0,
            pair_bytes: 0,
            suffix_min: u64::MAX,
            summary: None,
        })
    }

    /// Gives an SST with the target size `table_bytes` its summary. A blob file has none. Call it before the first entry.
    pub fn summarize(&mut self, cf: Cf, table_bytes: u64) {
        self.summary = Some(SummaryWriter::new(cf, table_bytes));
    }

    /// The stored size of the finished blocks.
    pub fn bytes(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Keys must ascend strictly. `None` is a tombstone.
    pub fn add(&mut self, key: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        self.start_entry(key)?;
        self.tombstones += u64::from(value.is_none());
        self.pair_bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
        if let Some(summary) = &mut self.summary {
            summary.add(self.data.bytes(), key, value, None);
        }
        self.data.add(key, value);
        Ok(())
    }

    /// As [`Writer::add`], for a value that is in a blob file.
    pub fn add_reference(&mut self, key: &[u8], separated: Separated, tail: &[u8]) -> io::Result<()> {
        self.start_entry(key)?;
        if let Some(summary) = &mut self.summary {
            summary.add(self.data.bytes(), key, Some(tail), Some(separated.value_bytes));
        }
        self.data.add_reference(key, separated, tail);
        Ok(())
    }

    fn start_entry(&mut self, key: &[u8]) -> io::Result<()> {
        let block_bytes = match self.compressor.codec() {
            Codec::Zstd => ZSTD_BLOCK_BYTES,
            _ if self.data.entries() < BLOCK_ENTRIES_MIN && self.compressor.is_fast() => LARGE_BLOCK_BYTES,
            _ => BLOCK_BYTES,
        };
        if self.data.bytes() >= block_bytes {
            self.finish_block(false)?;
        }
        if self.entries == 0 {
            self.first_key = key.to_vec();
        }
        // Each partition of the filter has the prefixes of all its keys.
        if self.role == Role::SstWithPrefixes
            && let Some(prefix) = prefix::of_key(key)
            && (self.hashes.is_empty() || !self.last_key.starts_with(prefix))
        {
            self.hashes.push(key_hash(prefix));
            // The following keys with this prefix have higher suffixes.
            self.suffix_min = self.suffix_min.min(prefix::suffix(key, prefix.len()));
        }
        key.clone_into(&mut self.last_key);
        self.entries += 1;
        if self.role != Role::Blob {
            self.hashes.push(key_hash(key));
        }
        Ok(())
    }

    /// Completes the file, which must have an entry and must refer to exactly `blobs`. The caller syncs it, and keeps the seal
    /// until it has opened the file.
    pub fn finish(mut self, blobs: &[Listed]) -> io::Result<(PacedFile, Seal)> {
        self.finish_block(true)?;
        let metadata = self.metadata(blobs);
        let summary = self.summary.take().map(|summary| summary.finish(self.bytes()));
        let (indexes, filters) = (std::mem::take(&mut self.indexes), std::mem::take(&mut self.filters));
        self.root_section("index", "tli", BlockType::Index, &indexes)?;
        if self.role != Role::Blob {
            let top_name = if self.is_partitioned { "filter_tli" } else { "filter" };
            self.root_section("filter", top_name, BlockType::Filter, &filters)?;
        }
        if let Some(summary) = summary {
            self.section("summary", BlockType::Meta, &summary)?;
        }
        if let Some(dictionary) = self.compressor.take_dictionary() {
            self.section("dictionary", BlockType::Meta, &dictionary)?;
        }
        // A reader needs the last two blocks to learn the identity.
        self.identity = Identity::default();
        self.section("meta", BlockType::Meta, &metadata)?;
        // Without the seal, the last block stays readable.
        let seal = std::mem::take(&mut self.seal);
        if let Some(cipher) = &seal.cipher {
            self.section("seal", BlockType::Meta, &cipher.header().to_bytes())?;
        }
        match self.file.into_inner() {
            Ok(written) => Ok((written, seal)),
            Err(sfa::Error::Io(error)) => Err(error),
            Err(other) => Err(io::Error::other(other)),
        }
    }

    fn finish_block(&mut self, is_last: bool) -> io::Result<()> {
        let block = self.data.finish();
        let handle = self.append(BlockType::Data, &block)?;
        self.index.add_handle(&self.last_key, handle);
        self.blocks += 1;
        self.unpacked_bytes += block.len() as u64;
        if let Some(summary) = &mut self.summary {
            summary.on_block(handle, block.len());
        }
        let partition = |block| Partition {
            last_key: self.last_key.clone(),
            block,
        };
        if is_last || (self.is_partitioned && self.index.bytes() >= BLOCK_BYTES) {
            self.indexes.push(partition(self.index.finish()));
        }
        if self.role != Role::Blob && (is_last || (self.is_partitioned && self.hashes.len() >= FILTER_KEYS)) {
            self.filters.push(partition(bloom::build(&self.hashes)));
            self.hashes.clear();
        }
        // Aligned writes let the page cache use large folios.
        self.write_out(if is_last { 1 } else { BUFFER_BYTES })
    }

    /// Adds a block with its header to the buffer.
    fn append(&mut self, kind: BlockType, block: &[u8]) -> io::Result<Handle> {
        let (offset, start) = (self.bytes(), self.buffer.len());
        self.buffer.extend([0; HEADER_BYTES]);
        match kind {
            BlockType::Data => self.compressor.append(block, &mut self.buffer)?,
            _ => self.buffer.extend_from_slice(block),
        }
        if let Some(cipher) = &self.seal.cipher {
            let context = seal::context(kind as u8, block.len() as u32);
            cipher.seal(offset, &context, &mut self.buffer, start + HEADER_BYTES);
        }
        let (header, body) = self.buffer[start..].split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&BLOCK_MAGIC);
        header[4] = kind as u8;
        header[5..21].copy_from_slice(&xxh3_128(body).to_le_bytes());
        header[21..25].copy_from_slice(&(body.len() as u32).to_le_bytes());
        header[25..29].copy_from_slice(&(block.len() as u32).to_le_bytes());
        let checksum = self.identity.header_checksum(&header[..29], offset);
        header[29..].copy_from_slice(&checksum);
        Ok(Handle {
            offset,
            bytes: HEADER_BYTES + body.len(),
        })
    }

    /// Writes the largest part of the buffer that is a multiple of `unit`.
    fn write_out(&mut self, unit: usize) -> io::Result<()> {
        let bytes = self.buffer.len() / unit * unit;
        if bytes == 0 {
            return Ok(());
        }
        self.disk.charge(bytes as u64)?;
        self.file.write_all(&self.buffer[..bytes])?;
        self.buffer.drain(..bytes);
        self.written += bytes as u64;
        Ok(())
    }

    fn section(&mut self, name: &str, kind: BlockType, block: &[u8]) -> io::Result<()> {
        self.file.start(name)?;
        self.append(kind, block)?;
        self.write_out(1)
    }

    /// Writes the only partition as the section `top_name`, or else the partitions as `name` and their index as `top_name`.
    fn root_section(&mut self, name: &str, top_name: &str, kind: BlockType, partitions: &[Partition]) -> io::Result<()> {
        if !self.is_partitioned {
            return self.section(top_name, kind, &partitions[0].block);
        }
        self.file.start(name)?;
        let mut top = BlockBuilder::new(1);
        for partition in partitions {
            top.add_handle(&partition.last_key, self.append(kind, &partition.block)?);
        }
        self.write_out(1)?;
        self.section(top_name, BlockType::Index, &top.finish())
    }

    /// The properties of the `lsm-tree` format and our own, sorted by name.
    fn metadata(&self, blobs: &[Listed]) -> Vec<u8> {
        let version = if blobs.is_empty() { BOUND_VERSION } else { REFERRING_VERSION };
        let properties: [(&str, &[u8]); _] = [
            ("block_count#data", &self.blocks.to_le_bytes()),
            ("block_count#filter", &(self.filters.len() as u64).to_le_bytes()),
            ("block_count#index", &(self.indexes.len() as u64).to_le_bytes()),
            ("checksum_type", &[0]),
            ("compression#data", &[self.compressor.codec() as u8]),
            ("compression#index", &[Codec::None as u8]),
            ("created_at", &[0; 16]),
            (DATA_BYTES_PROPERTY, &self.unpacked_bytes.to_le_bytes()),
            ("file_size", &self.bytes().to_le_bytes()),
            (BLOCKED_FILTER_PROPERTY, &[1]),
            ("filter_hash_type", &[0]),
            (PREFIX_PROPERTY, &[u8::from(self.role == Role::SstWithPrefixes)]),
            ("item_count", &self.entries.to_le_bytes()),
            ("key#max", &self.last_key),
            ("key#min", &self.first_key),
            ("restart_interval#index", &[1]),
            ("seqno#max", &[0; 8]),
            ("seqno#min", &[0; 8]),
            (SUFFIX_PROPERTY, &self.suffix_min.to_le_bytes()),
            ("table_id", &self.id.to_le_bytes()),
            ("table_version", &[version]),
            ("tombstone_count", &self.tombstones.to_le_bytes()),
            (UNIQUE_ID_PROPERTY, &self.identity.unique_id.to_le_bytes()),
            ("weak_tombstone_count", &[0; 8]),
            ("weak_tombstone_reclaimable", &[0; 8]),
        ];
        let mut block = BlockBuilder::new(1);
        if self.role == Role::Blob {
            block.add(BLOB_BYTES_PROPERTY.as_bytes(), Some(&self.pair_bytes.to_le_bytes()[..]));
        } else if !blobs.is_empty() {
            block.add(BLOB_FILES_PROPERTY.as_bytes(), Some(&Listed::encode_all(blobs)[..]));
        }
        for (name, value) in properties {
            if self.role != Role::Blob || !matches!(name, DATA_BYTES_PROPERTY | BLOCKED_FILTER_PROPERTY) {
                block.add(name.as_bytes(), Some(value));
            }
        }
        block.finish()
    }
}
