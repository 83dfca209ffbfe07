//! The compression of blocks.

use std::cell::RefCell;
use std::io;

use bytes::Bytes;

const ZSTD_LEVEL: i32 = 3;
/// After a block that LZ4 does not compress, up to this many are stored without an attempt.
const UNCOMPRESSED_BLOCKS_MAX: u32 = 16;

/// The numbers are the tags in an SST's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Codec {
    None = 0,
    Lz4 = 1,
    /// Our extension of the `lsm-tree` format. It requires engine format 3.
    Zstd = 128,
}

impl Codec {
    pub(super) fn of_tag(tag: &[u8]) -> Option<Codec> {
        [Codec::None, Codec::Lz4, Codec::Zstd]
            .into_iter()
            .find(|codec| *tag == [*codec as u8])
    }

    /// As [`Codec::decompress`], but does not copy a body that is not compressed.
    pub(super) fn decompress_owned(self, body: Vec<u8>, bytes: usize) -> Option<Bytes> {
        match self {
            Codec::None => Some(body.into()),
            Codec::Lz4 if is_literals(&body, bytes) => {
                let start = body.len() - bytes;
                Some(Bytes::from(body).slice(start..))
            }
            Codec::Lz4 | Codec::Zstd => self.decompress(&body, bytes),
        }
    }

    /// `bytes` is the uncompressed size.
    pub(super) fn decompress(self, body: &[u8], bytes: usize) -> Option<Bytes> {
        thread_local!(static ZSTD: RefCell<zstd::bulk::Decompressor<'static>> = RefCell::default());
        match self {
            Codec::None => Some(Bytes::copy_from_slice(body)),
            // Copying the literals spares the decoder's zeroed buffer.
            Codec::Lz4 if is_literals(body, bytes) => Some(Bytes::copy_from_slice(&body[body.len() - bytes..])),
            Codec::Lz4 => lz4_flex::decompress(body, bytes).ok().map(Bytes::from),
            Codec::Zstd => ZSTD
                .with_borrow_mut(|zstd| zstd.decompress(body, bytes))
                .ok()
                .map(Bytes::from),
        }
    }
}

/// Compresses the data blocks of one file.
pub enum Compressor {
    None,
    /// Backs off while the data does not compress.
    Lz4 {
        backoff: u32,
        skips_left: u32,
    },
    Zstd(zstd::bulk::Compressor<'static>),
}

impl Compressor {
    pub fn new(codec: Codec) -> io::Result<Compressor> {
        Ok(match codec {
            Codec::None => Compressor::None,
            Codec::Lz4 => Compressor::Lz4 {
                backoff: 0,
                skips_left: 0,
            },
            Codec::Zstd => Compressor::Zstd(zstd::bulk::Compressor::new(ZSTD_LEVEL)?),
        })
    }

    pub fn append(&mut self, block: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Compressor::None => out.extend_from_slice(block),
            Compressor::Zstd(zstd) => out.extend_from_slice(&zstd.compress(block)?),
            Compressor::Lz4 { skips_left, .. } if *skips_left > 0 => {
                *skips_left -= 1;
                append_literals(block, out);
            }
            Compressor::Lz4 { backoff, skips_left } => {
                let compressed = lz4_flex::compress(block);
                if compressed.len() < block.len() - block.len() / 16 {
                    *backoff = 0;
                    out.extend_from_slice(&compressed);
                } else {
                    (*skips_left, *backoff) = (*backoff, UNCOMPRESSED_BLOCKS_MAX.min(*backoff + 1));
                    append_literals(block, out);
                }
            }
        }
        Ok(())
    }
}

/// The start of one LZ4 sequence of literals. Its length is 15 in the token plus the following bytes. No block is shorter.
fn literals_header(bytes: usize) -> impl Iterator<Item = u8> {
    let extra = bytes.saturating_sub(15);
    (std::iter::once(0xf0).chain(std::iter::repeat_n(255, extra / 255))).chain([(extra % 255) as u8])
}

fn append_literals(block: &[u8], out: &mut Vec<u8>) {
    out.extend(literals_header(block.len()));
    out.extend_from_slice(block);
}

fn is_literals(body: &[u8], bytes: usize) -> bool {
    body.len() > bytes && body[..body.len() - bytes].iter().copied().eq(literals_header(bytes))
}
