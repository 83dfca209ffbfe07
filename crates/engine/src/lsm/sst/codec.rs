//! The compression of blocks.

use std::cell::RefCell;
use std::io;

use bytes::Bytes;
use zstd::zstd_safe::{DCtx, DDict};

use super::dictionary::Encoder;
use crate::lz4;

const ZSTD_LEVEL: i32 = 3;
/// After a block that does not compress, up to this many are stored without an attempt.
const LZ4_SKIPS_MAX: u32 = 16;
const ZSTD_SKIPS_MAX: u32 = 128;
/// LZ4 must save this part of a block, or more in a file that will be rewritten.
const LZ4_SAVED_PART: usize = 16;
const TEMPORARY_LZ4_SAVED_PART: usize = 8;
/// [`Codec::Adaptive`] uses zstd if that leaves at most this many eighths of a block. Random letters and Base64 shrink only by a
/// quarter, and would take ten times as long to decode.
const ZSTD_EIGHTHS_MAX: usize = 5;

/// The last byte of a block of [`Codec::Adaptive`].
const LZ4_BLOCK: u8 = 0;
const ZSTD_BLOCK: u8 = 1;
const DICTIONARY_BLOCK: u8 = 2;

/// A [dictionary](super::dictionary) that is ready for decompression.
pub type Dictionary = DDict<'static>;

/// The numbers are the tags in an SST's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Codec {
    None = 0,
    Lz4 = 1,
    /// Our extension of the `lsm-tree` format.
    Zstd = 128,
    /// Each block has LZ4, zstd, or zstd with the file's dictionary.
    Adaptive = 129,
}

impl Codec {
    pub(super) fn of_tag(tag: &[u8]) -> Option<Codec> {
        [Codec::None, Codec::Lz4, Codec::Zstd, Codec::Adaptive]
            .into_iter()
            .find(|codec| *tag == [*codec as u8])
    }

    /// As [`Codec::decompress`], but does not copy a body that is not compressed.
    pub(super) fn decompress_owned(self, mut body: Vec<u8>, bytes: usize, dictionary: Option<&Dictionary>) -> Option<Bytes> {
        match self {
            Codec::None => Some(body.into()),
            Codec::Lz4 if is_literals(&body, bytes) => {
                let start = body.len() - bytes;
                Some(Bytes::from(body).slice(start..))
            }
            Codec::Adaptive if body.last() == Some(&LZ4_BLOCK) => {
                body.pop();
                Codec::Lz4.decompress_owned(body, bytes, None)
            }
            Codec::Lz4 | Codec::Zstd | Codec::Adaptive => self.decompress(&body, bytes, dictionary),
        }
    }

    /// `bytes` is the uncompressed size.
    pub(super) fn decompress(self, body: &[u8], bytes: usize, dictionary: Option<&Dictionary>) -> Option<Bytes> {
        match self {
            Codec::None => Some(Bytes::copy_from_slice(body)),
            // Copying the literals spares the decoder's zeroed buffer.
            Codec::Lz4 if is_literals(body, bytes) => Some(Bytes::copy_from_slice(&body[body.len() - bytes..])),
            Codec::Lz4 => lz4::decompress(body, bytes).map(Bytes::from),
            Codec::Zstd => decompress_zstd(body, bytes, None),
            Codec::Adaptive => match body {
                [body @ .., LZ4_BLOCK] => Codec::Lz4.decompress(body, bytes, None),
                [frame @ .., ZSTD_BLOCK] => decompress_zstd(frame, bytes, None),
                [frame @ .., DICTIONARY_BLOCK] => decompress_zstd(frame, bytes, Some(dictionary?)),
                _ => None,
            },
        }
    }
}

/// Compresses the data blocks of one file.
pub enum Compressor {
    None,
    Lz4(Lz4),
    Zstd(zstd::bulk::Compressor<'static>),
    Adaptive(Adaptive),
}

pub struct Lz4 {
    saved_part: usize,
    backoff: Backoff,
    buffer: Vec<u8>,
}

pub struct Adaptive {
    zstd: Encoder,
    backoff: Backoff,
    lz4: Lz4,
}

/// Spares attempts while the data does not compress.
#[derive(Default)]
struct Backoff {
    /// The blocks to skip after the next failure.
    skips: u32,
    skips_left: u32,
}

impl Compressor {
    /// `table_bytes` is the target size of the file, if it may have a dictionary.
    pub fn new(codec: Codec, table_bytes: Option<u64>) -> io::Result<Compressor> {
        Ok(match codec {
            Codec::None => Compressor::None,
            Codec::Lz4 => Compressor::Lz4(Lz4::new(LZ4_SAVED_PART)),
            Codec::Zstd => Compressor::Zstd(zstd::bulk::Compressor::new(ZSTD_LEVEL)?),
            Codec::Adaptive => Compressor::Adaptive(Adaptive {
                zstd: Encoder::new(table_bytes)?,
                backoff: Backoff::default(),
                lz4: Lz4::new(LZ4_SAVED_PART),
            }),
        })
    }

    /// For a file that will be rewritten.
    pub fn temporary_lz4() -> Compressor {
        Compressor::Lz4(Lz4::new(TEMPORARY_LZ4_SAVED_PART))
    }

    pub fn codec(&self) -> Codec {
        match self {
            Compressor::None => Codec::None,
            Compressor::Lz4(_) => Codec::Lz4,
            Compressor::Zstd(_) => Codec::Zstd,
            Compressor::Adaptive(_) => Codec::Adaptive,
        }
    }

    /// Returns true if the next block will probably be cheap to decompress.
    pub fn is_fast(&self) -> bool {
        match self {
            Compressor::None | Compressor::Lz4(_) => true,
            Compressor::Zstd(_) => false,
            Compressor::Adaptive(adaptive) => adaptive.backoff.skips_left > 0,
        }
    }

    pub fn append(&mut self, block: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Compressor::None => out.extend_from_slice(block),
            Compressor::Lz4(lz4) => lz4.append(block, out),
            Compressor::Zstd(zstd) => out.extend_from_slice(&zstd.compress(block)?),
            Compressor::Adaptive(adaptive) => adaptive.append(block, out)?,
        }
        Ok(())
    }

    /// Returns the dictionary if a block needs it. Call it after the last block.
    pub fn take_dictionary(&mut self) -> Option<Vec<u8>> {
        let Compressor::Adaptive(adaptive) = self else { return None };
        adaptive.zstd.take_dictionary()
    }
}

impl Lz4 {
    fn new(saved_part: usize) -> Lz4 {
        Lz4 {
            saved_part,
            backoff: Backoff::default(),
            buffer: Vec::new(),
        }
    }

    fn append(&mut self, block: &[u8], out: &mut Vec<u8>) {
        if self.backoff.next_is_attempt() {
            let compressed = lz4::compress_in(block, &mut self.buffer);
            if compressed.len() < block.len() - block.len() / self.saved_part {
                self.backoff = Backoff::default();
                return out.extend_from_slice(compressed);
            }
            self.backoff.on_failure(LZ4_SKIPS_MAX.min(self.backoff.skips + 1));
        }
        append_literals(block, out);
    }
}

impl Adaptive {
    fn append(&mut self, block: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let (start, bytes_max) = (out.len(), block.len() * ZSTD_EIGHTHS_MAX / 8);
        if self.backoff.next_is_attempt() {
            if let Some(frame) = self.zstd.compress(block, bytes_max)? {
                (self.backoff, self.lz4.backoff) = Default::default();
                out.extend_from_slice(frame.bytes);
                out.push(if frame.needs_dictionary {
                    DICTIONARY_BLOCK
                } else {
                    ZSTD_BLOCK
                });
                return Ok(());
            }
            self.backoff.on_failure(ZSTD_SKIPS_MAX.min(2 * self.backoff.skips + 1));
        }
        self.lz4.append(block, out);
        // LZ4 is attempted more often, so it notices first that the data compresses again.
        if out.len() - start <= bytes_max {
            self.backoff = Backoff::default();
        }
        out.push(LZ4_BLOCK);
        Ok(())
    }
}

impl Backoff {
    /// Counts a block, and returns false if it is skipped.
    fn next_is_attempt(&mut self) -> bool {
        let is_attempt = self.skips_left == 0;
        self.skips_left = self.skips_left.saturating_sub(1);
        is_attempt
    }

    fn on_failure(&mut self, next_skips: u32) {
        self.skips_left = std::mem::replace(&mut self.skips, next_skips);
    }
}

fn decompress_zstd(frame: &[u8], bytes: usize, dictionary: Option<&Dictionary>) -> Option<Bytes> {
    thread_local!(static CONTEXT: RefCell<DCtx<'static>> = RefCell::default());
    let mut block = Vec::with_capacity(bytes);
    let outcome = CONTEXT.with_borrow_mut(|context| match dictionary {
        Some(dictionary) => context.decompress_using_ddict(&mut block, frame, dictionary),
        None => context.decompress(&mut block, frame),
    });
    (outcome == Ok(bytes)).then(|| block.into())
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
