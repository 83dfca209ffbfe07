//! Keyspaces through the machine and its log.

use super::*;

fn ids(bench: &mut Bench, request: Request) -> Vec<u32> {
    match bench.must_ask(request) {
        Reply::Keyspaces(found) => found.iter().map(|keyspace| keyspace.id).collect(),
        other => panic!("{other:?}"),
    }
}

fn make(name: &str) -> Request {
    Request::CreateKeyspace(record::CreateKeyspace {
        name: name.to_owned(),
        ..record::CreateKeyspace::default()
    })
}

#[test]
fn keyspace_ids_survive_restarts_and_snapshots() {
    let mut bench = Bench::new();
    assert_eq!(ids(&mut bench, make("first")), [1024]);
    bench.snapshot();
    assert_eq!(ids(&mut bench, make("second")), [1025]);
    let before = bench.machine.state().clone();
    bench.crash(0);
    assert_eq!(bench.machine.state().keyspaces, before.keyspaces);
    assert_eq!(State::from_record(before.to_record()), before);
    for (name, id) in [("DEFAULT", &[0][..]), ("first", &[1024]), ("second", &[1025]), ("third", &[])] {
        assert_eq!(ids(&mut bench, Request::Keyspace(name.to_owned())), id, "{name}");
    }
    assert!(bench.ask(make("first")).is_err(), "taken");
    assert_eq!(ids(&mut bench, make("third")), [1026]);
    assert_eq!(ids(&mut bench, Request::Keyspaces { start: 1 }), [1024, 1025, 1026]);
}
