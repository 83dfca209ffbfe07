//! Expiries, and values with their metadata.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base::Ts;
use base::expiry::{self, Ttl};
use bytes::Bytes;

use crate::{ExactEntry, Mutation};

/// When a value expires, to the millisecond. A [`Duration`] and a [`SystemTime`] convert to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Never,
    /// This long after the commit. A write with a zero TTL fails.
    After(Duration),
    At(SystemTime),
    /// An existing key keeps its expiry, and a new one is permanent.
    Keep,
}

/// A value with its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    pub value: Bytes,
    /// When the value was committed, for [`Check::commit_ts`](crate::Check::commit_ts). Zero for a transaction's own write.
    pub commit_ts: Ts,
    pub expires_at: Option<SystemTime>,
}

impl From<Duration> for Expiry {
    fn from(ttl: Duration) -> Expiry {
        Expiry::After(ttl)
    }
}

impl From<SystemTime> for Expiry {
    fn from(time: SystemTime) -> Expiry {
        Expiry::At(time)
    }
}

impl Expiry {
    /// Returns `None` if the key keeps its expiry.
    pub(super) fn ttl(self) -> Option<Ttl> {
        match self {
            Expiry::Never => Some(Ttl::Never),
            Expiry::After(ttl) => Some(Ttl::Exactly(milliseconds(ttl))),
            Expiry::At(time) => Some(Ttl::Until(expiry::Expiry::from_ms(unix_ms(time)))),
            Expiry::Keep => None,
        }
    }

    pub(super) fn apply_to(self, put: Mutation) -> Mutation {
        match self {
            Expiry::Never => put,
            Expiry::After(ttl) => put.with_ttl_ms(milliseconds(ttl)),
            Expiry::At(time) => put.until_ms(unix_ms(time)),
            Expiry::Keep => put.keep_ttl(),
        }
    }
}

impl Entry {
    pub(super) fn new(exact: ExactEntry) -> Entry {
        Entry {
            value: exact.entry.value,
            commit_ts: exact.entry.commit_ts,
            expires_at: exact.expires_at_ms.map(|ms| UNIX_EPOCH + Duration::from_millis(ms)),
        }
    }
}

/// Rounds up, so that a value never expires early.
fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// A time before the epoch becomes zero, which a write rejects.
fn unix_ms(time: SystemTime) -> u64 {
    milliseconds(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}
