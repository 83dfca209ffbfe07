//! Scanning of SQL strings, which may hold invalid UTF-8 and may have text after a number.

use std::borrow::Cow;

/// Replaces each invalid byte with U+FFFD, as TiDB does. The standard library replaces whole sequences.
pub fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text.into()
}

/// Returns the size in bytes of the first `count` characters. An invalid byte counts as a character.
pub fn prefix_len(bytes: &[u8], count: usize) -> usize {
    if count >= bytes.len() {
        return bytes.len();
    }
    let chunks = bytes.utf8_chunks();
    let sizes = chunks.flat_map(|chunk| {
        chunk
            .valid()
            .chars()
            .map(char::len_utf8)
            .chain(chunk.invalid().iter().map(|_| 1))
    });
    sizes.take(count).sum()
}

/// Splits `text` after its leading digits.
pub fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Removes a leading sign, and returns true if it was a minus.
pub fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['+', '-']).unwrap_or(text))
}

/// Reads a leading integer, and returns it with the remaining text. It saturates far beyond 64 bits.
pub fn integer_prefix(text: &str) -> Option<(i128, &str)> {
    let (negative, text) = split_sign(text);
    let (digits, rest) = split_digits(text);
    let magnitude = digits
        .bytes()
        .fold(0, |sum: i128, digit| (sum * 10 + i128::from(digit - b'0')).min(1 << 80));
    (!digits.is_empty()).then_some((if negative { -magnitude } else { magnitude }, rest))
}

/// The longest prefix of a string that is a number in scientific notation.
pub struct NumberPrefix<'a> {
    pub negative: bool,
    pub integer: &'a str,
    pub fraction: &'a str,
    pub exponent: i128,
    pub rest: &'a str,
}

impl NumberPrefix<'_> {
    pub fn scan(text: &str) -> Option<NumberPrefix<'_>> {
        let (negative, rest) = split_sign(text);
        let (integer, rest) = split_digits(rest);
        let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split_digits);
        let (exponent, rest) = rest.strip_prefix(['e', 'E']).and_then(integer_prefix).unwrap_or((0, rest));
        (integer.len() + fraction.len() > 0).then_some(NumberPrefix {
            negative,
            integer,
            fraction,
            exponent,
            rest,
        })
    }
}
