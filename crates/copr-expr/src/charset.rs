//! Character sets. TiDB stores all text as UTF-8, and converts it only where a function needs the encoded bytes.

use std::borrow::Cow;

use crate::text;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Charset {
    Binary,
    Ascii,
    /// TiDB treats `latin1` as UTF-8 that is not validated.
    Latin1,
    Utf8,
    Utf8mb4,
    Gbk,
    Gb18030,
}

impl Charset {
    pub fn from_name(name: &str) -> Option<Charset> {
        use Charset::*;
        [Binary, Ascii, Latin1, Utf8, Utf8mb4, Gbk, Gb18030]
            .into_iter()
            .find(|charset| charset.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Charset::Binary => "binary",
            Charset::Ascii => "ascii",
            Charset::Latin1 => "latin1",
            Charset::Utf8 => "utf8",
            Charset::Utf8mb4 => "utf8mb4",
            Charset::Gbk => "gbk",
            Charset::Gb18030 => "gb18030",
        }
    }

    /// Converts UTF-8 to this character set. Returns `None` if the set lacks a character.
    pub(crate) fn encode(self, utf8: &[u8]) -> Option<Cow<'_, [u8]>> {
        let encoding = match self {
            Charset::Gbk => encoding_rs::GBK,
            Charset::Gb18030 => encoding_rs::GB18030,
            _ => return self.decode(utf8),
        };
        let text = str::from_utf8(utf8).ok()?;
        let (bytes, _, failed) = encoding.encode(text);
        // The web's GBK has a euro sign, and MySQL's does not.
        let failed = failed || (self == Charset::Gbk && text.contains('€'));
        (!failed).then_some(bytes)
    }

    /// Converts from this character set to UTF-8. Returns `None` if the bytes are invalid.
    pub(crate) fn decode(self, bytes: &[u8]) -> Option<Cow<'_, [u8]>> {
        match self {
            Charset::Binary | Charset::Latin1 => Some(bytes.into()),
            Charset::Ascii => bytes.is_ascii().then_some(bytes.into()),
            Charset::Utf8 | Charset::Utf8mb4 => str::from_utf8(bytes).is_ok().then_some(bytes.into()),
            Charset::Gbk | Charset::Gb18030 => {
                // The library has one lenient decoder for both sets. Encoding again finds what this set lacks.
                let text = encoding_rs::GB18030.decode_without_bom_handling_and_without_replacement(bytes)?;
                let is_valid = self.encode(text.as_bytes())?.len() == bytes.len();
                is_valid.then(|| text.into_owned().into_bytes().into())
            }
        }
    }

    pub(crate) fn to_uppercase(self, utf8: &[u8]) -> Vec<u8> {
        if utf8.is_ascii() {
            utf8.to_ascii_uppercase()
        } else {
            self.map_case(utf8, simple_uppercase)
        }
    }

    pub(crate) fn to_lowercase(self, utf8: &[u8]) -> Vec<u8> {
        if utf8.is_ascii() {
            utf8.to_ascii_lowercase()
        } else {
            self.map_case(utf8, |c| c.to_lowercase().next().unwrap_or(c))
        }
    }

    /// Maps each character, unless the result is not in this character set.
    fn map_case(self, utf8: &[u8], map: fn(char) -> char) -> Vec<u8> {
        let is_missing = |c: char| self == Charset::Gbk && self.encode(c.encode_utf8(&mut [0; 4]).as_bytes()).is_none();
        let convert = |c| Some(map(c)).filter(|&mapped| mapped != c && !is_missing(mapped)).unwrap_or(c);
        text::lossy(utf8).chars().map(convert).collect::<String>().into_bytes()
    }
}

/// Unicode's one-to-one mapping, which leaves `ß` unchanged.
fn simple_uppercase(c: char) -> char {
    let mapped = match u32::from(c) {
        // Greek letters with a subscript iota have a one-to-one mapping that the standard library does not expose.
        code @ 0x1F80..=0x1FAF => char::from_u32(code | 8),
        code @ (0x1FB3 | 0x1FC3 | 0x1FF3) => char::from_u32(code + 9),
        _ => c.to_uppercase().next().filter(|_| c.to_uppercase().len() == 1),
    };
    mapped.unwrap_or(c)
}
