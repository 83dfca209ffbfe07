//! Parses arguments, with Redis's rules and error texts.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;

use crate::context::{Failure, Outcome};
use crate::layout::Direction;

pub const SYNTAX: &str = "ERR syntax error";
pub const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub const NOT_A_FLOAT: &str = "ERR value is not a valid float";
pub const NO_SUCH_KEY: &str = "ERR no such key";
pub const OVERFLOW: &str = "ERR increment or decrement would overflow";

/// Returns true if `arg` is the keyword `word`, in any case.
pub fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

/// Returns `arg` for an error text.
pub fn text(arg: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(arg)
}

/// Parses an integer in its shortest form: without a plus sign, spaces or leading zeros.
pub fn parse_integer(arg: &[u8]) -> Option<i64> {
    match arg {
        b"0" => Some(0),
        [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => std::str::from_utf8(arg).ok()?.parse().ok(),
        _ => None,
    }
}

pub fn integer(arg: &[u8]) -> Outcome<i64> {
    parse_integer(arg).ok_or_else(|| NOT_AN_INTEGER.into())
}

/// Parses an integer of at least `min`. Any fault gives `error`.
pub fn at_least(arg: &[u8], min: i64, error: &str) -> Outcome<u64> {
    let number = parse_integer(arg).filter(|number| *number >= min);
    number.map(i64::unsigned_abs).ok_or_else(|| error.into())
}

/// Parses the count of a pop.
pub fn non_negative(arg: &[u8]) -> Outcome<u64> {
    at_least(arg, 0, "ERR value is out of range, must be positive")
}

pub fn within(arg: &[u8], range: RangeInclusive<i64>) -> Outcome<i64> {
    let number = integer(arg)?;
    if !range.contains(&number) {
        return Err(format!(
            "ERR value is out of range, value must between {} and {}",
            range.start(),
            range.end()
        )
        .into());
    }
    Ok(number)
}

/// Parses a number like C's `strtod`, which saturates and stops at a zero byte. Returns `None` for NaN.
pub fn parse_lenient_float(arg: &[u8]) -> Option<f64> {
    let arg = arg.split(|byte| *byte == 0).next().unwrap_or_default();
    if arg.is_empty() {
        return Some(0.0);
    }
    let number: f64 = std::str::from_utf8(arg.trim_ascii_start()).ok()?.parse().ok()?;
    (!number.is_nan()).then_some(number)
}

/// Parses a number that a double can represent.
pub fn parse_float(arg: &[u8]) -> Option<f64> {
    let number: f64 = std::str::from_utf8(arg).ok()?.parse().ok()?;
    let mut mantissa = arg.iter().take_while(|byte| !matches!(byte, b'e' | b'E'));
    let is_out_of_range = (number == 0.0 || number.is_infinite()) && mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
    (!number.is_nan() && !is_out_of_range).then_some(number)
}

pub fn float(arg: &[u8]) -> Outcome<f64> {
    parse_float(arg).ok_or_else(|| NOT_A_FLOAT.into())
}

/// Parses the timeout of a blocking command from seconds to milliseconds. 0 means no limit.
pub fn timeout_ms(arg: &[u8]) -> Outcome<i64> {
    let millis = (parse_float(arg).ok_or("ERR timeout is not a float or out of range")? * 1000.0).ceil();
    if millis < 0.0 || millis >= i64::MAX as f64 {
        return Err("ERR timeout is negative".into());
    }
    Ok(millis as i64)
}

/// Parses one of two keywords, such as `LEFT` and `RIGHT`, into the direction of a scan from that end.
pub fn end(arg: &[u8], [first, last]: [&str; 2]) -> Outcome<Direction> {
    match arg {
        _ if is(arg, first) => Ok(Direction::Forward),
        _ if is(arg, last) => Ok(Direction::Backward),
        _ => Err(SYNTAX.into()),
    }
}

/// Converts inclusive indexes, which count from the end if negative, to a range within `0..len`.
pub fn index_range(start: i64, stop: i64, len: u64) -> Range<u64> {
    let len = len as i64;
    let start = if start < 0 { (start + len).max(0) } else { start };
    let stop = if stop < 0 { stop + len } else { stop.min(len - 1) };
    if start > stop { 0..0 } else { start as u64..stop as u64 + 1 }
}

pub fn wrong_arity(args: &[Bytes]) -> Failure {
    crate::command::wrong_arity(&text(&args[0]).to_ascii_lowercase()).into()
}

/// The arguments of `LMPOP` and `ZMPOP`.
pub struct MultiPop<'a> {
    pub keys: &'a [Bytes],
    pub direction: Direction,
    pub count: u64,
}

impl<'a> MultiPop<'a> {
    /// Parses `numkeys key... end [COUNT count]`.
    pub fn parse(args: &'a [Bytes], ends: [&str; 2]) -> Outcome<MultiPop<'a>> {
        let keys = at_least(&args[0], 1, "ERR numkeys should be greater than 0")?;
        let Some((keys, [side, rest @ ..])) = args[1..].split_at_checked(keys as usize) else {
            return Err(SYNTAX.into());
        };
        let direction = end(side, ends)?;
        let count = match rest {
            [] => 1,
            [word, count, rest @ ..] if is(word, "count") => {
                let count = at_least(count, 1, "ERR count should be greater than 0")?;
                rest.is_empty().then_some(count).ok_or(SYNTAX)?
            }
            _ => return Err(SYNTAX.into()),
        };
        Ok(MultiPop { keys, direction, count })
    }
}
