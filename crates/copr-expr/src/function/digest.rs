//! Hashes, the length of compressed strings, and UUIDs.

use rand::TryRng;
use sha2::Digest;
use uuid::Uuid;

use crate::error::{code, excerpt};
use crate::expression::Row;
use crate::{Context, Decimal, Error, Result, Value};

/// UUIDs of versions 1 and 6 count ticks of 100 ns from 1582-10-15. This is the Unix epoch.
const UNIX_EPOCH_TICKS: i64 = 122_192_928_000_000_000;

pub fn hash<D: Digest>(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(hex::encode(&D::digest(row.bytes(0))[..]).into())
}

pub fn sha2(ctx: &mut Context, row: &Row) -> Result<Value> {
    match row.int(1) {
        224 => hash::<sha2::Sha224>(ctx, row),
        0 | 256 => hash::<sha2::Sha256>(ctx, row),
        384 => hash::<sha2::Sha384>(ctx, row),
        512 => hash::<sha2::Sha512>(ctx, row),
        _ => Ok(Value::Null),
    }
}

pub fn uncompressed_length(ctx: &mut Context, row: &Row) -> Result<Value> {
    match *row.bytes(0) {
        [a, b, c, d, _, ..] => return Ok(Value::Int(u32::from_le_bytes([a, b, c, d]).into())),
        [] => {}
        _ => ctx.warn(Error::new(code::ZLIB_DATA, "ZLIB: Input data corrupted")),
    }
    Ok(Value::Int(0))
}

/// Returns a version 1 UUID with a random node and clock sequence.
pub fn uuid(ctx: &mut Context, _: &Row) -> Result<Value> {
    let random = rand::rngs::SysRng
        .try_next_u64()
        .map_err(|error| Error::new(code::UNKNOWN, format!("cannot generate a UUID: {error}")))?;
    let [_, _, mut node @ ..] = random.to_le_bytes();
    // The multicast bit marks a node that is not a MAC address.
    node[0] |= 1;
    let ticks = (ctx.now() * 10 + UNIX_EPOCH_TICKS) as u64;
    Ok(uuid::Builder::from_gregorian_timestamp(ticks, random as u16, &node)
        .into_uuid()
        .to_string()
        .into())
}

pub fn uuid_version(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(Value::Int(parse_uuid(row, "uuid_version")?.get_version_num() as i64))
}

pub fn uuid_timestamp(_: &mut Context, row: &Row) -> Result<Value> {
    let ticks = parse_uuid(row, "uuid_timestamp")?
        .get_timestamp()
        .map(|timestamp| timestamp.to_gregorian().0);
    Ok(ticks
        .map(|ticks| Decimal::from_scaled((i128::from(ticks) - i128::from(UNIX_EPOCH_TICKS)) / 10, 6))
        .into())
}

fn parse_uuid(row: &Row, function: &str) -> Result<Uuid> {
    Uuid::try_parse_ascii(row.bytes(0)).map_err(|_| {
        let message = format!("Incorrect string value: '{}' for function {function}", excerpt(&row.text(0)));
        Error::new(code::WRONG_VALUE_FOR_FUNCTION, message)
    })
}
