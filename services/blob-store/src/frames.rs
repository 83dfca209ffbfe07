//! The stored form of content: either raw, or zstd frames of [`FRAME`] bytes each followed by a seek table.
//!
//! A compressed file uses zstd's seekable format, in which the table is a skippable frame. Any zstd tool can read it, a range
//! read needs only the frames that it covers, and the frames without the table are a valid response for clients that accept zstd.
//! Content smaller than [`SMALL`] is one frame without a table.

use parking_lot::Mutex;
use zstd::bulk::{Compressor, Decompressor};

use crate::Error;

/// The content length of every frame but the last. Doubling it would shrink build outputs by another 2%, but double the memory of
/// each upload in flight.
pub const FRAME: usize = 128 << 10;
/// Smaller blobs share segment files. Larger ones each have their own file.
pub const SMALL: usize = 64 << 10;

/// Content is stored raw unless it compresses to at most this many tenths of its size.
const COMPRESSED_TENTHS_MAX: usize = 9;
/// The magic number of the seek table's skippable frame.
const TABLE_MAGIC: u32 = 0x184D_2A5E;
/// The last four bytes of a seek table.
const FOOTER_MAGIC: u32 = 0x8F92_EAB1;
/// The fixed size of a seek table: the frame header (8 bytes) and the footer (9 bytes).
const TABLE_FRAME: u64 = 17;
/// The size of a table entry, which holds the compressed and the original size of one frame.
const TABLE_ENTRY: u64 = 8;
/// The most bytes by which a frame exceeds its content.
pub(crate) const FRAME_GROWTH: usize = 32;
/// The zstd contexts that are kept for reuse. More can exist while more threads are using them.
const POOL_MAX: usize = 32;

/// How a blob is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// As uploaded.
    Raw,
    /// zstd frames.
    Zstd,
}

/// A pool of zstd contexts. Creating one costs as much as compressing 100 KiB.
pub(crate) struct Codec {
    level: i32,
    compressors: Mutex<Vec<Compressor<'static>>>,
    decompressors: Mutex<Vec<Decompressor<'static>>>,
}

impl Codec {
    pub(crate) fn new(level: i32) -> Codec {
        Codec {
            level,
            compressors: Mutex::default(),
            decompressors: Mutex::default(),
        }
    }

    /// Compresses `bytes` into one frame with a checksum.
    pub(crate) fn compress(&self, bytes: &[u8]) -> Result<Vec<u8>, Error> {
        let taken = self.compressors.lock().pop();
        let mut compressor = match taken {
            Some(compressor) => compressor,
            None => self.compressor().map_err(Error::io("create a zstd context"))?,
        };
        let frame = compressor.compress(bytes).map_err(Error::io("compress"))?;
        return_to_pool(&self.compressors, compressor);
        Ok(frame)
    }

    fn compressor(&self) -> std::io::Result<Compressor<'static>> {
        let mut compressor = Compressor::new(self.level)?;
        compressor.include_checksum(true)?;
        Ok(compressor)
    }

    /// Decompresses `frame`, whose content must be exactly `len` bytes. Any other length is corruption, and no frame can cause a
    /// larger allocation.
    pub(crate) fn decompress(&self, frame: &[u8], len: usize) -> Result<Vec<u8>, Error> {
        let taken = self.decompressors.lock().pop();
        let mut decompressor = match taken {
            Some(decompressor) => decompressor,
            None => Decompressor::new().map_err(Error::io("create a zstd context"))?,
        };
        let content = decompressor.decompress(frame, len).map_err(|_| Error::Corrupt)?;
        return_to_pool(&self.decompressors, decompressor);
        if content.len() == len {
            Ok(content)
        } else {
            Err(Error::Corrupt)
        }
    }

    /// Returns `bytes` in their stored form, compressed if that is worthwhile.
    pub(crate) fn fit(&self, bytes: &[u8]) -> Result<(Form, Vec<u8>), Error> {
        if !is_compressed(bytes) {
            let frame = self.compress(bytes)?;
            if is_compressible(bytes.len(), frame.len()) {
                return Ok((Form::Zstd, frame));
            }
        }
        Ok((Form::Raw, bytes.to_vec()))
    }
}

fn return_to_pool<T>(pool: &Mutex<Vec<T>>, context: T) {
    let mut pool = pool.lock();
    if pool.len() < POOL_MAX {
        pool.push(context);
    }
}

pub(crate) fn is_compressible(original: usize, compressed: usize) -> bool {
    compressed * 10 <= original * COMPRESSED_TENTHS_MAX
}

/// Returns true if `head` starts with the magic number of a compressed format.
pub(crate) fn is_compressed(head: &[u8]) -> bool {
    const MAGICS: [&[u8]; 7] = [
        &[0x28, 0xB5, 0x2F, 0xFD],       // zstd
        &[0x1F, 0x8B],                   // gzip
        b"PK\x03\x04",                   // zip, jar
        &[0xFD, b'7', b'z', b'X', b'Z'], // xz
        b"BZh",                          // bzip2
        b"\x89PNG",
        &[0xFF, 0xD8, 0xFF], // jpeg
    ];
    MAGICS.iter().any(|magic| head.starts_with(magic))
}

/// Returns the number of frames for `len` bytes of content.
pub fn frames_of(len: u64) -> u64 {
    len.div_ceil(FRAME as u64)
}

/// Returns the size of the seek table for `frames` frames.
pub fn table_len(frames: u64) -> u64 {
    TABLE_FRAME + TABLE_ENTRY * frames
}

/// Returns the largest stored size of `len` bytes of content. Incompressible frames grow by their headers.
pub(crate) fn stored_max(len: u64) -> u64 {
    len + frames_of(len) * FRAME_GROWTH as u64 + table_len(frames_of(len))
}

/// A seek table: the position of each frame of a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// The start offset of each frame, followed by the end offset of the last.
    starts: Vec<u64>,
}

impl Table {
    /// Builds a table from the compressed sizes of the frames.
    pub fn from_sizes(sizes: &[u32]) -> Table {
        let mut end = 0;
        let ends = sizes.iter().map(|size| {
            end += u64::from(*size);
            end
        });
        Table {
            starts: std::iter::once(0).chain(ends).collect(),
        }
    }

    /// Parses the table `bytes` at the end of a file of `stored` bytes with `len` bytes of content. Fails unless the table
    /// matches both sizes exactly.
    pub fn decode(bytes: &[u8], len: u64, stored: u64) -> Result<Table, Error> {
        let frames = frames_of(len);
        let expected = table_len(frames);
        if bytes.len() as u64 != expected || stored < expected {
            return Err(Error::Corrupt);
        }
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let footer = bytes.len() - 9;
        let is_framed = word(0) == TABLE_MAGIC && u64::from(word(4)) == expected - 8;
        let is_footed = u64::from(word(footer)) == frames && bytes[footer + 4] == 0 && word(footer + 5) == FOOTER_MAGIC;
        if !is_framed || !is_footed {
            return Err(Error::Corrupt);
        }
        let sizes: Vec<u32> = (0..frames as usize).map(|frame| word(8 + 8 * frame)).collect();
        let fits = (0..frames).all(|frame| u64::from(word(12 + 8 * frame as usize)) == frame_len(len, frame));
        let table = Table::from_sizes(&sizes);
        if fits && table.end() == stored - expected {
            Ok(table)
        } else {
            Err(Error::Corrupt)
        }
    }

    /// Encodes the table for `len` bytes of content.
    pub fn encode(&self, len: u64) -> Vec<u8> {
        let frames = (self.starts.len() - 1) as u64;
        let mut bytes = Vec::with_capacity(table_len(frames) as usize);
        bytes.extend(TABLE_MAGIC.to_le_bytes());
        bytes.extend((table_len(frames) as u32 - 8).to_le_bytes());
        for (frame, ends) in self.starts.windows(2).enumerate() {
            bytes.extend(((ends[1] - ends[0]) as u32).to_le_bytes());
            bytes.extend((frame_len(len, frame as u64) as u32).to_le_bytes());
        }
        bytes.extend((frames as u32).to_le_bytes());
        bytes.push(0);
        bytes.extend(FOOTER_MAGIC.to_le_bytes());
        bytes
    }

    /// Returns the stored range of a frame.
    pub fn frame(&self, frame: u64) -> (u64, u64) {
        let at = frame as usize;
        (self.starts[at], self.starts[at + 1])
    }

    /// Returns the end offset of the last frame.
    pub fn end(&self) -> u64 {
        *self.starts.last().expect("a table has at least one offset")
    }
}

/// Returns the content length of a frame in a blob of `len` bytes.
pub fn frame_len(len: u64, frame: u64) -> u64 {
    (len - frame * FRAME as u64).min(FRAME as u64)
}

/// Wraps `bytes` in an uncompressed zstd frame, for clients that request zstd for a raw blob. The header has no size, no checksum
/// and a window of 128 KiB, and raw blocks follow it. See RFC 8878, sections 3.1.1.1 and 3.1.1.2.
pub fn wrap_raw(bytes: &[u8]) -> Vec<u8> {
    const BLOCK: usize = 128 << 10;
    const HEADER: [u8; 6] = [0x28, 0xB5, 0x2F, 0xFD, 0x00, 7 << 3];
    let blocks = bytes.len().div_ceil(BLOCK).max(1);
    let mut frame = Vec::with_capacity(HEADER.len() + bytes.len() + 3 * blocks);
    frame.extend(HEADER);
    for block in 0..blocks {
        let content = &bytes[block * BLOCK..bytes.len().min((block + 1) * BLOCK)];
        let header = (content.len() as u32) << 3 | u32::from(block + 1 == blocks);
        frame.extend(&header.to_le_bytes()[..3]);
        frame.extend(content);
    }
    frame
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn raw_wrapping_is_zstd() {
        for len in [0, 1, 1000, 128 << 10, (128 << 10) + 1, 700_000] {
            let bytes: Vec<u8> = (0..len).map(|i| (i * 7 % 251) as u8).collect();
            let read = zstd::stream::decode_all(&wrap_raw(&bytes)[..]).expect("a valid frame");
            assert_eq!(read, bytes, "{len}");
        }
    }

    #[test]
    fn a_frame_of_the_wrong_length_is_corrupt() {
        let codec = Codec::new(1);
        let frame = codec.compress(&[0; 100_000]).expect("compresses");
        assert!(matches!(codec.decompress(&frame, 99_999), Err(Error::Corrupt)));
        assert!(matches!(codec.decompress(&frame, 100_001), Err(Error::Corrupt)));
        assert_eq!(codec.decompress(&frame, 100_000).expect("whole").len(), 100_000);
    }

    proptest! {
        #[test]
        fn tables_round_trip(sizes in proptest::collection::vec(1u32..200_000, 1..40), last in 1u64..=FRAME as u64) {
            let len = (sizes.len() as u64 - 1) * FRAME as u64 + last;
            let table = Table::from_sizes(&sizes);
            let bytes = table.encode(len);
            let stored = table.end() + bytes.len() as u64;
            prop_assert_eq!(Table::decode(&bytes, len, stored).expect("what was written"), table);
            prop_assert!(Table::decode(&bytes, len, stored + 1).is_err());
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_consistent(bytes in proptest::collection::vec(any::<u8>(), 0..200), len in 0u64..3_000_000) {
            if let Ok(table) = Table::decode(&bytes, len, 1 << 20) {
                prop_assert_eq!(table.starts.len() as u64, frames_of(len) + 1);
            }
        }
    }
}
