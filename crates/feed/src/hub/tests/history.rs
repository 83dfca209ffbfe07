//! What the breaks in history do to each kind of consumer.

use proto::ferrite_raft::BreakUpdate;
use proto::ferrite_raft::break_update::Action;

use super::*;

/// A timestamp of the year 2026.
const RECENT: u64 = 1_770_000_000_000 << Ts::LOGICAL_BITS;

fn follower(request_id: u64, checkpoint: u64) -> Registration {
    Registration {
        accepts_breaks: true,
        ..from(request_id, checkpoint)
    }
}

/// Applies a step of a restore of all transactional keys.
fn restore(fixture: &mut Fixture, action: Action, ts: u64) {
    let update = BreakUpdate {
        action: action.into(),
        owner: 1,
        ..BreakUpdate::default()
    };
    let mut state = FeedState::read(&*fixture.hub.parts.engine.snapshot(), REGION).expect("memory");
    let events = state.update(&update, Ts(ts));
    let applied = fixture.write(events, |batch| state.write(REGION, batch));
    fixture.step(applied);
}

#[test]
fn a_restore_ends_watches_and_is_announced_to_followers() {
    let mut fixture = Fixture::new(FERRITE);
    fixture.subscribe(from(1, 5));
    fixture.subscribe(follower(2, 5));
    restore(&mut fixture, Action::OpenRestore, 10);
    assert_eq!(fixture.received(), ["2 BreakOpened Restore@10", "1 too old, oldest 10"]);

    assert_eq!(fixture.subscribe(from(3, 15)), ["3 too old, oldest 16"]);
    assert_eq!(
        fixture.subscribe(follower(3, 15)),
        ["3 BreakOpened Restore@16", "3 initialized"]
    );
    restore(&mut fixture, Action::EndRestore, 20);
    assert_eq!(fixture.received(), ["2 Break Restore@20", "3 Break Restore@20"]);

    assert_eq!(
        fixture.subscribe(follower(4, 15)),
        ["4 BreakOpened Restore@16", "4 Break Restore@20", "4 initialized"]
    );
    assert_eq!(fixture.subscribe(from(5, 19)), ["5 too old, oldest 20"]);
    assert_eq!(fixture.subscribe(from(5, 20)), ["5 initialized"]);
}

#[test]
fn the_cause_decides_which_consumers_can_resume() {
    let ticdc = Dialect {
        has_extensions: false,
        ..FERRITE
    };
    // TiCDC, a watch, a watch from the beginning, and a follower.
    for (cause, expected) in [
        (Cause::UnsafeRecovery, [false, false, false, true]),
        (Cause::PdRecovery, [true, false, false, true]),
        (Cause::Promotion, [true, false, true, true]),
        (Cause::Creation, [true, false, true, false]),
        (Cause::Forgotten, [true, false, false, false]),
        (Cause::Destruction, [true, true, true, true]),
    ] {
        let consumers = [
            (ticdc, from(1, RECENT)),
            (FERRITE, from(1, RECENT)),
            (FERRITE, from(1, 1)),
            (FERRITE, follower(1, RECENT)),
        ];
        let resumes = consumers.map(|(dialect, registration)| {
            let mut fixture = Fixture::new(dialect);
            fixture.change_state(vec![breaks::new(cause, false, &Range::default(), Ts(RECENT + 1))], |_| {});
            fixture.subscribe(registration).contains(&"1 initialized".to_owned())
        });
        assert_eq!(resumes, expected, "{cause:?}");
    }
}

#[test]
fn a_follower_that_has_passed_a_break_of_the_store_ends() {
    let mut fixture = Fixture::new(FERRITE);
    let jump = |ts| Event::StoreBreak(breaks::new(Cause::TimestampJump, false, &Range::default(), Ts(ts)));
    fixture.subscribe(follower(1, 5));
    fixture.step(jump(10));
    assert_eq!(fixture.resolve(30), ["1 Break TimestampJump@10", "0 resolved 30"]);
    fixture.step(jump(20));
    assert_eq!(fixture.received(), ["1 too old, oldest 20"]);
}
