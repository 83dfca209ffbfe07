//! Builds checks, mutations and expiries from the flat forms that other languages pass.

use std::time::Duration;

use base::Ts;
use base::apply::decode_counter;
use bytes::Bytes;
use client::{Check, Mutation};

use crate::Failure;

/// When a transactional value expires. The client rejects a zero time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Never,
    /// A TTL, whose expiry is rounded up to a whole second.
    After(Duration),
    /// Seconds since the Unix epoch.
    At(u64),
    /// An exact TTL.
    AfterMs(u64),
    /// Milliseconds since the Unix epoch.
    AtMs(u64),
    /// The key's current expiry.
    Kept,
}

impl Expiry {
    /// Returns the form that is given. Fails if several are.
    pub fn one_of(forms: impl IntoIterator<Item = Option<Expiry>>) -> Result<Expiry, Failure> {
        let mut given = forms.into_iter().flatten();
        match (given.next(), given.next()) {
            (first, None) => Ok(first.unwrap_or(Expiry::Never)),
            _ => Err(Failure::configuration(
                "a write has more than one TTL or expiry time: pass only one".into(),
            )),
        }
    }

    pub(crate) fn apply_to(self, mutation: Mutation) -> Mutation {
        match self {
            Expiry::Never => mutation,
            Expiry::After(ttl) => mutation.with_ttl(ttl),
            Expiry::At(expires_at) => mutation.until(expires_at),
            Expiry::AfterMs(ttl_ms) => mutation.with_ttl_ms(ttl_ms),
            Expiry::AtMs(expires_at_ms) => mutation.until_ms(expires_at_ms),
            Expiry::Kept => mutation.keep_ttl(),
        }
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
    Ok(expiry.apply_to(mutation))
}
