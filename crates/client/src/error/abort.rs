//! [`AbortKind`]: the typed form of the store errors that TiKV's protocol carries only as text.
//!
//! `KeyError.abort` and the `error` field of raw responses are strings. This is the only module that looks inside them. Released
//! clients and PD members match the same markers, so a store must never reword one. A test in `pd_server::gc_driver` checks that
//! each of the store's errors decodes to its kind.

use crate::Error;

/// Why a store rejected or aborted a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AbortKind {
    /// The transaction's pessimistic lock is gone, rolled back or of another type. A new transaction may succeed.
    LockLost,
    /// The timestamp is below the GC safe point. A new transaction may succeed.
    BelowSafePoint,
    /// A compare-and-swap may or may not have been applied. It is not a region error, because clients would retry that.
    Undetermined,
    /// The storage engine failed, or a stored lock or record is corrupt. The request itself is valid.
    StoreFailure,
    /// The store holds data of another API version than the request's.
    ApiVersionMismatch,
    /// The store's API version has no transactions.
    NoTransactions,
    /// A range deletion, a restore or another break in history has made the timestamp unreadable. A new transaction may succeed.
    BrokenHistory,
    /// The keys belong to a standby, or a switchover has fenced them, or the writer is a follower that has been replaced.
    Fenced,
    /// A batch's add, min or max met a value that is not a counter.
    NotNumeric,
    /// A batch's add would overflow its counter.
    Overflow,
    /// The request needs a higher cluster level. At the end of an upgrade, a store learns the new level after PD.
    LevelTooLow,
    /// Any other error, usually an invalid request.
    Other,
    /// A transactional request to an API V2 store has no keyspace. Such a store accepts V1 requests, but only for TiDB's keys.
    MissingKeyspace,
    /// The client's certificate has no grant for the request. A tenant that omits its keyspace gets this too.
    NoGrant,
    /// A [guard](crate::Transaction::guard) did not hold at the commit timestamp.
    GuardFailed,
}

const MARKERS: [(&str, AbortKind); 16] = [
    ("PessimisticLock", AbortKind::LockLost),
    ("LockTypeNotMatch", AbortKind::LockLost),
    ("changed their history", AbortKind::BrokenHistory),
    ("`ferrite ctl promote`", AbortKind::Fenced),
    ("begin anew", AbortKind::BelowSafePoint),
    ("result is undetermined", AbortKind::Undetermined),
    ("storage engine failed", AbortKind::StoreFailure),
    ("is damaged", AbortKind::StoreFailure),
    ("holds data of API", AbortKind::ApiVersionMismatch),
    ("not a transactional key", AbortKind::MissingKeyspace),
    ("does not support transactions", AbortKind::NoTransactions),
    ("that is not a counter", AbortKind::NotNumeric),
    ("would overflow its counter", AbortKind::Overflow),
    ("requires cluster level", AbortKind::LevelTooLow),
    ("has no grant to", AbortKind::NoGrant),
    ("does not hold at the commit", AbortKind::GuardFailed),
];

impl AbortKind {
    /// Decodes the error text of a store's response.
    pub(crate) fn decode(text: &str) -> AbortKind {
        let found = MARKERS.iter().find(|(marker, _)| text.contains(marker));
        found.map_or(AbortKind::Other, |(_, kind)| *kind)
    }
}

impl Error {
    /// Returns why a store rejected or aborted the request, or `None` if this error has another cause.
    pub fn abort_kind(&self) -> Option<AbortKind> {
        if let Some(unsettled) = self.unsettled() {
            return unsettled.last.as_ref()?.abort_kind();
        }
        match self {
            Error::Refused { message } | Error::Aborted { message, .. } => Some(AbortKind::decode(message)),
            Error::DeadlineExceeded { last, .. } | Error::Undetermined { last } => last.as_ref()?.abort_kind(),
            _ => None,
        }
    }
}
