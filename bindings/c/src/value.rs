//! The C representations of bytes, ranges and strings.

use std::ffi::{CStr, c_char};

use binding::{Bytes, Failure, ScanRequest};

/// Borrowed bytes, which may contain zeros. `data` may be NULL if `len` is 0.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Slice {
    pub data: *const u8,
    pub len: usize,
}

/// A key and its value.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Pair {
    pub key: Slice,
    pub value: Slice,
}

/// The range and options of a scan.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ScanRange {
    /// The first key.
    pub start: Slice,
    /// The first key after the range; empty for no bound.
    pub end: Slice,
    /// The maximum number of pairs; NULL for all.
    pub limit: *const u64,
    /// Scans in descending key order.
    pub reverse: bool,
    /// Returns keys with empty values.
    pub keys_only: bool,
}

/// Returns the range of all keys that start with `prefix`. Its other fields are zero. It points to `prefix` and to `end`, a buffer
/// of `prefix.len` bytes, which must both stay valid until the scan is created.
///
/// # Safety
/// `prefix` must be readable, and `end` must be writable for `prefix.len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_prefix_range(prefix: Slice, end: *mut u8) -> ScanRange {
    // SAFETY: guaranteed by the caller.
    let bound = binding::prefix_range(unsafe { prefix.copy() }).end;
    if !bound.is_empty() {
        // SAFETY: the bound is not longer than the prefix, so it fits in the caller's buffer.
        unsafe { end.copy_from_nonoverlapping(bound.as_ptr(), bound.len()) };
    }
    ScanRange {
        start: prefix,
        end: Slice {
            data: end,
            len: bound.len(),
        },
        limit: std::ptr::null(),
        reverse: false,
        keys_only: false,
    }
}

impl Slice {
    pub(crate) fn of(bytes: &[u8]) -> Slice {
        Slice {
            data: bytes.as_ptr(),
            len: bytes.len(),
        }
    }

    /// Copies the bytes.
    ///
    /// # Safety
    /// `data` must point to `len` bytes.
    pub(crate) unsafe fn copy(self) -> Bytes {
        if self.len == 0 {
            return Bytes::new();
        }
        assert!(
            !self.data.is_null(),
            "the byte pointer is NULL, but its length is {}",
            self.len
        );
        // SAFETY: the pointer is not null, and the caller guarantees `len` bytes.
        Bytes::copy_from_slice(unsafe { std::slice::from_raw_parts(self.data, self.len) })
    }
}

impl ScanRange {
    /// Copies the range.
    ///
    /// # Safety
    /// `range` must be NULL or valid, with bounds that [`Slice::copy`] may read.
    pub(crate) unsafe fn copy(range: *const ScanRange) -> ScanRequest {
        assert!(!range.is_null(), "the range is NULL");
        // SAFETY: the pointer is not null, and the caller guarantees that it is valid.
        let range = unsafe { *range };
        // SAFETY: the caller guarantees that the bounds and the limit are readable.
        let (start, end, limit) = unsafe { (range.start.copy(), range.end.copy(), range.limit.as_ref()) };
        ScanRequest::new(start, end, limit.copied().unwrap_or(u64::MAX), range.reverse, range.keys_only)
    }
}

/// Copies `count` keys.
///
/// # Safety
/// `keys` must point to `count` slices that [`Slice::copy`] may read.
pub(crate) unsafe fn copy_keys(keys: *const Slice, count: usize) -> Vec<Bytes> {
    // SAFETY: guaranteed by the caller.
    let keys = unsafe { array(keys, count) };
    // SAFETY: the caller guarantees this for each item.
    keys.iter().map(|key| unsafe { key.copy() }).collect()
}

/// Copies `count` pairs.
///
/// # Safety
/// `pairs` must point to `count` pairs whose keys and values [`Slice::copy`] may read.
pub(crate) unsafe fn copy_pairs(pairs: *const Pair, count: usize) -> Vec<(Bytes, Bytes)> {
    // SAFETY: guaranteed by the caller.
    let pairs = unsafe { array(pairs, count) };
    // SAFETY: the caller guarantees this for each item.
    let copy = |pair: &Pair| unsafe { (pair.key.copy(), pair.value.copy()) };
    pairs.iter().map(copy).collect()
}

/// Copies the value, or returns `None` if it is NULL.
///
/// # Safety
/// `value` must be NULL or point to bytes that [`Slice::copy`] may read.
pub(crate) unsafe fn copy_optional(value: *const Slice) -> Option<Bytes> {
    // SAFETY: the caller guarantees that the pointer is NULL or valid.
    unsafe { value.as_ref().map(|value| value.copy()) }
}

/// Copies a string. NULL is the empty string.
///
/// # Safety
/// `text` must be NULL or end with a zero byte.
pub(crate) unsafe fn copy_text(text: *const c_char) -> Result<String, Failure> {
    if text.is_null() {
        return Ok(String::new());
    }
    // SAFETY: the pointer is not null, and the caller guarantees the terminating zero.
    let text = unsafe { CStr::from_ptr(text) };
    let text = text.to_str().map(str::to_owned);
    text.map_err(|_| Failure::configuration("a string is not valid UTF-8".into()))
}

/// # Safety
/// `items` must point to `count` items.
pub(crate) unsafe fn array<'a, T>(items: *const T, count: usize) -> &'a [T] {
    if count == 0 {
        return &[];
    }
    assert!(!items.is_null(), "an array is NULL, but its length is {count}");
    // SAFETY: the pointer is not null, and the caller guarantees `count` items.
    unsafe { std::slice::from_raw_parts(items, count) }
}
