//! The `VECTOR` type. Its binary form is a `u32` count followed by that many `f32`, all little-endian.

use std::cmp::Ordering;

use crate::value::compare_reals;
use crate::{Error, Result, limits};

/// Validates the vector at the start of `input`, and takes it off.
pub fn split<'a>(input: &mut &'a [u8]) -> Result<&'a [u8]> {
    let truncated = || Error::malformed("vector: the value is truncated");
    let count = u32::from_le_bytes(*input.first_chunk().ok_or_else(truncated)?) as usize;
    if count > limits::VECTOR_DIMENSIONS {
        return Err(Error::limit("a vector", limits::VECTOR_DIMENSIONS, "dimensions"));
    }
    input.split_off(..4 + 4 * count).ok_or_else(truncated)
}

/// Returns the binary form of a vector.
pub fn encode(elements: &[f32]) -> Vec<u8> {
    let mut out = (elements.len() as u32).to_le_bytes().to_vec();
    out.extend(elements.iter().flat_map(|element| element.to_le_bytes()));
    out
}

/// Formats a vector as `[1,2.5]`.
pub fn to_text(vector: &[u8]) -> String {
    let elements: Vec<_> = elements(vector).map(|element| element.to_string()).collect();
    format!("[{}]", elements.join(","))
}

pub(crate) fn elements(vector: &[u8]) -> impl ExactSizeIterator<Item = f32> + Clone {
    vector[4..].as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes))
}

pub(crate) fn compare(a: &[u8], b: &[u8]) -> Ordering {
    let mut orders = elements(a).zip(elements(b)).map(|(a, b)| compare_reals(a.into(), b.into()));
    orders.find(|order| order.is_ne()).unwrap_or(a.len().cmp(&b.len()))
}

pub(crate) fn write_group_key(vector: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&vector[..4]);
    // Adding zero turns -0.0 into 0.0.
    out.extend(elements(vector).flat_map(|element| (element + 0.0).to_le_bytes()));
}
