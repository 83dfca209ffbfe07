//! The cluster level, and its races with nodes of older releases.

use proto::metapb::StoreLabel;
use proto::pdpb::StoreStats;

use super::*;

const OLD: ClusterLevel = ClusterLevel::OLDEST;
const NEW: ClusterLevel = ClusterLevel::NEWEST;

/// Registers a store as the release with this level does.
fn put_store(id: u64, level: ClusterLevel) -> Request {
    let labels = [
        (proto::API_LABEL, "v1".to_owned()),
        (upgrade::STORE_LEVEL_LABEL, level.to_string()),
    ];
    let labels = labels.map(|(key, value)| StoreLabel { key: key.into(), value });
    Request::PutStore(Store {
        labels: labels.into(),
        ..store(id)
    })
}

fn join(level: ClusterLevel) -> Request {
    let urls = vec!["http://pd-2".to_owned()];
    let member = record::Member {
        id: 6,
        name: "pd-2".to_owned(),
        peer_urls: urls.clone(),
        client_urls: urls,
        is_learner: false,
    };
    Request::RegisterMember(member, level)
}

/// The caller has verified the first member.
fn raise(level: ClusterLevel) -> Request {
    let members = [options().member].into();
    Request::RaiseClusterLevel { level, members }
}

fn must_reject(bench: &mut Bench, request: Request, reason: &str) {
    let error = bench.ask(request).unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

fn level(bench: &mut Bench) -> Reply {
    bench.must_ask(Request::ClusterLevel)
}

#[test]
fn only_a_new_cluster_starts_at_the_configured_level() {
    let restart = |bench: &mut Bench| {
        let options = Options {
            level_if_new: NEW,
            ..options()
        };
        bench.log.crash(0);
        bench.machine = Machine::new(options, State::default(), 0);
        bench.oracle = Oracle::new(bench.machine.state());
        bench.settle();
    };
    let mut bench = Bench::new();
    restart(&mut bench);
    assert_eq!(level(&mut bench), Reply::ClusterLevel(OLD));
    bench.log = MemoryLog::new();
    restart(&mut bench);
    assert_eq!(level(&mut bench), Reply::ClusterLevel(NEW));
}

#[test]
fn backups_are_suspended_only_at_the_new_level() {
    let mut bench = Bench::bootstrapped();
    must_reject(&mut bench, Request::SuspendBackups, "level");
    bench.must_ask(put_store(1, NEW));
    bench.must_ask(raise(NEW));
    bench.must_ask(Request::SuspendBackups);
}

#[test]
fn the_level_rises_once_every_store_is_upgraded_or_removed() {
    let mut bench = Bench::bootstrapped();
    for id in [1, 2] {
        bench.must_ask(put_store(id, OLD));
    }
    must_reject(&mut bench, raise(NEW), "store 1 has not registered support");
    bench.must_ask(put_store(1, NEW));
    must_reject(&mut bench, raise(NEW), "store 2 has not registered support");
    let kind = Some(record::schedule::Kind::LoseStore(2));
    bench
        .machine
        .state
        .apply(&Command::Schedule(record::Schedule { kind }))
        .unwrap();
    must_reject(&mut bench, raise(ClusterLevel::from(99)), "does not support cluster level 99");
    assert_eq!(level(&mut bench), Reply::ClusterLevel(OLD));

    for target in [NEW, NEW, OLD] {
        assert_eq!(bench.must_ask(raise(target)), Reply::Done);
    }
    bench.snapshot();
    bench.crash(0);
    assert_eq!(level(&mut bench), Reply::ClusterLevel(NEW));
    must_reject(&mut bench, put_store(3, OLD), "store 3 runs a release that does not support");
    bench.must_ask(put_store(3, NEW));
    bench.must_ask(join(NEW));
}

#[test]
fn an_older_node_that_registers_first_prevents_the_raise() {
    for (registration, reason) in [(put_store(1, OLD), "store 1"), (join(OLD), "pd-2 has just joined")] {
        let mut bench = Bench::bootstrapped();
        bench.send(registration);
        assert_eq!(bench.ask(raise(NEW)), Err(Error::Busy));
        must_reject(&mut bench, raise(NEW), reason);
        assert_eq!(level(&mut bench), Reply::ClusterLevel(OLD));
    }
}

#[test]
fn an_older_node_that_registers_during_the_raise_is_rejected() {
    for registration in [put_store(1, OLD), join(OLD)] {
        let mut bench = Bench::bootstrapped();
        let token = bench.send(raise(NEW));
        assert!(bench.ask(registration.clone()).is_err());
        assert_eq!(bench.take_reply(token), Some(Ok(Reply::Done)));
        must_reject(&mut bench, registration, &format!("does not support cluster level {NEW}"));
    }
}

#[test]
fn the_previous_release_can_return_until_the_level_rises() {
    let (mut bench, previous) = (Bench::bootstrapped(), OLD);
    bench.must_ask(put_store(1, NEW));
    bench.must_ask(raise(previous));
    bench.must_ask(put_store(1, previous));
    must_reject(&mut bench, raise(NEW), "store 1 has not registered support");
    bench.must_ask(put_store(1, NEW));
    bench.must_ask(raise(NEW));
    for registration in [put_store(1, previous), join(previous)] {
        must_reject(&mut bench, registration, &format!("does not support cluster level {NEW}"));
    }
}

/// Restarts the machine on the snapshot of a cluster that had `level`, with a store 2 that supports `supported`. The log has not
/// delivered anything yet.
fn stopped_at(level: u32, supported: u32) -> Bench {
    let mut bench = Bench::bootstrapped();
    let mut state = bench.machine.state().clone();
    state.level = level.into();
    let Request::PutStore(store) = put_store(2, supported.into()) else {
        unreachable!()
    };
    state
        .apply(&Command::PutStore(record::PutStore { store: Some(store) }))
        .unwrap();
    let applied = bench.machine.applied();
    bench.log.snapshot(applied, &state.to_record());
    bench.log.crash(0);
    bench.oracle = Oracle::new(&state);
    bench.machine = Machine::new(options(), state, applied);
    bench
}

#[test]
fn a_leader_raises_an_older_cluster_to_the_floor_before_it_serves() {
    // Releases 0.1.0 to 0.5.0, of which the first three numbered PD and the stores separately.
    for (stored, supported) in [(0, 0), (2, 0), (2, 1), (4, 4), (5, 5)] {
        let mut bench = stopped_at(stored, supported);
        let events = bench.log.poll();
        bench.step(events.into_iter().map(Event::Log).collect());
        let early = bench.send(Request::IsBootstrapped);
        assert_eq!(bench.take_reply(early), Some(Err(Error::NotLeader)));
        bench.settle();
        assert_eq!(level(&mut bench), Reply::ClusterLevel(OLD));
        must_reject(
            &mut bench,
            put_store(2, supported.into()),
            "store 2 runs a release that does not",
        );
        must_reject(&mut bench, join(supported.into()), "pd-2 runs a release that does not");
        must_reject(&mut bench, raise(NEW), "store 2 has not registered support");
    }
}

#[test]
fn a_store_that_has_kept_running_below_the_floor_is_cut_off_until_it_registers_again() {
    let mut bench = stopped_at(5, 5);
    bench.settle();
    let heartbeat = || {
        let stats = StoreStats {
            store_id: 2,
            ..StoreStats::default()
        };
        Request::from(ClusterRequest::StoreHeartbeat(stats))
    };
    let has_address = |bench: &mut Bench| match bench.must_ask(ClusterRequest::AllStores) {
        Reply::Stores(views) => views
            .iter()
            .any(|view| view.store.id == 2 && crate::stores::has_address(&view.store)),
        other => panic!("{other:?}"),
    };
    must_reject(
        &mut bench,
        heartbeat(),
        "store 2 runs a release that does not support cluster level 6",
    );
    assert!(!has_address(&mut bench));
    bench.must_ask(put_store(2, NEW));
    bench.must_ask(heartbeat());
    assert!(has_address(&mut bench));
}
