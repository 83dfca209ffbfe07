//! Validates GC requests on the leader, and turns them into replies or commands.
//!
//! Everything that depends on the clock or on TiDB's keys in etcd is decided here, before the proposal.

use std::time::Duration;

use base::{Ts, WallTime};
use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_pd::{self as record, Pin};
use proto::ferrite_raft::SafePoints;
use proto::ferrite_tenant::Policy;

use super::clock::{self, GAP_MIN_MS};
use super::owner::tenant_of;
use super::tidb::has_running_tidb;
use super::{
    GC_WORKER, Gc, GcRequest, GcStates, Scope, Scopes, ServiceSafePoint, TTL_FOREVER, is_global, life_time, retention_seconds,
};
use crate::Error;
use crate::cluster::keyspaces;
use crate::etcd::Etcd;

/// Limits on the pins of all scopes together, which are part of every snapshot.
const PINS_MAX: usize = 16_384;
/// The pins of tenants count separately, so that they cannot prevent a backup.
const TENANT_PINS_MAX: usize = 4096;
const PINS_PER_TENANT_MAX: usize = 64;
const PIN_NAME_BYTES_MAX: usize = 512;

/// The parts of the replicated state that GC decisions depend on.
pub(crate) struct Planner<'a> {
    pub scopes: &'a Scopes,
    pub etcd: &'a Etcd,
    pub tenants: &'a Policy,
    pub tso_bound_ms: u64,
}

/// How a valid GC request is served: with a command, or immediately with the given result.
pub(crate) enum Decision {
    Propose(Box<Command>),
    /// The request would change nothing.
    Nothing,
    SafePoints(SafePoints),
    States(Box<GcStates>),
    ServiceSafePoint(ServiceSafePoint),
}

impl Planner<'_> {
    pub fn plan(&self, wall: WallTime, request: GcRequest) -> Result<Decision, Error> {
        let now_seconds = clock::now_seconds(wall, self.tso_bound_ms);
        if let GcRequest::PutBarrier { scope, name, .. }
        | GcRequest::PutServiceSafePoint {
            scope,
            service: name,
            ttl_seconds: 1..,
            ..
        } = &request
        {
            self.check_pin_limits(*scope, name, now_seconds)?;
        }
        let command = match request {
            GcRequest::SafePoints => return Ok(Decision::SafePoints(gc_safe_points(&self.gc_states(now_seconds)))),
            GcRequest::DistinctSafePoints => {
                return Ok(Decision::SafePoints(gc_safe_points(
                    &self.gc_states(now_seconds).only_distinct(),
                )));
            }
            GcRequest::AgeKeyspaces { ids, now } => return Ok(self.plan_joint_aging(ids, now, now_seconds)),
            GcRequest::AdvanceGcSafePoints { scope, more, target } => Command::AdvanceGcSafePoint(record::AdvanceGcSafePoint {
                keyspace: self.check_scope(scope)?,
                target: target.0,
                more_keyspaces: more,
            }),
            GcRequest::States => return Ok(Decision::States(self.gc_states(now_seconds).into())),
            GcRequest::Age { scope, now, life } => return Ok(self.plan_aging(scope, now, life, now_seconds)),
            GcRequest::AdvanceGcSafePoint { scope, target } => Command::AdvanceGcSafePoint(record::AdvanceGcSafePoint {
                keyspace: self.check_scope(scope)?,
                target: target.0,
                more_keyspaces: Vec::new(),
            }),
            GcRequest::AdvanceTxnSafePoint { scope, target } => {
                Command::AdvanceTxnSafePoint(self.client_advance(wall, scope, target, now_seconds)?)
            }
            GcRequest::AdvanceOnce { scope, target } => Command::AdvanceTxnSafePoint(record::AdvanceTxnSafePoint {
                // Without a lease, the command neither extends nor ends a takeover.
                by_client: self.scopes.has_client(self.check_scope(scope)?),
                lease_seconds: 0,
                ..self.client_advance(wall, scope, target, now_seconds)?
            }),
            GcRequest::PutBarrier { ttl_seconds, .. } if ttl_seconds <= 0 => {
                return Err(invalid("a GC barrier requires a TTL above zero".to_owned()));
            }
            GcRequest::PutBarrier {
                scope,
                name,
                ts,
                ttl_seconds,
            } => Command::PutPin(record::PutPin {
                keyspace: self.check_scope(scope)?,
                pin: Some(pin(scope, name, ts, now_seconds, ttl_seconds)),
                now_seconds,
            }),
            GcRequest::DeleteBarrier { scope, name } => Command::DropPin(record::DropPin {
                keyspace: self.check_scope(scope)?,
                name,
                now_seconds,
            }),
            // This is a query, so it must not take control of the scope.
            GcRequest::PutServiceSafePoint {
                scope,
                service,
                ts: Ts(0),
                ttl_seconds: TTL_FOREVER,
            } if service == GC_WORKER => {
                return Ok(Decision::ServiceSafePoint(self.scopes.of(scope).lowest(now_seconds)));
            }
            GcRequest::PutServiceSafePoint {
                scope,
                service,
                ts,
                ttl_seconds,
            } => {
                let (ts, lease_seconds) = if service == GC_WORKER {
                    self.client_advance(wall, scope, ts, now_seconds)
                        .map(|to| (Ts(to.target), to.lease_seconds))?
                } else {
                    (ts, 0)
                };
                Command::PutServiceSafePoint(record::PutServiceSafePoint {
                    keyspace: self.check_scope(scope)?,
                    pin: Some(pin(scope, service, ts, now_seconds, ttl_seconds)),
                    drop: ttl_seconds <= 0,
                    now_seconds,
                    lease_seconds,
                })
            }
        };
        Ok(Decision::Propose(Box::new(command)))
    }

    fn check_pin_limits(&self, scope: Scope, name: &str, now_seconds: u64) -> Result<(), Error> {
        if name == GC_WORKER || self.scopes.of(scope).pins().any(|pin| pin.name == name) {
            return Ok(());
        }
        if name.len() > PIN_NAME_BYTES_MAX {
            return Err(invalid(format!(
                "barrier or service id has {} bytes; the limit is {PIN_NAME_BYTES_MAX}",
                name.len()
            )));
        }
        let scopes = self.scopes.keyspaces.values().chain([&self.scopes.shared]);
        let owners = Vec::from_iter(
            scopes
                .flat_map(|gc| gc.live_pins(now_seconds))
                .map(|pin| tenant_of(&pin.name)),
        );
        let owner = tenant_of(name);
        let own = owners.iter().filter(|other| **other == owner).count();
        let limit = match owner {
            None if own >= PINS_MAX => PINS_MAX,
            Some(_) if own >= PINS_PER_TENANT_MAX => PINS_PER_TENANT_MAX,
            Some(_) if owners.iter().flatten().count() >= TENANT_PINS_MAX => TENANT_PINS_MAX,
            None | Some(_) => return Ok(()),
        };
        Err(invalid(format!(
            "the limit of {limit} GC barriers and service safe points is reached; delete unused ones"
        )))
    }

    /// Returns the scope that a change applies to, if it may have its own state.
    fn check_scope(&self, scope: Scope) -> Result<Scope, Error> {
        let states = &self.scopes.keyspaces;
        match scope {
            Some(id) if id > keyspaces::ID_MAX => Err(invalid(format!("keyspace id {id} exceeds {}", keyspaces::ID_MAX))),
            Some(id) if states.len() >= keyspaces::COUNT_MAX && !states.contains_key(&id) => Err(invalid(format!(
                "keyspace {id} cannot have its own GC state: {} keyspaces already do",
                states.len()
            ))),
            scope => Ok(scope),
        }
    }

    /// The command for a client that advances the txn safe point. A target of zero only queries it.
    fn client_advance(
        &self,
        wall: WallTime,
        scope: Scope,
        target: Ts,
        now_seconds: u64,
    ) -> Result<record::AdvanceTxnSafePoint, Error> {
        if target.physical_ms() > wall.0.max(self.tso_bound_ms) + GAP_MIN_MS {
            return Err(invalid(format!(
                "GC target {target} is in the future: use a timestamp issued by PD"
            )));
        }
        let current = self.scopes.of(scope).txn_safe_point;
        let mut command = record::AdvanceTxnSafePoint {
            keyspace: self.check_scope(scope)?,
            target: self.scopes.gaps.correct(target).max(current).min(target).0,
            now_seconds,
            by_client: target.is_some(),
            lease_seconds: if target.is_some() {
                retention_seconds(target, now_seconds)
            } else {
                0
            },
            reader: None,
            more_keyspaces: Vec::new(),
        };
        self.scopes.hold_for_tidb(self.etcd, &mut command);
        Ok(command)
    }

    fn plan_aging(&self, scope: Scope, now: Ts, life: Duration, now_seconds: u64) -> Decision {
        let own = life_time(self.tenants, scope);
        let life = own.unwrap_or(life);
        let target = match scope {
            Some(_) => self.keyspace_target(own, now, now_seconds),
            None if life.is_zero() => Ts::default(),
            None => self.scopes.gaps.before(now, life.as_millis() as u64),
        };
        // A TiDB whose GC is switched off makes no calls, but still expects its versions to stay.
        let may_resume = !life.is_zero() && !has_running_tidb(self.etcd, scope);
        let mut command = record::AdvanceTxnSafePoint {
            keyspace: scope,
            target: target.max(self.scopes.of(scope).txn_safe_point).0,
            now_seconds,
            by_client: false,
            lease_seconds: if may_resume { life.as_secs().max(1) } else { u64::MAX },
            reader: None,
            more_keyspaces: Vec::new(),
        };
        self.scopes.hold_for_tidb(self.etcd, &mut command);
        if self.scopes.is_noop(&command) {
            Decision::Nothing
        } else {
            Decision::Propose(Box::new(Command::AdvanceTxnSafePoint(command)))
        }
    }

    /// Returns how far the keyspaces with this life time may age.
    fn keyspace_target(&self, life: Option<Duration>, now: Ts, now_seconds: u64) -> Ts {
        let Some(life) = life else {
            return self.scopes.shared.txn_safe_point;
        };
        // BR and TiCDC protect all keyspaces with a service safe point in the shared scope.
        let pins = self.scopes.shared.live_pins(now_seconds).map(|pin| Ts(pin.ts));
        pins.fold(self.scopes.gaps.before(now, life.as_millis() as u64), Ts::min)
    }

    fn plan_joint_aging(&self, mut ids: Vec<u32>, now: Ts, now_seconds: u64) -> Decision {
        let life = life_time(self.tenants, ids.first().copied());
        ids.retain(|id| life_time(self.tenants, Some(*id)) == life);
        let target = self.keyspace_target(life, now, now_seconds).0;
        let command = |id| record::AdvanceTxnSafePoint {
            keyspace: Some(id),
            target,
            now_seconds,
            // The command ends no takeover, even if one is applied before it.
            lease_seconds: u64::MAX,
            ..Default::default()
        };
        ids.retain(|id| {
            let mut own = command(*id);
            self.scopes.hold_for_tidb(self.etcd, &mut own);
            let is_behind = |gc: &Gc| gc.client_until_seconds.is_none() && gc.txn_safe_point.0 < own.target;
            own.reader.is_none() && self.scopes.keyspaces.get(id).is_some_and(is_behind) && !self.scopes.is_noop(&own)
        });
        let Some(last) = ids.pop() else { return Decision::Nothing };
        Decision::Propose(Box::new(Command::AdvanceTxnSafePoint(record::AdvanceTxnSafePoint {
            more_keyspaces: ids,
            ..command(last)
        })))
    }

    fn gc_states(&self, now_seconds: u64) -> GcStates {
        GcStates {
            shared: self.scopes.shared.clone(),
            keyspaces: self.scopes.keyspaces.clone(),
            now_seconds,
            tso_bound_ms: self.tso_bound_ms,
            last_gap: self.scopes.gaps.0.last().copied(),
        }
    }
}

fn gc_safe_points(states: &GcStates) -> SafePoints {
    SafePoints {
        shared: states.shared.gc_safe_point.0,
        keyspaces: states.keyspaces.iter().map(|(id, gc)| (*id, gc.gc_safe_point.0)).collect(),
        journal_floor: None,
    }
}

fn invalid(reason: String) -> Error {
    Error::Invalid { reason }
}

fn pin(scope: Scope, name: String, ts: Ts, now_seconds: u64, ttl_seconds: i64) -> Pin {
    let expires_at_seconds = match u64::try_from(ttl_seconds) {
        Ok(ttl) if ttl_seconds != TTL_FOREVER => now_seconds.saturating_add(ttl),
        _ => 0,
    };
    let mut pin = Pin {
        name,
        ts: ts.0,
        expires_at_seconds,
        scoped: true,
    };
    pin.scoped = scope.is_some() || !is_global(&pin);
    pin
}
