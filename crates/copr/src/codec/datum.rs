//! Datums: self-describing values that start with a flag byte.
//!
//! Keys use the forms that sort as bytes. Rows of format 1, column defaults and responses use the compact forms.

use copr_expr::{Decimal, FieldType, SqlType, TimeKind, TimeZone, ValueRef, json, vector};
use prost::encoding::{decode_varint, encode_varint};

use crate::{Error, Result};

const NULL: u8 = 0;
const ORDERED_BYTES: u8 = 1;
const BYTES: u8 = 2;
const ORDERED_INT: u8 = 3;
const ORDERED_UINT: u8 = 4;
const REAL: u8 = 5;
const DECIMAL: u8 = 6;
const DURATION: u8 = 7;
const INT: u8 = 8;
const UINT: u8 = 9;
const JSON: u8 = 10;
const VECTOR: u8 = 20;

const SIGN: u64 = 1 << 63;
/// An ordered string consists of groups of eight bytes and a marker, which is 255 minus the number of padding bytes.
const GROUP_BYTES: usize = 8;

/// A stored value whose SQL type is not known yet.
#[derive(Clone, Copy, Debug)]
pub enum Datum<'a> {
    Null,
    /// The bits of an integer, a duration or a packed time.
    Int(i64),
    Real(f64),
    Bytes(&'a [u8]),
    /// Well-formed groups, for [`ungroup`].
    OrderedBytes(&'a [u8]),
    Decimal(&'a [u8]),
    /// A validated document.
    Json(&'a [u8]),
    /// A validated vector.
    Vector(&'a [u8]),
}

/// Takes one datum off the start of `input`.
#[inline]
pub fn split<'a>(input: &mut &'a [u8]) -> Result<Datum<'a>> {
    Ok(match *input.split_off_first().ok_or_else(truncated)? {
        NULL => Datum::Null,
        ORDERED_INT | DURATION => Datum::Int(ordered_int(split_word(input)?)),
        ORDERED_UINT => Datum::Int(i64::from_be_bytes(split_word(input)?)),
        INT => Datum::Int(split_signed(input)?),
        UINT => Datum::Int(decode_varint(input).map_err(|_| truncated())? as i64),
        REAL => Datum::Real(ordered_real(split_word(input)?)),
        BYTES => {
            let len = usize::try_from(split_signed(input)?).map_err(|_| truncated())?;
            Datum::Bytes(input.split_off(..len).ok_or_else(truncated)?)
        }
        ORDERED_BYTES => {
            let (groups, _) = input.as_chunks::<{ GROUP_BYTES + 1 }>();
            let last = groups.iter().position(|group| group[GROUP_BYTES] != u8::MAX);
            let last = last
                .filter(|&last| padding(&groups[last]) <= GROUP_BYTES)
                .ok_or_else(truncated)?;
            Datum::OrderedBytes(input.split_off(..(last + 1) * (GROUP_BYTES + 1)).ok_or_else(truncated)?)
        }
        DECIMAL => Datum::Decimal(input.split_off(..Decimal::encoded_len(input)?).ok_or_else(truncated)?),
        JSON => Datum::Json(json::split(input)?),
        VECTOR => Datum::Vector(vector::split(input)?),
        flag => return Err(Error::malformed(format_args!("datum: unknown flag {flag}"))),
    })
}

/// Appends the string that [`Datum::OrderedBytes`] holds.
pub fn ungroup(groups: &[u8], out: &mut Vec<u8>) {
    for group in groups.as_chunks().0 {
        out.extend_from_slice(&group[..GROUP_BYTES - padding(group)]);
    }
}

#[inline]
pub fn ordered_int(word: [u8; 8]) -> i64 {
    (u64::from_be_bytes(word) ^ SIGN) as i64
}

#[inline]
pub fn ordered_real(word: [u8; 8]) -> f64 {
    let bits = u64::from_be_bytes(word);
    f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN })
}

#[inline]
pub fn split_word(input: &mut &[u8]) -> Result<[u8; 8]> {
    let (word, rest) = input.split_first_chunk().ok_or_else(truncated)?;
    *input = rest;
    Ok(*word)
}

/// Appends a value in compact form. A timestamp is converted from `zone` to UTC.
pub fn encode(value: ValueRef, field: &FieldType, zone: &TimeZone, out: &mut Vec<u8>) -> Result<()> {
    let mut put = |flag: u8, bytes: &[u8]| {
        out.push(flag);
        out.extend_from_slice(bytes);
    };
    match value {
        ValueRef::Null => put(NULL, &[]),
        ValueRef::Real(value) if value.is_sign_negative() => put(REAL, &(!value.to_bits()).to_be_bytes()),
        ValueRef::Real(value) => put(REAL, &(value.to_bits() | SIGN).to_be_bytes()),
        ValueRef::Duration(value) => put(DURATION, &(value.nanos() as u64 ^ SIGN).to_be_bytes()),
        ValueRef::Json(value) => put(JSON, value),
        ValueRef::Vector(value) => put(VECTOR, value),
        ValueRef::Time(time) => {
            let is_timestamp = field.time_kind() == TimeKind::Timestamp;
            let time = if is_timestamp { time.local_to_utc(zone)? } else { time };
            put(ORDERED_UINT, &time.to_packed().to_be_bytes());
        }
        // TiDB flags YEAR as unsigned, but stores it as signed.
        ValueRef::Int(value) if field.is_unsigned() && field.tp != SqlType::Year => put_unsigned(value as u64, out),
        ValueRef::Int(value) => put_signed(INT, value, out),
        ValueRef::Bytes(value) => {
            put_signed(BYTES, value.len() as i64, out);
            out.extend_from_slice(value);
        }
        ValueRef::Decimal(value) => {
            out.push(DECIMAL);
            // TiDB builds index statistics from sampled datums, so they must have the precision of the column.
            let has_declared_scale = field.decimal == i32::from(value.scale()) && field.decimal <= 30;
            match u8::try_from(field.flen) {
                Ok(precision @ ..=65) if has_declared_scale && value.encode_as(precision, value.scale(), out).is_ok() => {}
                _ => value.encode(out),
            }
        }
    }
    Ok(())
}

/// Appends a value as TiDB encodes it to look it up in a sketch: all integers are varints, and a string is its sort key.
/// Timestamps must be in UTC.
pub fn encode_for_sketch(value: ValueRef, field: &FieldType, out: &mut Vec<u8>) -> Result<()> {
    match value {
        ValueRef::Time(time) => put_unsigned(time.to_packed(), out),
        ValueRef::Duration(duration) => put_signed(INT, duration.nanos(), out),
        ValueRef::Int(bits) if matches!(field.tp, SqlType::Enum | SqlType::Set | SqlType::Bit) => put_unsigned(bits as u64, out),
        ValueRef::Bytes(text) => {
            let mut key = Vec::with_capacity(text.len());
            field.collation.write_sort_key(text, &mut key);
            return encode(ValueRef::Bytes(&key), field, &TimeZone::utc(), out);
        }
        _ => return encode(value, field, &TimeZone::utc(), out),
    }
    Ok(())
}

fn padding(group: &[u8; GROUP_BYTES + 1]) -> usize {
    usize::from(u8::MAX - group[GROUP_BYTES])
}

#[inline]
fn split_signed(input: &mut &[u8]) -> Result<i64> {
    let zigzag = decode_varint(input).map_err(|_| truncated())?;
    Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}

fn put_signed(flag: u8, value: i64, out: &mut Vec<u8>) {
    out.push(flag);
    encode_varint(((value << 1) ^ (value >> 63)) as u64, out);
}

fn put_unsigned(value: u64, out: &mut Vec<u8>) {
    out.push(UINT);
    encode_varint(value, out);
}

#[cold]
fn truncated() -> Error {
    Error::malformed("datum: the value is truncated")
}
