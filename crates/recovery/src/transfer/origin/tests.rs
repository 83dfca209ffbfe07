//! Tests of [`Survey`], and the job records that other tests build it from.

use pd::jobs::{SUCCEEDED, UNFINISHED, Work};

use super::*;

fn span(prefix: &'static str, is_txn: bool) -> Span {
    Selection::client_span(None, &KeyRange::prefix(prefix), is_txn)
}

/// A job on the transactional keys with this prefix.
pub fn job(work: Work, prefix: &'static str) -> Job {
    Job {
        id: format!("{}-{prefix}", work.kind()),
        ..Job::new(work, String::new(), vec![span(prefix, true)])
    }
}

/// Surveys the transactional keys with prefix `a`. Each job comes with the prefix of its record.
pub fn survey(jobs: &[(&str, &Job)]) -> Survey {
    let record = |(prefix, job): &(&str, &Job)| KeyValue {
        key: format!("{prefix}{}", job.id).into(),
        value: job.encode(),
        ..KeyValue::default()
    };
    Survey::new(jobs.iter().map(record).collect(), &span("a", true))
}

fn point(source_ts: u64, target_ts: u64) -> Option<Box<StandbyCheckpoint>> {
    Some(Box::new(StandbyCheckpoint {
        id: "1".to_owned(),
        source_ts,
        target_ts,
        ..StandbyCheckpoint::default()
    }))
}

#[test]
fn a_restore_counts_from_its_first_change_until_its_end() {
    let (restore, at) = (job(Work::restore(Ts(1)), "a1"), |ms| Ts::compose(ms, 0));
    let is_valid = |jobs: &[(&str, &Job)], ms| survey(jobs).snapshot(at(ms)).is_ok();
    assert!(is_valid(&[(RUNNING, &restore)], 10));
    assert!(!is_valid(&[(RUNNING, &restore), (UNFINISHED, &restore)], 10));
    assert!(!is_valid(&[(UNFINISHED, &restore)], 10));
    let ended = Job {
        ended_ms: 20,
        ..restore.clone()
    };
    assert_eq!([19, 20].map(|ms| is_valid(&[(SUCCEEDED, &ended)], ms)), [false, true]);

    for other in [span("b", true), span("a", false)] {
        let elsewhere = Job {
            spans: vec![other],
            ..restore.clone()
        };
        assert!(survey(&[(UNFINISHED, &elsewhere)]).is_settled());
    }
}

#[test]
fn a_standby_is_read_at_its_recovery_point_until_it_is_promoted() {
    let read_at = |jobs: &[(&str, &Job)]| survey(jobs).snapshot(Ts(99)).ok().map(|snapshot| snapshot.ts.0);
    let (standby, promotion) = (job(Work::Standby(point(5, 7)), "a1"), job(Work::Promotion(point(5, 7)), "a1"));
    assert_eq!(read_at(&[(RUNNING, &standby), (UNFINISHED, &standby)]), Some(7));
    assert_eq!(read_at(&[(UNFINISHED, &standby), (UNFINISHED, &promotion)]), Some(7));
    assert_eq!(read_at(&[(SUCCEEDED, &promotion)]), Some(99));
    assert_eq!(read_at(&[(UNFINISHED, &job(Work::Standby(point(0, 0)), "a1"))]), None);
    let second = job(Work::Standby(point(6, 8)), "a2");
    assert_eq!(read_at(&[(UNFINISHED, &standby), (UNFINISHED, &second)]), None);
}
