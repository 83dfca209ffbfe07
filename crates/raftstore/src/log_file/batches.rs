//! Reads the batches of a log file for the log's recovery. `raft-engine` 0.4.2 does not export its own reader.
//!
//! ```text
//! file     magic (53), version (8), in version 2 an alignment (8), batches
//! batch    length (7), compression (1), offset of the footer (8), entries and their CRC-32 (4) if there are any, footer
//! footer   number of items, items, CRC-32 (4), which version 2 combines with the file's number
//! ```
//!
//! Checksums are little endian, the numbers in a footer are varints, and the others are big endian.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _};
use std::ops::Range;
use std::path::Path;

use protobuf::Message;
use raft::eraftpb::Entry;

use super::sectors::{Layout, Reader, SECTOR_BYTES};
use super::{HEAD_BYTES_MAX, Name};

const MAGIC_BYTES: usize = 53;
const HEAD_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;
const BUFFER_BYTES: usize = 256 << 10;

/// A batch with an intact footer.
pub struct Batch<'a> {
    /// Its position in the file.
    pub offset: u64,
    layout: Layout,
    signature: u32,
    /// With their checksum.
    entries: &'a [u8],
    /// Without its checksum.
    footer: &'a [u8],
}

/// One change to a region.
pub enum Item<'a> {
    /// `last` is the position of the last entry, for [`Batch::entry`].
    Entries {
        indexes: Range<u64>,
        last: Range<usize>,
    },
    Put {
        key: &'a [u8],
        value: &'a [u8],
    },
    Compact,
    Clean,
}

/// Visits the batches that the crate would recover from a file: those before the first invalid header or footer.
pub fn read(dir: &Path, name: Name, mut visit: impl FnMut(&Batch<'_>)) -> io::Result<()> {
    let mut file = File::open(dir.join(name.to_string()))?;
    let layout = name.layout(&mut file)?.unwrap_or(Layout::Plain);
    let len = layout.data_bytes(&mut file)?;
    file.rewind()?;
    if len <= HEAD_BYTES_MAX {
        return Ok(());
    }
    let mut input = BufReader::with_capacity(BUFFER_BYTES, Reader::new(file, layout));
    input.seek_relative(MAGIC_BYTES as i64)?;
    let (mut offset, signature) = match read_number(&mut input)? {
        // The crate falls back to this version in a file whose header was lost.
        1 => (HEAD_BYTES_MAX - 8, 0),
        2 if read_number(&mut input)? == 0 => (HEAD_BYTES_MAX, name.number as u32),
        _ => return Ok(()),
    };
    let mut body = Vec::new();
    while len - offset >= HEAD_BYTES as u64 {
        let (bytes, footer_at) = (read_number(&mut input)? >> 8, read_number(&mut input)?);
        if bytes > len - offset || !(HEAD_BYTES as u64..bytes).contains(&footer_at) {
            break;
        }
        body.resize(bytes as usize - HEAD_BYTES, 0);
        input.read_exact(&mut body)?;
        let (entries, footer) = body.split_at(footer_at as usize - HEAD_BYTES);
        let Some(footer) = verify(footer, signature) else { break };
        visit(&Batch {
            offset,
            layout,
            signature,
            entries,
            footer,
        });
        offset += bytes;
    }
    Ok(())
}

impl Batch<'_> {
    pub fn has_entries(&self) -> bool {
        !self.entries.is_empty()
    }

    pub fn fails_checksum(&self) -> bool {
        self.has_entries() && verify(self.entries, 0).is_none()
    }

    /// Returns true if the entries are not those of the footer. Their checksum cannot show that: it does not depend on the file's
    /// number, so what a recycled file held at the same position passes it too.
    pub fn has_foreign_entries(&self) -> bool {
        self.items().any(|(_, item)| match item {
            Item::Entries { indexes, last } => self.entry(last).is_none_or(|entry| entry.index != indexes.end - 1),
            _ => false,
        })
    }

    pub fn entry(&self, position: Range<usize>) -> Option<Entry> {
        Entry::parse_from_bytes(self.entries.get(position)?).ok()
    }

    /// Returns true if the entries have a sector of zeros, which is how a new, plain file shows a lost write.
    pub fn has_hole(&self) -> bool {
        let start = self.offset as usize + HEAD_BYTES;
        let aligned = self.entries.get(start.next_multiple_of(SECTOR_BYTES) - start..);
        self.layout == Layout::Plain && aligned.unwrap_or_default().as_chunks().0.contains(&[0; SECTOR_BYTES])
    }

    /// Returns the changes with their regions.
    pub fn items(&self) -> impl Iterator<Item = (u64, Item<'_>)> {
        let (mut rest, mut entries_end) = (self.footer, 0);
        let count = take_number(&mut rest).unwrap_or(0);
        (0..count).map_while(move |_| Some((take_number(&mut rest)?, take_item(&mut rest, &mut entries_end)?)))
    }

    /// Returns a valid batch of the same length that changes nothing. This one must have entries.
    pub fn to_blank(&self) -> Vec<u8> {
        let no_items = [0];
        let padding = vec![0; self.entries.len() + self.footer.len() - CHECKSUM_BYTES - no_items.len()];
        let footer_at = HEAD_BYTES + padding.len() + CHECKSUM_BYTES;
        let bytes = footer_at + no_items.len() + CHECKSUM_BYTES;
        [
            &((bytes as u64) << 8).to_be_bytes()[..],
            &(footer_at as u64).to_be_bytes(),
            &padding,
            &crc32fast::hash(&padding).to_le_bytes(),
            &no_items,
            &(crc32fast::hash(&no_items) ^ self.signature).to_le_bytes(),
        ]
        .concat()
    }
}

fn verify(bytes: &[u8], signature: u32) -> Option<&[u8]> {
    let (contents, checksum) = bytes.split_last_chunk()?;
    (!contents.is_empty() && crc32fast::hash(contents) ^ signature == u32::from_le_bytes(*checksum)).then_some(contents)
}

fn read_number(input: &mut impl Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes).map(|()| u64::from_be_bytes(bytes))
}

/// An item starts with its type, and its subtype or number of entries. The log never writes the other kinds.
fn take_item<'a>(rest: &mut &'a [u8], entries_end: &mut usize) -> Option<Item<'a>> {
    match (take_number(rest)?, take_number(rest)?) {
        (1, count @ 1..) => {
            let (first, mut last) = (take_number(rest)?, 0..*entries_end);
            for _ in 0..count {
                last = last.end..take_number(rest)? as usize;
            }
            *entries_end = last.end;
            let indexes = first..first.checked_add(count)?;
            Some(Item::Entries { indexes, last })
        }
        (2, 1) => Some(Item::Clean),
        (2, 2) => take_number(rest).map(|_| Item::Compact),
        (3, 1) => Some(Item::Put {
            key: take_bytes(rest)?,
            value: take_bytes(rest)?,
        }),
        _ => None,
    }
}

fn take_number(rest: &mut &[u8]) -> Option<u64> {
    prost::encoding::decode_varint(rest).ok()
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_number(rest)? as usize;
    rest.split_off(..len)
}
