//! The role that each RPC and HTTP route requires.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::Role::{self, Admin, Client, Monitor, Peer};

/// Service, role, and the methods that require it. A test compares this with the protobuf descriptors.
#[rustfmt::skip]
const RPCS: &[(&str, Role, &[&str])] = &[
    ("tikvpb.Tikv", Client, &[
        "KvGet", "KvScan", "KvBatchGet", "KvPrewrite", "KvCommit", "KvCleanup", "KvBatchRollback", "KvPessimisticLock",
        "KVPessimisticRollback", "KvTxnHeartBeat", "KvCheckTxnStatus", "KvCheckSecondaryLocks", "KvScanLock", "KvResolveLock", "KvGC",
        "KvDeleteRange", "KvFlush", "KvBufferBatchGet", "BroadcastTxnStatus", "RawGet", "RawBatchGet", "RawPut", "RawBatchPut",
        "RawDelete", "RawBatchDelete", "RawScan", "RawBatchScan", "RawDeleteRange", "RawGetKeyTTL", "RawCompareAndSwap", "RawChecksum",
        "RegisterLockObserver", "CheckLockObserver", "RemoveLockObserver", "PhysicalScanLock", "Coprocessor", "CoprocessorStream",
        "RawCoprocessor", "SplitRegion", "ReadIndex", "MvccGetByKey", "MvccGetByStartTs", "IsAlive", "GetStoreSafeTS",
        "GetLockWaitInfo", "GetLockWaitHistory", "GetHealthFeedback",
        // Commands in a batch are not checked here. The store rejects those for admins if it sees `listen::NOT_ADMIN`.
        "BatchCommands",
    ]),
    ("tikvpb.Tikv", Admin, &["UnsafeDestroyRange", "KvImport", "KvPrepareFlashbackToVersion", "KvFlashbackToVersion"]),
    ("tikvpb.Tikv", Peer, &["CheckLeader"]),
    ("deadlock.Deadlock", Client, &["GetWaitForEntries"]),
    ("deadlock.Deadlock", Peer, &["Detect"]),
    ("ferrite_raft.Ingestion", Peer, &["Pin"]),
    ("ferrite_raft.StoreTransport", Peer, &["Snapshot", "HeldSnapshot"]),
    ("ferrite_read.ReplicaReads", Peer, &["SafeTs", "Progress", "LockFreeRanges"]),
    ("ferrite_rescue.Rescue", Admin, &["Report", "GoOn", "Digest"]),
    ("import_sstpb.ImportSST", Admin, &[
        "SwitchMode", "GetMode", "Upload", "Ingest", "Compact", "SetDownloadSpeedLimit", "Write", "RawWrite", "MultiIngest",
        "DuplicateDetect", "SuspendImportRPC", "AddForcePartitionRange", "RemoveForcePartitionRange", "Download",
    ]),
    ("cdcpb.ChangeData", Client, &["EventFeed", "EventFeedV2"]),
    ("ferrite_feed.Feeds", Client, &["List", "GetRawFeed"]),
    ("ferrite_feed.Feeds", Admin, &["SetRawFeed"]),
    ("backup.Backup", Admin, &["backup"]),
    ("ferrite_backup.BackupStore", Admin, &["CheckFile", "Export", "Probe", "Clear", "Stage", "ChecksumRegion", "ChecksumFiles"]),
    ("ferrite_backup.BackupStore", Client, &["GetLimits"]),
    ("ferrite_backup.RestorePd", Admin, &["RaiseTso", "RestoreKeyspace"]),
    ("debugpb.Debug", Admin, &[
        "Get", "RegionSize", "ScanMvcc", "Compact", "InjectFailPoint", "RecoverFailPoint", "ListFailPoints", "GetMetrics",
        "CheckRegionConsistency", "ModifyTikvConfig", "GetRegionProperties", "GetStoreInfo", "GetClusterInfo", "GetAllRegionsInStore",
        "ResetToVersion", "GetRangeProperties", "FlashbackToVersion", "GetRegionReadProgress",
    ]),
    ("diagnosticspb.Diagnostics", Admin, &["search_log", "server_info"]),
    ("grpc.health.v1.Health", Client, &["Check", "Watch"]),

    ("pdpb.PD", Client, &[
        "GetClusterInfo", "GetMembers", "Tso", "GetMinTS", "IsBootstrapped", "IsSnapshotRecovering", "GetStore", "GetAllStores",
        "GetRegion", "GetPrevRegion", "GetRegionByID", "QueryRegion", "ScanRegions", "BatchScanRegions", "GetClusterConfig",
        "GetOperator", "SplitRegions", "GetGCSafePoint", "UpdateGCSafePoint", "UpdateServiceGCSafePoint", "GetGCSafePointV2",
        "WatchGCSafePointV2", "UpdateGCSafePointV2", "UpdateServiceSafePointV2", "GetAllGCSafePointV2", "AdvanceGCSafePoint",
        "AdvanceTxnSafePoint", "SetGCBarrier", "DeleteGCBarrier", "SetGlobalGCBarrier", "DeleteGlobalGCBarrier", "GetGCState",
        "GetAllKeyspacesGCStates", "LoadGlobalConfig", "WatchGlobalConfig", "GetExternalTimestamp",
    ]),
    ("pdpb.PD", Admin, &[
        "PutClusterConfig", "ScatterRegion", "SplitAndScatterRegions", "StoreGlobalConfig", "SetExternalTimestamp",
    ]),
    // Stores need ids, and so do unsafe recovery and import tools. An id grants nothing.
    ("pdpb.PD", Client, &["AllocID"]),
    ("pdpb.PD", Peer, &[
        "Bootstrap", "PutStore", "StoreHeartbeat", "RegionHeartbeat", "AskSplit", "ReportSplit", "AskBatchSplit", "ReportBatchSplit",
        "ReportBuckets", "ReportMinResolvedTS",
    ]),
    ("ferrite_pd.PdPeers", Client, &["Hello", "GetOperators", "GetScheduling", "CheckRules", "GetHot", "ListMembers", "ListKeyspaces"]),
    ("ferrite_pd.PdPeers", Admin, &["RemoveMember", "TransferLeader", "ChangeSchedule", "AddOperator", "RemoveOperator", "MakeKeyspace"]),
    ("ferrite_pd.PdPeers", Peer, &["Raft", "Enlist"]),
    ("ferrite_tenant.Tenants", Admin, &["Change", "Describe"]),
    ("ferrite_tenant.Tenants", Peer, &["Sync"]),
    ("ferrite_tenant.TenantNode", Peer, &["Confirm"]),
    ("keyspacepb.Keyspace", Client, &["LoadKeyspace", "WatchKeyspaces", "GetAllKeyspaces"]),
    ("keyspacepb.Keyspace", Admin, &["UpdateKeyspaceState"]),
    ("resource_manager.ResourceManager", Client, &["ListResourceGroups", "GetResourceGroup", "AcquireTokenBuckets"]),
    ("resource_manager.ResourceManager", Admin, &["AddResourceGroup", "ModifyResourceGroup", "DeleteResourceGroup"]),
    ("routerpb.Router", Client, &[
        "GetRegion", "GetPrevRegion", "GetRegionByID", "QueryRegion", "BatchScanRegions", "GetStore", "GetAllStores",
    ]),
    ("tsopb.TSO", Client, &["Tso", "FindGroupByKeyspaceID", "GetMinTS"]),
    ("meta_storagepb.MetaStorage", Client, &["Watch", "Get", "Put", "Delete"]),
    ("etcdserverpb.KV", Client, &["Range", "Put", "DeleteRange", "Txn", "Compact"]),
    ("etcdserverpb.Watch", Client, &["Watch"]),
    ("etcdserverpb.Lease", Client, &["LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"]),
    ("etcdserverpb.Cluster", Client, &["MemberList"]),
    ("etcdserverpb.Maintenance", Client, &["Alarm", "Status"]),
    ("etcdserverpb.Auth", Client, &["Authenticate"]),
];

/// A path, or a prefix followed by `*`, and the role that may read it. Every other method requires [`Admin`].
const ROUTES: &[(&str, Role)] = &[
    ("/", Client),
    ("/status", Client),
    ("/live", Monitor),
    ("/ready", Monitor),
    ("/config", Client),
    ("/metrics", Monitor),
    ("/debug/pprof/*", Admin),
    ("/debug/support/*", Admin),
    ("/log-level", Client),
    ("/dashboard/assets/*", Client),
    ("/dashboard/api/*", Client),
    ("/dashboard/node/*", Peer),
    ("/dashboard/profile", Admin),
    ("/pd/ping", Client),
    ("/pd/api/v1/debug/*", Admin),
    ("/pd/api/*", Client),
    ("/resource-manager/api/*", Client),
];

/// The role of the RPC at `/package.Service/Method`.
pub fn rpc_role(path: &str) -> Option<Role> {
    static BY_PATH: LazyLock<HashMap<String, Role>> = LazyLock::new(|| {
        RPCS.iter()
            .flat_map(|(service, role, methods)| methods.iter().map(move |method| (format!("/{service}/{method}"), *role)))
            .collect()
    });
    BY_PATH.get(path).copied()
}

/// The role of an HTTP request.
pub fn route_role(method: &str, path: &str) -> Option<Role> {
    let (_, reader) = ROUTES.iter().find(|(pattern, _)| matches(pattern, path))?;
    Some(if http_guard::is_safe_method(method) { *reader } else { Admin })
}

/// Returns true if `pattern` is `path`, or a prefix of it followed by `*`.
pub(super) fn matches(pattern: &str, path: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(path == pattern, |prefix| path.starts_with(prefix))
}
