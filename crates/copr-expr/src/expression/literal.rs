//! The wire form of constants. Numbers are big-endian and transformed to sort as bytes, as in index keys.

use crate::tipb::ExprType;
use crate::{Context, Decimal, Duration, Error, FieldType, Result, Time, TimeKind, Value, ValueRef, json, vector};

const SIGN: u64 = 1 << 63;
/// A JSON constant is the only one that starts with the flag byte of a datum.
const JSON_FLAG: u8 = 10;

pub fn decode(ctx: &Context, tp: ExprType, mut bytes: &[u8], declared: &FieldType) -> Result<Value> {
    Ok(match tp {
        ExprType::Null => Value::Null,
        ExprType::Int64 => Value::Int(decode_int(bytes)?),
        ExprType::Uint64 | ExprType::MysqlEnum => Value::Int(decode_word(bytes)? as i64),
        ExprType::String | ExprType::Bytes | ExprType::MysqlBit => bytes.into(),
        ExprType::MysqlDuration => Duration::from_nanos(decode_int(bytes)?).into(),
        ExprType::VectorFloat32 => Value::Vector(vector::split(&mut bytes)?.to_vec()),
        ExprType::MysqlJson => Value::Json(json::split(&mut bytes.strip_prefix(&[JSON_FLAG]).unwrap_or_default())?.to_vec()),
        ExprType::Float32 | ExprType::Float64 => {
            let word = decode_word(bytes)?;
            Value::Real(f64::from_bits(if word & SIGN == 0 { !word } else { word ^ SIGN }))
        }
        ExprType::MysqlDecimal => {
            let value = Decimal::decode(&mut bytes)?;
            value.round(declared.decimal.max(value.scale().into())).into()
        }
        ExprType::MysqlTime => {
            let time = Time::from_packed(decode_word(bytes)?, declared.time_kind(), declared.fsp())?;
            Value::Time(if time.kind() == TimeKind::Timestamp {
                time.utc_to_local(&ctx.zone)?
            } else {
                time
            })
        }
        _ => return Err(Error::unsupported(format!("{tp:?} inside a scalar expression"))),
    })
}

pub fn encode(value: ValueRef) -> (ExprType, Vec<u8>) {
    let word = |word: u64| word.to_be_bytes().to_vec();
    match value {
        ValueRef::Null => (ExprType::Null, Vec::new()),
        ValueRef::Int(value) => (ExprType::Int64, encode_int(value)),
        ValueRef::Real(value) if value.is_sign_negative() => (ExprType::Float64, word(!value.to_bits())),
        ValueRef::Real(value) => (ExprType::Float64, word(value.to_bits() | SIGN)),
        ValueRef::Bytes(value) => (ExprType::Bytes, value.to_vec()),
        ValueRef::Time(value) => (ExprType::MysqlTime, word(value.to_packed())),
        ValueRef::Duration(value) => (ExprType::MysqlDuration, encode_int(value.nanos())),
        ValueRef::Json(value) => (ExprType::MysqlJson, [&[JSON_FLAG], value].concat()),
        ValueRef::Vector(value) => (ExprType::VectorFloat32, value.to_vec()),
        ValueRef::Decimal(value) => {
            let mut bytes = Vec::new();
            value.encode(&mut bytes);
            (ExprType::MysqlDecimal, bytes)
        }
    }
}

pub fn encode_int(value: i64) -> Vec<u8> {
    (value as u64 ^ SIGN).to_be_bytes().to_vec()
}

pub fn decode_int(bytes: &[u8]) -> Result<i64> {
    Ok((decode_word(bytes)? ^ SIGN) as i64)
}

/// Reads a bit string as an unsigned integer, and saturates.
pub fn decode_bits(bytes: &[u8]) -> i64 {
    bytes
        .iter()
        .fold(0u64, |number, &byte| number.saturating_mul(256) | u64::from(byte)) as i64
}

fn decode_word(bytes: &[u8]) -> Result<u64> {
    let wrong_size = |_| Error::malformed(format!("constant: expected 8 bytes, found {}", bytes.len()));
    bytes.try_into().map(u64::from_be_bytes).map_err(wrong_size)
}
