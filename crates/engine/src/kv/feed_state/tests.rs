//! Tests the journaled ranges, the breaks and the claims of a state.

use super::*;

fn range(start: &'static str, end: &'static str) -> Range {
    Range::new(&start.into(), &end.into())
}

fn update(action: Action, start: &'static str, end: &'static str, owner: u64) -> BreakUpdate {
    BreakUpdate {
        action: action.into(),
        raw: false,
        start: start.into(),
        end: end.into(),
        owner,
        cause: Cause::Promotion.into(),
        ..BreakUpdate::default()
    }
}

/// Applies an update as a leader does, and returns its progress before that.
fn run(state: &mut FeedState, update: BreakUpdate, ts: u64) -> Progress {
    let progress = state.progress_of(&update);
    if progress == Progress::Needed {
        state.update(&update, Ts(ts));
        assert_eq!(state.progress_of(&update), Progress::Done);
    }
    progress
}

fn cause_at(state: &FeedState, key: &'static str, ts: u64) -> Option<Cause> {
    state.break_for_read(&[Range::key(key)], Ts(ts)).map(|event| event.cause())
}

#[test]
fn a_range_is_journaled_since_its_last_part_opted_in() {
    let mut state = FeedState::default();
    state.enable_journal(&range("b", "d"), Ts(10));
    assert_eq!(state.journaled_since(&range("a", "c")), None);
    state.enable_journal(&range("a", ""), Ts::MAX);
    assert!(state.journals_key(b"a") && state.journaled_since(&range("a", "c")).is_none());
    state.enable_journal(&range("a", ""), Ts(20));
    assert_eq!(state.journaled_since(&range("b", "c")), Some(Ts(10)));
    assert_eq!(state.journaled_since(&range("c", "")), Some(Ts(20)));
    state.disable_journal(&range("c", "e"));
    let journals = |key: &str| state.journals_key(key.as_bytes());
    assert_eq!(
        ["", "a", "b", "c", "d", "e"].map(journals),
        [false, true, true, false, false, true]
    );
    assert!(state.journals_part_of(&range("c", "f")) && !state.journals_part_of(&range("c", "e")));
}

#[test]
fn a_merge_restores_the_state_from_before_a_split() {
    let mut state = FeedState::default();
    state.enable_journal(&range("b", ""), Ts(10));
    state.record(breaks::new(Cause::RangeDeletion, false, &range("a", "x"), Ts(20)));
    state.record(breaks::new(Cause::Ingestion, true, &range("x", "y"), Ts(15)));
    state.update(&update(Action::OpenRestore, "c", "w", 21), Ts(22));
    state.update(&update(Action::Fence, "d", "", 23), Ts(24));
    let (left, mut right) = (state.clipped(&range("", "m")), state.clipped(&range("m", "")));
    assert_eq!(
        left.events(),
        [breaks::new(Cause::RangeDeletion, false, &range("a", "m"), Ts(20))]
    );
    right.absorb(left);
    assert_eq!(FeedState::decode(&right.encode()).expect("own encoding"), state);
}

#[test]
fn dropped_events_are_covered_by_one_marker() {
    let mut state = FeedState::default();
    let of = |number: u8| Range::new(&vec![number; 1000].into(), &vec![number; 1001].into());
    (1..=200).for_each(|number| state.record(breaks::new(Cause::RangeDeletion, false, &of(number), Ts(number.into()))));
    assert!(state.encode().len() < breaks::BYTES_MAX + 4096);
    let (marker, kept) = state.events().split_first().expect("has events");
    assert_eq!((marker.kind(), marker.ts), (Kind::Forgotten, 200 - kept.len() as u64));
    assert_eq!(breaks::range_of(marker), of(1).hull(&of(marker.ts as u8)));
    assert!(kept.iter().all(|event| event.kind() == Kind::Delete));
}

#[test]
fn a_restore_prevents_earlier_reads_and_after_its_end_also_those_during_it() {
    let (mut state, restore) = (FeedState::default(), Some(Cause::Restore));
    run(&mut state, update(Action::OpenRestore, "b", "d", 9), 10);
    state.record(breaks::new(Cause::RangeDeletion, false, &range("b", "c"), Ts(12)));
    assert_eq!([9, 12].map(|ts| cause_at(&state, "b", ts)), [restore, None]);
    assert_eq!([9, 10].map(|ts| cause_at(&state, "c", ts)), [restore, None]);
    state.drop_collected(Ts(15));
    assert_eq!((state.breaks().count(), state.readable_from()), (1, Ts(10)));
    // A repetition takes the break over, and ends it.
    run(&mut state, update(Action::OpenRestore, "b", "d", 16), 17);
    assert_eq!(
        run(&mut state, update(Action::EndRestore, "b", "d", 9), 18),
        Progress::Superseded
    );
    run(&mut state, update(Action::EndRestore, "", "", 16), 20);
    assert_eq!([19, 20].map(|ts| cause_at(&state, "c", ts)), [restore, None]);
    assert_eq!((cause_at(&state, "d", 9), state.events()[0].opened_ts), (None, 10));
    assert_eq!(
        run(&mut state, update(Action::OpenRestore, "b", "d", 16), 21),
        Progress::Superseded
    );
    state.drop_collected(Ts(20));
    assert!(state.is_empty());
}

#[test]
fn an_old_follower_cannot_fence_promoted_keys() {
    let mut state = FeedState::default();
    let steps = [
        (Action::Fence, 10, Progress::Needed),
        (Action::Fence, 20, Progress::Needed),
        (Action::Fence, 10, Progress::Superseded),
        (Action::Unfence, 10, Progress::Superseded),
        (Action::Record, 20, Progress::Needed),
        (Action::Record, 20, Progress::Done),
        (Action::Unfence, 20, Progress::Needed),
        (Action::Fence, 10, Progress::Superseded),
    ];
    for (ts, (action, owner, expected)) in (30..).zip(steps) {
        assert_eq!(run(&mut state, update(action, "a", "z", owner), ts), expected, "at {ts}");
    }
    assert!(state.fences().is_empty());
}

#[test]
fn a_read_at_the_timestamp_of_an_ingestion_ignores_later_breaks() {
    let mut state = FeedState::default();
    state.record(breaks::new(Cause::Ingestion, false, &range("a", "z"), Ts(10)));
    state.record(breaks::new(Cause::Ingestion, false, &range("a", "z"), Ts(20)));
    assert_eq!([10, 11].map(|ts| cause_at(&state, "b", ts)), [None, Some(Cause::Ingestion)]);
    assert!(state.break_for_increment(&[range("a", "b")], Ts(10)).is_some());
}

/// Release 0.3.0 drops the fields that it does not know.
#[test]
fn events_without_a_cause_get_one() {
    let causes = [Cause::Destruction, Cause::Ingestion, Cause::UnsafeRecovery];
    let without_cause = |cause| RangeEvent {
        cause: 0,
        ..breaks::new(cause, false, &range("a", "b"), Ts(10))
    };
    let old = wire::FeedState {
        events: causes.map(without_cause).into(),
        ..Default::default()
    };
    let state = FeedState::decode(&old.encode_to_vec()).expect("well-formed");
    assert_eq!(
        Vec::from_iter(state.events().iter().map(RangeEvent::cause)),
        [Cause::RangeDeletion, Cause::Ingestion, Cause::Unrecorded]
    );
}
