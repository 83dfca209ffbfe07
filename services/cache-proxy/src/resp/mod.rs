//! RESP2 and RESP3: requests ([`request`]), replies ([`reply`]) and their making ([`mod@write`]).

pub mod inline;
pub mod reply;
pub mod request;
pub mod write;

/// What is wrong with bytes from outside; the connection that they came from is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("invalid multibulk length")]
    Count,
    #[error("invalid bulk length")]
    Bulk,
    #[error("expected '$'")]
    NotBulk,
    #[error("unbalanced quotes in request")]
    Quotes,
    #[error("line too long")]
    Line,
    #[error("request too large")]
    Large,
    #[error("unknown type of reply")]
    Type,
}

/// Longest line of a header or of an inline request.
pub const LINE_MAX: usize = 64 * 1024;

/// A decimal number, with a sign where one may be; `None` if it is anything else.
pub fn number(digits: &[u8]) -> Option<i64> {
    let (negative, digits) = match digits.split_first() {
        Some((b'-', rest)) => (true, rest),
        Some((b'+', rest)) => (false, rest),
        _ => (false, digits),
    };
    if digits.is_empty() || digits.len() > 18 {
        return None;
    }
    let mut value = 0i64;
    for digit in digits {
        let digit = digit.wrapping_sub(b'0');
        if digit > 9 {
            return None;
        }
        value = value * 10 + i64::from(digit);
    }
    Some(if negative { -value } else { value })
}

/// Up to eight bytes as a number, the first one lowest: what is so short is cheaper to carry along than to copy.
pub fn word(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

/// A bulk string at `at` that is all there and has a short header: where its content begins and ends. `None` says nothing.
pub fn short_bulk(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let (length, start) = short_header(bytes, at, b'$')?;
    let end = start + length;
    (bytes.get(end..)?.first_chunk()? == b"\r\n").then_some((start, end))
}

/// The header at `at` that begins with `kind` and has a number of up to four digits, with the place after it. `None` says nothing: most headers
/// are so, and all others are left to a slower reader.
pub fn short_header(bytes: &[u8], at: usize, kind: u8) -> Option<(usize, usize)> {
    let digit = |byte: u8| Some(usize::from(byte.wrapping_sub(b'0'))).filter(|digit| *digit <= 9);
    match *bytes.get(at..)?.first_chunk::<5>()? {
        [first, one, b'\r', b'\n', _] if first == kind => Some((digit(one)?, at + 4)),
        // With a zero in front it is left to the slower reader, which refuses it.
        [first, ten, one, b'\r', b'\n'] if first == kind && ten != b'0' => Some((10 * digit(ten)? + digit(one)?, at + 5)),
        [first, b'1'..=b'9', ..] if first == kind => longer_header(bytes, at),
        _ => None,
    }
}

/// One of three or four digits. Apart, so that the way of the shortest stays short.
#[inline(never)]
fn longer_header(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let digit = |byte: u8| byte.is_ascii_digit().then(|| usize::from(byte - b'0'));
    let [_, a, b, c, rest @ ..] = *bytes.get(at..)?.first_chunk::<7>()?;
    let three = 100 * digit(a)? + 10 * digit(b)? + digit(c)?;
    match rest {
        [b'\r', b'\n', _] => Some((three, at + 6)),
        [d, b'\r', b'\n'] => Some((10 * three + digit(d)?, at + 7)),
        _ => None,
    }
}
