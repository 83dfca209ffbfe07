//! Builds the zstd dictionary of an SST, and compresses its blocks with it.
//!
//! **Problem.** A lookup should decompress only a small block. But zstd finds few repetitions in one, and must store and decode
//! entropy tables for each.
//!
//! **Rule.** The first blocks of a file are compressed on their own, and kept as a sample. The end of the sample becomes the
//! dictionary's text, and the rest gives its entropy tables. No block waits for the dictionary, and a small file has none. A
//! dictionary contains only bytes of its own file, so deleted data disappears with the SSTs that had it.
//!
//! **Example.** An SST starts with orders, and continues with another table's addresses. Its first 16 blocks are the sample, and
//! the other orders use the dictionary. If a comparison shows that the addresses are smaller without it, they do not.

#[cfg(test)]
mod tests;

use std::io;

use zstd::bulk::Compressor;
use zstd::zstd_safe::{self, CParameter, zstd_sys};

/// Level 3 takes a quarter more time, and saves at most 2% with a dictionary.
const LEVEL: i32 = 1;
const SAMPLE_BYTES_MIN: u64 = 2 << 10;
const SAMPLE_BYTES_MAX: u64 = 64 << 10;
/// This part of the sample becomes the text.
const TEXT_PART: usize = 8;
/// The rest is analyzed in pieces of about a block.
const PIECE_BYTES: usize = 4 << 10;
/// An upper bound for the header and the entropy tables.
const TABLES_BYTES_MAX: usize = 256;
/// One in this many blocks is compressed both with and without the dictionary.
const COMPARISON_BLOCKS: u64 = 64;

/// Compresses the blocks of one file with zstd.
pub struct Encoder {
    plain: Compressor<'static>,
    /// The sample and its final size, until the dictionary is built.
    sample: Option<(Vec<u8>, usize)>,
    trained: Option<Trained>,
    frame: Vec<u8>,
}

struct Trained {
    dictionary: Vec<u8>,
    compressor: Compressor<'static>,
    blocks: u64,
    /// The result of the last comparison.
    is_better: bool,
    is_used: bool,
}

pub struct Frame<'a> {
    pub bytes: &'a [u8],
    pub needs_dictionary: bool,
}

impl Encoder {
    /// `table_bytes` is the target size of the file, if it may have a dictionary.
    pub fn new(table_bytes: Option<u64>) -> io::Result<Encoder> {
        Ok(Encoder {
            plain: compressor(&[])?,
            sample: table_bytes.map(|bytes| (Vec::new(), bytes.clamp(SAMPLE_BYTES_MIN, SAMPLE_BYTES_MAX) as usize)),
            trained: None,
            frame: Vec::new(),
        })
    }

    /// Returns `None` if the frame would exceed `bytes_max`.
    pub fn compress(&mut self, block: &[u8], bytes_max: usize) -> io::Result<Option<Frame<'_>>> {
        self.maybe_train()?;
        self.frame.clear();
        self.frame.reserve(zstd_safe::compress_bound(block.len()));
        if let Some(trained) = &mut self.trained {
            if trained.blocks.is_multiple_of(COMPARISON_BLOCKS) {
                let plain_bytes = self.plain.compress_to_buffer(block, &mut self.frame)?;
                trained.is_better = trained.compressor.compress_to_buffer(block, &mut self.frame)? < plain_bytes;
            }
            trained.blocks += 1;
        }
        let mut trained = self.trained.as_mut().filter(|trained| trained.is_better);
        let compressor = trained.as_mut().map_or(&mut self.plain, |trained| &mut trained.compressor);
        if compressor.compress_to_buffer(block, &mut self.frame)? > bytes_max {
            return Ok(None);
        }
        if let Some(trained) = &mut trained {
            trained.is_used = true;
        }
        if let Some((sample, bytes)) = &mut self.sample {
            sample.extend_from_slice(&block[..block.len().min(*bytes - sample.len())]);
        }
        Ok(Some(Frame {
            bytes: &self.frame,
            needs_dictionary: trained.is_some(),
        }))
    }

    /// Returns the dictionary if a frame needs it. Call it after the last block.
    pub fn take_dictionary(&mut self) -> Option<Vec<u8>> {
        self.trained
            .take_if(|trained| trained.is_used)
            .map(|trained| trained.dictionary)
    }

    fn maybe_train(&mut self) -> io::Result<()> {
        if let Some((sample, _)) = self.sample.take_if(|(sample, bytes)| sample.len() == *bytes)
            && let Some(dictionary) = train(&sample)
        {
            self.trained = Some(Trained {
                compressor: compressor(&dictionary)?,
                dictionary,
                blocks: 0,
                is_better: false,
                is_used: false,
            });
        }
        Ok(())
    }
}

/// Its frames omit what the file and the block's header already say.
fn compressor(dictionary: &[u8]) -> io::Result<Compressor<'static>> {
    let mut compressor = Compressor::with_dictionary(LEVEL, dictionary)?;
    compressor.set_parameter(CParameter::DictIdFlag(false))?;
    compressor.set_parameter(CParameter::ContentSizeFlag(false))?;
    Ok(compressor)
}

/// Returns `None` if zstd rejects the sample.
///
/// zstd's full trainer also searches for the best text. That takes 30 to 50 times as long, and gave no smaller blocks.
#[allow(unsafe_code)] // the zstd crate wraps only the full trainer
fn train(sample: &[u8]) -> Option<Vec<u8>> {
    let (pieces, text) = sample.split_at(sample.len() - sample.len() / TEXT_PART);
    let sizes: Vec<_> = pieces.chunks(PIECE_BYTES).map(<[u8]>::len).collect();
    let mut dictionary = vec![0u8; text.len() + TABLES_BYTES_MAX];
    let parameters = zstd_sys::ZDICT_params_t {
        compressionLevel: LEVEL,
        notificationLevel: 0,
        dictID: 0,
    };
    // SAFETY: each buffer is passed with its length, `sizes` adds up to the length of `pieces`, and zstd keeps no pointer.
    let bytes = unsafe {
        let outcome = zstd_sys::ZDICT_finalizeDictionary(
            dictionary.as_mut_ptr().cast(),
            dictionary.len(),
            text.as_ptr().cast(),
            text.len(),
            pieces.as_ptr().cast(),
            sizes.as_ptr(),
            sizes.len() as u32,
            parameters,
        );
        (zstd_sys::ZDICT_isError(outcome) == 0).then_some(outcome)
    };
    dictionary.truncate(bytes?);
    // A dictionary that cannot be loaded would fail the flush, or every read.
    let is_valid =
        zstd_safe::CDict::try_create(&dictionary, LEVEL).is_some() && zstd_safe::DDict::try_create(&dictionary).is_some();
    is_valid.then_some(dictionary)
}
