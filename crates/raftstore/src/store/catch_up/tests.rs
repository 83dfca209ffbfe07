use super::*;

const MIB: u64 = 1 << 20;

/// The follower of region `n` on store `s` has the ID `100 * s + n`.
fn lag(region: u64, store: u64, log_mib: Option<u64>) -> Lag {
    Lag {
        peer: PeerId(100 * store + region),
        store: StoreId(store),
        ticket: 1,
        role: LagRole::Voter,
        log_bytes: log_mib.map(|mib| mib * MIB),
        region_bytes: Some(96 * MIB),
        is_ready: true,
        is_after_snapshot: false,
    }
}

struct Store {
    catch_up: CatchUp,
    stalled: u64,
}

impl Store {
    /// Its window takes two replays.
    fn new() -> Store {
        let catch_up = CatchUp::new(&Config::default(), 8 * MIB);
        Store { catch_up, stalled: 0 }
    }

    fn report(&mut self, lags: impl IntoIterator<Item = Lag>) -> String {
        for lag in lags {
            self.catch_up.on_lags(RegionId(lag.peer.0 % 100), &[lag]);
        }
        self.plans()
    }

    fn finish(&mut self, region: u64) -> String {
        self.catch_up.on_lags(RegionId(region), &[]);
        self.plans()
    }

    fn tick(&mut self, ticks: u32) -> Vec<StoreId> {
        let stalled = StoreId(self.stalled);
        let state = |store| {
            if store == stalled {
                ReceiverState::Stalled
            } else {
                ReceiverState::Healthy
            }
        };
        Vec::from_iter((0..ticks).flat_map(|_| self.catch_up.on_tick(MonoTime(0), 1, state)))
    }

    fn plans(&mut self) -> String {
        let describe = |(_, event)| match event {
            Event::Plan {
                to,
                plan: Plan::Replay { .. },
                ..
            } => format!("replay {to}"),
            Event::Plan {
                to,
                plan: Plan::Snapshot,
                ..
            } => format!("copy {to}"),
            Event::Plan { to, .. } => format!("stop {to}"),
            _ => unreachable!("a plan is its only event"),
        };
        Vec::from_iter(std::iter::from_fn(|| self.catch_up.next_plan()).map(describe)).join(", ")
    }
}

fn snapshots(regions: std::ops::RangeInclusive<u64>, store: u64) -> impl Iterator<Item = Lag> {
    regions.map(move |region| lag(region, store, None))
}

#[test]
fn a_follower_gets_the_log_unless_a_snapshot_is_much_smaller() {
    for (log_mib, region_mib, expected) in [
        (Some(60), Some(96), "replay 201"),
        (Some(60), Some(15), "copy 201"),
        (Some(8), Some(1), "replay 201"),
        (Some(60), None, "replay 201"),
        (None, None, "copy 201"),
    ] {
        let region_bytes = region_mib.map(|mib: u64| mib * MIB);
        assert_eq!(
            Store::new().report([Lag {
                region_bytes,
                ..lag(1, 2, log_mib)
            }]),
            expected
        );
    }
}

#[test]
fn replays_share_a_window_for_each_store_in_the_order_of_urgency() {
    let (mut store, large) = (Store::new(), |region| lag(region, 2, Some(50)));
    assert_eq!(store.report((1..=3).map(large)), "replay 201, replay 202");
    assert_eq!(store.report([lag(4, 3, Some(50))]), "replay 304");
    let absent = Lag {
        is_ready: false,
        ..large(5)
    };
    let tail = Lag {
        is_after_snapshot: true,
        ..large(6)
    };
    let needed = Lag {
        role: LagRole::Quorum,
        ..large(7)
    };
    assert_eq!(store.report([absent, tail, needed]), "replay 207");
    assert_eq!(
        [7, 1, 2, 3].map(|region| store.finish(region)),
        ["", "replay 206", "replay 203", ""]
    );
}

#[test]
fn a_long_replay_yields_only_if_another_one_waits() {
    let (mut store, large) = (Store::new(), |region| lag(region, 2, Some(50)));
    store.report((1..=2).map(large));
    store.tick(30);
    assert_eq!(store.report([large(3)]), "");
    store.tick(10);
    assert_eq!(store.plans(), "stop 202, stop 201");
    assert_eq!(store.report([Lag { ticket: 2, ..large(1) }]), "replay 203");
}

#[test]
fn a_repair_finds_a_free_slot_or_gets_the_next_one() {
    let mut store = Store::new();
    let learner = |region| Lag {
        role: LagRole::Learner,
        ..lag(region, 2, None)
    };
    (1..=4).for_each(|region| store.catch_up.on_balancing(learner(region).peer));
    assert_eq!(store.report((1..=4).map(learner)), "copy 201, copy 202, copy 203");
    assert!(store.catch_up.is_balancing(RegionId(1), PeerId(201)));
    assert_eq!(store.report((5..=6).map(learner)), "copy 205");
    assert_eq!([1, 5].map(|region| store.finish(region)), ["copy 206", "copy 204"]);
}

#[test]
fn one_receiver_keeps_no_other_from_its_snapshots() {
    let mut store = Store::new();
    assert_eq!(store.report(snapshots(1..=6, 2)), "copy 201, copy 202, copy 203, copy 204");
    assert_eq!(store.report(snapshots(11..=16, 3)), "copy 311");
    assert_eq!([1, 2].map(|region| store.finish(region)), ["", "copy 312"]);
    store.stalled = 2;
    assert_eq!(store.tick(1), []);
    assert_eq!(store.plans(), "copy 313, copy 314");
    assert_eq!(store.tick(99), [StoreId(2)]);
    assert_eq!(store.finish(3), "", "a stalled store gets none");
}

#[test]
fn snapshots_pause_while_many_followers_lack_the_entries_after_theirs() {
    let mut store = Store::new();
    store.report((1..=8).map(|region| Lag {
        is_after_snapshot: true,
        ..lag(region, 2, Some(50))
    }));
    assert_eq!(store.report(snapshots(9..=9, 2)), "");
    assert_eq!(store.finish(8), "copy 209");
}

#[test]
fn the_lag_of_a_store_is_that_of_its_voters() {
    let mut store = Store::new();
    let absent = Lag {
        is_ready: false,
        ..lag(3, 2, Some(4))
    };
    store.report([
        lag(1, 2, Some(10)),
        lag(2, 2, None),
        absent,
        Lag {
            role: LagRole::Learner,
            ..lag(4, 3, None)
        },
    ]);
    let lags = |store: &Store| Vec::from_iter(store.catch_up.lags().map(|it| (it.store.0, it.replicas, it.bytes / MIB)));
    assert_eq!(lags(&store), [(2, 3, 110)]);
    (1..=4).for_each(|region| drop(store.finish(region)));
    store.tick(1);
    assert!(store.catch_up.receivers.is_empty() && store.catch_up.followers.is_empty());
}
