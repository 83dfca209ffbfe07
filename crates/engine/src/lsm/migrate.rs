//! Reads what earlier releases have written. The engine itself writes only format 6.
//!
//! | Format | What it adds |
//! |---|---|
//! | 1 | The `lsm-tree` crate lists the SSTs (`format_1`). They have its standard Bloom filter (`standard_bloom`). |
//! | 2 | One manifest for all column families. |
//! | 3 | SSTs with zstd, and manifests with a base. |
//! | 4 | Encryption. An unencrypted directory never had this format. |
//! | 5 | Blob files, and checksums that depend on the file and the offset. |
//! | 6 | Summaries, blocked Bloom filters, dictionaries, bulk loads, compressed WAL records, and flushes without a WAL sync. |
//!
//! Formats 2 to 5 are subsets of format 6, so opening such a directory only replaces its `FORMAT` file. Its SSTs stay readable,
//! and the scrub has them rewritten. A directory of RocksDB needs an offline [conversion](rocksdb).

pub(super) mod format_1;
pub mod rocksdb;
pub(super) mod standard_bloom;
#[cfg(test)]
pub(super) mod tests;

use std::path::Path;

use crypto::Key;
use xxhash_rust::xxh3::xxh3_64;

use super::format::Format;
use super::manifest::Manifest;
use super::sst::Sst;
use crate::Result;
use crate::disk::Disk;

const FORMAT_1: &str = "ferrite engine 1";

/// The names of the earlier formats in the `FORMAT` file.
pub(super) const OLD_FORMATS: [&str; 6] = [
    FORMAT_1,
    "ferrite engine 2",
    "ferrite engine 3",
    "ferrite engine 4 (encrypted)",
    "ferrite engine 5",
    "ferrite engine 5 (encrypted)",
];

/// Returns the manifest of a directory of any format. Changes nothing.
pub(super) fn read_manifest(disk: &Disk, dir: &Path, format: Format) -> Result<Manifest> {
    match format.name {
        FORMAT_1 => format_1::convert(disk, dir),
        _ => Ok(Manifest::read(dir, disk.keyring())?.0),
    }
}

/// Gives a directory of format 1 a manifest. It stays valid in that format.
pub(super) fn maybe_add_manifest(disk: &Disk, dir: &Path, format: Format) -> Result<()> {
    if format.name != FORMAT_1 {
        return Ok(());
    }
    // The manifest may be sealed only once the format says so.
    Manifest::install(&format_1::convert(disk, dir)?.prepare(disk, dir, &Key::default())?)
}

/// Returns true if an SST or blob file has a format before 6. Blob files have not changed since format 5.
pub(super) fn is_old(file: &Sst) -> bool {
    let lacks_summary = file.is_readable && file.blob_pair_bytes == 0 && !file.has_summary();
    lacks_summary || !file.identity().binds_blocks
}

/// The unique ID of an SST from release 0.3.0 or earlier. Its metadata has its number, key range, entry count and size.
pub(super) fn derive_unique_id(metadata: &[u8]) -> u64 {
    xxh3_64(metadata).max(1)
}
