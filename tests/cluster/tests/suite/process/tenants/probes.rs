//! A request for each RPC that tenants may call, aimed at the data of one tenant.

use base::codec::encode_bytes;
use bytes::Bytes;
use prost::Message;
use proto::kvrpcpb::*;
use proto::{cdcpb, coprocessor, etcdserverpb as etcd, ferrite_pd, keyspacepb, meta_storagepb as meta, pdpb, resource_manager};

/// A tenant, and what it has stored. Its keyspace, locks, barrier and region boundary are all named with `marker`.
pub struct Owner {
    pub name: &'static str,
    pub marker: String,
    pub keyspace: u32,
    /// Of its transaction, which holds a lock on `txn_key("lock")` and a pessimistic lock on `txn_key("lock2")`.
    pub start_ts: u64,
    pub lease: i64,
    /// A region that holds no keys of the other tenant.
    pub region: u64,
}

pub struct Probe {
    pub path: String,
    pub request: Vec<u8>,
    pub expected: Expected,
}

/// What another tenant gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// A denial, which the owner does not get.
    Denied,
    /// A denial, which the owner gets too.
    DeniedToAll,
    /// A response without the marker, which an admin's response has.
    Hidden,
    /// A response without an error. The test checks separately that it reveals and changes nothing.
    Harmless,
}

/// Builds a message from some of its fields.
macro_rules! message {
    ($($type:ident)::+ { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        let mut message = <$($type)::+>::default();
        $(message.$field = message!(@value $field $($value)?);)*
        message
    }};
    (@value $field:ident) => { $field.clone() };
    (@value $field:ident $value:expr) => { $value };
}
pub(super) use message;

impl Owner {
    pub fn prefix(&self, mode: u8, offset: u32) -> Bytes {
        Bytes::copy_from_slice(&(u32::from(mode) << 24 | (self.keyspace + offset)).to_be_bytes())
    }

    pub fn txn_key(&self, suffix: &str) -> Bytes {
        [&self.prefix(b'x', 0), self.marker.as_bytes(), b"/", suffix.as_bytes()]
            .concat()
            .into()
    }

    pub fn etcd_prefix(&self) -> String {
        format!("/keyspaces/tidb/{}/", self.keyspace)
    }
}

fn probe(service: &str, method: &str, expected: Expected, request: impl Message) -> Probe {
    Probe {
        path: format!("/{service}/{method}"),
        request: request.encode_to_vec(),
        expected,
    }
}

/// Returns `caller`'s requests for the data of `owner`. `context` addresses the region that holds the locks of both.
pub fn of_store(caller: &Owner, owner: &Owner, context: &Context) -> Vec<Probe> {
    let mut probes = raw(caller, owner, context);
    probes.extend(transactional(caller, owner, context));
    probes
}

#[rustfmt::skip]
fn raw(caller: &Owner, owner: &Owner, context: &Context) -> Vec<Probe> {
    let context = Some(Box::new(context.clone()));
    let (key, own) = (owner.prefix(b'r', 0), caller.prefix(b'r', 0));
    let (start_key, end_key) = (key.clone(), owner.prefix(b'r', 1));
    // From the lower keyspace to the end of the higher one.
    let both = message!(KeyRange { start_key: own.clone().min(key.clone()), end_key: caller.prefix(b'r', 1).max(end_key.clone()) });
    let ranges = vec![message!(KeyRange { start_key: own.clone(), end_key: caller.prefix(b'r', 1) }), both.clone()];
    let keys = vec![own, key.clone()];
    let pairs: Vec<KvPair> = keys.iter().map(|key| message!(KvPair { key })).collect();
    macro_rules! denied {
        ($($method:literal $($type:ident)::+ { $($fields:tt)* };)*) => {
            vec![$(probe("tikvpb.Tikv", $method, Expected::Denied, message!($($type)::+ { $($fields)* }))),*]
        };
    }
    denied! {
        "RawGet" RawGetRequest { context, key };
        "RawGetKeyTTL" RawGetKeyTtlRequest { context, key };
        "RawBatchGet" RawBatchGetRequest { context, keys };
        "RawPut" RawPutRequest { context, key };
        "RawBatchPut" RawBatchPutRequest { context, pairs };
        "RawCompareAndSwap" RawCasRequest { context, key };
        "RawDelete" RawDeleteRequest { context, key };
        "RawBatchDelete" RawBatchDeleteRequest { context, keys };
        "RawDeleteRange" RawDeleteRangeRequest { context, start_key: both.start_key.clone(), end_key: both.end_key.clone() };
        "RawScan" RawScanRequest { context, start_key, end_key, limit: 9 };
        "RawScan" RawScanRequest { context, start_key: both.end_key.clone(), end_key: both.start_key.clone(), limit: 9, reverse: true };
        "RawBatchScan" RawBatchScanRequest { context, ranges, each_limit: 9 };
        "RawChecksum" RawChecksumRequest { context, ranges };
    }
}

#[rustfmt::skip]
fn transactional(caller: &Owner, owner: &Owner, context: &Context) -> Vec<Probe> {
    use Expected::{Denied, Harmless, Hidden};
    let register = Some(cdcpb::change_data_request::Request::Register(Default::default()));
    let [feed_start, feed_end] = [0, 1].map(|offset| Bytes::from(encode_bytes(&owner.prefix(b'x', offset))));
    let feed = message!(cdcpb::ChangeDataRequest {
        region_id: context.region_id, region_epoch: context.region_epoch, start_key: feed_start, end_key: feed_end,
        checkpoint_ts: owner.start_ts, request: register,
    });
    let context = Some(Box::new(context.clone()));
    let (key, own, ts) = (owner.txn_key("lock"), caller.txn_key("free"), owner.start_ts);
    let (start_key, end_key, keys) = (owner.prefix(b'x', 0), owner.prefix(b'x', 1), vec![own.clone(), key.clone()]);
    let [theirs, mine] = [&key, &own].map(|key| vec![message!(Mutation { key })]);
    let ranges = vec![message!(coprocessor::KeyRange { start: start_key.clone(), end: end_key.clone() })];
    let tasks = vec![message!(coprocessor::StoreBatchTask { ranges })];
    let named = vec![message!(TxnInfo { txn: ts, ferrite_key: Some(key.clone()) })];
    macro_rules! probes {
        ($($expected:ident $method:literal $($type:ident)::+ { $($fields:tt)* };)*) => {
            vec![$(probe("tikvpb.Tikv", $method, $expected, message!($($type)::+ { $($fields)* }))),*]
        };
    }
    let mut probes = probes! {
        Denied "KvGet" GetRequest { context, key, version: ts };
        Denied "KvBatchGet" BatchGetRequest { context, keys, version: ts };
        Denied "KvBufferBatchGet" BufferBatchGetRequest { context, keys, version: ts };
        Denied "KvScan" ScanRequest { context, start_key, end_key, version: ts, limit: 9 };
        Denied "KvScan" ScanRequest { context, start_key: end_key.clone(), end_key: start_key.clone(), version: ts, limit: 9, reverse: true };
        Harmless "KvScan" ScanRequest { context, start_key: own.clone(), version: ts, limit: 9 };
        Denied "Coprocessor" coprocessor::Request { context, tp: 103, start_ts: ts, ranges };
        Denied "Coprocessor" coprocessor::Request { context, tp: 103, start_ts: ts, tasks };
        Denied "MvccGetByKey" MvccGetByKeyRequest { context, key };
        Hidden "MvccGetByStartTs" MvccGetByStartTsRequest { context, start_ts: ts };
        Hidden "GetLockWaitInfo" GetLockWaitInfoRequest { context };
        Hidden "KvScanLock" ScanLockRequest { context, max_version: ts };
        Denied "KvScanLock" ScanLockRequest { context, max_version: ts, start_key, end_key };
        Hidden "KvGet" GetRequest {
            context: context.clone().map(|context| Box::new(Context { region_epoch: Some(Default::default()), ..*context })),
            key: caller.prefix(b'x', 0), version: ts,
        };
        Denied "KvPrewrite" PrewriteRequest { context, mutations: theirs.clone(), primary_lock: own.clone(), start_version: ts };
        Denied "KvPrewrite" PrewriteRequest { context, mutations: mine.clone(), primary_lock: key.clone(), start_version: ts };
        Denied "KvPrewrite" PrewriteRequest {
            context, mutations: mine.clone(), primary_lock: own.clone(), secondaries: keys.clone(), use_async_commit: true, start_version: ts,
        };
        Denied "KvPrewrite" PrewriteRequest {
            context, mutations: mine.clone(), primary_lock: own.clone(), start_version: ts,
            ferrite_reads: Some(Box::new(message!(ReadSet { keys }))),
        };
        Denied "KvPrewrite" PrewriteRequest {
            context, mutations: mine.clone(), primary_lock: own.clone(), start_version: ts,
            ferrite_reads: Some(Box::new(message!(ReadSet { ranges: vec![message!(KeyRange { start_key, end_key })] }))),
        };
        Denied "KvPrewrite" PrewriteRequest {
            context, mutations: mine.clone(), primary_lock: own.clone(), start_version: ts,
            ferrite_reads: Some(Box::new(message!(ReadSet { guards: vec![message!(ApplyCheck { key })] }))),
        };
        Denied "KvApply" ApplyRequest { context, mutations: vec![message!(ApplyMutation { key })] };
        Denied "KvApply" ApplyRequest {
            context, mutations: vec![message!(ApplyMutation { key: own.clone() })], checks: vec![message!(ApplyCheck { key })],
        };
        Denied "KvWaitLease" WaitLeaseRequest { context, key };
        Denied "KvFlush" FlushRequest { context, mutations: theirs.clone(), primary_key: own.clone(), start_ts: ts };
        Denied "KvFlush" FlushRequest { context, mutations: mine.clone(), primary_key: key.clone(), start_ts: ts };
        Denied "KvPessimisticLock" PessimisticLockRequest { context, mutations: theirs, primary_lock: own.clone(), wait_timeout: -1 };
        Denied "KvPessimisticLock" PessimisticLockRequest { context, mutations: mine, primary_lock: key.clone(), wait_timeout: -1 };
        Denied "KvTxnHeartBeat" TxnHeartBeatRequest { context, primary_lock: key.clone(), start_version: ts };
        Denied "KvCheckTxnStatus" CheckTxnStatusRequest { context, primary_key: key.clone(), lock_ts: ts };
        Denied "KvCheckSecondaryLocks" CheckSecondaryLocksRequest { context, keys, start_version: ts };
        Denied "KvCommit" CommitRequest { context, keys, start_version: ts, commit_version: ts + 1 };
        Denied "KvCleanup" CleanupRequest { context, key, start_version: ts };
        Denied "KvBatchRollback" BatchRollbackRequest { context, keys, start_version: ts };
        Denied "KVPessimisticRollback" PessimisticRollbackRequest { context, keys, start_version: ts, for_update_ts: ts };
        Harmless "KVPessimisticRollback" PessimisticRollbackRequest { context, start_version: ts, for_update_ts: ts };
        Denied "KvResolveLock" ResolveLockRequest { context, keys, start_version: ts };
        Denied "KvResolveLock" ResolveLockRequest { context, txn_infos: named };
        Harmless "KvResolveLock" ResolveLockRequest { context, start_version: ts };
        Harmless "KvResolveLock" ResolveLockRequest { context, txn_infos: vec![message!(TxnInfo { txn: ts, status: ts + 1 })] };
        Harmless "BroadcastTxnStatus" BroadcastTxnStatusRequest { context, txn_status: vec![message!(TxnStatus { start_ts: ts, commit_ts: ts + 1 })] };
        Denied "KvDeleteRange" DeleteRangeRequest { context, start_key, end_key };
        Denied "UnsafeDestroyRange" UnsafeDestroyRangeRequest { context, start_key, end_key };
        Denied "SplitRegion" SplitRegionRequest { context, split_keys: keys.clone() };
        Denied "SplitRegion" SplitRegionRequest { context, split_key: key.clone() };
    };
    probes.extend(["EventFeed", "EventFeedV2"].map(|method| probe("cdcpb.ChangeData", method, Denied, feed.clone())));
    probes
}

/// Returns requests to PD for the data of `owner`. `region_id` has one boundary of each tenant.
#[rustfmt::skip]
pub fn of_pd(owner: &Owner, cluster_id: u64, region_id: u64) -> Vec<Probe> {
    use Expected::{Denied, DeniedToAll, Harmless, Hidden};
    let header = Some(message!(pdpb::RequestHeader { cluster_id }));
    let (keyspace_id, id, ts) = (owner.keyspace, owner.lease, owner.start_ts);
    let keyspace_scope = Some(pdpb::KeyspaceScope { keyspace_id });
    let group_keyspace = Some(resource_manager::KeyspaceIdValue { value: keyspace_id });
    let region_key = Bytes::from(encode_bytes(&owner.txn_key("lock")));
    let (config_path, barrier_id) = (owner.etcd_prefix(), owner.marker.clone());
    let key = Bytes::from(owner.etcd_prefix() + "key");
    let (all, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let op = |request| vec![etcd::RequestOp { request: Some(request) }];
    let put = op(etcd::request_op::Request::RequestPut(message!(etcd::PutRequest { key })));
    let nested = op(etcd::request_op::Request::RequestTxn(message!(etcd::TxnRequest { failure: put })));
    let watch = Some(etcd::watch_request::RequestUnion::CreateRequest(message!(etcd::WatchCreateRequest { key })));
    let tokens = vec![message!(resource_manager::TokenBucketRequest { keyspace_id: group_keyspace })];
    macro_rules! probes {
        ($($service:literal { $($expected:ident $method:literal $($type:ident)::+ { $($fields:tt)* };)* })*) => {
            vec![$($(probe($service, $method, $expected, message!($($type)::+ { $($fields)* })),)*)*]
        };
    }
    let mut probes = probes! {
        "pdpb.PD" {
            Hidden "GetRegion" pdpb::GetRegionRequest { header, region_key };
            Hidden "GetPrevRegion" pdpb::GetRegionRequest { header, region_key: encode_bytes(b"z").into() };
            Hidden "GetRegionByID" pdpb::GetRegionByIdRequest { header, region_id };
            Hidden "QueryRegion" pdpb::QueryRegionRequest { header, keys: vec![region_key.clone()], ids: vec![region_id] };
            Hidden "ScanRegions" pdpb::ScanRegionsRequest { header };
            Hidden "BatchScanRegions" pdpb::BatchScanRegionsRequest { header, ranges: vec![Default::default()], contain_all_key_range: true };
            Denied "SplitRegions" pdpb::SplitRegionsRequest { header, split_keys: vec![region_key.clone()] };
            Denied "ScatterRegion" pdpb::ScatterRegionRequest { header, regions_id: vec![owner.region] };
            Denied "GetGCSafePointV2" pdpb::GetGcSafePointV2Request { header, keyspace_id };
            Denied "GetGCState" pdpb::GetGcStateRequest { header, keyspace_scope };
            Hidden "GetAllKeyspacesGCStates" pdpb::GetAllKeyspacesGcStatesRequest { header };
            Harmless "GetAllGCSafePointV2" pdpb::GetAllGcSafePointV2Request { header };
            Denied "UpdateGCSafePointV2" pdpb::UpdateGcSafePointV2Request { header, keyspace_id, safe_point: 1 };
            Denied "UpdateServiceSafePointV2" pdpb::UpdateServiceSafePointV2Request { header, keyspace_id, service_id: "s".into() };
            Denied "AdvanceGCSafePoint" pdpb::AdvanceGcSafePointRequest { header, keyspace_scope, target: 1 };
            Denied "AdvanceTxnSafePoint" pdpb::AdvanceTxnSafePointRequest { header, keyspace_scope, target: 1 };
            Denied "SetGCBarrier" pdpb::SetGcBarrierRequest { header, keyspace_scope, barrier_id, barrier_ts: ts, ttl_seconds: 600 };
            Denied "DeleteGCBarrier" pdpb::DeleteGcBarrierRequest { header, keyspace_scope, barrier_id };
            DeniedToAll "AdvanceTxnSafePoint" pdpb::AdvanceTxnSafePointRequest { header, target: ts };
            DeniedToAll "UpdateGCSafePoint" pdpb::UpdateGcSafePointRequest { header, safe_point: ts };
            DeniedToAll "UpdateServiceGCSafePoint" pdpb::UpdateServiceGcSafePointRequest { header, service_id: "s".into(), ttl: 600 };
            DeniedToAll "SetGlobalGCBarrier" pdpb::SetGlobalGcBarrierRequest { header, barrier_id, barrier_ts: ts, ttl_seconds: 600 };
            DeniedToAll "DeleteGlobalGCBarrier" pdpb::DeleteGlobalGcBarrierRequest { header, barrier_id };
            Denied "LoadGlobalConfig" pdpb::LoadGlobalConfigRequest { config_path };
            Denied "WatchGlobalConfig" pdpb::WatchGlobalConfigRequest { config_path, revision: 1 };
        }
        "keyspacepb.Keyspace" {
            Denied "LoadKeyspace" keyspacepb::LoadKeyspaceRequest { header, name: owner.marker.clone() };
            Hidden "GetAllKeyspaces" keyspacepb::GetAllKeyspacesRequest { header };
            Hidden "WatchKeyspaces" keyspacepb::WatchKeyspacesRequest { header };
        }
        "ferrite_pd.PdPeers" {
            Hidden "ListKeyspaces" ferrite_pd::KeyspacesRequest { cluster_id };
        }
        "resource_manager.ResourceManager" {
            Denied "ListResourceGroups" resource_manager::ListResourceGroupsRequest { keyspace_id: group_keyspace };
            Denied "GetResourceGroup" resource_manager::GetResourceGroupRequest { keyspace_id: group_keyspace };
            Denied "AcquireTokenBuckets" resource_manager::TokenBucketsRequest { requests: tokens };
        }
        "meta_storagepb.MetaStorage" {
            Denied "Get" meta::GetRequest { key };
            Denied "Watch" meta::WatchRequest { key, start_revision: 1 };
            Denied "Put" meta::PutRequest { key };
            Denied "Delete" meta::DeleteRequest { key };
        }
        "etcdserverpb.KV" {
            Denied "Range" etcd::RangeRequest { key };
            DeniedToAll "Range" etcd::RangeRequest { key: all, range_end };
            Denied "Put" etcd::PutRequest { key };
            Denied "DeleteRange" etcd::DeleteRangeRequest { key };
            Denied "Txn" etcd::TxnRequest { compare: vec![message!(etcd::Compare { key })] };
            Denied "Txn" etcd::TxnRequest { success: nested };
        }
        "etcdserverpb.Watch" {
            Denied "Watch" etcd::WatchRequest { request_union: watch };
        }
        "etcdserverpb.Lease" {
            Denied "LeaseGrant" etcd::LeaseGrantRequest { id: id ^ 1, ttl: 600 };
            Denied "LeaseKeepAlive" etcd::LeaseKeepAliveRequest { id };
            Denied "LeaseTimeToLive" etcd::LeaseTimeToLiveRequest { id, keys: true };
            Denied "LeaseRevoke" etcd::LeaseRevokeRequest { id };
        }
    };
    probes.push(probe("etcdserverpb.Lease", "LeaseLeases", Harmless, etcd::LeaseLeasesRequest {}));
    probes
}
