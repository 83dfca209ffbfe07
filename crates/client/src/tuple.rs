//! Tuples as keys, in FoundationDB's encoding. Packed tuples sort by their elements, and need no separators or padding.
//!
//! ```
//! use client::tuple::{self, Element};
//!
//! let key = tuple::pack(("user", 10));
//! assert!(tuple::pack(("user", 9)) < key && tuple::range(("user",)).contains(&key));
//! assert_eq!(tuple::unpack(&key)?.0[1], Element::Int(10));
//! # Ok::<(), tuple::UnpackError>(())
//! ```
//!
//! Each element is a type code and a body. For example, `("a", 300)` is `02 61 00`, `16 01 2c`.
//!
//! - A string or a nested tuple ends with a zero byte. A zero within it, which is also the code of null, is followed by `ff`.
//! - The code of an integer includes its length, so that longer ones sort further from zero. A negative one is inverted.
//! - A float has its sign bit inverted, or all bits if it is negative.

mod decode;
mod element;

use bytes::Bytes;

pub use self::decode::{UnpackError, unpack};
pub use self::element::{BigInt, Element, Tuple};
use crate::KeyRange;

/// [`unpack`] rejects tuples that are nested more deeply, in all languages.
pub const DEPTH_MAX: usize = 32;

const NULL: u8 = 0x00;
const BYTES: u8 = 0x01;
const TEXT: u8 = 0x02;
const NESTED: u8 = 0x05;
const LONG_NEGATIVE: u8 = 0x0b;
const ZERO: u8 = 0x14;
const LONG_POSITIVE: u8 = 0x1d;
const FLOAT: u8 = 0x20;
const DOUBLE: u8 = 0x21;
const FALSE: u8 = 0x26;
const TRUE: u8 = 0x27;
const UUID: u8 = 0x30;
const ESCAPE: u8 = 0xff;

/// Returns the key of a tuple.
pub fn pack(tuple: impl Into<Tuple>) -> Bytes {
    let mut key = Vec::new();
    for element in &tuple.into().0 {
        encode(element, &mut key);
    }
    key.into()
}

/// Returns the keys of the longer tuples that begin with `prefix`. Unlike a byte prefix, that of `("a",)` excludes `("a\0b",)`.
pub fn range(prefix: impl Into<Tuple>) -> KeyRange {
    let key = pack(prefix);
    KeyRange::from([&key[..], &[0x00]].concat()..[&key[..], &[0xff]].concat())
}

fn encode(element: &Element, key: &mut Vec<u8>) {
    match element {
        Element::Null => key.push(NULL),
        Element::Bytes(bytes) => encode_string(BYTES, bytes, key),
        Element::Text(text) => encode_string(TEXT, text.as_bytes(), key),
        Element::Tuple(Tuple(elements)) => {
            key.push(NESTED);
            for element in elements {
                encode(element, key);
                key.extend(matches!(element, Element::Null).then_some(ESCAPE));
            }
            key.push(0);
        }
        Element::Int(number) => encode_integer(*number < 0, trim_zeros(&number.unsigned_abs().to_be_bytes()), key),
        Element::BigInt(number) => encode_integer(number.is_negative(), number.magnitude(), key),
        Element::Float(number) => {
            key.push(FLOAT);
            key.extend(flip_float(number.to_be_bytes(), number.is_sign_negative()));
        }
        Element::Double(number) => {
            key.push(DOUBLE);
            key.extend(flip_float(number.to_be_bytes(), number.is_sign_negative()));
        }
        Element::Bool(is_true) => key.push(if *is_true { TRUE } else { FALSE }),
        Element::Uuid(bytes) => {
            key.push(UUID);
            key.extend(bytes);
        }
    }
}

fn encode_string(code: u8, bytes: &[u8], key: &mut Vec<u8>) {
    key.push(code);
    for &byte in bytes {
        key.push(byte);
        key.extend((byte == 0).then_some(ESCAPE));
    }
    key.push(0);
}

fn encode_integer(is_negative: bool, magnitude: &[u8], key: &mut Vec<u8>) {
    let length = u8::try_from(magnitude.len()).expect("`Element::integer` limits the length");
    match (is_negative, length) {
        (false, ..=8) => key.push(ZERO + length),
        (true, ..=8) => key.push(ZERO - length),
        (false, _) => key.extend([LONG_POSITIVE, length]),
        (true, _) => key.extend([LONG_NEGATIVE, !length]),
    }
    key.extend(magnitude.iter().map(|&byte| if is_negative { !byte } else { byte }));
}

fn trim_zeros(magnitude: &[u8]) -> &[u8] {
    &magnitude[magnitude.iter().take_while(|byte| **byte == 0).count()..]
}

/// Converts between IEEE 754 and bytes that sort by value.
fn flip_float<const N: usize>(mut bytes: [u8; N], is_negative: bool) -> [u8; N] {
    if is_negative {
        return bytes.map(|byte| !byte);
    }
    bytes[0] ^= 0x80;
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_their_bytes() {
        let key = pack(("a\0", b"b", (None::<i32>, true), -300, 1.0));
        assert_eq!(
            key,
            b"\x02a\0\xff\0\x01b\0\x05\0\xff\x27\0\x12\xfe\xd3\x21\xbf\xf0\0\0\0\0\0\0"[..]
        );
    }

    #[test]
    fn keys_sort_by_type_and_value_and_unpack_again() {
        let big = |is_negative| Element::integer(is_negative, &[0xff; 255]).expect("it fits");
        let rows = [
            Tuple::from((Element::Null, b"", b"\xff", "", "a", "a\0", "é")),
            Tuple::from(((), (Element::Null,), (1,), (1, 1), (2,))),
            Tuple::from((big(true), i128::MIN, i64::MIN, -256, -255, -1, 0)),
            Tuple::from((9, 10, 256, u64::MAX, i128::MAX, u128::MAX, big(false))),
            Tuple::from((-1f32, 1f32, f64::NEG_INFINITY, -0.0, 0.0, 0.5)),
            Tuple::from((false, true, Element::Uuid([0; 16]))),
        ];
        let keys = Vec::from_iter(rows.iter().flat_map(|row| &row.0).map(|element| pack((element.clone(),))));
        assert!(keys.is_sorted_by(|a, b| a < b), "{keys:?}");
        for row in rows {
            assert_eq!(unpack(&pack(row.clone())), Ok(row));
        }
        assert_eq!(Element::integer(false, &[1; 256]), None);
    }

    #[test]
    fn a_range_has_only_longer_tuples() {
        let keys = [pack(("a",)), pack(("a", Element::Null)), pack(("a", true)), pack(("a\0b",))];
        assert_eq!(keys.map(|key| range(("a",)).contains(&key)), [false, true, true, false]);
    }

    #[test]
    fn other_keys_are_rejected() {
        for key in [
            &b"user"[..],
            b"\x02a",
            b"\x02\xc3\0",
            b"\x16\x01",
            b"\x1d",
            b"\x05\0\xff",
            &[NESTED; 100_000],
        ] {
            assert!(unpack(key).is_err(), "{key:?}");
        }
    }
}
