//! [`Run`]: changes with strictly ascending keys in a temporary file, which can be read by key range.
//!
//! The [`Scratch`] file has a sequence of *blocks*: small data files in the transactional layout.

use std::io;

use bytes::Bytes;
use client::scratch::{Extent, Scratch};
use proto::ferrite_backup::{DataFile, Family, Piece, RunPage, Span};
use txn::mvcc::Version;

use super::{NAME, ROW_BYTES, weight};
use crate::data_file::{Decoder, Encoder};
use crate::error::Defect;
use crate::{Error, Result, envelope, span};

/// A merge holds one block of each input.
const BLOCK_BYTES: u64 = 128 << 10;
/// A block is also at least this many times its first key, which stays in memory.
const BLOCK_KEYS_MIN: u64 = 64;

pub struct Run {
    scratch: Scratch,
    blocks: Vec<Block>,
}

pub(super) struct Block {
    first_key: Bytes,
    extent: Extent,
}

/// Appends changes with strictly ascending keys to a file. A piece consists of whole blocks.
pub(super) struct Writer<'a> {
    scratch: &'a mut Scratch,
    family: Family,
    piece_bytes: u64,
    last_key: Option<Vec<u8>>,
    /// The first key and the content of the unfinished block.
    block: Option<(Bytes, Encoder)>,
    block_weight: u64,
    /// The first key and the totals of the unfinished piece, without that block.
    piece: Option<(Bytes, DataFile)>,
    blocks: Vec<Block>,
    pieces: Vec<Piece>,
}

/// Verifies blocks, and passes each of their changes to `visit`.
pub fn for_each<E: From<Error>>(blocks: &[Bytes], mut visit: impl FnMut(Version) -> Result<(), E>) -> Result<(), E> {
    for block in blocks {
        let mut decoder = envelope::open(block)
            .and_then(|(body, _)| Decoder::new(body, Family::Txn))
            .map_err(corrupt)?;
        while let Some(change) = decoder.read().map_err(corrupt)? {
            visit(change)?;
        }
    }
    Ok(())
}

/// Returns one data file with its content, which has those changes of `blocks` that are in `span`.
pub fn join(blocks: &[Bytes], span: &Span, layout: Family) -> Result<DataFile> {
    let mut encoder = Encoder::new(layout);
    for_each::<Error>(blocks, |change| {
        if span::contains(span, change.key) {
            encoder.push(change);
        }
        Ok(())
    })?;
    let (file, content) = encoder.seal(NAME.to_owned());
    Ok(DataFile { content, ..file })
}

impl Run {
    pub(super) fn new(scratch: Scratch, blocks: Vec<Block>) -> Run {
        Run { scratch, blocks }
    }

    /// Returns the changes in `span`, up to the block that reaches `bytes_max`. Blocks.
    pub fn read(&self, span: &Span, bytes_max: usize) -> Result<RunPage> {
        let first = self
            .blocks
            .partition_point(|block| block.first_key <= span.start)
            .saturating_sub(1);
        let end = self
            .blocks
            .partition_point(|block| span::is_before(&block.first_key, &span.end));
        let (mut page, mut bytes) = (RunPage::default(), 0);
        for (index, block) in self.blocks.iter().enumerate().take(end).skip(first) {
            if bytes >= bytes_max {
                page.next = block.first_key.clone();
                break;
            }
            let mut content = block.read(&self.scratch)?;
            if block.first_key < span.start || index + 1 == end {
                content = join(&[content], span, Family::Txn)?.content;
            }
            bytes += content.len();
            page.blocks.push(content);
        }
        Ok(page)
    }
}

impl Block {
    pub fn read(&self, scratch: &Scratch) -> Result<Bytes> {
        Ok(scratch.read(&self.extent).map_err(Error::TemporaryFile)?.into())
    }
}

impl<'a> Writer<'a> {
    pub fn new(scratch: &'a mut Scratch, family: Family, piece_bytes: u64) -> Writer<'a> {
        Writer {
            scratch,
            family,
            piece_bytes,
            last_key: None,
            block: None,
            block_weight: 0,
            piece: None,
            blocks: Vec::new(),
            pieces: Vec::new(),
        }
    }

    pub fn last_key(&self) -> Option<&[u8]> {
        self.last_key.as_deref()
    }

    pub fn push(&mut self, change: Version) -> io::Result<()> {
        assert!(self.last_key() < Some(change.key), "the sorted changes must ascend");
        change.key.clone_into(self.last_key.get_or_insert_default());
        let (first_key, encoder) = self
            .block
            .get_or_insert_with(|| (Bytes::copy_from_slice(change.key), Encoder::new(Family::Txn)));
        encoder.push(change);
        self.block_weight += ROW_BYTES + (change.key.len() + change.value.map_or(0, <[u8]>::len)) as u64;
        if self.piece.as_ref().map_or(0, |(_, totals)| weight(totals)) + self.block_weight >= self.piece_bytes {
            self.end_piece()?;
        } else if self.block_weight >= BLOCK_BYTES.max(BLOCK_KEYS_MIN * first_key.len() as u64) {
            self.end_block()?;
        }
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<(Vec<Block>, Vec<Piece>)> {
        self.end_piece()?;
        Ok((self.blocks, self.pieces))
    }

    fn end_block(&mut self) -> io::Result<()> {
        let Some((first_key, encoder)) = self.block.take() else {
            return Ok(());
        };
        let (file, content) = encoder.seal(String::new());
        let (_, totals) = self.piece.get_or_insert_with(|| (first_key.clone(), DataFile::default()));
        totals.size += file.size;
        totals.pairs += file.pairs;
        totals.bytes += file.bytes;
        totals.has_expiries |= file.has_expiries;
        totals.has_exact_expiries |= file.has_exact_expiries;
        self.block_weight = 0;
        let extent = self.scratch.write(content.into())?;
        self.blocks.push(Block { first_key, extent });
        Ok(())
    }

    fn end_piece(&mut self) -> io::Result<()> {
        self.end_block()?;
        if let Some((start, totals)) = self.piece.take() {
            let end = [self.last_key().expect("a piece has a change"), &[0]].concat();
            self.pieces.push(Piece {
                span: Some(span::new_span(self.family, start, end.into())),
                file: Some(totals),
                ..Piece::default()
            });
        }
        Ok(())
    }
}

fn corrupt(defect: Defect) -> Error {
    Error::TemporaryFile(io::Error::other(format!("it {defect}")))
}
