//! A block as the file stores it: compressed, and followed by its compression type and checksum.

use crc_fast::CrcAlgorithm::Crc32Iscsi;
use xxhash_rust::xxh3::xxh3_64;

use crate::{Error, Result, varint};

pub const TRAILER_BYTES: usize = 5;
/// A block has at least one whole pair. This is above the size of any pair that fits a Raft entry.
const BLOCK_BYTES_MAX: usize = 128 << 20;
/// Neither LZ4 nor Snappy can encode more than this many bytes in one.
const EXPANSION_MAX: usize = 256;

pub const UNCOMPRESSED: u8 = 0;
const SNAPPY: u8 = 1;
const LZ4: u8 = 4;
const LZ4_HC: u8 = 5;
pub const ZSTD: u8 = 7;

#[derive(Clone, Copy)]
pub enum Checksum {
    None = 0,
    Crc32c = 1,
    Xxh3 = 4,
}

/// The position of a stored block. The size excludes the trailer.
#[derive(Clone, Copy)]
pub struct Handle {
    pub offset: usize,
    pub size: usize,
}

/// The stored blocks of a table.
pub struct Frames<'a> {
    /// Without the footer.
    bytes: &'a [u8],
    checksum: Checksum,
    zstd: zstd::bulk::Decompressor<'static>,
}

impl Checksum {
    pub fn from_byte(byte: u8) -> Result<Checksum> {
        let known = [Checksum::None, Checksum::Crc32c, Checksum::Xxh3];
        let found = known.into_iter().find(|kind| *kind as u8 == byte);
        found.ok_or(Error::Unsupported("a checksum other than CRC-32C and XXH3"))
    }

    /// `typed` is a stored block followed by its compression type.
    fn of(self, typed: &[u8]) -> Option<u32> {
        match self {
            Checksum::None => None,
            Checksum::Crc32c => {
                let crc = crc_fast::checksum(Crc32Iscsi, typed) as u32;
                Some(crc.rotate_right(15).wrapping_add(0xa282_ead8))
            }
            Checksum::Xxh3 => {
                let (compression, stored) = typed.split_last()?;
                Some((xxh3_64(stored) as u32) ^ u32::from(*compression).wrapping_mul(0x6b90_83d9))
            }
        }
    }
}

impl Handle {
    pub fn take(input: &mut &[u8]) -> Option<Handle> {
        Some(Handle {
            offset: varint::take_len(input)?,
            size: varint::take_len(input)?,
        })
    }

    pub fn encode(self) -> Vec<u8> {
        let mut encoded = Vec::new();
        varint::put(&mut encoded, self.offset as u64);
        varint::put(&mut encoded, self.size as u64);
        encoded
    }

    /// The offset after the trailer.
    pub fn end(self) -> Option<usize> {
        self.offset.checked_add(self.size)?.checked_add(TRAILER_BYTES)
    }
}

impl<'a> Frames<'a> {
    pub fn new(bytes: &'a [u8], checksum: Checksum) -> Frames<'a> {
        Frames {
            bytes,
            checksum,
            zstd: zstd::bulk::Decompressor::default(),
        }
    }

    /// Verifies a stored block, and replaces the content of `block` with its decompressed form.
    pub fn read(&mut self, handle: Handle, block: &mut Vec<u8>) -> Result<()> {
        let bytes = self.bytes;
        let frame = handle.end().and_then(|end| bytes.get(handle.offset..end));
        let (typed, expected) = frame
            .and_then(|frame| frame.split_last_chunk::<4>())
            .ok_or(Error::Corrupt("a block is outside the file"))?;
        if self
            .checksum
            .of(typed)
            .is_some_and(|sum| sum != u32::from_le_bytes(*expected))
        {
            return Err(Error::Corrupt("block checksum mismatch"));
        }
        let (stored, compression) = (&typed[..handle.size], typed[handle.size]);
        // Every compressed form starts with the decompressed size. For Snappy, that is part of its own format.
        let mut payload = stored;
        let (size, size_max) = match compression {
            UNCOMPRESSED => (Some(stored.len()), BLOCK_BYTES_MAX),
            SNAPPY | LZ4 | LZ4_HC => (varint::take_len(&mut payload), stored.len().saturating_mul(EXPANSION_MAX)),
            ZSTD => (varint::take_len(&mut payload), BLOCK_BYTES_MAX),
            _ => return Err(Error::Unsupported("a compression other than Snappy, LZ4 and zstd")),
        };
        let size = size
            .filter(|size| *size <= size_max.min(BLOCK_BYTES_MAX))
            .ok_or(Error::Corrupt("a block is too large"))?;
        block.clear();
        block.reserve_exact(size);
        let written = match compression {
            UNCOMPRESSED => {
                block.extend_from_slice(stored);
                Some(size)
            }
            ZSTD => self.zstd.decompress_to_buffer(payload, block).ok(),
            SNAPPY => {
                block.resize(size, 0);
                snap::raw::Decoder::new().decompress(stored, block).ok()
            }
            _ => {
                block.resize(size, 0);
                lz4::block::decompress_to_buffer(payload, size.try_into().ok(), block).ok()
            }
        };
        if written != Some(size) {
            return Err(Error::Corrupt("invalid compressed data"));
        }
        Ok(())
    }
}

/// Appends a stored block and its trailer, with a CRC-32C.
pub fn append(file: &mut Vec<u8>, stored: &[u8], compression: u8) -> Handle {
    let offset = file.len();
    file.extend_from_slice(stored);
    file.push(compression);
    let checksum = Checksum::Crc32c.of(&file[offset..]).unwrap_or_default();
    file.extend_from_slice(&checksum.to_le_bytes());
    Handle {
        offset,
        size: stored.len(),
    }
}
