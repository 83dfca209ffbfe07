//! Chooses the layout and the compression of new SSTs, and which old ones are rewritten for a better one.
//!
//! zstd halves the space of LZ4 for twice its CPU, which pays only for data that stays. With `bottom-compression = "auto"`, it is
//! therefore used wherever a file is likely to be the data's last: for the bottom level, for ingestions, for flushes that
//! overlap nothing, and for blob files. An SST that reaches the bottom level with LZ4 is rewritten if its data compresses.

#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;

use super::Core;
use super::run::Run;
use super::sst::{Codec, Layout, Output, Sst};
use super::version::{BOTTOM, Position, Version};
use crate::{BottomCompression, Cf, Compression};

/// Indexes and Bloom filters stay in memory for a column family of up to this many times the cache size. They take 1 to
/// 3 % of the data. In larger families they are partitioned, and compete for the block cache.
pub const PINNED_CACHES: u64 = 4;
/// The free space that the conversion of a file leaves. Its rewrite may use the space that writes need, and may free none.
const CONVERSION_FREE_BYTES_MIN: u64 = 256 << 20;

/// Where new SSTs will go.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    Upper,
    /// Their level is chosen once they are written.
    LikelyBottom,
    Bottom,
}

impl Destination {
    pub fn of(target: Position) -> Destination {
        if target.level == BOTTOM {
            Destination::Bottom
        } else {
            Destination::Upper
        }
    }
}

impl Core {
    /// Starts new SSTs.
    pub(super) fn output(&self, cf: Cf, destination: Destination) -> Output<'_> {
        let (version, is_auto) = (self.readers.version(), self.has_auto_compression(cf));
        let has_blobs = cf.has_blobs() && self.config.blob_threshold.0 > 0;
        let layout = Layout {
            table_bytes: self.picker.table_bytes(&version[cf]),
            partitioned: version[cf].bytes() > PINNED_CACHES * self.config.cache_size.0,
            codec: match (self.config.bottom_compression, self.config.compression) {
                _ if is_auto && destination != Destination::Upper => Codec::Adaptive,
                // A start reads the whole local family.
                (BottomCompression::Zstd, _) if destination == Destination::Bottom && cf != Cf::Local => Codec::Zstd,
                (_, Compression::Lz4) => Codec::Lz4,
                (_, Compression::None) => Codec::None,
            },
            is_auto,
            blob_threshold: has_blobs.then_some(self.config.blob_threshold.0),
        };
        Output::new(&self.files, cf, layout)
    }

    /// Marks an SST for a rewrite if it is in the bottom level of `cf`, and zstd would shrink it. Returns true for a new mark.
    pub(super) fn maybe_mark_for_zstd(&self, version: &Version, cf: Cf, sst: &Sst) -> bool {
        let has_sst = |run: &Run| run.overlapping(&sst.span).any(|extent| extent.sst.id == sst.id);
        sst.is_shrunk_by(Codec::Lz4)
            && self.has_auto_compression(cf)
            && version[cf].run(Position::of_level(BOTTOM)).is_some_and(has_sst)
            && self.mark_outdated(sst)
    }

    /// Returns true for a new mark. Without free space, the file waits for the next pass of the scrub. A snapshot can
    /// keep the original on disk after its rewrite.
    pub(super) fn mark_outdated(&self, sst: &Sst) -> bool {
        let has_space = self
            .unreserved_bytes()
            .is_ok_and(|free| free >= CONVERSION_FREE_BYTES_MIN + sst.bytes);
        has_space && !sst.is_outdated.swap(true, Ordering::Relaxed)
    }

    /// Locks do not stay, and a start reads the whole local family.
    fn has_auto_compression(&self, cf: Cf) -> bool {
        self.config.bottom_compression == BottomCompression::Auto
            && self.config.compression != Compression::None
            && !matches!(cf, Cf::Lock | Cf::Local)
    }
}
