//! The rows of the `Tikv` service. A unary RPC that the store serves has further columns, after `=>`:
//!
//! | Column | Meaning |
//! |---|---|
//! | `name(Request) -> Response` | The method of the service's trait, which is also the label in metrics and the slow-request log |
//! | `keys` | `raw` or `txn`: the form of the region boundaries that a tenant sees in errors. `none` if it addresses no region |
//! | `errors` | The function of `kv_server::service::error_response` that reports a failure, and the fields that it sets |
//! | `details` | Present if the response has execution details. It names their request units: `Plain`, `Get` or `BatchGet` |
//! | `batch` | Present if `BatchCommands` can carry it. It names the command, and where it waits: `OwnTask` or `SharedTask` |
//!
//! These columns name types and fields, so that the compiler checks them and a request looks nothing up. That is why the rows are
//! in a macro: this crate takes the part before `=>`, and `kv_server::service::methods` takes the rest.

use proto::kvrpcpb::{SplitRegionRequest, SplitRegionResponse, UnsafeDestroyRangeRequest, UnsafeDestroyRangeResponse};

use super::Audit::{Rare, Routine, Unlogged};
use super::{Relay, Rpc, rpc};
use crate::access::Role::{Admin, Client, Peer};
use crate::access::TenantRule::{Allowed, Denied, Keys, Unserved};
use crate::audit::redact::{message, opaque};

pub const SERVICE: &str = "tikvpb.Tikv";

/// Calls the macro `$then` with the rows of the unary RPCs that the store serves.
#[macro_export]
#[rustfmt::skip]
macro_rules! unary_tikv_rpcs {
    ($then:ident) => { $then! {
        rpc("RawGet", Client, Keys, Unlogged) => raw_get(RawGetRequest) -> RawGetResponse
            { keys: raw, errors: either(region_error, error), batch: OwnTask(RawGet) }
        rpc("RawBatchGet", Client, Keys, Unlogged) => raw_batch_get(RawBatchGetRequest) -> RawBatchGetResponse
            { keys: raw, errors: both(region_error, pairs), batch: OwnTask(RawBatchGet) }
        rpc("RawPut", Client, Keys, Unlogged) => raw_put(RawPutRequest) -> RawPutResponse
            { keys: raw, errors: either(region_error, error), batch: SharedTask(RawPut) }
        rpc("RawBatchPut", Client, Keys, Unlogged) => raw_batch_put(RawBatchPutRequest) -> RawBatchPutResponse
            { keys: raw, errors: either(region_error, error), batch: OwnTask(RawBatchPut) }
        rpc("RawDelete", Client, Keys, Unlogged) => raw_delete(RawDeleteRequest) -> RawDeleteResponse
            { keys: raw, errors: either(region_error, error), batch: SharedTask(RawDelete) }
        rpc("RawBatchDelete", Client, Keys, Unlogged) => raw_batch_delete(RawBatchDeleteRequest) -> RawBatchDeleteResponse
            { keys: raw, errors: either(region_error, error), batch: OwnTask(RawBatchDelete) }
        rpc("RawScan", Client, Keys, Unlogged) => raw_scan(RawScanRequest) -> RawScanResponse
            { keys: raw, errors: both(region_error, kvs), batch: OwnTask(RawScan) }
        rpc("RawBatchScan", Client, Keys, Unlogged) => raw_batch_scan(RawBatchScanRequest) -> RawBatchScanResponse
            { keys: raw, errors: both(region_error, kvs), batch: OwnTask(RawBatchScan) }
        rpc("RawDeleteRange", Client, Keys, Unlogged) => raw_delete_range(RawDeleteRangeRequest) -> RawDeleteRangeResponse
            { keys: raw, errors: either(region_error, error), batch: OwnTask(RawDeleteRange) }
        rpc("RawGetKeyTTL", Client, Keys, Unlogged) => raw_get_key_ttl(RawGetKeyTtlRequest) -> RawGetKeyTtlResponse
            { keys: raw, errors: either(region_error, error) }
        rpc("RawCompareAndSwap", Client, Keys, Unlogged) => raw_compare_and_swap(RawCasRequest) -> RawCasResponse
            { keys: raw, errors: either(region_error, error) }
        rpc("RawChecksum", Client, Keys, Unlogged) => raw_checksum(RawChecksumRequest) -> RawChecksumResponse
            { keys: raw, errors: both(region_error, error) }

        rpc("KvGet", Client, Keys, Unlogged) => kv_get(GetRequest) -> GetResponse
            { keys: txn, errors: either(region_error, error), details: Get, batch: OwnTask(Get) }
        rpc("KvBatchGet", Client, Keys, Unlogged) => kv_batch_get(BatchGetRequest) -> BatchGetResponse
            { keys: txn, errors: with_pair(region_error, error, pairs), details: BatchGet, batch: OwnTask(BatchGet) }
        rpc("KvScan", Client, Keys, Unlogged) => kv_scan(ScanRequest) -> ScanResponse
            { keys: txn, errors: with_pair(region_error, error, pairs), batch: OwnTask(Scan) }
        rpc("KvPrewrite", Client, Keys, Unlogged) => kv_prewrite(PrewriteRequest) -> PrewriteResponse
            { keys: txn, errors: either(region_error, errors), details: Plain, batch: SharedTask(Prewrite) }
        rpc("KvApply", Client, Keys, Unlogged) => kv_apply(ApplyRequest) -> ApplyResponse
            { keys: txn, errors: either(region_error, error), details: Plain, batch: SharedTask(Apply) }
        rpc("KvWaitLease", Client, Keys, Unlogged) => kv_wait_lease(WaitLeaseRequest) -> WaitLeaseResponse
            { keys: txn, errors: either(region_error, error), batch: OwnTask(WaitLease) }
        rpc("KvFlush", Client, Keys, Unlogged) => kv_flush(FlushRequest) -> FlushResponse
            { keys: txn, errors: either(region_error, errors), details: Plain, batch: OwnTask(Flush) }
        rpc("KvBufferBatchGet", Client, Keys, Unlogged) => kv_buffer_batch_get(BufferBatchGetRequest) -> BufferBatchGetResponse
            { keys: txn, errors: either(region_error, error), details: BatchGet, batch: OwnTask(BufferBatchGet) }
        rpc("BroadcastTxnStatus", Client, Keys, Unlogged).relay(Relay::InTurn)
            => broadcast_txn_status(BroadcastTxnStatusRequest) -> BroadcastTxnStatusResponse
            { keys: none, errors: never(), batch: OwnTask(BroadcastTxnStatus) }
        rpc("KvCommit", Client, Keys, Unlogged) => kv_commit(CommitRequest) -> CommitResponse
            { keys: txn, errors: either(region_error, error), details: Plain, batch: SharedTask(Commit) }
        rpc("KvCleanup", Client, Keys, Unlogged) => kv_cleanup(CleanupRequest) -> CleanupResponse
            { keys: txn, errors: either(region_error, error), batch: OwnTask(Cleanup) }
        rpc("KvBatchRollback", Client, Keys, Unlogged) => kv_batch_rollback(BatchRollbackRequest) -> BatchRollbackResponse
            { keys: txn, errors: either(region_error, error), details: Plain, batch: OwnTask(BatchRollback) }
        rpc("KvPessimisticLock", Client, Keys, Unlogged) => kv_pessimistic_lock(PessimisticLockRequest) -> PessimisticLockResponse
            { keys: txn, errors: either(region_error, errors), details: Plain, batch: OwnTask(PessimisticLock) }
        rpc("KVPessimisticRollback", Client, Keys, Unlogged)
            => kv_pessimistic_rollback(PessimisticRollbackRequest) -> PessimisticRollbackResponse
            { keys: txn, errors: either(region_error, errors), details: Plain, batch: OwnTask(PessimisticRollback) }
        rpc("KvTxnHeartBeat", Client, Keys, Unlogged) => kv_txn_heart_beat(TxnHeartBeatRequest) -> TxnHeartBeatResponse
            { keys: txn, errors: either(region_error, error), details: Plain, batch: OwnTask(TxnHeartBeat) }
        rpc("KvCheckTxnStatus", Client, Keys, Unlogged) => kv_check_txn_status(CheckTxnStatusRequest) -> CheckTxnStatusResponse
            { keys: txn, errors: either(region_error, error), details: Plain, batch: OwnTask(CheckTxnStatus) }
        rpc("KvCheckSecondaryLocks", Client, Keys, Unlogged)
            => kv_check_secondary_locks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse
            { keys: txn, errors: both(region_error, error), details: Plain, batch: OwnTask(CheckSecondaryLocks) }
        rpc("KvScanLock", Client, Keys, Unlogged) => kv_scan_lock(ScanLockRequest) -> ScanLockResponse
            { keys: txn, errors: either(region_error, error), details: Plain, batch: OwnTask(ScanLock) }
        rpc("KvResolveLock", Client, Keys, Unlogged) => kv_resolve_lock(ResolveLockRequest) -> ResolveLockResponse
            { keys: txn, errors: either(region_error, error), details: Plain, batch: SharedTask(ResolveLock) }
        rpc("KvDeleteRange", Client, Keys, Unlogged) => kv_delete_range(DeleteRangeRequest) -> DeleteRangeResponse
            { keys: txn, errors: either(region_error, error), batch: OwnTask(DeleteRange) }

        rpc("KvPrepareFlashbackToVersion", Admin, Denied, Routine(opaque, opaque))
            => kv_prepare_flashback_to_version(PrepareFlashbackToVersionRequest) -> PrepareFlashbackToVersionResponse
            { keys: txn, errors: either(region_error, error), batch: OwnTask(PrepareFlashbackToVersion) }
        rpc("KvFlashbackToVersion", Admin, Denied, Routine(opaque, opaque))
            => kv_flashback_to_version(FlashbackToVersionRequest) -> FlashbackToVersionResponse
            { keys: txn, errors: either(region_error, error), batch: OwnTask(FlashbackToVersion) }
        // TiDB frees the space of dropped tables with it, also as a tenant.
        rpc("UnsafeDestroyRange", Admin, Keys, Rare(message::<UnsafeDestroyRangeRequest>, message::<UnsafeDestroyRangeResponse>))
            .relay(Relay::All)
            => unsafe_destroy_range(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse
            { keys: txn, errors: either(region_error, error) }
        rpc("PhysicalScanLock", Client, Denied, Unlogged).relay(Relay::Named)
            => physical_scan_lock(PhysicalScanLockRequest) -> PhysicalScanLockResponse
            { keys: none, errors: own_only(error) }
        rpc("GetLockWaitInfo", Client, Keys, Unlogged).relay(Relay::InTurn)
            => get_lock_wait_info(GetLockWaitInfoRequest) -> GetLockWaitInfoResponse
            { keys: txn, errors: either(region_error, error) }
        rpc("MvccGetByKey", Client, Keys, Unlogged) => mvcc_get_by_key(MvccGetByKeyRequest) -> MvccGetByKeyResponse
            { keys: txn, errors: either(region_error, error) }
        rpc("MvccGetByStartTs", Client, Keys, Unlogged)
            => mvcc_get_by_start_ts(MvccGetByStartTsRequest) -> MvccGetByStartTsResponse
            { keys: txn, errors: either(region_error, error) }

        rpc("Coprocessor", Client, Keys, Unlogged).relay(Relay::Context { error_field: 2 })
            => coprocessor(proto::coprocessor::Request) -> proto::coprocessor::Response
            { keys: txn, errors: coprocessor(region_error, locked, other_error), details: Plain, batch: OwnTask(Coprocessor) }
        rpc("SplitRegion", Client, Keys, Routine(message::<SplitRegionRequest>, message::<SplitRegionResponse>))
            => split_region(SplitRegionRequest) -> SplitRegionResponse
            { keys: txn, errors: both(region_error, errors) }
        rpc("ReadIndex", Client, Denied, Unlogged) => read_index(ReadIndexRequest) -> ReadIndexResponse
            { keys: txn, errors: region_only(region_error) }
        rpc("GetHealthFeedback", Client, Allowed, Unlogged)
            => get_health_feedback(GetHealthFeedbackRequest) -> GetHealthFeedbackResponse
            { keys: none, errors: never(), batch: OwnTask(GetHealthFeedback) }
        rpc("GetStoreSafeTS", Client, Allowed, Unlogged).relay(Relay::Lowest)
            => get_store_safe_ts(StoreSafeTsRequest) -> StoreSafeTsResponse
            { keys: none, errors: never() }
    } };
}

/// The stream of batches, and the RPCs that the store does not serve.
#[rustfmt::skip]
pub(super) const OTHERS: &[Rpc] = &[
    // The store applies the row of each command.
    rpc("BatchCommands",        Client, Keys,     Unlogged).endless().checks_admin().relay(Relay::Batch),
    rpc("KvGC",                 Client, Unserved, Unlogged),
    rpc("RegisterLockObserver", Client, Unserved, Unlogged),
    rpc("CheckLockObserver",    Client, Unserved, Unlogged),
    rpc("RemoveLockObserver",   Client, Unserved, Unlogged),
    rpc("CoprocessorStream",    Client, Unserved, Unlogged),
    rpc("RawCoprocessor",       Client, Unserved, Unlogged),
    rpc("IsAlive",              Client, Allowed,  Unlogged).relay(Relay::InTurn),
    rpc("GetLockWaitHistory",   Client, Unserved, Unlogged),
    rpc("KvImport",             Admin,  Denied,   Routine(opaque, opaque)).relay(Relay::InTurn),
    rpc("CheckLeader",          Peer,   Denied,   Unlogged),
];

macro_rules! common_columns {
    ($($rpc:expr => $name:ident($request:ty) -> $response:ty { $($columns:tt)* })*) => {
        &[$($rpc),*]
    };
}

/// The rows of `unary_tikv_rpcs`, in the same order.
pub const UNARY: &[Rpc] = unary_tikv_rpcs!(common_columns);
