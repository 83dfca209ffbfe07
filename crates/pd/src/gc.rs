//! GC policy: the safe points, which decide what GC may remove.
//!
//! # Problem
//!
//! Old versions must be removed, but a reader needs the versions at its timestamp. An unresolved lock also needs the commit
//! record of its primary key, which decides whether the lock is committed or rolled back.
//!
//! # Rule
//!
//! GC takes two steps. The *txn safe point* advances first, and no transaction may read below it. PD's GC driver then resolves
//! all older locks. Only after that does it advance the *GC safe point*, below which stores remove versions.
//!
//! A *pin* keeps the txn safe point at or below its timestamp until it is deleted or expires. The wire protocol calls pins
//! barriers, or service safe points in the older interface, where the service `gc_worker` means the txn safe point itself.
//!
//! Each [`Scope`] has its own safe points and pins. The shared scope advances by age ([`clock`]), and the scope of a keyspace
//! follows the shared one, unless it has its own [`life_time`]. A client that advances a txn safe point takes control of its scope.
//! Automatic GC resumes when that client has made no call for its own retention plus the life time, and no TiDB server of that
//! scope is running.
//!
//! # Why it is safe
//!
//! In each scope, `gc_safe_point <= txn_safe_point`, neither decreases, and the txn safe point never passes an unexpired pin.
//! Pins and advances are commands in one log, so a pin is either in place before an advance or is checked against its result.
//!
//! # Example
//!
//! 1. A backup sets a pin at 40. The driver requests the txn safe point 90, and gets 40.
//! 2. The driver resolves the locks up to 40, and advances the GC safe point to 40. The backup can still read at 40.
//! 3. A second pin at 30 is rejected, because those versions may be gone.
//! 4. The backup deletes its pin, and the next round advances both safe points to 90.

pub mod clock;
pub mod owner;
mod plan;
mod scopes;
mod tidb;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use proto::ferrite_pd::{AdvanceTxnSafePoint, Pin, PutServiceSafePoint, TsoGap};
use proto::ferrite_tenant::Policy;

pub(crate) use self::plan::{Decision, Planner};
pub use self::scopes::Scopes;
pub(crate) use self::tidb::tidb_key;
use crate::Error;

/// A keyspace, or `None` for the shared scope: all keys that are not in a keyspace with its own GC state.
pub type Scope = Option<u32>;

/// A GC request. A TTL of [`TTL_FOREVER`] never expires.
#[derive(Clone, Debug, PartialEq)]
pub enum GcRequest {
    /// The GC safe point of every scope.
    SafePoints,
    /// The same without the keyspaces that have the shared one. Stores send this one.
    DistinctSafePoints,
    /// The complete state of every scope.
    States,
    /// For the GC driver: advances the txn safe point automatically, unless a client controls the scope. `now` is a fresh
    /// timestamp, and `life` is `pd.gc-life-time`.
    Age {
        scope: Scope,
        now: Ts,
        life: Duration,
    },
    /// Ages those of these keyspaces that no client or TiDB holds back, and that have the life time of the first, with
    /// one command.
    AgeKeyspaces {
        ids: Vec<u32>,
        now: Ts,
    },
    /// Advances the GC safe points of `scope` and of `more` keyspaces with one command.
    AdvanceGcSafePoints {
        scope: Scope,
        more: Vec<u32>,
        target: Ts,
    },
    /// For the GC driver, after it has resolved the locks up to `target`.
    AdvanceGcSafePoint {
        scope: Scope,
        target: Ts,
    },
    /// For clients. The client takes control of the scope even if `target` is behind the txn safe point, which is an error.
    AdvanceTxnSafePoint {
        scope: Scope,
        target: Ts,
    },
    /// For operators: advances the txn safe point, and leaves the control of the scope as it is.
    AdvanceOnce {
        scope: Scope,
        target: Ts,
    },
    /// In the shared scope, a name with [`GLOBAL_PREFIX`] holds for all scopes.
    PutBarrier {
        scope: Scope,
        name: String,
        ts: Ts,
        ttl_seconds: i64,
    },
    DeleteBarrier {
        scope: Scope,
        name: String,
    },
    /// A TTL of zero or less deletes the service's safe point.
    PutServiceSafePoint {
        scope: Scope,
        service: String,
        ts: Ts,
        ttl_seconds: i64,
    },
}

/// The answer to [`GcRequest::States`].
#[derive(Clone, Debug, PartialEq)]
pub struct GcStates {
    pub shared: Gc,
    pub keyspaces: Arc<BTreeMap<u32, Gc>>,
    /// The time by which pins expire.
    pub now_seconds: u64,
    /// All issued timestamps are below this millisecond.
    pub tso_bound_ms: u64,
    pub last_gap: Option<TsoGap>,
}

impl GcStates {
    /// The state that governs `scope`.
    pub fn of(&self, scope: Scope) -> &Gc {
        scope.and_then(|id| self.keyspaces.get(&id)).unwrap_or(&self.shared)
    }

    /// The shared scope, then the keyspaces that have their own state.
    pub fn scopes(&self) -> impl Iterator<Item = (Scope, &Gc)> {
        let keyspaces = self.keyspaces.iter().map(|(id, gc)| (Some(*id), gc));
        [(None, &self.shared)].into_iter().chain(keyspaces)
    }

    /// Drops the keyspaces that are not in `ids`, without visiting them.
    #[must_use]
    pub fn only(self, ids: impl IntoIterator<Item = u32>) -> GcStates {
        let kept = ids.into_iter().filter_map(|id| Some((id, self.keyspaces.get(&id)?.clone())));
        GcStates {
            keyspaces: Arc::new(kept.collect()),
            ..self
        }
    }

    /// Drops the keyspaces that have the shared GC safe point. That changes the GC safe point of no key.
    #[must_use]
    pub fn only_distinct(self) -> GcStates {
        let distinct = self
            .keyspaces
            .iter()
            .filter(|(_, gc)| gc.gc_safe_point != self.shared.gc_safe_point);
        let ids = Vec::from_iter(distinct.map(|(id, _)| *id));
        self.only(ids)
    }

    /// The GC safe point that holds for every key.
    pub fn lowest_gc_safe_point(&self) -> Ts {
        self.scopes().map(|(_, gc)| gc.gc_safe_point).min().unwrap_or_default()
    }
}

/// Starts the stored names of global barriers.
pub const GLOBAL_PREFIX: &str = "global/";
/// The service whose safe point is the txn safe point itself.
pub const GC_WORKER: &str = "gc_worker";
/// The TTL, in seconds, that never expires.
pub const TTL_FOREVER: i64 = i64::MAX;

/// The lowest of all services' safe points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSafePoint {
    pub service: String,
    pub ts: Ts,
    /// Seconds until it expires, or [`TTL_FOREVER`].
    pub ttl_seconds: i64,
}

/// How far a safe point moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advanced {
    pub old: Ts,
    pub new: Ts,
    /// Describes what blocked it from reaching its target. Empty if nothing did.
    pub blocker: String,
}

/// The GC state of one scope.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Gc {
    pub gc_safe_point: Ts,
    pub txn_safe_point: Ts,
    /// Set while a client has taken the scope over: the time of its last call plus its retention. Zero if release 0.1.0 recorded
    /// the takeover.
    pub client_until_seconds: Option<u64>,
    pins: BTreeMap<String, Pin>,
}

impl Gc {
    pub fn new(gc_safe_point: Ts, txn_safe_point: Ts, client_until_seconds: Option<u64>, pins: Vec<Pin>) -> Gc {
        let pins = pins.into_iter().map(|pin| (pin.name.clone(), pin)).collect();
        Gc {
            gc_safe_point,
            txn_safe_point,
            client_until_seconds,
            pins,
        }
    }

    /// The initial state of a keyspace that this one has governed so far.
    pub fn fork(&self) -> Gc {
        Gc::new(self.gc_safe_point, self.txn_safe_point, None, Vec::new())
    }

    /// Extends by `seconds` everything that had not expired at `from_seconds`.
    pub fn postpone(&mut self, from_seconds: u64, seconds: u64) {
        let pins = self.pins.values_mut().map(|pin| &mut pin.expires_at_seconds);
        let deadlines = pins.filter(|at| **at >= from_seconds).chain(&mut self.client_until_seconds);
        deadlines
            .filter(|at| **at > 0)
            .for_each(|at| *at = at.saturating_add(seconds));
    }

    /// Errors if versions at `ts` may already be gone.
    pub fn check_can_hold(&self, ts: Ts) -> Result<(), Error> {
        check_not_behind(ts, self.txn_safe_point)
    }

    /// Returns all pins by name, including expired ones that no command has removed yet.
    pub fn pins(&self) -> impl Iterator<Item = &Pin> {
        self.pins.values()
    }

    /// Pins that have not expired.
    pub fn live_pins(&self, now_seconds: u64) -> impl Iterator<Item = &Pin> {
        self.pins.values().filter(move |pin| !is_expired(pin, now_seconds))
    }

    /// Moves the txn safe point to the command's target, or as near as the pins allow. Errors if the target is behind it.
    pub fn advance_txn(&mut self, command: &AdvanceTxnSafePoint) -> Result<Advanced, Error> {
        let (old, target) = (self.txn_safe_point, Ts(command.target));
        let (now_seconds, lease_seconds) = (command.now_seconds, command.lease_seconds);
        // A client whose retention is longer than the current one starts behind, but must still stop automatic GC.
        if command.by_client && (lease_seconds > 0 || target >= old) {
            self.take_control(now_seconds, lease_seconds);
        }
        if target < old {
            return Err(Error::TxnSafePointBehind { target, current: old });
        }
        if !command.by_client && !self.resume(now_seconds, lease_seconds) {
            return Ok(Advanced {
                old,
                new: old,
                blocker: "a client runs GC".to_owned(),
            });
        }
        self.follow_txn(target, now_seconds);
        let pins = self.pins.values().filter(|pin| Ts(pin.ts) < target);
        let lowest = pins.chain(&command.reader).min_by_key(|pin| pin.ts);
        let blocker = lowest
            .map(|pin| format!("barrier `{}` at {}", pin.name, pin.ts))
            .unwrap_or_default();
        Ok(Advanced {
            old,
            new: self.txn_safe_point,
            blocker,
        })
    }

    /// Advances the GC safe point to `target`. Fails if `target` is behind it, or ahead of the txn safe point.
    pub fn advance_gc(&mut self, target: Ts) -> Result<Advanced, Error> {
        let old = self.gc_safe_point;
        check_not_behind(target, old)?;
        if target > self.txn_safe_point {
            return Err(Error::SafePointAhead {
                target,
                txn_safe_point: self.txn_safe_point,
            });
        }
        self.gc_safe_point = target;
        Ok(Advanced {
            old,
            new: target,
            blocker: String::new(),
        })
    }

    /// Sets a pin. Errors when the txn safe point is already beyond it, or the name is empty or reserved.
    pub fn put_pin(&mut self, pin: &Pin, now_seconds: u64) -> Result<(), Error> {
        if pin.name.is_empty() || pin.name == GC_WORKER {
            return Err(Error::Invalid {
                reason: format!("a barrier cannot be named `{}`", pin.name),
            });
        }
        self.sweep(now_seconds);
        self.check_can_hold(Ts(pin.ts))?;
        self.pins.insert(pin.name.clone(), pin.clone());
        Ok(())
    }

    /// Drops a pin and returns it, if there was one that had not expired.
    pub fn drop_pin(&mut self, name: &str, now_seconds: u64) -> Option<Pin> {
        self.sweep(now_seconds);
        self.pins.remove(name)
    }

    /// Sets or deletes a service's safe point, and returns the lowest of all. A safe point behind the txn safe point is ignored.
    pub fn put_service(&mut self, command: &PutServiceSafePoint) -> Result<ServiceSafePoint, Error> {
        let pin = command.pin.clone().unwrap_or_default();
        if pin.name == GC_WORKER {
            if command.drop || pin.expires_at_seconds != 0 {
                return Err(Error::Invalid {
                    reason: format!("the safe point of `{GC_WORKER}` cannot expire"),
                });
            }
            self.take_control(command.now_seconds, command.lease_seconds);
            self.follow_txn(Ts(pin.ts), command.now_seconds);
        } else if pin.name.is_empty() {
            return Err(Error::Invalid {
                reason: "a service safe point requires a service name".to_owned(),
            });
        } else if command.drop {
            self.pins.remove(&pin.name);
        } else if Ts(pin.ts) >= self.txn_safe_point {
            self.pins.insert(pin.name.clone(), pin);
        }
        self.sweep(command.now_seconds);
        Ok(self.lowest(command.now_seconds))
    }

    fn take_control(&mut self, now_seconds: u64, lease_seconds: u64) {
        let until = if lease_seconds == 0 { 0 } else { now_seconds + lease_seconds };
        self.client_until_seconds = self.client_until_seconds.max(Some(until));
    }

    /// Ends a takeover whose lease expired `grace_seconds` ago. Returns true if automatic GC may run.
    fn resume(&mut self, now_seconds: u64, grace_seconds: u64) -> bool {
        match self.client_until_seconds {
            // A command of release 0.1.0, in which takeovers are permanent.
            _ if grace_seconds == 0 => {}
            // That release did not record the client's retention. The age of the safe point is an upper bound.
            Some(0) => self.client_until_seconds = Some(now_seconds + retention_seconds(self.txn_safe_point, now_seconds)),
            Some(until) if now_seconds > until.saturating_add(grace_seconds) => self.client_until_seconds = None,
            Some(_) | None => {}
        }
        self.client_until_seconds.is_none()
    }

    /// Moves the txn safe point towards `target`, as far as pins allow.
    pub(crate) fn follow_txn(&mut self, target: Ts, now_seconds: u64) {
        self.sweep(now_seconds);
        let pinned = self.pins.values().map(|pin| Ts(pin.ts)).min().unwrap_or(target);
        self.txn_safe_point = self.txn_safe_point.max(target.min(pinned));
    }

    /// The lowest unexpired service safe point.
    pub fn lowest(&self, now_seconds: u64) -> ServiceSafePoint {
        let of_pin = |pin: &Pin| ServiceSafePoint {
            service: pin.name.clone(),
            ts: Ts(pin.ts),
            ttl_seconds: ttl_seconds(pin, now_seconds),
        };
        let gc_worker = ServiceSafePoint {
            service: GC_WORKER.to_owned(),
            ts: self.txn_safe_point,
            ttl_seconds: TTL_FOREVER,
        };
        self.live_pins(now_seconds)
            .map(of_pin)
            .chain([gc_worker])
            .min_by_key(|lowest| lowest.ts)
            .expect("the chain is not empty")
    }

    fn sweep(&mut self, now_seconds: u64) {
        self.pins
            .retain(|_, pin| pin.expires_at_seconds == 0 || pin.expires_at_seconds > now_seconds);
    }
}

/// Returns what replaces `pd.gc-life-time` in a scope, if anything does.
pub fn life_time(policy: &Policy, scope: Scope) -> Option<Duration> {
    let at = policy.keyspaces.binary_search_by_key(&scope?, |keyspace| keyspace.id).ok()?;
    let life_ms = policy.keyspaces[at].quota?.gc_life_time_ms;
    (life_ms > 0).then(|| Duration::from_millis(life_ms))
}

/// How long a client that advances the txn safe point to `target` retains versions, capped at 30 days.
fn retention_seconds(target: Ts, now_seconds: u64) -> u64 {
    now_seconds
        .saturating_sub(target.physical_ms() / 1000)
        .clamp(1, 30 * 24 * 3600)
}

/// Returns true if `pin`, which is in the shared scope, is a global barrier.
pub fn is_global(pin: &Pin) -> bool {
    pin.name.starts_with(GLOBAL_PREFIX)
}

fn is_expired(pin: &Pin, now_seconds: u64) -> bool {
    pin.expires_at_seconds != 0 && pin.expires_at_seconds <= now_seconds
}

fn check_not_behind(target: Ts, current: Ts) -> Result<(), Error> {
    if target < current {
        Err(Error::SafePointBehind { target, current })
    } else {
        Ok(())
    }
}

/// Seconds until `pin` expires, or [`TTL_FOREVER`].
pub fn ttl_seconds(pin: &Pin, now_seconds: u64) -> i64 {
    match pin.expires_at_seconds {
        0 => TTL_FOREVER,
        at => i64::try_from(at.saturating_sub(now_seconds)).unwrap_or(TTL_FOREVER),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(name: &str, ts: u64, expires_at_seconds: u64) -> PutServiceSafePoint {
        PutServiceSafePoint {
            pin: Some(Pin {
                name: name.to_owned(),
                ts,
                expires_at_seconds,
                scoped: true,
            }),
            now_seconds: 100,
            ..PutServiceSafePoint::default()
        }
    }

    /// As release 0.1.0 wrote it to the log.
    fn advance(target: u64, by_client: bool) -> AdvanceTxnSafePoint {
        AdvanceTxnSafePoint {
            target,
            by_client,
            now_seconds: 100,
            ..AdvanceTxnSafePoint::default()
        }
    }

    fn lowest(service: &str, ts: u64, ttl_seconds: i64) -> Result<ServiceSafePoint, Error> {
        Ok(ServiceSafePoint {
            service: service.to_owned(),
            ts: Ts(ts),
            ttl_seconds,
        })
    }

    #[test]
    fn the_gc_safe_point_never_goes_back() {
        let mut gc = Gc::default();
        assert_eq!(gc.update(Ts(50), 100), Ts(50));
        assert_eq!(gc.update(Ts(40), 100), Ts(50));
        assert_eq!((gc.gc_safe_point, gc.txn_safe_point), (Ts(50), Ts(50)));
    }

    #[test]
    fn the_lowest_service_holds_the_others() {
        let mut gc = Gc::default();
        assert_eq!(gc.put_service(&put(GC_WORKER, 20, 0)), lowest(GC_WORKER, 20, TTL_FOREVER));
        assert_eq!(gc.put_service(&put("backup", 30, 160)), lowest(GC_WORKER, 20, TTL_FOREVER));
        assert_eq!(
            gc.put_service(&put(GC_WORKER, 80, 0)),
            lowest("backup", 30, 60),
            "held back by the backup"
        );
        assert_eq!(gc.update(Ts(80), 100), Ts(30));
        assert_eq!(
            gc.put_service(&put("feed", 10, 160)),
            lowest("backup", 30, 60),
            "too late: 10 may be gone"
        );
        let drop = PutServiceSafePoint {
            drop: true,
            ..put("backup", 0, 0)
        };
        assert_eq!(gc.put_service(&drop), lowest(GC_WORKER, 30, TTL_FOREVER));
        assert_eq!(gc.update(Ts(80), 100), Ts(80));
    }

    #[test]
    fn a_pin_holds_until_it_expires() {
        let mut gc = Gc::default();
        gc.put_service(&put("backup", 30, 160)).unwrap();
        assert_eq!(gc.update(Ts(80), 159), Ts(30));
        assert_eq!(gc.update(Ts(80), 160), Ts(80));
        assert_eq!(gc.pins().count(), 0);
    }

    #[test]
    fn gc_worker_cannot_expire_and_services_have_names() {
        let mut gc = Gc::default();
        assert!(matches!(gc.put_service(&put(GC_WORKER, 20, 160)), Err(Error::Invalid { .. })));
        assert!(matches!(gc.put_service(&put("", 20, 160)), Err(Error::Invalid { .. })));
        assert_eq!(gc, Gc::default());
    }

    #[test]
    fn automatic_gc_stops_once_a_client_runs_gc() {
        let by_service = |gc: &mut Gc| drop(gc.put_service(&put(GC_WORKER, 30, 0)).unwrap());
        let by_advance = |gc: &mut Gc| drop(gc.advance_txn(&advance(30, true)).unwrap());
        for client in [by_service, by_advance] {
            let mut gc = Gc::default();
            assert_eq!(gc.advance_txn(&advance(20, false)).map(|moved| moved.new), Ok(Ts(20)));
            client(&mut gc);
            let stays = gc.advance_txn(&advance(90, false)).unwrap();
            assert_eq!((stays.new, gc.txn_safe_point), (Ts(30), Ts(30)), "{stays:?}");
            assert_eq!(gc.advance_txn(&advance(50, true)).map(|moved| moved.new), Ok(Ts(50)));
        }
    }

    #[test]
    fn barriers_bound_both_safe_points() {
        let mut gc = Gc::default();
        let pin = |ts| Pin {
            name: "br".to_owned(),
            ts,
            ..Pin::default()
        };
        gc.put_pin(&pin(40), 100).unwrap();
        let held = Advanced {
            old: Ts(0),
            new: Ts(40),
            blocker: "barrier `br` at 40".to_owned(),
        };
        assert_eq!(gc.advance_txn(&advance(90, true)), Ok(held));
        assert_eq!(
            gc.advance_gc(Ts(41)),
            Err(Error::SafePointAhead {
                target: Ts(41),
                txn_safe_point: Ts(40)
            })
        );
        assert_eq!(gc.advance_gc(Ts(30)).map(|moved| moved.new), Ok(Ts(30)));
        assert_eq!(
            gc.put_pin(&pin(39), 100),
            Err(Error::SafePointBehind {
                target: Ts(39),
                current: Ts(40)
            })
        );
        assert_eq!(
            gc.advance_txn(&advance(39, true)),
            Err(Error::TxnSafePointBehind {
                target: Ts(39),
                current: Ts(40)
            })
        );
        assert_eq!(gc.drop_pin("br", 100), Some(pin(40)));
        assert_eq!(gc.advance_txn(&advance(90, true)).map(|moved| moved.new), Ok(Ts(90)));
    }
}
