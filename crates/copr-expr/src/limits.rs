//! Limits on the stack, memory and CPU time that an expression may use.

use crate::{Error, Result};

/// Nesting depth of an expression. Decoding, building and evaluating at this depth fit a stack of 2 MiB.
pub const EXPRESSION_DEPTH: usize = 1000;
/// Size of one computed string or JSON value. This is TiDB's default `max_allowed_packet`.
pub const VALUE_BYTES: usize = 64 << 20;
/// Size of the intermediate results that one expression holds for one batch.
pub const BATCH_BYTES: usize = 256 << 20;
/// Work of one function on one row, for functions that can take more than linear time. A step is about one byte comparison.
pub const STEPS: usize = 1 << 28;
/// Nesting depth of a JSON document, as in MySQL.
pub const JSON_DEPTH: usize = 100;
/// Size of a JSON text that is parsed. The binary form can be 7 times larger.
pub const JSON_TEXT_BYTES: usize = 16 << 20;
/// Number of legs in a JSON path.
pub const JSON_PATH_LEGS: usize = 256;
/// Size of a `LIKE` pattern.
pub const LIKE_PATTERN_BYTES: usize = 1 << 20;
/// Size of a regular expression.
pub const REGEXP_BYTES: usize = 64 << 10;
/// Size of a compiled regular expression.
pub const REGEXP_COMPILED_BYTES: usize = 4 << 20;
/// Number of elements in a vector, as in TiDB.
pub const VECTOR_DIMENSIONS: usize = 16383;

/// Fails if `bytes` exceeds `limit`, the memory of a request.
#[inline]
pub fn check_memory(bytes: usize, limit: usize) -> Result<()> {
    if bytes > limit {
        return Err(Error::limit(
            "the memory of a request",
            limit,
            "bytes (read-pool.request-memory)",
        ));
    }
    Ok(())
}
