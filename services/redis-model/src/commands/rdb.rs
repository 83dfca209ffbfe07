//! The payload of `DUMP` and `RESTORE`: a value in Redis's RDB encoding, the RDB version (2), and a CRC-64 of both (8).
//!
//! `write` produces plain encodings that Redis 7.0 and later read. `read` also accepts the compact ones (`packed`) that Redis
//! writes from release 3.2 on. The payload comes from a client, so `read` checks everything that the commands rely on.

mod packed;
mod read;
#[cfg(test)]
mod tests;
mod write;

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc};

use super::stream::group::Pending;
use super::stream::id::StreamId;
use crate::codec::Decoder;
use crate::context::Outcome;
use crate::storage::Pair;

/// The version of Redis 7.0, and the newest whose encodings of the six types are known.
const VERSION: u16 = 10;
const VERSION_MAX: u16 = 12;
static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);
/// The memory that a payload may expand to, and what each string takes in addition to its bytes.
const EXPANDED_BYTES_MAX: usize = 512 << 20;
const STRING_OVERHEAD: usize = 64;

/// The first byte of a payload.
mod tag {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const ZSET_TEXT: u8 = 3;
    pub const HASH: u8 = 4;
    pub const ZSET: u8 = 5;
    pub const LIST_ZIPLIST: u8 = 10;
    pub const SET_INTSET: u8 = 11;
    pub const ZSET_ZIPLIST: u8 = 12;
    pub const HASH_ZIPLIST: u8 = 13;
    pub const LIST_ZIPLISTS: u8 = 14;
    pub const STREAM_1: u8 = 15;
    pub const HASH_LISTPACK: u8 = 16;
    pub const ZSET_LISTPACK: u8 = 17;
    pub const LIST_LISTPACKS: u8 = 18;
    pub const STREAM_2: u8 = 19;
    pub const SET_LISTPACK: u8 = 20;
    pub const STREAM_3: u8 = 21;
}

/// The flags of an entry in a stream's listpack.
const ENTRY_DELETED: i64 = 1;
const ENTRY_SAME_FIELDS: i64 = 2;

/// The whole value of a key.
pub(crate) enum Object {
    String(Bytes),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    Hash(Vec<Pair>),
    SortedSet(Vec<(Bytes, f64)>),
    Stream(Stream),
}

pub(crate) struct Stream {
    /// In ascending order, each with its fields and values in turn.
    pub entries: Vec<(StreamId, Vec<Bytes>)>,
    pub last_id: StreamId,
    pub max_deleted_id: StreamId,
    pub entries_added: u64,
    pub groups: Vec<StreamGroup>,
}

pub(crate) struct StreamGroup {
    pub name: Bytes,
    pub last_id: StreamId,
    pub entries_read: Option<u64>,
    /// The name of each consumer, and when it was last seen.
    pub consumers: Vec<(Bytes, u64)>,
    pub pending: Vec<Pending>,
}

/// The memory that is left for the strings of a payload. Compression and shared field names make them larger than the payload.
struct Budget(usize);

impl Object {
    pub fn encode(&self) -> Bytes {
        seal(write::object(self))
    }

    pub fn decode(payload: &Bytes) -> Outcome<Object> {
        let body = unseal(payload).ok_or("ERR DUMP payload version or checksum are wrong")?;
        let mut budget = Budget(EXPANDED_BYTES_MAX);
        match read::object(body, &mut budget) {
            Some(object) => Ok(object),
            None if budget.0 == 0 => {
                let limit = EXPANDED_BYTES_MAX >> 20;
                Err(format!("ERR the payload expands to more than {limit} MiB: write the key with smaller commands").into())
            }
            None => Err("ERR Bad data format".into()),
        }
    }
}

impl Budget {
    /// Accounts for one string. Returns `None` if the budget is used up.
    fn spend(&mut self, bytes: usize) -> Option<()> {
        self.0 = self.0.saturating_sub(bytes).saturating_sub(STRING_OVERHEAD);
        (self.0 > 0).then_some(())
    }
}

/// The entry point of the fuzz target. `body` lacks its version and checksum, which a fuzzer would never guess.
///
/// Panics if a value that `RESTORE` accepts does not survive `DUMP` and another `RESTORE`.
pub fn fuzz_payload(body: &[u8]) {
    // A lower limit than that of a server keeps each run short.
    let Some(object) = read::object(Bytes::copy_from_slice(body), &mut Budget(4 << 20)) else {
        return;
    };
    let payload = object.encode();
    assert_eq!(Object::decode(&payload).map(|object| object.encode()), Ok(payload));
}

fn seal(mut body: Vec<u8>) -> Bytes {
    body.extend(VERSION.to_le_bytes());
    let checksum = CHECKSUM.checksum(&body);
    body.extend(checksum.to_le_bytes());
    body.into()
}

fn unseal(payload: &Bytes) -> Option<Bytes> {
    let (covered, checksum) = payload.split_last_chunk::<8>()?;
    let (body, version) = covered.split_last_chunk::<2>()?;
    let is_valid = u16::from_le_bytes(*version) <= VERSION_MAX && u64::from_le_bytes(*checksum) == CHECKSUM.checksum(covered);
    is_valid.then(|| payload.slice(..body.len()))
}

fn take(input: &mut Decoder, len: usize) -> Option<Bytes> {
    (len <= input.0.len()).then(|| input.0.split_to(len))
}

/// Reads a signed little-endian number of 1 to 8 bytes, and returns it as text.
fn integer_text(input: &mut Decoder, len: usize) -> Option<Bytes> {
    let mut bytes = [0; 8];
    bytes[8 - len..].copy_from_slice(&take(input, len)?);
    Some((i64::from_le_bytes(bytes) >> (64 - 8 * len)).to_string().into())
}
