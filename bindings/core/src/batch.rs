//! Builds checks, mutations and expiries from the flat forms that other languages pass.

use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::{Check, Mutation};

use crate::Failure;

/// When a transactional value expires. The client rejects a zero time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Never,
    /// A TTL, which counts from the start of the transaction.
    After(Duration),
    /// Seconds since the Unix epoch.
    At(u64),
}

impl Expiry {
    /// Fails if both forms are given.
    pub fn new(ttl: Option<Duration>, expires_at: Option<u64>) -> Result<Expiry, Failure> {
        match (ttl, expires_at) {
            (None, None) => Ok(Expiry::Never),
            (Some(ttl), None) => Ok(Expiry::After(ttl)),
            (None, Some(expires_at)) => Ok(Expiry::At(expires_at)),
            (Some(_), Some(_)) => Err(Failure::configuration(
                "a write has both a TTL and an expiry time: pass only one".into(),
            )),
        }
    }
}

/// Builds a check. The kinds are 0 exists, 1 absent, 2 value and 3 commit timestamp. It ignores the fields of other kinds.
pub fn check(kind: u32, key: Bytes, value: Bytes, commit_ts: u64) -> Result<Check, Failure> {
    match kind {
        0 => Ok(Check::exists(key)),
        1 => Ok(Check::absent(key)),
        2 => Ok(Check::value(key, value)),
        3 => Ok(Check::commit_ts(key, Ts(commit_ts))),
        _ => Err(Failure::configuration(format!("a check has kind {kind}: expected 0 to 3"))),
    }
}

/// Builds a mutation. The kinds are 0 put, 1 delete, 2 add, 3 min and 4 max. It ignores the fields of other kinds.
pub fn mutation(kind: u32, key: Bytes, value: Bytes, operand: i64, expiry: Expiry) -> Result<Mutation, Failure> {
    let mutation = match kind {
        0 => Mutation::put(key, value),
        1 => Mutation::delete(key),
        2 => Mutation::add(key, operand),
        3 => Mutation::min(key, operand),
        4 => Mutation::max(key, operand),
        _ => return Err(Failure::configuration(format!("a mutation has kind {kind}: expected 0 to 4"))),
    };
    Ok(match expiry {
        Expiry::Never => mutation,
        Expiry::After(ttl) => mutation.with_ttl(ttl),
        Expiry::At(expires_at) => mutation.until(expires_at),
    })
}
