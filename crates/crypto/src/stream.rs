//! Files that are written once from start to end, and are sealed in chunks. With a plain key, the bytes pass through unchanged.
//!
//! ```text
//! file    "FRSEALED", Header, CRC-32 of both (4), chunks
//! chunk   length of the plain text (4), cipher text, tag, CRC-32 of all that (4)
//! ```
//!
//! Numbers are little endian. Every chunk has 64 KiB of plain text, except for the last, which is shorter and may be empty. The
//! chunk's number is its position, so a chunk that is moved or missing is detected.

use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};

use crate::{Cipher, Header, Key, KeyId, Keyring, Purpose, TAG_BYTES};

const MAGIC: &[u8; 8] = b"FRSEALED";
const START_BYTES: usize = MAGIC.len() + Header::BYTES + 4;
const CHUNK_BYTES: usize = 64 << 10;
const LENGTH_BYTES: usize = 4;
const STORED_CHUNK_BYTES: usize = LENGTH_BYTES + CHUNK_BYTES + TAG_BYTES + 4;

/// Writes a file. It must not be used again after an error.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    cipher: Option<Cipher>,
    /// Space for the length, and the plain text of the next chunk.
    chunk: Vec<u8>,
    number: u64,
}

impl<W: Write> Writer<W> {
    pub fn new(mut out: W, key: &Key, purpose: Purpose) -> io::Result<Writer<W>> {
        let cipher = key.new_file(purpose);
        if let Some(cipher) = &cipher {
            let mut start = [&MAGIC[..], &cipher.header().to_bytes()].concat();
            append_checksum(&mut start);
            out.write_all(&start)?;
        }
        let (chunk, number) = (vec![0; LENGTH_BYTES], 0);
        Ok(Writer {
            out,
            cipher,
            chunk,
            number,
        })
    }

    /// Writes the last chunk.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_chunk().map(|()| self.out)
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        let Some(cipher) = &self.cipher else { return Ok(()) };
        let length = ((self.chunk.len() - LENGTH_BYTES) as u32).to_le_bytes();
        self.chunk[..LENGTH_BYTES].copy_from_slice(&length);
        cipher.seal(self.number, &length, &mut self.chunk, LENGTH_BYTES);
        self.number += 1;
        append_checksum(&mut self.chunk);
        let written = self.out.write_all(&self.chunk);
        self.chunk.truncate(LENGTH_BYTES);
        written
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.cipher.is_none() {
            return self.out.write(bytes);
        }
        let taken = bytes.len().min(LENGTH_BYTES + CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == LENGTH_BYTES + CHUNK_BYTES {
            self.write_chunk()?;
        }
        Ok(taken)
    }

    /// Keeps an incomplete chunk in memory.
    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Reads a file from a [`Writer`]. A truncated file fails with [`ErrorKind::UnexpectedEof`], and any other defect with
/// [`ErrorKind::InvalidData`].
pub struct Reader<R> {
    input: R,
    cipher: Option<Cipher>,
    /// In the plain text.
    position: u64,
    /// The number and the plain text of the chunk that was read last.
    chunk: Option<(u64, Vec<u8>)>,
}

impl<R: Read + Seek> Reader<R> {
    pub fn new(mut input: R, keyring: &Keyring, purpose: Purpose) -> io::Result<Reader<R>> {
        let cipher = match read_header(&mut input)? {
            Some(header) => Some(keyring.open_file(header, purpose)?),
            None => {
                keyring.get(KeyId::PLAIN)?;
                input.rewind()?;
                None
            }
        };
        Ok(Reader {
            input,
            cipher,
            position: 0,
            chunk: None,
        })
    }
}

impl<R: Read + Seek> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(cipher) = &self.cipher else {
            return self.input.read(buffer);
        };
        let (number, start) = (self.position / CHUNK_BYTES as u64, self.position as usize % CHUNK_BYTES);
        let (_, plain) = match &mut self.chunk {
            Some(chunk) if chunk.0 == number => chunk,
            other => other.insert((number, read_chunk(&mut self.input, cipher, number)?)),
        };
        let read = plain.get(start..).unwrap_or_default().read(buffer)?;
        self.position += read as u64;
        Ok(read)
    }
}

/// A sealed file does not support [`SeekFrom::End`].
impl<R: Seek> Seek for Reader<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = match to {
            _ if self.cipher.is_none() => return self.input.seek(to),
            SeekFrom::Start(position) => position,
            SeekFrom::Current(step) => self.position.checked_add_signed(step).ok_or(ErrorKind::InvalidInput)?,
            SeekFrom::End(_) => return Err(ErrorKind::Unsupported.into()),
        };
        Ok(self.position)
    }
}

/// Returns the ID of a file's key. A file that is too short to have a header counts as plain.
pub fn key_of(input: impl Read) -> io::Result<KeyId> {
    Ok(read_header(input)?.map_or(KeyId::PLAIN, |header| header.key))
}

fn read_header(input: impl Read) -> io::Result<Option<Header>> {
    let mut start = Vec::with_capacity(START_BYTES);
    input.take(START_BYTES as u64).read_to_end(&mut start)?;
    if !start.starts_with(MAGIC) {
        return Ok(None);
    }
    if start.len() < START_BYTES {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(Header::split(&verify(&start)?[MAGIC.len()..])?.0))
}

fn read_chunk(input: &mut (impl Read + Seek), cipher: &Cipher, number: u64) -> io::Result<Vec<u8>> {
    let offset = number.saturating_mul(STORED_CHUNK_BYTES as u64);
    input.seek(SeekFrom::Start(offset.saturating_add(START_BYTES as u64)))?;
    let mut length = [0; LENGTH_BYTES];
    input.read_exact(&mut length)?;
    let plain_bytes = CHUNK_BYTES.min(u32::from_le_bytes(length) as usize);
    let mut stored = vec![0; STORED_CHUNK_BYTES - CHUNK_BYTES + plain_bytes];
    stored[..LENGTH_BYTES].copy_from_slice(&length);
    input.read_exact(&mut stored[LENGTH_BYTES..])?;
    Ok(cipher.open(number, &length, &verify(&stored)?[LENGTH_BYTES..])?)
}

fn append_checksum(bytes: &mut Vec<u8>) {
    bytes.extend(crc32fast::hash(bytes).to_le_bytes());
}

/// Returns `bytes` without their checksum.
fn verify(bytes: &[u8]) -> io::Result<&[u8]> {
    match bytes.split_last_chunk() {
        Some((body, checksum)) if crc32fast::hash(body).to_le_bytes() == *checksum => Ok(body),
        _ => Err(io::Error::new(ErrorKind::InvalidData, "checksum mismatch")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use base::WallTime;

    use super::*;
    use crate::{MasterKey, MasterKeys};

    fn keyring() -> Keyring {
        let (dir, master) = (tempfile::tempdir().unwrap(), MasterKey::from_bytes(&[1; 32]).unwrap());
        Keyring::open(dir.path(), &MasterKeys::of(master), false, WallTime(0)).unwrap()
    }

    fn write(keyring: &Keyring, plain: &[u8]) -> Vec<u8> {
        let mut writer = Writer::new(Vec::new(), &keyring.current(), Purpose::Staged).unwrap();
        plain.chunks(50_000).for_each(|part| writer.write_all(part).unwrap());
        writer.finish().unwrap()
    }

    fn read(keyring: &Keyring, file: &[u8], from: usize) -> io::Result<Vec<u8>> {
        let (mut reader, mut plain) = (Reader::new(Cursor::new(file), keyring, Purpose::Staged)?, Vec::new());
        reader.seek(SeekFrom::Current(from as i64))?;
        reader.read_to_end(&mut plain).map(|_| plain)
    }

    #[test]
    fn every_size_reads_back_from_any_position() {
        for keyring in [Keyring::default(), keyring()] {
            for size in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1] {
                let plain: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
                let file = write(&keyring, &plain);
                assert_eq!(file == plain, keyring.current().is_plain());
                assert_eq!(key_of(&file[..]).unwrap(), keyring.current().id());
                for from in [0, size / 2, size] {
                    assert!(read(&keyring, &file, from).unwrap() == plain[from..], "{from} of {size}");
                }
            }
        }
    }

    #[test]
    fn truncation_corruption_forgery_and_a_wrong_key_differ() {
        let keyring = keyring();
        let file = write(&keyring, &vec![7; 2 * CHUNK_BYTES]);
        let error = |file: &[u8]| read(&keyring, file, 0).unwrap_err();
        for end in [10, START_BYTES, 5000, START_BYTES + 2 * STORED_CHUNK_BYTES, file.len() - 1] {
            assert_eq!(error(&file[..end]).kind(), ErrorKind::UnexpectedEof, "{end}");
        }
        for at in [10, 20, 5000, file.len() - 1] {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert_eq!(error(&flipped).to_string(), "checksum mismatch");
        }
        let mut swapped = file.clone();
        swapped[START_BYTES..][..2 * STORED_CHUNK_BYTES].rotate_left(STORED_CHUNK_BYTES);
        assert!(error(&swapped).to_string().contains("authentication failed"));
        assert!(error(&write(&self::keyring(), b"")).to_string().contains("is not available"));
    }
}
