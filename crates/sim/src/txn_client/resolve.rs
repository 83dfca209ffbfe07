//! Lock resolution: checks the status of a lock's transaction on its primary key, and applies the result to the locked key.

use base::Ts;
use bytes::Bytes;
use txn::command::{CheckTxnStatus, ResolveLock, SecondaryStatus, TxnStatus};
use txn::lock::{Lock, Locked};
use txn::{Command, Error, Key, Output};

use super::session::{CallError, CallResult, Session};
use crate::message::{TxnAction, TxnReply};

/// The status of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnerStatus {
    Committed(Ts),
    RolledBack,
    /// Still running. `can_bypass` means that it cannot commit at or before the caller's timestamp.
    Running {
        can_bypass: bool,
    },
}

/// Returns the status of the transaction that holds a lock, and decides its outcome if it has expired. `caller_start_ts` is the
/// timestamp of a reader that needs to bypass the lock, or zero for other callers.
pub async fn check_owner(session: &Session, blocking: &Locked, caller_start_ts: Ts) -> CallResult<OwnerStatus> {
    let now = session.timestamp().await?;
    let mut force_sync_commit = false;
    loop {
        let check = CheckTxnStatus {
            primary: Key::from_user(&blocking.lock.primary),
            start_ts: blocking.lock.start_ts,
            caller_start_ts,
            current_ts: now,
            rollback_if_not_exist: is_expired(&blocking.lock, now),
            force_sync_commit,
            resolving_pessimistic_lock: blocking.lock.is_pessimistic(),
            verify_is_primary: true,
            conflicts_after: Ts(0),
        };
        match ask_primary(session, check).await? {
            None => return Ok(OwnerStatus::Running { can_bypass: false }),
            Some(TxnStatus::Locked { locked, pushed }) => {
                let may_be_done = locked.lock.use_async_commit && !force_sync_commit;
                if !may_be_done || !is_expired(&locked.lock, now) {
                    return Ok(OwnerStatus::Running { can_bypass: pushed });
                }
                match check_secondaries(session, &locked).await? {
                    Some(owner_status) => return Ok(owner_status),
                    None => force_sync_commit = true,
                }
            }
            Some(TxnStatus::Committed { commit_ts }) => return Ok(OwnerStatus::Committed(commit_ts)),
            Some(
                TxnStatus::RolledBack
                | TxnStatus::TtlExpired
                | TxnStatus::PessimisticReleased
                | TxnStatus::NotExistRolledBack
                | TxnStatus::NotExistIgnored,
            ) => return Ok(OwnerStatus::RolledBack),
        }
    }
}

/// Checks the primary key. Returns `None` if it has no lock or record of the transaction yet.
async fn ask_primary(session: &Session, check: CheckTxnStatus) -> CallResult<Option<TxnStatus>> {
    let action = || TxnAction::Command(Command::CheckTxnStatus(check.clone()));
    match session.call(&check.primary, action).await {
        Ok(TxnReply::Output(Output::Status(status))) => Ok(Some(status)),
        Err(CallError::Rejected(error)) if matches!(*error, Error::TxnNotFound { .. }) => Ok(None),
        Ok(other) => panic!("a check of a transaction's status returned {other:?}"),
        Err(call_error) => Err(call_error),
    }
}

/// Decides the outcome of an expired async commit, and resolves all its keys. Returns `None` if it fell back to two-phase commit.
async fn check_secondaries(session: &Session, primary: &Locked) -> CallResult<Option<OwnerStatus>> {
    let start_ts = primary.lock.start_ts;
    let keys: Vec<Key> = primary.lock.secondaries.iter().map(|key| Key::from_user(key)).collect();
    let action = |keys: &[Key], _| {
        TxnAction::Command(Command::CheckSecondaryLocks {
            keys: keys.to_vec(),
            start_ts,
            conflicts_after: Ts(0),
        })
    };
    let mut owner_status = OwnerStatus::Committed(primary.lock.min_commit_ts);
    for response in session.call_all(keys.clone(), action).await? {
        let status = match response.result.map_err(CallError::Rejected)? {
            TxnReply::Output(Output::Secondaries(status)) => status,
            other => panic!("a check of secondary locks returned {other:?}"),
        };
        match (status, owner_status) {
            (SecondaryStatus::Locked(locks), OwnerStatus::Committed(so_far)) => {
                if locks.iter().any(|locked| !locked.lock.use_async_commit) {
                    return Ok(None);
                }
                let above = locks.iter().map(|locked| locked.lock.min_commit_ts).max();
                owner_status = OwnerStatus::Committed(so_far.max(above.unwrap_or_default()));
            }
            (SecondaryStatus::Locked(_), _) => {}
            (SecondaryStatus::Committed { commit_ts }, _) => {
                owner_status = OwnerStatus::Committed(commit_ts);
                break;
            }
            (SecondaryStatus::RolledBack, _) => {
                owner_status = OwnerStatus::RolledBack;
                break;
            }
        }
    }
    let all = keys.into_iter().chain([primary.key.clone()]).collect();
    resolve_keys(session, all, start_ts, owner_status).await?;
    Ok(Some(owner_status))
}

async fn resolve_keys(session: &Session, keys: Vec<Key>, start_ts: Ts, owner_status: OwnerStatus) -> CallResult<()> {
    let commit_ts = match owner_status {
        OwnerStatus::Committed(commit_ts) => commit_ts,
        OwnerStatus::RolledBack => Ts(0),
        OwnerStatus::Running { .. } => return Ok(()),
    };
    let action = |keys: &[Key], _| {
        let keys = keys.to_vec();
        TxnAction::Command(Command::ResolveLock(ResolveLock::Lite {
            start_ts,
            commit_ts,
            keys,
        }))
    };
    for response in session.call_all(keys, action).await? {
        response.result.map_err(CallError::Rejected)?;
    }
    Ok(())
}

/// Resolves a lock according to its transaction's status.
pub async fn resolve_lock(session: &Session, blocking: &Locked, owner_status: OwnerStatus) -> CallResult<()> {
    let start_ts = blocking.lock.start_ts;
    if let OwnerStatus::Running { .. } = owner_status {
        return Ok(());
    }
    if blocking.lock.is_pessimistic() {
        let action = || {
            TxnAction::Command(Command::PessimisticRollback {
                keys: vec![blocking.key.clone()],
                start_ts,
                for_update_ts: blocking.lock.for_update_ts,
                scan: None,
            })
        };
        return session.call(&blocking.key, action).await.map(drop);
    }
    if session.draw(|rng| rng.chance(0.8)) {
        return resolve_keys(session, vec![blocking.key.clone()], start_ts, owner_status).await;
    }
    // Sometimes resolve all of the transaction's locks in the region instead.
    let commit_ts = match owner_status {
        OwnerStatus::Committed(commit_ts) => commit_ts,
        OwnerStatus::RolledBack | OwnerStatus::Running { .. } => Ts(0),
    };
    let txns = vec![(start_ts, commit_ts)];
    let action = || {
        TxnAction::Command(Command::ResolveLock(ResolveLock::Region {
            txns: txns.clone(),
            found: Vec::new(),
            scan: Some(Bytes::new()),
        }))
    };
    session.call(&blocking.key, action).await.map(drop)
}

/// Whether a lock has expired at `now`.
pub fn is_expired(lock: &Lock, now: Ts) -> bool {
    lock.start_ts.physical_ms() + lock.ttl_ms <= now.physical_ms()
}
