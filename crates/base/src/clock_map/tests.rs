//! Conversions around each kind of jump, and the limits of a map. The unit is seconds.

use super::JumpCause::{Clock, Raise, Recovery};
use super::*;

fn jump(from: u64, to: u64, time: u64, cause: JumpCause) -> Jump {
    Jump {
        from_ms: from * 1000,
        to_ms: to * 1000,
        time: WallTime(time * 1000),
        cause,
    }
}

fn ts(seconds: u64) -> Ts {
    Ts::compose(seconds * 1000, 0)
}

fn time(seconds: u64) -> WallTime {
    WallTime(seconds * 1000)
}

/// Checks pairs of a time and a timestamp in both directions.
#[track_caller]
fn must_map(map: &ClockMap, pairs: &[(u64, u64)]) {
    for &(clock, physical) in pairs {
        assert_eq!(map.ts_at(time(clock)), ts(physical), "at {clock}");
        assert_eq!(map.time_of(ts(physical)), time(clock), "of {physical}");
    }
}

#[test]
fn without_jumps_a_time_is_the_physical_part() {
    let map = ClockMap::default();
    must_map(&map, &[(0, 0), (1_798_466_587, 1_798_466_587)]);
    assert_eq!(map.ts_at(WallTime(u64::MAX)).physical_ms(), MS_MAX);
    assert_eq!(map.time_of_ms(u64::MAX), map.time_of(Ts::MAX));
}

#[test]
fn a_recovery_leads_by_an_hour_until_the_clock_catches_up() {
    // PD is recovered at 1,000, and starts at 1,100.
    let map = ClockMap::new([jump(1_000, 4_600, 1_000, Recovery), jump(4_600, 4_600, 1_100, Clock)]);
    must_map(
        &map,
        &[(900, 900), (1_100, 4_600), (1_180, 4_670), (29_100, 29_100), (40_000, 40_000)],
    );
    assert_eq!(map.time_of(ts(2_000)), time(1_000), "a skipped timestamp");
    assert_eq!(
        map.ts_at(time(1_050)),
        ts(4_600),
        "a time before the start is not in the break"
    );
}

#[test]
fn a_time_that_the_clock_showed_twice_means_the_later_one() {
    let map = ClockMap::new([jump(1_000, 1_000, 400, Clock)]);
    must_map(&map, &[(399, 399), (400, 1_000), (480, 1_070)]);
    assert_eq!(map.time_of(ts(900)), time(400));
}

#[test]
fn a_clock_that_was_wrong_for_a_while_does_not_erase_earlier_times() {
    // The clock shows 1970 for 80 seconds.
    let map = ClockMap::new([jump(9_000, 9_000, 0, Clock), jump(9_070, 9_080, 9_080, Clock)]);
    must_map(&map, &[(40, 40), (8_999, 8_999), (9_040, 9_035), (9_100, 9_100)]);
    // Downtime of another length is not a return.
    let map = ClockMap::new([jump(9_000, 9_000, 8_000, Clock), jump(9_070, 9_070, 8_200, Clock)]);
    must_map(&map, &[(8_040, 9_035), (8_280, 9_140)]);
}

#[test]
fn recoveries_and_large_raises_are_breaks() {
    for (jump, is_break) in [
        (jump(10, 69, 10, Raise), false),
        (jump(10, 70, 10, Raise), true),
        (jump(10, 10, 10, Recovery), true),
        (jump(10, 900, 900, Clock), false),
    ] {
        assert_eq!(jump.is_break(), is_break, "{jump:?}");
        assert_eq!(JumpCause::from(jump.cause as i32), jump.cause);
    }
    assert_eq!(jump(10, 70, 10, Raise).skipped(), ts(10)..ts(70));
}

#[test]
fn invalid_repeated_and_overlapping_jumps_are_left_out() {
    let (first, second) = (jump(10, 50, 10, Raise), jump(60, 60, 20, Clock));
    let too_late = Jump {
        to_ms: u64::MAX,
        ..second
    };
    let invalid = [jump(90, 80, 10, Raise), jump(90, 90, 91, Clock), too_late];
    let others = [second, first, second, jump(40, 55, 11, Raise)];
    assert_eq!(ClockMap::new(invalid.into_iter().chain(others)).jumps(), [first, second]);
}

#[test]
fn a_full_map_forgets_what_gc_has_passed_and_otherwise_the_smallest_jump() {
    let election = |number: u64, lead: u64| jump(number * 1_000, number * 1_000, number * 1_000 - lead, Clock);
    let (raise, small) = (jump(100, 200, 100, Raise), election(300, 1));
    let elections = (1..JUMPS_MAX as u64).map(|number| if number == 300 { small } else { election(number, 3) });
    let full = ClockMap::new(elections.chain([raise]));
    for (safe_point, forgotten) in [(0, small), (1_500, raise), (2_500, election(1, 3))] {
        let map = full.with([election(600, 0)], ts(safe_point));
        let missing: Vec<&Jump> = full.jumps().iter().filter(|jump| !map.jumps().contains(jump)).collect();
        assert_eq!((missing, map.jumps().len()), (vec![&forgotten], JUMPS_MAX), "{safe_point}");
    }
}

#[test]
fn a_full_map_keeps_a_break_whose_lead_lasts_at_the_safe_point() {
    let election = |number: u64| jump(number * 1_000, number * 1_000, number * 1_000 - 3, Clock);
    let raise = jump(100, 900, 100, Raise);
    let map = ClockMap::new([raise]).with((1..=JUMPS_MAX as u64).map(election), ts(1_500));
    assert_eq!((map.jumps()[0], map.jumps().len()), (raise, JUMPS_MAX));
}

#[test]
fn any_list_of_jumps_gives_a_monotonic_map() {
    let mut seed = 1_u64;
    let mut draw = |limit: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) % limit
    };
    for _ in 0..100 {
        let map = ClockMap::new((0..8).map(|_| {
            let from = draw(1_000);
            let to = from + draw(2) * draw(100);
            jump(from, to, draw(to + 1), Clock)
        }));
        assert!((0..1_200).map(|seconds| map.time_of(ts(seconds))).is_sorted(), "{map:?}");
        assert!((0..120).map(|tens| map.ts_at(time(tens * 10))).is_sorted(), "{map:?}");
    }
}
