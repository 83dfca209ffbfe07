//! Reads and writes RocksDB's block-based tables (SST files), as far as TiKV's backups use them.
//!
//! ```text
//! table     data blocks, index block, properties block, meta index block, footer
//! footer    checksum type (1), handles of the meta index and the index (40), format version (4), magic number (8)
//! handle    varints: offset and size of a stored block, without its trailer
//! trailer   compression type (1), checksum (4); follows every stored block
//! block     entries, offsets of the entries that share no key bytes (4 each), number of offsets (4)
//! entry     varints: bytes shared with the previous key, length of the rest, value length; the rest of the key; the value
//! ```
//!
//! Numbers are little endian. A key in a data block ends with eight bytes: the entry's type and its sequence number. The values
//! of the index are the handles of the data blocks. The meta index maps names to the handles of the other blocks.
//!
//! The [`Reader`] only scans forward, so it ignores filters and the keys of the index. It trusts nothing in the file.
//!
//! ```
//! let mut writer = rocksdb_table::Writer::default();
//! writer.push(b"key", b"value");
//! let table = writer.finish(&[]).unwrap();
//!
//! let mut reader = rocksdb_table::Reader::open(&table)?;
//! assert!(reader.advance()?);
//! assert_eq!((reader.key(), reader.value()), (&b"key"[..], &b"value"[..]));
//! assert!(!reader.advance()?);
//! # Ok::<(), rocksdb_table::Error>(())
//! ```

mod block;
mod frame;
pub mod fuzz;
mod reader;
pub mod varint;
mod writer;

pub use reader::Reader;
pub use writer::Writer;

const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
const FOOTER_BYTES: usize = 53;
/// The footer's two handles are padded to this size.
const FOOTER_HANDLES_BYTES: usize = 40;
/// The end of a put's key in an external file, where all sequence numbers are zero.
const PUT_SUFFIX: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];

const PROPERTIES_BLOCK: &str = "rocksdb.properties";
const COMPARATOR: &str = "rocksdb.comparator";
const BYTEWISE_COMPARATOR: &str = "leveldb.BytewiseComparator";
const ENTRY_COUNT: &str = "rocksdb.num.entries";
const INDEX_TYPE: &str = "rocksdb.block.based.table.index.type";
const INDEX_HAS_DELTAS: &str = "rocksdb.index.value.is.delta.encoded";

/// Why a table cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the table is corrupt: {0}")]
    Corrupt(&'static str),
    #[error("the table uses {0}, which is not supported")]
    Unsupported(&'static str),
}

pub type Result<T> = std::result::Result<T, Error>;
