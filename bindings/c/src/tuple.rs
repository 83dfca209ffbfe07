//! Tuples as keys.

use std::panic::AssertUnwindSafe;
use std::ptr::{null, null_mut};

use binding::Bytes;
use binding::tuple::{self, Element, Tuple};

use crate::handle::{boxed, free};
use crate::result::write_output;
use crate::value::{ScanRange, Slice, array};

/// The type of a tuple's element, and the fields that it uses.
#[repr(C)]
#[derive(Clone, Copy)]
pub enum ElementKindCode {
    Null = 0,
    /// `bytes`.
    Bytes = 1,
    /// `bytes`, in UTF-8.
    Text = 2,
    /// A nested tuple, whose key is `bytes`.
    Tuple = 3,
    /// `integer`.
    Integer = 4,
    /// An integer beyond `int64_t`. `bytes` is its big-endian magnitude of up to 255 bytes, and `integer` is its sign, 1 or -1.
    BigInteger = 5,
    /// `real`, stored in 32 bits.
    Float = 6,
    /// `real`.
    Double = 7,
    /// `integer`, which is 0 or 1.
    Bool = 8,
    /// 16 `bytes`.
    Uuid = 9,
}

/// All kinds, in numeric order.
const KINDS: [ElementKindCode; 10] = {
    use ElementKindCode::*;
    [Null, Bytes, Text, Tuple, Integer, BigInteger, Float, Double, Bool, Uuid]
};

/// One element of a tuple.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ElementParts {
    /// A `ferrite_element_kind`.
    pub kind: u32,
    pub bytes: Slice,
    pub integer: i64,
    pub real: f64,
}

/// A tuple and its key, which sorts by the elements. Data read from it is valid until it is freed.
pub struct TupleHandle {
    key: Bytes,
    start: Bytes,
    end: Bytes,
    /// These point into `_bodies`.
    elements: Vec<ElementParts>,
    _bodies: Vec<Bytes>,
}

/// Creates a tuple. Returns NULL if an element is invalid, such as text that is not UTF-8, or if it is nested too deeply.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_tuple_pack(elements: *const ElementParts, count: usize) -> *mut TupleHandle {
    TupleHandle::boxed(|| {
        // SAFETY: the caller follows the rules at the top of the header.
        let elements: Option<Vec<Element>> = unsafe { array(elements, count).iter().map(|parts| parts.copy()).collect() };
        Some(tuple::pack(Tuple(elements?)))
    })
}

/// Returns the tuple of a key, or NULL if the key is not a tuple.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_tuple_unpack(key: Slice) -> *mut TupleHandle {
    // SAFETY: the caller follows the rules at the top of the header.
    TupleHandle::boxed(|| Some(unsafe { key.copy() }))
}

/// Returns the key of a tuple. For NULL, it returns bytes that every call rejects.
///
/// # Safety
/// `tuple` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_tuple_key(tuple: *const TupleHandle) -> Slice {
    // SAFETY: guaranteed by the caller.
    slice_of(unsafe { tuple.as_ref() }.map(|tuple| &tuple.key))
}

/// Returns the range of the longer tuples that begin with this one. For NULL, it returns bounds that every call rejects.
///
/// # Safety
/// `tuple` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_tuple_range(tuple: *const TupleHandle) -> ScanRange {
    // SAFETY: guaranteed by the caller.
    let tuple = unsafe { tuple.as_ref() };
    ScanRange {
        start: slice_of(tuple.map(|tuple| &tuple.start)),
        end: slice_of(tuple.map(|tuple| &tuple.end)),
        limit: std::ptr::null(),
        reverse: false,
        keys_only: false,
    }
}

/// Returns the elements of a tuple, and stores their number in `count`.
///
/// # Safety
/// `tuple` must be NULL or not freed yet; `count` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_tuple_elements(tuple: *const TupleHandle, count: *mut usize) -> *const ElementParts {
    // SAFETY: guaranteed by the caller.
    let elements = unsafe { tuple.as_ref() }
        .map(|tuple| tuple.elements.as_slice())
        .unwrap_or_default();
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(count, Some(elements.len())) };
    elements.as_ptr()
}

/// Frees a tuple.
///
/// # Safety
/// `tuple` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_tuple_free(tuple: *mut TupleHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(tuple) }
}

/// Empty bytes must not stand in for an invalid tuple: as bounds, they would select all keys.
fn slice_of(bytes: Option<&Bytes>) -> Slice {
    bytes.map_or(Slice { data: null(), len: 1 }, |bytes| Slice::of(bytes))
}

impl TupleHandle {
    /// `make_key` unwinds only if a required pointer is NULL.
    fn boxed(make_key: impl FnOnce() -> Option<Bytes>) -> *mut TupleHandle {
        let key = std::panic::catch_unwind(AssertUnwindSafe(make_key)).ok().flatten();
        key.and_then(TupleHandle::unpack).map_or(null_mut(), boxed)
    }

    fn unpack(key: Bytes) -> Option<TupleHandle> {
        let unpacked = tuple::unpack(&key).ok()?;
        let range = tuple::range(unpacked.clone());
        let (elements, _bodies) = unpacked.0.into_iter().map(ElementParts::of).unzip();
        Some(TupleHandle {
            key,
            start: range.start,
            end: range.end,
            elements,
            _bodies,
        })
    }
}

impl ElementParts {
    /// Also returns the bytes that the parts point to.
    fn of(element: Element) -> (ElementParts, Bytes) {
        use ElementKindCode as Kind;
        let big = |is_negative: bool, magnitude: &[u8]| {
            let sign: i64 = if is_negative { -1 } else { 1 };
            (
                Kind::BigInteger,
                Bytes::from_iter(magnitude.iter().copied().skip_while(|byte| *byte == 0)),
                sign,
                0.0,
            )
        };
        let (kind, body, integer, real): (Kind, Bytes, i64, f64) = match element {
            Element::Null => (Kind::Null, Bytes::new(), 0, 0.0),
            Element::Bytes(bytes) => (Kind::Bytes, bytes, 0, 0.0),
            Element::Text(text) => (Kind::Text, text.into(), 0, 0.0),
            Element::Tuple(nested) => (Kind::Tuple, tuple::pack(nested), 0, 0.0),
            Element::Int(number) => match i64::try_from(number) {
                Ok(number) => (Kind::Integer, Bytes::new(), number, 0.0),
                Err(_) => big(number < 0, &number.unsigned_abs().to_be_bytes()),
            },
            Element::BigInt(number) => big(number.is_negative(), number.magnitude()),
            Element::Float(number) => (Kind::Float, Bytes::new(), 0, number.into()),
            Element::Double(number) => (Kind::Double, Bytes::new(), 0, number),
            Element::Bool(is_true) => (Kind::Bool, Bytes::new(), is_true.into(), 0.0),
            Element::Uuid(bytes) => (Kind::Uuid, Bytes::copy_from_slice(&bytes), 0, 0.0),
        };
        let parts = ElementParts {
            kind: kind as u32,
            bytes: Slice::of(&body),
            integer,
            real,
        };
        (parts, body)
    }

    /// Returns `None` if the element is invalid.
    ///
    /// # Safety
    /// [`Slice::copy`] must be able to read `bytes`, if the kind uses them.
    unsafe fn copy(&self) -> Option<Element> {
        // SAFETY: guaranteed by the caller.
        let bytes = || unsafe { self.bytes.copy() };
        Some(match KINDS.get(self.kind as usize)? {
            ElementKindCode::Null => Element::Null,
            ElementKindCode::Bytes => Element::Bytes(bytes()),
            ElementKindCode::Text => Element::Text(String::from_utf8(bytes().into()).ok()?),
            ElementKindCode::Tuple => Element::Tuple(tuple::unpack(&bytes()).ok()?),
            ElementKindCode::Integer => Element::Int(self.integer.into()),
            ElementKindCode::BigInteger => Element::integer(self.integer < 0, &bytes())?,
            ElementKindCode::Float => Element::Float(self.real as f32),
            ElementKindCode::Double => Element::Double(self.real),
            ElementKindCode::Bool => Element::Bool(self.integer != 0),
            ElementKindCode::Uuid => Element::Uuid(bytes()[..].try_into().ok()?),
        })
    }
}
