//! The content of a staged file, as in `docs/reference/formats.md`.
//!
//! A *stream* holds either the puts or the deletes of one column family, in key order. The chunks of all streams are interleaved,
//! so a writer buffers only one chunk per stream. The bytes depend only on the pairs, so replicas can compare checksums.

use std::collections::BTreeMap;
use std::io::{self, SeekFrom};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Pin, Source, Staged, Staging, dir};
use crate::kv::{Range, expiries, journal};
use crate::{Batch, Cf, Engine, Error, KEY_BYTES_MAX, keys};

const MAGIC: &[u8; 8] = b"FRINGS01";
const CHUNK_BYTES: usize = 256 << 10;
const VALUE_BYTES_MAX: usize = 64 << 20;
const HEADER_BYTES: usize = 9;
/// Added to the number of a column family for its stream of deletes.
const DELETES: u8 = 0x80;
/// The stream of the last chunk, which is empty.
const END: u8 = 0xff;

/// What a file does to a key.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    Put(&'a [u8]),
    /// A put whose value has a TTL in seconds (8 bytes, big endian), `from_end` bytes before its end. Loading adds the time in
    /// the Raft entry to it, so that all replicas store the same expiry.
    PutWithTtl {
        value: &'a [u8],
        from_end: u8,
    },
    Delete,
}

/// Describes a finished file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The least and the greatest region key.
    pub first: Bytes,
    pub last: Bytes,
    pub file_bytes: u64,
    pub checksum: u32,
}

/// Writes a staged file.
pub struct Encoder {
    file: Box<dyn Staged>,
    streams: BTreeMap<u8, Vec<u8>>,
    /// The first and the latest key of each column family.
    bounds: BTreeMap<Cf, (Vec<u8>, Vec<u8>)>,
    file_bytes: u64,
    checksum: crc32fast::Hasher,
}

impl Encoder {
    pub fn new(mut file: Box<dyn Staged>) -> io::Result<Encoder> {
        file.write_all(MAGIC)?;
        Ok(Encoder {
            file,
            streams: BTreeMap::new(),
            bounds: BTreeMap::new(),
            file_bytes: MAGIC.len() as u64,
            checksum: crc32fast::Hasher::new(),
        })
    }

    /// Adds a region key. Everything that could make [`load`] fail is rejected here, with [`io::ErrorKind::InvalidInput`].
    pub fn add(&mut self, cf: Cf, key: &[u8], value: Value) -> io::Result<()> {
        let invalid = |reason| Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        let (stream, value, ttl_from_end) = match value {
            Value::Put(value) => (cf as u8, value, 0),
            Value::PutWithTtl { value, from_end } if (8..=value.len()).contains(&from_end.into()) => (cf as u8, value, from_end),
            Value::PutWithTtl { .. } => return invalid("the TTL is outside its value"),
            Value::Delete => (cf as u8 | DELETES, &[][..], 0),
        };
        if matches!(cf, Cf::Local | Cf::Lock) {
            return invalid("locks and store metadata cannot be ingested");
        }
        if key.len() >= KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            return invalid("a key or value is too large");
        }
        match self.bounds.get_mut(&cf) {
            Some((_, last)) if key <= &last[..] => return invalid("keys must be in strictly ascending order"),
            Some((_, last)) => key.clone_into(last),
            None => drop(self.bounds.insert(cf, (key.to_vec(), key.to_vec()))),
        }
        let chunk = self.streams.entry(stream).or_default();
        chunk.put_u16(key.len() as u16 + 1);
        chunk.put_u32(value.len() as u32);
        chunk.put_u8(ttl_from_end);
        keys::data_key_to(key, chunk);
        chunk.put_slice(value);
        if chunk.len() >= CHUNK_BYTES {
            let mut chunk = std::mem::take(chunk);
            self.write_chunk(stream, &chunk)?;
            chunk.clear();
            self.streams.insert(stream, chunk);
        }
        Ok(())
    }

    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns the synced file, or `None` if it has no pairs.
    pub fn finish(mut self) -> io::Result<Option<(Box<dyn Staged>, Summary)>> {
        let first = self.bounds.values().map(|(first, _)| first).min().cloned();
        let last = self.bounds.values().map(|(_, last)| last).max().cloned();
        let Some((first, last)) = first.zip(last) else {
            return Ok(None);
        };
        for (stream, chunk) in std::mem::take(&mut self.streams) {
            self.write_chunk(stream, &chunk)?;
        }
        self.write_chunk(END, &[])?;
        self.file.finish()?;
        let summary = Summary {
            first: first.into(),
            last: last.into(),
            file_bytes: self.file_bytes,
            checksum: self.checksum.finalize(),
        };
        Ok(Some((self.file, summary)))
    }

    fn write_chunk(&mut self, stream: u8, body: &[u8]) -> io::Result<()> {
        let mut header = vec![stream];
        header.put_u32(body.len() as u32);
        header.put_u32(checksum(stream, body));
        self.checksum.update(&header);
        self.file_bytes += (header.len() + body.len()) as u64;
        self.file.write_all(&header)?;
        self.file.write_all(body)
    }
}

/// What the Raft entry adds to the pairs of its files, so that all replicas store the same.
#[derive(Clone, Copy, Debug, Default)]
pub struct Times {
    /// TTLs count from this time.
    pub now_seconds: u64,
    /// This is added to the timestamps of the commit records.
    pub commit_ts_offset: u64,
}

/// The puts of a loaded file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loaded {
    pub keys: u64,
    pub bytes: u64,
    /// From the first to the last key of its raw puts and deletes that feeds report.
    pub raw_range: Option<Range>,
    /// The earliest expiry of its transactional puts.
    pub expires_at: base::expiry::Expiry,
}

/// Why a pinned file was not loaded, or only in part.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file is missing or corrupt, or its SSTs would not fit on the disk.
    #[error("failed to read {name}")]
    File { name: String, source: io::Error },
    #[error(transparent)]
    Engine(#[from] Error),
}

impl LoadError {
    fn of_file(pin: Pin, source: io::Error) -> LoadError {
        let name = dir::name(pin);
        LoadError::File { name, source }
    }
}

/// Returns the range from the first to the last key of a pinned file's commit records, if it has any.
pub fn txn_range(staging: &dyn Staging, pin: Pin) -> Result<Option<Range>, LoadError> {
    let read = || -> io::Result<Option<Range>> {
        let (mut source, mut range) = (staging.open(pin)?, None);
        let chunks = index(&mut *source)?.remove(&(Cf::Write as u8)).unwrap_or_default();
        // The last chunk of a stream may be empty.
        let chunks = Vec::from_iter(chunks.iter().filter(|chunk| chunk.len > 0));
        for chunk in [chunks.first(), chunks.last()].into_iter().flatten() {
            extend(&mut range, &chunk.read(&mut *source, Times::default())?, size_of::<u64>());
        }
        Ok(range)
    };
    read().map_err(|source| LoadError::of_file(pin, source))
}

/// Loads a pinned file into the engine.
///
/// This is idempotent but not atomic. Column families are loaded in the order of their numbers, so a reader never finds a commit
/// record without its value.
pub fn load(staging: &dyn Staging, pin: Pin, times: Times, engine: &dyn Engine) -> Result<Loaded, LoadError> {
    let unreadable = |source| LoadError::of_file(pin, source);
    let mut source = staging.open(pin).map_err(unreadable)?;
    let mut loaded = Loaded::default();
    for (stream, chunks) in index(&mut *source).map_err(unreadable)? {
        let cf = Cf::DATA.into_iter().find(|cf| *cf as u8 == stream & !DELETES);
        let cf = cf.ok_or_else(|| unreadable(corrupt("unknown column family")))?;
        let mut failure = None;
        let chunks = chunks.iter().map_while(|chunk| {
            let pairs = chunk.read(&mut *source, times);
            let pairs = pairs.map_err(|error| failure = Some(error)).ok()?;
            if cf == journal::SOURCE_CF {
                extend(&mut loaded.raw_range, &pairs, 0);
            }
            Some(pairs)
        });
        if stream & DELETES == 0 {
            let mut pairs = chunks.fuse().flatten().inspect(|(key, value)| {
                loaded.keys += 1;
                loaded.bytes += (key.len() + value.len()) as u64;
                if cf == Cf::Write {
                    loaded.expires_at = loaded.expires_at.min(expiries::of_record(value));
                }
            });
            engine.ingest(cf, &mut pairs)?;
        } else {
            for pairs in chunks {
                let mut batch = Batch::new();
                pairs.into_iter().for_each(|(key, _)| batch.delete(cf, key));
                engine.write(batch)?;
            }
        }
        failure.map_or(Ok(()), |error| Err(unreadable(error)))?;
    }
    Ok(loaded)
}

/// Extends a range of region keys over sorted pairs, whose engine keys end with a timestamp of `ts_bytes`.
fn extend(range: &mut Option<Range>, pairs: &[(Bytes, Bytes)], ts_bytes: usize) {
    let Some((first, last)) = pairs.first().zip(pairs.last()) else {
        return;
    };
    let [first, last] = [&first.0, &last.0].map(|key| key.get(1..key.len().saturating_sub(ts_bytes)).unwrap_or_default());
    let added = Range {
        start: Bytes::copy_from_slice(first),
        end: [last, &[0]].concat().into(),
    };
    *range = Some(range.as_ref().map_or(added.clone(), |range| range.hull(&added)));
}

/// The location of a chunk's body.
struct Chunk {
    stream: u8,
    offset: u64,
    len: u32,
    checksum: u32,
}

impl Chunk {
    fn read(&self, source: &mut dyn Source, mut times: Times) -> io::Result<Vec<(Bytes, Bytes)>> {
        let mut body = BytesMut::zeroed(self.len as usize);
        source.seek(SeekFrom::Start(self.offset))?;
        source.read_exact(&mut body)?;
        if checksum(self.stream, &body) != self.checksum {
            return Err(corrupt("checksum mismatch"));
        }
        if self.stream != Cf::Write as u8 {
            times.commit_ts_offset = 0;
        }
        let mut pairs = Vec::new();
        while !body.is_empty() {
            pairs.push(take_pair(&mut body, times).ok_or_else(|| corrupt("malformed pair"))?);
        }
        Ok(pairs)
    }
}

/// Lists the chunks of each stream. The end marker proves that all of them are within the file.
fn index(source: &mut dyn Source) -> io::Result<BTreeMap<u8, Vec<Chunk>>> {
    let mut magic = [0; MAGIC.len()];
    source.read_exact(&mut magic)?;
    if magic != *MAGIC {
        return Err(corrupt("unsupported format"));
    }
    let mut streams: BTreeMap<u8, Vec<Chunk>> = BTreeMap::new();
    loop {
        let mut header = [0; HEADER_BYTES];
        source.read_exact(&mut header)?;
        let mut header = &header[..];
        let chunk = Chunk {
            stream: header.get_u8(),
            len: header.get_u32(),
            checksum: header.get_u32(),
            offset: source.stream_position()?,
        };
        if (chunk.stream, chunk.len, chunk.checksum) == (END, 0, checksum(END, &[])) {
            return Ok(streams);
        }
        source.seek(SeekFrom::Current(chunk.len.into()))?;
        streams.entry(chunk.stream).or_default().push(chunk);
    }
}

fn take_pair(body: &mut BytesMut, times: Times) -> Option<(Bytes, Bytes)> {
    let (key_len, value_len) = (usize::from(body.try_get_u16().ok()?), body.try_get_u32().ok()? as usize);
    let ttl_from_end = usize::from(body.try_get_u8().ok()?);
    if body.len() < key_len + value_len {
        return None;
    }
    let (mut key, mut value) = (body.split_to(key_len), body.split_to(value_len));
    if times.commit_ts_offset > 0 {
        // Timestamps are stored inverted, so that newer ones sort first.
        let ts = key.last_chunk_mut()?;
        *ts = u64::from_be_bytes(*ts).checked_sub(times.commit_ts_offset)?.to_be_bytes();
    }
    if ttl_from_end > 0 {
        let ttl = value[value_len.checked_sub(ttl_from_end)?..].first_chunk_mut::<8>()?;
        *ttl = u64::from_be_bytes(*ttl).saturating_add(times.now_seconds).to_be_bytes();
    }
    Some((key.freeze(), value.freeze()))
}

fn checksum(stream: u8, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[stream]);
    hasher.update(body);
    hasher.finalize()
}

fn corrupt(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
