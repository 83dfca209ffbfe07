//! Tuples and their elements, and the conversions from Rust's types.

use bytes::Bytes;

use super::trim_zeros;

/// A sequence of elements. Rust's tuples of up to eight convert to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tuple(pub Vec<Element>);

/// Elements of different types sort in the order of these variants. The two for integers count as one type.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    Null,
    Bytes(Bytes),
    Text(String),
    Tuple(Tuple),
    Int(i128),
    BigInt(BigInt),
    Float(f32),
    Double(f64),
    Bool(bool),
    Uuid([u8; 16]),
}

/// An integer beyond `i128`, from [`Element::integer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BigInt {
    is_negative: bool,
    magnitude: Vec<u8>,
}

impl Element {
    /// Returns the integer with a big-endian magnitude, or `None` if that needs more than 255 bytes.
    pub fn integer(is_negative: bool, magnitude: &[u8]) -> Option<Element> {
        let (magnitude, sign) = (trim_zeros(magnitude), if is_negative { -1 } else { 1 });
        let append = |number: i128, byte: &u8| number.checked_mul(256)?.checked_add(sign * i128::from(*byte));
        if let Some(number) = magnitude.iter().try_fold(0, append) {
            return Some(Element::Int(number));
        }
        let magnitude = (magnitude.len() <= 255).then(|| magnitude.to_vec())?;
        Some(Element::BigInt(BigInt { is_negative, magnitude }))
    }
}

impl BigInt {
    pub fn is_negative(&self) -> bool {
        self.is_negative
    }

    /// Returns the absolute value, big-endian and without leading zeros.
    pub fn magnitude(&self) -> &[u8] {
        &self.magnitude
    }
}

macro_rules! elements_from {
    ($($($type:ty),+ => |$value:ident| $element:expr;)+) => {$($(
        impl From<$type> for Element {
            fn from($value: $type) -> Element {
                $element
            }
        }
    )+)+};
}

elements_from! {
    Bytes => |bytes| Element::Bytes(bytes);
    Vec<u8> => |bytes| Element::Bytes(bytes.into());
    &[u8] => |bytes| Element::Bytes(Bytes::copy_from_slice(bytes));
    String => |text| Element::Text(text);
    &str, &String => |text| Element::Text(text.into());
    Tuple => |tuple| Element::Tuple(tuple);
    i128 => |number| Element::Int(number);
    i8, i16, i32, i64, u8, u16, u32, u64 => |number| Element::Int(number.into());
    isize, usize => |number| Element::Int(number as i128);
    u128 => |number| Element::integer(false, &number.to_be_bytes()).expect("16 bytes fit");
    f32 => |number| Element::Float(number);
    f64 => |number| Element::Double(number);
    bool => |is_true| Element::Bool(is_true);
}

impl<const N: usize> From<&[u8; N]> for Element {
    fn from(bytes: &[u8; N]) -> Element {
        bytes.as_slice().into()
    }
}

impl<T: Into<Element>> From<Option<T>> for Element {
    fn from(option: Option<T>) -> Element {
        option.map_or(Element::Null, Into::into)
    }
}

macro_rules! tuples_from {
    ($(($($value:ident: $type:ident),*))+) => {$(
        impl<$($type: Into<Element>),*> From<($($type,)*)> for Tuple {
            fn from(($($value,)*): ($($type,)*)) -> Tuple {
                Tuple(vec![$($value.into()),*])
            }
        }

        impl<$($type: Into<Element>),*> From<($($type,)*)> for Element {
            fn from(tuple: ($($type,)*)) -> Element {
                Element::Tuple(tuple.into())
            }
        }
    )+};
}

tuples_from! {
    ()
    (a: A)
    (a: A, b: B)
    (a: A, b: B, c: C)
    (a: A, b: B, c: C, d: D)
    (a: A, b: B, c: C, d: D, e: E)
    (a: A, b: B, c: C, d: D, e: E, f: F)
    (a: A, b: B, c: C, d: D, e: E, f: F, g: G)
    (a: A, b: B, c: C, d: D, e: E, f: F, g: G, h: H)
}
