//! Commands on the bits of a string. Bit 0 is the highest bit of the first byte.

use std::ops::Range;

use bytes::Bytes;

use super::args::{SYNTAX, integer, is, parse_integer};
use super::string::clamped_range;
use crate::Reply;
use crate::chunks::STRING_BYTES_MAX;
use crate::context::{Context, Outcome};
use crate::value::{Kind, Value};

/// Parses a bit offset that counts in units of `width` bits.
pub fn offset(arg: &[u8], width: u64) -> Outcome<u64> {
    let offset = parse_integer(arg).and_then(|offset| u64::try_from(offset).ok()?.checked_mul(width));
    let offset = offset.filter(|offset| offset / 8 < STRING_BYTES_MAX);
    offset.ok_or_else(|| "ERR bit offset is not an integer or out of range".into())
}

pub fn getbit(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let offset = offset(&args[2], 1)?;
    let byte = cx
        .open_or_new(&args[1], Kind::String)?
        .substring(cx, offset / 8..offset / 8 + 1)?[0];
    Ok(Reply::count(byte & (0x80 >> (offset % 8)) != 0))
}

pub fn setbit(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let offset = offset(&args[2], 1)?;
    let Some(bit @ (0 | 1)) = parse_integer(&args[3]) else {
        return Err("ERR bit is not an integer or out of range".into());
    };
    let mut value = cx.open_or_new(&args[1], Kind::String)?;
    let (at, mask) = (offset / 8, 0x80 >> (offset % 8));
    let old = value.substring(cx, at..at + 1)?[0];
    let new = if bit == 1 { old | mask } else { old & !mask };
    if new != old || at >= value.len {
        value.write_at(cx, at, &[new])?;
        cx.save(&args[1], value)?;
    }
    Ok(Reply::count(old & mask != 0))
}

pub fn bitcount(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let Some(value) = cx.open(&args[1], Kind::String)? else {
        return Ok(Reply::Integer(0));
    };
    let bits = match &args[2..] {
        [] => 0..value.len * 8,
        [start, end, unit @ ..] if unit.len() <= 1 => {
            let (start, end) = (integer(start)?, integer(end)?);
            if start < 0 && end < 0 && start > end {
                return Ok(Reply::Integer(0));
            }
            bit_range(start, end, unit_bits(unit.first())?, &value)
        }
        _ => return Err(SYNTAX.into()),
    };
    let mut count = 0;
    value.visit_stored(cx, bits.start / 8..bits.end.div_ceil(8), |offset, part| {
        let ones = (offset..)
            .zip(part)
            .map(|(at, byte)| u64::from((byte & mask(&bits, at)).count_ones()));
        count += ones.sum::<u64>();
        true
    })?;
    Ok(Reply::count(count))
}

pub fn bitpos(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let bit @ (0 | 1) = integer(&args[2])? else {
        return Err("ERR The bit argument must be 1 or 0.".into());
    };
    let Some(value) = cx.open(&args[1], Kind::String)? else {
        return Ok(Reply::Integer(-bit));
    };
    if args.len() > 6 {
        return Err(SYNTAX.into());
    }
    let start = args.get(3).map_or(Ok(0), |start| integer(start))?;
    let unit = unit_bits(args.get(5))?;
    let end = args.get(4).map(|end| integer(end)).transpose()?;
    let bits = bit_range(start, end.unwrap_or(-1), unit, &value);
    if bits.is_empty() {
        return Ok(Reply::Integer(-1));
    }
    // `next` is the first bit that was not examined. It stays behind at a part that is not stored, and therefore zero.
    let (mut next, mut found) = (bits.start, None);
    value.visit_stored(cx, bits.start / 8..bits.end.div_ceil(8), |offset, part| {
        if bit == 0 && offset * 8 > next {
            return false;
        }
        let mut matching = (offset..)
            .zip(part)
            .map(|(at, byte)| (at, (if bit == 1 { *byte } else { !byte }) & mask(&bits, at)));
        found = matching
            .find(|(_, byte)| *byte != 0)
            .map(|(at, byte)| at * 8 + u64::from(byte.leading_zeros()));
        next = (offset + part.len() as u64) * 8;
        found.is_none()
    })?;
    // Without an explicit end, the string continues with zeros.
    let zero = (bit == 0 && (next < bits.end || end.is_none())).then_some(next);
    Ok(found.or(zero).map_or(Reply::Integer(-1), Reply::count))
}

pub fn bitop(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (operation, sources) = (&args[1], &args[3..]);
    let combine: fn(u8, u8) -> u8 = match operation {
        _ if is(operation, "and") => |a, b| a & b,
        _ if is(operation, "or") => |a, b| a | b,
        _ if is(operation, "xor") => |a, b| a ^ b,
        _ if is(operation, "not") && sources.len() == 1 => |_, b| !b,
        _ if is(operation, "not") => return Err("ERR BITOP NOT must be called with a single source key.".into()),
        _ => return Err(SYNTAX.into()),
    };
    cx.prefetch(sources)?;
    let sources = sources.iter().map(|name| cx.open_or_new(name, Kind::String));
    let sources: Vec<Value> = sources.collect::<Outcome<_>>()?;
    let len = sources.iter().map(|source| source.len).max().unwrap_or(0);
    let mut result = vec![if is(operation, "and") { 0xff } else { 0 }; len as usize];
    for source in sources {
        let data = source.substring(cx, 0..len)?;
        result.iter_mut().zip(data.iter()).for_each(|(a, b)| *a = combine(*a, *b));
    }
    if len == 0 {
        cx.delete(&args[2])?;
    } else {
        cx.save(&args[2], Value::from_string(result.into()))?;
    }
    Ok(Reply::count(len))
}

fn unit_bits(arg: Option<&Bytes>) -> Outcome<u64> {
    match arg {
        Some(unit) if is(unit, "bit") => Ok(1),
        Some(unit) if !is(unit, "byte") => Err(SYNTAX.into()),
        _ => Ok(8),
    }
}

fn bit_range(start: i64, end: i64, unit_bits: u64, value: &Value) -> Range<u64> {
    let range = clamped_range(start, end, value.len * 8 / unit_bits);
    range.start * unit_bits..range.end * unit_bits
}

/// Returns the bits of byte `at` that are in `bits`.
fn mask(bits: &Range<u64>, at: u64) -> u8 {
    let (before, after) = (bits.start.saturating_sub(at * 8), (at * 8 + 8).saturating_sub(bits.end));
    (0xff >> before) & (0xff << after)
}
