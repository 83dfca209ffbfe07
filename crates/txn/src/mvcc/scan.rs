//! The options of a scan, and when it seeks instead of stepping.

use base::codec;
use bytes::Bytes;
use engine::Cursor;

use super::{Isolation, ReadOptions};
use crate::error::Result;
use crate::key::Key;

/// The options of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// Scans from the last key of the range to the first.
    pub reverse: bool,
    /// Leaves values empty, and does not read long ones.
    pub key_only: bool,
}

/// A scan steps over this many consecutive unneeded records before it seeks. A seek costs as much as a few dozen steps.
pub(super) const SEEK_BOUND: usize = if cfg!(test) { 1 } else { 16 };

/// After this many consecutive keys without a value, a scan asks the engine for the next key that may have one.
pub(super) const EMPTY_KEYS_MAX: usize = if cfg!(test) { 1 } else { 32 };

/// Moves `records` past keys that have no put record, and returns the record at which it is then. `at` is its current record,
/// which must be the first of its key in the direction of the scan.
pub(super) fn skip_keys_without_put(
    records: &mut dyn Cursor,
    at: Option<(Bytes, Bytes)>,
    scan: Scan,
    options: &ReadOptions,
) -> Result<Option<(Bytes, Bytes)>> {
    // A newer delete is a conflict at this isolation level.
    let Some((versioned, _)) = at.as_ref().filter(|_| options.isolation != Isolation::ReadCommittedCheckTs) else {
        return Ok(at);
    };
    let Some(found) = records.find_put(versioned, !scan.reverse)? else {
        return Ok(None);
    };
    // The scan must see all records of the key that was found, because a delete can hide its put.
    let target = match codec::encoded_prefix_len(&found).map(|len| found.slice(..len)) {
        Some(key) if versioned.starts_with(&key) => return Ok(at),
        Some(key) if scan.reverse => Key::from_encoded(key).versions_end(),
        Some(key) => key,
        None => found,
    };
    Ok(if scan.reverse {
        records.seek_for_prev(&target)?
    } else {
        records.seek(&target)?
    })
}
