//! Raft snapshots: all data of a region at one applied index, for a peer that the log no longer reaches.
//!
//! A file is a row of chunks, each pairs of one column family in ascending order, and a tail that says how many there must be. Every
//! chunk has a checksum. Drawn in `docs/reference/formats.md`; the stream between stores carries the same chunks.

mod file;
mod memory;

use std::any::Any;
use std::io::{self, Read, Write};
use std::sync::Arc;

use base::RegionId;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use engine::{Cf, Engine, Snapshot, keys};
use prost::Message;
use proto::ferrite_raft::snapshot_part::Part as WirePart;
use proto::ferrite_raft::{SnapshotChunk, SnapshotTail};
use proto::metapb::Region;

pub use file::{FileSnapshots, Made, Receiving};
pub use memory::MemSnapshots;

use crate::storage::LogPosition;
use crate::{Error, Result, command, legacy};

/// Names a raft snapshot: at most one of a region and a position exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    pub region: RegionId,
    pub position: LogPosition,
}

/// A raft snapshot that is there to be sent.
#[derive(Clone, Debug)]
pub struct Generated {
    pub key: Key,
    pub region: Region,
    /// What it is read from: kept as long as this is, or the sending.
    pub data: Arc<dyn Any + Send + Sync>,
}

/// What a raft snapshot is made of.
pub struct Generate {
    pub key: Key,
    pub region: Region,
    pub data: Arc<dyn Snapshot>,
}

/// Where raft snapshots are kept, made ones and received ones apart.
pub trait Snapshots: Send + Sync {
    /// Makes one, to be sent.
    fn generate(&self, job: &Generate) -> Result<Generated>;
    /// The region that a received one is of.
    fn region(&self, key: Key) -> Result<Region>;
    /// Loads a received one into the engine.
    fn load(&self, key: Key, engine: &dyn Engine) -> Result<()>;
    /// Whether a received one is here, whole.
    fn contains(&self, key: Key) -> bool;
    /// All received ones that are here, whole.
    fn received(&self) -> Vec<Key>;
    /// Forgets a received one.
    fn remove(&self, key: Key);
}

/// Bytes of pairs in a chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// No chunk is larger: one pair may exceed `CHUNK_BYTES`.
pub const CHUNK_BYTES_MAX: usize = 80 << 20;
/// Stands for the column family in the tail.
const TAIL: u8 = 0xff;
const MAGIC: &[u8; 8] = b"FRSNAP01";

/// A part of a raft snapshot, as it stands in a file and goes over the wire.
#[derive(Clone, Debug, PartialEq)]
pub enum Part {
    /// Pairs as `u32` lengths and bytes, of one column family.
    Chunk { cf: Cf, pairs: Bytes, crc: u32 },
    /// How many chunks, and bytes of pairs, there were.
    Tail { chunks: u64, bytes: u64 },
}

impl Part {
    /// The form sent between stores, which stores of format 1 also understand.
    pub fn into_wire(self) -> WirePart {
        match self {
            Part::Chunk { cf, pairs, crc } => WirePart::Chunk(SnapshotChunk {
                cf: cf.shared() as u32,
                raw: cf.is_raw(),
                pairs,
                crc32: crc ^ raw_mask(cf),
            }),
            Part::Tail { chunks, bytes } => WirePart::Tail(SnapshotTail { chunks, bytes }),
        }
    }

    /// The inverse of [`Part::into_wire`].
    pub fn from_wire(part: WirePart) -> io::Result<Part> {
        match part {
            WirePart::Head(_) => Err(bad("duplicate header")),
            WirePart::Tail(SnapshotTail { chunks, bytes }) => Ok(Part::Tail { chunks, bytes }),
            WirePart::Chunk(chunk) => {
                let cf = command::cf_from_wire(chunk.cf, chunk.raw);
                let cf = cf.ok_or_else(|| bad(&format!("column family {} does not exist", chunk.cf)))?;
                Ok(Part::Chunk {
                    cf,
                    pairs: chunk.pairs,
                    crc: chunk.crc32 ^ raw_mask(cf),
                })
            }
        }
    }
}

/// Writes a region's data, at the state of `data`, in parts.
pub fn write_parts(data: &dyn Snapshot, region: &Region, out: &mut dyn FnMut(Part) -> io::Result<()>) -> io::Result<()> {
    let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
    let (mut chunks, mut bytes) = (0, 0);
    let mut give = |cf, pairs: &mut BytesMut| {
        let pairs = pairs.split().freeze();
        (chunks, bytes) = (chunks + 1, bytes + pairs.len() as u64);
        out(Part::Chunk {
            cf,
            crc: checksum(cf, &pairs),
            pairs,
        })
    };
    for cf in Cf::DATA {
        let mut pairs = BytesMut::new();
        let mut cursor = data.cursor(cf, &start, &end).map_err(io::Error::other)?;
        cursor.bypass_cache();
        while let Some((key, value)) = cursor.next().map_err(io::Error::other)? {
            for part in [&keys::region_key(&key), &value] {
                pairs.put_u32(part.len() as u32);
                pairs.put_slice(part);
            }
            if pairs.len() >= CHUNK_BYTES {
                give(cf, &mut pairs)?;
            }
        }
        // There is always a chunk of this column family. It distinguishes the snapshot from one of format 1, and for a receiver of
        // format 1 it starts a new ascending run of keys.
        if !pairs.is_empty() || cf == Cf::RawDefault {
            give(cf, &mut pairs)?;
        }
    }
    out(Part::Tail { chunks, bytes })
}

fn checksum(cf: Cf, pairs: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[cf.shared() as u8]);
    hasher.update(pairs);
    hasher.finalize() ^ raw_mask(cf)
}

/// Makes a stored checksum cover whether its chunk is raw. The checksum on the wire does not, as format 1 must verify it.
fn raw_mask(cf: Cf) -> u32 {
    if cf.is_raw() { u32::MAX } else { 0 }
}

fn bad(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("raft snapshot: {what}"))
}

/// Counts parts as they come and checks each; a snapshot is whole once the tail fits.
#[derive(Debug, Default)]
pub struct Checker {
    chunks: u64,
    bytes: u64,
    pub whole: bool,
}

impl Checker {
    /// Checks the next part.
    pub fn check(&mut self, part: &Part) -> io::Result<()> {
        if self.whole {
            return Err(bad("unexpected data after the trailer"));
        }
        match part {
            Part::Chunk { cf, pairs, crc } => {
                if checksum(*cf, pairs) != *crc {
                    return Err(bad("chunk checksum mismatch"));
                }
                (self.chunks, self.bytes) = (self.chunks + 1, self.bytes + pairs.len() as u64);
            }
            Part::Tail { chunks, bytes } => {
                if (*chunks, *bytes) != (self.chunks, self.bytes) {
                    return Err(bad("chunks are missing"));
                }
                self.whole = true;
            }
        }
        Ok(())
    }
}

/// Writes what stands before the parts: format and region.
pub fn write_head(region: &Region, out: &mut dyn Write) -> io::Result<()> {
    let region = region.encode_to_vec();
    out.write_all(MAGIC)?;
    out.write_all(&(region.len() as u32).to_be_bytes())?;
    out.write_all(&crc32fast::hash(&region).to_be_bytes())?;
    out.write_all(&region)
}

/// Reads what [`write_head`] wrote.
pub fn read_head(input: &mut dyn Read) -> io::Result<Region> {
    let mut head = [0; 16];
    input.read_exact(&mut head)?;
    let (magic, mut rest) = head.split_at(MAGIC.len());
    let (len, crc) = (rest.get_u32() as usize, rest.get_u32());
    if magic != MAGIC || len > CHUNK_BYTES_MAX {
        return Err(bad("unsupported format"));
    }
    let mut region = vec![0; len];
    input.read_exact(&mut region)?;
    match crc32fast::hash(&region) == crc {
        true => Region::decode(&region[..]).map_err(|e| bad(&format!("its region cannot be read: {e}"))),
        false => Err(bad("region checksum mismatch")),
    }
}

/// Writes a part to a file or buffer.
pub fn write_part(part: &Part, out: &mut dyn Write) -> io::Result<()> {
    match part {
        Part::Chunk { cf, pairs, crc } => {
            out.write_all(&[*cf as u8])?;
            out.write_all(&(pairs.len() as u32).to_be_bytes())?;
            out.write_all(&crc.to_be_bytes())?;
            out.write_all(pairs)
        }
        Part::Tail { chunks, bytes } => {
            out.write_all(&[TAIL])?;
            out.write_all(&chunks.to_be_bytes())?;
            out.write_all(&bytes.to_be_bytes())
        }
    }
}

/// Reads the next part that [`write_part`] wrote.
pub fn read_part(input: &mut dyn Read) -> io::Result<Part> {
    let mut kind = [0];
    input.read_exact(&mut kind)?;
    let mut u32_bytes = || -> io::Result<u32> {
        let mut buf = [0; 4];
        input.read_exact(&mut buf)?;
        Ok(u32::from_be_bytes(buf))
    };
    if kind[0] == TAIL {
        let mut number = || Ok::<u64, io::Error>(u64::from(u32_bytes()?) << 32 | u64::from(u32_bytes()?));
        return Ok(Part::Tail {
            chunks: number()?,
            bytes: number()?,
        });
    }
    let cf = command::cf_from_number(kind[0].into()).ok_or_else(|| bad("unknown column family"))?;
    let (len, crc) = (u32_bytes()? as usize, u32_bytes()?);
    if len > CHUNK_BYTES_MAX {
        return Err(bad("a chunk is too large"));
    }
    let mut pairs = vec![0; len];
    input.read_exact(&mut pairs)?;
    Ok(Part::Chunk {
        cf,
        pairs: pairs.into(),
        crc,
    })
}

/// The pairs of a chunk, keys as the engine wants them.
fn pairs(mut chunk: Bytes) -> impl Iterator<Item = io::Result<(Bytes, Bytes)>> {
    let mut take = move || -> io::Result<Option<Bytes>> {
        if chunk.is_empty() {
            return Ok(None);
        }
        let len = chunk.try_get_u32().map_err(|_| bad("a key-value pair is truncated"))? as usize;
        if len > chunk.len() {
            return Err(bad("a key-value pair is truncated"));
        }
        Ok(Some(chunk.split_to(len)))
    };
    std::iter::from_fn(move || {
        let pair = (|| match take()? {
            None => Ok(None),
            Some(key) => Ok(Some((
                keys::data_key(&key),
                take()?.ok_or_else(|| bad("a key has no value"))?,
            ))),
        })();
        pair.transpose()
    })
}

/// Loads parts into the engine: each column family at one go, since every ingestion makes a table and holds up writers once.
pub(crate) fn load_parts(
    key: Key,
    region: &Region,
    engine: &dyn Engine,
    next: &mut dyn FnMut() -> io::Result<Part>,
) -> Result<()> {
    let broken = |source| Error::Snapshot {
        act: "load",
        region: key.region,
        source,
    };
    let mut checker = Checker::default();
    let mut next_chunk = || -> io::Result<Option<(Cf, Bytes)>> {
        let part = next()?;
        checker.check(&part)?;
        Ok(match part {
            Part::Chunk { cf, pairs, .. } => Some((cf, pairs)),
            Part::Tail { .. } => None,
        })
    };
    let mut ahead = next_chunk().map_err(broken)?;
    let mut is_format_1 = true;
    while let Some((cf, first)) = ahead.take() {
        is_format_1 &= !cf.is_raw();
        let mut chunk = pairs(first);
        let mut fault = None;
        let mut next_pair = || -> io::Result<Option<(Bytes, Bytes)>> {
            loop {
                if let Some(pair) = chunk.next() {
                    return pair.map(Some);
                }
                match next_chunk()? {
                    Some((same, bytes)) if same == cf => chunk = pairs(bytes),
                    other => {
                        ahead = other;
                        return Ok(None);
                    }
                }
            }
        };
        let pairs = std::iter::from_fn(|| {
            next_pair().unwrap_or_else(|error| {
                fault = Some(error);
                None
            })
        });
        engine.ingest(cf, &mut pairs.fuse()).map_err(|source| Error::Engine {
            act: "ingest into",
            source,
        })?;
        fault.map_or(Ok(()), |error| Err(broken(error)))?;
    }
    if is_format_1 {
        legacy::separate_range(
            engine,
            &keys::data_key(&region.start_key),
            &keys::data_end_key(&region.end_key),
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
