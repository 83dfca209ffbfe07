//! Which of PD's requests a tenant may make: those on its own etcd keys and leases, regions and GC state.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use base::KeyRange;
use net::tenants::{Caller, Rights};
use pd::gc::{GC_WORKER, Gc, GcStates, Scope, owner};
use proto::etcdserverpb::request_op::Request as Op;
use proto::ferrite_pd::Pin;
use proto::ferrite_tenant::Access::{self, Read, Write};
use proto::keyspacepb::KeyspaceMeta;
use proto::{etcdserverpb as etcd, meta_storagepb as meta, pdpb, resource_manager as groups};
use tonic::{Request as Call, Status};

use crate::service::gc::{scope_of, scope_of_id};
use crate::service::{global_config, resource_groups};

/// A request that a tenant may make only if its grants cover it.
pub(crate) trait Checked {
    const ACTION: &str;
    /// Completes "has no grant to".
    const LACKS: &str;

    fn is_allowed(&self, rights: &Rights) -> bool;
}

/// Returns the message of `call` if its caller may send it.
pub(crate) fn checked<T: Checked>(call: Call<T>) -> Result<T, Status> {
    check(&Caller::of(&call), call.get_ref())?;
    Ok(call.into_inner())
}

pub(crate) fn check<T: Checked>(caller: &Caller, request: &T) -> Result<(), Status> {
    caller.require(T::ACTION, T::LACKS, |rights| request.is_allowed(rights))
}

/// Like [`Caller::require`], for an HTTP request.
pub(crate) fn require(
    caller: &Caller,
    action: &str,
    lacks: &str,
    is_allowed: impl FnOnce(&Rights) -> bool,
) -> Result<(), Response> {
    let checked = caller.require(action, lacks, is_allowed);
    checked.map_err(|denial| (StatusCode::FORBIDDEN, format!("{}\n", denial.message())).into_response())
}

/// Removes the keyspaces that `caller` has no grant for.
pub(crate) fn visible_keyspaces(caller: &Caller, mut keyspaces: Vec<KeyspaceMeta>) -> Vec<KeyspaceMeta> {
    if let Some(tenant) = caller.tenant() {
        keyspaces.retain(|keyspace| tenant.rights.has_keyspace(Some(keyspace.id), Read));
    }
    keyspaces
}

/// Removes other tenants' keyspaces and barriers. The safe points of the shared scope remain, because they may govern its keys.
pub(crate) fn visible_gc_states(caller: &Caller, mut states: GcStates) -> GcStates {
    let Some(tenant) = caller.tenant() else { return states };
    if !tenant.rights.has_keyspace(None, Read) {
        states = states.only(
            tenant
                .rights
                .keyspaces()
                .filter(|id| tenant.rights.has_keyspace(Some(*id), Read)),
        );
        states.shared = states.shared.fork();
    }
    for gc in Arc::make_mut(&mut states.keyspaces).values_mut().chain([&mut states.shared]) {
        let pins = gc.pins().map(|pin| visible_pin(caller, pin)).collect();
        *gc = Gc::new(gc.gc_safe_point, gc.txn_safe_point, gc.client_until_seconds, pins);
    }
    states
}

/// Returns the name under which a barrier or service safe point of `caller` is stored. A tenant has names of its own.
pub(crate) fn stored_pin_name(caller: &Caller, name: String) -> String {
    match caller.tenant() {
        Some(tenant) => owner::stored_name(name, &tenant.name()),
        None => name,
    }
}

/// The inverse of [`stored_pin_name`].
pub(crate) fn visible_pin_name(caller: &Caller, stored: &str) -> String {
    let tenant = caller.tenant().map(|tenant| tenant.name());
    tenant.map_or(stored, |tenant| owner::given_name(stored, &tenant)).to_owned()
}

pub(crate) fn visible_pin(caller: &Caller, pin: &Pin) -> Pin {
    Pin {
        name: visible_pin_name(caller, &pin.name),
        ..pin.clone()
    }
}

macro_rules! rules {
    ($($lacks:literal { $($action:literal $type:ty: |$request:pat_param, $rights:ident| $is_allowed:expr;)* })*) => {
        $($(impl Checked for $type {
            const ACTION: &str = $action;
            const LACKS: &str = $lacks;

            fn is_allowed(&self, $rights: &Rights) -> bool {
                let $request = self;
                $is_allowed
            }
        })*)*
    };
}

rules! {
    "read these etcd keys" {
        "etcdserverpb.KV/Range" etcd::RangeRequest: |r, rights| has_keys(rights, Read, &r.key, &r.range_end);
        "etcdserverpb.Watch/Watch" etcd::WatchCreateRequest: |r, rights| has_keys(rights, Read, &r.key, &r.range_end);
        "meta_storagepb.MetaStorage/Get" meta::GetRequest: |r, rights| has_keys(rights, Read, &r.key, &r.range_end);
        "meta_storagepb.MetaStorage/Watch" meta::WatchRequest: |r, rights| has_keys(rights, Read, &r.key, &r.range_end);
        "pdpb.PD/LoadGlobalConfig" pdpb::LoadGlobalConfigRequest: |r, rights| has_prefix(rights, global_config::prefix(&r.config_path));
        "pdpb.PD/WatchGlobalConfig" pdpb::WatchGlobalConfigRequest: |r, rights| has_prefix(rights, global_config::prefix(&r.config_path));
    }
    "change these etcd keys" {
        "etcdserverpb.KV/Put" etcd::PutRequest: |r, rights| may_put(rights, &r.key, r.lease);
        "etcdserverpb.KV/DeleteRange" etcd::DeleteRangeRequest: |r, rights| has_keys(rights, Write, &r.key, &r.range_end);
        "etcdserverpb.KV/Txn" etcd::TxnRequest: |r, rights| may_run(rights, r);
        "meta_storagepb.MetaStorage/Put" meta::PutRequest: |r, rights| may_put(rights, &r.key, r.lease);
        "meta_storagepb.MetaStorage/Delete" meta::DeleteRequest: |r, rights| has_keys(rights, Write, &r.key, &r.range_end);
    }
    "use this lease" {
        "etcdserverpb.Lease/LeaseGrant" etcd::LeaseGrantRequest:
            |r, rights| may_use_lease(rights, r.id);
        "etcdserverpb.Lease/LeaseRevoke" etcd::LeaseRevokeRequest: |r, rights| may_use_lease(rights, r.id);
        "etcdserverpb.Lease/LeaseKeepAlive" etcd::LeaseKeepAliveRequest: |r, rights| may_use_lease(rights, r.id);
        "etcdserverpb.Lease/LeaseTimeToLive" etcd::LeaseTimeToLiveRequest: |r, rights| may_use_lease(rights, r.id);
    }
    "use these resource groups" {
        "resource_manager.ResourceManager/ListResourceGroups" groups::ListResourceGroupsRequest:
            |r, rights| has_prefix(rights, resource_groups::key(r.keyspace_id, ""));
        "resource_manager.ResourceManager/GetResourceGroup" groups::GetResourceGroupRequest:
            |r, rights| has_prefix(rights, resource_groups::key(r.keyspace_id, ""));
        "resource_manager.ResourceManager/AcquireTokenBuckets" groups::TokenBucketsRequest:
            |r, rights| r.requests.iter().all(|each| has_prefix(rights, resource_groups::key(each.keyspace_id, "")));
    }
    "split regions at these keys" {
        "pdpb.PD/SplitRegions" pdpb::SplitRegionsRequest:
            |r, rights| r.split_keys.iter().all(|key| rights.region_keys(Write).contains(key));
    }
    "read the GC state of this keyspace" {
        "pdpb.PD/GetGCSafePointV2" pdpb::GetGcSafePointV2Request: |r, rights| may_read_gc(rights, scope_of_id(r.keyspace_id));
        "pdpb.PD/GetGCState" pdpb::GetGcStateRequest: |r, rights| may_read_gc(rights, scope_of(r.keyspace_scope));
    }
    "control the GC of this keyspace" {
        "pdpb.PD/UpdateGCSafePointV2" pdpb::UpdateGcSafePointV2Request: |r, rights| rights.has_keyspace(scope_of_id(r.keyspace_id), Write);
        "pdpb.PD/AdvanceGCSafePoint" pdpb::AdvanceGcSafePointRequest: |r, rights| may_advance(rights, scope_of(r.keyspace_scope));
        "pdpb.PD/AdvanceTxnSafePoint" pdpb::AdvanceTxnSafePointRequest: |r, rights| may_advance(rights, scope_of(r.keyspace_scope));
        "pdpb.PD/UpdateServiceSafePointV2" pdpb::UpdateServiceSafePointV2Request:
            |r, rights| may_pin(rights, scope_of_id(r.keyspace_id), &r.service_id);
        "pdpb.PD/SetGCBarrier" pdpb::SetGcBarrierRequest: |r, rights| may_pin(rights, scope_of(r.keyspace_scope), r.barrier_id.as_bytes());
        "pdpb.PD/DeleteGCBarrier" pdpb::DeleteGcBarrierRequest:
            |r, rights| may_pin(rights, scope_of(r.keyspace_scope), r.barrier_id.as_bytes());
    }
    "control the GC of the whole cluster" {
        "pdpb.PD/UpdateGCSafePoint" pdpb::UpdateGcSafePointRequest: |_, rights| rights.has_keyspace(None, Write);
        "pdpb.PD/UpdateServiceGCSafePoint" pdpb::UpdateServiceGcSafePointRequest: |r, rights| may_pin(rights, None, &r.service_id);
        "pdpb.PD/SetGlobalGCBarrier" pdpb::SetGlobalGcBarrierRequest: |_, rights| rights.has_keyspace(None, Read);
        "pdpb.PD/DeleteGlobalGCBarrier" pdpb::DeleteGlobalGcBarrierRequest: |_, rights| rights.has_keyspace(None, Read);
    }
}

/// `end` is in etcd's notation: empty for one key, and a zero byte for all keys from `key` on.
fn has_keys(rights: &Rights, access: Access, key: &[u8], end: &[u8]) -> bool {
    let keys = rights.etcd_keys(access);
    match end {
        [] => keys.contains(key),
        [0] => keys.covers(key, b""),
        _ => keys.covers(key, end),
    }
}

fn has_prefix(rights: &Rights, prefix: String) -> bool {
    let KeyRange { start, end } = KeyRange::prefix(prefix);
    rights.etcd_keys(Read).covers(&start, &end)
}

fn may_put(rights: &Rights, key: &[u8], lease: i64) -> bool {
    rights.etcd_keys(Write).contains(key) && (lease == 0 || rights.owns_lease(lease))
}

/// A tenant that can no longer write must not keep its keys alive, for example those of an election.
fn may_use_lease(rights: &Rights, lease: i64) -> bool {
    rights.owns_lease(lease) && !rights.etcd_keys(Write).ranges().is_empty()
}

/// The decoder limits how deeply transactions nest.
fn may_run(rights: &Rights, txn: &etcd::TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
    let may_compare = |compare: &etcd::Compare| has_keys(rights, Read, &compare.key, &compare.range_end);
    txn.compare.iter().all(may_compare)
        && operations.all(|operation| match operation {
            Op::RequestRange(request) => request.is_allowed(rights),
            Op::RequestPut(request) => request.is_allowed(rights),
            Op::RequestDeleteRange(request) => request.is_allowed(rights),
            Op::RequestTxn(request) => request.is_allowed(rights),
        })
}

fn may_read_gc(rights: &Rights, scope: Scope) -> bool {
    scope.is_none() || rights.has_keyspace(scope, Read)
}

/// TiDB's metadata starts with `m`. Its calls for the shared scope only follow the safe point, and do not move it.
fn may_advance(rights: &Rights, scope: Scope) -> bool {
    rights.has_keyspace(scope, Write) || (scope.is_none() && rights.keys(Write).covers(b"m", b"n"))
}

/// A reader may keep versions, for example during an export. The service `gc_worker` instead advances the safe point.
fn may_pin(rights: &Rights, scope: Scope, name: &[u8]) -> bool {
    rights.has_keyspace(scope, if name == GC_WORKER.as_bytes() { Write } else { Read })
}
