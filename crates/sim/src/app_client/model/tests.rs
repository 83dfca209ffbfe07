//! The model accepts correct runs, and rejects each kind of violation.

use super::*;

fn second(seconds: u64) -> Ts {
    Ts::compose(seconds * 1000, 0)
}

/// Takes the commit time in seconds, the value and the expiry of each version of the key `k`.
fn model(versions: &[(u64, Option<&'static str>, Option<u64>)]) -> Model {
    let mut model = Model::default();
    for &(seconds, value, expires_at) in versions {
        let version = Version {
            start_ts: Ts(second(seconds).0 - 1),
            value: value.map(Bytes::from),
            expires_at: Expiry::from_seconds(expires_at.unwrap_or(0)),
            is_expiry: value.is_none(),
        };
        model.versions.insert(("k", second(seconds)), version);
    }
    model
}

fn report(effect: Effect, ending: Ending) -> Report {
    Report {
        intent: Intent::of([("k", effect)]),
        ending,
        begun: second(1),
        ended: second(9),
    }
}

fn add(amount: i64, ending: Ending) -> Report {
    report(Effect::Counter(CounterOp::Add(amount), Ttl::Never), ending)
}

fn committed(seconds: u64) -> Ending {
    Ending::committed(Some(second(seconds)))
}

fn passes(mut model: Model, reports: Vec<Report>) -> bool {
    model.reports = reports;
    model.check(&BTreeSet::new()).is_ok()
}

#[test]
fn each_add_counts_once() {
    let once = || model(&[(2, Some("5"), None), (3, Some("12"), None)]);
    assert!(passes(once(), vec![add(5, committed(2)), add(7, committed(3))]));
    assert!(passes(once(), vec![add(5, committed(2)), add(7, Ending::Unknown)]));
    assert!(!passes(
        once(),
        vec![add(5, committed(2)), add(7, Ending::Failed(String::new()))]
    ));
    assert!(
        !passes(once(), vec![add(5, committed(2)), add(12, committed(3))]),
        "an update is lost"
    );
    let twice = || model(&[(2, Some("5"), None), (3, Some("10"), None)]);
    assert!(!passes(twice(), vec![add(5, committed(3))]));
    assert!(!passes(twice(), vec![add(5, Ending::Unknown)]));
}

#[test]
fn a_key_is_absent_from_its_expiry_on_and_is_swept_no_earlier() {
    let put = || report(Effect::Put("v".into(), Ttl::For(2_000)), committed(2));
    let swept_at = |seconds| model(&[(2, Some("v"), Some(4)), (seconds, None, None)]);
    assert!(passes(swept_at(4), vec![put()]));
    assert!(!passes(swept_at(3), vec![put()]));
    for (seconds, is_absent) in [(3, false), (4, true)] {
        let (mut model, ts) = (swept_at(8), second(seconds));
        model.observations.push(Observation {
            key: "k",
            ts,
            entry: None,
        });
        assert_eq!(passes(model, vec![put()]), is_absent);
    }
    assert_eq!(model(&[(2, Some("v"), Some(4))]).unswept(&["k"], second(4)), Some("k"));
    assert_eq!(swept_at(8).unswept(&["k"], second(4)), None);
}

#[test]
fn a_check_fails_only_for_a_state_during_its_job() {
    let failed = |begun| Report {
        intent: Intent::of([("other", Effect::Delete)]).only_if("k", Condition::Exists),
        ending: Ending::CheckFailed { index: 0, current: None },
        begun: second(begun),
        ended: second(9),
    };
    let model = || model(&[(2, Some("5"), None)]);
    assert!(passes(model(), vec![add(5, committed(2)), failed(1)]));
    assert!(!passes(model(), vec![add(5, committed(2)), failed(3)]));
}

#[test]
fn a_check_must_hold_at_the_commit_timestamp() {
    for (seconds, is_alive) in [(3, true), (4, false)] {
        let put = report(Effect::Put("v".into(), Ttl::Exactly(2_000)), committed(2));
        let mut renewal = report(Effect::Put("w".into(), Ttl::Never), committed(seconds));
        renewal.intent.checks.push(("k", Condition::Exists));
        let model = model(&[(2, Some("v"), Some(4)), (seconds, Some("w"), None)]);
        assert_eq!(passes(model, vec![put, renewal]), is_alive);
    }
}
