//! The recorded jumps convert between timestamps and the times at which they were issued.

use base::clock_map::JumpCause;
use base::expiry::ExpiryClock;
use proptest::prelude::*;

use super::*;

/// The drift that the TSO does not record, and one step of it.
const ERROR_MS_MAX: u64 = 120;

impl Bench {
    /// Issues a timestamp after `ms`, and returns it with its time.
    fn sample_after(&mut self, ms: u64) -> (Ts, WallTime) {
        self.pass(ms);
        (self.must_tso(1), self.wall)
    }

    fn raise_by(&mut self, ms: u64) {
        let above = Ts::compose(self.must_tso(1).physical_ms() + ms, 0);
        self.must_ask(Request::RaiseTso { above });
    }

    /// Does not sync the log.
    fn clock_map(&mut self) -> ClockMap {
        let token = self.send(Request::ClockMap);
        match self.take_reply(token) {
            Some(Ok(Reply::ClockMap(map))) => map,
            other => panic!("{other:?}"),
        }
    }
}

#[track_caller]
fn must_map(map: &ClockMap, (ts, time): (Ts, WallTime)) {
    let errors = [
        map.time_of(ts).0.abs_diff(time.0),
        map.ts_at(time).physical_ms().abs_diff(ts.physical_ms()),
    ];
    assert!(errors.iter().all(|ms| *ms <= ERROR_MS_MAX), "{errors:?} at {time:?}: {map:?}");
}

#[derive(Clone, Debug)]
enum Action {
    Run(u64),
    Raise(u64),
    Restart { down_ms: u64, takes_snapshot: bool },
}

fn action() -> impl Strategy<Value = Action> {
    let span = || prop_oneof![0..5_000_u64, 0..10_000_000_u64];
    prop_oneof![
        span().prop_map(Action::Run),
        span().prop_map(Action::Raise),
        (span(), any::<bool>()).prop_map(|(down_ms, takes_snapshot)| Action::Restart { down_ms, takes_snapshot }),
    ]
}

proptest! {
    #[test]
    fn times_stay_exact_across_raises_restarts_and_downtime(actions in prop::collection::vec(action(), 1..30)) {
        let mut bench = Bench::new();
        let mut samples = Vec::new();
        for action in actions {
            match action {
                Action::Run(ms) => bench.pass(ms),
                Action::Raise(ms) => bench.raise_by(ms),
                Action::Restart { down_ms, takes_snapshot } => {
                    if takes_snapshot {
                        bench.snapshot();
                    }
                    bench.pass(down_ms);
                    bench.crash(0);
                }
            }
            // The time of a jump has several timestamps, so samples keep a distance from it.
            bench.must_tso(1);
            samples.push(bench.sample_after(300));
            bench.sample_after(300);
        }
        let map = bench.clock_map();
        samples.into_iter().for_each(|sample| must_map(&map, sample));
    }
}

#[test]
fn downtime_is_not_a_jump_and_only_a_large_raise_is_a_break() {
    let mut bench = Bench::new();
    bench.must_tso(1);
    bench.pass(86_400_000);
    bench.crash(0);
    bench.must_tso(1);
    assert_eq!(bench.clock_map(), ClockMap::default());

    bench.raise_by(59_000);
    let before = bench.must_tso(1);
    bench.raise_by(600_000);
    let after = bench.must_tso(1);
    bench.pass(86_400_000);
    bench.crash(0);
    bench.must_tso(1);
    let map = bench.clock_map();
    let breaks: Vec<_> = map.jumps().iter().filter(|jump| jump.is_break()).collect();
    assert!(matches!(breaks[..], [jump] if jump.cause == JumpCause::Raise), "{map:?}");
    let skipped = breaks[0].skipped();
    assert!(before < skipped.start && skipped.end <= after, "{skipped:?}");
}

#[test]
fn elections_expire_no_key_early_even_after_a_break() {
    // The leader's time in office, and the elections between two requests.
    let terms = [(0, 1), (1_000, 1), (20_000, 1), (0, 4), (1_000, 4)];
    for ((term_ms, elections), raise_ms) in terms.into_iter().flat_map(|term| [(term, 0), (term, 3_600_000)]) {
        let mut bench = Bench::new();
        bench.raise_by(raise_ms);
        let mut previous = bench.must_tso(1);
        for round in 0..100 {
            for _ in 0..elections {
                bench.crash(0);
            }
            let first = bench.must_tso(1);
            let early_ms = ExpiryClock::new(&bench.clock_map())
                .time_of(first)
                .0
                .saturating_sub(bench.wall.0);
            assert!(early_ms <= 1, "{early_ms} ms early in round {round} of {term_ms} ms");
            assert!(first > previous);
            previous = bench.sample_after(term_ms).0;
        }
    }
}

#[test]
fn a_leader_that_stops_returns_its_bound_so_that_the_next_does_not_wait() {
    let mut bench = Bench::new();
    let before = bench.must_tso(1);
    let last = bench.oracle.last_proposal().unwrap();
    bench.log.propose(vec![last]);
    bench.settle();
    bench.pass(1);
    bench.crash(0);
    let restarted = bench.wall;
    assert_eq!(bench.must_tso(1), Ts::compose(before.physical_ms() + 1, 0));
    assert_eq!(bench.wall, restarted);
}

#[test]
fn a_clock_set_back_after_a_break_delays_a_new_leader_only_briefly() {
    let mut bench = Bench::new();
    bench.raise_by(3_600_000);
    let before = bench.must_tso(1);
    bench.wall.0 -= 600_000;
    bench.crash(0);
    let first = bench.must_tso(1);
    assert!(first > before);
    assert_eq!(bench.sample_after(8_000).0.physical_ms(), first.physical_ms() + 7_000);
}

#[test]
fn times_follow_a_clock_that_was_set_back() {
    let mut bench = Bench::new();
    let early = bench.sample_after(0);
    bench.sample_after(700_000);
    bench.wall.0 -= 600_000;
    bench.must_tso(1);
    // The last one is after the clock has caught up.
    let later = [1_000, 60_000, 3_600_000, 3_600_000].map(|ms| bench.sample_after(ms));
    let map = bench.clock_map();
    later.into_iter().chain([early]).for_each(|sample| must_map(&map, sample));
    assert!(matches!(map.jumps(), [jump] if !jump.is_break()), "{map:?}");
}

#[test]
fn the_leader_reports_a_jump_before_it_is_durable_and_proposes_it_again_after_a_rejection() {
    let mut bench = Bench::new();
    let above = Ts::compose(bench.must_tso(1).physical_ms() + 500, 0);
    let raise = Request::RaiseTso { above };
    let proposal = bench.oracle.on_request(bench.now, bench.wall, 0, raise).propose[0].id;
    let reported = bench.clock_map();
    assert_eq!(
        (reported.jumps().len(), bench.machine.state().clock_map.jumps().len()),
        (1, 0)
    );

    let error = Error::Busy;
    bench.step(vec![Event::Log(LogEvent::Refused { proposal, error })]);
    // Any commit shows that the log accepts proposals again.
    bench.must_ask(bootstrap(&[]));
    bench.crash(0);
    assert_eq!(bench.machine.state().clock_map, reported);
}

#[test]
fn timestamps_that_wait_for_the_lease_are_limited_and_fail_with_the_leadership() {
    let mut bench = Bench::new();
    bench.step(vec![Event::Log(LogEvent::Lease { until: bench.now })]);
    let requests = (0..crate::oracle::WAITING_MAX).map(|_| Event::Request(0, Request::Tso { count: 1 }));
    bench.step(requests.collect());
    assert_eq!(bench.ask(Request::Tso { count: 1 }), Err(Error::Busy));
    bench.step(vec![Event::Log(LogEvent::Follows { leader: None })]);
    assert!(bench.replies == vec![(0, Err(Error::NotLeader)); crate::oracle::WAITING_MAX]);
}
