//! The stored form of each phase, and the transitions.

use base::Ts;
use bytes::Bytes;
use prost::Message;
use proto::ferrite_backup::{
    FlashbackCheckpoint, Job as Record, RestoreCheckpoint, RunningBackup, StandbyCheckpoint, SwitchoverCheckpoint,
};

use super::*;

fn record(kind: &str, snapshot_ts: u64, checkpoint: &impl Message) -> Record {
    Record {
        id: "7".to_owned(),
        kind: kind.to_owned(),
        subject: "cluster 9".to_owned(),
        spans: vec![Span::default()],
        started_ms: 1,
        ended_ms: 2,
        error: "failed".to_owned(),
        phase: "copy".to_owned(),
        done: 3,
        total: 4,
        snapshot_ts,
        checkpoint: checkpoint.encode_to_vec().into(),
        gc_barrier: "barrier".to_owned(),
        retrying: "slow".to_owned(),
        ..Record::default()
    }
}

fn point(id: &str, source_ts: u64) -> Box<StandbyCheckpoint> {
    Box::new(StandbyCheckpoint {
        id: id.to_owned(),
        source_ts,
        ..StandbyCheckpoint::default()
    })
}

fn fence(phase: FencePhase) -> Work {
    let (standby_id, link) = ("a".to_owned(), None);
    Work::Fence(Fence { standby_id, link, phase })
}

fn flashback(start_ts: u64, commit_ts: u64) -> Work {
    let phase = match (Ts(start_ts), Ts(commit_ts)) {
        (Ts(0), _) => FlashbackPhase::Open,
        (start_ts, Ts(0)) => FlashbackPhase::Closing { start_ts },
        (start_ts, commit_ts) => FlashbackPhase::Reverting { start_ts, commit_ts },
    };
    Work::Flashback { to_ts: Ts(5), phase }
}

/// Each phase, with the record that release 0.6.0 has for it.
fn phases() -> Vec<(Record, Work)> {
    let snapshot_ts = Ts(5);
    let saved = RestoreCheckpoint {
        backup_id: "b".to_owned(),
        ..RestoreCheckpoint::default()
    };
    let restore = |log_place, phase| Work::Restore {
        snapshot_ts,
        log_place,
        phase,
    };
    let reverting = |start_ts, commit_ts| record("flashback", 5, &FlashbackCheckpoint { start_ts, commit_ts });
    let switched = |final_ts, is_switching| {
        let mut state = point("a", 0);
        state.is_switching = is_switching;
        Record {
            phase: "switched over".to_owned(),
            ..record("standby", final_ts, &state)
        }
    };
    let (allows, standby_ids) = (RunningBackup::default(), vec!["a".to_owned()]);
    let log = Record {
        log_id: "l".to_owned(),
        log_place: 6,
        recoverable_ts: 8,
        ..record("continuous-backup", 0, &())
    };
    let replay = Record {
        log_place: 6,
        ..record("restore", 5, &saved)
    };
    let following = Record {
        recoverable_ts: 8,
        ..record("standby", 0, &point("a", 8))
    };
    let switchover = SwitchoverCheckpoint {
        standby_ids: standby_ids.clone(),
    };
    let (id, place, recoverable_ts) = ("l".to_owned(), 6, Ts(8));
    vec![
        (record("backup", 5, &()), Work::Backup { snapshot_ts, allows }),
        (
            log,
            Work::Log(Log {
                id,
                place,
                recoverable_ts,
                has_key: false,
            }),
        ),
        (record("restore", 5, &()), restore(0, RestorePhase::Clearing)),
        (replay, restore(6, RestorePhase::Ingesting(saved))),
        (reverting(0, 0), flashback(0, 0)),
        (reverting(6, 0), flashback(6, 0)),
        (reverting(6, 7), flashback(6, 7)),
        (record("migrate", 5, &()), Work::Migration { snapshot_ts }),
        (record("standby", 0, &()), Work::Standby(None)),
        (following, Work::Standby(Some(point("a", 8)))),
        (record("promote", 0, &()), Work::Promotion(None)),
        (record("promote", 8, &point("a", 8)), Work::Promotion(Some(point("a", 8)))),
        (switched(0, true), fence(FencePhase::Closing)),
        (switched(9, true), fence(FencePhase::Closed(Ts(9)))),
        (switched(9, false), fence(FencePhase::HandedOver(Ts(9)))),
        (record("switchover", 0, &switchover), Work::Switchover { standby_ids }),
        (record("later", 0, &()), Work::Unknown("later".to_owned())),
    ]
}

#[test]
fn each_phase_is_stored_as_the_previous_release_stores_it() {
    for (record, work) in phases() {
        let stored = Bytes::from(record.encode_to_vec());
        let job = Job::decode(&stored).unwrap();
        assert_eq!(job.work, work);
        assert_eq!(Record::decode(job.encode()).unwrap(), record);
    }
}

#[test]
fn a_superseded_job_is_one_without_a_checkpoint() {
    for (record, work) in phases().into_iter().filter(|(_, work)| work.kind().changes_data()) {
        let checkpoint = Bytes::new();
        let stored = Record { checkpoint, ..record }.encode_to_vec();
        assert_eq!(Job::decode(&stored.into()).unwrap().work, work.superseded());
    }
}

#[test]
fn what_a_job_reports_does_not_change_its_kind() {
    let mut job = Job::new(fence(FencePhase::Closing), String::new(), Vec::new());
    job.activity.name = "verify".to_owned();
    assert_eq!(Job::decode(&job.encode()).unwrap().work, job.work);
}

#[test]
fn a_job_keeps_its_kind_and_what_the_stores_have_seen() {
    for ((_, old), (_, new)) in phases()
        .iter()
        .flat_map(|old| phases().into_iter().map(move |new| (old, new)))
    {
        assert!(!old.leads_to(&new) || old.kind() == new.kind(), "{old:?} {new:?}");
    }
    let (closed, handed_over) = (
        |ts| fence(FencePhase::Closed(Ts(ts))),
        |ts| fence(FencePhase::HandedOver(Ts(ts))),
    );
    let standby = |id, ts| Work::Standby(Some(point(id, ts)));
    let promotion = |ts| Work::Promotion(Some(point("a", ts)));
    for (old, allowed, forbidden) in [
        (flashback(6, 0), flashback(6, 7), flashback(7, 8)),
        (flashback(6, 7), flashback(0, 0), flashback(6, 0)),
        (flashback(6, 7), flashback(6, 7), flashback(6, 8)),
        (closed(9), handed_over(9), handed_over(10)),
        (closed(9), closed(9), fence(FencePhase::Closing)),
        (handed_over(9), handed_over(9), closed(9)),
        (standby("a", 8), standby("a", 0), standby("b", 8)),
        (standby("a", 8), standby("a", 9), Work::Standby(None)),
        (promotion(8), promotion(8), promotion(9)),
    ] {
        assert!(old.leads_to(&allowed) && !old.leads_to(&forbidden), "{old:?}");
    }
}
