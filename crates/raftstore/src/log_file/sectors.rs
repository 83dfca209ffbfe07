//! Stores the bytes of a log file in sectors that can be verified one by one, so that recovery can prove a tail to be torn.
//!
//! A disk writes a sector atomically. After a power cut, each sector therefore holds its new contents, zeros, or the older
//! contents of this file or of the one that was recycled. All of those pass the sector's own checksum. For example, a batch
//! spans three sectors and fails its checksum:
//!
//! | Its sectors | Conclusion |
//! |---|---|
//! | valid, zeros, valid | The write was torn, so it was never acknowledged |
//! | valid, invalid, valid | The disk has damaged it, and it may have been acknowledged |
//! | valid, zeros, valid, and a later sector says that it was synced | The disk has lost a write |
//!
//! ```text
//! file     a head sector that starts with "FRSECT01", sectors
//! sector   data (500), bytes used (2), low bits of the file's number (2), bytes synced before this write (4), CRC-32 (4)
//! ```
//!
//! Numbers are little endian. Offsets outside this module count only the data.

use std::io::{self, Read, Seek, SeekFrom};

/// The unit that a disk writes atomically.
pub const SECTOR_BYTES: usize = 512;
const DATA_BYTES: usize = 500;
const CHECKED_BYTES: usize = SECTOR_BYTES - 4;
const MAGIC: &[u8; 8] = b"FRSECT01";
/// How a file of `raft-engine` starts.
const PLAIN_MAGIC: &[u8; 8] = b"RAFT-LOG";
/// The sectors of one read or write. They stay in the CPU's cache.
const SECTORS_AT_ONCE: usize = 512;
/// The most data for one call of [`Encoder::encode`].
pub const PIECE_BYTES_MAX: usize = SECTORS_AT_ONCE * DATA_BYTES;

type Sector = [u8; SECTOR_BYTES];

/// How a file holds its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// As `raft-engine` writes it.
    Plain,
    Sectors,
}

/// Reads the data of a file of either layout.
pub struct Reader<F> {
    file: F,
    layout: Layout,
    position: u64,
}

/// Turns the writes to one file into sectors.
pub struct Encoder {
    number: u16,
    position: u64,
    /// The data of the last sector, unless that is full. The next write repeats it.
    tail: Vec<u8>,
    buffer: Vec<u8>,
}

/// Why the end of a file is not merely torn.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error("the sector at byte {0} of the file fails its checksum, which a power cut does not cause")]
    Sector(u64),
    #[error("a later write shows that it was synced up to byte {0}")]
    Synced(u64),
}

/// The end of a valid sector.
struct Trailer {
    used: u16,
    number: u16,
    synced: u32,
}

impl Layout {
    /// Returns `None` for an empty file, which can get either layout. One whose start a power cut has lost counts as plain.
    pub fn of(file: &mut (impl Read + Seek)) -> io::Result<Option<Layout>> {
        let start = read_at(file, 0, MAGIC.len())?;
        match &start[..] {
            [] => Ok(None),
            start if start == MAGIC => Ok(Some(Layout::Sectors)),
            start if PLAIN_MAGIC.starts_with(start) || start.iter().all(|byte| *byte == 0) => Ok(Some(Layout::Plain)),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it does not start like a log file",
            )),
        }
    }

    /// Returns the size of a file with this much data.
    pub fn file_bytes(self, data_bytes: u64) -> u64 {
        match self {
            Layout::Sectors if data_bytes > 0 => (1 + data_bytes.div_ceil(DATA_BYTES as u64)) * SECTOR_BYTES as u64,
            _ => data_bytes,
        }
    }

    /// Returns how much data a file has. Space that is allocated ahead counts too.
    pub fn data_bytes(self, file: &mut (impl Read + Seek)) -> io::Result<u64> {
        let file_bytes = file.seek(SeekFrom::End(0))?;
        if self == Layout::Plain {
            return Ok(file_bytes);
        }
        let Some(last) = (file_bytes / SECTOR_BYTES as u64).checked_sub(2) else {
            return Ok(0);
        };
        let sector = read_at(file, offset_of(last), SECTOR_BYTES)?;
        let trailer = sector.first_chunk().and_then(Trailer::of);
        Ok(last * DATA_BYTES as u64 + trailer.map_or(DATA_BYTES as u64, |trailer| trailer.used.into()))
    }
}

impl<F: Read + Seek> Reader<F> {
    pub fn new(file: F, layout: Layout) -> Reader<F> {
        let position = 0;
        Reader { file, layout, position }
    }
}

impl<F: Read + Seek> Read for Reader<F> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.layout == Layout::Plain {
            return self.file.read(out);
        }
        let (first, mut skipped) = split(self.position);
        let count = (skipped + out.len()).div_ceil(DATA_BYTES).min(SECTORS_AT_ONCE);
        let mut read = 0;
        for sector in read_at(&mut self.file, offset_of(first), count * SECTOR_BYTES)?
            .as_chunks::<SECTOR_BYTES>()
            .0
        {
            let data = &sector[std::mem::take(&mut skipped)..DATA_BYTES];
            let len = data.len().min(out.len() - read);
            out[read..read + len].copy_from_slice(&data[..len]);
            read += len;
        }
        self.position += read as u64;
        Ok(read)
    }
}

impl<F: Read + Seek> Seek for Reader<F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        if self.layout == Layout::Plain {
            return self.file.seek(to);
        }
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
            SeekFrom::End(distance) => self.layout.data_bytes(&mut self.file)?.checked_add_signed(distance),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

impl Encoder {
    /// Continues the file of this `number` after `position` bytes of data.
    pub fn at(file: &mut (impl Read + Seek), number: u64, position: u64) -> io::Result<Encoder> {
        let (sector, used) = split(position);
        let tail = read_at(file, offset_of(sector), used)?;
        if tail.len() < used {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Encoder {
            number: number as u16,
            position,
            tail,
            buffer: Vec::new(),
        })
    }

    /// Returns an offset in the file, and the sectors to write there. `synced` bytes of the file's data must be durable.
    pub fn encode(&mut self, mut data: &[u8], synced: u64) -> (u64, &[u8]) {
        self.buffer.clear();
        let mut offset = offset_of(split(self.position).0);
        if self.position == 0 {
            self.buffer.extend(MAGIC);
            self.buffer.resize(SECTOR_BYTES, 0);
            offset = 0;
        }
        self.position += data.len() as u64;
        while !data.is_empty() || !self.tail.is_empty() {
            let start = self.buffer.len();
            let (taken, rest) = data.split_at(data.len().min(DATA_BYTES - self.tail.len()));
            self.buffer.append(&mut self.tail);
            self.buffer.extend_from_slice(taken);
            let used = self.buffer.len() - start;
            self.buffer.resize(start + DATA_BYTES, 0);
            self.buffer.extend_from_slice(&(used as u16).to_le_bytes());
            self.buffer.extend_from_slice(&self.number.to_le_bytes());
            self.buffer
                .extend_from_slice(&u32::try_from(synced).unwrap_or(u32::MAX).to_le_bytes());
            let checksum = crc32fast::hash(&self.buffer[start..]);
            self.buffer.extend_from_slice(&checksum.to_le_bytes());
            if used < DATA_BYTES {
                self.tail.extend_from_slice(&self.buffer[start..start + used]);
                break;
            }
            data = rest;
        }
        (offset, &self.buffer)
    }
}

impl Trailer {
    fn of(sector: &Sector) -> Option<Trailer> {
        let (checked, checksum) = sector.split_at(CHECKED_BYTES);
        let [used_0, used_1, number_0, number_1, synced @ ..]: [u8; 8] = *checked.last_chunk()?;
        (crc32fast::hash(checked).to_le_bytes() == checksum).then_some(Trailer {
            used: u16::from_le_bytes([used_0, used_1]),
            number: u16::from_le_bytes([number_0, number_1]),
            synced: u32::from_le_bytes(synced),
        })
    }
}

/// Returns `None` if a power cut explains why the file of this `number` is unreadable after `end` bytes of data.
pub fn find_damage(file: &mut (impl Read + Seek), number: u64, end: u64) -> io::Result<Option<Damage>> {
    let mut offset = offset_of(split(end).0);
    loop {
        let bytes = read_at(file, offset, SECTORS_AT_ONCE * SECTOR_BYTES)?;
        let (sectors, _) = bytes.as_chunks();
        if sectors.is_empty() {
            return Ok(None);
        }
        for sector in sectors {
            match Trailer::of(sector) {
                None if *sector != [0; SECTOR_BYTES] => return Ok(Some(Damage::Sector(offset))),
                Some(trailer) if trailer.number == number as u16 && u64::from(trailer.synced) > end => {
                    return Ok(Some(Damage::Synced(trailer.synced.into())));
                }
                _ => offset += SECTOR_BYTES as u64,
            }
        }
    }
}

/// Returns the index of the sector with the byte at `position`, and the bytes before it in that sector.
fn split(position: u64) -> (u64, usize) {
    (position / DATA_BYTES as u64, (position % DATA_BYTES as u64) as usize)
}

fn offset_of(sector: u64) -> u64 {
    (1 + sector) * SECTOR_BYTES as u64
}

/// Returns fewer bytes only at the end of the file.
fn read_at(file: &mut (impl Read + Seek), offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let (mut bytes, mut read) = (vec![0; len], 0);
    file.seek(SeekFrom::Start(offset))?;
    while read < len {
        match file.read(&mut bytes[read..])? {
            0 => break,
            count => read += count,
        }
    }
    bytes.truncate(read);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Write as _};

    use super::*;

    /// Appends writes of these lengths, each after a sync and with a new encoder. Returns the file and its data.
    fn write(number: u64, lengths: &[usize]) -> (Cursor<Vec<u8>>, Vec<u8>) {
        let (mut file, mut data) = (Cursor::new(Vec::new()), Vec::new());
        for len in lengths {
            let start = data.len();
            data.extend((start..start + len).map(|at| (at % 251) as u8));
            let mut encoder = Encoder::at(&mut file, number, start as u64).unwrap();
            for half in data[start..].chunks(len.div_ceil(2)) {
                let (offset, sectors) = encoder.encode(half, start as u64);
                file.set_position(offset);
                file.write_all(sectors).unwrap();
            }
        }
        (file, data)
    }

    #[test]
    fn every_range_reads_back_and_the_length_is_exact() {
        for lengths in [&[1, 499, 1][..], &[500, 500], &[69, 1431, 7], &[300_000, 3]] {
            let (mut file, data) = write(7, lengths);
            assert_eq!(Layout::of(&mut file).unwrap(), Some(Layout::Sectors));
            assert_eq!(Layout::Sectors.data_bytes(&mut file).unwrap(), data.len() as u64);
            assert_eq!(Layout::Sectors.file_bytes(data.len() as u64), file.get_ref().len() as u64);
            let mut reader = Reader::new(file, Layout::Sectors);
            for start in [0, 1, 499, 500] {
                let mut read = vec![0; data.len() - start];
                reader.seek(SeekFrom::Start(start as u64)).unwrap();
                reader.read_exact(&mut read).unwrap();
                assert!(read == data[start..], "{lengths:?} from {start}");
            }
        }
    }

    #[test]
    fn the_format_is_stable() {
        let (file, _) = write(0x1_0203, &[2, 1]);
        let bytes = file.into_inner();
        assert_eq!((&bytes[..8], &bytes[512..516]), (&b"FRSECT01"[..], &[0, 1, 2, 0][..]));
        assert_eq!(bytes[1012..1020], [3, 0, 3, 2, 2, 0, 0, 0]);
        assert_eq!(bytes[1020..], crc32fast::hash(&bytes[512..1020]).to_le_bytes());
    }

    #[test]
    fn only_zeros_and_older_sectors_after_the_last_sync_are_a_torn_write() {
        let (file, (recycled, _)) = (write(7, &[1000, 2000]).0.into_inner(), write(3, &[2000, 2000]));
        let with_sector = |index: u64, sector: &[u8]| {
            let mut changed = file.clone();
            changed[offset_of(index) as usize..][..SECTOR_BYTES].copy_from_slice(sector);
            Cursor::new(changed)
        };
        let old = &recycled.get_ref()[offset_of(5) as usize..][..SECTOR_BYTES];
        for lost in [&[0; SECTOR_BYTES], old] {
            assert_eq!(find_damage(&mut with_sector(5, lost), 7, 1000).unwrap(), None);
            let found = find_damage(&mut with_sector(1, lost), 7, 0).unwrap();
            assert_eq!(found, Some(Damage::Synced(1000)));
        }
        for bit in 0..8 * SECTOR_BYTES {
            let mut flipped = file[offset_of(5) as usize..][..SECTOR_BYTES].to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let found = find_damage(&mut with_sector(5, &flipped), 7, 1000).unwrap();
            assert_eq!(found, Some(Damage::Sector(offset_of(5))));
        }
    }
}
