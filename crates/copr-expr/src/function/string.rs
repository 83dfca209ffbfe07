//! String functions. Those that end in `_utf8` count characters, and the others count bytes.

use std::ops::Range;

use memchr::memmem;

use crate::error::code;
use crate::expression::Row;
use crate::{Context, Error, Result, Value, text};

/// `SPACE` returns NULL above the size of a `MEDIUMBLOB`.
const MAX_SPACES: usize = 1 << 24;

pub fn concat(ctx: &mut Context, row: &Row) -> Result<Value> {
    join(ctx, "concat", row, 0, b"")
}

pub fn concat_ws(ctx: &mut Context, row: &Row) -> Result<Value> {
    if row.is_null(0) {
        Ok(Value::Null)
    } else {
        join(ctx, "concat_ws", row, 1, row.bytes(0))
    }
}

fn join(ctx: &mut Context, function: &str, row: &Row, first: usize, separator: &[u8]) -> Result<Value> {
    let parts: Vec<_> = (first..row.len())
        .filter(|&index| !row.is_null(index))
        .map(|index| row.bytes(index))
        .collect();
    let size = parts.iter().map(|part| part.len()).sum::<usize>() + parts.len().saturating_sub(1) * separator.len();
    Ok(ctx.allows_string(function, size)?.then(|| parts.join(separator)).into())
}

pub fn hex(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok(ctx
        .allows_string("hex", 2 * row.bytes(0).len())?
        .then(|| hex::encode_upper(row.bytes(0)))
        .into())
}

pub fn space(ctx: &mut Context, row: &Row) -> Result<Value> {
    let count = row.int(0).max(0) as usize;
    Ok((ctx.allows_string("space", count)? && count <= MAX_SPACES)
        .then(|| vec![b' '; count])
        .into())
}

pub fn ltrim(_: &mut Context, row: &Row) -> Result<Value> {
    let bytes = row.bytes(0);
    Ok(bytes[bytes.iter().take_while(|&&byte| byte == b' ').count()..].into())
}

pub fn rtrim(_: &mut Context, row: &Row) -> Result<Value> {
    let bytes = row.bytes(0);
    Ok(bytes[..bytes.iter().rposition(|&byte| byte != b' ').map_or(0, |last| last + 1)].into())
}

pub fn upper_utf8(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(row.call.arg_type(0).charset.to_uppercase(row.bytes(0)).into())
}

pub fn lower_utf8(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(row.call.arg_type(0).charset.to_lowercase(row.bytes(0)).into())
}

pub fn reverse(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(Value::Bytes(row.bytes(0).iter().rev().copied().collect()))
}

pub fn reverse_utf8(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(row.text(0).chars().rev().collect::<String>().into())
}

pub fn replace(ctx: &mut Context, row: &Row) -> Result<Value> {
    let (source, old, new) = (row.bytes(0), row.bytes(1), row.bytes(2));
    if old.is_empty() {
        return Ok(source.into());
    }
    let (mut out, mut copied) = (Vec::with_capacity(source.len()), 0);
    for start in memmem::find_iter(source, old) {
        out.extend_from_slice(&source[copied..start]);
        out.extend_from_slice(new);
        copied = start + old.len();
        if !ctx.allows_string("replace", out.len() + source.len() - copied)? {
            return Ok(Value::Null);
        }
    }
    out.extend_from_slice(&source[copied..]);
    Ok(out.into())
}

/// Chooses a part of a string with the given length.
type Part = fn(&Row, i64) -> Range<i64>;

pub fn right(row: &Row, length: i64) -> Range<i64> {
    length - row.int(1).clamp(0, length)..length
}

pub fn substring(row: &Row, length: i64) -> Range<i64> {
    let start = if row.int(1) < 0 { length + row.int(1) } else { row.int(1) - 1 };
    // TiDB returns the empty string if the end overflows.
    if (0..length).contains(&start) {
        start..start.wrapping_add(row.int_or(2, length)).clamp(start, length)
    } else {
        0..0
    }
}

pub fn slice(row: &Row, part: Part) -> Result<Value> {
    let range = part(row, row.bytes(0).len() as i64);
    Ok(row.bytes(0)[range.start as usize..range.end as usize].into())
}

pub fn slice_utf8(row: &Row, part: Part) -> Result<Value> {
    if row.bytes(0).is_ascii() {
        return slice(row, part);
    }
    let text = row.text(0);
    let range = part(row, text.chars().count() as i64);
    let offset = |count: i64| text::prefix_len(text.as_bytes(), count as usize);
    Ok(text[offset(range.start)..offset(range.end)].into())
}

pub fn to_binary(_: &mut Context, row: &Row) -> Result<Value> {
    let charset = row.call.arg_type(0).charset;
    let invalid = || {
        Error::new(
            code::INVALID_CHARACTER,
            format!("Invalid {} character string: '{}'", charset.name(), escaped(row)),
        )
    };
    Ok(charset.encode(row.bytes(0)).ok_or_else(invalid)?.into_owned().into())
}

pub fn from_binary(_: &mut Context, row: &Row) -> Result<Value> {
    let charset = row.call.result.charset;
    let invalid = || {
        Error::new(
            code::CANNOT_CONVERT,
            format!("Cannot convert string '{}' from binary to {}", escaped(row), charset.name()),
        )
    };
    Ok(charset.decode(row.bytes(0)).ok_or_else(invalid)?.into_owned().into())
}

/// `FromBinary` as part of a `CAST`, where an invalid string becomes NULL with a warning.
pub fn from_binary_or_null(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok(from_binary(ctx, row).map_err(|problem| ctx.warn(problem)).ok().into())
}

fn escaped(row: &Row) -> String {
    row.bytes(0).escape_ascii().take(64).map(char::from).collect()
}
