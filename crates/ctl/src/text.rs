//! Converts bytes to text and back: literally, with escapes, as hexadecimal or as tuples.

pub mod tuple;

use std::fmt::Write;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use client::KeyRange;
use hex::FromHex;
pub use recovery::text::excerpt;
use serde_json::{Value, json};

/// How keys and values are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Arguments are literal. An output field is text, or `{"hex": "..."}` if it is not UTF-8.
    Literal,
    /// Printable ASCII as it is; `\n`, `\r`, `\t`, `\\` and `\xNN` for the rest. Printed text is valid input.
    Escaped,
    /// Two digits per byte.
    Hex,
    /// Keys are tuples, and everything else is `Escaped` or `Literal`.
    Tuple { is_escaped: bool },
}

impl Form {
    /// Returns the form of values.
    fn of_values(self) -> Form {
        match self {
            Form::Tuple { is_escaped: true } => Form::Escaped,
            Form::Tuple { is_escaped: false } => Form::Literal,
            form => form,
        }
    }

    /// Returns a user's key as an output field. An empty one is an open bound.
    pub fn key(self, key: &[u8]) -> Value {
        match self {
            Form::Tuple { .. } if !key.is_empty() => tuple::print(key).into(),
            _ => self.value(key),
        }
    }

    pub fn parse_key(self, text: &str) -> anyhow::Result<Bytes> {
        match self {
            Form::Tuple { .. } => tuple::parse(text),
            _ => self.parse(text),
        }
    }

    /// Returns the keys with a prefix. For a tuple, those are the longer tuples that begin with its elements.
    pub fn parse_prefix(self, text: &str) -> anyhow::Result<KeyRange> {
        match self {
            Form::Tuple { .. } => tuple::parse_prefix(text),
            _ => self.parse(text).map(KeyRange::prefix),
        }
    }

    /// If `text` starts with a key in the notation of tuples, returns that and the rest.
    pub fn split_tuple(self, text: &str) -> Option<(&str, &str)> {
        matches!(self, Form::Tuple { .. }).then(|| tuple::split_key(text))?
    }

    /// Returns a value, or a key in its stored form, as an output field.
    pub fn value(self, bytes: &[u8]) -> Value {
        match self.of_values() {
            Form::Literal => str::from_utf8(bytes).map_or_else(|_| json!({ "hex": hex::encode(bytes) }), Value::from),
            form => form.print(bytes).into(),
        }
    }

    /// Formats bytes for people.
    pub fn print(self, bytes: &[u8]) -> String {
        match self.of_values() {
            Form::Literal => return readable(bytes),
            Form::Hex => return hex::encode(bytes),
            Form::Escaped | Form::Tuple { .. } => {}
        }
        let mut text = String::with_capacity(bytes.len());
        for &byte in bytes {
            let written = match byte {
                b'\\' => text.write_str(r"\\"),
                b'\n' => text.write_str(r"\n"),
                b'\r' => text.write_str(r"\r"),
                b'\t' => text.write_str(r"\t"),
                b' '..=b'~' => text.write_char(byte.into()),
                _ => write!(text, r"\x{byte:02x}"),
            };
            written.expect("writing to memory does not fail");
        }
        text
    }

    /// Parses an argument. Non-ASCII characters stand for their UTF-8 bytes.
    pub fn parse(self, text: &str) -> anyhow::Result<Bytes> {
        let (bytes, wanted) = match self.of_values() {
            Form::Literal => return Ok(Bytes::copy_from_slice(text.as_bytes())),
            Form::Hex => (hex::decode(text).map_err(Into::into), "expected pairs of hexadecimal digits"),
            Form::Escaped | Form::Tuple { .. } => (unescape(text.as_bytes()), r"escapes are \n \r \t \\ and \xNN"),
        };
        bytes
            .map(Bytes::from)
            .with_context(|| format!("`{text}` cannot be read: {wanted}"))
    }
}

/// Escapes only what a terminal cannot show, or would take for a command.
pub fn readable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_control() {
                text.push_str(&Form::Escaped.print(letter.encode_utf8(&mut [0; 4]).as_bytes()));
            } else {
                text.push(letter);
            }
        }
        text.push_str(&Form::Escaped.print(chunk.invalid()));
    }
    text
}

fn unescape(text: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, tail @ ..] = rest {
        let (byte, tail) = match (first, tail) {
            (b'\\', [b'n', tail @ ..]) => (b'\n', tail),
            (b'\\', [b'r', tail @ ..]) => (b'\r', tail),
            (b'\\', [b't', tail @ ..]) => (b'\t', tail),
            (b'\\', [b'\\', tail @ ..]) => (b'\\', tail),
            (b'\\', [b'x', high, low, tail @ ..]) => (digits(*high, *low)?, tail),
            (b'\\', _) => bail!("unknown escape at byte {}", text.len() - rest.len()),
            (byte, tail) => (*byte, tail),
        };
        bytes.push(byte);
        rest = tail;
    }
    Ok(bytes)
}

fn digits(high: u8, low: u8) -> anyhow::Result<u8> {
    let byte = <[u8; 1]>::from_hex([high, low]).map(|[byte]| byte);
    byte.map_err(|_| anyhow!("`{}{}` is not hexadecimal", char::from(high), char::from(low)))
}
