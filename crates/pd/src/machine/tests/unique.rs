//! No timestamp or id is issued twice.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Action {
    Tso(u32),
    Alloc(u64),
    Wall(i64),
    Sync,
    Snapshot,
    Crash(usize),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        6 => prop_oneof![1..100_u32, Just(tso::BATCH_MAX)].prop_map(Action::Tso),
        3 => (1..250_u64).prop_map(Action::Alloc),
        3 => prop_oneof![-5_000..5_000_i64, Just(-3_600_000), Just(3_600_000)].prop_map(Action::Wall),
        4 => Just(Action::Sync),
        1 => Just(Action::Snapshot),
        2 => (0..4_usize).prop_map(Action::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// Regardless of crashes and clock jumps, ids are unique and each batch of timestamps is above all earlier ones.
    #[test]
    fn timestamps_and_ids_are_never_issued_twice(actions in prop::collection::vec(action(), 1..120)) {
        let mut bench = Bench::new();
        let (mut last, mut ids) = (Ts(0), std::collections::BTreeSet::new());
        for action in actions {
            match action {
                Action::Tso(count) => { bench.send(Request::Tso { count }); }
                Action::Alloc(count) => { bench.send(Request::AllocIds { count }); }
                Action::Wall(by) => bench.wall = WallTime(bench.wall.0.saturating_add_signed(by)),
                Action::Sync => bench.settle(),
                Action::Snapshot => { bench.settle(); bench.snapshot(); }
                Action::Crash(kept) => bench.crash(kept.min(bench.log.unsynced())),
            }
            for (_, reply) in bench.replies.drain(..) {
                match reply.unwrap() {
                    Reply::Timestamps { last: of_batch, count } => {
                        let first = Ts(of_batch.0 + 1 - u64::from(count));
                        prop_assert_eq!(first.physical_ms(), of_batch.physical_ms(), "a batch is of one millisecond");
                        prop_assert!(first > last, "{:?} after {:?}", first, last);
                        last = of_batch;
                    }
                    Reply::Ids { first, count } => for id in first..first + count {
                        prop_assert!(id != 0 && ids.insert(id), "id {} twice", id);
                    },
                    other => prop_assert!(false, "{:?}", other),
                }
            }
        }
    }
}

/// The checks above must be able to fail.
#[cfg(debug_assertions)]
#[test]
fn the_injected_bug_repeats_timestamps() {
    base::injected_bugs::inject(Some(Bug::TsoBoundNotPersisted.name()));
    let mut bench = Bench::new();
    let before = bench.must_tso(1);
    bench.crash(0);
    let after = bench.must_tso(1);
    base::injected_bugs::inject(None);
    assert!(after <= before, "{after:?} after {before:?}");
}
