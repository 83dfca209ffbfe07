//! Decides how to resolve a lock from the stores' responses, without I/O.

use base::Ts;
use proto::kvrpcpb;

/// The final outcome of a transaction. It never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnOutcome {
    Committed(Ts),
    RolledBack,
}

impl TxnOutcome {
    /// Returns the wire encoding, in which zero means a rollback.
    pub fn commit_version(self) -> u64 {
        match self {
            TxnOutcome::Committed(ts) => ts.0,
            TxnOutcome::RolledBack => 0,
        }
    }
}

/// The status of a blocking transaction, according to its primary key.
#[derive(Debug, PartialEq)]
pub(crate) enum PrimaryStatus {
    Ended(TxnOutcome),
    /// Its pessimistic locks may be released. It may still commit without them.
    Release,
    /// It is still running. If `pushed`, it will commit after the read timestamp, so the reader may bypass its locks.
    Alive {
        pushed: bool,
    },
    /// The key has neither a lock nor a record of it, and the caller is a tenant that may not write a rollback record there.
    Absent,
    /// It is an expired async commit, whose secondaries decide the outcome.
    CheckSecondaries(Box<kvrpcpb::LockInfo>),
}

/// Returns true if more than `ttl_ms` have passed between `start_ts` and `now`.
pub(crate) fn is_lock_expired(start_ts: u64, ttl_ms: u64, now: Ts) -> bool {
    Ts(start_ts).physical_ms().saturating_add(ttl_ms) < now.physical_ms()
}

/// Interprets a successful `CheckTxnStatus` response. `force_sync` is true if the request treated the transaction as 2PC.
pub(crate) fn of_status(response: kvrpcpb::CheckTxnStatusResponse, start_ts: u64, now: Ts, force_sync: bool) -> PrimaryStatus {
    use kvrpcpb::Action;
    let action = response.action();
    if response.lock_info.as_deref().is_some_and(is_placeholder) && action == Action::NoAction {
        return PrimaryStatus::Absent;
    }
    if response.lock_ttl > 0 {
        let is_expired = is_lock_expired(start_ts, response.lock_ttl, now) && !force_sync;
        let primary = response.lock_info.filter(|primary| primary.use_async_commit && is_expired);
        return match primary {
            Some(primary) => PrimaryStatus::CheckSecondaries(primary),
            None => PrimaryStatus::Alive {
                pushed: action == Action::MinCommitTsPushed,
            },
        };
    }
    match (response.commit_version, action) {
        (0, Action::TtlExpirePessimisticRollback | Action::LockNotExistDoNothing) => PrimaryStatus::Release,
        (0, _) => PrimaryStatus::Ended(TxnOutcome::RolledBack),
        (commit_ts, _) => PrimaryStatus::Ended(TxnOutcome::Committed(Ts(commit_ts))),
    }
}

/// Returns true for the lock that a store reports to a reader in place of a missing one (`kv_server::service::guard::reader`).
fn is_placeholder(lock: &kvrpcpb::LockInfo) -> bool {
    lock.lock_type() == kvrpcpb::Op::Lock && (lock.lock_ttl, lock.txn_size, lock.min_commit_ts) == (1, 0, 0)
}

/// Decides an async commit from its secondaries. Each response comes with the number of keys requested. Returns `None` if a key
/// fell back to 2PC, in which case the primary decides.
pub(crate) fn of_secondaries(
    primary: &kvrpcpb::LockInfo,
    responses: &[(usize, kvrpcpb::CheckSecondaryLocksResponse)],
) -> Option<TxnOutcome> {
    let committed = responses
        .iter()
        .map(|(_, response)| response.commit_ts)
        .find(|commit_ts| *commit_ts != 0);
    if let Some(commit_ts) = committed {
        return Some(TxnOutcome::Committed(Ts(commit_ts)));
    }
    // The store has written a rollback record for the missing lock, so its prewrite can no longer succeed.
    if responses.iter().any(|(asked, response)| response.locks.len() < *asked) {
        return Some(TxnOutcome::RolledBack);
    }
    let mut locks = responses.iter().flat_map(|(_, response)| &response.locks).chain([primary]);
    let commit_ts = locks.try_fold(0, |max, lock| lock.use_async_commit.then_some(lock.min_commit_ts.max(max)))?;
    Some(TxnOutcome::Committed(Ts(commit_ts)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvrpcpb::Action;

    const START: Ts = Ts(1_000_000 << Ts::LOGICAL_BITS);

    fn after_ms(ms: u64) -> Ts {
        Ts::compose(START.physical_ms() + ms, 0)
    }

    fn lock(min_commit_ts: u64) -> kvrpcpb::LockInfo {
        kvrpcpb::LockInfo {
            lock_version: START.0,
            min_commit_ts,
            use_async_commit: true,
            ..Default::default()
        }
    }

    fn status(lock_ttl: u64, commit_version: u64, action: Action, lock_info: Option<kvrpcpb::LockInfo>) -> PrimaryStatus {
        let response = kvrpcpb::CheckTxnStatusResponse {
            lock_ttl,
            commit_version,
            action: action.into(),
            lock_info: lock_info.map(Box::new),
            ..Default::default()
        };
        of_status(response, START.0, after_ms(1000), false)
    }

    #[test]
    fn verdict_from_the_primary() {
        let ended = |outcome| PrimaryStatus::Ended(outcome);
        let cases = [
            (status(0, 9, Action::NoAction, None), ended(TxnOutcome::Committed(Ts(9)))),
            (status(0, 0, Action::NoAction, None), ended(TxnOutcome::RolledBack)),
            (status(0, 0, Action::TtlExpireRollback, None), ended(TxnOutcome::RolledBack)),
            (
                status(0, 0, Action::LockNotExistRollback, None),
                ended(TxnOutcome::RolledBack),
            ),
            (
                status(0, 0, Action::TtlExpirePessimisticRollback, None),
                PrimaryStatus::Release,
            ),
            (status(0, 0, Action::LockNotExistDoNothing, None), PrimaryStatus::Release),
            (
                status(2000, 0, Action::NoAction, None),
                PrimaryStatus::Alive { pushed: false },
            ),
            (
                status(2000, 0, Action::MinCommitTsPushed, None),
                PrimaryStatus::Alive { pushed: true },
            ),
            // A live async commit, then an expired one.
            (
                status(2000, 0, Action::NoAction, Some(lock(5))),
                PrimaryStatus::Alive { pushed: false },
            ),
            (
                status(500, 0, Action::NoAction, Some(lock(5))),
                PrimaryStatus::CheckSecondaries(Box::new(lock(5))),
            ),
        ];
        for (number, (got, expected)) in cases.into_iter().enumerate() {
            assert_eq!(got, expected, "case {number}");
        }
    }

    #[test]
    fn lock_expires_after_its_ttl() {
        assert!(!is_lock_expired(START.0, 1000, after_ms(1000)));
        assert!(is_lock_expired(START.0, 1000, after_ms(1001)));
        assert!(!is_lock_expired(START.0, u64::MAX, Ts::MAX));
        assert!(is_lock_expired(START.0, 1000, Ts::MAX));
    }

    #[test]
    fn outcome_from_async_commit_secondaries() {
        let locks = |locks: &[u64], commit_ts| kvrpcpb::CheckSecondaryLocksResponse {
            locks: locks.iter().map(|min| lock(*min)).collect(),
            commit_ts,
            ..Default::default()
        };
        let mut ordinary = locks(&[7], 0);
        ordinary.locks[0].use_async_commit = false;
        let cases = [
            (vec![], Some(TxnOutcome::Committed(Ts(5)))),
            (
                vec![(2, locks(&[7, 6], 0)), (1, locks(&[4], 0))],
                Some(TxnOutcome::Committed(Ts(7))),
            ),
            (vec![(2, locks(&[7], 0))], Some(TxnOutcome::RolledBack)),
            (
                vec![(1, locks(&[7], 0)), (1, locks(&[], 9))],
                Some(TxnOutcome::Committed(Ts(9))),
            ),
            (vec![(1, ordinary)], None),
        ];
        for (responses, expected) in cases {
            assert_eq!(of_secondaries(&lock(5), &responses), expected, "{responses:?}");
        }
    }
}
