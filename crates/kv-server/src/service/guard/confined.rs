//! A tenant's form of the requests that act on all locks of a region, which may hold the keys of several tenants.

use std::sync::Arc;

use base::Ts;
use bytes::Bytes;
use futures::TryFutureExt as _;
use net::tenants::Rights;
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::*;
use storage::call::Call;
use storage::txn::Result as TxnResult;
use tonic::Status;
use txn::lock::Locked;
use txn::{Command, Key};

use super::{Arrival, Handlers};

/// The number of locks that one command processes.
const BATCH: usize = 256;

impl Handlers {
    pub async fn scan_own_locks(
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
            let (range, is_visible) = ((&start_key[..], &end_key[..]), move |key: &Key| {
                is_granted(&rights, Access::Read, key)
            });
            let locks = self
                .txn
                .scan_visible_locks(&call, range, Ts(max_version), limit as usize, is_visible);
            Ok(ScanLockResponse {
                locks: locks.await?,
                ..Default::default()
            })
        };
        self.run_on_leader(context, arrival, work).await
    }

    pub async fn roll_back_own_pessimistic_locks(
        &self,
        request: PessimisticRollbackRequest,
        rights: Arc<Rights>,
        arrival: Arrival,
    ) -> Result<PessimisticRollbackResponse, Status> {
        let (start_ts, for_update_ts) = (Ts(request.start_version), Ts(request.for_update_ts));
        let is_selected = move |Locked { key, lock, .. }: &Locked| {
            lock.is_pessimistic() && lock.start_ts == start_ts && is_granted(&rights, Access::Write, key)
        };
        let work = |call: Call| async move {
            let release = |found: Vec<Locked>| {
                let command = Command::PessimisticRollback {
                    keys: found.into_iter().map(|locked| locked.key).collect(),
                    start_ts,
                    for_update_ts,
                    scan: None,
                };
                self.txn.run(&call, command).map_ok(drop)
            };
            let swept = self.sweep(&call, is_selected, release).await;
            swept.map(|()| PessimisticRollbackResponse::default())
        };
        self.run_on_leader(request.context, arrival, work).await
    }

    /// The request names transactions without keys, so they may be another tenant's. It is only a hint for stale reads.
    pub async fn ignore_txn_status(
        &self,
        _: BroadcastTxnStatusRequest,
        _: Arc<Rights>,
        _: Arrival,
    ) -> Result<BroadcastTxnStatusResponse, Status> {
        Ok(BroadcastTxnStatusResponse::default())
    }

    /// Passes the selected locks of the call's region to `process`, in batches.
    pub(super) async fn sweep<F: Future<Output = TxnResult<()>>>(
        &self,
        call: &Call,
        is_selected: impl Fn(&Locked) -> bool + Send + Sync + 'static,
        process: impl Fn(Vec<Locked>) -> F,
    ) -> TxnResult<()> {
        let (is_selected, mut from) = (Arc::new(is_selected), Bytes::new());
        loop {
            let found = self.txn.find_locks(call, from, BATCH, is_selected.clone()).await?;
            let Some(last) = found.last() else { return Ok(()) };
            from = [&last.key.encoded()[..], &[0]].concat().into();
            let is_last = found.len() < BATCH;
            process(found).await?;
            if is_last {
                return Ok(());
            }
        }
    }
}

pub(super) fn is_granted(rights: &Rights, access: Access, key: &Key) -> bool {
    key.user().is_ok_and(|key| rights.keys(access).contains(&key))
}
