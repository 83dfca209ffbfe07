//! The notation of `--tuple`: a key is a tuple such as `("user", 42)`, or else bytes such as `b"user/42"`.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use client::KeyRange;
use client::tuple::{self, DEPTH_MAX, Element, Tuple};
use serde_json::Value;

use super::{Form, excerpt, unescape};

struct Parser<'a> {
    rest: &'a str,
}

/// Prints a key as a tuple only if that text names the same key. It does not for a padded integer, or a NaN with a payload.
pub fn print(key: &[u8]) -> String {
    let text = tuple::unpack(key).ok().map(|tuple| print_element(&Element::Tuple(tuple)));
    let exact = text.filter(|text| parse(text).is_ok_and(|parsed| parsed == key));
    exact.unwrap_or_else(|| print_element(&key.into()))
}

pub fn parse(text: &str) -> Result<Bytes> {
    parse_as(text, tuple::pack, |bytes| bytes)
}

pub fn parse_prefix(text: &str) -> Result<KeyRange> {
    parse_as(text, tuple::range, KeyRange::prefix)
}

/// Packs a JSON array, such as `["user", 42]`.
pub fn parse_json(text: &str) -> Result<Bytes> {
    fn element(json: Value) -> Result<Element> {
        Ok(match json {
            Value::Null => Element::Null,
            Value::Bool(flag) => Element::Bool(flag),
            Value::String(text) => Element::Text(text),
            Value::Number(number) => Element::Int(number.as_i128().context("a number in an array must be a 64-bit integer")?),
            Value::Array(items) => Element::Tuple(Tuple(items.into_iter().map(element).collect::<Result<_>>()?)),
            Value::Object(_) => bail!("a tuple cannot contain an object"),
        })
    }
    match element(serde_json::from_str(text)?)? {
        Element::Tuple(tuple) => Ok(tuple::pack(tuple)),
        _ => bail!("expected an array"),
    }
}

/// Splits `text` after the key at its start, which may contain spaces.
pub fn split_key(text: &str) -> Option<(&str, &str)> {
    let mut parser = Parser { rest: text };
    let is_key = matches!(parser.element(0), Ok(Element::Tuple(_) | Element::Bytes(_)));
    (is_key && parser.rest.chars().next().is_none_or(char::is_whitespace)).then(|| text.split_at(text.len() - parser.rest.len()))
}

fn parse_as<T>(text: &str, of_tuple: fn(Tuple) -> T, of_bytes: fn(Bytes) -> T) -> Result<T> {
    if text.is_empty() {
        return Ok(of_bytes(Bytes::new()));
    }
    let mut parser = Parser { rest: text.trim_end() };
    let parsed = parser.element(0).and_then(|element| match element {
        _ if !parser.rest.is_empty() => bail!("unexpected {}", excerpt(parser.rest)),
        Element::Tuple(tuple) => Ok(of_tuple(tuple)),
        Element::Bytes(bytes) => Ok(of_bytes(bytes)),
        _ => bail!("the parentheses are missing"),
    });
    parsed.with_context(|| format!(r#"`{text}` cannot be read: --tuple expects a key such as ("user", 42) or b"bytes""#))
}

fn print_element(element: &Element) -> String {
    let quote = |escaped: String| format!("\"{}\"", escaped.replace('"', "\\\""));
    match element {
        Element::Null => "null".into(),
        Element::Bytes(bytes) => format!("b{}", quote(Form::Escaped.print(bytes))),
        Element::Text(text) => quote(text.chars().map(print_char).collect()),
        Element::Tuple(Tuple(elements)) => match &elements[..] {
            [only] => format!("({},)", print_element(only)),
            _ => format!("({})", Vec::from_iter(elements.iter().map(print_element)).join(", ")),
        },
        Element::Int(number) => number.to_string(),
        Element::BigInt(number) => {
            let sign = if number.is_negative() { "-" } else { "" };
            format!("{sign}0x{}", Form::Hex.print(number.magnitude()))
        }
        Element::Float(number) => format!("{number:?}f32"),
        Element::Double(number) => format!("{number:?}"),
        Element::Bool(is_true) => is_true.to_string(),
        Element::Uuid(bytes) => {
            let groups = [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| Form::Hex.print(&bytes[group]));
            format!("UUID({})", quote(groups.join("-")))
        }
    }
}

/// Escapes the characters that a terminal would hide or obey.
fn print_char(letter: char) -> String {
    let (text, is_printable) = (letter.to_string(), letter.escape_debug().len() == 1);
    if is_printable {
        text
    } else {
        Form::Escaped.print(text.as_bytes())
    }
}

impl Parser<'_> {
    fn element(&mut self, depth: usize) -> Result<Element> {
        if self.skip("(") {
            ensure!(depth <= DEPTH_MAX, "tuples are nested more than {DEPTH_MAX} deep");
            self.elements(depth + 1).map(Element::Tuple)
        } else if self.skip("UUID(") {
            let mut digits = self.string()?;
            digits.retain(|digit| *digit != b'-');
            ensure!(self.skip(")"), "a `)` is missing after a UUID");
            let bytes = <[u8; 16]>::try_from(hex::decode(&digits)?).ok();
            bytes.map(Element::Uuid).context("a UUID must have 32 digits")
        } else if self.rest.starts_with(['"', '\'']) {
            Ok(Element::Text(String::from_utf8(self.string()?).context("text is not UTF-8")?))
        } else if let Some(rest) = self.rest.strip_prefix('b').filter(|rest| rest.starts_with(['"', '\''])) {
            self.rest = rest;
            Ok(self.string()?.into())
        } else {
            let (word, rest) = self.rest.split_at(self.rest.find([',', ')']).unwrap_or(self.rest.len()));
            self.rest = rest;
            parse_word(word.trim_end()).with_context(|| format!("{} is not a valid number, and text needs quotes", excerpt(word)))
        }
    }

    fn elements(&mut self, depth: usize) -> Result<Tuple> {
        let mut elements = Vec::new();
        while !self.skip(")") {
            elements.push(self.element(depth)?);
            ensure!(self.skip(",") || self.rest.starts_with(')'), "a `,` or a `)` is missing");
        }
        Ok(Tuple(elements))
    }

    fn string(&mut self) -> Result<Vec<u8>> {
        let (mut letters, mut escaped) = (self.rest.chars(), String::new());
        let quote = letters.next().filter(|quote| ['"', '\''].contains(quote));
        let quote = quote.context("a quote is missing")?;
        loop {
            match letters.next().context("a quote is not closed")? {
                '\\' => match letters.next().context("a quote is not closed")? {
                    letter @ ('"' | '\'') => escaped.push(letter),
                    letter => escaped.extend(['\\', letter]),
                },
                letter if letter == quote => break,
                letter => escaped.push(letter),
            }
        }
        self.rest = letters.as_str();
        unescape(escaped.as_bytes())
    }

    /// Skips white space, and then `token` if it follows.
    fn skip(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }
}

/// Also accepts Python's spellings, so that its output can be pasted.
fn parse_word(word: &str) -> Option<Element> {
    let (is_negative, digits) = (word.starts_with('-'), word.strip_prefix(['-', '+']).unwrap_or(word));
    match (word, digits.strip_prefix("0x"), word.strip_suffix("f32")) {
        ("null" | "None", ..) => Some(Element::Null),
        ("true" | "True", ..) => Some(Element::Bool(true)),
        ("false" | "False", ..) => Some(Element::Bool(false)),
        (_, Some(digits), _) => parse_integer(is_negative, digits, 16),
        (_, _, Some(number)) => number.parse().ok().map(Element::Float),
        _ if digits.bytes().all(|digit| digit.is_ascii_digit()) => parse_integer(is_negative, digits, 10),
        _ => word.parse().ok().map(Element::Double),
    }
}

fn parse_integer(is_negative: bool, digits: &str, radix: u32) -> Option<Element> {
    let mut magnitude = vec![0u8; digits.len().min(255)];
    for digit in digits.chars() {
        let mut carry = digit.to_digit(radix)?;
        for byte in magnitude.iter_mut().rev() {
            carry += u32::from(*byte) * radix;
            (*byte, carry) = (carry as u8, carry >> 8);
        }
        if carry != 0 {
            return None;
        }
    }
    Element::integer(is_negative, &magnitude).filter(|_| !digits.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_keys_are_valid_input() {
        let uuid = r#"(UUID("abababab-abab-abab-abab-abababababab"),)"#;
        let cases = [
            (tuple::pack(("user", 42)), r#"("user", 42)"#),
            (tuple::pack(("é\"'\\\t\u{1b}", b"\xff)")), r#"("é\"'\\\t\x1b", b"\xff)")"#),
            (tuple::pack(((Element::Null,), (), true, -7)), "((null,), (), true, -7)"),
            (
                tuple::pack((1.0, -0.0, 1e300, 0.1f32, f32::INFINITY)),
                "(1.0, -0.0, 1e300, 0.1f32, inff32)",
            ),
            (tuple::pack((u128::MAX,)), "(0xffffffffffffffffffffffffffffffff,)"),
            (tuple::pack((Element::Uuid([0xab; 16]),)), uuid),
            ("user/42".into(), r#"b"user/42""#),
            ("\x16\0\x01".into(), r#"b"\x16\x00\x01""#),
        ];
        for (key, text) in cases {
            assert_eq!(print(&key), text);
            assert_eq!(parse(text).expect(text), key);
        }
        let from_python = format!(" ('it\\'s', None, True, {} ) ", u128::MAX);
        assert_eq!(
            parse(&from_python).expect("valid"),
            tuple::pack(("it's", Element::Null, true, u128::MAX))
        );
    }

    #[test]
    fn a_mistake_is_not_taken_for_another_key() {
        let (deep, huge) = ("(".repeat(100_000), format!("({})", "9".repeat(700)));
        let short = r#"user 42 "a" (user) ["a"] ("a" ("a) ("a""b") (1)2 (,) (-) (0x) ("\xff") (UUID("ab"))"#;
        for text in short.split(' ').chain([&*deep, &*huge]) {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_prefix_has_whole_elements() {
        assert_eq!(parse_prefix(r#"("a")"#).expect("valid"), tuple::range(("a",)));
        assert_eq!(parse_prefix(r#"b"a""#).expect("valid"), KeyRange::prefix("a"));
    }
}
