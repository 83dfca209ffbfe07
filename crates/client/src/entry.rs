//! Expiries, and values with their metadata.

use std::time::{Duration, SystemTime};

use base::Ts;
use base::expiry::{Ttl, milliseconds};
use bytes::Bytes;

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

/// A key with its value and the value's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    /// When the value was committed, for [`Check::commit_ts`](crate::Check::commit_ts). Zero for a transaction's own write, and
    /// if TiKV does not report it.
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

/// Copies the expiry of an [`Entry`] or a [`Change`](crate::Change).
impl From<Option<SystemTime>> for Expiry {
    fn from(time: Option<SystemTime>) -> Expiry {
        time.map_or(Expiry::Never, Expiry::At)
    }
}

impl Expiry {
    /// Returns `None` if the key keeps its expiry.
    pub(crate) fn ttl(self) -> Option<Ttl> {
        match self {
            Expiry::Never => Some(Ttl::Never),
            Expiry::After(ttl) => Some(Ttl::Exactly(milliseconds(ttl))),
            Expiry::At(time) => Some(Ttl::Until(Some(time).into())),
            Expiry::Keep => None,
        }
    }
}

impl Entry {
    /// Returns [`Entry::expires_at`] in milliseconds since the Unix epoch.
    pub fn expires_at_ms(&self) -> Option<u64> {
        base::expiry::Expiry::from(self.expires_at).ms()
    }

    /// Returns the TTL with which a put keeps this expiry.
    pub(crate) fn ttl(&self) -> Ttl {
        base::expiry::Expiry::from(self.expires_at).into()
    }
}
