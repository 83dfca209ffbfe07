//! Distinguishes an SST from every other file, and each of its blocks from every other block.
//!
//! Every store numbers its SSTs from 0, and a plain checksum stays valid when its block is written to the wrong place. So each
//! SST has a random ID in its metadata, which the manifest repeats. The checksum of each block's header
//! also depends on that ID and on the block's offset. The header has the checksum of the body.
//!
//! The metadata and the cipher's header are read before the ID is known, so their checksums do not depend on it.
//!
//! IDs have a fixed size and influence no decision, so they do not make a simulation nondeterministic.

#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, Hasher, RandomState};

use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::span::Span;

/// The default is that of a file whose ID is unknown.
#[derive(Clone, Copy, Default)]
pub struct Identity {
    /// Never 0 if it is known.
    pub unique_id: u64,
    /// True if the checksums depend on the ID and the offset, which they do except in [old](crate::migrate) files.
    pub binds_blocks: bool,
}

/// What the manifest says about an SST.
#[derive(Default)]
pub struct Expected {
    /// 0 if an old manifest lacks it.
    pub unique_id: u64,
    /// The range that covers the file's extents, if the manifest has their bounds.
    pub span: Option<Span>,
}

impl Identity {
    pub(super) fn for_new_file() -> Identity {
        // The standard library seeds its hashers from the system's random source.
        let unique_id = RandomState::new().build_hasher().finish().max(1);
        Identity {
            unique_id,
            binds_blocks: true,
        }
    }

    /// `header` is the header of the block at `offset`, without this checksum.
    pub(super) fn header_checksum(self, header: &[u8], offset: u64) -> [u8; 4] {
        let seed = if self.binds_blocks {
            self.unique_id.wrapping_add(offset)
        } else {
            0
        };
        (xxh3_128_with_seed(header, seed) as u32).to_le_bytes()
    }
}

impl Expected {
    /// Returns true if a file with this identity and key range can be the listed one.
    pub(super) fn matches(&self, identity: Identity, span: &Span) -> bool {
        [0, identity.unique_id].contains(&self.unique_id) && self.span.as_ref().is_none_or(|listed| span.covers(listed))
    }
}
