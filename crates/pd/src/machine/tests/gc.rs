//! GC scopes, takeover by clients, and clock jumps.

use proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use proto::ferrite_pd::etcd_command::Kind as EtcdWrite;

use super::*;
use crate::gc::{Advanced, Scope};

const LIFE: Duration = Duration::from_secs(100);

pub(super) fn advance(scope: Scope, target: Ts) -> Request {
    Request::Gc(GcRequest::AdvanceTxnSafePoint { scope, target })
}

pub(super) fn service(scope: Scope, service: &str, ts: Ts, ttl_seconds: i64) -> Request {
    let service = service.to_owned();
    Request::Gc(GcRequest::PutServiceSafePoint {
        scope,
        service,
        ts,
        ttl_seconds,
    })
}

pub(super) fn barrier(scope: Scope, name: &str, ts: Ts, ttl_seconds: i64) -> Request {
    let name = name.to_owned();
    Request::Gc(GcRequest::PutBarrier {
        scope,
        name,
        ts,
        ttl_seconds,
    })
}

pub(super) fn seconds_before(ts: Ts, seconds: u64) -> Ts {
    Ts::compose(ts.physical_ms() - seconds * 1000, 0)
}

impl Bench {
    /// Lets the cluster run, with stores that request timestamps, and returns the last one.
    pub(super) fn run_for(&mut self, seconds: u64) -> Ts {
        for _ in 0..seconds / 10 {
            self.must_tso(1);
            self.wall.0 += 10_000;
        }
        self.must_tso(1)
    }

    /// Does the GC driver's automatic step and returns the txn safe point.
    pub(super) fn age(&mut self, scope: Scope) -> Ts {
        let now = self.must_tso(1);
        self.must_ask(Request::Gc(GcRequest::Age { scope, now, life: LIFE }));
        self.machine.state().gc.of(scope).txn_safe_point
    }

    fn must_advance(&mut self, scope: Scope, target: Ts) -> Advanced {
        match self.must_ask(advance(scope, target)) {
            Reply::Advanced(moved) => moved,
            other => panic!("{other:?}"),
        }
    }

    /// Applies a command that release 0.1.0 left in the log.
    fn replay(&mut self, command: Command) {
        self.machine.state.apply(&command).unwrap();
    }
}

#[test]
fn safe_points_and_pins_survive_a_restart() {
    let mut bench = Bench::bootstrapped();
    for scope in [None, Some(7)] {
        let Reply::ServiceSafePoint(lowest) = bench.must_ask(service(scope, "backup", Ts(30), 60)) else {
            panic!("a service safe point")
        };
        assert_eq!(lowest.ts == Ts(0), lowest.service == GC_WORKER);
        assert_eq!(bench.must_advance(scope, Ts(80)).new, Ts(30));
        bench.must_ask(Request::Gc(GcRequest::AdvanceGcSafePoint { scope, target: Ts(20) }));
    }
    let stored = |bench: &mut Bench| match bench.must_ask(Request::Gc(GcRequest::States)) {
        Reply::GcStates(states) => (states.shared, states.keyspaces),
        other => panic!("{other:?}"),
    };
    let before = stored(&mut bench);
    bench.snapshot();
    bench.crash(0);
    assert_eq!(stored(&mut bench), before);
    bench.run_for(60);
    assert_eq!(
        [None, Some(7)].map(|scope| bench.must_advance(scope, Ts(80)).new),
        [Ts(80); 2]
    );
}

#[test]
fn a_client_with_a_longer_retention_takes_over_until_it_stops_calling() {
    for by_service in [false, true] {
        let mut bench = Bench::bootstrapped();
        let now = bench.run_for(10);
        let aged = bench.age(None);
        assert_eq!(aged, seconds_before(now, 100));
        let target = seconds_before(now, 300);
        if by_service {
            drop(bench.must_ask(service(None, GC_WORKER, target, TTL_FOREVER)))
        } else {
            assert!(matches!(
                bench.ask(advance(None, target)),
                Err(Error::TxnSafePointBehind { .. })
            ))
        }
        bench.run_for(390);
        assert_eq!(bench.age(None), aged, "the retention plus the life time has not passed");
        let now = bench.run_for(20);
        assert_eq!(bench.age(None), seconds_before(now, 100));
    }
}

#[test]
fn a_query_does_not_take_over_and_a_future_target_is_rejected() {
    let mut bench = Bench::bootstrapped();
    let now = bench.run_for(10);
    bench.must_advance(None, Ts(0));
    bench.must_ask(service(None, GC_WORKER, Ts(0), TTL_FOREVER));
    let future = Ts::compose(now.physical_ms() + 3_600_000, 0);
    for request in [
        advance(None, future),
        service(None, GC_WORKER, future, TTL_FOREVER),
        advance(Some(1 << 24), now),
        barrier(None, &"x".repeat(513), now, 60),
    ] {
        assert!(matches!(bench.ask(request), Err(Error::Invalid { .. })));
    }
    assert_eq!(bench.age(None), seconds_before(now, 100));
}

#[test]
fn keyspaces_have_their_own_safe_points_and_pins() {
    let mut bench = Bench::bootstrapped();
    let snapshot = bench.run_for(10);
    for keyspace in [1, 2] {
        bench.must_ask(barrier(Some(keyspace), "backup", snapshot, TTL_FOREVER));
    }
    let (scope, name) = (Some(1), "backup".to_owned());
    bench.must_ask(Request::Gc(GcRequest::DeleteBarrier { scope, name }));
    let now = bench.run_for(200);
    let aged = seconds_before(now, 100);
    assert_eq!([None, Some(1), Some(2)].map(|scope| bench.age(scope)), [aged, aged, snapshot]);
    assert_eq!(bench.must_advance(Some(1), now).new, now);
    assert_eq!([None, Some(2)].map(|scope| bench.age(scope)), [aged, snapshot]);
    let applied = bench.machine.applied();
    bench.age(Some(2));
    assert_eq!(bench.machine.applied(), applied, "a blocked scope writes nothing to the log");
}

#[test]
fn global_barriers_and_pins_of_the_previous_release_hold_every_keyspace() {
    let mut bench = Bench::bootstrapped();
    let pin = Some(record::Pin {
        name: "old".to_owned(),
        ts: 30,
        ..record::Pin::default()
    });
    bench.replay(Command::PutPin(record::PutPin {
        pin,
        ..Default::default()
    }));
    bench.must_ask(barrier(None, "global/backup", Ts(50), TTL_FOREVER));
    assert_eq!(bench.must_advance(Some(1), Ts(90)).new, Ts(30));
    bench.must_ask(service(Some(2), "old", Ts(40), TTL_FOREVER));
    assert_eq!([1, 2].map(|id| bench.must_advance(Some(id), Ts(90)).new), [Ts(50), Ts(40)]);
    let late = bench.ask(barrier(None, "global/late", Ts(45), TTL_FOREVER));
    assert!(matches!(late, Err(Error::SafePointBehind { .. })), "{late:?}");
}

#[test]
fn tidb_transactions_hold_the_scope_that_governs_their_keyspace() {
    let mut bench = Bench::bootstrapped();
    let put = PutRequest {
        key: "/keyspaces/tidb/2/tidb/server/minstartts/a".into(),
        value: "40".into(),
        ..PutRequest::default()
    };
    let kind = Some(record::etcd_command::Kind::Put(put));
    bench.replay(Command::Etcd(record::EtcdCommand { kind }));
    assert_eq!(
        [Some(1), None, Some(2)].map(|scope| bench.must_advance(scope, Ts(90)).new.0),
        [90, 40, 40]
    );
    bench.must_ask(service(Some(2), GC_WORKER, Ts(90), TTL_FOREVER));
    assert_eq!(bench.machine.state().gc.of(Some(2)).txn_safe_point, Ts(40));
    assert_eq!(
        bench.must_advance(None, Ts(90)).new,
        Ts(90),
        "keyspace 2 has its own state now"
    );
}

#[test]
fn a_takeover_recorded_by_the_previous_release_ends() {
    let mut bench = Bench::bootstrapped();
    bench.replay(Command::AdvanceTxnSafePoint(record::AdvanceTxnSafePoint {
        target: 30,
        by_client: true,
        ..Default::default()
    }));
    assert_eq!(bench.age(None), Ts(30));
    bench.run_for(1000);
    assert_eq!(
        bench.age(None),
        Ts(30),
        "the safe point was 1000 s old, so the client may retain that much"
    );
    let now = bench.run_for(110);
    assert_eq!(bench.age(None), seconds_before(now, 100));
}

#[test]
fn gc_does_not_follow_a_clock_jump() {
    let mut bench = Bench::bootstrapped();
    let snapshot = bench.run_for(10);
    bench.must_ask(barrier(Some(1), "backup", snapshot, 500));
    bench.wall.0 += 365 * 24 * 3600 * 1000;
    bench.must_ask(barrier(Some(1), "set during the jump", snapshot, 10));
    let now = bench.run_for(10);
    assert!(bench.age(None) < snapshot);
    assert!(bench.must_advance(Some(2), seconds_before(now, 60)).new < snapshot);
    let now = bench.run_for(200);
    assert_eq!(
        [None, Some(1)].map(|scope| bench.age(scope)),
        [seconds_before(now, 100), snapshot]
    );
    bench.run_for(400);
    assert!(bench.age(Some(1)) > snapshot, "the barrier expires by running time");
}

fn etcd_write(write: EtcdWrite) -> Request {
    Request::Etcd(crate::etcd::EtcdRequest::Write(write))
}

fn min_start_ts(value: &'static str, lease: i64) -> Request {
    etcd_write(EtcdWrite::Put(PutRequest {
        key: "/tidb/server/minstartts/a".into(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    }))
}

#[test]
fn automatic_gc_does_not_resume_while_tidb_runs() {
    let mut bench = Bench::bootstrapped();
    let target = bench.run_for(10);
    bench.must_ask(etcd_write(EtcdWrite::Grant(LeaseGrantRequest { id: 7, ttl: 90 })));
    bench.must_ask(min_start_ts("0", 7));
    bench.must_advance(None, target);
    let now = bench.run_for(500);
    assert_eq!(bench.age(None), target);
    bench.must_ask(etcd_write(EtcdWrite::Revoke(LeaseRevokeRequest { id: 7 })));
    assert_eq!(bench.age(None), seconds_before(now, 100));
}

#[test]
fn a_stray_min_start_ts_does_not_stop_gc() {
    let mut bench = Bench::bootstrapped();
    bench.age(None);
    bench.must_ask(min_start_ts("1", 0));
    let now = bench.run_for(50);
    assert_eq!(bench.age(None), seconds_before(now, 100));
}

#[test]
fn the_barriers_of_a_tenant_have_their_own_limit() {
    let mut bench = Bench::bootstrapped();
    let now = bench.run_for(10);
    let of_tenant = |tenant, number: usize| barrier(Some(1), &crate::gc::owner::stored_name(number.to_string(), tenant), now, 60);
    assert_eq!(
        (0..100).filter(|number| bench.ask(of_tenant("a", *number)).is_ok()).count(),
        64
    );
    // A renewal, another tenant, and an admin.
    for request in [of_tenant("a", 0), of_tenant("b", 0), barrier(Some(1), "backup", now, 60)] {
        bench.must_ask(request);
    }
}

#[test]
fn an_operator_advances_up_to_the_barriers_and_does_not_take_over() {
    for has_client in [false, true] {
        let mut bench = Bench::bootstrapped();
        let now = bench.run_for(10);
        if has_client {
            bench.must_advance(None, seconds_before(now, 50));
        }
        let (control, held) = (bench.machine.state().gc.shared.client_until_seconds, seconds_before(now, 5));
        bench.must_ask(barrier(None, "global/backup", held, 60));
        for (scope, control) in [(Some(7), None), (None, control)] {
            bench.must_ask(Request::Gc(GcRequest::AdvanceOnce { scope, target: now }));
            let gc = bench.machine.state().gc.of(scope);
            assert_eq!((gc.txn_safe_point, gc.client_until_seconds), (held, control));
        }
    }
}

#[test]
fn idle_keyspaces_advance_together_and_are_not_sent_to_stores() {
    let (mut bench, ids) = (Bench::bootstrapped(), Vec::from_iter(1..=200));
    // Keyspace 1 was deleted, a barrier holds 2, a client controls 3, and a TiDB reads 4.
    ids[1..].iter().for_each(|id| bench.machine.state.gc.separate(*id));
    bench.must_ask(barrier(Some(2), "backup", Ts(20), 9999));
    bench.must_advance(Some(3), Ts(30));
    let reader = PutRequest {
        key: "/keyspaces/tidb/4/tidb/server/minstartts/a".into(),
        value: "40".into(),
        ..Default::default()
    };
    bench.replay(Command::Etcd(record::EtcdCommand {
        kind: Some(EtcdWrite::Put(reader)),
    }));
    bench.run_for(200);
    let (target, applied) = (bench.age(None), bench.machine.applied());

    bench.must_ask(Request::Gc(GcRequest::AgeKeyspaces {
        ids: ids.clone(),
        now: Ts(0),
    }));
    bench.must_ask(Request::Gc(GcRequest::AdvanceGcSafePoints {
        scope: None,
        more: ids.clone(),
        target,
    }));
    assert_eq!(bench.machine.applied() - applied, 5, "two advances, and three writes to etcd");
    let state = bench.machine.state();
    assert_eq!(
        [2, 3, 4, 5, 200].map(|id| state.gc.of(Some(id)).txn_safe_point),
        [Ts(20), Ts(30), Ts(0), target, target]
    );
    assert!(!state.gc.keyspaces.contains_key(&1));
    assert!(ids[1..].iter().all(|id| state.safe_point_to_publish(Some(*id)).is_none()));
    let Reply::SafePoints(sent) = bench.must_ask(Request::Gc(GcRequest::DistinctSafePoints)) else {
        panic!("another reply")
    };
    assert_eq!((sent.shared, sent.keyspaces), (target.0, [(2, 0), (3, 0), (4, 0)].into()));
}
