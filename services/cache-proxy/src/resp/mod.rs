//! RESP2 and RESP3: parsing requests ([`request`]) and replies ([`reply`]), and encoding ([`mod@write`]).

pub mod inline;
pub mod reply;
pub mod request;
pub mod write;

/// A protocol error. The connection that caused it is closed.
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

/// The longest header line or inline request.
pub const LINE_MAX: usize = 64 * 1024;

/// Parses a decimal number of up to 18 digits, with an optional sign.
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

/// Packs up to eight bytes into a little-endian integer, which is cheaper to pass around than a copied slice.
pub fn word(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

/// Returns the range of the content of the bulk string at `at`, if it is complete and has a short header. On `None`, the caller
/// must use the general parser.
pub fn short_bulk(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let (length, start) = short_header(bytes, at, b'$')?;
    let end = start + length;
    (bytes.get(end..)?.first_chunk()? == b"\r\n").then_some((start, end))
}

/// Parses a header of type `kind` with up to four digits at `at`, which covers most headers. Returns the number and the offset
/// after the header. On `None`, the caller must use the general parser.
pub fn short_header(bytes: &[u8], at: usize, kind: u8) -> Option<(usize, usize)> {
    let digit = |byte: u8| Some(usize::from(byte.wrapping_sub(b'0'))).filter(|digit| *digit <= 9);
    match *bytes.get(at..)?.first_chunk::<5>()? {
        [first, one, b'\r', b'\n', _] if first == kind => Some((digit(one)?, at + 4)),
        // A leading zero is left to the general parser, which rejects it.
        [first, ten, one, b'\r', b'\n'] if first == kind && ten != b'0' => Some((10 * digit(ten)? + digit(one)?, at + 5)),
        [first, b'1'..=b'9', ..] if first == kind => longer_header(bytes, at),
        _ => None,
    }
}

/// Parses a header with three or four digits. It is not inlined, to keep the code for shorter headers small.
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
