//! The rows of the services of a store, other than `Tikv`. PD members serve a few of them too.

use proto::{debugpb, ferrite_backup, ferrite_feed, ferrite_rescue, import_sstpb};

use super::Audit::{Rare, Routine, Unlogged};
use super::Relay::{self, All, InTurn, Own};
use super::{BY_CONTEXT, Service, rpc};
use crate::access::Role::{Admin, Client, Peer};
use crate::access::TenantRule::{Allowed, Denied, Feed};
use crate::audit::redact::{message, opaque};

/// The entry port's rules for the RPCs that stage a file on one replica.
const WRITE: Relay = Relay::Replicas {
    meta_field: 1,
    error_field: 1,
};
const DOWNLOAD: Relay = Relay::Replicas {
    meta_field: 2,
    error_field: 3,
};

/// Columns: method, role, rule for tenants, audit.
#[rustfmt::skip]
pub(super) const SERVICES: &[Service] = &[
    ("deadlock.Deadlock", &[
        rpc("GetWaitForEntries", Client, Denied,   Unlogged),
        rpc("Detect",            Peer,   Denied,   Unlogged).endless(),
    ]),
    ("ferrite_raft.Ingestion", &[
        rpc("Pin", Peer,   Denied,   Unlogged),
    ]),
    ("ferrite_raft.StoreTransport", &[
        rpc("Snapshot",     Peer,   Denied,   Unlogged),
        rpc("HeldSnapshot", Peer,   Denied,   Unlogged),
    ]),
    ("ferrite_read.ReplicaReads", &[
        rpc("SafeTs",         Peer,   Denied,   Unlogged),
        rpc("Progress",       Peer,   Denied,   Unlogged),
        rpc("LockFreeRanges", Admin,  Denied,   Unlogged),
    ]),
    ("ferrite_rescue.Rescue", &[
        rpc("Report", Admin,  Denied,   Unlogged),
        rpc("GoOnAll", Admin, Denied,
            Rare(message::<ferrite_rescue::GoOnAllRequest>, message::<ferrite_rescue::GoOnAllAnswer>)),
        rpc("Digest", Admin,  Denied,   Unlogged),
        rpc("ReadLedger", Peer, Denied, Unlogged),
        rpc("ResolveFork", Admin, Denied,
            Rare(message::<ferrite_rescue::ResolveForkRequest>, message::<ferrite_rescue::GoOnAnswer>)),
        rpc("ScanReplica", Admin, Denied, Unlogged),
    ]),
    // Backups, downloads and staged files name an object store and its credentials, so their requests are opaque.
    ("import_sstpb.ImportSST", &[
        rpc("SwitchMode",                Admin,  Denied,   Routine(message::<import_sstpb::SwitchModeRequest>, opaque))
            .relay(InTurn),
        rpc("GetMode",                   Admin,  Denied,   Unlogged).relay(InTurn),
        // Uploaded and written files have no effect until they are ingested.
        rpc("Upload",                    Admin,  Denied,   Unlogged).relay(InTurn),
        rpc("Ingest",                    Admin,  Denied,   Routine(
            message::<import_sstpb::IngestRequest>, message::<import_sstpb::IngestResponse>,
        )).relay(BY_CONTEXT),
        rpc("Compact",                   Admin,  Denied,   Routine(opaque, opaque)).relay(InTurn),
        rpc("SetDownloadSpeedLimit",     Admin,  Denied,   Routine(
            message::<import_sstpb::SetDownloadSpeedLimitRequest>, opaque,
        )).relay(All),
        rpc("Write",                     Admin,  Denied,   Unlogged).relay(WRITE),
        rpc("RawWrite",                  Admin,  Denied,   Unlogged).relay(WRITE),
        rpc("MultiIngest",               Admin,  Denied,   Routine(
            message::<import_sstpb::MultiIngestRequest>, message::<import_sstpb::IngestResponse>,
        )).relay(BY_CONTEXT),
        rpc("DuplicateDetect",           Admin,  Denied,   Unlogged).relay(BY_CONTEXT),
        rpc("SuspendImportRPC",          Admin,  Denied,   Routine(message::<import_sstpb::SuspendImportRpcRequest>, opaque))
            .relay(InTurn),
        rpc("AddForcePartitionRange",    Admin,  Denied,   Routine(opaque, opaque)).relay(InTurn),
        rpc("RemoveForcePartitionRange", Admin,  Denied,   Routine(opaque, opaque)).relay(InTurn),
        rpc("Download",                  Admin,  Denied,   Routine(opaque, opaque)).relay(DOWNLOAD),
    ]),
    ("cdcpb.ChangeData", &[
        rpc("EventFeed",   Client, Feed,     Unlogged).checks_admin().relay(Relay::Feed),
        rpc("EventFeedV2", Client, Feed,     Unlogged).checks_admin().relay(Relay::Feed),
    ]),
    ("ferrite_feed.Feeds", &[
        rpc("List",         Client, Denied,   Unlogged),
        rpc("GetRawFeed",   Client, Denied,   Unlogged).relay(BY_CONTEXT),
        rpc("SetRawFeed",   Admin,  Denied,   Routine(message::<ferrite_feed::SetRawFeedRequest>, opaque)).relay(BY_CONTEXT),
        rpc("ListBreaks",   Client, Denied,   Unlogged).relay(BY_CONTEXT),
        rpc("UpdateBreaks", Admin,  Denied,   Routine(message::<ferrite_feed::UpdateBreaksRequest>, opaque)).relay(BY_CONTEXT),
    ]),
    ("backup.Backup", &[
        rpc("backup", Admin,  Denied,   Routine(opaque, opaque)).relay(InTurn),
    ]),
    ("ferrite_backup.BackupStore", &[
        rpc("CheckFile",      Admin,  Denied,   Unlogged),
        rpc("Export",         Admin,  Denied,   Routine(opaque, opaque)),
        rpc("Probe",          Admin,  Denied,   Unlogged),
        rpc("Clear",          Admin,  Denied,   Routine(message::<ferrite_backup::RegionSpan>, message::<ferrite_backup::Done>)),
        rpc("Stage",          Admin,  Denied,   Routine(opaque, opaque)),
        rpc("ChecksumRegion", Admin,  Denied,   Unlogged),
        rpc("ChecksumFiles",  Admin,  Denied,   Unlogged),
        rpc("SortChanges",    Admin,  Denied,   Unlogged),
        rpc("ReadRun",        Admin,  Denied,   Unlogged),
        rpc("KeepRuns",       Admin,  Denied,   Unlogged),
        rpc("HoldJournal",    Admin,  Denied,   Unlogged),
        rpc("GetRawDeletions", Admin,  Denied,   Unlogged),
        rpc("GetLimits",      Client, Allowed,  Unlogged),
    ]),
    ("debugpb.Debug", &[
        rpc("Get",                    Admin,  Denied,   Unlogged),
        rpc("RegionSize",             Admin,  Denied,   Unlogged),
        rpc("ScanMvcc",               Admin,  Denied,   Unlogged),
        rpc("Compact",                Admin,  Denied,   Rare(
            message::<debugpb::CompactRequest>, message::<debugpb::CompactResponse>,
        )),
        rpc("InjectFailPoint",        Admin,  Denied,   Rare(opaque, opaque)),
        rpc("RecoverFailPoint",       Admin,  Denied,   Rare(opaque, opaque)),
        rpc("ListFailPoints",         Admin,  Denied,   Unlogged),
        rpc("GetMetrics",             Admin,  Denied,   Unlogged),
        rpc("CheckRegionConsistency", Admin,  Denied,   Unlogged),
        rpc("ModifyTikvConfig",       Admin,  Denied,   Rare(opaque, opaque)),
        rpc("GetRegionProperties",    Admin,  Denied,   Unlogged),
        rpc("GetStoreInfo",           Admin,  Denied,   Unlogged),
        rpc("GetClusterInfo",         Admin,  Denied,   Unlogged),
        rpc("GetAllRegionsInStore",   Admin,  Denied,   Unlogged),
        rpc("ResetToVersion",         Admin,  Denied,   Rare(opaque, opaque)),
        rpc("GetRangeProperties",     Admin,  Denied,   Unlogged),
        rpc("FlashbackToVersion",     Admin,  Denied,   Rare(opaque, opaque)),
        rpc("GetRegionReadProgress",  Admin,  Denied,   Unlogged),
    ]),
    ("diagnosticspb.Diagnostics", &[
        rpc("search_log",  Admin,  Denied,   Unlogged),
        rpc("server_info", Admin,  Denied,   Unlogged),
    ]),
    ("grpc.health.v1.Health", &[
        rpc("Check", Client, Allowed,  Unlogged).relay(Own),
        rpc("Watch", Client, Allowed,  Unlogged).relay(Own),
    ]),
    ("ferrite_tenant.TenantNode", &[
        rpc("Confirm", Peer,   Denied,   Unlogged),
    ]),
];
