//! The etcd store in the machine: leases, watches, and requests to followers.

use proto::etcdserverpb::*;
use proto::ferrite_pd::EtcdCommand;
use proto::ferrite_pd::etcd_command::Kind;

use super::*;
use crate::etcd::{EtcdRange, EtcdRequest, EtcdResponse, Watch};

fn ask(bench: &mut Bench, ask: EtcdRequest) -> EtcdResponse {
    match bench.must_ask(Request::Etcd(ask)) {
        Reply::Etcd(answer) => *answer,
        other => panic!("{other:?}"),
    }
}

fn grant(bench: &mut Bench, id: i64, ttl: i64) {
    ask(bench, EtcdRequest::Write(Kind::Grant(LeaseGrantRequest { id, ttl })));
}

fn put(key: &'static str, lease: i64) -> Kind {
    Kind::Put(PutRequest {
        key: key.into(),
        lease,
        ..PutRequest::default()
    })
}

fn must_put(bench: &mut Bench, key: &'static str, lease: i64) {
    ask(bench, EtcdRequest::Write(put(key, lease)));
}

fn all(serializable: bool) -> EtcdRequest {
    EtcdRequest::Range(RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        serializable,
        ..RangeRequest::default()
    })
}

fn keys(bench: &mut Bench) -> usize {
    match ask(bench, all(false)) {
        EtcdResponse::Range(answer) => answer.kvs.len(),
        other => panic!("{other:?}"),
    }
}

/// Renews a lease, and returns its TTL.
fn keep_alive(bench: &mut Bench, id: i64) -> i64 {
    match ask(bench, EtcdRequest::KeepAlive(LeaseKeepAliveRequest { id })) {
        EtcdResponse::KeepAlive(answer) => answer.ttl,
        other => panic!("{other:?}"),
    }
}

fn wait(bench: &mut Bench, seconds: u64) {
    bench.now = bench.now + Duration::from_secs(seconds);
    bench.step(Vec::new());
    bench.settle();
}

#[test]
fn keys_expire_with_their_lease_unless_it_is_renewed() {
    let mut bench = Bench::new();
    grant(&mut bench, 1, 10);
    grant(&mut bench, 2, 10);
    must_put(&mut bench, "a", 1);
    must_put(&mut bench, "b", 2);
    for _ in 0..5 {
        wait(&mut bench, 4);
        assert_eq!(keep_alive(&mut bench, 1), 10);
    }
    assert_eq!(keys(&mut bench), 1, "one was kept alive");
    assert_eq!(keep_alive(&mut bench, 2), 0, "it is gone");
    wait(&mut bench, 9);
    let left = EtcdRequest::TimeToLive(LeaseTimeToLiveRequest { id: 1, keys: true });
    let EtcdResponse::TimeToLive(reported) = ask(&mut bench, left) else {
        panic!("unexpected response type")
    };
    assert_eq!(
        (reported.ttl, reported.granted_ttl, &reported.keys[..]),
        (1, 10, &[Bytes::from("a")][..])
    );
    wait(&mut bench, 1);
    assert_eq!(keys(&mut bench), 0);
}

#[test]
fn leases_get_their_full_ttl_after_an_outage() {
    let mut bench = Bench::new();
    grant(&mut bench, 1, 10);
    must_put(&mut bench, "a", 1);
    wait(&mut bench, 9);
    bench.crash(0);
    wait(&mut bench, 9);
    assert_eq!(keys(&mut bench), 1, "the next leader resets the TTL");
    // No client could renew it while this member had no leader lease.
    let over = bench.now;
    bench.step(vec![Event::Log(LogEvent::Lease { until: over })]);
    wait(&mut bench, 60);
    let until = MonoTime(u64::MAX);
    bench.step(vec![Event::Log(LogEvent::Lease { until })]);
    bench.settle();
    wait(&mut bench, 9);
    assert_eq!(keys(&mut bench), 1);
    wait(&mut bench, 1);
    assert_eq!(keys(&mut bench), 0);
}

/// Otherwise the client would see a successful renewal and lose its keys immediately afterwards.
#[test]
fn a_lease_that_is_being_revoked_cannot_be_renewed() {
    let mut bench = Bench::new();
    grant(&mut bench, 1, 10);
    bench.now = bench.now + Duration::from_secs(10);
    bench.step(Vec::new());
    for until in [bench.now, MonoTime(u64::MAX)] {
        bench.step(vec![Event::Log(LogEvent::Lease { until })]);
    }
    let token = bench.send(Request::Etcd(EtcdRequest::KeepAlive(LeaseKeepAliveRequest { id: 1 })));
    let Some(Ok(Reply::Etcd(answer))) = bench.take_reply(token) else {
        panic!("it is answered at once")
    };
    assert!(
        matches!(*answer, EtcdResponse::KeepAlive(LeaseKeepAliveResponse { ttl: 0, .. })),
        "{answer:?}"
    );
}

#[test]
fn a_follower_serves_serializable_reads_and_watches() {
    let mut bench = Bench::new();
    must_put(&mut bench, "a", 0);
    bench.step(vec![Event::Log(LogEvent::Follows { leader: None })]);
    assert_eq!(bench.ask(Request::Etcd(all(false))), Err(Error::NotLeader));
    assert!(bench.ask(Request::Etcd(all(true))).is_ok());
    let watch = Watch {
        id: 1,
        range: EtcdRange::all(),
        from: 3,
        puts: true,
        deletes: true,
        prev_kv: false,
    };
    let token = bench.send(Request::Etcd(EtcdRequest::Watch(watch)));
    assert_eq!(bench.take_reply(token), None);
    let command = EtcdCommand { kind: Some(put("b", 0)) };
    bench.step(vec![Event::Log(LogEvent::Committed {
        index: bench.machine.applied() + 1,
        proposal: None,
        command: Some(Command::Etcd(command)),
    })]);
    assert!(bench.take_reply(token).is_some_and(|reply| reply.is_ok()));
}

/// TiDB requests a safe point by age, and relies on PD to keep it behind its running transactions.
#[test]
fn the_oldest_transaction_of_tidb_holds_the_safe_point() {
    let mut bench = Bench::bootstrapped();
    for (server, ts) in [("a", "70"), ("b", "40"), ("idle", "0"), ("odd", "?")] {
        let put = PutRequest {
            key: format!("/tidb/server/minstartts/{server}").into(),
            value: ts.into(),
            ..PutRequest::default()
        };
        ask(&mut bench, EtcdRequest::Write(Kind::Put(put)));
    }
    let advance = |target| gc::advance(None, Ts(target));
    let Reply::Advanced(moved) = bench.must_ask(advance(90)) else {
        panic!("another reply")
    };
    assert_eq!(moved.new, Ts(40));
    assert!(moved.blocker.contains("minstartts/b"), "{}", moved.blocker);
    let rejected = bench.ask(advance(39)).expect_err("it never goes back").to_string();
    assert!(rejected.contains("PD:gc:ErrDecreasingTxnSafePoint"), "{rejected}");
}

/// Go clients read it from etcd, regardless of what advanced it.
#[test]
fn the_txn_safe_point_is_written_for_clients() {
    const KEY: &str = "/tidb/store/gcworker/saved_safe_point";
    let mut bench = Bench::bootstrapped();
    let reported = |bench: &mut Bench| {
        let request = RangeRequest {
            key: KEY.into(),
            ..RangeRequest::default()
        };
        match ask(bench, EtcdRequest::Range(request)) {
            EtcdResponse::Range(answer) => answer.kvs.first().map(|pair| pair.value.clone()),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(reported(&mut bench), None);
    bench.must_ask(gc::advance(None, Ts(80)));
    assert_eq!(reported(&mut bench), Some("80".into()));
    let by_tidb = PutRequest {
        key: KEY.into(),
        value: "90".into(),
        ..PutRequest::default()
    };
    ask(&mut bench, EtcdRequest::Write(Kind::Put(by_tidb)));
    bench.must_ask(gc::advance(None, Ts(85)));
    assert_eq!(reported(&mut bench), Some("90".into()), "it does not go back");
    let delete = DeleteRangeRequest {
        key: KEY.into(),
        ..DeleteRangeRequest::default()
    };
    ask(&mut bench, EtcdRequest::Write(Kind::DeleteRange(delete)));
    bench.crash(0);
    assert_eq!(
        reported(&mut bench),
        Some("85".into()),
        "a leader whose state lacks it makes up for that"
    );
}

#[test]
fn an_advance_is_answered_only_after_etcd_holds_the_safe_point() {
    let mut bench = Bench::bootstrapped();
    let token = bench.send(gc::advance(None, Ts(80)));
    let reply = loop {
        let events = bench.log.poll();
        assert!(!events.is_empty(), "the request was not answered");
        bench.step(events.into_iter().map(Event::Log).collect());
        if let Some(reply) = bench.take_reply(token) {
            break reply;
        }
    };
    assert!(matches!(reply, Ok(Reply::Advanced(moved)) if moved.new == Ts(80)));
    assert_eq!(bench.machine.state().safe_point_to_publish(None), None);
}

/// Puts `kib` KiB, with the key and the overhead. Tenant `n` may write the keys under `n/`.
fn sized_put(tenant: Option<i64>, key: &str, kib: usize) -> Request {
    let put = Kind::Put(PutRequest {
        key: key.to_owned().into(),
        value: vec![0; (kib << 10) - key.len() - crate::etcd::OVERHEAD].into(),
        ..PutRequest::default()
    });
    Request::Etcd(match tenant {
        Some(number) => EtcdRequest::TenantWrite(put, tenant_of(number)),
        None => EtcdRequest::Write(put),
    })
}

fn tenant_of(number: i64) -> crate::etcd::Tenant {
    crate::etcd::Tenant {
        keys: vec![KeyRange::prefix(format!("{number}/"))],
        leases: number..=number,
    }
}

#[test]
fn a_tenant_stays_within_its_budget_even_with_writes_in_flight() {
    let mut bench = Bench::bootstrapped();
    let over_budget = Err(Error::Etcd(crate::etcd::Error::OverBudget));
    let tokens = ["1/a", "1/b", "1/c"].map(|key| bench.send(sized_put(Some(1), key, 512)));
    bench.settle();
    let outcomes = tokens.map(|token| bench.take_reply(token).unwrap().map(drop));
    assert_eq!(outcomes, [Ok(()), Ok(()), over_budget.clone()]);
    let lease = EtcdRequest::TenantWrite(Kind::Grant(LeaseGrantRequest { id: 1, ttl: 60 }), tenant_of(1));
    assert_eq!(bench.ask(Request::Etcd(lease.clone())).map(drop), over_budget);

    bench.must_ask(sized_put(Some(2), "2/a", 1024));
    bench.must_ask(sized_put(Some(1), "1/a", 511));
    bench.must_ask(Request::Etcd(lease));
    assert_eq!(bench.ask(sized_put(Some(1), "1/a", 512)).map(drop), over_budget);
}

#[test]
fn tenants_leave_space_for_admins_and_all_clients_for_jobs() {
    let mut bench = Bench::bootstrapped();
    let mut accepted = |write: &dyn Fn(i64) -> Request| (1..20).filter(|number| bench.ask(write(*number)).is_ok()).count();
    assert_eq!(accepted(&|number| sized_put(Some(number), &format!("{number}/a"), 1024)), 12);
    assert_eq!(accepted(&|number| sized_put(None, &format!("admin/{number}"), 1024)), 3);
    grant(&mut bench, 100, 60);
    must_put(&mut bench, crate::jobs::RUNNING, 100);
}
