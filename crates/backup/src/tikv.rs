//! TiKV's backup format, which BR and TiDB's `BACKUP` statement write.
//!
//! The data is in RocksDB tables, one per key range and column family. A transactional range has a `write` table of commit
//! records and, if it has long values, a `default` table. The index `backupmeta` lists the tables. `docs/reference/formats.md`
//! has the layout.

mod cipher;
mod encoder;
mod index;
mod record;
mod table;
mod tables;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use proto::ferrite_backup::Family;
use storage::ApiVersion;
use storage::raw::api;

pub use self::cipher::EncryptionKey;
pub use self::encoder::Encoder;
pub use self::index::{ReadOptions, TikvBackup, encode_index};
pub use self::record::Change;
pub use self::table::Table;
pub use self::tables::Tables;

/// TiKV puts this before every key of a client.
const DATA_PREFIX: u8 = b'z';
pub const DEFAULT_CF: &str = "default";
const WRITE_CF: &str = "write";
const RAW_FAMILIES: [Family; 3] = [Family::RawDefault, Family::RawLock, Family::RawWrite];
/// A stored raw value ends with at most this many bytes of expiry and flags.
const RAW_TRAILER_BYTES_MAX: usize = 9;

/// The column family that has one entry for each pair of `family`.
fn cf_name(family: Family) -> &'static str {
    match family {
        Family::RawDefault => DEFAULT_CF,
        Family::RawLock => "lock",
        Family::Txn | Family::RawWrite => WRITE_CF,
    }
}

fn sha256(content: &[u8]) -> Bytes {
    Bytes::copy_from_slice(ring::digest::digest(&ring::digest::SHA256, content).as_ref())
}

/// The client's part of a stored raw value, or `None` if the value is marked as deleted. TiKV and Ferrite store the same form.
fn raw_user_value(api: ApiVersion, stored: &[u8]) -> Result<Option<&[u8]>, storage::raw::Error> {
    if !api::has_ttl(api) {
        return Ok(Some(stored));
    }
    let tail_start = stored.len().saturating_sub(RAW_TRAILER_BYTES_MAX);
    // At time zero, nothing has expired.
    let tail = api::decode_value(api, Bytes::copy_from_slice(&stored[tail_start..]), base::WallTime(0))?;
    Ok(tail.map(|tail| &stored[..tail_start + tail.user.len()]))
}
