//! Conversions between binary JSON and JSON text.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{self, Write};

use base64::Engine;
use serde_json::value::RawValue;

use super::encode::write_container;
use super::{ARRAY, Json, OBJECT, too_deep};
use crate::error::code;
use crate::{Context, Error, Result, limits, text};

/// Converts JSON text to the binary form.
pub fn parse(ctx: &mut Context, text: &str) -> Result<Vec<u8>> {
    if text.len() > limits::JSON_TEXT_BYTES {
        return Err(Error::limit("a JSON text", limits::JSON_TEXT_BYTES, "bytes"));
    }
    let (text, mut out) = (replace_lone_surrogates(text), vec![0]);
    out[0] = convert(ctx, serde_json::from_str(&text).map_err(invalid)?, 0, &mut out)?;
    Ok(out)
}

/// Formats a validated document as MySQL does.
pub fn to_text(document: &[u8]) -> String {
    Json::new(document).to_string()
}

pub fn is_valid(text: &str) -> bool {
    serde_json::from_str::<&RawValue>(text).is_ok()
}

/// Decodes a string literal with its quotes.
pub fn unquote(literal: &str) -> Result<String> {
    serde_json::from_str(literal).map_err(invalid)
}

/// Replaces the escape of each unpaired surrogate with that of U+FFFD, as TiDB does.
fn replace_lone_surrogates(text: &str) -> Cow<'_, str> {
    let code_unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix("\\u")?;
        u16::from_str_radix(digits, 16).ok()
    };
    let (mut replaced, mut next) = (Cow::Borrowed(text), 0);
    for (at, _) in text.match_indices('\\') {
        if at < next {
            continue;
        }
        next = at + 2;
        match code_unit(at) {
            Some(0xD800..0xDC00) if matches!(code_unit(at + 6), Some(0xDC00..0xE000)) => next = at + 12,
            Some(0xD800..0xE000) => replaced.to_mut().replace_range(at..at + 6, "\\ufffd"),
            _ => {}
        }
    }
    replaced
}

fn invalid(reason: impl fmt::Display) -> Error {
    Error::new(code::JSON_TEXT, format!("Invalid JSON text: {reason}"))
}

/// Converts one level at a time, because a container's header needs its keys and its count before its values.
fn convert(ctx: &mut Context, value: &RawValue, depth: usize, out: &mut Vec<u8>) -> Result<u8> {
    if depth > limits::JSON_DEPTH {
        return Err(too_deep());
    }
    let text = value.get();
    ctx.spend(text.len())?;
    let mut write_children = |keys: &[&[u8]], values: Vec<&RawValue>| {
        write_container(out, keys, values.len(), &mut |index, out| {
            convert(ctx, values[index], depth + 1, out)
        })
    };
    match text.as_bytes()[0] {
        b'[' => write_children(&[], serde_json::from_str(text).map_err(invalid)?).map(|()| ARRAY),
        b'{' => {
            let members: BTreeMap<String, &RawValue> = serde_json::from_str(text).map_err(invalid)?;
            let keys: Vec<_> = members.keys().map(String::as_bytes).collect();
            write_children(&keys, members.values().copied().collect()).map(|()| OBJECT)
        }
        b'"' => Ok(Json::String(unquote(text)?.as_bytes()).write_body(out)),
        b'n' => Ok(Json::Null.write_body(out)),
        b't' | b'f' => Ok(Json::Bool(text == "true").write_body(out)),
        _ => {
            let integer = text.parse().map(Json::Int).or_else(|_| text.parse().map(Json::Uint)).ok();
            let number = integer.or_else(|| text.parse().ok().filter(|real: &f64| real.is_finite()).map(Json::Double));
            Ok(number.ok_or_else(|| invalid("a number is out of range"))?.write_body(out))
        }
    }
}

impl fmt::Display for Json<'_> {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match *self {
            Json::Null => f.write_str("null"),
            Json::Bool(value) => write!(f, "{value}"),
            Json::Int(value) => write!(f, "{value}"),
            Json::Uint(value) => write!(f, "{value}"),
            Json::Double(value) if value != 0.0 && !(1e-15..1e15).contains(&value.abs()) => write!(f, "{value:e}"),
            Json::Double(value) if value.fract() == 0.0 => write!(f, "{value}.0"),
            Json::Double(value) => write!(f, "{value}"),
            Json::String(bytes) => write_string(bytes, f),
            Json::Opaque(tp, bytes) => write!(f, "\"base64:type{tp}:{}\"", base64::prelude::BASE64_STANDARD.encode(bytes)),
            Json::Time(time) => write!(f, "\"{time}\""),
            Json::Duration(duration) => write!(f, "\"{}\"", duration.to_text(6)),
            Json::Array(container) | Json::Object(container) => {
                let is_object = matches!(self, Json::Object(_));
                f.write_char(if is_object { '{' } else { '[' })?;
                for (index, value) in container.values().enumerate() {
                    f.write_str(if index > 0 { ", " } else { "" })?;
                    if is_object {
                        write_string(container.key(index), f)?;
                        f.write_str(": ")?;
                    }
                    value.fmt(f)?;
                }
                f.write_char(if is_object { '}' } else { ']' })
            }
        }
    }
}

fn write_string(bytes: &[u8], f: &mut fmt::Formatter) -> fmt::Result {
    let quoted = serde_json::to_string(&text::lossy(bytes)).expect("every string has a JSON form");
    if quoted.is_ascii() {
        return f.write_str(&quoted);
    }
    // TiDB also escapes the line and paragraph separators.
    f.write_str(&quoted.replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029"))
}
