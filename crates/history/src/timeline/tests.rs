use super::Consistency::{PerKey, Snapshot};
use super::*;

/// Parses `a=1 b=`, in which an empty value is a deletion.
fn changes(text: &str) -> BTreeMap<String, Value> {
    let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    pairs
        .map(|(key, value)| (key.to_owned(), (!value.is_empty()).then(|| value.to_owned())))
        .collect()
}

fn state(text: &str) -> State {
    let pairs = changes(text).into_iter();
    pairs.map(|(key, value)| (key, value.unwrap())).collect()
}

/// Write `n` is in flight from `20 * n + 10` to `20 * n + 20`.
fn timeline_of(writes: &[(&str, Visibility)]) -> Timeline {
    let mut timeline = Timeline::default();
    for (&(text, visibility), n) in writes.iter().zip(0_u64..) {
        timeline.add(Write {
            author: "the test",
            kind: Kind::Txn,
            changes: changes(text),
            visibility,
            window: Window::new(Ts(20 * n + 10), Ts(20 * n + 20)),
        });
    }
    timeline
}

fn view(prefix: &'static str, from: u64, to: u64) -> View {
    View::new(Kind::Txn, prefix, Window::new(Ts(from), Ts(to)))
}

fn allows(timeline: &Timeline, view: View, found: &str) -> bool {
    timeline.check(view, &state(found)).is_ok()
}

#[test]
fn a_snapshot_has_whole_transactions_of_its_window() {
    let timeline = timeline_of(&["a=1 b=1", "a=2 b=2", "a=3 b="].map(|text| (text, Visibility::Atomic)));
    for (from, to, found, is_allowed) in [
        (5, 5, "", true),
        (25, 25, "a=1 b=1", true),
        (25, 25, "a=2 b=2", false),
        (25, 25, "", false),
        (25, 25, "a=1 b=1 c=1", false),
        (35, 35, "a=1 b=1", true),
        (35, 35, "a=2 b=2", true),
        (35, 35, "a=2 b=1", false),
        (25, 65, "a=2 b=2", true),
        (25, 65, "a=3", true),
        (25, 65, "a=3 b=1", false),
        (45, 65, "a=1 b=1", false),
    ] {
        assert_eq!(
            allows(&timeline, view("", from, to), found),
            is_allowed,
            "{found} in {from}..={to}"
        );
    }
    assert!(allows(&timeline, view("a", 35, 35), "a=2"));
    assert!(allows(&timeline, View::new(Kind::Raw, "", Window::at(Ts(25))), ""));
}

#[test]
fn a_copy_per_key_may_mix_the_times_of_its_window() {
    let timeline = timeline_of(&["a=1 b=1", "a=2 b=2", "a=3 b=3"].map(|text| (text, Visibility::Atomic)));
    assert!(allows(&timeline, view("", 25, 55).with(PerKey), "a=3 b=1"));
    assert!(!allows(&timeline, view("", 25, 45).with(PerKey), "a=3 b=1"));
    assert!(!allows(&timeline, view("", 45, 55).with(PerKey), "a=3 b=1"));
    assert!(!allows(&timeline, view("", 25, 55).with(PerKey), "a=3"));
}

#[test]
fn no_snapshot_shows_a_part_of_a_restore() {
    let timeline = timeline_of(&[("a=1 b=1", Visibility::PerKey), ("a=0 b=0", Visibility::Restore)]);
    assert!(allows(&timeline, view("", 15, 15), "b=1"));
    assert!(allows(&timeline, view("", 35, 35), "a=0 b=0"));
    assert!(!allows(&timeline, view("", 35, 35).with(Snapshot), "a=0"));
    assert!(allows(&timeline, view("", 35, 35).with(PerKey), "a=0"));
    assert!(!allows(&timeline, view("", 45, 45).with(PerKey), "a=0"));
}

#[test]
fn a_break_concerns_overlapping_keys_and_times() {
    let mut timeline = Timeline::default();
    timeline.add_break("a", Window::up_to(Ts(20)));
    timeline.add_break("", Window::new(Ts(40), Ts(50)));
    let reads = [("a", 10), ("", 10), ("b", 10), ("a", 30), ("b", 45)];
    let are_broken = reads.map(|(prefix, ts)| timeline.is_broken(prefix, Window::at(Ts(ts))));
    assert_eq!(are_broken, [true, true, false, false, true]);
}

#[test]
fn a_report_names_the_write_of_the_value_that_was_found() {
    let timeline = timeline_of(&["a=1 b=1", "a=2"].map(|text| (text, Visibility::Atomic)));
    let report = timeline.check(view("", 25, 25), &state("a=2 b=1")).unwrap_err().to_string();
    assert!(report.contains(r#"to Some("2") by the test between 30 and 40"#), "{report}");
    assert!(!report.contains("b is"), "{report}");
}
