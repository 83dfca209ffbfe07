//! Reads the end of an SST: the trailer, the directory of its sections, and its metadata.
//!
//! A start opens every SST. This takes one read for most files, where the parser of the `lsm-tree` crate takes dozens.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use crypto::Header;
use xxhash_rust::xxh3::xxh3_128;

use super::blob::Listed;
use super::block::{BlockCursor, Handle};
use super::codec::Codec;
use super::file::unpack;
use super::identity::Identity;
use super::seal::Seal;
use super::{
    BLOB_BYTES_PROPERTY, BLOB_FILES_PROPERTY, BLOCKED_FILTER_PROPERTY, BOUND_VERSION, DATA_BYTES_PROPERTY, PLAIN_VERSION,
    PREFIX_PROPERTY, REFERRING_VERSION, SUFFIX_PROPERTY, UNIQUE_ID_PROPERTY, corrupt, read_error,
};
use crate::lsm::migrate;
use crate::span::Span;
use crate::{Error, Result};

/// The magic number, the version and the checksum type. The checksum, position and length of the directory follow them.
const TRAILER_START: &[u8] = b"SFA!\x01\x00";
const TRAILER_BYTES: usize = 6 + 16 + 8 + 8;
const DIRECTORY_BYTES_MAX: u64 = 1 << 20;
/// The size of the first read. It includes the metadata unless the keys are long.
const TAIL_BYTES: u64 = 2048;

pub struct Footer {
    pub id: u64,
    pub identity: Identity,
    pub span: Span,
    pub entries: u64,
    pub tombstones: u64,
    pub highest_seqno: u64,
    pub has_prefixes: bool,
    pub is_filter_blocked: bool,
    pub suffix_min: Option<u64>,
    pub blobs: Vec<Listed>,
    pub blob_pair_bytes: u64,
    /// The uncompressed size of the data blocks, or 0 if it is unknown.
    pub unpacked_bytes: u64,
    pub data_codec: Codec,
    pub index_codec: Codec,
    pub sections: Sections,
}

#[derive(Default)]
pub struct Sections {
    /// The only index block, or the top-level index.
    pub index: Handle,
    pub is_index_partitioned: bool,
    pub filter: Option<Handle>,
    /// The top-level index of a partitioned Bloom filter.
    pub filter_index: Option<Handle>,
    pub summary: Option<Handle>,
    pub dictionary: Option<Handle>,
    /// The stored size of the data blocks.
    pub data_bytes: u64,
    metadata: Handle,
    seal: Option<Handle>,
}

impl Footer {
    /// `bytes` is the length of the file. `open_seal` receives the header of the file's cipher, if it has one.
    pub fn read(
        file: &File,
        bytes: u64,
        path: &Path,
        open_seal: impl FnOnce(Option<Header>) -> crypto::Result<Seal>,
    ) -> Result<(Footer, Seal)> {
        let read = |offset: u64, len: usize| {
            let mut buffer = vec![0; len];
            let outcome = file.read_exact_at(&mut buffer, offset);
            outcome.map(|()| buffer).map_err(|e| read_error(path, e))
        };
        let tail_at = bytes.saturating_sub(TAIL_BYTES);
        let tail = read(tail_at, (bytes - tail_at) as usize)?;
        let part = |offset: u64, len: usize| {
            let start = offset.checked_sub(tail_at).map(|start| start as usize);
            (start.and_then(|start| tail.get(start..)?.get(..len))).map_or_else(|| read(offset, len), |part| Ok(part.to_vec()))
        };
        let trailer = (tail.last_chunk::<TRAILER_BYTES>()).ok_or_else(|| corrupt(path, "is too short"))?;
        let directory_at = u64::from_le_bytes(trailer[22..30].try_into().expect("eight bytes"));
        let directory_bytes = (bytes - TRAILER_BYTES as u64)
            .checked_sub(directory_at)
            .filter(|len| *len <= DIRECTORY_BYTES_MAX && trailer.starts_with(TRAILER_START))
            .ok_or_else(|| corrupt(path, "has an invalid trailer"))?;
        let directory = part(directory_at, directory_bytes as usize)?;
        if xxh3_128(&directory).to_le_bytes() != trailer[6..22] {
            return Err(corrupt(path, "section checksum mismatch"));
        }
        let sections = Sections::parse(&directory).ok_or_else(|| corrupt(path, "lacks a section"))?;
        let block = |handle: Handle, seal: &Seal| {
            let stored = part(handle.offset, handle.bytes)?;
            let unpacked = unpack(&stored, handle.offset, Codec::None, None, seal, Identity::default());
            unpacked.map_err(|defect| corrupt(path, &format!("metadata {defect}")))
        };
        let header = sections.seal.map(|handle| block(handle, &Seal::default())).transpose()?;
        let header = header.map(|block| Header::split(&block).map(|(header, _)| header));
        let seal = (header.transpose().and_then(open_seal)).map_err(|e| Error::from_crypto(path, "metadata", e))?;
        let metadata = block(sections.metadata, &seal)?;
        let footer = Footer::parse(&metadata, sections).ok_or_else(|| corrupt(path, "has metadata of an unknown format"))?;
        Ok((footer, seal))
    }

    fn parse(metadata: &Bytes, sections: Sections) -> Option<Footer> {
        let mut properties = BlockCursor::default();
        properties.open(metadata.clone());
        let mut get = |name: &str| {
            let is_found = properties.find(name.as_bytes());
            (properties.value().filter(|_| is_found)).map(|(value, block)| block.slice_ref(value))
        };
        let mut number = |name| Some(u64::from_le_bytes(get(name)?[..].try_into().ok()?));
        let [id, entries, tombstones, highest_seqno] =
            ["table_id", "item_count", "tombstone_count", "seqno#max"].map(&mut number);
        let suffix_min = number(SUFFIX_PROPERTY);
        let blob_pair_bytes = number(BLOB_BYTES_PROPERTY).unwrap_or(0);
        let unpacked_bytes = number(DATA_BYTES_PROPERTY).unwrap_or(0);
        let unique_id = number(UNIQUE_ID_PROPERTY).unwrap_or_else(|| migrate::derive_unique_id(metadata));
        let binds_blocks = match get("table_version")?[..] {
            [PLAIN_VERSION] => false,
            [BOUND_VERSION | REFERRING_VERSION] => true,
            _ => return None,
        };
        Some(Footer {
            id: id?,
            identity: Identity { unique_id, binds_blocks },
            span: Span::inclusive(&get("key#min")?, &get("key#max")?),
            entries: entries?,
            tombstones: tombstones?,
            highest_seqno: highest_seqno?,
            has_prefixes: get(PREFIX_PROPERTY).is_some_and(|value| *value == [1]),
            is_filter_blocked: get(BLOCKED_FILTER_PROPERTY).is_some_and(|value| *value == [1]),
            suffix_min,
            blobs: Listed::decode_all(&get(BLOB_FILES_PROPERTY).unwrap_or_default())?,
            blob_pair_bytes,
            unpacked_bytes,
            data_codec: Codec::of_tag(&get("compression#data")?)?,
            index_codec: Codec::of_tag(&get("compression#index")?)?,
            sections,
        })
    }
}

impl Sections {
    /// The directory has a count, and then the position, the length and the name of each section.
    fn parse(directory: &[u8]) -> Option<Sections> {
        let (mut sections, mut rest) = (Sections::default(), directory.strip_prefix(b"TOC!")?);
        for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
            let handle = Handle {
                offset: u64::from_le_bytes(take(&mut rest)?),
                bytes: u64::from_le_bytes(take(&mut rest)?) as usize,
            };
            let name_bytes = usize::from(u16::from_le_bytes(take(&mut rest)?));
            match rest.split_off(..name_bytes)? {
                b"data" => sections.data_bytes = handle.bytes as u64,
                b"summary" => sections.summary = Some(handle),
                b"dictionary" => sections.dictionary = Some(handle),
                b"tli" => sections.index = handle,
                b"index" => sections.is_index_partitioned = true,
                b"filter" => sections.filter = Some(handle),
                b"filter_tli" => sections.filter_index = Some(handle),
                b"meta" => sections.metadata = handle,
                b"seal" => sections.seal = Some(handle),
                _ => {}
            }
        }
        (sections.index.bytes > 0 && sections.metadata.bytes > 0).then_some(sections)
    }
}

/// Removes the first `N` bytes from `rest`.
pub fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}
