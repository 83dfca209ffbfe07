//! Lock resolution while grants are enforced.
//!
//! The protocol trusts the client that resolves a lock to report the transaction's outcome, and identifies a transaction only by
//! its start timestamp. Neither is safe between tenants. A reader could commit or undo part of a write. A tenant could also use
//! the start timestamp of another, so that GC applies the outcome of its own transaction to the other's locks.
//!
//! The store therefore believes only a tenant that may write the key. For any other caller, it asks the lock's primary key, and
//! applies the outcome that it finds there.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Ts;
use engine::kv;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use net::tenants::Rights;
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::{
    CheckTxnStatusRequest, CheckTxnStatusResponse, CleanupRequest, CleanupResponse, ResolveLockRequest, ResolveLockResponse,
};
use storage::call::{Call, with_deadline};
use storage::txn::{Error, Result as TxnResult, wire};
use tonic::Status;
use tracing::debug;
use txn::command::{CheckTxnStatus, ResolveLock, TxnStatus};
use txn::lock::Locked;
use txn::{Command, Key, Output};

use super::confined::is_granted;
use super::{Arrival, Handler as _, Handlers};

/// The number of transactions that one request resolves at the same time.
const AT_ONCE: usize = 32;

/// What the store does with the locks of one transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Treatment {
    /// Applies this commit timestamp, which is zero for a rollback.
    Believe(Ts),
    /// Applies the outcome that the primary key shows. An admin's request is never left undone, because GC and flashback rely on
    /// it, and it is how a pipelined transaction rolls itself back.
    Verify { may_abort: bool },
    /// Releases pessimistic locks, which have no outcome.
    Release,
}

impl Handlers {
    pub async fn resolve_for_tenant(
        &self,
        request: ResolveLockRequest,
        rights: Arc<Rights>,
        arrival: Arrival,
    ) -> Result<ResolveLockResponse, Status> {
        self.resolve_verified(request, Some(rights), arrival).await
    }

    /// An admin has no `rights`.
    pub async fn resolve_verified(
        &self,
        mut request: ResolveLockRequest,
        rights: Option<Arc<Rights>>,
        arrival: Arrival,
    ) -> Result<ResolveLockResponse, Status> {
        let context = request.context.take();
        let work = |call: Call| async move {
            let command = wire::resolve_lock(&request, self.txn.keys(&call)?)?;
            // Only a transaction's own client sends a list of locks, to commit its secondary keys.
            let (claims, is_own) = match &command {
                Command::ResolveLock(ResolveLock::Lite { start_ts, commit_ts, .. }) => (vec![(*start_ts, *commit_ts)], false),
                Command::ResolveLock(ResolveLock::Region { txns, scan, .. }) => (txns.clone(), scan.is_none()),
                _ => unreachable!("the request resolves locks"),
            };
            let keys: Vec<Key> = command.keys().cloned().collect();
            let may_write_all = |rights: &Arc<Rights>| keys.iter().all(|key| is_granted(rights, Access::Write, key));
            if !keys.is_empty() && rights.as_ref().map_or(is_own, may_write_all) {
                self.txn.run(&call, command).await?;
            } else {
                self.resolve_claimed(&call, keys, claims.into_iter().collect(), rights)
                    .await?;
            }
            Ok(ResolveLockResponse::default())
        };
        self.run_on_leader(context, arrival, work).await
    }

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

    /// Older clients clean up a primary key instead of checking its status.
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

    /// Does not believe what time it is, that the key is the primary, or that an async commit has fallen back to 2PC.
    async fn check_status_for_reader(&self, call: &Call, mut check: CheckTxnStatus, rights: Arc<Rights>) -> TxnResult<Output> {
        if std::mem::take(&mut check.force_sync_commit) {
            let claims = BTreeMap::from([(check.start_ts, Ts(0))]);
            self.resolve_claimed(call, vec![check.primary.clone()], claims, Some(rights))
                .await?;
        }
        check.verify_is_primary = true;
        check.current_ts = self.txn.limit_to_issued(check.current_ts).await?;
        // A caller at the maximum timestamp pushes nothing.
        if check.caller_start_ts != Ts::MAX {
            check.caller_start_ts = self.txn.limit_to_issued(check.caller_start_ts).await?;
        }
        self.txn.run(call, Command::CheckTxnStatus(check)).await
    }

    /// Resolves the locks on `keys`, or without keys those in the region. `claims` maps start timestamps to commit timestamps.
    async fn resolve_claimed(
        &self,
        call: &Call,
        keys: Vec<Key>,
        claims: BTreeMap<Ts, Ts>,
        rights: Option<Arc<Rights>>,
    ) -> TxnResult<()> {
        let treatment = Arc::new(move |Locked { key, lock, .. }: &Locked| {
            let claimed = *claims.get(&lock.start_ts)?;
            match &rights {
                None if lock.is_pessimistic() => Some(Treatment::Release),
                None => Some(Treatment::Verify { may_abort: true }),
                Some(rights) if is_granted(rights, Access::Write, key) => Some(Treatment::Believe(claimed)),
                Some(rights) if lock.is_pessimistic() || !is_granted(rights, Access::Read, key) => None,
                Some(_) => Some(Treatment::Verify { may_abort: false }),
            }
        });
        let resolve = |found: Vec<Locked>| {
            let mut txns: BTreeMap<_, Vec<Locked>> = BTreeMap::new();
            for locked in found {
                if let Some(treatment) = treatment(&locked) {
                    let txn = (treatment, locked.lock.start_ts, locked.lock.primary.clone());
                    txns.entry(txn).or_default().push(locked);
                }
            }
            let work = Vec::from_iter(txns.into_iter().map(|(txn, locks)| self.treat(call, txn.0, locks)));
            stream::iter(work).buffer_unordered(AT_ONCE).try_collect::<()>()
        };
        if keys.is_empty() {
            let treatment = treatment.clone();
            self.sweep(call, move |locked| treatment(locked).is_some(), resolve).await
        } else {
            resolve(self.txn.locks_on(call, keys).await?).await
        }
    }

    /// `locks` belong to one transaction. They stay if it is still running.
    async fn treat(&self, call: &Call, treatment: Treatment, locks: Vec<Locked>) -> TxnResult<()> {
        let start_ts = locks[0].lock.start_ts;
        let resolve = |commit_ts| {
            Command::ResolveLock(ResolveLock::Region {
                txns: vec![(start_ts, commit_ts)],
                found: locks.iter().map(|locked| (locked.key.clone(), start_ts)).collect(),
                scan: None,
            })
        };
        let command = match treatment {
            Treatment::Believe(commit_ts) => resolve(commit_ts),
            Treatment::Verify { may_abort } => match self.outcome(call, &locks[0], may_abort).await? {
                Some(commit_ts) => resolve(commit_ts),
                None => return Ok(()),
            },
            Treatment::Release => Command::PessimisticRollback {
                keys: locks.iter().map(|locked| locked.key.clone()).collect(),
                start_ts,
                for_update_ts: locks.iter().fold(start_ts, |ts, locked| ts.max(locked.lock.for_update_ts)),
                scan: None,
            },
        };
        self.txn.run(call, command).await.map(drop)
    }

    async fn outcome(&self, call: &Call, locked: &Locked, may_abort: bool) -> TxnResult<Option<Ts>> {
        let (lock, resolver) = (wire::lock_info(locked)?, self.guard.resolver.as_ref());
        let resolver = resolver.expect("only the stores of a cluster enforce grants");
        match with_deadline(call, resolver.outcome(&lock, may_abort)).await {
            Some(Ok(outcome)) => Ok(outcome),
            Some(Err(error)) => {
                let error = base::log::chain(&error);
                debug!(start_ts = lock.lock_version, %error, "failed to verify the outcome of a transaction");
                let reason = "failed to reach the primary key of a lock";
                Err(region_error(kv::Error::Busy { reason }))
            }
            None => Err(region_error(kv::Error::Deadline)),
        }
    }
}

fn region_error(source: kv::Error) -> Error {
    txn::Error::Region { proposed: false, source }.into()
}
