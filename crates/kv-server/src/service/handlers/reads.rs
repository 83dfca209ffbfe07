//! Handlers of the RPCs that read transactional keys, their locks or their history.

use std::sync::Arc;

use base::Ts;
use net::tenants::Rights;
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::*;
use storage::error::WireError;
use storage::txn::{Error, wire};
use tonic::Status;
use txn::mvcc::ReadOptions;

use super::{Confined, Handler, Handlers};
use crate::service::Arrival;
use crate::service::guard::Use::{Change, Read, Resolve};
use crate::service::guard::{Check, Verdict, may_read};
use crate::service::tidb_flashback::SchemaRead;

impl Handler for GetRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Read, &self.key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<GetResponse, Status> {
        let (mut options, takes_ts) = (get_options(&self, self.context.as_deref()), takes_ts(self.context.as_deref()));
        let schema_read = SchemaRead::of(handlers.api, &self.key, options.ts);
        let GetRequest {
            context,
            key,
            version: _,
            need_commit_ts,
        } = self;
        let work = |call| async move {
            let Some(read_ts) = handlers.txn.begin_read(&call, takes_ts, &mut options).await else {
                return Ok(GetResponse::default());
            };
            let response = wire::get_response(handlers.txn.get(&call, key, options).await?, need_commit_ts, read_ts);
            if let Some(read) = schema_read {
                // Boxed, so that this rare path does not enlarge every request.
                Box::pin(handlers.check_schema_read(&call, read)).await?;
            }
            Ok::<_, WireError>(response)
        };
        handlers.run_txn(context, arrival, work).await
    }
}

impl Handler for BatchGetRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Read, &self.keys)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<BatchGetResponse, Status> {
        let BatchGetRequest {
            context,
            keys,
            version,
            need_commit_ts,
        } = self;
        let mut options = wire::read_options(context.as_deref(), version);
        if need_commit_ts {
            options.require_commit_ts();
        }
        let takes_ts = takes_ts(context.as_deref());
        let work = |call| async move {
            let Some(ferrite_read_ts) = handlers.txn.begin_read(&call, takes_ts, &mut options).await else {
                return Ok(BatchGetResponse::default());
            };
            let pairs = handlers.txn.batch_get(&call, keys, options, need_commit_ts).await?;
            Ok::<_, Error>(BatchGetResponse {
                pairs,
                ferrite_read_ts,
                ..Default::default()
            })
        };
        handlers.run_txn(context, arrival, work).await
    }
}

impl Handler for BufferBatchGetRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Read, &self.keys)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<BufferBatchGetResponse, Status> {
        let BufferBatchGetRequest { context, keys, version } = self;
        let work = |call| async move {
            Ok(BufferBatchGetResponse {
                pairs: handlers.txn.batch_get_flushed(&call, keys, Ts(version)).await?,
                ..Default::default()
            })
        };
        handlers.run_on_leader(context, arrival, work).await
    }
}

impl Handler for WaitLeaseRequest {
    /// A waiter delays the others, so it must be able to acquire the lease.
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Change, &self.key)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<WaitLeaseResponse, Status> {
        let context = self.context.take();
        let work = |call| async move { handlers.txn.wait_lease(&call, self).await };
        handlers.run_wait(context, arrival, work).await
    }
}

impl Handler for ScanLockRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        // Clients start at a region's boundary, so the range may include other keys.
        check.require("read any of this range", |rights| {
            rights.keys(Access::Read).overlaps(&self.start_key, &self.end_key)
        })?;
        check.keyless(Resolve)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<ScanLockResponse, Status> {
        let ScanLockRequest {
            context,
            max_version,
            start_key,
            limit,
            end_key,
        } = self;
        let work = |call| async move {
            let (max_ts, limit) = (Ts(max_version), limit as usize);
            let locks = handlers.txn.scan_locks(&call, &start_key, &end_key, max_ts, limit).await?;
            Ok(ScanLockResponse {
                locks,
                ..Default::default()
            })
        };
        handlers.run_on_leader(context, arrival, work).await
    }

    fn confine<'a>(self, handlers: &'a Handlers, rights: &Arc<Rights>, arrival: Arrival) -> Confined<'a, Self> {
        Ok(Box::pin(handlers.scan_own_locks(self, rights.clone(), arrival)))
    }
}

impl Handler for PhysicalScanLockRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.deny_tenants()
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<PhysicalScanLockResponse, Status> {
        let PhysicalScanLockRequest {
            context,
            max_ts,
            start_key,
            limit,
        } = self;
        let work = |_| async move {
            let locks = handlers
                .txn
                .physical_scan_locks(&start_key, Ts(max_ts), limit as usize)
                .await?;
            Ok(PhysicalScanLockResponse {
                locks,
                ..Default::default()
            })
        };
        handlers.run_on_leader(context, arrival, work).await
    }
}

impl Handler for GetLockWaitInfoRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keyless(Read)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<GetLockWaitInfoResponse, Status> {
        let work = |_| async move {
            Ok(GetLockWaitInfoResponse {
                entries: handlers.txn.waits(),
                ..Default::default()
            })
        };
        handlers.run_on_leader(self.context, arrival, work).await
    }

    fn redact(response: &mut GetLockWaitInfoResponse, rights: &Rights) {
        response.entries.retain(|wait| may_read(rights, &wait.key));
    }
}

impl Handler for MvccGetByKeyRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Read, &self.key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<MvccGetByKeyResponse, Status> {
        let MvccGetByKeyRequest { context, key } = self;
        let work = |call| async move {
            Ok(MvccGetByKeyResponse {
                info: Some(handlers.txn.history(&call, key).await?),
                ..Default::default()
            })
        };
        handlers.run_on_leader(context, arrival, work).await
    }
}

impl Handler for MvccGetByStartTsRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.any_readable_key()
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<MvccGetByStartTsResponse, Status> {
        let MvccGetByStartTsRequest { context, start_ts } = self;
        let work = |call| async move {
            let mut response = MvccGetByStartTsResponse::default();
            if let Some((key, info)) = handlers.txn.find(&call, Ts(start_ts)).await? {
                (response.key, response.info) = (key, Some(info));
            }
            Ok(response)
        };
        handlers.run_on_leader(context, arrival, work).await
    }

    fn redact(response: &mut MvccGetByStartTsResponse, rights: &Rights) {
        if !may_read(rights, &response.key) {
            (response.key, response.info) = Default::default();
        }
    }
}

/// `context` is the get's own, or the one that it shares with other gets.
pub(super) fn get_options(get: &GetRequest, context: Option<&Context>) -> ReadOptions {
    let mut options = wire::read_options(context, get.version);
    if get.need_commit_ts {
        options.require_commit_ts();
    }
    options
}

pub(super) fn takes_ts(context: Option<&Context>) -> bool {
    context.is_some_and(|context| context.ferrite_takes_ts)
}
