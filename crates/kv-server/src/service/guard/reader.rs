//! The status checks of a tenant that may read a key, but not write it.
//!
//! A client that meets an expired lock checks the other keys of its transaction, and rolls back one that is not locked yet, so
//! that the transaction cannot commit. The request does not name the lock, so a reader could abort any running transaction.
//!
//! The store therefore first runs a reader's check in a form that rolls back only an expired primary lock. That nearly always
//! settles it. Otherwise the store looks for a lock of the transaction among the reader's keys, and resolves it by its real TTL.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::Ts;
use bytes::Bytes;
use engine::kv;
use net::tenants::Rights;
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::{
    CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, CheckTxnStatusRequest, CheckTxnStatusResponse, CleanupRequest,
    CleanupResponse, LockInfo, Op,
};
use storage::call::{Call, with_deadline};
use storage::txn::{Error, Result as TxnResult, wire};
use tonic::Status;
use txn::command::{CheckTxnStatus, TxnStatus};
use txn::lock::Locked;
use txn::{Command, Key, Lock, LockKind, Output};

use super::resolve::{region_error, verified};
use super::{Arrival, Handler as _, Handlers};

impl Handlers {
    pub async fn check_status_for_tenant(
        &self,
        mut request: CheckTxnStatusRequest,
        rights: Arc<Rights>,
        arrival: Arrival,
    ) -> Result<CheckTxnStatusResponse, Status> {
        if rights.keys(Access::Write).contains(&request.primary_key) {
            return request.handle(self, arrival).await;
        }
        let context = request.context.take();
        let work = |call: Call| async move {
            let Command::CheckTxnStatus(check) = wire::check_txn_status(&request, self.txn.keys(&call)?)? else {
                unreachable!("the request checks a status")
            };
            wire::txn_status(self.check_status_for_reader(&call, check, rights).await?)
        };
        self.run_on_leader(context, arrival, work).await
    }

    /// Older TiKV clients clean up a primary key instead of checking its status.
    pub async fn clean_up_for_tenant(
        &self,
        request: CleanupRequest,
        rights: Arc<Rights>,
        arrival: Arrival,
    ) -> Result<CleanupResponse, Status> {
        if rights.keys(Access::Write).contains(&request.key) {
            return request.handle(self, arrival).await;
        }
        let CleanupRequest {
            context,
            key,
            start_version,
            ..
        } = request;
        let work = |call: Call| async move {
            let check = CheckTxnStatus {
                primary: self.txn.keys(&call)?.key(&key)?,
                start_ts: Ts(start_version),
                caller_start_ts: Ts(0),
                current_ts: Ts::MAX,
                rollback_if_not_exist: true,
                force_sync_commit: true,
                resolving_pessimistic_lock: false,
                verify_is_primary: true,
                conflicts_after: Ts(0),
            };
            match self.check_status_for_reader(&call, check, rights).await? {
                Output::Status(TxnStatus::Locked { locked, .. }) => Err(txn::Error::Locked(Box::new(locked)).into()),
                Output::Status(TxnStatus::Committed { commit_ts }) => Ok(CleanupResponse {
                    commit_version: commit_ts.0,
                    ..Default::default()
                }),
                _ => Ok(CleanupResponse::default()),
            }
        };
        self.run_on_leader(context, arrival, work).await
    }

    pub async fn check_secondaries_for_tenant(
        &self,
        mut request: CheckSecondaryLocksRequest,
        rights: Arc<Rights>,
        arrival: Arrival,
    ) -> Result<CheckSecondaryLocksResponse, Status> {
        if request.keys.iter().all(|key| rights.keys(Access::Write).contains(key)) {
            return request.handle(self, arrival).await;
        }
        let (context, start_ts) = (request.context.take(), Ts(request.start_version));
        let work = |call: Call| async move {
            let keys = self.txn.keys(&call)?.keys(&request.keys)?;
            let keys = self.secondaries_to_check(&call, keys, start_ts, &rights).await?;
            wire::secondaries(
                self.txn
                    .run(
                        &call,
                        Command::CheckSecondaryLocks {
                            keys,
                            start_ts,
                            conflicts_after: Ts(0),
                        },
                    )
                    .await?,
            )
        };
        self.run_on_leader(context, arrival, work).await
    }

    /// Does not believe what time it is, that the key is the primary, that an async commit has fallen back to 2PC, or that the
    /// reader has met an expired lock.
    async fn check_status_for_reader(&self, call: &Call, mut check: CheckTxnStatus, rights: Arc<Rights>) -> TxnResult<Output> {
        if std::mem::take(&mut check.force_sync_commit) {
            let claims = BTreeMap::from([(check.start_ts, Ts(0))]);
            self.resolve_claimed(call, vec![check.primary.clone()], claims, Some(rights.clone()), false)
                .await?;
        }
        check.verify_is_primary = true;
        check.current_ts = self.txn.limit_to_issued(check.current_ts).await?;
        // A caller at the maximum timestamp pushes nothing.
        if check.caller_start_ts != Ts::MAX {
            check.caller_start_ts = self.txn.limit_to_issued(check.caller_start_ts).await?;
        }
        // The check for a pessimistic lock changes only a primary lock that has expired.
        let cautious = CheckTxnStatus {
            resolving_pessimistic_lock: true,
            rollback_if_not_exist: check.rollback_if_not_exist && check.resolving_pessimistic_lock,
            ..check.clone()
        };
        let status = self.txn.run(call, Command::CheckTxnStatus(cautious)).await;
        if check.resolving_pessimistic_lock || is_conclusive(&status, check.rollback_if_not_exist) {
            return status;
        }
        // The transaction has lost a write conflict on its primary key, so it can never commit.
        if matches!(status, Ok(Output::Status(TxnStatus::NotExistIgnored))) {
            return Ok(Output::Status(TxnStatus::RolledBack));
        }
        if self.has_ended(call, check.start_ts, Some(&check.primary), &rights).await? {
            // A false limit would hide a commit record. The transaction has a record by now, at which the search ends.
            check.conflicts_after = Ts(0);
            return self.txn.run(call, Command::CheckTxnStatus(check)).await;
        }
        // The lock that the reader met may be gone. A lock that is about to expire makes clients repeat their read. After
        // `TxnNotFound`, client-go would only repeat this check until it times out. Ferrite's client recognizes this lock by
        // its kind and TTL, so that `outcome` does not wait for it.
        let lock = Lock::new(LockKind::Lock, check.primary.user()?, check.start_ts, 1);
        let locked = Locked::new(check.primary, lock);
        Ok(Output::Status(TxnStatus::Locked { locked, pushed: false }))
    }

    /// Returns keys whose check has the same result as that of `keys`, and cannot abort a running transaction.
    async fn secondaries_to_check(&self, call: &Call, keys: Vec<Key>, start_ts: Ts, rights: &Rights) -> TxnResult<Vec<Key>> {
        let mut missing = BTreeSet::from_iter(keys.iter().cloned());
        for locked in self.txn.locks_on(call, keys.clone()).await? {
            if locked.lock.start_ts == start_ts && !locked.lock.is_pessimistic() {
                missing.remove(&locked.key);
            }
        }
        if missing.is_empty() {
            return Ok(keys);
        }
        for key in missing {
            if self.has_record(call, key.clone(), start_ts).await? {
                return Ok(vec![key]);
            }
        }
        if self.has_ended(call, start_ts, None, rights).await? {
            return Ok(keys);
        }
        let reason = "the transaction is still running";
        Err(region_error(kv::Error::Busy { reason }))
    }

    /// Returns true if the transaction has committed or rolled back `key`. It changes nothing.
    async fn has_record(&self, call: &Call, key: Key, start_ts: Ts) -> TxnResult<bool> {
        let check = CheckTxnStatus {
            primary: key,
            start_ts,
            caller_start_ts: Ts(0),
            current_ts: Ts(0),
            rollback_if_not_exist: true,
            force_sync_commit: false,
            resolving_pessimistic_lock: true,
            verify_is_primary: false,
            conflicts_after: Ts(0),
        };
        let status = self.txn.run(call, Command::CheckTxnStatus(check)).await?;
        Ok(matches!(
            status,
            Output::Status(TxnStatus::Committed { .. } | TxnStatus::RolledBack)
        ))
    }

    /// Returns true if the reader can meet a lock of the transaction, and the transaction has ended or was rolled back now
    /// because it has expired. A transaction that the reader could have written itself proves nothing.
    async fn has_ended(&self, call: &Call, start_ts: Ts, primary: Option<&Key>, rights: &Rights) -> TxnResult<bool> {
        let is_foreign = |key: &Bytes| !rights.keys(Access::Write).contains(key);
        let is_selected = |lock: &LockInfo| {
            lock.lock_type() != Op::PessimisticLock
                && primary.is_none_or(|primary| primary.is_of(&lock.primary_lock))
                && (is_foreign(&lock.primary_lock) || lock.secondaries.iter().any(is_foreign))
        };
        let ranges = rights.keys(Access::Read).ranges();
        let outcome = with_deadline(call, self.resolver().find_outcome(ranges, start_ts, &is_selected)).await;
        Ok(verified(start_ts, outcome)?.is_some())
    }
}

/// Returns false if the check for a prewritten lock would have rolled back the key, or released its pessimistic lock.
fn is_conclusive(cautious: &TxnResult<Output>, rollback_if_not_exist: bool) -> bool {
    match cautious {
        Ok(Output::Status(TxnStatus::PessimisticReleased | TxnStatus::NotExistIgnored)) => false,
        Err(Error::Txn(txn::Error::TxnNotFound { .. })) => !rollback_if_not_exist,
        Err(Error::Txn(txn::Error::PrimaryMismatch(locked))) => !locked.lock.is_pessimistic(),
        Ok(_) | Err(_) => true,
    }
}
