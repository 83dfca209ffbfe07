//! The `JSON` type in TiDB's binary form, which is read in place.
//!
//! A value is a type byte and a body. Numbers are little-endian, and offsets count from the start of the body.
//!
//! ```text
//! array       = count:u32 size:u32 value-entry* body*
//! object      = count:u32 size:u32 key-entry* value-entry* key* body*     (sorted by key)
//! key-entry   = offset:u32 length:u16
//! value-entry = type:u8 offset:u32                                        (null, true and false replace the offset)
//! string      = length:varint bytes
//! opaque      = sql-type:u8 length:varint bytes
//! ```

mod compare;
pub(crate) mod edit;
mod encode;
mod path;
mod text;

use crate::error::code;
use crate::{Duration, Error, Result, SqlType, Time, TimeKind, limits};
pub(crate) use encode::{array, object};
pub(crate) use path::Path;
pub(crate) use text::{is_valid, unquote};
pub use text::{parse, to_text};

const OBJECT: u8 = 0x01;
const ARRAY: u8 = 0x03;
const LITERAL: u8 = 0x04;
const INT: u8 = 0x09;
const UINT: u8 = 0x0A;
const DOUBLE: u8 = 0x0B;
const STRING: u8 = 0x0C;
const OPAQUE: u8 = 0x0D;
const DATE: u8 = 0x0E;
const DATETIME: u8 = 0x0F;
const TIMESTAMP: u8 = 0x10;
const DURATION: u8 = 0x11;

const HEADER_BYTES: usize = 8;
const KEY_ENTRY_BYTES: usize = 6;
const VALUE_ENTRY_BYTES: usize = 5;

/// Validates the JSON value at the start of `input`, and takes it off.
pub fn split<'a>(input: &mut &'a [u8]) -> Result<&'a [u8]> {
    let (&tag, body) = input.split_first().ok_or_else(malformed)?;
    input.split_off(..1 + validate(tag, body, 0)?).ok_or_else(malformed)
}

/// Checks the depth of a document that was built from others.
pub(crate) fn check_depth(document: Vec<u8>) -> Result<Vec<u8>> {
    split(&mut document.as_slice())?;
    Ok(document)
}

/// Returns the size of the body. Keys and values must not overlap, or a small document could expand exponentially.
fn validate(tag: u8, body: &[u8], depth: usize) -> Result<usize> {
    if depth > limits::JSON_DEPTH {
        return Err(too_deep());
    }
    let (value, size) = Json::read(tag, body).ok_or_else(malformed)?;
    let (Json::Array(container) | Json::Object(container)) = value else {
        return Ok(size);
    };
    let mut used = container.value_entry(container.len());
    if used > size {
        return Err(malformed());
    }
    for key in (0..container.key_count).map(|index| container.key_range(index)) {
        if key.start < used || key.end > size {
            return Err(malformed());
        }
        used = key.end;
    }
    for index in 0..container.len() {
        let (tag, offset) = container.locate(index);
        if tag != LITERAL && !(used..size).contains(&offset) {
            return Err(malformed());
        }
        used = used.max(offset + validate(tag, &container.body[offset..], depth + 1)?);
    }
    Ok(size)
}

fn malformed() -> Error {
    Error::malformed("binary JSON value")
}

fn too_deep() -> Error {
    Error::new(code::JSON_TOO_DEEP, "The JSON document exceeds the maximum depth.")
}

/// A view of a validated value.
#[derive(Clone, Copy)]
pub(crate) enum Json<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(&'a [u8]),
    /// A binary string, with the number of its SQL type.
    Opaque(u8, &'a [u8]),
    Time(Time),
    Duration(Duration),
    Array(Container<'a>),
    Object(Container<'a>),
}

impl<'a> Json<'a> {
    pub fn new(document: &'a [u8]) -> Json<'a> {
        Json::read(document[0], &document[1..]).expect("the document was validated").0
    }

    /// Returns the value and the size of its body, without looking into containers.
    fn read(tag: u8, body: &'a [u8]) -> Option<(Json<'a>, usize)> {
        let word = || body.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        let time = |kind| Some((Json::Time(Time::from_chunk(word()?)?.with_type(kind, 6)), 8));
        let string = |start: usize| {
            let mut rest = body.get(start..)?;
            let length = prost::decode_length_delimiter(&mut rest).ok()?;
            Some((rest.split_off(..length)?, body.len() - rest.len()))
        };
        match tag {
            LITERAL => Some((
                *[Json::Null, Json::Bool(true), Json::Bool(false)].get(usize::from(*body.first()?))?,
                1,
            )),
            INT => Some((Json::Int(word()? as i64), 8)),
            UINT => Some((Json::Uint(word()?), 8)),
            DOUBLE => Some((Json::Double(f64::from_bits(word()?)), 8)),
            STRING => string(0).map(|(bytes, size)| (Json::String(bytes), size)),
            OPAQUE => string(1).map(|(bytes, size)| (Json::Opaque(body[0], bytes), size)),
            DATE => time(TimeKind::Date),
            DATETIME => time(TimeKind::DateTime),
            TIMESTAMP => time(TimeKind::Timestamp),
            DURATION if body.len() >= 12 => Some((Json::Duration(Duration::from_nanos(word()? as i64)), 12)),
            ARRAY | OBJECT => {
                let (count, size) = (word()? as u32 as usize, (word()? >> 32) as usize);
                let body = body.get(..size).filter(|_| size >= HEADER_BYTES)?;
                let container = |key_count| Container { body, key_count };
                Some((
                    if tag == ARRAY {
                        Json::Array(container(0))
                    } else {
                        Json::Object(container(count))
                    },
                    size,
                ))
            }
            _ => None,
        }
    }

    /// Returns the result of `JSON_TYPE`.
    pub fn type_name(self) -> &'static str {
        self.rank_and_name().1
    }

    /// Values of different ranks sort by rank.
    fn rank_and_name(self) -> (u8, &'static str) {
        use SqlType::{Bit, Blob, LongBlob, MediumBlob, TinyBlob, VarChar, VarString};
        match self {
            Json::Null => (0, "NULL"),
            Json::Int(_) => (1, "INTEGER"),
            Json::Uint(_) => (1, "UNSIGNED INTEGER"),
            Json::Double(_) => (1, "DOUBLE"),
            Json::String(_) => (2, "STRING"),
            Json::Object(_) => (3, "OBJECT"),
            Json::Array(_) => (4, "ARRAY"),
            Json::Bool(_) => (5, "BOOLEAN"),
            Json::Time(time) if time.kind() == TimeKind::Date => (6, "DATE"),
            Json::Duration(_) => (7, "TIME"),
            Json::Time(_) => (8, "DATETIME"),
            Json::Opaque(tp, _) => match SqlType::try_from(i32::from(tp)) {
                Ok(TinyBlob | MediumBlob | LongBlob | Blob | VarChar | VarString | SqlType::String) => (11, "BLOB"),
                Ok(Bit) => (10, "BIT"),
                _ => (9, "OPAQUE"),
            },
        }
    }

    /// Yields the elements of an array. Any other value counts as an array of one element.
    pub fn elements(self) -> impl Iterator<Item = Json<'a>> {
        let count = if let Json::Array(array) = self { array.len() } else { 1 };
        (0..count).map(move |index| {
            if let Json::Array(array) = self {
                array.value(index)
            } else {
                self
            }
        })
    }
}

/// The body of an array or an object.
#[derive(Clone, Copy)]
pub(crate) struct Container<'a> {
    body: &'a [u8],
    key_count: usize,
}

impl<'a> Container<'a> {
    pub fn len(self) -> usize {
        self.number(0, 4)
    }

    fn key(self, index: usize) -> &'a [u8] {
        &self.body[self.key_range(index)]
    }

    fn value(self, index: usize) -> Json<'a> {
        let (tag, offset) = self.locate(index);
        Json::read(tag, &self.body[offset..]).expect("the document was validated").0
    }

    fn values(self) -> impl Iterator<Item = Json<'a>> {
        (0..self.len()).map(move |index| self.value(index))
    }

    fn keys(self) -> impl Iterator<Item = &'a [u8]> {
        (0..self.key_count).map(move |index| self.key(index))
    }

    fn members(self) -> impl Iterator<Item = (&'a [u8], Json<'a>)> {
        self.keys().zip(self.values())
    }

    fn find(self, key: &[u8]) -> Option<usize> {
        let (mut low, mut high) = (0, self.key_count);
        while low < high {
            let middle = low.midpoint(high);
            if self.key(middle) < key {
                low = middle + 1
            } else {
                high = middle
            }
        }
        (low < self.key_count && self.key(low) == key).then_some(low)
    }

    fn get(self, key: &[u8]) -> Option<Json<'a>> {
        self.find(key).map(|index| self.value(index))
    }

    fn key_range(self, index: usize) -> std::ops::Range<usize> {
        let entry = HEADER_BYTES + index * KEY_ENTRY_BYTES;
        let start = self.number(entry, 4);
        start..start + self.number(entry + 4, 2)
    }

    fn value_entry(self, index: usize) -> usize {
        HEADER_BYTES + self.key_count * KEY_ENTRY_BYTES + index * VALUE_ENTRY_BYTES
    }

    /// Returns the type of a value and the offset of its body.
    fn locate(self, index: usize) -> (u8, usize) {
        let entry = self.value_entry(index);
        let tag = self.body[entry];
        (
            tag,
            if tag == LITERAL {
                entry + 1
            } else {
                self.number(entry + 1, 4)
            },
        )
    }

    #[inline]
    fn number(self, offset: usize, size: usize) -> usize {
        self.body[offset..offset + size]
            .iter()
            .rfold(0, |number, &byte| number << 8 | usize::from(byte))
    }
}
