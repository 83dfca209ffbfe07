//! [`Sorter`]: reduces changes of a log to the latest one of each key, in key order, with bounded memory (RFC 41).
//!
//! It is an external merge sort, whose result is a [`Run`] in a temporary file. Stores use it, and so does a restore
//! whose tasks would be too large for them.

mod batch;
mod run;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use client::scratch::{Limit, Scratch};
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::{DataFile, Family, Piece, Replacement, Span};
use txn::mvcc::Version;

use self::batch::Batch;
use self::run::{Block, Writer};
pub use self::run::{Run, for_each, join};
use crate::blocking::unblock;
use crate::data_file::Decoder;
use crate::directory::Directory;
use crate::{Error, Result, span};

/// The name of sorted changes in messages.
pub const NAME: &str = "sorted-changes";
/// The limit on a response with pieces or blocks. It exceeds the largest value.
pub const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// About the memory that a change takes besides its key and value.
const ROW_BYTES: u64 = 48;
const FILES_AT_ONCE: usize = 4;

/// The changes that count. The fields are those of a `SortRequest`.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    pub span: Span,
    pub after_ts: u64,
    pub until_ts: u64,
    pub replaced: Vec<Replacement>,
}

pub struct Sorter {
    filter: Filter,
    dir: PathBuf,
    memory: Batch,
    memory_bytes_max: u64,
    /// Holds the blocks of `spilled`, each entry of which was once `memory`.
    scratch: Scratch,
    spilled: Vec<Vec<Block>>,
    changes_read: u64,
}

/// The result of a [`Sorter`].
pub struct Sorted {
    pub run: Run,
    /// Ascending ranges that have all keys of the run. Their files only state totals.
    pub pieces: Vec<Piece>,
    /// Including those that were dropped.
    pub changes_read: u64,
}

/// A position in changes whose keys ascend strictly. The greatest cursor has the next change of a merge.
struct Cursor {
    batch: Batch,
    row: usize,
    blocks: std::vec::IntoIter<Block>,
    /// Higher for changes that were added later.
    rank: usize,
}

/// The size of a file's changes in memory. All sizes of a sort are in this measure, so that tiny pairs count too.
pub fn weight(file: &DataFile) -> u64 {
    file.bytes.saturating_add(file.pairs.saturating_mul(ROW_BYTES))
}

impl Filter {
    fn accepts(&self, change: &Version) -> bool {
        let (key, ts) = (change.key, change.commit_ts.0);
        let starts_by_key = |range: &Replacement| range.span.as_ref().is_none_or(|span| span.start[..] <= *key);
        let hides = |range: &Replacement| ts <= range.ts && range.span.as_ref().is_some_and(|span| span::contains(span, key));
        let preceding = self.replaced[..self.replaced.partition_point(starts_by_key)].last();
        self.after_ts < ts && ts <= self.until_ts && span::contains(&self.span, key) && !preceding.is_some_and(hides)
    }
}

impl Sorter {
    /// Its temporary files are in `dir`.
    pub fn new(filter: Filter, memory_bytes_max: u64, dir: PathBuf) -> Result<Sorter> {
        Ok(Sorter {
            filter,
            scratch: Scratch::new(&dir, Limit::None).map_err(Error::TemporaryFile)?,
            dir,
            memory: Batch::default(),
            memory_bytes_max,
            spilled: Vec::new(),
            changes_read: 0,
        })
    }

    /// Downloads, verifies and adds change files.
    pub async fn add_files(mut self, directory: &Directory, files: &[DataFile]) -> Result<Sorter> {
        let reads = Vec::from_iter(files.iter().map(|file| directory.read_expected(file)));
        let mut bodies = stream::iter(reads).buffered(FILES_AT_ONCE);
        for file in files {
            let body = bodies.try_next().await?.expect("each file has a read");
            let (directory, name) = (directory.clone(), file.name.clone());
            self = unblock(move || self.add_file(&directory, &name, &body).map(|()| self)).await?;
        }
        Ok(self)
    }

    /// Adds blocks of another run. Blocks.
    pub fn add_blocks(&mut self, blocks: &[Bytes]) -> Result<()> {
        for_each(blocks, |change| self.add(change))
    }

    /// Ends a piece whenever it reaches `piece_bytes`. Blocks.
    pub fn finish(mut self, piece_bytes: u64) -> Result<Sorted> {
        let mut output = Scratch::new(&self.dir, Limit::None).map_err(Error::TemporaryFile)?;
        let mut writer = Writer::new(&mut output, self.filter.span.family(), piece_bytes);
        self.merge(&mut writer)?;
        let (blocks, pieces) = writer.finish().map_err(Error::TemporaryFile)?;
        Ok(Sorted {
            run: Run::new(output, blocks),
            pieces,
            changes_read: self.changes_read,
        })
    }

    fn add_file(&mut self, directory: &Directory, name: &str, body: &[u8]) -> Result<()> {
        let defective = |defect| directory.defective(name, defect);
        let mut decoder = Decoder::new(body, Family::Txn).map_err(defective)?.with_repeated_keys();
        while let Some(change) = decoder.read().map_err(defective)? {
            self.add(change)?;
        }
        Ok(())
    }

    /// Of two changes with the same key and timestamp, the one that is added later wins.
    fn add(&mut self, change: Version) -> Result<()> {
        self.changes_read += 1;
        if self.filter.accepts(&change) {
            self.memory.push(change);
        }
        if self.memory.weight() >= self.memory_bytes_max {
            self.spill().map_err(Error::TemporaryFile)?;
        }
        Ok(())
    }

    fn spill(&mut self) -> io::Result<()> {
        self.memory.keep_latest();
        let mut writer = Writer::new(&mut self.scratch, Family::Txn, u64::MAX);
        (0..self.memory.len()).try_for_each(|row| writer.push(self.memory.get(row)))?;
        self.spilled.push(writer.finish()?.0);
        self.memory.clear();
        Ok(())
    }

    fn merge(&mut self, writer: &mut Writer) -> Result<()> {
        self.memory.keep_latest();
        let spilled = std::mem::take(&mut self.spilled)
            .into_iter()
            .map(|blocks| (Batch::default(), blocks));
        let mut cursors = BinaryHeap::new();
        for (rank, (batch, blocks)) in spilled.chain([(std::mem::take(&mut self.memory), Vec::new())]).enumerate() {
            let mut cursor = Cursor {
                batch,
                row: 0,
                blocks: blocks.into_iter(),
                rank,
            };
            if cursor.fill(&self.scratch)? {
                cursors.push(cursor);
            }
        }
        while let Some(mut first) = cursors.peek_mut() {
            let change = first.batch.get(first.row);
            if writer.last_key() != Some(change.key) {
                writer.push(change).map_err(Error::TemporaryFile)?;
            }
            first.row += 1;
            match first.fill(&self.scratch) {
                Ok(true) => {}
                // The heap must not compare a cursor that has no change.
                ended => {
                    PeekMut::pop(first);
                    ended?;
                }
            }
        }
        Ok(())
    }
}

impl Cursor {
    /// Reads the next block if necessary. Returns false at the end.
    fn fill(&mut self, scratch: &Scratch) -> Result<bool> {
        if self.row == self.batch.len() {
            let Some(block) = self.blocks.next() else { return Ok(false) };
            self.row = 0;
            self.batch.clear();
            for_each::<Error>(&[block.read(scratch)?], |change| {
                self.batch.push(change);
                Ok(())
            })?;
        }
        Ok(true)
    }
}

impl Ord for Cursor {
    fn cmp(&self, other: &Cursor) -> Ordering {
        let (own, others) = (self.batch.get(self.row), other.batch.get(other.row));
        (others.key, own.commit_ts, self.rank).cmp(&(own.key, others.commit_ts, other.rank))
    }
}

impl PartialOrd for Cursor {
    fn partial_cmp(&self, other: &Cursor) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Cursor {
    fn eq(&self, other: &Cursor) -> bool {
        self.rank == other.rank
    }
}

impl Eq for Cursor {}
