//! The rows of PD's services.

use proto::{
    etcdserverpb, ferrite_agent, ferrite_backup, ferrite_pd, ferrite_tenant, keyspacepb, meta_storagepb, pdpb, resource_manager,
};

use super::Audit::{Rare, Routine, Unlogged};
use super::{Service, rpc};
use crate::access::Role::{Admin, Client, Peer};
use crate::access::TenantRule::{Allowed, Denied, Keys, Unserved, Watch};
use crate::audit::redact::{admission, message, opaque, registration};

/// Columns: method, role, rule for tenants, audit.
#[rustfmt::skip]
pub(super) const SERVICES: &[Service] = &[
    ("pdpb.PD", &[
        rpc("GetClusterInfo",           Client, Allowed,  Unlogged),
        rpc("GetMembers",               Client, Allowed,  Unlogged),
        rpc("Tso",                      Client, Allowed,  Unlogged).endless(),
        rpc("GetMinTS",                 Client, Allowed,  Unlogged),
        rpc("IsBootstrapped",           Client, Allowed,  Unlogged),
        rpc("IsSnapshotRecovering",     Client, Allowed,  Unlogged),
        rpc("GetStore",                 Client, Allowed,  Unlogged),
        rpc("GetAllStores",             Client, Allowed,  Unlogged),
        rpc("GetRegion",                Client, Keys,     Unlogged),
        rpc("GetPrevRegion",            Client, Keys,     Unlogged),
        rpc("GetRegionByID",            Client, Keys,     Unlogged),
        rpc("QueryRegion",              Client, Keys,     Unlogged).endless(),
        rpc("ScanRegions",              Client, Keys,     Unlogged),
        rpc("BatchScanRegions",         Client, Keys,     Unlogged),
        rpc("GetClusterConfig",         Client, Allowed,  Unlogged),
        rpc("GetOperator",              Client, Allowed,  Unlogged),
        rpc("SplitRegions",             Client, Keys,     Routine(
            message::<pdpb::SplitRegionsRequest>, message::<pdpb::SplitRegionsResponse>,
        )),
        rpc("GetGCSafePoint",           Client, Allowed,  Unlogged),
        rpc("UpdateGCSafePoint",        Client, Keys,     Routine(
            message::<pdpb::UpdateGcSafePointRequest>, message::<pdpb::UpdateGcSafePointResponse>,
        )),
        rpc("UpdateServiceGCSafePoint", Client, Keys,     Routine(
            message::<pdpb::UpdateServiceGcSafePointRequest>, message::<pdpb::UpdateServiceGcSafePointResponse>,
        )),
        rpc("GetGCSafePointV2",         Client, Keys,     Unlogged),
        rpc("WatchGCSafePointV2",       Client, Unserved, Unlogged),
        rpc("UpdateGCSafePointV2",      Client, Keys,     Routine(
            message::<pdpb::UpdateGcSafePointV2Request>, message::<pdpb::UpdateGcSafePointV2Response>,
        )),
        rpc("UpdateServiceSafePointV2", Client, Keys,     Routine(
            message::<pdpb::UpdateServiceSafePointV2Request>, message::<pdpb::UpdateServiceSafePointV2Response>,
        )),
        rpc("GetAllGCSafePointV2",      Client, Keys,     Unlogged),
        rpc("AdvanceGCSafePoint",       Client, Keys,     Routine(
            message::<pdpb::AdvanceGcSafePointRequest>, message::<pdpb::AdvanceGcSafePointResponse>,
        )),
        rpc("AdvanceTxnSafePoint",      Client, Keys,     Routine(
            message::<pdpb::AdvanceTxnSafePointRequest>, message::<pdpb::AdvanceTxnSafePointResponse>,
        )),
        rpc("SetGCBarrier",             Client, Keys,     Routine(
            message::<pdpb::SetGcBarrierRequest>, message::<pdpb::SetGcBarrierResponse>,
        )),
        rpc("DeleteGCBarrier",          Client, Keys,     Routine(
            message::<pdpb::DeleteGcBarrierRequest>, message::<pdpb::DeleteGcBarrierResponse>,
        )),
        rpc("SetGlobalGCBarrier",       Client, Keys,     Routine(
            message::<pdpb::SetGlobalGcBarrierRequest>, message::<pdpb::SetGlobalGcBarrierResponse>,
        )),
        rpc("DeleteGlobalGCBarrier",    Client, Keys,     Routine(
            message::<pdpb::DeleteGlobalGcBarrierRequest>, message::<pdpb::DeleteGlobalGcBarrierResponse>,
        )),
        rpc("GetGCState",               Client, Keys,     Unlogged),
        rpc("GetAllKeyspacesGCStates",  Client, Keys,     Unlogged),
        rpc("LoadGlobalConfig",         Client, Keys,     Unlogged),
        rpc("WatchGlobalConfig",        Client, Watch,    Unlogged).endless(),
        rpc("GetExternalTimestamp",     Client, Allowed,  Unlogged),
        rpc("PutClusterConfig",         Admin,  Denied,   Rare(
            message::<pdpb::PutClusterConfigRequest>, message::<pdpb::PutClusterConfigResponse>,
        )),
        // TiDB calls it after a split, also as a tenant.
        rpc("ScatterRegion",            Admin,  Keys,     Routine(
            message::<pdpb::ScatterRegionRequest>, message::<pdpb::ScatterRegionResponse>,
        )),
        rpc("SplitAndScatterRegions",   Admin,  Denied,   Routine(
            message::<pdpb::SplitAndScatterRegionsRequest>, message::<pdpb::SplitAndScatterRegionsResponse>,
        )),
        rpc("StoreGlobalConfig",        Admin,  Denied,   Rare(opaque, message::<pdpb::StoreGlobalConfigResponse>)),
        rpc("SetExternalTimestamp",     Admin,  Denied,   Routine(
            message::<pdpb::SetExternalTimestampRequest>, message::<pdpb::SetExternalTimestampResponse>,
        )),
        // Stores need IDs, and so do unsafe recovery and import tools. An ID grants nothing.
        rpc("AllocID",                  Client, Denied,   Unlogged),
        rpc("Bootstrap",                Peer,   Denied,   Rare(opaque, admission)),
        rpc("PutStore",                 Peer,   Denied,   Rare(registration, admission)),
        rpc("StoreHeartbeat",           Peer,   Denied,   Unlogged),
        rpc("RegionHeartbeat",          Peer,   Denied,   Unlogged).endless(),
        rpc("AskSplit",                 Peer,   Denied,   Unlogged),
        rpc("ReportSplit",              Peer,   Denied,   Unlogged),
        rpc("AskBatchSplit",            Peer,   Denied,   Unlogged),
        rpc("ReportBatchSplit",         Peer,   Denied,   Unlogged),
        rpc("ReportBuckets",            Peer,   Denied,   Unlogged),
        rpc("ReportMinResolvedTS",      Peer,   Denied,   Unlogged),
    ]),
    ("ferrite_pd.PdPeers", &[
        rpc("Hello",          Client, Allowed,  Unlogged),
        rpc("GetOperators",   Client, Denied,   Unlogged),
        rpc("GetScheduling",  Client, Denied,   Unlogged),
        rpc("CheckRules",     Client, Denied,   Unlogged),
        rpc("GetHot",         Client, Denied,   Unlogged),
        rpc("ListMembers",    Client, Allowed,  Unlogged),
        rpc("ListKeyspaces",  Client, Keys,     Unlogged),
        rpc("RemoveMember",   Admin,  Denied,   Rare(message::<ferrite_pd::RemoveMemberRequest>, message::<ferrite_pd::Done>)),
        rpc("TransferLeader", Admin,  Denied,   Rare(message::<ferrite_pd::TransferLeaderRequest>, message::<ferrite_pd::Done>)),
        rpc("ChangeSchedule", Admin,  Denied,   Rare(message::<ferrite_pd::ScheduleRequest>, message::<ferrite_pd::Done>)),
        rpc("AddOperator",    Admin,  Denied,   Rare(message::<ferrite_pd::AddOperatorRequest>, message::<ferrite_pd::Done>)),
        rpc("RemoveOperator", Admin,  Denied,   Rare(message::<ferrite_pd::RemoveOperatorRequest>, message::<ferrite_pd::Done>)),
        rpc("MakeKeyspace",   Admin,  Denied,   Rare(
            message::<ferrite_pd::MakeKeyspaceRequest>, message::<ferrite_pd::KeyspacesAnswer>,
        )),
        rpc("Raft",           Peer,   Denied,   Unlogged).endless(),
        rpc("Enlist",         Peer,   Denied,   Routine(message::<ferrite_pd::EnlistRequest>, message::<ferrite_pd::Done>)),
    ]),
    ("ferrite_pd.Failover", &[
        rpc("GetWantedRegions", Peer, Denied, Unlogged),
    ]),
    ("ferrite_clock.Clock", &[
        rpc("GetJumps",         Client, Allowed,  Unlogged),
        rpc("GetRecoveryPoint", Client, Allowed,  Unlogged),
    ]),
    ("ferrite_agent.BackupSchedules", &[
        rpc("List",   Client, Denied,   Unlogged),
        rpc("Edit",   Admin,  Denied,   Rare(message::<ferrite_agent::EditRequest>, message::<ferrite_agent::Done>)),
        rpc("Claim",  Admin,  Denied,   Unlogged),
        rpc("Report", Admin,  Denied,   Unlogged),
    ]),
    ("ferrite_backup.RestorePd", &[
        rpc("RaiseTso",        Admin,  Denied,   Rare(
            message::<ferrite_backup::RaiseTsoRequest>, message::<ferrite_backup::Done>,
        )),
        rpc("RestoreKeyspace", Admin,  Denied,   Rare(
            message::<ferrite_backup::RestoreKeyspaceRequest>, message::<ferrite_backup::Done>,
        )),
    ]),
    ("ferrite_tenant.Tenants", &[
        rpc("Change",   Admin,  Denied,   Rare(
            message::<ferrite_tenant::ChangeRequest>, message::<ferrite_tenant::ChangeResponse>,
        )),
        rpc("Describe", Admin,  Denied,   Unlogged),
        rpc("Sync",     Peer,   Denied,   Unlogged),
    ]),
    ("keyspacepb.Keyspace", &[
        rpc("LoadKeyspace",        Client, Keys,     Unlogged),
        rpc("WatchKeyspaces",      Client, Keys,     Unlogged),
        rpc("GetAllKeyspaces",     Client, Keys,     Unlogged),
        rpc("UpdateKeyspaceState", Admin,  Denied,   Rare(
            message::<keyspacepb::UpdateKeyspaceStateRequest>, message::<keyspacepb::UpdateKeyspaceStateResponse>,
        )),
    ]),
    ("resource_manager.ResourceManager", &[
        rpc("ListResourceGroups",  Client, Keys,     Unlogged),
        rpc("GetResourceGroup",    Client, Keys,     Unlogged),
        rpc("AcquireTokenBuckets", Client, Keys,     Unlogged),
        rpc("AddResourceGroup",    Admin,  Denied,   Rare(
            message::<resource_manager::PutResourceGroupRequest>, message::<resource_manager::PutResourceGroupResponse>,
        )),
        rpc("ModifyResourceGroup", Admin,  Denied,   Rare(
            message::<resource_manager::PutResourceGroupRequest>, message::<resource_manager::PutResourceGroupResponse>,
        )),
        rpc("DeleteResourceGroup", Admin,  Denied,   Rare(
            message::<resource_manager::DeleteResourceGroupRequest>, message::<resource_manager::DeleteResourceGroupResponse>,
        )),
    ]),
    ("routerpb.Router", &[
        rpc("GetRegion",        Client, Unserved, Unlogged),
        rpc("GetPrevRegion",    Client, Unserved, Unlogged),
        rpc("GetRegionByID",    Client, Unserved, Unlogged),
        rpc("QueryRegion",      Client, Unserved, Unlogged),
        rpc("BatchScanRegions", Client, Unserved, Unlogged),
        rpc("GetStore",         Client, Unserved, Unlogged),
        rpc("GetAllStores",     Client, Unserved, Unlogged),
    ]),
    ("tsopb.TSO", &[
        rpc("Tso",                   Client, Unserved, Unlogged).endless(),
        rpc("FindGroupByKeyspaceID", Client, Unserved, Unlogged),
        rpc("GetMinTS",              Client, Unserved, Unlogged),
    ]),
    ("meta_storagepb.MetaStorage", &[
        rpc("Watch",  Client, Watch,    Unlogged),
        rpc("Get",    Client, Keys,     Unlogged),
        rpc("Put",    Client, Keys,     Routine(message::<meta_storagepb::PutRequest>, message::<meta_storagepb::PutResponse>)),
        rpc("Delete", Client, Keys,     Routine(
            message::<meta_storagepb::DeleteRequest>, message::<meta_storagepb::DeleteResponse>,
        )),
    ]),
    ("etcdserverpb.KV", &[
        rpc("Range",       Client, Keys,     Unlogged),
        rpc("Put",         Client, Keys,     Routine(message::<etcdserverpb::PutRequest>, opaque)),
        rpc("DeleteRange", Client, Keys,     Routine(message::<etcdserverpb::DeleteRangeRequest>, opaque)),
        rpc("Txn",         Client, Keys,     Routine(message::<etcdserverpb::TxnRequest>, opaque)),
        rpc("Compact",     Client, Denied,   Routine(message::<etcdserverpb::CompactionRequest>, opaque)),
    ]),
    ("etcdserverpb.Watch", &[
        rpc("Watch", Client, Watch,    Unlogged).endless(),
    ]),
    ("etcdserverpb.Lease", &[
        rpc("LeaseGrant",      Client, Keys,     Routine(
            message::<etcdserverpb::LeaseGrantRequest>, message::<etcdserverpb::LeaseGrantResponse>,
        )),
        rpc("LeaseRevoke",     Client, Keys,     Routine(message::<etcdserverpb::LeaseRevokeRequest>, opaque)),
        rpc("LeaseKeepAlive",  Client, Keys,     Unlogged).endless(),
        rpc("LeaseTimeToLive", Client, Keys,     Unlogged),
        rpc("LeaseLeases",     Client, Keys,     Unlogged),
    ]),
    ("etcdserverpb.Cluster", &[
        rpc("MemberList", Client, Allowed,  Unlogged),
    ]),
    ("etcdserverpb.Maintenance", &[
        rpc("Alarm",  Client, Allowed,  Unlogged),
        rpc("Status", Client, Allowed,  Unlogged),
    ]),
    ("etcdserverpb.Auth", &[
        rpc("Authenticate", Client, Allowed,  Unlogged),
    ]),
];
