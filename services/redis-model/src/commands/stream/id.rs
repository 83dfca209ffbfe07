//! The ID of a stream entry.

use bytes::Bytes;

use crate::Reply;
use crate::context::Outcome;
use crate::layout::{Span, successor};

const INVALID: &str = "ERR Invalid stream ID specified as stream command argument";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId {
    pub ms: u64,
    pub seq: u64,
}

impl StreamId {
    pub const MIN: StreamId = StreamId::new(0, 0);
    pub const MAX: StreamId = StreamId::new(u64::MAX, u64::MAX);

    pub const fn new(ms: u64, seq: u64) -> StreamId {
        StreamId { ms, seq }
    }

    /// Parses `ms-seq`, or `ms` for `ms-0`.
    pub fn parse(arg: &[u8]) -> Outcome<StreamId> {
        StreamId::parse_or(arg, 0)
    }

    /// Parses the ID of a new entry. The sequence number is `None` in `ms-*`.
    pub fn parse_new(arg: &[u8]) -> Outcome<(u64, Option<u64>)> {
        match arg.strip_suffix(b"-*") {
            Some(ms) => Ok((number(ms)?, None)),
            None => StreamId::parse(arg).map(|id| (id.ms, Some(id.seq))),
        }
    }

    /// Like [`StreamId::parse`], but also accepts `-` and `+`.
    pub fn parse_bound(arg: &[u8], missing_seq: u64) -> Outcome<StreamId> {
        match arg {
            b"-" => Ok(StreamId::MIN),
            b"+" => Ok(StreamId::MAX),
            _ => StreamId::parse_or(arg, missing_seq),
        }
    }

    /// Returns the first ID of an interval. `(` excludes the given one.
    pub fn parse_start(arg: &[u8]) -> Outcome<StreamId> {
        match arg.strip_prefix(b"(") {
            Some(id) => Ok(StreamId::parse(id)?.next().ok_or("ERR invalid start ID for the interval")?),
            None => StreamId::parse_bound(arg, 0),
        }
    }

    /// Returns the last ID of an interval. `(` excludes the given one.
    pub fn parse_end(arg: &[u8]) -> Outcome<StreamId> {
        let Some(id) = arg.strip_prefix(b"(") else {
            return StreamId::parse_bound(arg, u64::MAX);
        };
        let previous = StreamId::parse_or(id, u64::MAX)?.to_number().checked_sub(1);
        Ok(StreamId::from_number(previous.ok_or("ERR invalid end ID for the interval")?))
    }

    pub fn next(self) -> Option<StreamId> {
        self.to_number().checked_add(1).map(StreamId::from_number)
    }

    pub fn subkey(self, prefix: &[u8]) -> Bytes {
        [prefix, &self.to_number().to_be_bytes()].concat().into()
    }

    /// Returns the ID at the end of a subkey.
    pub fn of(subkey: &[u8]) -> StreamId {
        StreamId::from_number(u128::from_be_bytes(subkey.last_chunk().copied().unwrap_or_default()))
    }

    /// Returns the subkeys of the IDs from `first` to `last`.
    pub fn span(prefix: &[u8], first: StreamId, last: StreamId) -> Span {
        Span::new(first.subkey(prefix), successor(&last.subkey(prefix)))
    }

    pub fn to_text(self) -> Bytes {
        format!("{}-{}", self.ms, self.seq).into()
    }

    fn parse_or(arg: &[u8], missing_seq: u64) -> Outcome<StreamId> {
        match arg.iter().position(|byte| *byte == b'-') {
            Some(dash) => Ok(StreamId::new(number(&arg[..dash])?, number(&arg[dash + 1..])?)),
            None => Ok(StreamId::new(number(arg)?, missing_seq)),
        }
    }

    fn to_number(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.seq)
    }

    fn from_number(number: u128) -> StreamId {
        StreamId::new((number >> 64) as u64, number as u64)
    }
}

impl From<StreamId> for Reply {
    fn from(id: StreamId) -> Reply {
        Reply::Bulk(id.to_text())
    }
}

fn number(text: &[u8]) -> Outcome<u64> {
    let text = std::str::from_utf8(text.trim_ascii_start()).map_err(|_| INVALID)?;
    Ok(text.parse().map_err(|_| INVALID)?)
}
