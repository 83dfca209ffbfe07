//! Verifies the checksums of an SST in steps, without the block cache.

use bytes::Bytes;

use super::block::{Handle, Index};
use super::file::Window;
use super::footer::Footer;
use super::{Codec, FOREIGN, Sst, corrupt};
use crate::disk::page_cache::Trail;
use crate::{Error, Result};

/// The data block at which a verification continues. The default is the start of the file.
#[derive(Default)]
pub struct BlockPosition {
    partition: usize,
    block: usize,
    trail: Option<Box<Trail>>,
}

impl Sst {
    /// Verifies at least one block and about `bytes_max`, and records any corruption. Returns the bytes that it has read, and
    /// the next position unless the file has ended.
    pub fn verify(&self, from: BlockPosition, bytes_max: u64) -> Result<(u64, Option<BlockPosition>)> {
        let (mut bytes, first, mut window) = (0, (from.partition, from.block), Window::continuing(from.trail));
        if first == (0, 0) && self.is_readable {
            match self.verify_metadata(&mut bytes) {
                Err(error @ Error::Corrupt { .. }) => {
                    // A rewrite can use a dictionary that is still cached. Otherwise a corrupt one loses the file.
                    unless_corrupt(self.file.load_dictionary(&mut window))?;
                    self.file.corruption.record_recoverable(&error);
                }
                outcome => outcome?,
            }
        }
        let Some(root) = unless_corrupt(self.root_index())? else {
            return Ok((bytes, None));
        };
        let last_partition = if self.index.is_partitioned {
            Index::new(&root).last()
        } else {
            0
        };
        for partition in from.partition..=last_partition {
            let Some(index) = unless_corrupt(self.read_partition(&root, partition))? else {
                continue;
            };
            let index = Index::new(&index);
            let first_block = if partition == from.partition { from.block } else { 0 };
            for block in first_block..=index.last() {
                if bytes >= bytes_max && (partition, block) != first {
                    let trail = window.trail;
                    return Ok((bytes, Some(BlockPosition { partition, block, trail })));
                }
                // The checksum covers the compressed bytes.
                let read = self.file.read(index.handle(block), Codec::None, &mut window);
                unless_corrupt(read.map_err(|e| self.on_child_error(e, &index, block)))?;
                bytes += index.handle(block).bytes as u64;
            }
        }
        Ok((bytes, None))
    }

    fn read_partition(&self, root: &Bytes, number: usize) -> Result<Bytes> {
        if !self.index.is_partitioned {
            return Ok(root.clone());
        }
        let top = Index::new(root);
        let read = self.file.read(top.handle(number), self.index_codec, &mut Window::default());
        read.map_err(|e| self.on_child_error(e, &top, number))
    }

    /// Verifies everything but the data blocks and the partitions of the index.
    fn verify_metadata(&self, bytes: &mut u64) -> Result<()> {
        let seal = |_| Ok(self.file.seal.clone());
        let (footer, _) = Footer::read(&*self.file.open()?, self.file.bytes, &self.file.path, seal)?;
        if footer.identity.unique_id != self.identity().unique_id {
            let cause = corrupt(&self.file.path, FOREIGN);
            self.file.corruption.record_lost(self.span.clone(), &cause);
            return Ok(());
        }
        let mut read = |handle: Handle, codec| {
            *bytes += handle.bytes as u64;
            self.file.read(handle, codec, &mut Window::default())
        };
        read(self.index.handle, self.index.codec)?;
        if let Some(summary) = self.summary {
            read(summary, Codec::None)?;
        }
        if let Some((dictionary, _)) = self.file.dictionary {
            read(dictionary, Codec::None)?;
        }
        let Some(filter) = &self.filter else { return Ok(()) };
        let root = read(filter.handle, filter.codec)?;
        if filter.is_partitioned {
            let top = Index::new(&root);
            for number in 0..=top.last() {
                read(top.handle(number), Codec::None)?;
            }
        }
        Ok(())
    }
}

/// For reads that have recorded their corruption already.
pub(super) fn unless_corrupt<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(Error::Corrupt { .. }) => Ok(None),
        outcome => outcome.map(Some),
    }
}
