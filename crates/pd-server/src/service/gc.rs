//! PD's GC calls: safe points and barriers, per keyspace.

use base::Ts;
use bytes::Bytes;
use net::tenants::Caller;
use pd::gc::{Advanced, GC_WORKER, GLOBAL_PREFIX, Gc, GcRequest, GcStates, Scope, ServiceSafePoint, is_global, ttl_seconds};
use pd::{Handle, Reply, Request};
use proto::NULL_KEYSPACE;
use proto::ferrite_pd::Pin;
use proto::ferrite_tenant::Access;
use proto::pdpb::*;

use super::rpc::mismatch;
use super::{PdService, ask};
use crate::access::{stored_pin_name, visible_gc_states, visible_pin, visible_pin_name};

type Result<T> = std::result::Result<T, pd::Error>;

/// A tenant's safe point stays this far in the past. A backup's barrier holds for all keyspaces, so any of them could reject it.
const TENANT_RETENTION_SECONDS_MIN: u64 = 60;

/// The scope that a keyspace id names.
pub(crate) fn scope_of_id(keyspace_id: u32) -> Scope {
    (keyspace_id != NULL_KEYSPACE).then_some(keyspace_id)
}

/// The scope that a request names.
pub(crate) fn scope_of(scope: Option<KeyspaceScope>) -> Scope {
    scope_of_id(scope?.keyspace_id)
}

/// The GC state of every scope.
pub async fn gc_states(handle: &Handle) -> Result<GcStates> {
    match ask(handle, Request::Gc(GcRequest::States)).await? {
        Reply::GcStates(states) => Ok(*states),
        other => mismatch(other),
    }
}

impl PdService {
    /// The GC state of the scopes that `caller` may see.
    pub(super) async fn gc_states_for(&self, caller: &Caller) -> Result<GcStates> {
        Ok(visible_gc_states(caller, gc_states(&self.handle).await?))
    }

    async fn ask_gc(&self, request: GcRequest) -> Result<Reply> {
        ask(&self.handle, Request::Gc(request)).await
    }

    /// A TiDB that is a tenant does not control the shared scope, but destroys dropped tables only after an advance. It is
    /// therefore told how far the cluster's own GC has come.
    pub(super) async fn advance_txn_for(&self, caller: &Caller, scope: Scope, target: Ts, is_once: bool) -> Result<Advanced> {
        if caller
            .tenant()
            .is_none_or(|tenant| tenant.rights.has_keyspace(scope, Access::Write))
        {
            return self.advance_txn(caller, scope, target, is_once).await;
        }
        Ok(Advanced {
            old: Ts::default(),
            new: target.min(gc_states(&self.handle).await?.of(scope).gc_safe_point),
            blocker: "the caller has no grant to control GC, which follows pd.gc-life-time".to_owned(),
        })
    }

    /// Lowers the target of a txn safe point to what `caller` may request.
    async fn limit_target(&self, caller: &Caller, scope: Scope, target: Ts) -> Result<Ts> {
        if caller.has_all_keys(Access::Write) {
            return Ok(target);
        }
        let states = gc_states(&self.handle).await?;
        let newest = Ts::compose(states.now_seconds.saturating_sub(TENANT_RETENTION_SECONDS_MIN) * 1000, 0);
        Ok(target.min(newest.max(states.of(scope).txn_safe_point)))
    }

    async fn advance_txn(&self, caller: &Caller, scope: Scope, target: Ts, is_once: bool) -> Result<Advanced> {
        let target = self.limit_target(caller, scope, target).await?;
        let request = if is_once {
            GcRequest::AdvanceOnce { scope, target }
        } else {
            GcRequest::AdvanceTxnSafePoint { scope, target }
        };
        match self.ask_gc(request).await? {
            Reply::Advanced(moved) => Ok(moved),
            other => mismatch(other),
        }
    }

    /// Serves the older interface, in which a client sets the GC safe point directly. This advances the txn safe point and
    /// returns it. The GC safe point follows once PD has resolved all older locks ([`crate::gc_driver`]).
    pub(super) async fn update_gc(&self, caller: &Caller, scope: Scope, target: Ts) -> Result<Ts> {
        match self.advance_txn(caller, scope, target, false).await {
            Ok(Advanced { new, .. }) | Err(pd::Error::TxnSafePointBehind { current: new, .. }) => Ok(new),
            Err(error) => Err(error),
        }
    }

    /// Only checks the target: the GC safe point follows the txn safe point by itself.
    pub(super) async fn advance_gc(&self, scope: Scope, target: Ts) -> Result<AdvanceGcSafePointResponse> {
        let states = gc_states(&self.handle).await?;
        let Gc {
            gc_safe_point,
            txn_safe_point,
            ..
        } = *states.of(scope);
        if target > txn_safe_point {
            return Err(pd::Error::SafePointAhead { target, txn_safe_point });
        }
        Ok(AdvanceGcSafePointResponse {
            old_gc_safe_point: gc_safe_point.0,
            new_gc_safe_point: gc_safe_point.max(target).0,
            header: None,
        })
    }

    pub(super) async fn put_service(
        &self,
        caller: &Caller,
        scope: Scope,
        id: &Bytes,
        mut ts: Ts,
        ttl_seconds: i64,
    ) -> Result<ServiceSafePoint> {
        let service = stored_pin_name(caller, String::from_utf8_lossy(id).into_owned());
        if service == GC_WORKER {
            ts = self.limit_target(caller, scope, ts).await?;
        }
        match self
            .ask_gc(GcRequest::PutServiceSafePoint {
                scope,
                service,
                ts,
                ttl_seconds,
            })
            .await?
        {
            Reply::ServiceSafePoint(lowest) => Ok(ServiceSafePoint {
                service: visible_pin_name(caller, &lowest.service),
                ..lowest
            }),
            other => mismatch(other),
        }
    }

    pub(super) async fn put_barrier(&self, caller: &Caller, scope: Scope, name: String, ts: Ts, ttl_seconds: i64) -> Result<()> {
        self.ask_gc(GcRequest::PutBarrier {
            scope,
            name: stored_pin_name(caller, name),
            ts,
            ttl_seconds,
        })
        .await
        .map(drop)
    }

    pub(super) async fn delete_barrier(&self, caller: &Caller, scope: Scope, name: String) -> Result<Option<Pin>> {
        let name = stored_pin_name(caller, name);
        match self.ask_gc(GcRequest::DeleteBarrier { scope, name }).await? {
            Reply::Pin(deleted) => Ok(deleted.map(|pin| visible_pin(caller, &pin))),
            other => mismatch(other),
        }
    }
}

/// The name under which a global barrier is stored.
pub(super) fn global_name(barrier_id: &str) -> String {
    format!("{GLOBAL_PREFIX}{barrier_id}")
}

pub(super) fn barrier(pin: &Pin, ttl_seconds: i64) -> GcBarrierInfo {
    GcBarrierInfo {
        barrier_id: pin.name.clone(),
        barrier_ts: pin.ts,
        ttl_seconds,
    }
}

/// `pin` must have a [`global_name`].
pub(super) fn global_barrier(pin: &Pin, ttl_seconds: i64) -> GlobalGcBarrierInfo {
    GlobalGcBarrierInfo {
        barrier_id: pin.name[GLOBAL_PREFIX.len()..].to_owned(),
        barrier_ts: pin.ts,
        ttl_seconds,
    }
}

pub(super) fn state(states: &GcStates, scope: Scope) -> GcState {
    let (gc, now_seconds) = (states.of(scope), states.now_seconds);
    let has_own_state = scope.is_none_or(|id| states.keyspaces.contains_key(&id));
    let is_listed = |pin: &&Pin| has_own_state && (scope.is_some() || !is_global(pin));
    let pins = gc.live_pins(now_seconds).filter(is_listed);
    GcState {
        keyspace_scope: Some(KeyspaceScope {
            keyspace_id: scope.unwrap_or(NULL_KEYSPACE),
        }),
        is_keyspace_level_gc: scope.is_some(),
        txn_safe_point: gc.txn_safe_point.0,
        gc_safe_point: gc.gc_safe_point.0,
        gc_barriers: pins.map(|pin| barrier(pin, ttl_seconds(pin, now_seconds))).collect(),
    }
}

pub(super) fn all_states(states: GcStates, only_distinct: bool) -> GetAllKeyspacesGcStatesResponse {
    let states = &if only_distinct { states.only_distinct() } else { states };
    let global = states.shared.live_pins(states.now_seconds).filter(|pin| is_global(pin));
    GetAllKeyspacesGcStatesResponse {
        gc_states: states.scopes().map(|(scope, _)| state(states, scope)).collect(),
        global_gc_barriers: global
            .map(|pin| global_barrier(pin, ttl_seconds(pin, states.now_seconds)))
            .collect(),
        header: None,
    }
}

/// The default keyspace and all that have their own state.
pub(super) fn all_safe_points(states: &GcStates) -> Vec<GcSafePointV2> {
    let ids = [0].into_iter().chain(states.keyspaces.range(1..).map(|(id, _)| *id));
    let safe_point = |keyspace_id| GcSafePointV2 {
        keyspace_id,
        gc_safe_point: states.of(Some(keyspace_id)).gc_safe_point.0,
    };
    ids.map(safe_point).collect()
}
