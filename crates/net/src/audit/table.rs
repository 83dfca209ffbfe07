//! The requests that the audit log records. A test requires every other RPC to be a read or to be listed as exempt.

use std::collections::HashMap;
use std::sync::LazyLock;

use axum::http::Method;
use proto::{
    debugpb, etcdserverpb, ferrite_backup, ferrite_feed, ferrite_pd, ferrite_rescue, ferrite_tenant, import_sstpb, keyspacepb,
    kvrpcpb, meta_storagepb, pdpb, resource_manager,
};

use self::Frequency::{Rare, Routine};
use super::redact::{json, message, opaque};
use crate::access::is_rpc_path;

/// Describes a whole body, or returns `None` if only its size may be logged.
pub(super) type Describe = fn(&[u8]) -> Option<String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frequency {
    /// An operator's action. Every success is logged.
    Rare,
    /// Programs send it periodically, or once per region. Repeats are limited.
    Routine,
}

#[derive(Clone, Copy)]
pub(super) struct Change {
    pub is_rpc: bool,
    pub frequency: Frequency,
    pub request: Describe,
    pub response: Describe,
}

/// Builds the table. `_` stands for a message of which only the size is logged.
macro_rules! rpcs {
    (@describe $package:ident _) => { opaque };
    (@describe $package:ident $message:ident) => { message::<$package::$message> };
    ($($service:literal in $package:ident { $($frequency:ident $method:ident($request:tt) -> $response:tt;)* })*) => {
        &[$($((
            concat!("/", $service, "/", stringify!($method)),
            Change {
                is_rpc: true,
                frequency: $frequency,
                request: rpcs!(@describe $package $request),
                response: rpcs!(@describe $package $response),
            },
        ),)*)*]
    };
}

pub(super) const RPCS: &[(&str, Change)] = rpcs! {
    "ferrite_pd.PdPeers" in ferrite_pd {
        Rare RemoveMember(RemoveMemberRequest) -> Done;
        Rare TransferLeader(TransferLeaderRequest) -> Done;
        Rare ChangeSchedule(ScheduleRequest) -> Done;
        Rare AddOperator(AddOperatorRequest) -> Done;
        Rare RemoveOperator(RemoveOperatorRequest) -> Done;
        Rare MakeKeyspace(MakeKeyspaceRequest) -> KeyspacesAnswer;
        Routine Enlist(EnlistRequest) -> Done;
    }
    "pdpb.PD" in pdpb {
        Rare Bootstrap(_) -> BootstrapResponse;
        Rare PutStore(PutStoreRequest) -> PutStoreResponse;
        Rare PutClusterConfig(PutClusterConfigRequest) -> PutClusterConfigResponse;
        Rare StoreGlobalConfig(_) -> StoreGlobalConfigResponse;
        Routine SetExternalTimestamp(SetExternalTimestampRequest) -> SetExternalTimestampResponse;
        Routine ScatterRegion(ScatterRegionRequest) -> ScatterRegionResponse;
        Routine SplitRegions(SplitRegionsRequest) -> SplitRegionsResponse;
        Routine SplitAndScatterRegions(SplitAndScatterRegionsRequest) -> SplitAndScatterRegionsResponse;
        Routine UpdateGCSafePoint(UpdateGcSafePointRequest) -> UpdateGcSafePointResponse;
        Routine UpdateGCSafePointV2(UpdateGcSafePointV2Request) -> UpdateGcSafePointV2Response;
        Routine UpdateServiceGCSafePoint(UpdateServiceGcSafePointRequest) -> UpdateServiceGcSafePointResponse;
        Routine UpdateServiceSafePointV2(UpdateServiceSafePointV2Request) -> UpdateServiceSafePointV2Response;
        Routine AdvanceGCSafePoint(AdvanceGcSafePointRequest) -> AdvanceGcSafePointResponse;
        Routine AdvanceTxnSafePoint(AdvanceTxnSafePointRequest) -> AdvanceTxnSafePointResponse;
        Routine SetGCBarrier(SetGcBarrierRequest) -> SetGcBarrierResponse;
        Routine DeleteGCBarrier(DeleteGcBarrierRequest) -> DeleteGcBarrierResponse;
        Routine SetGlobalGCBarrier(SetGlobalGcBarrierRequest) -> SetGlobalGcBarrierResponse;
        Routine DeleteGlobalGCBarrier(DeleteGlobalGcBarrierRequest) -> DeleteGlobalGcBarrierResponse;
    }
    "ferrite_tenant.Tenants" in ferrite_tenant {
        Rare Change(ChangeRequest) -> ChangeResponse;
    }
    "keyspacepb.Keyspace" in keyspacepb {
        Rare UpdateKeyspaceState(UpdateKeyspaceStateRequest) -> UpdateKeyspaceStateResponse;
    }
    "resource_manager.ResourceManager" in resource_manager {
        Rare AddResourceGroup(PutResourceGroupRequest) -> PutResourceGroupResponse;
        Rare ModifyResourceGroup(PutResourceGroupRequest) -> PutResourceGroupResponse;
        Rare DeleteResourceGroup(DeleteResourceGroupRequest) -> DeleteResourceGroupResponse;
    }
    "etcdserverpb.KV" in etcdserverpb {
        Routine Put(PutRequest) -> _;
        Routine DeleteRange(DeleteRangeRequest) -> _;
        Routine Txn(TxnRequest) -> _;
        Routine Compact(CompactionRequest) -> _;
    }
    "etcdserverpb.Lease" in etcdserverpb {
        Routine LeaseGrant(LeaseGrantRequest) -> LeaseGrantResponse;
        Routine LeaseRevoke(LeaseRevokeRequest) -> _;
    }
    "meta_storagepb.MetaStorage" in meta_storagepb {
        Routine Put(PutRequest) -> PutResponse;
        Routine Delete(DeleteRequest) -> DeleteResponse;
    }
    "ferrite_backup.RestorePd" in ferrite_backup {
        Rare RaiseTso(RaiseTsoRequest) -> Done;
        Rare RestoreKeyspace(RestoreKeyspaceRequest) -> Done;
    }

    "tikvpb.Tikv" in kvrpcpb {
        Rare UnsafeDestroyRange(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse;
        Routine SplitRegion(SplitRegionRequest) -> SplitRegionResponse;
        Routine KvImport(_) -> _;
        Routine KvPrepareFlashbackToVersion(_) -> _;
        Routine KvFlashbackToVersion(_) -> _;
    }
    "ferrite_feed.Feeds" in ferrite_feed {
        Routine SetRawFeed(SetRawFeedRequest) -> _;
    }
    "ferrite_rescue.Rescue" in ferrite_rescue {
        Rare GoOn(GoOnRequest) -> GoOnAnswer;
    }
    "debugpb.Debug" in debugpb {
        Rare Compact(CompactRequest) -> CompactResponse;
        Rare InjectFailPoint(_) -> _;
        Rare RecoverFailPoint(_) -> _;
        Rare ModifyTikvConfig(_) -> _;
        Rare ResetToVersion(_) -> _;
        Rare FlashbackToVersion(_) -> _;
    }
    // Backups, downloads and staged files name an object store and its credentials.
    "backup.Backup" in backup {
        Routine backup(_) -> _;
    }
    "ferrite_backup.BackupStore" in ferrite_backup {
        Routine Export(_) -> _;
        Routine Stage(_) -> _;
        Routine Clear(RegionSpan) -> Done;
    }
    "import_sstpb.ImportSST" in import_sstpb {
        Routine SwitchMode(SwitchModeRequest) -> _;
        Routine SetDownloadSpeedLimit(SetDownloadSpeedLimitRequest) -> _;
        Routine SuspendImportRPC(SuspendImportRpcRequest) -> _;
        Routine Ingest(IngestRequest) -> IngestResponse;
        Routine MultiIngest(MultiIngestRequest) -> IngestResponse;
        Routine Compact(_) -> _;
        Routine Download(_) -> _;
        Routine AddForcePartitionRange(_) -> _;
        Routine RemoveForcePartitionRange(_) -> _;
    }
};

const HTTP: Change = Change {
    is_rpc: false,
    frequency: Rare,
    request: json,
    response: json,
};

/// Returns how to log a request, if it is a change.
pub(super) fn change(method: &Method, path: &str) -> Option<Change> {
    static BY_PATH: LazyLock<HashMap<&str, Change>> = LazyLock::new(|| RPCS.iter().copied().collect());
    if is_rpc_path(path) {
        BY_PATH.get(path).copied()
    } else {
        (!http_guard::is_safe_method(method.as_str())).then_some(HTTP)
    }
}
