//! The two formats of a row's value.
//!
//! Format 1 alternates column IDs and values, both as datums. Format 2 starts with the byte 128, flags and two counts. Then
//! follow the sorted IDs of the non-NULL columns, those of the NULL columns, the end offset of each value, and the values.

use copr_expr::{EvalType, FieldType, json, vector};

use super::datum::{self, Datum};
use crate::{Error, Result};

pub const FORMAT_2: u8 = 128;
/// IDs and offsets have four bytes, instead of one and two.
const LARGE: u8 = 1;

/// Replaces `columns` with those of a row of format 1.
pub fn parse_format_1<'a>(mut value: &'a [u8], columns: &mut Vec<(i64, Datum<'a>)>) -> Result<()> {
    columns.clear();
    // A row without columns is a single NULL.
    while !matches!(value, [] | [0]) {
        let Datum::Int(id) = datum::split(&mut value)? else {
            return Err(malformed());
        };
        columns.push((id, datum::split(&mut value)?));
    }
    Ok(())
}

/// A row of format 2.
pub struct Row<'a> {
    is_large: bool,
    ids: &'a [u8],
    null_ids: &'a [u8],
    ends: &'a [u8],
    /// The values, and possibly a checksum.
    data: &'a [u8],
}

impl<'a> Row<'a> {
    #[inline]
    pub fn parse(value: &'a [u8]) -> Result<Row<'a>> {
        let (&[_, flags, a, b, c, d], mut data) = value.split_first_chunk().ok_or_else(malformed)?;
        let (count, null_count) = (
            usize::from(u16::from_le_bytes([a, b])),
            usize::from(u16::from_le_bytes([c, d])),
        );
        let is_large = flags & LARGE != 0;
        let (id_bytes, end_bytes) = if is_large { (4, 4) } else { (1, 2) };
        Ok(Row {
            is_large,
            ids: data.split_off(..count * id_bytes).ok_or_else(malformed)?,
            null_ids: data.split_off(..null_count * id_bytes).ok_or_else(malformed)?,
            ends: data.split_off(..count * end_bytes).ok_or_else(malformed)?,
            data,
        })
    }

    /// Returns the value of a column, or `None` if the row does not mention the column.
    pub fn get(&self, id: i64, field: &FieldType) -> Result<Option<Datum<'a>>> {
        match self.find(self.ids, id) {
            Some(index) => self.datum(index, field).map(Some),
            None => Ok(self.is_null(id).then_some(Datum::Null)),
        }
    }

    #[inline]
    pub fn is_null(&self, id: i64) -> bool {
        self.find(self.null_ids, id).is_some()
    }

    /// Returns the index of a column among the non-NULL values. It mostly equals `hint`, the index in the previous row.
    #[inline(always)]
    pub fn index_of(&self, id: i64, hint: usize) -> Option<usize> {
        let at_hint = if self.is_large {
            self.ids.as_chunks().0.get(hint).map(|bytes| u32::from_le_bytes(*bytes))
        } else {
            self.ids.get(hint).map(|id| u32::from(*id))
        };
        if at_hint.map(i64::from) == Some(id) {
            Some(hint)
        } else {
            self.find(self.ids, id)
        }
    }

    /// Returns the value at an index from [`Row::index_of`].
    #[inline(always)]
    pub fn datum(&self, index: usize, field: &FieldType) -> Result<Datum<'a>> {
        let start = if index == 0 { 0 } else { self.end(index - 1) };
        let mut bytes = self.data.get(start..self.end(index)).ok_or_else(malformed)?;
        Ok(match field.eval_type() {
            EvalType::Int => integer(bytes, field.is_unsigned())?,
            EvalType::Time => integer(bytes, true)?,
            EvalType::Duration => integer(bytes, false)?,
            EvalType::Real => Datum::Real(datum::ordered_real(datum::split_word(&mut bytes)?)),
            EvalType::Decimal => Datum::Decimal(bytes),
            EvalType::Bytes => Datum::Bytes(bytes),
            EvalType::Json => Datum::Json(json::split(&mut bytes)?),
            EvalType::Vector => Datum::Vector(vector::split(&mut bytes)?),
        })
    }

    #[inline]
    fn find(&self, ids: &[u8], id: i64) -> Option<usize> {
        if self.is_large {
            let ids = ids.as_chunks().0;
            ids.binary_search_by_key(&id, |bytes| u32::from_le_bytes(*bytes).into()).ok()
        } else {
            ids.binary_search(&u8::try_from(id).ok()?).ok()
        }
    }

    #[inline]
    fn end(&self, index: usize) -> usize {
        if self.is_large {
            u32::from_le_bytes(self.ends.as_chunks().0[index]) as usize
        } else {
            u16::from_le_bytes(self.ends.as_chunks().0[index]).into()
        }
    }
}

/// Reads a little-endian integer of 1, 2, 4 or 8 bytes.
#[inline(always)]
fn integer(bytes: &[u8], is_unsigned: bool) -> Result<Datum<'static>> {
    let signed = match *bytes {
        [a] => (a as i8).into(),
        [a, b] => i16::from_le_bytes([a, b]).into(),
        [a, b, c, d] => i32::from_le_bytes([a, b, c, d]).into(),
        _ => i64::from_le_bytes(bytes.try_into().map_err(|_| malformed())?),
    };
    let mask = if is_unsigned {
        u64::MAX >> (64 - 8 * bytes.len())
    } else {
        u64::MAX
    };
    Ok(Datum::Int(signed & mask as i64))
}

#[cold]
fn malformed() -> Error {
    Error::malformed("row value")
}
