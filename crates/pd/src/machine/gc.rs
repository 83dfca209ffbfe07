//! Serves GC requests, and publishes txn safe points in etcd. The policy is in [`crate::gc`].

use proto::ferrite_pd::etcd_command::Kind;
use proto::ferrite_pd::{EtcdCommand, Pin};
use proto::ferrite_raft::SafePoints;

use super::*;
use crate::cluster::keyspaces;
use crate::gc::clock::{self, GAP_MIN_MS};
use crate::gc::{GC_WORKER, GcRequest, GcStates, Scope, TTL_FOREVER, is_global, retention_seconds};

/// Limits on the pins of all scopes together, which are part of every snapshot.
const PINS_MAX: usize = 16_384;
const PIN_NAME_BYTES_MAX: usize = 512;

impl<T> Machine<T> {
    pub(super) fn plan_gc(&self, wall: WallTime, request: GcRequest) -> Result<Step, Error> {
        if !self.state.is_bootstrapped() {
            return Err(Error::NotBootstrapped);
        }
        let now_seconds = clock::now_seconds(wall, self.state.tso_bound_ms);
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
            GcRequest::SafePoints => return Ok(Step::Reply(Reply::SafePoints(self.gc_safe_points()))),
            GcRequest::States => return Ok(Step::Reply(Reply::GcStates(self.gc_states(now_seconds).into()))),
            GcRequest::Age { scope, now, life } => return Ok(self.plan_aging(scope, now, life, now_seconds)),
            GcRequest::AdvanceGcSafePoint { scope, target } => Command::AdvanceGcSafePoint(record::AdvanceGcSafePoint {
                keyspace: self.check_scope(scope)?,
                target: target.0,
            }),
            GcRequest::AdvanceTxnSafePoint { scope, target } => {
                Command::AdvanceTxnSafePoint(self.client_advance(wall, scope, target, now_seconds)?)
            }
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
                return Ok(Step::Reply(Reply::ServiceSafePoint(
                    self.state.gc_of(scope).lowest(now_seconds),
                )));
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
        Ok(Step::Propose(command))
    }

    fn check_pin_limits(&self, scope: Scope, name: &str, now_seconds: u64) -> Result<(), Error> {
        if name == GC_WORKER || self.state.gc_of(scope).pins().any(|pin| pin.name == name) {
            return Ok(());
        }
        if name.len() > PIN_NAME_BYTES_MAX {
            return Err(invalid(format!(
                "barrier or service id has {} bytes; the limit is {PIN_NAME_BYTES_MAX}",
                name.len()
            )));
        }
        let scopes = self.state.keyspace_gc.values().chain([&self.state.gc]);
        if scopes.flat_map(|gc| gc.living_pins(now_seconds)).count() >= PINS_MAX {
            return Err(invalid(format!(
                "the limit of {PINS_MAX} GC barriers and service safe points is reached; delete unused ones"
            )));
        }
        Ok(())
    }

    /// Returns the scope that a change applies to, if it may have its own state.
    fn check_scope(&self, scope: Scope) -> Result<Scope, Error> {
        let states = &self.state.keyspace_gc;
        match scope {
            Some(id) if id > keyspaces::ID_MAX => Err(invalid(format!("keyspace id {id} exceeds {}", keyspaces::ID_MAX))),
            Some(_) if self.state.feature_level == 0 => Ok(None),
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
        if target.physical_ms() > wall.0.max(self.state.tso_bound_ms) + GAP_MIN_MS {
            return Err(invalid(format!(
                "GC target {target} is in the future: use a timestamp issued by PD"
            )));
        }
        let current = self.state.gc_of(scope).txn_safe_point;
        let mut command = record::AdvanceTxnSafePoint {
            keyspace: self.check_scope(scope)?,
            target: self.state.tso_gaps.correct(target).max(current).min(target).0,
            now_seconds,
            by_client: target.is_some(),
            lease_seconds: if target.is_some() {
                retention_seconds(target, now_seconds)
            } else {
                0
            },
            reader: None,
        };
        self.state.hold_for_tidb(&mut command);
        Ok(command)
    }

    fn plan_aging(&self, scope: Scope, now: Ts, life: Duration, now_seconds: u64) -> Step {
        let target = match scope {
            Some(_) => self.state.gc.txn_safe_point,
            None if life.is_zero() => Ts::default(),
            None => self.state.tso_gaps.before(now, life.as_millis() as u64),
        };
        // A TiDB whose GC is switched off makes no calls, but still expects its versions to stay.
        let may_resume = !life.is_zero() && !self.state.has_running_tidb(scope);
        let mut command = record::AdvanceTxnSafePoint {
            keyspace: scope,
            target: target.max(self.state.gc_of(scope).txn_safe_point).0,
            now_seconds,
            by_client: false,
            lease_seconds: if may_resume { life.as_secs().max(1) } else { u64::MAX },
            reader: None,
        };
        self.state.hold_for_tidb(&mut command);
        if self.state.is_futile(&command) {
            Step::Reply(Reply::Done)
        } else {
            Step::Propose(Command::AdvanceTxnSafePoint(command))
        }
    }

    fn gc_safe_points(&self) -> SafePoints {
        SafePoints {
            shared: self.state.gc.gc_safe_point.0,
            keyspaces: self
                .state
                .keyspace_gc
                .iter()
                .map(|(id, gc)| (*id, gc.gc_safe_point.0))
                .collect(),
        }
    }

    fn gc_states(&self, now_seconds: u64) -> GcStates {
        GcStates {
            shared: self.state.gc.clone(),
            keyspaces: self.state.keyspace_gc.clone(),
            now_seconds,
            tso_bound_ms: self.state.tso_bound_ms,
            last_gap: self.state.tso_gaps.0.last().copied(),
        }
    }

    /// Notes the scope whose txn safe point `command` may have advanced.
    pub(super) fn after_gc(&mut self, command: &Command) {
        self.unpublished.extend(advanced_scope(command));
    }

    /// Sends the reply to `command`, but only after etcd holds the txn safe point that the command may have advanced. The caller
    /// goes on to destroy data, so Go clients must already be able to see that their older snapshots are invalid.
    pub(super) fn reply_once_published(&mut self, command: &Command, token: T, reply: Reply, effects: &mut Effects<T>) {
        let unpublished = advanced_scope(command).and_then(|scope| Some((scope, self.state.safe_point_to_publish(scope)?)));
        let Some((scope, put)) = unpublished else {
            return effects.reply.push((token, Ok(reply)));
        };
        self.unpublished.remove(&scope);
        let kind = Some(Kind::Put(put));
        self.propose(Command::Etcd(EtcdCommand { kind }), Some(token), effects);
        self.held_replies.insert(ProposalId(self.proposals), reply);
    }

    /// Makes the next step check the published txn safe point of every scope.
    pub(super) fn republish_safe_points(&mut self) {
        self.unpublished = self.state.keyspace_gc.keys().copied().map(Some).chain([None]).collect();
    }

    /// Publishes txn safe points in etcd, where Go clients read them. This takes a separate command, so that members of every
    /// version apply the command that advanced the safe point alike.
    pub(super) fn maybe_publish_safe_points(&mut self, effects: &mut Effects<T>) {
        while self.is_ready()
            && let Some(scope) = self.unpublished.pop_first()
        {
            if let Some(put) = self.state.safe_point_to_publish(scope) {
                let kind = Some(Kind::Put(put));
                self.propose(Command::Etcd(EtcdCommand { kind }), None, effects);
            }
        }
    }
}

/// Returns the scope whose txn safe point `command` may advance.
fn advanced_scope(command: &Command) -> Option<Scope> {
    match command {
        Command::AdvanceTxnSafePoint(record::AdvanceTxnSafePoint { keyspace, .. })
        | Command::PutServiceSafePoint(record::PutServiceSafePoint { keyspace, .. }) => Some(*keyspace),
        _ => None,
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
