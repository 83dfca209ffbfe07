//! [`Reader`]: scans a table that is in memory.

use crate::block::Cursor;
use crate::frame::{Checksum, Frames, Handle};
use crate::{
    BYTEWISE_COMPARATOR, COMPARATOR, ENTRY_COUNT, Error, FOOTER_BYTES, FOOTER_HANDLES_BYTES, INDEX_HAS_DELTAS, INDEX_TYPE, MAGIC,
    PROPERTIES_BLOCK, PUT_SUFFIX, Result, varint,
};

/// Scans the pairs of a table in format version 2 to 5.
///
/// It holds the index and one data block, each of at most 128 MiB. It fails unless every entry is a put, the keys ascend
/// strictly, and their number is the one that the table states. Do not use it after an error.
pub struct Reader<'a> {
    frames: Frames<'a>,
    properties: Properties,
    index: Cursor,
    block: Cursor,
    handle: Option<Handle>,
    key: Vec<u8>,
    entries_read: u64,
}

struct Properties {
    entries: u64,
    index_has_deltas: bool,
}

impl<'a> Reader<'a> {
    /// Reads the footer, the properties and the index. The reader is then before the first pair.
    pub fn open(table: &'a [u8]) -> Result<Reader<'a>> {
        let (blocks, footer) = table
            .split_last_chunk::<FOOTER_BYTES>()
            .filter(|(_, footer)| footer.ends_with(&MAGIC.to_le_bytes()))
            .ok_or(Error::Corrupt("it does not end like a RocksDB table"))?;
        let (mut handles, rest) = footer[1..].split_at(FOOTER_HANDLES_BYTES);
        // Version 6 changes the footer and the checksums.
        if !matches!(rest, [2..=5, 0, 0, 0, ..]) {
            return Err(Error::Unsupported("a RocksDB format version other than 2 to 5"));
        }
        let (Some(meta_index_handle), Some(index_handle)) = (Handle::take(&mut handles), Handle::take(&mut handles)) else {
            return Err(Error::Corrupt("invalid footer"));
        };
        let mut frames = Frames::new(blocks, Checksum::from_byte(footer[0])?);
        let properties = Properties::read(&mut frames, meta_index_handle)?;
        let mut index = Cursor::default();
        index.load(&mut frames, index_handle)?;
        Ok(Reader {
            frames,
            properties,
            index,
            block: Cursor::default(),
            handle: None,
            key: Vec::new(),
            entries_read: 0,
        })
    }

    /// Moves to the next pair. Returns false at the end of the table.
    #[inline]
    pub fn advance(&mut self) -> Result<bool> {
        while !self.block.advance()? {
            if !self.load_next_block()? {
                return Ok(false);
            }
        }
        let (key, suffix) = self
            .block
            .key()
            .split_last_chunk::<8>()
            .ok_or(Error::Corrupt("a key is too short"))?;
        if suffix[0] != PUT_SUFFIX[0] {
            return Err(Error::Unsupported("entries other than puts"));
        }
        if self.entries_read > 0 && key <= self.key.as_slice() {
            return Err(Error::Corrupt("its keys do not ascend"));
        }
        key.clone_into(&mut self.key);
        self.entries_read += 1;
        Ok(true)
    }

    /// The key of the current pair. It is empty before the first one.
    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    #[inline]
    pub fn value(&self) -> &[u8] {
        self.block.value()
    }

    fn load_next_block(&mut self) -> Result<bool> {
        let Some(handle) = self.index.next_handle(self.properties.index_has_deltas, self.handle)? else {
            if self.entries_read != self.properties.entries {
                return Err(Error::Corrupt("wrong number of entries"));
            }
            return Ok(false);
        };
        // This bounds the work by the size of the file.
        if self.handle.and_then(Handle::end).is_some_and(|end| handle.offset < end) {
            return Err(Error::Corrupt("its blocks overlap"));
        }
        self.block.load(&mut self.frames, handle)?;
        self.handle = Some(handle);
        Ok(true)
    }
}

impl Properties {
    fn read(frames: &mut Frames, meta_index: Handle) -> Result<Properties> {
        let (mut cursor, mut handle) = (Cursor::default(), None);
        cursor.load(frames, meta_index)?;
        while cursor.advance()? {
            match std::str::from_utf8(cursor.key()).unwrap_or_default() {
                PROPERTIES_BLOCK => handle = Handle::take(&mut cursor.value()),
                "rocksdb.compression_dict" => return Err(Error::Unsupported("a compression dictionary")),
                "rocksdb.range_del" => return Err(Error::Unsupported("range deletions")),
                _ => {}
            }
        }
        cursor.load(frames, handle.ok_or(Error::Corrupt("it has no properties"))?)?;
        let (mut entries, mut index_has_deltas) = (None, false);
        while cursor.advance()? {
            let mut value = cursor.value();
            match std::str::from_utf8(cursor.key()).unwrap_or_default() {
                ENTRY_COUNT => entries = varint::take(&mut value),
                INDEX_HAS_DELTAS => index_has_deltas = varint::take(&mut value) == Some(1),
                // Type 1 is the plain index with a hash table in other blocks.
                INDEX_TYPE if !matches!(value, [0 | 1, 0, 0, 0]) => {
                    return Err(Error::Unsupported("a partitioned index or one with first keys"));
                }
                COMPARATOR if value != BYTEWISE_COMPARATOR.as_bytes() => return Err(Error::Unsupported("a custom key order")),
                _ => {}
            }
        }
        Ok(Properties {
            entries: entries.ok_or(Error::Corrupt("it does not state its number of entries"))?,
            index_has_deltas,
        })
    }
}
