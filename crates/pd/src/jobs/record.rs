//! The stored form of a [`Job`]. All releases share it, so the commands of two releases can continue each other's jobs.

use base::Ts;
use bytes::Bytes;
use prost::Message;
use proto::ferrite_backup::{FlashbackCheckpoint, Job as Record, StandbyCheckpoint, SwitchoverCheckpoint};

use super::{Activity, Fence, FencePhase, FlashbackPhase, Job, Kind, Log, RestorePhase, Work};

/// A fence is stored as a standby in this phase.
const SWITCHED_OVER: &str = "switched over";

impl Job {
    /// Returns `None` if `bytes` is not a record. An invalid checkpoint counts as none, from which no job resumes.
    pub fn decode(bytes: &Bytes) -> Option<Job> {
        let record = Record::decode(bytes.clone()).ok()?;
        Some(Job {
            work: work_of(&record),
            id: record.id,
            subject: record.subject,
            spans: record.spans,
            started_ms: record.started_ms,
            ended_ms: record.ended_ms,
            error: record.error,
            retrying: record.retrying,
            activity: Activity {
                name: record.phase,
                done: record.done,
                total: record.total,
            },
            gc_barrier: record.gc_barrier,
        })
    }

    pub fn encode(&self) -> Bytes {
        let job = self.clone();
        let mut record = Record {
            kind: job.kind().name().to_owned(),
            snapshot_ts: job.work.snapshot_ts().0,
            recoverable_ts: job.work.recoverable_ts().0,
            checkpoint: checkpoint_of(&job.work).into(),
            id: job.id,
            subject: job.subject,
            spans: job.spans,
            started_ms: job.started_ms,
            ended_ms: job.ended_ms,
            error: job.error,
            retrying: job.retrying,
            phase: job.activity.name,
            done: job.activity.done,
            total: job.activity.total,
            gc_barrier: job.gc_barrier,
            log_id: String::new(),
            log_place: 0,
            log_has_key: false,
        };
        match job.work {
            Work::Log(Log { id, place, has_key, .. }) => {
                (record.log_id, record.log_place, record.log_has_key) = (id, place, has_key)
            }
            Work::Restore { log_place, .. } => record.log_place = log_place,
            Work::Fence(_) => SWITCHED_OVER.clone_into(&mut record.phase),
            Work::Unknown(name) => record.kind = name,
            _ => {}
        }
        record.encode_to_vec().into()
    }
}

fn kind_of(record: &Record) -> Kind {
    use Kind::{Backup, Flashback, Log, Migration, Promotion, Restore, Standby, Switchover};
    let stored = [Backup, Log, Restore, Flashback, Migration, Standby, Promotion, Switchover];
    match stored.into_iter().find(|kind| kind.name() == record.kind) {
        Some(Standby) if record.phase == SWITCHED_OVER => Kind::Fence,
        kind => kind.unwrap_or(Kind::Unknown),
    }
}

fn work_of(record: &Record) -> Work {
    let snapshot_ts = Ts(record.snapshot_ts);
    match kind_of(record) {
        Kind::Backup => Work::Backup {
            snapshot_ts,
            allows: checkpoint(record).unwrap_or_default(),
        },
        Kind::Log => Work::Log(Log {
            id: record.log_id.clone(),
            place: record.log_place,
            recoverable_ts: Ts(record.recoverable_ts),
            has_key: record.log_has_key,
        }),
        Kind::Restore => Work::Restore {
            snapshot_ts,
            log_place: record.log_place,
            phase: checkpoint(record).map_or(RestorePhase::Clearing, RestorePhase::Ingesting),
        },
        Kind::Flashback => {
            let saved: FlashbackCheckpoint = checkpoint(record).unwrap_or_default();
            let phase = match (Ts(saved.start_ts), Ts(saved.commit_ts)) {
                (Ts(0), _) => FlashbackPhase::Open,
                (start_ts, Ts(0)) => FlashbackPhase::Closing { start_ts },
                (start_ts, commit_ts) => FlashbackPhase::Reverting { start_ts, commit_ts },
            };
            let to_ts = snapshot_ts;
            Work::Flashback { to_ts, phase }
        }
        Kind::Migration => Work::Migration { snapshot_ts },
        Kind::Fence => {
            let state: StandbyCheckpoint = checkpoint(record).unwrap_or_default();
            Work::Fence(Fence {
                standby_id: state.id,
                link: state.link,
                phase: match snapshot_ts {
                    Ts(0) => FencePhase::Closing,
                    ts if state.is_switching => FencePhase::Closed(ts),
                    ts => FencePhase::HandedOver(ts),
                },
            })
        }
        Kind::Standby => Work::Standby(checkpoint(record).map(Box::new)),
        Kind::Promotion => Work::Promotion(checkpoint(record).map(Box::new)),
        Kind::Switchover => Work::Switchover {
            standby_ids: checkpoint::<SwitchoverCheckpoint>(record).unwrap_or_default().standby_ids,
        },
        Kind::Unknown => Work::Unknown(record.kind.clone()),
    }
}

fn checkpoint<M: Message + Default>(record: &Record) -> Option<M> {
    M::decode(record.checkpoint.clone())
        .ok()
        .filter(|_| !record.checkpoint.is_empty())
}

fn checkpoint_of(work: &Work) -> Vec<u8> {
    match work {
        Work::Backup { allows, .. } => allows.encode_to_vec(),
        Work::Restore { phase, .. } => match phase {
            RestorePhase::Clearing => Vec::new(),
            RestorePhase::Ingesting(saved) => saved.encode_to_vec(),
        },
        Work::Flashback { phase, .. } => {
            let [start_ts, commit_ts] = [phase.start_ts(), phase.commit_ts()].map(|ts| ts.unwrap_or_default().0);
            FlashbackCheckpoint { start_ts, commit_ts }.encode_to_vec()
        }
        Work::Standby(state) | Work::Promotion(state) => state.as_ref().map(Message::encode_to_vec).unwrap_or_default(),
        Work::Fence(fence) => {
            let state = StandbyCheckpoint {
                id: fence.standby_id.clone(),
                link: fence.link.clone(),
                is_switching: !matches!(fence.phase, FencePhase::HandedOver(_)),
                ..StandbyCheckpoint::default()
            };
            state.encode_to_vec()
        }
        Work::Switchover { standby_ids } => {
            let standby_ids = standby_ids.clone();
            SwitchoverCheckpoint { standby_ids }.encode_to_vec()
        }
        Work::Log(_) | Work::Migration { .. } | Work::Unknown(_) => Vec::new(),
    }
}
