//! Classifies the key errors of stores.

use base::Ts;
use bytes::Bytes;
use proto::kvrpcpb;

use crate::error::ErrorCode;
use crate::keys::KeyForm;
use crate::{Error, WaitFor};

#[derive(Debug)]
pub(crate) enum KeyFailure {
    /// Another transaction's lock must be resolved.
    Locked(Box<kvrpcpb::LockInfo>),
    Conflict(kvrpcpb::WriteConflict),
    AlreadyExists(Bytes),
    Deadlock(kvrpcpb::Deadlock),
    /// The commit needs a later timestamp.
    CommitTsExpired,
    /// The transaction has neither a lock nor a commit record.
    TxnNotFound,
    /// The transaction's own lock is gone.
    LockNotFound,
    /// The queried key is not the primary.
    PrimaryMismatch,
    /// This transaction failed, but a retry may succeed.
    Aborted(String),
    /// The request is invalid for any transaction.
    Refused(String),
}

impl KeyFailure {
    pub fn of(error: kvrpcpb::KeyError) -> KeyFailure {
        if let Some(lock) = error.locked {
            return KeyFailure::Locked(lock);
        }
        if let Some(conflict) = error.conflict {
            return KeyFailure::Conflict(conflict);
        }
        if let Some(exists) = error.already_exist {
            return KeyFailure::AlreadyExists(exists.key);
        }
        if let Some(deadlock) = error.deadlock {
            return KeyFailure::Deadlock(deadlock);
        }
        if error.commit_ts_expired.is_some() {
            return KeyFailure::CommitTsExpired;
        }
        if error.txn_not_found.is_some() {
            return KeyFailure::TxnNotFound;
        }
        if error.primary_mismatch.is_some() {
            return KeyFailure::PrimaryMismatch;
        }
        // Older TiKV stores report a missing lock only as a `retryable` message.
        if error.txn_lock_not_found.is_some() || !error.retryable.is_empty() {
            return KeyFailure::LockNotFound;
        }
        if let Some(too_large) = error.commit_ts_too_large {
            return KeyFailure::Aborted(format!("commit timestamp {} exceeds max_commit_ts", too_large.commit_ts));
        }
        match error.assertion_failed {
            Some(failed) => KeyFailure::Aborted(format!("an assertion failed: {:?}", failed.assertion())),
            None => match ErrorCode::decode(&error.abort) {
                ErrorCode::LockLost | ErrorCode::BelowSafePoint | ErrorCode::BrokenHistory => KeyFailure::Aborted(error.abort),
                _ => KeyFailure::Refused(error.abort),
            },
        }
    }

    /// Converts the failure to the public error for transaction `start_ts`.
    pub fn into_error(self, start_ts: Ts, form: &KeyForm) -> Error {
        let user = |key: Bytes| form.user(&key).unwrap_or(key);
        match self {
            KeyFailure::Locked(lock) => locked(&lock, form),
            KeyFailure::Conflict(conflict) => Error::WriteConflict {
                start_ts,
                conflict_ts: Ts(conflict.conflict_ts),
                conflict_commit_ts: Ts(conflict.conflict_commit_ts),
                key: user(conflict.key),
            },
            KeyFailure::AlreadyExists(key) => Error::AlreadyExists { key: user(key) },
            KeyFailure::Deadlock(deadlock) => {
                let edge = |entry: proto::deadlock::WaitForEntry| WaitFor {
                    waiter: Ts(entry.txn),
                    holder: Ts(entry.wait_for_txn),
                    key: user(entry.key),
                };
                Error::Deadlock {
                    start_ts,
                    holder: Ts(deadlock.lock_ts),
                    key: user(deadlock.lock_key),
                    chain: deadlock.wait_chain.into_iter().map(edge).collect(),
                }
            }
            KeyFailure::TxnNotFound | KeyFailure::LockNotFound => Error::RolledBack { start_ts },
            KeyFailure::CommitTsExpired => Error::aborted(start_ts, ErrorCode::Other, "its commit timestamp has expired"),
            KeyFailure::PrimaryMismatch => Error::aborted(
                start_ts,
                ErrorCode::Other,
                "a lock's primary key does not match the transaction's primary",
            ),
            KeyFailure::Aborted(text) => Error::aborted(start_ts, ErrorCode::decode(&text), ErrorCode::detach(&text).0),
            KeyFailure::Refused(text) => Error::from_store(&text),
        }
    }
}

/// Returns the error of a commit that aborts because waiting for `lock` could deadlock.
pub(crate) fn yielded(start_ts: Ts, lock: &kvrpcpb::LockInfo) -> Error {
    let text = format!("yielded to transaction {}, which holds a lock", lock.lock_version);
    Error::aborted(start_ts, ErrorCode::Conflict, text)
}

/// Returns the error for being blocked by `lock`.
pub(crate) fn locked(lock: &kvrpcpb::LockInfo, form: &KeyForm) -> Error {
    Error::Locked {
        key: form.user(&lock.key).unwrap_or_else(|| lock.key.clone()),
        holder: Ts(lock.lock_version),
    }
}

/// Converts an optional key error to a result.
pub(crate) fn check(error: Option<Box<kvrpcpb::KeyError>>) -> Result<(), KeyFailure> {
    error.map_or(Ok(()), |error| Err(KeyFailure::of(*error)))
}
