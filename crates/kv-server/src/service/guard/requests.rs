//! The keys of each request.

use std::sync::Arc;

use bytes::Bytes;
use net::tenants::Rights;
use proto::coprocessor;
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::*;
use storage::ApiVersion;

use super::Use::{self, Change, Finish, Put, Read, Resolve};
use super::{Arrival, Check, Confined, Guarded, Handlers, Verdict};

/// Implements [`Guarded`]. `region_error` and `confined` override its other two methods.
macro_rules! guarded {
    ($($rpc:literal $type:ty => $response:ty: |$request:pat_param, $check:pat_param| $verdict:expr
        $(, region_error: |$rejected:pat_param| $needs_region_error:expr)?
        $(, confined: |$run:pat_param| $is_confined:expr => $handler:ident)?;)*) => {
        $(impl Guarded for $type {
            type Response = $response;
            const ACTION: &str = concat!("tikvpb.Tikv/", $rpc);

            fn context(&self) -> Option<&Context> {
                self.context.as_deref()
            }

            fn check(&self, $check: &mut Check<'_>) -> Verdict {
                let $request = self;
                $verdict
            }

            $(fn needs_region_error(&self) -> bool {
                let $rejected = self;
                $needs_region_error
            })?

            $(fn run_confined<'a>(
                self,
                handlers: &'a Handlers,
                rights: &Arc<Rights>,
                arrival: Arrival,
            ) -> Result<Confined<'a, $response>, Self> {
                let $run = &self;
                if $is_confined { Ok(Box::pin(handlers.$handler(self, rights.clone(), arrival))) } else { Err(self) }
            })?
        })*
    };
}

guarded! {
    "RawGet" RawGetRequest => RawGetResponse: |r, check| check.key(Read, &r.key);
    "RawGetKeyTTL" RawGetKeyTtlRequest => RawGetKeyTtlResponse: |r, check| check.key(Read, &r.key);
    "RawBatchGet" RawBatchGetRequest => RawBatchGetResponse: |r, check| check.keys(Read, &r.keys), region_error: |_| true;
    "RawPut" RawPutRequest => RawPutResponse: |r, check| check.key(Put, &r.key);
    "RawBatchPut" RawBatchPutRequest => RawBatchPutResponse: |r, check| check.keys(Put, r.pairs.iter().map(|pair| &pair.key));
    "RawCompareAndSwap" RawCasRequest => RawCasResponse: |r, check| check.key(if r.delete { Change } else { Put }, &r.key);
    "RawDelete" RawDeleteRequest => RawDeleteResponse: |r, check| check.key(Change, &r.key);
    "RawBatchDelete" RawBatchDeleteRequest => RawBatchDeleteResponse: |r, check| check.keys(Change, &r.keys);
    "RawDeleteRange" RawDeleteRangeRequest => RawDeleteRangeResponse: |r, check| check.range(Change, &r.start_key, &r.end_key);
    "RawScan" RawScanRequest => RawScanResponse: |r, check| scan(check, &r.start_key, &r.end_key, r.reverse), region_error: |_| true;
    "RawBatchScan" RawBatchScanRequest => RawBatchScanResponse: |r, check| batch_scan(check, r), region_error: |_| true;
    "RawChecksum" RawChecksumRequest => RawChecksumResponse:
        |r, check| r.ranges.iter().try_for_each(|range| check.range(Read, &range.start_key, &range.end_key)), region_error: |_| true;

    "KvGet" GetRequest => GetResponse: |r, check| check.key(Read, &r.key);
    "KvBatchGet" BatchGetRequest => BatchGetResponse: |r, check| check.keys(Read, &r.keys);
    "KvBufferBatchGet" BufferBatchGetRequest => BufferBatchGetResponse: |r, check| check.keys(Read, &r.keys);
    "KvScan" ScanRequest => ScanResponse: |r, check| scan(check, &r.start_key, &r.end_key, r.reverse);
    "Coprocessor" coprocessor::Request => coprocessor::Response: |r, check| {
        let mut ranges = r.ranges.iter().chain(r.tasks.iter().flat_map(|task| &task.ranges));
        ranges.try_for_each(|range| check.range(Read, &range.start, &range.end))
    };
    "MvccGetByKey" MvccGetByKeyRequest => MvccGetByKeyResponse: |r, check| check.key(Read, &r.key);
    "MvccGetByStartTs" MvccGetByStartTsRequest => MvccGetByStartTsResponse: |_, check| check.any_readable_key();
    "GetLockWaitInfo" GetLockWaitInfoRequest => GetLockWaitInfoResponse: |_, check| check.keyless(Read);

    "KvPrewrite" PrewriteRequest => PrewriteResponse: |r, check| {
        r.secondaries.iter().try_for_each(|key| check.granted(Change, key))?;
        mutations(check, &r.primary_lock, &r.mutations)
    }, region_error: |r| r.context.as_ref().is_some_and(|context| context.is_retry_request);
    "KvFlush" FlushRequest => FlushResponse: |r, check| mutations(check, &r.primary_key, &r.mutations);
    "KvPessimisticLock" PessimisticLockRequest => PessimisticLockResponse: |r, check| {
        check.granted(Change, &r.primary_lock)?;
        check.keys(Change, r.mutations.iter().map(|mutation| &mutation.key))
    };
    "KvDeleteRange" DeleteRangeRequest => DeleteRangeResponse: |r, check| check.range(Change, &r.start_key, &r.end_key);
    "UnsafeDestroyRange" UnsafeDestroyRangeRequest => UnsafeDestroyRangeResponse: |r, check| {
        // It encodes the bounds, and would apply them to raw keys that are not encoded.
        if check.api == ApiVersion::V1Ttl {
            check.deny_tenants()?;
        }
        check.range(Change, &r.start_key, &r.end_key)
    };
    "SplitRegion" SplitRegionRequest => SplitRegionResponse:
        |r, check| check.keys(Change, r.split_keys.iter().chain(Some(&r.split_key).filter(|key| !key.is_empty()))),
        region_error: |_| true;

    "KvCommit" CommitRequest => CommitResponse: |r, check| check.keys(Finish, &r.keys), region_error: |_| true;
    "KvBatchRollback" BatchRollbackRequest => BatchRollbackResponse: |r, check| check.keys(Finish, &r.keys);
    "KvTxnHeartBeat" TxnHeartBeatRequest => TxnHeartBeatResponse: |r, check| check.key(Finish, &r.primary_lock);
    // Pessimistic locks do not block readers.
    "KVPessimisticRollback" PessimisticRollbackRequest => PessimisticRollbackResponse:
        |r, check| keys_or_region(check, Finish, &r.keys), confined: |r| r.keys.is_empty() => roll_back_own_pessimistic_locks;
    "KvCleanup" CleanupRequest => CleanupResponse: |r, check| check.key(Resolve, &r.key), confined: |_| true => clean_up_for_tenant;
    "KvCheckTxnStatus" CheckTxnStatusRequest => CheckTxnStatusResponse:
        |r, check| check.key(Resolve, &r.primary_key), confined: |_| true => check_status_for_tenant;
    "KvCheckSecondaryLocks" CheckSecondaryLocksRequest => CheckSecondaryLocksResponse:
        |r, check| check.keys(Resolve, &r.keys), region_error: |_| true;
    "KvResolveLock" ResolveLockRequest => ResolveLockResponse: |r, check| {
        check.keys(Resolve, r.txn_infos.iter().filter_map(|info| info.ferrite_key.as_ref()))?;
        keys_or_region(check, Resolve, &r.keys)
    }, confined: |_| true => resolve_for_tenant;
    // Clients start at a region's boundary, so the range may include other keys.
    "KvScanLock" ScanLockRequest => ScanLockResponse: |r, check| {
        check.require("read any of this range", |rights| rights.keys(Access::Read).overlaps(&r.start_key, &r.end_key))?;
        check.keyless(Resolve)
    }, confined: |_| true => scan_own_locks;
    "BroadcastTxnStatus" BroadcastTxnStatusRequest => BroadcastTxnStatusResponse:
        |_, _| Ok(()), confined: |_| true => ignore_txn_status;

    "GetHealthFeedback" GetHealthFeedbackRequest => GetHealthFeedbackResponse: |_, _| Ok(());
    "PhysicalScanLock" PhysicalScanLockRequest => PhysicalScanLockResponse: |_, check| check.deny_tenants();
    "ReadIndex" ReadIndexRequest => ReadIndexResponse: |_, check| check.deny_tenants();
    "KvPrepareFlashbackToVersion" PrepareFlashbackToVersionRequest => PrepareFlashbackToVersionResponse: |_, check| check.deny_tenants();
    "KvFlashbackToVersion" FlashbackToVersionRequest => FlashbackToVersionResponse: |_, check| check.deny_tenants();
}

/// The only request without a context.
impl Guarded for StoreSafeTsRequest {
    type Response = StoreSafeTsResponse;
    const ACTION: &str = "tikvpb.Tikv/GetStoreSafeTS";

    fn context(&self) -> Option<&Context> {
        None
    }

    fn check(&self, _: &mut Check<'_>) -> Verdict {
        Ok(())
    }
}

/// A reverse scan starts at its upper bound.
fn scan(check: &mut Check<'_>, start: &[u8], end: &[u8], is_reverse: bool) -> Verdict {
    let (lower, upper) = if is_reverse { (end, start) } else { (start, end) };
    check.range(Read, lower, upper)
}

/// A range without an end ends where the next one starts.
fn batch_scan(check: &mut Check<'_>, request: &RawBatchScanRequest) -> Verdict {
    request.ranges.iter().enumerate().try_for_each(|(at, range)| {
        let next = request.ranges.get(at + 1).filter(|_| range.end_key.is_empty());
        let end = next.map_or(&range.end_key, |next| &next.start_key);
        scan(check, &range.start_key, end, request.reverse)
    })
}

/// Whoever meets one of these locks will act on the primary key, so it must be granted too.
fn mutations(check: &mut Check<'_>, primary: &[u8], mutations: &[Mutation]) -> Verdict {
    check.granted(Change, primary)?;
    let usage = |mutation: &Mutation| -> Use {
        if matches!(mutation.op(), Op::Put | Op::Insert) {
            Put
        } else {
            Change
        }
    };
    mutations
        .iter()
        .try_for_each(|mutation| check.key(usage(mutation), &mutation.key))
}

/// No keys stand for the whole region.
fn keys_or_region(check: &mut Check<'_>, usage: Use, keys: &[Bytes]) -> Verdict {
    if keys.is_empty() {
        check.keyless(usage)
    } else {
        check.keys(usage, keys)
    }
}
