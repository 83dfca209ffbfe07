//! Builds checks, mutations and expiries from the flat forms that other languages pass.

use std::time::{Duration, UNIX_EPOCH};

use base::Ts;
use base::apply::decode_counter;
use bytes::Bytes;
use client::{Check, Expiry, Mutation};

use crate::Failure;

/// Builds an expiry. The kinds are 0 never, 1 a TTL, 2 a time since the Unix epoch and 3 the key's current one. The client rejects
/// a zero time.
pub fn expiry(kind: u32, milliseconds: u64) -> Result<Expiry, Failure> {
    let time = Duration::from_millis(milliseconds);
    match kind {
        0 => Ok(Expiry::Never),
        1 => Ok(Expiry::After(time)),
        2 => Ok(Expiry::At(UNIX_EPOCH + time)),
        3 => Ok(Expiry::Keep),
        _ => Err(Failure::configuration(format!("an expiry has kind {kind}: expected 0 to 3"))),
    }
}

/// Builds a check. The kinds are 0 exists, 1 absent, 2 value, 3 commit timestamp, 4 at least and 5 at most. The last two have
/// their bound in `value`, as a counter. It ignores the fields of other kinds.
pub fn check(kind: u32, key: Bytes, value: Bytes, commit_ts: u64) -> Result<Check, Failure> {
    let bound = || {
        let bound = decode_counter(&value);
        bound.map_err(|_| Failure::configuration("the bound of a check is not a signed 64-bit integer in decimal digits".into()))
    };
    match kind {
        0 => Ok(Check::exists(key)),
        1 => Ok(Check::absent(key)),
        2 => Ok(Check::value(key, value)),
        3 => Ok(Check::commit_ts(key, Ts(commit_ts))),
        4 => Ok(Check::at_least(key, bound()?)),
        5 => Ok(Check::at_most(key, bound()?)),
        _ => Err(Failure::configuration(format!("a check has kind {kind}: expected 0 to 5"))),
    }
}

/// Builds a mutation. The kinds are 0 put, 1 delete, 2 add, 3 min, 4 max and 5 a put that keeps the TTL. It ignores the fields
/// of other kinds.
pub fn mutation(kind: u32, key: Bytes, value: Bytes, operand: i64, expiry: Expiry) -> Result<Mutation, Failure> {
    let mutation = match kind {
        0 => Mutation::put(key, value),
        1 => Mutation::delete(key),
        2 => Mutation::add(key, operand),
        3 => Mutation::min(key, operand),
        4 => Mutation::max(key, operand),
        5 => Mutation::put(key, value).keep_ttl(),
        _ => return Err(Failure::configuration(format!("a mutation has kind {kind}: expected 0 to 5"))),
    };
    Ok(mutation.with_ttl(expiry))
}
