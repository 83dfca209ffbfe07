//! The `cjson` library, with the output and the errors of Lua CJSON 2.1. Strings are bytes, and need not be UTF-8.

use std::rc::Rc;

use mlua::{Lua, LuaString, Result, Table, Value};

use super::guard::Buffer;
use super::library::{Call, Library, State, as_number, integer_keys, is_true, type_name};
use crate::reply::trim_fraction;

const DEPTH_MAX: usize = 1000;
const PRECISION_MAX: usize = 14;

/// What the configuration functions set.
#[derive(Clone, Copy)]
pub struct Settings {
    precision: usize,
    encode_depth_max: usize,
    decode_depth_max: usize,
    /// Whether an excessively sparse array becomes an object, instead of an error.
    converts_sparse: bool,
    /// An array is excessively sparse if its length exceeds both `sparse_safe` and this many times its elements.
    sparse_ratio: usize,
    sparse_safe: usize,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            precision: PRECISION_MAX,
            encode_depth_max: DEPTH_MAX,
            decode_depth_max: DEPTH_MAX,
            converts_sparse: false,
            sparse_ratio: 2,
            sparse_safe: 10,
        }
    }
}

pub fn install(lua: &Lua, state: &Rc<State>) -> Result<()> {
    let cjson = Library::open(lua, state, "cjson")?;
    cjson.table.raw_set("null", Value::NULL)?;
    cjson.add("encode", encode)?;
    cjson.add("decode", decode)?;
    cjson.add("encode_number_precision", |call| {
        configure(call, 1, 1..=PRECISION_MAX, |json| &mut json.precision)
    })?;
    cjson.add("encode_max_depth", |call| {
        configure(call, 1, 1..=DEPTH_MAX, |json| &mut json.encode_depth_max)
    })?;
    cjson.add("decode_max_depth", |call| {
        configure(call, 1, 1..=DEPTH_MAX, |json| &mut json.decode_depth_max)
    })?;
    cjson.add("encode_sparse_array", |call| {
        if !call.arg(1).is_nil() {
            let is_off = call.arg(1).as_string().is_some_and(|word| *word.as_bytes() == *b"off");
            let converts = is_true(call.arg(1)) && !is_off;
            call.state.change(|settings| settings.json.converts_sparse = converts);
        }
        let ratio = configure(call, 2, 0..=i32::MAX as usize, |json| &mut json.sparse_ratio)?;
        let safe = configure(call, 3, 0..=i32::MAX as usize, |json| &mut json.sparse_safe)?;
        Ok((call.state.settings.get().json.converts_sparse, ratio, safe))
    })
}

/// Sets a numeric setting if argument `at` is given, and returns its value.
fn configure(
    call: &Call<'_>,
    at: usize,
    range: std::ops::RangeInclusive<usize>,
    field: fn(&mut Settings) -> &mut usize,
) -> Result<usize> {
    if let Some(value) = call.optional_integer(at)? {
        let Some(value) = usize::try_from(value).ok().filter(|value| range.contains(value)) else {
            let problem = format!("expected integer between {} and {}", range.start(), range.end());
            return Err(call.bad_argument(at, &problem));
        };
        call.state.change(|settings| *field(&mut settings.json) = value);
    }
    Ok(*field(&mut call.state.settings.get().json))
}

fn encode(call: &Call<'_>) -> Result<LuaString> {
    if call.args.len() != 1 {
        return Err(call.bad_argument(1, "expected 1 argument"));
    }
    let mut encoder = Encoder {
        call,
        settings: call.state.settings.get().json,
        out: call.state.guard.buffer(),
    };
    encoder.value(call.arg(1), 1)?;
    call.lua.create_string(encoder.out.bytes())
}

struct Encoder<'a> {
    call: &'a Call<'a>,
    settings: Settings,
    out: Buffer<'a>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match (value, as_number(value)) {
            (_, Some(number)) => self.number(number),
            (Value::String(string), _) => self.string(&string.as_bytes()),
            (Value::Boolean(value), _) => self.out.push(if *value { "true" } else { "false" }),
            (Value::Table(table), _) => self.table(table, depth),
            _ if value.is_nil() || value.is_null() => self.out.push("null"),
            _ => Err(self.unsupported(type_name(value), "type not supported")),
        }
    }

    fn unsupported(&self, kind: &str, reason: &str) -> mlua::Error {
        self.call.error(format_args!("Cannot serialise {kind}: {reason}"))
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if !number.is_finite() {
            return Err(self.unsupported("number", "must not be NaN or Inf"));
        }
        self.out.push(format_general(number, self.settings.precision))
    }

    fn string(&mut self, mut rest: &[u8]) -> Result<()> {
        self.out.push("\"")?;
        while let Some(at) = rest
            .iter()
            .position(|byte| matches!(byte, ..0x20 | b'"' | b'\\' | b'/' | 0x7f))
        {
            self.out.push(&rest[..at])?;
            match ESCAPES.iter().find(|(_, byte)| *byte == rest[at]) {
                Some((letter, _)) => self.out.push([b'\\', *letter])?,
                None => self.out.push(format!("\\u{:04x}", rest[at]))?,
            }
            rest = &rest[at + 1..];
        }
        self.out.push(rest)?;
        self.out.push("\"")
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        if depth > self.settings.encode_depth_max {
            return Err(self.call.error(format_args!("Cannot serialise, excessive nesting ({depth})")));
        }
        if let Some(len) = self.array_len(table)? {
            for index in 1..=len {
                self.out.push(if index == 1 { "[" } else { "," })?;
                self.value(&table.raw_get(index)?, depth + 1)?;
            }
            return self.out.push("]");
        }
        self.out.push("{")?;
        let mut separator = "";
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.out.push(std::mem::replace(&mut separator, ","))?;
            match (&key, as_number(&key)) {
                (Value::String(key), _) => self.string(&key.as_bytes())?,
                (_, Some(number)) => {
                    self.out.push("\"")?;
                    self.number(number)?;
                    self.out.push("\"")?;
                }
                _ => return Err(self.unsupported(type_name(&key), "table key must be a number or string")),
            }
            self.out.push(":")?;
            self.value(&value, depth + 1)?;
        }
        self.out.push("}")
    }

    /// Returns `None` for a table that becomes an object, as an empty one does.
    fn array_len(&self, table: &Table) -> Result<Option<usize>> {
        let Some((count @ 1.., len)) = integer_keys(table, &self.call.state.guard)? else {
            return Ok(None);
        };
        let Settings {
            sparse_ratio,
            sparse_safe,
            ..
        } = self.settings;
        if sparse_ratio == 0 || len <= count.saturating_mul(sparse_ratio).max(sparse_safe) {
            Ok(Some(len))
        } else if self.settings.converts_sparse {
            Ok(None)
        } else {
            Err(self.unsupported("table", "excessively sparse array"))
        }
    }
}

/// The letter after a backslash, and the byte that it stands for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 0x08),
    (b'f', 0x0c),
    (b'n', b'\n'),
    (b'r', b'\r'),
    (b't', b'\t'),
];

/// Formats a finite number like C's `%.{digits}g`.
fn format_general(number: f64, digits: usize) -> String {
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    if (-4..digits as i32).contains(&exponent) {
        trim_fraction(&format!("{number:.*}", (digits as i32 - 1 - exponent) as usize)).into()
    } else {
        format!("{}e{exponent:+03}", trim_fraction(mantissa))
    }
}

fn decode(call: &Call<'_>) -> Result<Value> {
    if call.args.len() != 1 {
        return Err(call.bad_argument(1, "expected 1 argument"));
    }
    let text = call.string(1)?.as_bytes();
    if text.len() >= 2 && text[..2].contains(&0) {
        return Err(call.error("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder {
        call,
        text: &text,
        at: 0,
        token_start: 0,
    };
    let token = decoder.token()?;
    let value = decoder.value(token, 1)?;
    match decoder.token()? {
        Token::End => Ok(value),
        token => Err(decoder.unexpected("the end", &token)),
    }
}

enum Token {
    Punctuation(u8),
    Scalar(Value),
    Invalid(&'static str),
    End,
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    text: &'a [u8],
    at: usize,
    token_start: usize,
}

impl Decoder<'_> {
    fn value(&mut self, first: Token, depth: usize) -> Result<Value> {
        let (close, expected) = match first {
            Token::Scalar(value) => return Ok(value),
            Token::Punctuation(b'[') => (b']', "comma or array end"),
            Token::Punctuation(b'{') => (b'}', "comma or object end"),
            token => return Err(self.unexpected("value", &token)),
        };
        if depth > self.call.state.settings.get().json.decode_depth_max {
            let message = format!("Found too many nested data structures ({depth}) at character {}", self.at);
            return Err(self.call.error(message));
        }
        let table = self.call.lua.create_table()?;
        let mut token = self.token()?;
        if matches!(token, Token::Punctuation(byte) if byte == close) {
            return Ok(Value::Table(table));
        }
        for index in 1.. {
            if close == b']' {
                table.raw_seti(index, self.value(token, depth + 1)?)?;
            } else {
                let key = self.key(token)?;
                let token = self.token()?;
                table.raw_set(key, self.value(token, depth + 1)?)?;
            }
            token = match self.token()? {
                Token::Punctuation(b',') => self.token()?,
                Token::Punctuation(byte) if byte == close => break,
                token => return Err(self.unexpected(expected, &token)),
            };
        }
        Ok(Value::Table(table))
    }

    /// Returns the key that `token` holds, and skips the colon after it.
    fn key(&mut self, token: Token) -> Result<LuaString> {
        let Token::Scalar(Value::String(key)) = token else {
            return Err(self.unexpected("object key string", &token));
        };
        match self.token()? {
            Token::Punctuation(b':') => Ok(key),
            token => Err(self.unexpected("colon", &token)),
        }
    }

    fn unexpected(&self, expected: &str, token: &Token) -> mlua::Error {
        let found = match token {
            Token::Punctuation(b'{') => "T_OBJ_BEGIN",
            Token::Punctuation(b'}') => "T_OBJ_END",
            Token::Punctuation(b'[') => "T_ARR_BEGIN",
            Token::Punctuation(b']') => "T_ARR_END",
            Token::Punctuation(b':') => "T_COLON",
            Token::Punctuation(_) => "T_COMMA",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::Invalid(problem) => problem,
            Token::End => "T_END",
        };
        let position = self.token_start + 1;
        self.call
            .error(format_args!("Expected {expected} but found {found} at character {position}"))
    }

    fn token(&mut self) -> Result<Token> {
        self.call.state.guard.spend(64)?;
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.text.get(self.at) {
            self.at += 1;
        }
        self.token_start = self.at;
        let rest = &self.text[self.at..];
        let (len, token) = match rest {
            [] | [0, ..] => (0, Token::End),
            [b'"', ..] => return self.string(),
            [byte @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => (1, Token::Punctuation(*byte)),
            _ if rest.starts_with(b"true") => (4, Token::Scalar(Value::Boolean(true))),
            _ if rest.starts_with(b"false") => (5, Token::Scalar(Value::Boolean(false))),
            _ if rest.starts_with(b"null") => (4, Token::Scalar(Value::NULL)),
            [first, ..] => match parse_number(rest) {
                Some((len, number)) => (len, Token::Scalar(Value::Number(number))),
                None if matches!(first, b'+' | b'-') => (0, Token::Invalid("invalid number")),
                None => (0, Token::Invalid("invalid token")),
            },
        };
        self.at += len;
        Ok(token)
    }

    fn string(&mut self) -> Result<Token> {
        let mut out = self.call.state.guard.buffer();
        self.at += 1;
        let problem = loop {
            let rest = &self.text[self.at..];
            let len = memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len());
            out.push(&rest[..len])?;
            self.at += len;
            match &rest[len..] {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Token::Scalar(Value::String(self.call.lua.create_string(out.bytes())?)));
                }
                escape @ [b'\\', b'u', ..] => match parse_unicode_escape(escape) {
                    Some((len, character)) => {
                        out.push(character.encode_utf8(&mut [0; 4]))?;
                        self.at += len;
                    }
                    None => break "invalid unicode escape code",
                },
                [b'\\', after @ ..] => match ESCAPES.iter().find(|(letter, _)| after.first() == Some(letter)) {
                    Some((_, byte)) => {
                        out.push([*byte])?;
                        self.at += 2;
                    }
                    None => break "invalid escape code",
                },
                _ => break "unexpected end of string",
            }
        };
        self.token_start = self.at;
        Ok(Token::Invalid(problem))
    }
}

/// Parses `\uXXXX`, or a surrogate pair of them. Returns the length and the character.
fn parse_unicode_escape(text: &[u8]) -> Option<(usize, char)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit: u16, digit| {
            Some(unit << 4 | char::from(*digit).to_digit(16)? as u16)
        })
    };
    let character = char::decode_utf16(std::iter::once(unit(0)?).chain(unit(6))).next()?.ok()?;
    Some((6 * character.len_utf16(), character))
}

/// Parses the number at the start of `text`, and returns its length and value. Like CJSON, it also accepts a plus sign, leading
/// zeros, hexadecimal integers, `inf` and `nan`.
fn parse_number(text: &[u8]) -> Option<(usize, f64)> {
    let skip = |at: usize, is_part: fn(&u8) -> bool| at + text.iter().skip(at).take_while(|byte| is_part(byte)).count();
    let after_sign = |at: usize| at + usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let start = after_sign(0);
    let has_word = |word: &&str| {
        text.get(start..start + word.len())
            .is_some_and(|found| found.eq_ignore_ascii_case(word.as_bytes()))
    };
    let mut end = skip(start, u8::is_ascii_digit);
    if has_word(&"0x") && text.get(start + 2).is_some_and(u8::is_ascii_hexdigit) {
        end = skip(start + 2, u8::is_ascii_hexdigit);
        let digits = text[start + 2..end]
            .iter()
            .filter_map(|digit| char::from(*digit).to_digit(16));
        let magnitude = digits.fold(0.0, |number, digit| number * 16.0 + f64::from(digit));
        return Some((end, if text[0] == b'-' { -magnitude } else { magnitude }));
    } else if let Some(word) = ["infinity", "inf", "nan"].into_iter().find(has_word) {
        end = start + word.len();
    } else if end > 0 {
        if text.get(end) == Some(&b'.') {
            end = skip(end + 1, u8::is_ascii_digit);
        }
        if matches!(text.get(end), Some(b'e' | b'E')) && text.get(after_sign(end + 1)).is_some_and(u8::is_ascii_digit) {
            end = skip(after_sign(end + 1), u8::is_ascii_digit);
        }
    }
    Some((end, std::str::from_utf8(&text[..end]).ok()?.parse().ok()?))
}
