//! How region label rules affect scheduling.

use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{LabelPatch, LabelRange, LabelRule, RegionLabel, Scheduler, SchedulerSwitch};

use super::placement::{beat_of_store, four_stores, schedule};
use super::*;

fn label_rule(label: &str, [start, end]: [&'static str; 2], index: i32, ttl_seconds: u64) -> Kind {
    let (key, value) = label.split_once('=').unwrap();
    let rule = LabelRule {
        id: label.into(),
        index,
        labels: vec![RegionLabel {
            key: key.into(),
            value: value.into(),
            ttl_seconds,
            start_seconds: 0,
        }],
        ranges: vec![LabelRange {
            start_key: start.into(),
            end_key: end.into(),
        }],
    };
    Kind::LabelPatch(LabelPatch {
        sets: vec![rule],
        ..LabelPatch::default()
    })
}

#[test]
fn schedule_deny_stops_schedulers_until_it_expires() {
    let (mut bench, info) = four_stores();
    schedule(&mut bench, label_rule("schedule=deny", ["c", "d"], 0, 60)).unwrap();
    let scheduler = Scheduler::ShuffleLeader as i32;
    schedule(&mut bench, Kind::Scheduler(SchedulerSwitch { scheduler, on: true })).unwrap();
    assert_eq!(bench.beat(info.clone()), Ok(None));
    bench.wall.0 += 60_000;
    assert!(matches!(bench.beat(info), Ok(Some(Operator::TransferLeader(_)))));
}

#[test]
fn a_permanent_label_splits_regions_and_survives_a_restart() {
    let (mut bench, info) = four_stores();
    schedule(&mut bench, label_rule("table=t", ["c", "d"], 0, 0)).unwrap();
    bench.snapshot();
    bench.crash(0);
    assert_eq!(bench.beat(info), Ok(Some(Operator::Split(vec!["c".into(), "d".into()]))));
}

#[test]
fn labels_decide_whether_regions_merge() {
    let deny = || label_rule("merge_option=deny", ["", ""], 2, 0);
    for (rules, merges) in [
        (vec![], true),
        (vec![deny()], false),
        (vec![deny(), label_rule("merge_option=allow", ["", ""], 1, 0)], false),
        (vec![deny(), label_rule("merge_option=allow", ["", ""], 3, 0)], true),
        (vec![label_rule("table=t", ["m", ""], 0, 0)], false),
        (vec![label_rule("schedule=deny", ["x", "y"], 0, 60)], false),
    ] {
        let mut bench = Bench::bootstrapped();
        bench.machine.merge_after = Duration::from_secs(1);
        bench.must_ask(ClusterRequest::PutMaxPeerCount(1));
        for rule in rules.clone() {
            schedule(&mut bench, rule).unwrap();
        }
        let small = |region| RegionInfo {
            approximate_bytes: 1 << 20,
            ..heartbeat(region, 6)
        };
        let source = small(region(10, b"", b"m", 1, &[peer(110, 1)]));
        bench.beat(source.clone()).unwrap();
        bench.beat(small(region(11, b"m", b"", 1, &[peer(111, 1)]))).unwrap();
        bench.now = bench.now + Duration::from_secs(2);
        beat_of_store(&mut bench, 1, 2);
        assert_eq!(
            matches!(bench.beat(source), Ok(Some(Operator::Merge(_)))),
            merges,
            "{rules:?}"
        );
    }
}
