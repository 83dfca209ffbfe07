//! A tenant's form of the requests that act on all locks of a region, which may hold the keys of several tenants.

use std::sync::Arc;

use base::Ts;
use bytes::Bytes;
use net::tenants::Rights;
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::*;
use storage::call::Call;
use storage::txn::{Result as TxnResult, wire};
use tonic::Status;
use txn::command::ResolveLock;
use txn::lock::Locked;
use txn::{Command, Key, Lock};

use super::{Arrival, Handlers};
use crate::service::Rpc;

/// The number of locks that one command processes.
const BATCH: usize = 256;

impl Handlers {
    pub(super) async fn scan_own_locks(
        &self,
        request: ScanLockRequest,
        rights: Arc<Rights>,
        arrival: Arrival,
    ) -> Result<ScanLockResponse, Status> {
        let ScanLockRequest {
            context,
            max_version,
            start_key,
            limit,
            end_key,
        } = request;
        let work = |call| async move {
            let (range, is_visible) = ((&start_key[..], &end_key[..]), move |key: &Key| is_granted(&rights, key));
            let locks = self
                .txn
                .scan_visible_locks(&call, range, Ts(max_version), limit as usize, is_visible);
            Ok(ScanLockResponse {
                locks: locks.await?,
                ..Default::default()
            })
        };
        self.run_on_leader(Rpc::KvScanLock, context, arrival, work).await
    }

    pub(super) async fn resolve_own_locks(
        &self,
        mut request: ResolveLockRequest,
        rights: Arc<Rights>,
        arrival: Arrival,
    ) -> Result<ResolveLockResponse, Status> {
        let context = request.context.take();
        let work = |call: Call| async move {
            match wire::resolve_lock(&request, self.txn.keys(&call)?)? {
                Command::ResolveLock(ResolveLock::Region { txns, scan: Some(_), .. }) => {
                    let listed = txns.clone();
                    let is_selected = move |lock: &Lock| listed.binary_search_by_key(&lock.start_ts, |txn| txn.0).is_ok();
                    let command = |found| {
                        let (txns, scan) = (txns.clone(), None);
                        Command::ResolveLock(ResolveLock::Region { txns, found, scan })
                    };
                    self.sweep(&call, rights, is_selected, command).await?;
                }
                // It names its keys, which have been checked.
                command => _ = self.txn.run(&call, command).await?,
            }
            Ok(ResolveLockResponse::default())
        };
        self.run_on_leader(Rpc::KvResolveLock, context, arrival, work).await
    }

    pub(super) async fn roll_back_own_pessimistic_locks(
        &self,
        request: PessimisticRollbackRequest,
        rights: Arc<Rights>,
        arrival: Arrival,
    ) -> Result<PessimisticRollbackResponse, Status> {
        let (start_ts, for_update_ts) = (Ts(request.start_version), Ts(request.for_update_ts));
        let is_selected = move |lock: &Lock| lock.is_pessimistic() && lock.start_ts == start_ts;
        let command = move |found: Vec<(Key, Ts)>| Command::PessimisticRollback {
            keys: found.into_iter().map(|(key, _)| key).collect(),
            start_ts,
            for_update_ts,
            scan: None,
        };
        let work = |call: Call| async move {
            let swept = self.sweep(&call, rights, is_selected, command).await;
            swept.map(|()| PessimisticRollbackResponse::default())
        };
        self.run_on_leader(Rpc::KvPessimisticRollback, request.context, arrival, work)
            .await
    }

    /// The request names transactions without keys, so they may be another tenant's. It is only a hint for stale reads.
    pub(super) async fn ignore_txn_status(
        &self,
        _: BroadcastTxnStatusRequest,
        _: Arc<Rights>,
        _: Arrival,
    ) -> Result<BroadcastTxnStatusResponse, Status> {
        Ok(BroadcastTxnStatusResponse::default())
    }

    /// Runs `command` on each batch of the tenant's selected locks in the call's region.
    async fn sweep(
        &self,
        call: &Call,
        rights: Arc<Rights>,
        is_selected: impl Fn(&Lock) -> bool + Send + Sync + 'static,
        command: impl Fn(Vec<(Key, Ts)>) -> Command,
    ) -> TxnResult<()> {
        let is_selected = Arc::new(move |locked: &Locked| is_selected(&locked.lock) && is_granted(&rights, &locked.key));
        let mut from = Bytes::new();
        loop {
            let found = self.txn.find_locks(call, from, BATCH, is_selected.clone()).await?;
            let Some((last, _)) = found.last() else { return Ok(()) };
            from = [&last.encoded()[..], &[0]].concat().into();
            let is_last = found.len() < BATCH;
            self.txn.run(call, command(found)).await?;
            if is_last {
                return Ok(());
            }
        }
    }
}

fn is_granted(rights: &Rights, key: &Key) -> bool {
    key.user().is_ok_and(|key| rights.keys(Access::Read).contains(&key))
}
