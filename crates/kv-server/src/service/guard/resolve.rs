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
use proto::kvrpcpb::{ResolveLockRequest, ResolveLockResponse};
use storage::call::{Call, with_deadline};
use storage::txn::{Error, Result as TxnResult, wire};
use tonic::Status;
use tracing::debug;
use txn::command::ResolveLock;
use txn::lock::Locked;
use txn::{Command, Key};

use super::confined::is_granted;
use super::{Arrival, Handlers};
use crate::store_client::lock_resolver::LockResolver;

/// The number of transactions that one request resolves at the same time.
const AT_ONCE: usize = 32;

/// What the store does with the locks of one transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Treatment {
    /// Applies this commit timestamp, which is zero for a rollback.
    Believe(Ts),
    /// Applies the outcome that the primary key shows. An admin aborts a running transaction if it names its locks, if it runs
    /// GC, and if the transaction is pipelined, because that is how one rolls itself back.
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
                // GC sends a list. Any other request for a whole region may be about another tenant's lock with this `start_ts`.
                let is_deliberate = !keys.is_empty() || !request.txn_infos.is_empty();
                self.resolve_claimed(&call, keys, claims.into_iter().collect(), rights, is_deliberate)
                    .await?;
            }
            Ok(ResolveLockResponse::default())
        };
        self.run_on_leader(context, arrival, work).await
    }

    /// Resolves the locks on `keys`, or without keys those in the region. `claims` maps start timestamps to commit timestamps.
    pub(super) async fn resolve_claimed(
        &self,
        call: &Call,
        keys: Vec<Key>,
        claims: BTreeMap<Ts, Ts>,
        rights: Option<Arc<Rights>>,
        is_deliberate: bool,
    ) -> TxnResult<()> {
        let treatment = Arc::new(move |Locked { key, lock, .. }: &Locked| {
            let claimed = *claims.get(&lock.start_ts)?;
            match &rights {
                None if lock.is_pessimistic() => is_deliberate.then_some(Treatment::Release),
                None => Some(Treatment::Verify {
                    may_abort: is_deliberate || lock.generation > 0,
                }),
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
        let lock = wire::lock_info(locked)?;
        let outcome = with_deadline(call, self.resolver().outcome(&lock, may_abort)).await;
        verified(locked.lock.start_ts, outcome)
    }

    pub(super) fn resolver(&self) -> &LockResolver {
        let resolver = self.guard.resolver.as_deref();
        resolver.expect("only the stores of a cluster enforce grants")
    }
}

/// Converts the result of asking for the outcome of the transaction `start_ts`, which is `None` after the call's deadline.
pub(super) fn verified(start_ts: Ts, outcome: Option<Result<Option<Ts>, client::Error>>) -> TxnResult<Option<Ts>> {
    outcome.ok_or_else(|| region_error(kv::Error::Deadline))?.map_err(|error| {
        debug!(start_ts = start_ts.0, error = %base::log::chain(&error), "failed to verify the outcome of a transaction");
        let reason = "failed to reach the primary key of a lock";
        region_error(kv::Error::Busy { reason })
    })
}

pub(super) fn region_error(source: kv::Error) -> Error {
    txn::Error::Region { proposed: false, source }.into()
}
