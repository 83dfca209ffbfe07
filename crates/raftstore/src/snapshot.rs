//! Raft snapshots: all data of a region at one applied index.
//!
//! # Problem
//!
//! A new or lagging follower may need entries that the leader has compacted. It must replace its log and its data, which are in
//! separate stores on disk, and it can crash at any point in between.
//!
//! # Rule
//!
//! 1. The leader streams the region from an engine snapshot. The receiver verifies it and syncs it to a file. The
//!    large column families become a [bulk load](engine::bulk) of the engine, which the file names.
//! 2. The store reserves the snapshot's range in the [registry](crate::registry), and passes the message to the peer.
//! 3. The peer resets its log to the snapshot's index, and acknowledges the snapshot when that is durable.
//! 4. The applier clears the range, loads the file and syncs the engine. Only then does it delete the file.
//!
//! # Why this is safe
//!
//! - The file exists from before the log reset until the data is durable, so recovery can always repeat step 4.
//! - A load is durable before its file exists, and is released only when the deletion of that file is durable.
//! - The reservation keeps the installation from overwriting another region's data.
//! - The peer neither serves reads nor campaigns between steps 3 and 4.
//!
//! # Example
//!
//! A follower has applied index 20 and receives a snapshot at index 500. It crashes while loading the file. At restart its log
//! begins after 500 but its applied index is 20, so it installs the file again.
//!
//! # Format
//!
//! A file is a sequence of checksummed chunks, followed by a trailer with their count. Each chunk holds pairs of one column
//! family in ascending order. The stream between stores carries the same chunks, compressed. See `docs/reference/formats.md`.

mod file;
mod loading;
mod memory;

use std::any::Any;
use std::io::{self, Read, Write};
use std::sync::Arc;

use base::RegionId;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use engine::bulk::LoadId;
use engine::kv::{FeedState, journal, region_range};
use engine::{Batch, Cf, Engine, Snapshot, keys};
use prost::Message;
use proto::ferrite_raft::snapshot_part::Part as WirePart;
use proto::ferrite_raft::{SnapshotChunk, SnapshotTail};
use proto::metapb::Region;

pub use file::{FileSnapshots, OutgoingSnapshot, Receiving};
pub use memory::MemSnapshots;

use crate::log::LogPosition;
use crate::migrate::format_1;
use crate::{Error, Result, command};

/// Identifies a Raft snapshot. At most one exists per region and log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    pub region: RegionId,
    pub position: LogPosition,
}

/// A Raft snapshot that is ready to send.
#[derive(Clone, Debug)]
pub struct Generated {
    pub key: Key,
    pub region: Region,
    /// Keeps the snapshot's data alive. A transfer in progress holds its own reference.
    pub data: Arc<dyn Any + Send + Sync>,
}

/// The input for generating a Raft snapshot.
pub struct Generate {
    pub key: Key,
    pub region: Region,
    pub data: Arc<dyn Snapshot>,
}

/// Stores Raft snapshots. Generated and received snapshots are kept separately.
pub trait Snapshots: Send + Sync {
    /// Lets snapshots keep their data in `engine`, and releases the bulk loads that a crash has left without a snapshot. Call it
    /// at each start, before any snapshot arrives.
    fn attach(&self, engine: &Arc<dyn Engine>);
    /// Generates a snapshot to send.
    fn generate(&self, job: &Generate) -> Result<Generated>;
    /// Returns the region of a received snapshot.
    fn region(&self, key: Key) -> Result<Region>;
    /// Loads a received snapshot into the engine.
    fn load(&self, key: Key, engine: &dyn Engine) -> Result<()>;
    /// Returns true if this snapshot has been received completely.
    fn contains(&self, key: Key) -> bool;
    /// Lists the snapshots that have been received completely.
    fn received(&self) -> io::Result<Vec<Key>>;
    /// Deletes a received snapshot.
    fn remove(&self, key: Key);
}

/// The target size of a chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// The maximum size of a chunk. A single pair can exceed `CHUNK_BYTES`.
pub const CHUNK_BYTES_MAX: usize = 80 << 20;
/// Marks the trailer, in place of a column family number.
const TAIL: u8 = 0xff;
/// Marks the feed state, in place of a column family number.
const FEED_STATE: u8 = 0xfe;
/// Stands for the raw journal, whose chunks have engine keys. The store's local records are never in a snapshot.
const JOURNAL: Cf = Cf::Local;
const MAGIC: &[u8; 8] = b"FRSNAP01";
/// Starts a file whose header names a bulk load.
const MAGIC_WITH_LOAD: &[u8; 8] = b"FRSNAP02";

/// The header of a snapshot's file.
struct Head {
    region: Region,
    /// Has the pairs that are not in the file.
    load: Option<LoadId>,
}

/// A part of a Raft snapshot, in a file or on the wire.
#[derive(Clone, Debug, PartialEq)]
pub enum Part {
    /// Pairs of one column family. Each key and value is prefixed with its `u32` length.
    Chunk { cf: Cf, pairs: Bytes, crc: u32 },
    /// The region's [`FeedState`], unless that is empty. It counts as a chunk without pairs.
    FeedState(Bytes),
    /// The trailer, with the number of chunks and the total size of their pairs.
    Tail { chunks: u64, bytes: u64 },
}

impl Part {
    fn chunk(cf: Cf, pairs: Bytes) -> Part {
        let crc = checksum(cf, &pairs);
        Part::Chunk { cf, pairs, crc }
    }

    /// As [`Part::into_wire`], but compresses a chunk if that saves a sixteenth.
    pub fn into_compressed_wire(self) -> WirePart {
        let mut wire = self.into_wire();
        if let WirePart::Chunk(chunk) = &mut wire {
            let (bytes, compressed) = (chunk.pairs.len(), engine::lz4::compress(&chunk.pairs));
            if compressed.len() < bytes - bytes / 16 {
                (chunk.uncompressed_bytes, chunk.pairs) = (bytes as u32, compressed.into());
            }
        }
        wire
    }

    /// The form that is sent between stores, without compression.
    pub fn into_wire(self) -> WirePart {
        match self {
            Part::Chunk { cf, pairs, crc } => WirePart::Chunk(SnapshotChunk {
                cf: cf.shared() as u32,
                raw: cf.is_raw(),
                pairs,
                crc32: crc ^ raw_mask(cf),
                ..SnapshotChunk::default()
            }),
            Part::FeedState(feed_state) => WirePart::Chunk(SnapshotChunk {
                raw: true,
                crc32: checksum(Cf::Default, &[]),
                feed_state,
                ..SnapshotChunk::default()
            }),
            Part::Tail { chunks, bytes } => WirePart::Tail(SnapshotTail { chunks, bytes }),
        }
    }

    /// The inverse of [`Part::into_wire`] and [`Part::into_compressed_wire`].
    pub fn from_wire(part: WirePart) -> io::Result<Part> {
        match part {
            WirePart::Head(_) => Err(bad("duplicate header")),
            WirePart::Tail(SnapshotTail { chunks, bytes }) => Ok(Part::Tail { chunks, bytes }),
            WirePart::Chunk(chunk) if !chunk.feed_state.is_empty() => Ok(Part::FeedState(chunk.feed_state)),
            WirePart::Chunk(chunk) => {
                let cf = command::cf_from_wire(chunk.cf, chunk.raw).or((chunk.cf == JOURNAL as u32).then_some(JOURNAL));
                let cf = cf.ok_or_else(|| bad(&format!("column family {} does not exist", chunk.cf)))?;
                Ok(Part::Chunk {
                    cf,
                    pairs: decompress(chunk.pairs, chunk.uncompressed_bytes as usize)?,
                    crc: chunk.crc32 ^ raw_mask(cf),
                })
            }
        }
    }
}

fn decompress(pairs: Bytes, uncompressed_bytes: usize) -> io::Result<Bytes> {
    match uncompressed_bytes {
        0 => Ok(pairs),
        1..=CHUNK_BYTES_MAX => engine::lz4::decompress(&pairs, uncompressed_bytes)
            .map(Bytes::from)
            .ok_or_else(|| bad("a chunk cannot be decompressed")),
        _ => Err(bad("a chunk is too large")),
    }
}

/// Passes the region's contents in `data` to `out`, one part at a time.
pub fn write_parts(data: &dyn Snapshot, region: &Region, out: &mut dyn FnMut(Part) -> io::Result<()>) -> io::Result<()> {
    let range = region_range(region);
    let (mut chunks, mut bytes) = (0, 0);
    let mut give = |cf, pairs: &mut BytesMut| {
        let pairs = pairs.split().freeze();
        (chunks, bytes) = (chunks + 1, bytes + pairs.len() as u64);
        out(Part::chunk(cf, pairs))
    };
    for cf in Cf::DATA.into_iter().chain([JOURNAL]) {
        let mut pairs = BytesMut::new();
        let (stored_cf, (start, end)) = match cf {
            JOURNAL => (journal::CF, journal::engine_range(&range)),
            _ => (cf, (keys::data_key(&range.start), keys::data_end_key(&range.end))),
        };
        let mut cursor = data.cursor(stored_cf, &start, &end).map_err(io::Error::other)?;
        cursor.bypass_cache();
        let prefix_bytes = if cf == JOURNAL { 0 } else { keys::data_key(b"").len() };
        loop {
            let walked = cursor.walk(true, &mut |key, value| {
                for part in [&key[prefix_bytes..], value] {
                    pairs.put_u32(part.len() as u32);
                    pairs.put_slice(part);
                }
                pairs.len() < CHUNK_BYTES
            });
            walked.map_err(io::Error::other)?;
            if pairs.len() < CHUNK_BYTES {
                break;
            }
            give(cf, &mut pairs)?;
            pairs.reserve(CHUNK_BYTES + CHUNK_BYTES / 8);
        }
        // There is always a chunk of this column family. It distinguishes the snapshot from one of format 1, and for a receiver
        // of format 1 it starts a new ascending run of keys.
        if !pairs.is_empty() || cf == Cf::RawDefault {
            give(cf, &mut pairs)?;
        }
    }
    let feed_state = FeedState::read_with_store_events(data, RegionId(region.id), &range).map_err(io::Error::other)?;
    if !feed_state.is_empty() {
        chunks += 1;
        out(Part::FeedState(feed_state.encode()))?;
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

/// Verifies a sequence of parts. The snapshot is complete when the trailer matches the chunks.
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
            Part::FeedState(state) => {
                FeedState::decode(state).map_err(|_| bad("the feed state cannot be read"))?;
                self.chunks += 1;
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

impl Head {
    /// The header of a file that has all pairs.
    fn without_load(region: &Region) -> Head {
        let region = region.clone();
        Head { region, load: None }
    }

    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut body = self.load.map_or_else(Vec::new, |id| id.0.to_be_bytes().into());
        body.extend(self.region.encode_to_vec());
        out.write_all(if self.load.is_some() { MAGIC_WITH_LOAD } else { MAGIC })?;
        out.write_all(&(body.len() as u32).to_be_bytes())?;
        out.write_all(&crc32fast::hash(&body).to_be_bytes())?;
        out.write_all(&body)
    }

    fn read(input: &mut dyn Read) -> io::Result<Head> {
        let mut start = [0; 16];
        input.read_exact(&mut start)?;
        let (magic, mut rest) = start.split_at(MAGIC.len());
        let (len, crc, has_load) = (rest.get_u32() as usize, rest.get_u32(), magic == MAGIC_WITH_LOAD);
        if (magic != MAGIC && !has_load) || len > CHUNK_BYTES_MAX {
            return Err(bad("unsupported format"));
        }
        let mut body = vec![0; len];
        input.read_exact(&mut body)?;
        if crc32fast::hash(&body) != crc {
            return Err(bad("region checksum mismatch"));
        }
        let mut body = &body[..];
        let load = has_load.then(|| body.try_get_u64().map(LoadId)).transpose();
        Ok(Head {
            load: load.map_err(|_| bad("its header is truncated"))?,
            region: Region::decode(body).map_err(|e| bad(&format!("its region cannot be read: {e}")))?,
        })
    }

    /// Installs the bulk load, and then the `parts` that follow this header.
    fn install(&self, key: Key, engine: &dyn Engine, parts: &mut dyn Read) -> Result<()> {
        if let Some(id) = self.load {
            let loader = engine.bulk_loader().ok_or_else(|| Error::Inconsistent {
                region: key.region,
                what: "its raft snapshot was received by another kind of engine".to_owned(),
            })?;
            loader.install(id).map_err(|source| Error::Engine {
                act: "install a raft snapshot in",
                source,
            })?;
        }
        load_parts(key, &self.region, engine, &mut || read_part(parts))
    }
}

/// Writes a part to a file or buffer.
pub fn write_part(part: &Part, out: &mut dyn Write) -> io::Result<()> {
    let mut write_chunk = |kind: u8, body: &[u8], crc: u32| {
        out.write_all(&[kind])?;
        out.write_all(&(body.len() as u32).to_be_bytes())?;
        out.write_all(&crc.to_be_bytes())?;
        out.write_all(body)
    };
    match part {
        Part::Chunk { cf, pairs, crc } => write_chunk(*cf as u8, pairs, *crc),
        Part::FeedState(state) => write_chunk(FEED_STATE, state, crc32fast::hash(state)),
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
    let (len, crc) = (u32_bytes()? as usize, u32_bytes()?);
    if len > CHUNK_BYTES_MAX {
        return Err(bad("a chunk is too large"));
    }
    let mut pairs = vec![0; len];
    input.read_exact(&mut pairs)?;
    if kind[0] == FEED_STATE {
        let is_intact = crc32fast::hash(&pairs) == crc;
        return is_intact
            .then(|| Part::FeedState(pairs.into()))
            .ok_or_else(|| bad("feed state checksum mismatch"));
    }
    let cf = command::cf_from_number(kind[0].into()).or((kind[0] == JOURNAL as u8).then_some(JOURNAL));
    Ok(Part::Chunk {
        cf: cf.ok_or_else(|| bad("unknown column family"))?,
        pairs: pairs.into(),
        crc,
    })
}

/// Iterates over the pairs of a chunk, with the keys converted to engine keys.
fn pairs(cf: Cf, mut chunk: Bytes) -> impl Iterator<Item = io::Result<(Bytes, Bytes)>> {
    std::iter::from_fn(move || {
        let whole = std::mem::take(&mut chunk);
        let mut rest = Some(&whole[..]).filter(|rest| !rest.is_empty())?;
        Some(take_pair(&mut rest).map(|(key, value)| {
            chunk = whole.slice_ref(rest);
            let key = if cf == JOURNAL {
                whole.slice_ref(key)
            } else {
                keys::data_key(key)
            };
            (key, whole.slice_ref(value))
        }))
    })
}

/// Removes the first pair from the rest of a chunk.
fn take_pair<'a>(rest: &mut &'a [u8]) -> io::Result<(&'a [u8], &'a [u8])> {
    let mut take = || {
        let len = rest.try_get_u32().ok()? as usize;
        rest.split_off(..len)
    };
    take().zip(take()).ok_or_else(|| bad("a key-value pair is truncated"))
}

/// Loads parts into the engine. It ingests each column family in one call, because every ingestion creates a table and stalls
/// writers.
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
    let (mut checker, mut feed_state) = (Checker::default(), Bytes::new());
    let mut next_chunk = || -> io::Result<Option<(Cf, Bytes)>> {
        loop {
            let part = next()?;
            checker.check(&part)?;
            match part {
                Part::Chunk { cf, pairs, .. } => return Ok(Some((cf, pairs))),
                Part::FeedState(state) => feed_state = state,
                Part::Tail { .. } => return Ok(None),
            }
        }
    };
    let mut ahead = next_chunk().map_err(broken)?;
    let mut is_format_1 = true;
    while let Some((cf, first)) = ahead.take() {
        is_format_1 &= !cf.is_raw();
        let mut chunk = pairs(cf, first);
        let mut fault = None;
        let mut next_pair = || -> io::Result<Option<(Bytes, Bytes)>> {
            loop {
                if let Some(pair) = chunk.next() {
                    return pair.map(Some);
                }
                match next_chunk()? {
                    Some((same, bytes)) if same == cf => chunk = pairs(cf, bytes),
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
        let cf = if cf == JOURNAL { journal::CF } else { cf };
        engine.ingest(cf, &mut pairs.fuse()).map_err(|source| Error::Engine {
            act: "ingest into",
            source,
        })?;
        fault.map_or(Ok(()), |error| Err(broken(error)))?;
    }
    if is_format_1 {
        let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
        format_1::separate_range(engine, &start, &end).map_err(|source| Error::Engine {
            act: "migrate raw data in",
            source,
        })?;
    }
    replace_feed_state(engine, key.region, &feed_state).map_err(|source| Error::Engine { act: "write", source })
}

fn replace_feed_state(engine: &dyn Engine, region: RegionId, encoded: &[u8]) -> engine::Result<()> {
    let (state, mut batch) = (FeedState::decode(encoded)?, Batch::new());
    if FeedState::read(&*engine.snapshot(), region)? == state {
        return Ok(());
    }
    state.write(region, &mut batch);
    engine.write(batch)
}

#[cfg(test)]
mod tests;
