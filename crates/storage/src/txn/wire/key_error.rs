//! Converts transaction errors to the `KeyError` of the wire.

use proto::deadlock;
use proto::error_code::ErrorCode;
use proto::kvrpcpb::{self as wire, KeyError};
use txn::command::Assertion;
use txn::error::ConflictReason;

/// Converts the error of one key. Logs the errors that need an operator's attention.
pub fn key_error(error: txn::Error) -> KeyError {
    let text = error.to_string();
    try_key_error(error, text).unwrap_or_else(|corrupt| {
        tracing::error!(error = %base::log::chain(&corrupt), "stored data is corrupt");
        abort(ErrorCode::StoreFailure.attach(corrupt))
    })
}

pub fn abort(text: String) -> KeyError {
    KeyError {
        abort: text,
        ..Default::default()
    }
}

/// Fails for engine errors and corrupt data, including a key in the error that cannot be decoded.
fn try_key_error(error: txn::Error, text: String) -> txn::Result<KeyError> {
    use txn::Error as E;
    let mut wire_error = KeyError::default();
    match error {
        E::Locked(locked) => wire_error.locked = Some(Box::new(super::lock_info(&locked)?)),
        E::PrimaryMismatch(locked) => {
            let lock_info = Some(Box::new(super::lock_info(&locked)?));
            wire_error.primary_mismatch = Some(wire::PrimaryMismatch { lock_info });
        }
        E::WriteConflict {
            start_ts,
            conflict_start_ts,
            conflict_commit_ts,
            key,
            primary,
            reason,
        } => {
            wire_error.conflict = Some(wire::WriteConflict {
                start_ts: start_ts.0,
                conflict_ts: conflict_start_ts.0,
                key: key.user()?,
                primary,
                conflict_commit_ts: conflict_commit_ts.0,
                reason: conflict_reason(reason).into(),
            });
        }
        E::AlreadyExists { key, .. } => wire_error.already_exist = Some(wire::AlreadyExist { key: key.user()? }),
        E::Deadlock { .. } => wire_error.deadlock = Some(deadlock_of(error)?),
        E::CommitTsExpired {
            start_ts,
            commit_ts,
            min_commit_ts,
            key,
        } => {
            wire_error.commit_ts_expired = Some(wire::CommitTsExpired {
                start_ts: start_ts.0,
                attempted_commit_ts: commit_ts.0,
                key: key.user()?,
                min_commit_ts: min_commit_ts.0,
            });
        }
        E::TxnNotFound { start_ts, key } => {
            wire_error.txn_not_found = Some(wire::TxnNotFound {
                start_ts: start_ts.0,
                primary_key: key.user()?,
            });
        }
        E::TxnLockNotFound { key, .. } => {
            wire_error.txn_lock_not_found = Some(wire::TxnLockNotFound { key: key.user()? });
            wire_error.retryable = format!("TxnLockNotFound: {text}");
        }
        E::AssertionFailed {
            start_ts,
            key,
            assertion,
            existing_start_ts,
            existing_commit_ts,
        } => {
            wire_error.assertion_failed = Some(wire::AssertionFailed {
                start_ts: start_ts.0,
                key: key.user()?,
                assertion: assertion_of(assertion).into(),
                existing_start_ts: existing_start_ts.0,
                existing_commit_ts: existing_commit_ts.0,
            });
        }
        E::PessimisticLockNotFound { .. } => wire_error.abort = lock_lost("PessimisticLockNotFound", &text),
        E::PessimisticLockRolledBack { .. } => wire_error.abort = lock_lost("PessimisticLockRolledBack", &text),
        E::LockKindMismatch { .. } => wire_error.abort = lock_lost("LockTypeNotMatch", &text),
        E::Committed { .. } => wire_error.abort = format!("Committed: {text}"),
        E::Invalid { .. } | E::TsTooLarge { .. } => wire_error.abort = text,
        E::BelowSafePoint { .. } => wire_error.abort = ErrorCode::BelowSafePoint.attach(text),
        E::BrokenHistory { .. } => wire_error.abort = ErrorCode::BrokenHistory.attach(text),
        E::Engine(_) | E::Corrupt { .. } => return Err(error),
        E::Region { .. } => unreachable!("a region error is not a key error"),
    }
    Ok(wire_error)
}

/// TiKV's clients match `name`.
fn lock_lost(name: &str, text: &str) -> String {
    ErrorCode::LockLost.attach(format_args!("{name}: {text}"))
}

fn deadlock_of(error: txn::Error) -> txn::Result<wire::Deadlock> {
    let txn::Error::Deadlock {
        holder,
        key,
        deadlock_key_hash,
        deadlock_key,
        chain,
        ..
    } = error
    else {
        return Err(error);
    };
    let wait_chain: Vec<deadlock::WaitForEntry> = chain.into_iter().map(super::wait_entry).collect();
    Ok(wire::Deadlock {
        lock_ts: holder.0,
        lock_key: key.user()?,
        deadlock_key_hash,
        wait_chain,
        deadlock_key,
    })
}

fn conflict_reason(reason: ConflictReason) -> wire::write_conflict::Reason {
    use wire::write_conflict::Reason;
    match reason {
        ConflictReason::Optimistic => Reason::Optimistic,
        ConflictReason::PessimisticRetry => Reason::PessimisticRetry,
        ConflictReason::SelfRolledBack => Reason::SelfRolledBack,
        ConflictReason::RcCheckTs => Reason::RcCheckTs,
        ConflictReason::LazyUniquenessCheck => Reason::LazyUniquenessCheck,
        ConflictReason::NotLockedKeyConflict => Reason::NotLockedKeyConflict,
    }
}

fn assertion_of(assertion: Assertion) -> wire::Assertion {
    match assertion {
        Assertion::None => wire::Assertion::None,
        Assertion::Exists => wire::Assertion::Exist,
        Assertion::NotExists => wire::Assertion::NotExist,
    }
}
