//! Collations. Each maps a string to a sort key, and strings compare as their keys do.

mod weights;

use std::cmp::Ordering;

use crate::{Charset, Error, Result};
use weights::Weight;

/// A class of collations that behave alike, numbered by the MySQL id of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Collation {
    /// Text in a cluster without collation support. It compares as bytes, but `LIKE` counts characters.
    Disabled = -46,
    Binary = 63,
    /// The `_bin` collations of ascii, latin1, utf8 and utf8mb4. They ignore trailing spaces.
    Utf8Bin = 46,
    /// `utf8mb4_0900_bin`.
    Utf8BinNoPad = 309,
    GeneralCi = 45,
    UnicodeCi = 224,
    Unicode0900AiCi = 255,
    GbkBin = 87,
    GbkChineseCi = 28,
    Gb18030Bin = 249,
    Gb18030ChineseCi = 248,
}

impl Collation {
    /// Reads the id in a request. TiDB negates it, except in clusters without collation support, where all text compares as
    /// bytes.
    pub fn from_id(id: i32) -> Result<Collation> {
        Ok(match id {
            -63 | 63 | 0 => Collation::Binary,
            -309 => Collation::Utf8BinNoPad,
            1.. => Collation::Disabled,
            -33 | -45 => Collation::GeneralCi,
            -192 | -224 => Collation::UnicodeCi,
            -255 => Collation::Unicode0900AiCi,
            -87 => Collation::GbkBin,
            -28 => Collation::GbkChineseCi,
            -249 => Collation::Gb18030Bin,
            -248 => Collation::Gb18030ChineseCi,
            // A client can name any MySQL collation in its handshake. TiDB treats those that it lacks as utf8mb4_bin.
            -323..0 => Collation::Utf8Bin,
            _ => return Err(Error::unsupported(format!("collation {}", id.unsigned_abs()))),
        })
    }

    /// Returns true if the sort key is the string without its trailing spaces.
    pub fn is_padded_binary(self) -> bool {
        self == Collation::Utf8Bin
    }

    #[inline]
    pub fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        let (a, b) = (self.trim(a), self.trim(b));
        if self.is_bytewise() {
            a.cmp(b)
        } else {
            self.compare_weights(a, b)
        }
    }

    /// Appends the sort key that TiDB stores in indexes.
    #[inline]
    pub fn write_sort_key(self, text: &[u8], out: &mut Vec<u8>) {
        let text = self.trim(text);
        if self.is_bytewise() {
            out.extend_from_slice(text)
        } else {
            out.extend(self.key_bytes(valid_prefix(text)))
        }
    }

    pub(crate) fn charset(self) -> Charset {
        match self {
            Collation::Binary => Charset::Binary,
            Collation::GbkBin | Collation::GbkChineseCi => Charset::Gbk,
            Collation::Gb18030Bin | Collation::Gb18030ChineseCi => Charset::Gb18030,
            _ => Charset::Utf8mb4,
        }
    }

    pub(crate) fn ignores_case(self) -> bool {
        !self.is_bytewise() && !matches!(self, Collation::GbkBin | Collation::Gb18030Bin)
    }

    /// Compares two characters as `LIKE` does.
    #[inline]
    pub(crate) fn chars_match(self, a: char, b: char) -> bool {
        let has_weights = || self.ignores_case() && (self != Collation::UnicodeCi || a.max(b) <= '\u{FFFF}');
        a == b || (has_weights() && self.weight(a) == self.weight(b))
    }

    #[inline]
    fn is_bytewise(self) -> bool {
        matches!(
            self,
            Collation::Disabled | Collation::Binary | Collation::Utf8Bin | Collation::Utf8BinNoPad
        )
    }

    #[inline]
    fn trim(self, mut text: &[u8]) -> &[u8] {
        if !matches!(
            self,
            Collation::Disabled | Collation::Binary | Collation::Utf8BinNoPad | Collation::Unicode0900AiCi
        ) {
            while let [rest @ .., b' '] = text {
                text = rest;
            }
        }
        text
    }

    fn compare_weights(self, a: &[u8], b: &[u8]) -> Ordering {
        let common = a.iter().zip(b).take_while(|(a, b)| a == b && a.is_ascii()).count();
        self.key_bytes(valid_prefix(&a[common..]))
            .cmp(self.key_bytes(valid_prefix(&b[common..])))
    }

    fn key_bytes(self, text: &str) -> impl Iterator<Item = u8> {
        text.chars().flat_map(move |c| self.weight(c).bytes())
    }

    fn weight(self, c: char) -> Weight {
        match self {
            Collation::GeneralCi => weights::GENERAL_CI.get(c),
            Collation::UnicodeCi => weights::UNICODE_CI.get(c),
            Collation::Unicode0900AiCi => weights::UNICODE_0900_AI_CI.get(c),
            Collation::GbkChineseCi => weights::GBK_CHINESE_CI.get(c),
            Collation::Gb18030ChineseCi => weights::GB18030_CHINESE_CI.get(c),
            _ => Weight::new(
                self.charset()
                    .encode(c.encode_utf8(&mut [0; 4]).as_bytes())
                    .as_deref()
                    .unwrap_or(b"?"),
            ),
        }
    }
}

/// TiDB's sort keys end at the first invalid byte.
fn valid_prefix(text: &[u8]) -> &str {
    text.utf8_chunks().next().map_or("", |chunk| chunk.valid())
}
