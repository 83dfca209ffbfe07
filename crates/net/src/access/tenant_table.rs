//! What a tenant may do with each RPC and HTTP route. Anything that is not listed is denied.
//!
//! Tests require a rule for every RPC and route that the client role includes. The two-tenant test of `crates/ferrite` calls
//! every RPC whose rule is [`Keys`] or a stream on another tenant's keys.

use std::collections::HashMap;
use std::sync::LazyLock;

use self::TenantRule::{Allowed, Denied, Feed, Keys, Unserved, Watch};
use super::table::matches;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TenantRule {
    /// It neither names nor returns keys, and changes nothing that tenants share.
    Allowed,
    /// Its handler checks the keys of the request, and filters those of the response.
    Keys,
    /// Like `Keys`. The listener also ends the stream when the tenant loses a right.
    Watch,
    /// Like `Watch`. The stream also ends when a keyspace is disabled.
    Feed,
    Denied,
    /// Ferrite does not implement it. A tenant gets UNIMPLEMENTED, on which clients fall back, until it has another rule.
    Unserved,
}

#[rustfmt::skip]
const RPCS: &[(&str, TenantRule, &[&str])] = &[
    ("tikvpb.Tikv", Keys, &[
        "KvGet", "KvScan", "KvBatchGet", "KvPrewrite", "KvCommit", "KvCleanup", "KvBatchRollback", "KvPessimisticLock",
        "KVPessimisticRollback", "KvTxnHeartBeat", "KvCheckTxnStatus", "KvCheckSecondaryLocks", "KvScanLock", "KvResolveLock",
        "KvDeleteRange", "KvFlush", "KvBufferBatchGet", "BroadcastTxnStatus", "RawGet", "RawBatchGet", "RawPut", "RawBatchPut",
        "RawDelete", "RawBatchDelete", "RawScan", "RawBatchScan", "RawDeleteRange", "RawGetKeyTTL", "RawCompareAndSwap", "RawChecksum",
        "Coprocessor", "SplitRegion", "MvccGetByKey", "MvccGetByStartTs", "GetLockWaitInfo", "BatchCommands",
        // It otherwise requires the admin role. TiDB frees the space of dropped tables with it.
        "UnsafeDestroyRange",
    ]),
    ("tikvpb.Tikv", Allowed, &["IsAlive", "GetStoreSafeTS", "GetHealthFeedback"]),
    ("tikvpb.Tikv", Denied, &["PhysicalScanLock", "ReadIndex", "KvPrepareFlashbackToVersion", "KvFlashbackToVersion"]),
    ("tikvpb.Tikv", Unserved, &[
        "KvGC", "RegisterLockObserver", "CheckLockObserver", "RemoveLockObserver", "CoprocessorStream", "RawCoprocessor",
        "GetLockWaitHistory",
    ]),
    ("deadlock.Deadlock", Denied, &["GetWaitForEntries"]),
    ("cdcpb.ChangeData", Feed, &["EventFeed", "EventFeedV2"]),
    ("ferrite_feed.Feeds", Denied, &["List", "GetRawFeed"]),
    ("ferrite_backup.BackupStore", Allowed, &["GetLimits"]),
    ("grpc.health.v1.Health", Allowed, &["Check", "Watch"]),

    ("pdpb.PD", Allowed, &[
        "GetClusterInfo", "GetMembers", "Tso", "GetMinTS", "IsBootstrapped", "IsSnapshotRecovering", "GetStore", "GetAllStores",
        "GetClusterConfig", "GetOperator", "GetGCSafePoint", "GetExternalTimestamp",
    ]),
    ("pdpb.PD", Keys, &[
        "GetRegion", "GetPrevRegion", "GetRegionByID", "QueryRegion", "ScanRegions", "BatchScanRegions", "SplitRegions",
        "UpdateGCSafePoint", "UpdateServiceGCSafePoint", "GetGCSafePointV2", "UpdateGCSafePointV2", "UpdateServiceSafePointV2",
        "GetAllGCSafePointV2", "AdvanceGCSafePoint", "AdvanceTxnSafePoint", "SetGCBarrier", "DeleteGCBarrier", "SetGlobalGCBarrier",
        "DeleteGlobalGCBarrier", "GetGCState", "GetAllKeyspacesGCStates", "LoadGlobalConfig",
        // It otherwise requires the admin role. TiDB calls it after a split.
        "ScatterRegion",
    ]),
    ("pdpb.PD", Watch, &["WatchGlobalConfig"]),
    ("pdpb.PD", Denied, &["AllocID"]),
    ("pdpb.PD", Unserved, &["WatchGCSafePointV2"]),
    ("ferrite_pd.PdPeers", Allowed, &["Hello", "ListMembers"]),
    ("ferrite_pd.PdPeers", Keys, &["ListKeyspaces"]),
    ("ferrite_pd.PdPeers", Denied, &["GetOperators", "GetScheduling", "CheckRules", "GetHot"]),
    ("keyspacepb.Keyspace", Keys, &["LoadKeyspace", "WatchKeyspaces", "GetAllKeyspaces"]),
    ("resource_manager.ResourceManager", Keys, &["ListResourceGroups", "GetResourceGroup", "AcquireTokenBuckets"]),
    ("routerpb.Router", Unserved, &[
        "GetRegion", "GetPrevRegion", "GetRegionByID", "QueryRegion", "BatchScanRegions", "GetStore", "GetAllStores",
    ]),
    ("tsopb.TSO", Unserved, &["Tso", "FindGroupByKeyspaceID", "GetMinTS"]),
    ("meta_storagepb.MetaStorage", Keys, &["Get", "Put", "Delete"]),
    ("meta_storagepb.MetaStorage", Watch, &["Watch"]),
    ("etcdserverpb.KV", Keys, &["Range", "Put", "DeleteRange", "Txn"]),
    ("etcdserverpb.KV", Denied, &["Compact"]),
    ("etcdserverpb.Watch", Watch, &["Watch"]),
    ("etcdserverpb.Lease", Keys, &["LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"]),
    ("etcdserverpb.Cluster", Allowed, &["MemberList"]),
    ("etcdserverpb.Maintenance", Allowed, &["Alarm", "Status"]),
    ("etcdserverpb.Auth", Allowed, &["Authenticate"]),
];

/// The rules for reading paths, or prefixes followed by `*`. The first match counts.
#[rustfmt::skip]
const ROUTES: &[(TenantRule, &[&str])] = &[
    (Allowed, &[
        "/live", "/ready", "/metrics", "/pd/ping", "/pd/api/v2/ready", "/pd/api/v1/ping", "/pd/api/v1/version", "/pd/api/v1/status",
        "/pd/api/v1/health", "/pd/api/v1/leader", "/pd/api/v1/members", "/pd/api/v1/cluster", "/pd/api/v1/cluster/status",
        "/pd/api/v1/stores", "/pd/api/v1/store/*", "/pd/api/v1/min-resolved-ts", "/pd/api/v1/config", "/pd/api/v1/config/replicate",
        "/pd/api/v1/config/schedule", "/pd/api/v1/config/cluster-version", "/resource-manager/api/v1/config/controller",
    ]),
    (Keys, &["/pd/api/v2/keyspaces", "/pd/api/v2/keyspaces/*", "/pd/api/v1/stats/region", "/pd/api/v1/config/region-label/rules/ids"]),
    (Denied, &[
        "/", "/status", "/config", "/log-level", "/dashboard/*", "/pd/api/dashboard/*", "/pd/api/v1/admin/*", "/pd/api/v1/checker/*",
        "/pd/api/v1/config/*", "/pd/api/v1/gc/*", "/pd/api/v1/hotspot/*", "/pd/api/v1/labels*", "/pd/api/v1/leader/*",
        "/pd/api/v1/members/*", "/pd/api/v1/operators*", "/pd/api/v1/region*", "/pd/api/v1/scheduler*",
        "/pd/api/v1/service-middleware/*", "/pd/api/v1/stores/*", "/pd/api/v2/affinity-groups", "/pd/api/{*unknown}",
    ]),
];

/// The only writes that tenants may send. Their handlers accept them if they change nothing.
const WRITES: [(&str, &str); 2] = [
    ("PATCH", "/pd/api/v1/config/region-label/rules"),
    ("POST", "/pd/api/v1/config/placement-rule"),
];

/// The rule for the RPC at `/package.Service/Method`.
pub fn rpc_tenant_rule(path: &str) -> Option<TenantRule> {
    static BY_PATH: LazyLock<HashMap<String, TenantRule>> = LazyLock::new(|| {
        RPCS.iter()
            .flat_map(|(service, rule, methods)| methods.iter().map(move |method| (format!("/{service}/{method}"), *rule)))
            .collect()
    });
    BY_PATH.get(path).copied()
}

/// The rule for an HTTP request.
pub fn route_tenant_rule(method: &str, path: &str) -> Option<TenantRule> {
    if WRITES.contains(&(method, path)) {
        return Some(Keys);
    }
    let (rule, _) = ROUTES
        .iter()
        .find(|(_, patterns)| patterns.iter().any(|pattern| matches(pattern, path)))?;
    Some(if http_guard::is_safe_method(method) { *rule } else { Denied })
}
