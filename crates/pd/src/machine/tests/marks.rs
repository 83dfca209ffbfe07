//! PD remembers how far each store has synced its Raft log.

use proto::metapb::LogMark;

use super::*;

fn report(bench: &mut Bench, run: u64, count: u64) {
    bench.must_ask(ClusterRequest::StoreHeartbeat(StoreStats {
        store_id: 1,
        ferrite_log_mark: Some(LogMark { run, count }),
        ..StoreStats::default()
    }));
}

#[test]
fn the_record_of_a_store_is_replicated_and_never_falls() {
    let mut bench = Bench::bootstrapped();
    report(&mut bench, 7, 40);
    report(&mut bench, 7, 39);
    report(&mut bench, 6, 90);
    // Release 0.3.0 registers without a mark.
    bench.must_ask(Request::PutStore(store(1)));
    let known = &State::from_record(bench.machine.state.to_record()).stores[&StoreId(1)];
    assert_eq!(known.ferrite_log_mark, Some(LogMark { run: 7, count: 40 }));
    assert_eq!(known.address, store(1).address);

    let ferrite_log_mark = Some(LogMark { run: 8, count: 0 });
    bench.must_ask(Request::PutStore(Store {
        ferrite_log_mark,
        ..store(1)
    }));
    assert_eq!(bench.must_store(1).store.ferrite_log_mark, ferrite_log_mark);
}
