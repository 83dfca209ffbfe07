//! Replies, and their encoding in RESP2 and RESP3.

use std::io::Write as _;

use bytes::Bytes;

/// The version of the Redis protocol that a client speaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    #[default]
    Resp2,
    Resp3,
}

/// A reply. [`Reply::encode`] converts the types that RESP2 lacks, as Redis does.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Status(Bytes),
    /// The text starts with an error code, such as `ERR`.
    Error(Bytes),
    Integer(i64),
    Bulk(Bytes),
    /// A missing string.
    Null,
    /// A missing array. It differs from [`Reply::Null`] only in RESP2.
    NullArray,
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
    Double(f64),
    Boolean(bool),
    BigNumber(Bytes),
    Verbatim {
        format: [u8; 3],
        text: Bytes,
    },
}

impl Reply {
    pub const OK: Reply = Reply::status("OK");

    pub const fn status(text: &'static str) -> Reply {
        Reply::Status(Bytes::from_static(text.as_bytes()))
    }

    pub fn error(text: impl Into<Bytes>) -> Reply {
        Reply::Error(text.into())
    }

    pub fn bulk(data: impl Into<Bytes>) -> Reply {
        Reply::Bulk(data.into())
    }

    /// Returns an integer reply for a length or a count.
    pub(crate) fn count(count: impl TryInto<i64>) -> Reply {
        Reply::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Returns an array of strings.
    pub(crate) fn bulks(items: impl IntoIterator<Item = Bytes>) -> Reply {
        Reply::Array(items.into_iter().map(Reply::Bulk).collect())
    }

    /// Returns pairs as one flat array in RESP2, and as an array of arrays in RESP3.
    pub(crate) fn pairs(protocol: Protocol, pairs: impl Iterator<Item = [Reply; 2]>) -> Reply {
        Reply::Array(match protocol {
            Protocol::Resp2 => pairs.flatten().collect(),
            Protocol::Resp3 => pairs.map(|pair| Reply::Array(pair.into())).collect(),
        })
    }

    /// Returns the total length of the strings in the reply.
    pub(crate) fn data_len(&self) -> usize {
        match self {
            Reply::Bulk(data) | Reply::BigNumber(data) | Reply::Verbatim { text: data, .. } => data.len(),
            Reply::Array(items) | Reply::Set(items) => items.iter().map(Reply::data_len).sum(),
            Reply::Map(pairs) => pairs.iter().map(|(key, value)| key.data_len() + value.data_len()).sum(),
            _ => 0,
        }
    }

    /// Appends the wire form to `out`.
    pub fn encode(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let is_resp3 = protocol == Protocol::Resp3;
        match self {
            Reply::Status(text) => line(out, b'+', text),
            Reply::Error(text) => line(out, b'-', text),
            Reply::Integer(number) => header(out, ':', number),
            Reply::Bulk(data) => bulk(out, '$', &[], data),
            Reply::Null | Reply::NullArray if is_resp3 => out.extend_from_slice(b"_\r\n"),
            Reply::Null => out.extend_from_slice(b"$-1\r\n"),
            Reply::NullArray => out.extend_from_slice(b"*-1\r\n"),
            Reply::Array(items) | Reply::Set(items) => {
                let is_set = is_resp3 && matches!(self, Reply::Set(_));
                header(out, if is_set { '~' } else { '*' }, items.len());
                items.iter().for_each(|item| item.encode(protocol, out));
            }
            Reply::Map(pairs) => {
                match protocol {
                    Protocol::Resp2 => header(out, '*', pairs.len() * 2),
                    Protocol::Resp3 => header(out, '%', pairs.len()),
                }
                for (key, value) in pairs {
                    key.encode(protocol, out);
                    value.encode(protocol, out);
                }
            }
            Reply::Double(number) if is_resp3 => header(out, ',', format_double(*number)),
            Reply::Double(number) => bulk(out, '$', &[], format_double(*number).as_bytes()),
            Reply::Boolean(value) if is_resp3 => header(out, '#', if *value { 't' } else { 'f' }),
            Reply::Boolean(value) => header(out, ':', u8::from(*value)),
            Reply::BigNumber(digits) if is_resp3 => line(out, b'(', digits),
            Reply::Verbatim { format, text } if is_resp3 => bulk(out, '=', &[format[0], format[1], format[2], b':'], text),
            Reply::BigNumber(text) | Reply::Verbatim { text, .. } => bulk(out, '$', &[], text),
        }
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Null, Reply::Bulk)
    }
}

/// Formats a number as Redis 7.0 does, with C's `%.17g`.
pub fn format_double(number: f64) -> String {
    const DIGITS: i32 = 17;
    if number.is_nan() {
        return "nan".into();
    }
    if number.is_infinite() || (number.fract() == 0.0 && number.abs() < 1e15) {
        return number.to_string();
    }
    let scientific = format!("{number:.*e}", DIGITS as usize - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    if (-4..DIGITS).contains(&exponent) {
        trim_fraction(&format!("{number:.*}", (DIGITS - 1 - exponent) as usize)).into()
    } else {
        format!("{}e{exponent:+03}", trim_fraction(mantissa))
    }
}

/// Removes the zeros at the end of a fraction, and the point if no digit follows it.
pub(crate) fn trim_fraction(text: &str) -> &str {
    if text.contains('.') {
        text.trim_end_matches('0').trim_end_matches('.')
    } else {
        text
    }
}

fn header(out: &mut Vec<u8>, kind: char, value: impl std::fmt::Display) {
    write!(out, "{kind}{value}\r\n").expect("writing to a vector cannot fail");
}

/// Writes a reply of one line. Line breaks in `text` become spaces, because they would end the reply.
fn line(out: &mut Vec<u8>, kind: u8, text: &[u8]) {
    out.push(kind);
    out.extend(
        text.iter()
            .map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }),
    );
    out.extend_from_slice(b"\r\n");
}

fn bulk(out: &mut Vec<u8>, kind: char, prefix: &[u8], data: &[u8]) {
    header(out, kind, prefix.len() + data.len());
    out.extend_from_slice(prefix);
    out.extend_from_slice(data);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(reply: &Reply, protocol: Protocol) -> String {
        let mut out = Vec::new();
        reply.encode(protocol, &mut out);
        String::from_utf8(out).expect("is text")
    }

    #[test]
    fn resp3_types_are_converted_for_resp2() {
        let reply = Reply::Map(vec![(
            Reply::Double(1.5),
            Reply::Set(vec![Reply::NullArray, Reply::Boolean(true)]),
        )]);
        assert_eq!(encoded(&reply, Protocol::Resp2), "*2\r\n$3\r\n1.5\r\n*2\r\n*-1\r\n:1\r\n");
        assert_eq!(encoded(&reply, Protocol::Resp3), "%1\r\n,1.5\r\n~2\r\n_\r\n#t\r\n");
    }

    #[test]
    fn an_error_cannot_contain_a_line_break() {
        assert_eq!(encoded(&Reply::error("ERR a\r\n+OK"), Protocol::Resp2), "-ERR a  +OK\r\n");
    }

    #[test]
    fn doubles_have_seventeen_digits() {
        for (number, text) in [
            (3.0, "3"),
            (0.1, "0.10000000000000001"),
            (1e16, "10000000000000000"),
            (1e17, "1e+17"),
            (-1.5e-7, "-1.4999999999999999e-07"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_eq!(format_double(number), text);
        }
    }
}
