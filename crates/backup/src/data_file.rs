//! Data files: the ascending pairs of one family, in zstd blocks. Raw pairs have no timestamps.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use proto::ferrite_backup::{DataFile, Family};
use txn::mvcc::Version;
use zstd::bulk::{Compressor, Decompressor};

use crate::envelope;
use crate::error::Defect;

/// A block ends with the record that reaches this size. It then still fits the CPU's cache.
const BLOCK_BYTES: usize = 248 << 10;
/// Above the size of any value that a store accepts.
const BLOCK_BYTES_MAX: usize = 128 << 20;
/// Precedes the expiry of a record that has one. It is no possible length of a shared prefix.
const EXPIRY_MARK: u64 = 0xFFFF_FFFF;
/// The same for an expiry in milliseconds.
const EXACT_EXPIRY_MARK: u64 = 0xFFFF_FFFE;
const ZSTD_LEVEL: i32 = 1;

/// The name and size of each stored file that `file` stands for, in either format.
pub fn stored_files(file: &DataFile) -> Vec<(&str, u64)> {
    match &file.tikv {
        Some(described) => described.files.iter().map(|file| (file.name.as_str(), file.size)).collect(),
        None => vec![(file.name.as_str(), file.size)],
    }
}

/// Builds a file in memory.
pub struct Encoder {
    family: Family,
    file: Vec<u8>,
    block: Vec<u8>,
    compressed: Vec<u8>,
    compressor: Compressor<'static>,
    last_key: Vec<u8>,
    last_commit_ts: Ts,
    pairs: u64,
    bytes: u64,
    has_expiries: bool,
    has_exact_expiries: bool,
}

impl Encoder {
    pub fn new(family: Family) -> Encoder {
        let mut file = envelope::begin();
        file.push(family as u8);
        Encoder {
            family,
            file,
            block: Vec::new(),
            compressed: Vec::new(),
            compressor: Compressor::new(ZSTD_LEVEL).expect("the level is valid"),
            last_key: Vec::new(),
            last_commit_ts: Ts(0),
            pairs: 0,
            bytes: 0,
            has_expiries: false,
            has_exact_expiries: false,
        }
    }

    /// The size of the keys and values so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    #[inline]
    pub fn push(
        &mut self,
        Version {
            key,
            value,
            start_ts,
            commit_ts,
            expires_at,
        }: Version,
    ) {
        let shared = key.iter().zip(&self.last_key).take_while(|(a, b)| a == b).count();
        let block = &mut self.block;
        if expires_at.is_some() {
            let (mark, number) = match expires_at.to_wire() {
                (seconds, 0) => (EXPIRY_MARK, seconds),
                (_, ms) => (EXACT_EXPIRY_MARK, ms),
            };
            encode_varint(mark, block);
            encode_varint(number, block);
            self.has_exact_expiries |= expires_at.has_fraction();
            self.has_expiries = true;
        }
        encode_varint(shared as u64, block);
        encode_varint((key.len() - shared) as u64, block);
        encode_varint(value.map_or(0, |value| value.len() as u64 + 1), block);
        if self.family == Family::Txn {
            encode_varint(commit_ts.0 ^ self.last_commit_ts.0, block);
            encode_varint(commit_ts.0 ^ start_ts.0, block);
        }
        let value = value.unwrap_or_default();
        block.extend_from_slice(&key[shared..]);
        block.extend_from_slice(value);
        key.clone_into(&mut self.last_key);
        self.last_commit_ts = commit_ts;
        self.pairs += 1;
        self.bytes += (key.len() + value.len()) as u64;
        if block.len() >= BLOCK_BYTES {
            self.end_block();
        }
    }

    /// Returns the file's description and content, or `None` if it has no pairs.
    pub fn finish(self, name: String) -> Option<(DataFile, Bytes)> {
        (self.pairs > 0).then(|| self.seal(name))
    }

    /// Like [`Encoder::finish`], but the file may be empty.
    pub fn seal(mut self, name: String) -> (DataFile, Bytes) {
        if !self.block.is_empty() {
            self.end_block();
        }
        let checksum = envelope::seal(&mut self.file);
        let file = DataFile {
            name,
            size: self.file.len() as u64,
            checksum,
            pairs: self.pairs,
            bytes: self.bytes,
            has_expiries: self.has_expiries,
            has_exact_expiries: self.has_exact_expiries,
            ..DataFile::default()
        };
        (file, self.file.into())
    }

    fn end_block(&mut self) {
        self.compressed.clear();
        self.compressed.reserve(zstd::zstd_safe::compress_bound(self.block.len()));
        let size = self.compressor.compress_to_buffer(&self.block, &mut self.compressed);
        encode_varint(self.block.len() as u64, &mut self.file);
        encode_varint(size.expect("the buffer has the worst-case size") as u64, &mut self.file);
        self.file.extend_from_slice(&self.compressed);
        self.block.clear();
    }
}

/// Reads the body of a file, one block at a time.
pub struct Decoder<'a> {
    family: Family,
    blocks: &'a [u8],
    block: Vec<u8>,
    position: usize,
    decompressor: Decompressor<'static>,
    key: Vec<u8>,
    commit_ts: Ts,
    is_first: bool,
    allows_repeats: bool,
}

impl<'a> Decoder<'a> {
    pub fn new(body: &'a [u8], family: Family) -> Result<Decoder<'a>, Defect> {
        Ok(Decoder {
            family,
            blocks: body
                .strip_prefix(&[family as u8])
                .ok_or(Defect::Corrupt("it holds another kind of data"))?,
            block: Vec::new(),
            position: 0,
            decompressor: Decompressor::default(),
            key: Vec::new(),
            commit_ts: Ts(0),
            is_first: true,
            allows_repeats: false,
        })
    }

    /// Also accepts a key that equals the previous one.
    pub fn with_repeated_keys(self) -> Decoder<'a> {
        Decoder {
            allows_repeats: true,
            ..self
        }
    }

    /// Returns the next pair. Keys ascend strictly.
    #[inline]
    pub fn read(&mut self) -> Result<Option<Version<'_>>, Defect> {
        if self.position == self.block.len() {
            if self.blocks.is_empty() {
                return Ok(None);
            }
            self.read_block().ok_or(Defect::Corrupt("invalid block"))?;
        }
        self.read_record().map(Some).ok_or(Defect::Corrupt("invalid record"))
    }

    fn read_block(&mut self) -> Option<()> {
        let size = take_len(&mut self.blocks).filter(|size| *size <= BLOCK_BYTES_MAX)?;
        let compressed_size = take_len(&mut self.blocks)?;
        let compressed = self.blocks.split_off(..compressed_size)?;
        self.position = 0;
        self.block.clear();
        self.block.reserve(size);
        (self.decompressor.decompress_to_buffer(compressed, &mut self.block).ok()? == size).then_some(())
    }

    #[inline]
    fn read_record(&mut self) -> Option<Version<'_>> {
        let rest = &mut &self.block[self.position..];
        let (expires_at, shared) = match take_varint(rest)? {
            EXPIRY_MARK => (Expiry::from_seconds(take_varint(rest)?), take_len(rest)?),
            EXACT_EXPIRY_MARK => (Expiry::from_ms(take_varint(rest)?), take_len(rest)?),
            shared => (Expiry::NEVER, usize::try_from(shared).ok()?),
        };
        let (suffix_len, value_len) = (take_len(rest)?, take_len(rest)?.checked_sub(1));
        let mut start_ts = Ts(0);
        if self.family == Family::Txn {
            self.commit_ts.0 ^= take_varint(rest)?;
            start_ts = Ts(self.commit_ts.0 ^ take_varint(rest)?);
        }
        let suffix = rest.split_off(..suffix_len)?;
        let value = match value_len {
            None => None,
            Some(len) => Some(rest.split_off(..len)?),
        };
        let previous = self.key.get(shared..)?;
        if suffix <= previous && !self.is_first && !(self.allows_repeats && suffix == previous) {
            return None;
        }
        self.key.truncate(shared);
        self.key.extend_from_slice(suffix);
        (self.position, self.is_first) = (self.block.len() - rest.len(), false);
        Some(Version {
            key: &self.key,
            value,
            start_ts,
            commit_ts: self.commit_ts,
            expires_at,
        })
    }
}

#[inline]
fn take_varint(input: &mut &[u8]) -> Option<u64> {
    decode_varint(input).ok()
}

#[inline]
fn take_len(input: &mut &[u8]) -> Option<usize> {
    take_varint(input)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version<'a>(key: &'a [u8], value: Option<&'a [u8]>, ts: u64) -> Version<'a> {
        Version {
            key,
            value,
            start_ts: Ts(ts / 2),
            commit_ts: Ts(ts),
            expires_at: Expiry::NEVER,
        }
    }

    fn encode(versions: &[Version]) -> Vec<u8> {
        let mut encoder = Encoder::new(Family::Txn);
        versions.iter().for_each(|version| encoder.push(*version));
        let (_, content) = encoder.finish(String::new()).unwrap();
        envelope::open(&content).unwrap().0.to_vec()
    }

    fn keys(body: &[u8]) -> Result<Vec<Vec<u8>>, Defect> {
        let (mut decoder, mut keys) = (Decoder::new(body, Family::Txn)?, Vec::new());
        while let Some(version) = decoder.read()? {
            keys.push(version.key.to_vec());
        }
        Ok(keys)
    }

    #[test]
    fn versions_survive_a_round_trip_across_blocks() {
        let large = vec![7; 2 * BLOCK_BYTES];
        let versions = [
            version(b"", Some(b""), 1),
            version(b"a", Some(&large), u64::MAX),
            version(b"ab", None, 300),
            version(b"b", Some(&large), 300),
            Version {
                expires_at: Expiry::from_seconds(1 << 31),
                ..version(b"ba", Some(b"expires"), 300)
            },
            version(b"bb", Some(b"stays"), 300),
        ];
        let body = encode(&versions);
        let mut decoder = Decoder::new(&body, Family::Txn).unwrap();
        for version in versions {
            assert_eq!(decoder.read(), Ok(Some(version)));
        }
        assert_eq!(decoder.read(), Ok(None));
    }

    fn body_of_block(block: &[u8]) -> Vec<u8> {
        let compressed = zstd::bulk::compress(block, ZSTD_LEVEL).unwrap();
        [
            &[Family::Txn as u8, block.len() as u8, compressed.len() as u8],
            &compressed[..],
        ]
        .concat()
    }

    #[test]
    fn a_record_has_these_bytes() {
        let record = Version {
            expires_at: Expiry::from_seconds(300),
            start_ts: Ts(u64::MAX - 1),
            ..version(b"k", Some(b"v"), u64::MAX)
        };
        let block = b"\xff\xff\xff\xff\x0f\xac\x02\x00\x01\x02\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x01kv";
        let body = body_of_block(block);
        assert_eq!(encode(&[record]), body);
        assert_eq!(Decoder::new(&body, Family::Txn).unwrap().read(), Ok(Some(record)));
    }

    #[test]
    fn a_number_that_is_cut_short_or_too_large_is_an_error() {
        let with_commit_ts = |number: &[u8]| keys(&body_of_block(&[b"\x00\x00\x00", number].concat()));
        assert_eq!(with_commit_ts(b"\x01\x00"), Ok(vec![Vec::new()]));
        let (too_large, too_long) = (
            [&[0xff; 9][..], b"\x02\x00"].concat(),
            [&[0x80; 10][..], b"\x00\x00"].concat(),
        );
        for number in [&b""[..], b"\x80", &too_large, &too_long] {
            assert_eq!(with_commit_ts(number), Err(Defect::Corrupt("invalid record")), "{number:?}");
        }
    }

    #[test]
    fn malformed_bodies_never_yield_unordered_keys() {
        assert!(keys(&encode(&[version(b"a", None, 1), version(b"a", None, 2)])).is_err());
        let body = encode(&[version(b"ka", Some(b"1"), 9), version(b"kb", None, 700)]);
        for (index, byte) in (0..body.len()).flat_map(|index| (0..=u8::MAX).map(move |byte| (index, byte))) {
            let mut changed = body.clone();
            changed[index] = byte;
            assert!(keys(&changed).unwrap_or_default().is_sorted_by(|a, b| a < b));
        }
    }
}
